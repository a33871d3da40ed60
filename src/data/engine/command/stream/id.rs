//! Stream IDs as clients write them: `ms-seq` or `ms` and, in ranges, `-`, `+` and `(` for an
//! exclusive bound.

use pontoon_keyspace::types::stream::Id;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::{format_stream_id, parse_i64, parse_u64};

use crate::command::{Args, CommandError, Cursor, args as arguments};

const INVALID: CommandError =
    CommandError::new("ERR Invalid stream ID specified as stream command argument");
const START: CommandError = CommandError::new("ERR invalid start ID for the interval");
const END: CommandError = CommandError::new("ERR invalid end ID for the interval");

/// The maximum length of an ID argument, as in Redis.
const LEN_MAX: usize = 127;

/// Combines a timestamp and a sequence number into an ID.
pub(super) fn of(ms: u64, seq: u64) -> Id {
    (Id::from(ms) << 64) | Id::from(seq)
}

/// The timestamp part of an ID.
pub(super) fn ms(id: Id) -> u64 {
    (id >> 64) as u64
}

/// Writes an id as a bulk string.
pub(super) fn write(out: &mut ReplyBuffer, id: Id) {
    out.bulk(&format_stream_id(id));
}

/// Formats an ID as `ms-seq`.
pub(super) fn text(id: Id) -> String {
    format_stream_id(id).to_string()
}

/// Parses the timestamp or sequence number of an ID as Redis does with `strtoull`. Leading
/// whitespace, a sign and leading zeros are allowed. `-1` is rejected, but a non-canonical negative
/// number such as `-01` wraps around.
fn parse_part(text: &[u8]) -> Option<u64> {
    match text.trim_ascii_start() {
        [b'-', digits @ ..]
            if digits.first().is_some_and(u8::is_ascii_digit) && parse_i64(text).is_none() =>
        {
            parse_u64(digits).map(u64::wrapping_neg)
        }
        text => parse_u64(text),
    }
}

/// Parses `ms-seq` or `ms`. The callback `seq` parses the sequence number or supplies a default.
fn parse_parts(arg: &[u8], seq: impl Fn(Option<&[u8]>) -> Option<u64>) -> Option<Id> {
    if arg.len() > LEN_MAX {
        return None;
    }
    // As in Redis, a NUL ends the argument.
    let arg = arg.split(|&byte| byte == 0).next()?;
    let dash = arg.iter().position(|&byte| byte == b'-');
    let ms = parse_part(&arg[..dash.unwrap_or(arg.len())])?;
    Some(of(ms, seq(dash.map(|at| &arg[at + 1..]))?))
}

/// Parses an ID whose sequence number defaults to `default_seq`.
pub(super) fn parse(arg: &[u8], default_seq: u64) -> Result<Id, CommandError> {
    let seq = |text: Option<&[u8]>| text.map_or(Some(default_seq), parse_part);
    parse_parts(arg, seq).ok_or(INVALID)
}

/// Reads several IDs; a missing sequence number is 0.
pub(super) fn list(args: Args<'_>) -> Result<Vec<Id>, CommandError> {
    args.iter().map(|arg| parse(arg, 0)).collect()
}

/// Consumes the `numids id...` that follows the IDS keyword, and returns the ID arguments unparsed.
pub(super) fn counted<'a>(
    cursor: &mut Cursor<'a>,
    invalid_count: CommandError,
    too_few: CommandError,
) -> Result<Args<'a>, CommandError> {
    let count = arguments::int_from(cursor.next()?, 1, invalid_count)? as usize;
    let (ids, rest) = cursor.rest().split_at_checked(count).ok_or(too_few)?;
    *cursor = Cursor::from(rest, 0);
    Ok(ids)
}

/// Parses an ID, or `-` and `+` for the smallest and largest possible IDs.
pub(super) fn parse_bound(arg: &[u8], default_seq: u64) -> Result<Id, CommandError> {
    match arg {
        b"-" => Ok(0),
        b"+" => Ok(Id::MAX),
        _ => parse(arg, default_seq),
    }
}

/// Parses the ID argument of XADD. Returns the ID and whether it is complete, which is false for
/// `ms-*`, whose sequence number must be generated.
pub(crate) fn parse_for_xadd(arg: &[u8]) -> Result<(Id, bool), CommandError> {
    match arg.strip_suffix(b"-*") {
        // The first dash ends the timestamp, so it cannot be a minus sign.
        Some(ms) if arg.len() <= LEN_MAX && !ms.contains(&b'-') => {
            Ok((of(parse_part(ms).ok_or(INVALID)?, 0), false))
        }
        _ => Ok((parse(arg, 0)?, true)),
    }
}

/// Parses the start of a range into an inclusive bound.
pub(super) fn start(arg: &[u8]) -> Result<Id, CommandError> {
    match arg {
        [b'(', rest @ ..] if !rest.is_empty() => parse(rest, 0)?.checked_add(1).ok_or(START),
        _ => parse_bound(arg, 0),
    }
}

/// Parses the end of a range into an inclusive bound.
pub(super) fn end(arg: &[u8]) -> Result<Id, CommandError> {
    match arg {
        [b'(', rest @ ..] if !rest.is_empty() => parse(rest, u64::MAX)?.checked_sub(1).ok_or(END),
        _ => parse_bound(arg, u64::MAX),
    }
}
