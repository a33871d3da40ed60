//! The commands that create a filter, add items and look them up.

use pontoon_module::{Args, Error, Host, ValueType};
use pontoon_resp::ReplyBuffer;

use crate::format::{Layout, NOT_FOUND};
use crate::hash::ItemHash;
use crate::options::Options;
use crate::update;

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

    out.array(items.len());
    update::add_items(host, key, items, |outcome| match outcome {
        Ok(added) => out.bool(added),
        Err(error) => out.error(&error.0),
    })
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
