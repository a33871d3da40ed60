//! INCR, DECR, INCRBY, DECRBY and INCRBYFLOAT. Each logs the final value and keeps the expiry.

use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::{self, LongDouble};

use super::super::args::int;
use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx};
use crate::command::table::{Command, command};

pub(super) const INCR: Command = command! {
    name: "incr",
    summary: "Adds 1 to an integer value.",
    arguments: "key",
    arity: 2,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: incr,
};

pub(super) fn incr(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    add(ctx, args[1], 1, out)
}

pub(super) const DECR: Command = command! {
    name: "decr",
    summary: "Subtracts 1 from an integer value.",
    arguments: "key",
    arity: 2,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: decr,
};

pub(crate) fn decr(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    add(ctx, args[1], -1, out)
}

pub(super) const INCRBY: Command = command! {
    name: "incrby",
    summary: "Adds a given amount to an integer value.",
    arguments: "key increment",
    arity: 3,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: incrby,
};

pub(crate) fn incrby(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    add(ctx, args[1], int(args[2])?, out)
}

pub(super) const DECRBY: Command = command! {
    name: "decrby",
    summary: "Subtracts a given amount from an integer value.",
    arguments: "key decrement",
    arity: 3,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: decrby,
};

pub(crate) fn decrby(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let increment = int(args[2])?
        .checked_neg()
        .ok_or(CommandError::DECREMENT_OVERFLOW)?;
    add(ctx, args[1], increment, out)
}

fn add(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    increment: i64,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (value, expire_at) = load_counter(ctx, key, |string| match string {
        Some(string) => number::parse_i64(string).ok_or(CommandError::NOT_INTEGER),
        None => Ok(0),
    })?;
    let value = value.checked_add(increment).ok_or(CommandError::OVERFLOW)?;
    ctx.set_string(key, &number::format_i64(value), expire_at)?;
    ctx.notify(notify::STRING, "incrby", key);
    out.int(value);
    Ok(())
}

pub(super) const INCRBYFLOAT: Command = command! {
    name: "incrbyfloat",
    summary: "Adds a floating-point number to a numeric value.",
    arguments: "key increment:double",
    arity: 3,
    group: String,
    since: "2.6.0",
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: incrbyfloat,
};

pub(super) fn incrbyfloat(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let parse = |text: &[u8]| LongDouble::parse(text).ok_or(CommandError::NOT_FLOAT);
    let (value, expire_at) = load_counter(ctx, key, |string| match string {
        Some(string) => parse(string),
        None => Ok(LongDouble::ZERO),
    })?;

    let value = value + parse(args[2])?;
    if value.is_nan() || value.is_infinite() {
        return Err(CommandError::NAN_OR_INF);
    }

    let text = value.to_human();
    ctx.set_string(key, text.as_bytes(), expire_at)?;
    ctx.notify(notify::STRING, "incrbyfloat", key);
    out.bulk(text.as_bytes());
    Ok(())
}

/// Returns a counter's value, as parsed by `read`, and its expiry time (0 for none).
fn load_counter<T>(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    read: impl FnOnce(Option<&[u8]>) -> Result<T, CommandError>,
) -> Result<(T, u64), CommandError> {
    let Some(stored) = ctx.find_write(key) else {
        return Ok((read(None)?, 0));
    };
    let string = stored.string().ok_or(CommandError::WRONG_TYPE)?;
    Ok((read(Some(&string))?, stored.expire_at()))
}
