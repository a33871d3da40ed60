//! Reads the start of a RESP2 value, which is all of it except for a string or an array.

use pontoon_resp::number::parse_i64;

use crate::Error;

/// The longest line that holds a type and a 64-bit number.
const LINE_LEN_MAX: usize = 23;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Header {
    /// The status OK, including its line end.
    Ok,
    /// Another status, whose text follows.
    Status,
    /// An error, whose text follows.
    Error,
    Integer(i64),
    Null,
    Bulk(usize),
    Array(usize),
}

/// Returns the header at the start of `input` with its length, or `None` if it is incomplete.
pub(super) fn read(input: &[u8]) -> Result<Option<(Header, usize)>, Error> {
    const OK: &[u8] = b"+OK\r\n";

    match input {
        _ if input.starts_with(OK) => Ok(Some((Header::Ok, OK.len()))),
        _ if OK.starts_with(input) => Ok(None),
        [b'+', ..] => Ok(Some((Header::Status, 1))),
        [b'-', ..] => Ok(Some((Header::Error, 1))),
        [b':' | b'$' | b'*', ..] => read_number(&input[..input.len().min(LINE_LEN_MAX)]),
        _ => Err(Error::MalformedReply),
    }
}

fn read_number(input: &[u8]) -> Result<Option<(Header, usize)>, Error> {
    let end = match input.windows(2).position(|pair| pair == b"\r\n") {
        Some(end) => end,
        None if input.len() < LINE_LEN_MAX => return Ok(None),
        None => return Err(Error::MalformedReply),
    };

    let number = parse_i64(&input[1..end]).ok_or(Error::MalformedReply)?;
    let header = match (input[0], usize::try_from(number)) {
        (b':', _) => Header::Integer(number),
        (_, Err(_)) => Header::Null,
        (b'$', Ok(len)) => Header::Bulk(len),
        (_, Ok(len)) => Header::Array(len),
    };
    Ok(Some((header, end + 2)))
}
