//! Parts of values and their lengths: GETRANGE, SUBSTR, SETRANGE, APPEND, STRLEN.

use std::ops::Range;

use pontoon_keyspace::KeyRef;
use pontoon_keyspace::types::{Str, View};
use pontoon_resp::ReplyBuffer;

use super::super::args::int;
use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx, Lookups};
use crate::command::table::{Command, ReadCommand, command, read};

/// Resolves the inclusive indexes `start` and `end` within `len` bytes or bits. Negative indexes
/// count from the end. Returns `None` if the range is empty.
pub(crate) fn byte_range(start: i64, end: i64, len: usize) -> Option<Range<usize>> {
    let from_front = |at: i64| {
        let at = if at < 0 { at + len as i64 } else { at };
        usize::try_from(at).unwrap_or(0)
    };
    let start = from_front(start);
    let end = from_front(end).min(len.checked_sub(1)?);
    (start <= end).then_some(start..end + 1)
}

/// Borrows a key's string value in place, without decoding the key into an `Entry`. Fails if the
/// key has another type.
pub(crate) fn bytes_of(key: Option<KeyRef<'_>>) -> Result<Option<View<'_>>, CommandError> {
    key.map(|key| key.string().ok_or(CommandError::WRONG_TYPE))
        .transpose()
}

pub(super) const GETRANGE: ReadCommand = command! {
    name: "getrange",
    summary: "Reads part of a string.",
    arguments: "key start end",
    arity: 4,
    group: String,
    since: "2.4.0",
    flags: READONLY,
    categories: STRING,
    keys: [one(1, RO | ACCESS)],
    run: read!(getrange),
};

pub(super) const SUBSTR: ReadCommand = command! {
    name: "substr",
    summary: "Reads part of a string. Deprecated: use GETRANGE.",
    arguments: "key start end",
    arity: 4,
    group: String,
    since: "1.0.0",
    flags: READONLY | DEPRECATED,
    categories: STRING,
    keys: [one(1, RO | ACCESS)],
    run: read!(getrange),
};

pub(crate) fn getrange(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let start = int(args[2])?;
    let end = int(args[3])?;
    let Some(string) = bytes_of(ctx.find(args[1]))? else {
        out.bulk(b"");
        return Ok(());
    };

    // Detect a reversed range first, because clamping both indexes to 0 would select the first
    // byte.
    let backwards = start < 0 && end < 0 && start > end;
    match byte_range(start, end, string.len()).filter(|_| !backwards) {
        Some(range) => out.bulk(&string[range]),
        None => out.bulk(b""),
    }
    Ok(())
}

pub(super) const SETRANGE: Command = command! {
    name: "setrange",
    summary: "Overwrites part of a string.",
    arguments: "key offset value",
    arity: 4,
    group: String,
    since: "2.2.0",
    flags: WRITE | DENYOOM,
    categories: STRING,
    keys: [one(1, RW | UPDATE)],
    run: setrange,
};

pub(super) fn setrange(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let value = args[3];
    let offset = usize::try_from(int(args[2])?).map_err(|_| CommandError::OFFSET_OUT_OF_RANGE)?;
    let len = ctx.string_write(key)?.map_or(0, Str::len);
    if value.is_empty() {
        out.len_int(len);
        return Ok(());
    }

    let end = checked_len(ctx, offset, value.len())?;
    ctx.set_range(key, offset, value)?;
    ctx.notify(notify::STRING, "setrange", key);
    out.len_int(len.max(end));
    Ok(())
}

pub(super) const APPEND: Command = command! {
    name: "append",
    summary: "Appends bytes to a string.",
    arguments: "key value",
    arity: 3,
    group: String,
    since: "2.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | INSERT)],
    run: append,
};

pub(super) fn append(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let value = args[2];
    let len = match ctx.string_write(key)?.map(Str::len) {
        // Create a missing key as SET does, so that a number gets the integer encoding.
        None => {
            ctx.set_string(key, value, 0)?;
            value.len()
        }
        Some(len) => {
            let end = checked_len(ctx, len, value.len())?;
            ctx.set_range(key, len, value)?;
            end
        }
    };

    ctx.notify(notify::STRING, "append", key);
    out.len_int(len);
    Ok(())
}

pub(super) const STRLEN: ReadCommand = command! {
    name: "strlen",
    summary: "Returns a string's length in bytes.",
    arguments: "key",
    arity: 2,
    group: String,
    since: "2.2.0",
    flags: READONLY | FAST,
    categories: STRING,
    needs_values: Never,
    keys: [one(1, RO)],
    run: read!(strlen),
};

pub(super) fn strlen(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cold_len = ctx.cold_len(args[1], "string")?;
    let len = cold_len.or_else(|| ctx.find(args[1]).map_or(Some(0), |key| key.string_len()));
    out.len_int(len.ok_or(CommandError::WRONG_TYPE)?);
    Ok(())
}

/// Returns `offset + added`, or fails if that exceeds the maximum string length.
fn checked_len(ctx: &Ctx<'_>, offset: usize, added: usize) -> Result<usize, CommandError> {
    offset
        .checked_add(added)
        .filter(|&len| len as u64 <= ctx.settings.bulk_len_max)
        .ok_or(CommandError::STRING_TOO_LONG)
}
