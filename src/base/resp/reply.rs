//! The reply encoder: a growable buffer that commands append to, in RESP2 or RESP3.
//!
//! Invariants: text from a client or a key cannot end a line early, because CR and LF are removed
//! from errors and status replies. Truncating the buffer to an earlier `len` undoes everything
//! written since. For RESP2 clients, RESP3 types fall back to the same forms as in Redis.

use bytes::{BufMut, BytesMut};

use pontoon_common::limits::REPLY_LEN_MAX;
use pontoon_common::memory::{self, STEP};

use crate::number::{self, LongDouble};

/// The protocol version of a connection; HELLO changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub enum Proto {
    /// The initial protocol of every connection.
    #[default]
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

/// The buffer position of an array, map or set whose length is not yet known; see
/// [`ReplyBuffer::deferred`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a deferred aggregate must be ended"]
pub struct Deferred {
    at: usize,
}

/// A growable buffer of encoded replies.
#[derive(Debug)]
pub struct ReplyBuffer {
    buffer: BytesMut,
    proto: Proto,
    errors: u64,
    /// The size limit in bytes. A bulk string that would exceed it is omitted, and sets
    /// `overflowed`.
    limit: usize,
    overflowed: bool,
    /// Whether the buffer checks the memory budget as it grows.
    budgeted: bool,
    out_of_memory: bool,
    /// The length above which bulk strings are checked against the limits. If it is less than
    /// `LARGE_BUFFER_LEN`, they are omitted; see [`write_within`].
    checked_len: usize,
}

/// Calls `write`, and returns whether its bulk strings fitted within a buffer of `len_max` bytes. If
/// not, the caller must truncate the buffer. `len_max` must be less than one mebibyte.
#[inline]
pub fn write_within(
    out: &mut ReplyBuffer,
    len_max: usize,
    write: impl FnOnce(&mut ReplyBuffer),
) -> bool {
    debug_assert!(len_max < LARGE_BUFFER_LEN && !out.overflowed);
    out.checked_len = len_max;
    write(out);
    out.checked_len = LARGE_BUFFER_LEN;
    !out.take_overflown()
}

/// Only a buffer above this size, in bytes, is checked against the size limit and the memory
/// budget. Such a buffer frees its spare capacity when it is truncated below this size.
const LARGE_BUFFER_LEN: usize = 1024 * 1024;
/// Maximum combined length of a bulk string's header and line ending, in bytes.
const BULK_FRAMING_MAX: usize = 24;
/// Number of bytes reserved for the header of an array, map or set whose length is not yet known.
/// This fits `*N\r\n`, because most counts have one digit.
const DEFERRED_HEADER_LEN: usize = 4;

impl ReplyBuffer {
    /// Creates an empty buffer that encodes replies in the protocol version `proto`.
    pub fn new(proto: Proto) -> Self {
        Self::with_capacity(proto, 0)
    }

    /// An empty buffer with room for `capacity` bytes.
    pub fn with_capacity(proto: Proto, capacity: usize) -> Self {
        Self {
            buffer: BytesMut::with_capacity(capacity),
            proto,
            errors: 0,
            limit: REPLY_LEN_MAX,
            overflowed: false,
            budgeted: false,
            out_of_memory: false,
            checked_len: LARGE_BUFFER_LEN,
        }
    }

    /// Limits the buffer to `limit` bytes; see [`ReplyBuffer::take_overflown`].
    pub fn limited(mut self, limit: usize) -> Self {
        self.limit = limit;
        self
    }

    /// Makes the buffer omit bulk strings that would exceed the memory budget. The caller must then
    /// check [`ReplyBuffer::take_overflown`].
    pub fn budgeted(mut self) -> Self {
        self.budgeted = true;
        self
    }

    /// Returns the protocol version in which replies are encoded.
    pub fn proto(&self) -> Proto {
        self.proto
    }

    /// Whether replies are written in RESP3.
    pub fn is_resp3(&self) -> bool {
        self.proto == Proto::Resp3
    }

    /// Sets the protocol of later replies, for HELLO.
    pub fn set_proto(&mut self, proto: Proto) {
        self.proto = proto;
    }

    /// The number of buffered bytes.
    pub fn len(&self) -> usize {
        self.buffer.len()
    }

    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// The buffered bytes.
    pub fn as_slice(&self) -> &[u8] {
        &self.buffer
    }

    /// Discards everything that was written since the buffer had the length `len`.
    pub fn truncate(&mut self, len: usize) {
        self.buffer.truncate(len);
        if self.buffer.capacity() > LARGE_BUFFER_LEN && len < LARGE_BUFFER_LEN {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    /// Empties the buffer, but keeps its capacity.
    pub fn clear(&mut self) {
        self.buffer.clear();
    }

    /// Takes everything written; the buffer is empty afterwards.
    pub fn take(&mut self) -> BytesMut {
        self.buffer.split()
    }

    /// Returns the underlying bytes, so that a session can write them to its socket and remove the
    /// part that was sent.
    pub fn buffer_mut(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns the total number of error replies written, including nested ones. Callers compare
    /// the count before and after a command to update the error statistics.
    pub fn error_count(&self) -> u64 {
        self.errors
    }

    /// Appends a reply that is already encoded in this protocol version.
    pub fn raw(&mut self, encoded: &[u8]) {
        self.buffer.extend_from_slice(encoded);
    }

    /// Like [`ReplyBuffer::raw`], but a large reply is moved instead of copied.
    pub fn adopt(&mut self, mut encoded: BytesMut) {
        if encoded.len() < STEP || self.buffer.len() > encoded.len() {
            return self.raw(&encoded);
        }
        if !self.buffer.is_empty() {
            let before = self.buffer.len();
            let len = encoded.len();
            encoded.resize(before + len, 0);
            encoded.copy_within(..len, before);
            encoded[..before].copy_from_slice(&self.buffer);
        }
        self.buffer = encoded;
    }

    /// Writes `+OK`.
    pub fn ok(&mut self) {
        self.buffer.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a status reply: `+text`.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// Writes a status reply from bytes that need not be UTF-8.
    pub fn simple_bytes(&mut self, text: &[u8]) {
        self.line(b'+', text);
    }

    /// Writes an error reply. `text` must start with the error code, as in `ERR syntax error`.
    pub fn error(&mut self, text: &str) {
        self.error_bytes(text.as_bytes());
    }

    /// Writes an error reply that need not be UTF-8, such as one that quotes a client's argument.
    pub fn error_bytes(&mut self, text: &[u8]) {
        self.errors += 1;
        self.line(b'-', text);
    }

    /// Writes an integer reply.
    pub fn int(&mut self, value: i64) {
        self.write_header(b':', value);
    }

    /// Writes a length or a count as an integer reply.
    pub fn len_int(&mut self, value: usize) {
        self.write_header(b':', i64::try_from(value).unwrap_or(i64::MAX));
    }

    /// Returns and clears the overflow flag. If it was set, a bulk string was omitted, and the
    /// caller must replace the incomplete reply with an error.
    pub fn take_overflown(&mut self) -> bool {
        std::mem::take(&mut self.overflowed)
    }

    /// Returns whether the last overflow was caused by the memory budget rather than the size
    /// limit, and clears that flag.
    pub fn take_out_of_memory(&mut self) -> bool {
        std::mem::take(&mut self.out_of_memory)
    }

    #[inline]
    fn would_overflow(&mut self, additional: usize) -> bool {
        self.buffer.len() + additional > self.checked_len
            && self.would_overflow_large_buffer(additional)
    }

    #[cold]
    fn would_overflow_large_buffer(&mut self, additional: usize) -> bool {
        if self.checked_len < LARGE_BUFFER_LEN {
            return true;
        }

        let len = self.buffer.len();
        // The size limit does not apply to the first large string in the buffer, so that a client
        // can read any single value.
        if self.overflowed || len + additional > self.limit && len > LARGE_BUFFER_LEN {
            return true;
        }

        // Skip the budget check below `2 * STEP` bytes: the first `STEP` bytes may be earlier
        // replies, and a reply shorter than `STEP` must never be refused.
        let end = len + additional + BULK_FRAMING_MAX;
        if !self.budgeted || end < 2 * STEP || !memory::crosses_step(len, end) {
            return false;
        }

        let grows = end + STEP > self.buffer.capacity();
        // Reallocation needs memory for a copy of the current contents.
        self.out_of_memory = !memory::fits(additional + STEP + if grows { len } else { 0 });
        if grows && !self.out_of_memory {
            self.buffer.reserve(additional + 2 * STEP);
        }
        self.out_of_memory
    }

    /// Writes a bulk string, or sets the overflow flag if the string does not fit.
    pub fn bulk(&mut self, value: &[u8]) {
        if self.would_overflow(value.len()) {
            self.overflowed = true;
            return;
        }
        self.buffer.reserve(value.len() + BULK_FRAMING_MAX);
        self.write_header(b'$', value.len() as i64);
        self.buffer.put_slice(value);
        self.buffer.put_slice(b"\r\n");
    }

    /// Writes an integer's decimal text as a bulk string.
    pub fn bulk_int(&mut self, value: i64) {
        self.bulk(itoa::Buffer::new().format(value).as_bytes());
    }

    /// Writes an unsigned integer's decimal text as a bulk string.
    pub fn bulk_uint(&mut self, value: u64) {
        self.bulk(itoa::Buffer::new().format(value).as_bytes());
    }

    /// Writes a double as a bulk string, even in RESP3.
    pub fn bulk_double(&mut self, value: f64) {
        self.bulk(&number::format_double(value));
    }

    /// Writes the `Display` output of `value` as a bulk string.
    pub fn bulk_display(&mut self, value: impl std::fmt::Display) {
        self.bulk(value.to_string().as_bytes());
    }

    /// Writes a bulk string, or null for `None`.
    pub fn bulk_or_null(&mut self, value: Option<&[u8]>) {
        match value {
            Some(value) => self.bulk(value),
            None => self.null(),
        }
    }

    /// Writes a null: `$-1` in RESP2, `_` in RESP3.
    pub fn null(&mut self) {
        self.buffer.extend_from_slice(match self.proto {
            Proto::Resp2 => b"$-1\r\n",
            Proto::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null array: `*-1` in RESP2, `_` in RESP3.
    pub fn null_array(&mut self) {
        self.buffer.extend_from_slice(match self.proto {
            Proto::Resp2 => b"*-1\r\n",
            Proto::Resp3 => b"_\r\n",
        });
    }

    /// Starts an array. The caller must then write its `n` elements.
    pub fn array(&mut self, n: usize) {
        self.write_header(b'*', n as i64);
    }

    /// Starts a map of `pairs` keys and values. In RESP2 it is an array of twice that length.
    pub fn map(&mut self, pairs: usize) {
        match self.proto {
            Proto::Resp2 => self.write_header(b'*', 2 * pairs as i64),
            Proto::Resp3 => self.write_header(b'%', pairs as i64),
        }
    }

    /// Starts a set of `n` elements. In RESP2 it is an array.
    pub fn set(&mut self, n: usize) {
        self.write_header(self.type_byte(b'*', b'~'), n as i64);
    }

    /// Starts an out-of-band push message of `n` elements. In RESP2 it is an array.
    pub fn push(&mut self, n: usize) {
        self.write_header(self.type_byte(b'*', b'>'), n as i64);
    }

    /// Starts an attribute of `pairs` keys and values, which precedes a reply. In RESP2 it writes
    /// nothing and returns false; the caller must then omit the pairs.
    #[must_use = "in RESP2 the pairs must not be written"]
    pub fn attribute(&mut self, pairs: usize) -> bool {
        if self.is_resp3() {
            self.write_header(b'|', pairs as i64);
        }
        self.is_resp3()
    }

    /// Writes a double, as ZSCORE does. In RESP2 it is a bulk string with the same digits.
    pub fn double(&mut self, value: f64) {
        self.double_text(&number::format_double(value));
    }

    /// Writes a long double without an exponent: as a double in RESP3, or a bulk string in RESP2.
    pub fn human_double(&mut self, value: LongDouble) {
        let text = value.to_human();
        self.double_text(text.as_bytes());
    }

    /// Writes a boolean: `:1` or `:0` in RESP2, `#t` or `#f` in RESP3.
    pub fn bool(&mut self, value: bool) {
        self.buffer.extend_from_slice(match (self.proto, value) {
            (Proto::Resp2, false) => b":0\r\n",
            (Proto::Resp2, true) => b":1\r\n",
            (Proto::Resp3, false) => b"#f\r\n",
            (Proto::Resp3, true) => b"#t\r\n",
        });
    }

    /// Writes a verbatim string with its format (`txt` or `mkd`). In RESP2 it is a bulk string.
    pub fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(text),
            Proto::Resp3 => {
                if self.would_overflow(text.len()) {
                    self.overflowed = true;
                    return;
                }
                self.buffer.reserve(text.len() + 32);
                self.write_header(b'=', text.len() as i64 + 4);
                self.buffer.put_slice(&format);
                self.buffer.put_u8(b':');
                self.buffer.put_slice(text);
                self.buffer.put_slice(b"\r\n");
            }
        }
    }

    /// Writes an integer of any size, given as its digits. In RESP2 it is a bulk string.
    pub fn big_number(&mut self, digits: &str) {
        match self.proto {
            Proto::Resp2 => self.bulk(digits.as_bytes()),
            Proto::Resp3 => self.line(b'(', digits.as_bytes()),
        }
    }

    /// Starts an array, map or set whose length is not yet known. Write its elements, then call one
    /// of the `end_*` methods, innermost first if they are nested. To abandon the reply, call
    /// `truncate` instead.
    pub fn deferred(&mut self) -> Deferred {
        let at = self.buffer.len();
        self.buffer.extend_from_slice(&[0; DEFERRED_HEADER_LEN]);
        Deferred { at }
    }

    /// Completes an array started with [`ReplyBuffer::deferred`], setting its length to `n`.
    pub fn end_array(&mut self, deferred: Deferred, n: usize) {
        self.write_deferred_header(deferred, b'*', n);
    }

    /// Completes a map started with [`ReplyBuffer::deferred`], setting its length to `pairs`.
    pub fn end_map(&mut self, deferred: Deferred, pairs: usize) {
        match self.proto {
            Proto::Resp2 => self.write_deferred_header(deferred, b'*', 2 * pairs),
            Proto::Resp3 => self.write_deferred_header(deferred, b'%', pairs),
        }
    }

    /// Completes a set started with [`ReplyBuffer::deferred`], setting its length to `n`.
    pub fn end_set(&mut self, deferred: Deferred, n: usize) {
        self.write_deferred_header(deferred, self.type_byte(b'*', b'~'), n);
    }

    fn type_byte(&self, resp2: u8, resp3: u8) -> u8 {
        match self.proto {
            Proto::Resp2 => resp2,
            Proto::Resp3 => resp3,
        }
    }

    fn double_text(&mut self, text: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(text),
            Proto::Resp3 => self.line(b',', text),
        }
    }

    /// Writes `<kind><value>\r\n` with a single copy, because nearly every reply starts with it.
    #[inline]
    fn write_header(&mut self, kind: u8, value: i64) {
        if (0..10).contains(&value) {
            self.buffer
                .extend_from_slice(&[kind, b'0' + value as u8, b'\r', b'\n']);
            return;
        }

        if (10..100).contains(&value) {
            let tens = b'0' + (value / 10) as u8;
            let ones = b'0' + (value % 10) as u8;
            self.buffer
                .extend_from_slice(&[kind, tens, ones, b'\r', b'\n']);
            return;
        }

        if (100..1000).contains(&value) {
            let [a, b, c] = [100, 10, 1].map(|unit| b'0' + (value / unit % 10) as u8);
            self.buffer
                .extend_from_slice(&[kind, a, b, c, b'\r', b'\n']);
            return;
        }

        let mut digits = itoa::Buffer::new();
        let digits = digits.format(value).as_bytes();
        let mut line = [0; 24];
        line[0] = kind;
        line[1..=digits.len()].copy_from_slice(digits);
        line[1 + digits.len()] = b'\r';
        line[2 + digits.len()] = b'\n';
        self.buffer.extend_from_slice(&line[..digits.len() + 3]);
    }

    /// Writes `<kind><text>\r\n`. Trailing CR and LF bytes in `text` are dropped, and others become
    /// spaces.
    fn line(&mut self, kind: u8, text: &[u8]) {
        let end = text
            .iter()
            .rposition(|&b| b != b'\r' && b != b'\n')
            .map_or(0, |last| last + 1);
        let text = &text[..end];

        self.buffer.reserve(text.len() + 3);
        self.buffer.put_u8(kind);
        let start = self.buffer.len();
        self.buffer.put_slice(text);
        for byte in &mut self.buffer[start..] {
            if matches!(*byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.buffer.put_slice(b"\r\n");
    }

    /// Fills in the header that [`ReplyBuffer::deferred`] reserved. A one-digit count fits the
    /// reserved space; for a longer count, the elements are moved to make room.
    fn write_deferred_header(&mut self, deferred: Deferred, kind: u8, n: usize) {
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(n).as_bytes();
        let start = deferred.at;
        let end = self.buffer.len();
        let additional = digits.len() - 1;
        if additional > 0 {
            self.buffer.put_bytes(0, additional);
            let body = start + DEFERRED_HEADER_LEN;
            self.buffer.copy_within(body..end, body + additional);
        }

        let line = &mut self.buffer[start..start + DEFERRED_HEADER_LEN + additional];
        line[0] = kind;
        line[1..=digits.len()].copy_from_slice(digits);
        line[1 + digits.len()..].copy_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(proto: Proto, write: impl FnOnce(&mut ReplyBuffer), expected: &str) {
        let mut out = ReplyBuffer::new(proto);
        write(&mut out);
        assert_eq!(
            String::from_utf8_lossy(out.as_slice()),
            expected.replace('|', "\r\n")
        );
    }

    fn check_both(write: impl Fn(&mut ReplyBuffer), resp2: &str, resp3: &str) {
        check(Proto::Resp2, &write, resp2);
        check(Proto::Resp3, &write, resp3);
    }

    #[test]
    fn scalars() {
        check_both(|o| o.ok(), "+OK|", "+OK|");
        check_both(|o| o.simple("PONG"), "+PONG|", "+PONG|");
        check_both(
            |o| o.int(i64::MIN),
            ":-9223372036854775808|",
            ":-9223372036854775808|",
        );
        check_both(|o| o.int(9), ":9|", ":9|");
        check_both(|o| o.int(-1), ":-1|", ":-1|");
        check_both(|o| o.int(10), ":10|", ":10|");
        check_both(|o| o.int(42), ":42|", ":42|");
        check_both(|o| o.int(99), ":99|", ":99|");
        check_both(|o| o.int(100), ":100|", ":100|");

        check_both(|o| o.bulk(b"a\r\nb"), "$4|a|b|", "$4|a|b|");
        check_both(|o| o.bulk(b""), "$0||", "$0||");
        check_both(|o| o.bulk_int(-12), "$3|-12|", "$3|-12|");
        check_both(
            |o| o.bulk_uint(u64::MAX),
            "$20|18446744073709551615|",
            "$20|18446744073709551615|",
        );

        check_both(|o| o.null(), "$-1|", "_|");
        check_both(|o| o.null_array(), "*-1|", "_|");
        check_both(|o| o.bool(true), ":1|", "#t|");
        check_both(|o| o.bool(false), ":0|", "#f|");

        check_both(|o| o.double(1.5), "$3|1.5|", ",1.5|");
        check_both(|o| o.double(f64::NEG_INFINITY), "$4|-inf|", ",-inf|");
        check_both(|o| o.bulk_double(3.0), "$1|3|", "$1|3|");
        check_both(
            |o| o.human_double(LongDouble::parse(b"5e3").unwrap()),
            "$4|5000|",
            ",5000|",
        );
        check_both(|o| o.verbatim(*b"txt", b"hi"), "$2|hi|", "=6|txt:hi|");
        check_both(|o| o.big_number("123"), "$3|123|", "(123|");
        check_both(|o| o.bulk_or_null(None), "$-1|", "_|");
    }

    #[test]
    fn aggregates() {
        check_both(|o| o.array(3), "*3|", "*3|");
        check_both(|o| o.map(3), "*6|", "%3|");
        check_both(|o| o.set(3), "*3|", "~3|");
        check_both(|o| o.push(3), "*3|", ">3|");

        let mut out = ReplyBuffer::new(Proto::Resp3);
        assert!(out.attribute(1));
        assert_eq!(out.as_slice(), b"|1\r\n");
        let mut out = ReplyBuffer::new(Proto::Resp2);
        assert!(!out.attribute(1));
        assert!(out.is_empty());
    }

    #[test]
    fn errors_cannot_be_injected() {
        check_both(
            |o| o.error("ERR a\r\n+OK\r\nb\r\n"),
            "-ERR a  +OK  b|",
            "-ERR a  +OK  b|",
        );
        check_both(|o| o.simple("\r\n"), "+|", "+|");

        let mut out = ReplyBuffer::new(Proto::Resp2);
        out.error("ERR x");
        out.error_bytes(b"ERR \xff");
        assert_eq!(out.error_count(), 2);
        assert_eq!(out.as_slice(), b"-ERR x\r\n-ERR \xff\r\n");
    }

    #[test]
    fn deferred_aggregates_nest_and_grow() {
        for n in [0, 1, 9, 10, 99, 100, 12345] {
            let mut out = ReplyBuffer::new(Proto::Resp3);
            out.ok();
            let outer = out.deferred();
            let map = out.deferred();
            for i in 0..n {
                out.int(i as i64);
                out.ok();
            }
            out.end_map(map, n);
            let set = out.deferred();
            out.end_set(set, 0);
            out.end_array(outer, 2);
            out.ok();

            let mut plain = ReplyBuffer::new(Proto::Resp3);
            plain.ok();
            plain.array(2);
            plain.map(n);
            for i in 0..n {
                plain.int(i as i64);
                plain.ok();
            }
            plain.set(0);
            plain.ok();
            assert_eq!(out.as_slice(), plain.as_slice(), "{n} elements");
        }
    }

    #[test]
    fn truncate_and_take() {
        let mut out = ReplyBuffer::new(Proto::Resp2);
        out.ok();
        let len = out.len();
        let _abandoned = out.deferred();
        out.int(1);
        out.truncate(len);
        out.int(2);
        assert_eq!(&out.take()[..], b"+OK\r\n:2\r\n");
        assert!(out.is_empty());

        out.set_proto(Proto::Resp3);
        out.null();
        assert_eq!(out.as_slice(), b"_\r\n");
    }
}
