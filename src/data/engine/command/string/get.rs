//! Reading whole values: GET, MGET, and GETDEL and GETEX, which also change the key.

use pontoon_keyspace::hints::GROUP_LEN;
use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx, Cursor, Lookups};
use super::expiry::ExpiryOption;
use crate::command::table::{Command, ReadCommand, command, read};

pub(super) const GET: ReadCommand = command! {
    name: "get",
    summary: "Reads a string.",
    arguments: "key",
    arity: 2,
    group: String,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: STRING,
    keys: [one(1, RO | ACCESS)],
    run: read!(get),
};

pub(super) fn get(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_value(ctx, args[1], out)?;
    Ok(())
}

/// Replies with a key's string or a null. Returns whether the key exists.
pub(crate) fn reply_value(
    ctx: &mut dyn Lookups,
    key: &[u8],
    out: &mut ReplyBuffer,
) -> Result<bool, CommandError> {
    let Some(stored) = ctx.find(key) else {
        out.null();
        return Ok(false);
    };
    out.bulk(&stored.string().ok_or(CommandError::WRONG_TYPE)?);
    Ok(true)
}

pub(super) const MGET: ReadCommand = command! {
    name: "mget",
    summary: "Reads several strings.",
    arguments: "key...",
    arity: -2,
    group: String,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: STRING,
    routing: Split(ByKey),
    tips: [MULTI_SHARD],
    keys: [range(1, -1, 1, RO | ACCESS)],
    run: read!(mget),
};

/// MGET key [key ...]. A key of another type yields a null.
pub(super) fn mget(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    out.array(args.len() - 1);
    for keys in args[1..].chunks(GROUP_LEN) {
        ctx.prefetch(keys);
        for key in keys {
            match ctx.find(key).and_then(|stored| stored.string()) {
                Some(value) => out.bulk(&value),
                None => out.null(),
            }
        }
    }
    Ok(())
}

pub(super) const GETDEL: Command = command! {
    name: "getdel",
    summary: "Reads a string and deletes its key.",
    arguments: "key",
    arity: 2,
    group: String,
    since: "6.2.0",
    flags: WRITE | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: getdel,
};

pub(super) fn getdel(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if reply_value(ctx, args[1], out)? {
        remove(ctx, args[1])?;
    }
    Ok(())
}

pub(super) const GETEX: Command = command! {
    name: "getex",
    summary: "Reads a string and changes its expiry.",
    arguments: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds \
        | PXAT unix-time-milliseconds | PERSIST]",
    arity: -2,
    group: String,
    since: "6.2.0",
    flags: WRITE | FAST,
    categories: STRING,
    keys: [
        with_notes(
            one(1, RW | ACCESS | UPDATE),
            "RW and UPDATE because it may change when the key expires",
        ),
    ],
    run: getex,
};

pub(super) fn getex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let mut expiry_option = ExpiryOption::Unspecified;
    let mut cursor = Cursor::from(args, 2);
    while !cursor.is_empty() {
        if !expiry_option.take_for_get(&mut cursor)? {
            return Err(CommandError::SYNTAX);
        }
    }

    // As in Redis, a missing key or wrong type takes precedence over an invalid expiry time.
    if !reply_value(ctx, key, out)? {
        return Ok(());
    }

    match (expiry_option, expiry_option.resolve(ctx, "getex")?) {
        (ExpiryOption::Until(unit, _), Some(at)) if unit.is_absolute() && ctx.is_past(at) => {
            remove(ctx, key)?;
        }
        (_, Some(at)) => set_expiry(ctx, key, at, "expire")?,
        (ExpiryOption::Persist, _)
            if ctx
                .peek_entry(ctx.db, key)
                .is_some_and(|e| e.expire_at != 0) =>
        {
            set_expiry(ctx, key, 0, "persist")?;
        }
        _ => {}
    }
    Ok(())
}

fn remove(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<(), CommandError> {
    ctx.mutate(Mutation::Del { db: ctx.db, key })?;
    ctx.notify(notify::GENERIC, "del", key);
    Ok(())
}

fn set_expiry(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    at: u64,
    event: &'static str,
) -> Result<(), CommandError> {
    ctx.mutate(Mutation::Expire {
        db: ctx.db,
        key,
        at,
    })?;
    ctx.notify(notify::GENERIC, event, key);
    Ok(())
}
