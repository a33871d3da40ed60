//! The commands that create a filter, add items and look them up.

use pontoon_module::{Args, Command, Error, Host, ValueType, command};
use pontoon_resp::ReplyBuffer;

use crate::format::{Layout, NOT_FOUND};
use crate::hash::ItemHash;
use crate::options::Options;
use crate::update;

pub(crate) const BF_RESERVE: Command = command! {
    name: "bf.reserve",
    summary: "Creates an empty Bloom filter.",
    arguments: "key error:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]",
    arity: -4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: reserve,
};

/// `BF.RESERVE key error_rate capacity [EXPANSION expansion] [NONSCALING]`
pub(crate) fn reserve(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, rest @ ..] = args else {
        return Err(Error::arity("bf.reserve"));
    };

    if !create_if_missing(host, key, &Options::for_reserve(rest)?)? {
        return Err(Error::new("ERR item exists"));
    }
    out.ok();
    Ok(())
}

pub(crate) const BF_ADD: Command = command! {
    name: "bf.add",
    summary: "Adds an item to a Bloom filter, which is created if necessary.",
    arguments: "key item",
    arity: 3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: add,
};

/// `BF.ADD key item`
pub(crate) fn add(host: &mut dyn Host, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
    let [_, key, item] = args else {
        return Err(Error::arity("bf.add"));
    };

    create_if_missing(host, key, &Options::default())?;
    let mut added = Ok(false);
    update::add_items(host, key, &[item], |outcome| added = outcome)?;
    out.bool(added?);
    Ok(())
}

pub(crate) const BF_MADD: Command = command! {
    name: "bf.madd",
    summary: "Adds several items to a Bloom filter.",
    arguments: "key item...",
    arity: -3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: madd,
};

/// `BF.MADD key item [item ...]`
pub(crate) fn madd(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, _, ..] = args else {
        return Err(Error::arity("bf.madd"));
    };

    add_many(host, key, &Options::default(), &args[2..], out)
}

pub(crate) const BF_INSERT: Command = command! {
    name: "bf.insert",
    summary: "Adds items to a Bloom filter, with the options to create it.",
    arguments: "key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION expansion:integer] \
        [NOCREATE] [NONSCALING] ITEMS item...",
    arity: -4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: insert,
};

/// `BF.INSERT key [option ...] ITEMS item [item ...]`
pub(crate) fn insert(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, rest @ ..] = args else {
        return Err(Error::arity("bf.insert"));
    };

    let (options, items) = Options::for_insert(rest)?;
    add_many(host, key, &options, items, out)
}

pub(crate) const BF_EXISTS: Command = command! {
    name: "bf.exists",
    summary: "Returns whether a Bloom filter may contain an item.",
    arguments: "key item",
    arity: 3,
    since: "8.0.0",
    flags: READONLY | FAST,
    keys: [one(1, RO | ACCESS)],
    run: exists,
};

/// `BF.EXISTS key item`
pub(crate) fn exists(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, item] = args else {
        return Err(Error::arity("bf.exists"));
    };

    look_up(host, key, &[item], out)
}

pub(crate) const BF_MEXISTS: Command = command! {
    name: "bf.mexists",
    summary: "Returns whether a Bloom filter may contain each item.",
    arguments: "key item...",
    arity: -3,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: mexists,
};

/// `BF.MEXISTS key item [item ...]`
pub(crate) fn mexists(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, _, ..] = args else {
        return Err(Error::arity("bf.mexists"));
    };

    let items = &args[2..];
    out.array(items.len());
    look_up(host, key, items, out)
}

/// Returns whether the filter was created.
fn create_if_missing(host: &mut dyn Host, key: &[u8], options: &Options) -> Result<bool, Error> {
    if host.read_for_write(key, ValueType::Bloom)?.is_some() {
        return Ok(false);
    }
    if options.no_create {
        return Err(NOT_FOUND);
    }

    update::create(host, key, &options.layout()?)?;
    host.notify("bloom.reserve", key);
    Ok(true)
}

fn add_many(
    host: &mut dyn Host,
    key: &[u8],
    options: &Options,
    items: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    create_if_missing(host, key, options)?;

    let header = out.deferred();
    let mut count = 0;
    update::add_items(host, key, items, |outcome| {
        count += 1;
        match outcome {
            Ok(added) => out.bool(added),
            Err(error) => out.error(&error.0),
        }
    })?;
    out.end_array(header, count);
    Ok(())
}

fn look_up(
    host: &mut dyn Host,
    key: &[u8],
    items: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let Some(value) = host.read(key, ValueType::Bloom)? else {
        items.iter().for_each(|_| out.bool(false));
        return Ok(());
    };

    let layout = Layout::parse(value)?;
    for item in items {
        out.bool(layout.contains(value, ItemHash::of(item)));
    }
    Ok(())
}
