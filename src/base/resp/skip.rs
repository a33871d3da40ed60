//! Discards the rest of a request that was refused before it had arrived in full.
//!
//! Invariant: the request's bytes are discarded as they arrive, and only the current length prefix
//! is buffered. No byte after the request is consumed, so the next request can still be parsed.

use super::ProtocolError;
use crate::number::parse_i64;

/// The longest valid length line: `$`, an `i64`, and CR.
const LENGTH_LINE_MAX: usize = 22;

/// The part of a refused request that is still to be discarded.
#[derive(Debug)]
pub struct Skip {
    /// The number of bytes left in the current argument, including its line ending.
    bytes: usize,
    /// The number of arguments after the current one.
    args: usize,
    /// The part of the next argument's length line that has arrived.
    line: Vec<u8>,
}

impl Skip {
    /// Creates a `Skip` that discards `bytes` bytes and then `args` whole arguments.
    pub(crate) fn new(bytes: usize, args: usize) -> Skip {
        let line = Vec::new();
        Skip { bytes, args, line }
    }

    pub fn is_done(&self) -> bool {
        self.bytes == 0 && self.args == 0
    }

    /// Consumes the bytes at the start of `input` that belong to the request, and returns their
    /// number.
    pub fn feed(&mut self, input: &[u8]) -> Result<usize, ProtocolError> {
        let mut at = 0;
        while at < input.len() && !self.is_done() {
            if self.bytes > 0 {
                let len = self.bytes.min(input.len() - at);
                self.bytes -= len;
                at += len;
                continue;
            }

            let byte = input[at];
            at += 1;
            match self.line.as_slice() {
                [] if byte != b'$' => return Err(ProtocolError::ExpectedBulk(byte)),
                [_, digits @ .., b'\r'] => {
                    let len = parse_i64(digits).and_then(|len| u32::try_from(len).ok());
                    self.bytes = len.ok_or(ProtocolError::InvalidLength)? as usize + 2;
                    self.args -= 1;
                    self.line.clear();
                }
                line if line.len() >= LENGTH_LINE_MAX => return Err(ProtocolError::InvalidLength),
                _ => self.line.push(byte),
            }
        }
        Ok(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Parser;

    const REQUEST: &[u8] = b"*4\r\n$3\r\nSET\r\n$1\r\nk\r\n$12\r\n$1\r\n*2\r\nab\r\n\r\n$0\r\n\r\n";

    #[test]
    fn stops_at_the_end_of_the_request_wherever_it_was_refused() {
        let input = [REQUEST, b"PING\r\n"].concat();
        for refused_at in 4..REQUEST.len() {
            for piece in [1, 3, 100] {
                let mut parser = Parser::new();
                assert_eq!(parser.next(&input[..refused_at], true), Ok(None));
                let mut skip = parser.partial().unwrap().skip();
                let used = input.chunks(piece).map(|bytes| skip.feed(bytes).unwrap());
                assert_eq!(used.sum::<usize>(), REQUEST.len(), "{refused_at}");
                assert!(skip.is_done());
            }
        }
    }

    #[test]
    fn rejects_a_malformed_argument() {
        let error = |input: &[u8]| Skip::new(0, 1).feed(input).unwrap_err();
        assert_eq!(error(b":1\r\n"), ProtocolError::ExpectedBulk(b':'));
        assert_eq!(error(b"$-1\r\n"), ProtocolError::InvalidLength);
        assert_eq!(error(&[b'$'; 100]), ProtocolError::InvalidLength);
    }
}
