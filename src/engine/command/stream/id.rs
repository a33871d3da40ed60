//! Stream IDs as clients write them: `ms-seq` or `ms` and, in ranges, `-`, `+` and `(` for an
//! exclusive bound.

use pontoon_keyspace::types::stream::Id;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::{parse_i64, parse_u64};

use crate::command::{Args, CommandError, Cursor, args as arguments};

const INVALID: CommandError =
    CommandError::new("ERR Invalid stream ID specified as stream command argument");
const START: CommandError = CommandError::new("ERR invalid start ID for the interval");
const END: CommandError = CommandError::new("ERR invalid end ID for the interval");

/// An argument that is longer is no id.
const LEN_MAX: usize = 127;

/// An id of its two parts.
pub fn of(ms: u64, seq: u64) -> Id {
    (Id::from(ms) << 64) | Id::from(seq)
}

/// The milliseconds of an id.
pub fn ms(id: Id) -> u64 {
    (id >> 64) as u64
}

/// Writes an id as a bulk string.
pub fn write(out: &mut ReplyBuffer, id: Id) {
    out.bulk_display(format_args!("{}-{}", ms(id), id as u64));
}

/// An ID as `ms-seq`.
pub fn text(id: Id) -> String {
    format!("{}-{}", ms(id), id as u64)
}

/// Reads one of the two numbers of an id as Redis does, by strtoull: space, a sign and zeros may stand before it, and
/// one below zero counts back from 2^64. Only a plain negative number is refused.
fn number(text: &[u8]) -> Option<u64> {
    match text.trim_ascii_start() {
        [b'-', digits @ ..]
            if digits.first().is_some_and(u8::is_ascii_digit) && parse_i64(text).is_none() =>
        {
            parse_u64(digits).map(u64::wrapping_neg)
        }
        text => parse_u64(text),
    }
}

/// Reads `ms-seq` or `ms`; `seq` reads the sequence number, or says what it is where there is none.
fn parts(arg: &[u8], seq: impl Fn(Option<&[u8]>) -> Option<u64>) -> Option<Id> {
    if arg.len() > LEN_MAX {
        return None;
    }
    // As in Redis a text ends at a NUL.
    let arg = arg.split(|&byte| byte == 0).next()?;
    let dash = arg.iter().position(|&byte| byte == b'-');
    let ms = number(&arg[..dash.unwrap_or(arg.len())])?;
    Some(of(ms, seq(dash.map(|at| &arg[at + 1..]))?))
}

/// Reads an id; without a sequence number it has `missing`.
pub fn exact(arg: &[u8], missing: u64) -> Result<Id, CommandError> {
    let seq = |text: Option<&[u8]>| text.map_or(Some(missing), number);
    parts(arg, seq).ok_or(INVALID)
}

/// Reads several IDs; a missing sequence number is 0.
pub fn list(args: Args<'_>) -> Result<Vec<Id>, CommandError> {
    args.iter().map(|arg| exact(arg, 0)).collect()
}

/// Takes the count that follows IDS and that many arguments, without parsing them as IDs yet.
pub fn counted<'a>(
    cursor: &mut Cursor<'a>,
    invalid_count: CommandError,
    too_few: CommandError,
) -> Result<Args<'a>, CommandError> {
    let count = arguments::int_from(cursor.next()?, 1, invalid_count)? as usize;
    let (ids, rest) = cursor.rest().split_at_checked(count).ok_or(too_few)?;
    *cursor = Cursor::from(rest, 0);
    Ok(ids)
}

/// Reads an id, or `-` or `+` for the least and the greatest there can be.
pub fn or_end(arg: &[u8], missing: u64) -> Result<Id, CommandError> {
    match arg {
        b"-" => Ok(0),
        b"+" => Ok(Id::MAX),
        _ => exact(arg, missing),
    }
}

/// Reads an id for XADD; the flag says whether a sequence number was given: `ms-*` asks for one.
pub fn to_add(arg: &[u8]) -> Result<(Id, bool), CommandError> {
    match arg.strip_suffix(b"-*") {
        // The first dash ends the milliseconds: none is their sign.
        Some(ms) if arg.len() <= LEN_MAX && !ms.contains(&b'-') => {
            Ok((of(number(ms).ok_or(INVALID)?, 0), false))
        }
        _ => Ok((exact(arg, 0)?, true)),
    }
}

/// Reads where an interval starts: the first id that is in it.
pub fn start(arg: &[u8]) -> Result<Id, CommandError> {
    match arg {
        [b'(', rest @ ..] if !rest.is_empty() => exact(rest, 0)?.checked_add(1).ok_or(START),
        _ => or_end(arg, 0),
    }
}

/// Reads where an interval ends: the last id that is in it.
pub fn end(arg: &[u8]) -> Result<Id, CommandError> {
    match arg {
        [b'(', rest @ ..] if !rest.is_empty() => exact(rest, u64::MAX)?.checked_sub(1).ok_or(END),
        _ => or_end(arg, u64::MAX),
    }
}
