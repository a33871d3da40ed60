//! An incremental request parser for arrays of bulk strings and inline commands.
//!
//! Invariants: [`Parser::next`] gives the same result however the input is split into reads. The
//! contents of a bulk string are never inspected. The parser's memory grows with the bytes
//! received, not with the length prefixes that a client sends. Error texts are those of Redis 7.2,
//! because drivers and test suites compare them.

use std::ops::Range;

use smallvec::SmallVec;

use pontoon_common::limits::{ARGS_MAX, BULK_LEN_MAX, LINE_LEN_MAX, REQUEST_LEN_MAX};

use super::Skip;
use crate::limits::{UNAUTHENTICATED_ARGS_MAX, UNAUTHENTICATED_BULK_LEN_MAX};
use crate::number::parse_i64;

/// The location of an argument, relative to the first byte of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    start: u32,
    len: u32,
}

impl Span {
    /// Creates a span of `len` bytes at `start`. Both fit in a `u32`, because `REQUEST_LEN_MAX` is
    /// well below 4 GiB.
    fn new(start: usize, len: usize) -> Self {
        let narrow = |n: usize| u32::try_from(n).expect("a request is bounded below 4 GiB");
        Self {
            start: narrow(start),
            len: narrow(len),
        }
    }

    pub fn range(self) -> Range<usize> {
        let start = self.start as usize;
        start..start + self.len as usize
    }
}

/// A parsed request, all of whose bytes are in the input buffer.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The request's length in the buffer. The next request starts after it.
    pub consumed: usize,
    /// The locations of the arguments, in `unquoted` if that is set and otherwise in the buffer.
    /// Empty for a blank line or an empty array, which Redis ignores.
    pub args: &'a [Span],
    /// The concatenated arguments of an inline command, with quotes and escapes resolved.
    pub unquoted: Option<&'a [u8]>,
}

impl Request<'_> {
    /// The arguments. `buffer` must be the buffer that the request was parsed from.
    pub fn words<'b>(&'b self, buffer: &'b [u8]) -> SmallVec<&'b [u8], 16> {
        let bytes = self.unquoted.unwrap_or(buffer);
        self.args.iter().map(|span| &bytes[span.range()]).collect()
    }
}

/// A protocol violation. The server replies with [`Self::message`] and closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("too big inline request")]
    InlineTooBig,
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("too big mbulk count string")]
    CountLineTooBig,
    #[error("invalid multibulk length")]
    InvalidCount,
    #[error("unauthenticated multibulk length")]
    UnauthenticatedCount,
    #[error("too big bulk count string")]
    LengthLineTooBig,
    #[error("expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
    #[error("invalid bulk length")]
    InvalidLength,
    #[error("unauthenticated bulk length")]
    UnauthenticatedLength,
    #[error("too big request")]
    RequestTooBig,
}

impl ProtocolError {
    /// The text of the error reply.
    pub fn message(self) -> Vec<u8> {
        if let Self::ExpectedBulk(byte) = self {
            // Quote the client's byte unchanged, even if it is not ASCII.
            return [
                b"ERR Protocol error: expected '$', got '",
                &[byte][..],
                b"'",
            ]
            .concat();
        }
        format!("ERR Protocol error: {self}").into_bytes()
    }
}

/// The state of parsing the request at the start of a connection's buffer.
#[derive(Debug)]
pub struct Parser {
    /// The largest bulk string in bytes (proto-max-bulk-len).
    pub bulk_len_max: usize,
    /// The largest request in bytes (client-query-buffer-limit).
    pub request_len_max: usize,
    /// The maximum number of arguments of a request.
    pub args_max: usize,
    /// The offset of the first byte that has not been parsed.
    at: usize,
    /// The offset up to which the current line has been searched for its ending.
    searched: usize,
    /// The number of arguments still to be parsed. `None` until the array's count has been read.
    missing: Option<usize>,
    /// The length of the bulk string at `at`. `None` until its header has been read.
    bulk_len: Option<usize>,
    spans: Vec<Span>,
    unquoted: Vec<u8>,
    /// Whether the previous request is finished, so that [`Parser::next`] must reset the state
    /// first.
    done: bool,
}

impl Default for Parser {
    fn default() -> Self {
        Parser {
            bulk_len_max: BULK_LEN_MAX,
            request_len_max: REQUEST_LEN_MAX,
            args_max: ARGS_MAX,
            at: 0,
            searched: 0,
            missing: None,
            bulk_len: None,
            spans: Vec::new(),
            unquoted: Vec::new(),
            done: false,
        }
    }
}

/// A summary of a request array that has arrived only in part.
#[derive(Debug, Clone, Copy)]
pub struct Partial {
    /// The number of bytes from the request's start to the end of the last argument whose length
    /// prefix has arrived.
    len: usize,
    /// The number of arguments whose length prefix (`$N`) has arrived.
    declared: usize,
    /// The number of remaining arguments, whose lengths are not known yet.
    undeclared: usize,
    /// The command's name, if it has arrived.
    pub name: Option<Span>,
}

impl Partial {
    /// Minimum number of known argument lengths needed to estimate the remaining arguments'
    /// lengths.
    const SAMPLE_MIN: usize = 3;
    /// If at most this many arguments remain, they are assumed to be short options and are left out
    /// of the length estimate.
    const OPTIONS_MAX: usize = 8;

    /// Returns a lower bound on the request's length in bytes.
    pub fn known_len(self) -> usize {
        self.len
    }

    /// Estimates the request's total length in bytes from the average length of its arguments so
    /// far.
    pub fn likely_len(self) -> usize {
        if self.declared >= Self::SAMPLE_MIN && self.undeclared > Self::OPTIONS_MAX {
            self.len + self.len.div_ceil(self.declared) * self.undeclared
        } else {
            self.len
        }
    }

    /// Returns a [`Skip`] that discards the request. It must be fed from the request's first byte.
    pub fn skip(self) -> Skip {
        Skip::new(self.len, self.undeclared)
    }
}

/// The capacity, in arguments or bytes, to which the parser's vectors shrink between requests.
const RETAINED_CAPACITY: usize = 1024;

impl Parser {
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses the request at the start of `buffer`. Returns `None` if more bytes are needed; the
    /// next call must then pass a buffer that starts with the same bytes. After a request, the
    /// caller discards `consumed` bytes. Unauthenticated clients are limited to ten small
    /// arguments.
    ///
    /// # Errors
    /// Fails on a protocol violation. The caller must send the error's message and close the
    /// connection.
    #[inline]
    pub fn next(
        &mut self,
        buffer: &[u8],
        authenticated: bool,
    ) -> Result<Option<Request<'_>>, ProtocolError> {
        if self.done {
            self.reset();
        }
        let Some(&first) = buffer.first() else {
            return Ok(None);
        };
        if first != b'*' {
            return self.parse_inline(buffer);
        }

        // Try the fast path only once per request, so that a request that arrives in several reads
        // is not parsed from the start each time.
        if authenticated && self.searched == 0 {
            if let Some(consumed) = self.parse_complete_array(buffer) {
                debug_assert!(consumed <= buffer.len(), "the whole request has arrived");
                self.done = true;
                return Ok(Some(Request {
                    consumed,
                    args: &self.spans,
                    unquoted: None,
                }));
            }
            self.spans.clear();
        }
        self.parse_array(buffer, authenticated)
    }

    /// The fast path for a complete, valid array: fills `spans` and returns the request's length.
    /// Everything else, including every error, is left to [`Parser::parse_array`].
    #[inline]
    fn parse_complete_array(&mut self, buffer: &[u8]) -> Option<usize> {
        let buffer = &buffer[..buffer.len().min(self.request_len_max)];
        let (count, mut rest) = parse_short_length(b'*', buffer)?;
        if count > self.args_max {
            return None;
        }

        for _ in 0..count {
            let (len, bulk) = parse_short_length(b'$', rest)?;
            if len > self.bulk_len_max {
                return None;
            }
            rest = bulk.get(len + 2..)?;
            self.spans.push(Span::new(buffer.len() - bulk.len(), len));
        }
        Some(buffer.len() - rest.len())
    }

    /// Describes the incomplete request after [`Parser::next`] has returned `None`. Returns `None`
    /// unless the request is an array whose header has arrived.
    pub fn partial(&self) -> Option<Partial> {
        let missing = self.missing.filter(|_| !self.done)?;
        let in_progress = usize::from(self.bulk_len.is_some());
        Some(Partial {
            len: self.at + self.bulk_len.map_or(0, |len| len + 2),
            declared: self.spans.len() + in_progress,
            undeclared: missing - in_progress,
            name: self.spans.first().copied(),
        })
    }

    /// Discards the partial state, so that the next call parses from the start of the buffer.
    pub fn restart(&mut self) {
        self.done = true;
    }

    #[inline]
    fn reset(&mut self) {
        self.at = 0;
        self.searched = 0;
        self.missing = None;
        self.bulk_len = None;
        self.done = false;

        self.spans.clear();
        self.spans.shrink_to(RETAINED_CAPACITY);
        self.unquoted.clear();
        self.unquoted.shrink_to(RETAINED_CAPACITY);
    }

    /// Reads the line at `at` and advances past it. As in Redis, a line ends with CR and any one
    /// byte.
    fn read_line<'b>(
        &mut self,
        buffer: &'b [u8],
        too_big: ProtocolError,
    ) -> Result<Option<&'b [u8]>, ProtocolError> {
        let from = self.searched.max(self.at);
        let found = buffer[from..]
            .iter()
            .position(|&byte| byte == b'\r')
            .map(|i| from + i);
        let end = found.unwrap_or(buffer.len());
        if end - self.at > LINE_LEN_MAX {
            return Err(too_big);
        }

        self.searched = end;
        if found.is_none() || end + 2 > buffer.len() {
            return Ok(None);
        }

        let line = &buffer[self.at..end];
        self.at = end + 2;
        Ok(Some(line))
    }

    fn parse_array(
        &mut self,
        buffer: &[u8],
        authenticated: bool,
    ) -> Result<Option<Request<'_>>, ProtocolError> {
        let mut missing = match self.missing {
            Some(missing) => missing,
            None => {
                let Some(line) = self.read_line(buffer, ProtocolError::CountLineTooBig)? else {
                    return Ok(None);
                };
                let count = parse_i64(&line[1..]).ok_or(ProtocolError::InvalidCount)?;
                if count > self.args_max as i64 {
                    return Err(ProtocolError::InvalidCount);
                }
                if count > UNAUTHENTICATED_ARGS_MAX as i64 && !authenticated {
                    return Err(ProtocolError::UnauthenticatedCount);
                }
                count.max(0) as usize
            }
        };

        while missing > 0 {
            let len = match self.bulk_len {
                Some(len) => len,
                None => {
                    self.missing = Some(missing);
                    let start = self.at;
                    let Some(line) = self.read_line(buffer, ProtocolError::LengthLineTooBig)?
                    else {
                        return Ok(None);
                    };

                    // Read the type byte from `buffer`, because `line` may be empty. The error then
                    // quotes the CR that ends the line.
                    let kind = buffer[start];
                    if kind != b'$' {
                        return Err(ProtocolError::ExpectedBulk(kind));
                    }

                    let len = parse_i64(&line[1..])
                        .and_then(|len| usize::try_from(len).ok())
                        .filter(|&len| len <= self.bulk_len_max)
                        .ok_or(ProtocolError::InvalidLength)?;
                    if len > UNAUTHENTICATED_BULK_LEN_MAX && !authenticated {
                        return Err(ProtocolError::UnauthenticatedLength);
                    }
                    if self.at + len > self.request_len_max {
                        return Err(ProtocolError::RequestTooBig);
                    }
                    len
                }
            };

            if buffer.len() < self.at + len + 2 {
                self.missing = Some(missing);
                self.bulk_len = Some(len);
                return Ok(None);
            }

            self.spans.push(Span::new(self.at, len));
            self.at += len + 2;
            self.bulk_len = None;
            missing -= 1;
        }

        self.done = true;
        Ok(Some(Request {
            consumed: self.at,
            args: &self.spans,
            unquoted: None,
        }))
    }

    fn parse_inline(&mut self, buffer: &[u8]) -> Result<Option<Request<'_>>, ProtocolError> {
        // As in Redis, the search for the line ending stops at a NUL, so such a line eventually
        // becomes too long.
        let from = self.searched;
        let found = buffer[from..]
            .iter()
            .position(|&byte| matches!(byte, b'\n' | 0))
            .map(|i| from + i);
        let end = found.filter(|&end| buffer[end] == b'\n');
        if end.unwrap_or(buffer.len()) > LINE_LEN_MAX {
            return Err(ProtocolError::InlineTooBig);
        }

        self.searched = found.unwrap_or(buffer.len());
        let Some(end) = end else { return Ok(None) };

        let line = &buffer[..end];
        split_inline(
            line.strip_suffix(b"\r").unwrap_or(line),
            &mut self.unquoted,
            &mut self.spans,
        )?;

        self.done = true;
        Ok(Some(Request {
            consumed: end + 1,
            args: &self.spans,
            unquoted: Some(&self.unquoted),
        }))
    }
}

/// Returns the first argument of the request with which `bytes` starts, if it has the usual form.
/// This does not validate the request, so the result is only good for a prefetch.
#[inline]
pub fn peek_key(bytes: &[u8]) -> Option<&[u8]> {
    let (_, rest) = parse_short_length(b'*', bytes).filter(|(count, _)| *count > 1)?;
    let (name_len, rest) = parse_short_length(b'$', rest)?;
    let (key_len, rest) = parse_short_length(b'$', rest.get(name_len + 2..)?)?;
    rest.get(..key_len)
}

/// Parses a length line such as `$100`, whose number must be from 1 to 9999. Returns the number and
/// the bytes after the line.
#[inline(always)]
fn parse_short_length(kind: u8, bytes: &[u8]) -> Option<(usize, &[u8])> {
    // In a valid request with a non-empty argument, at least 7 bytes remain here, as in
    // `$1\r\na\r\n`.
    let line: &[u8; 7] = bytes.first_chunk()?;
    if line[0] != kind || !matches!(line[1], b'1'..=b'9') {
        return None;
    }

    let mut number = 0;
    for (digits, &byte) in line[1..6].iter().enumerate() {
        match byte {
            b'0'..=b'9' => number = number * 10 + usize::from(byte - b'0'),
            b'\r' => return Some((number, &bytes[1 + digits + 2..])),
            _ => return None,
        }
    }
    None
}

/// Like C's `isspace`.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

/// Splits a line into arguments like an inline command. Returns `None` if a quote is unclosed, or
/// closes in the middle of a word.
pub fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut text = Vec::new();
    let mut spans = Vec::new();
    split_inline(line, &mut text, &mut spans).ok()?;
    let words = spans.iter().map(|span| text[span.range()].to_vec());
    Some(words.collect())
}

/// Splits an inline command at white space. Double quotes allow the escapes `\n \r \t \b \a \xHH`
/// and `\"`, and single quotes only `\'`. A closing quote must end its word.
fn split_inline(
    line: &[u8],
    words: &mut Vec<u8>,
    spans: &mut Vec<Span>,
) -> Result<(), ProtocolError> {
    let at = |i: usize| line.get(i).copied();
    let hex = |i: usize| {
        at(i)
            .and_then(|byte| char::from(byte).to_digit(16))
            .map(|digit| digit as u8)
    };

    let mut i = 0;
    loop {
        while at(i).is_some_and(is_space) {
            i += 1;
        }
        if i == line.len() {
            return Ok(());
        }

        let start = words.len();
        let mut quote = None;
        loop {
            let Some(byte) = at(i) else {
                if quote.is_some() {
                    return Err(ProtocolError::UnbalancedQuotes);
                }
                break;
            };
            i += 1;
            match (quote, byte) {
                (Some(q), byte) if byte == q => {
                    if at(i).is_some_and(|next| !is_space(next)) {
                        return Err(ProtocolError::UnbalancedQuotes);
                    }
                    break;
                }
                (Some(b'"'), b'\\') => match (at(i), hex(i + 1), hex(i + 2)) {
                    (Some(b'x'), Some(high), Some(low)) => {
                        words.push(high * 16 + low);
                        i += 3;
                    }
                    (Some(escaped), ..) => {
                        words.push(match escaped {
                            b'n' => b'\n',
                            b'r' => b'\r',
                            b't' => b'\t',
                            b'b' => 0x08,
                            b'a' => 0x07,
                            other => other,
                        });
                        i += 1;
                    }
                    (None, ..) => words.push(byte),
                },
                (Some(b'\''), b'\\') if at(i) == Some(b'\'') => {
                    words.push(b'\'');
                    i += 1;
                }
                (Some(_), byte) => words.push(byte),
                (None, b'"' | b'\'') => quote = Some(byte),
                // As in Redis, vertical tab and form feed are skipped between words but do not end
                // one.
                (None, b' ' | b'\n' | b'\r' | b'\t') => break,
                (None, byte) => words.push(byte),
            }
        }

        spans.push(Span::new(start, words.len() - start));
    }
}

#[cfg(test)]
mod tests;
