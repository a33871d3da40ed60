//! Counts the RESP replies in a byte stream without decoding them. The stream may arrive in chunks
//! of any size.
//!
//! - It reads the five RESP2 types, with arrays nested to any depth, in constant memory.
//! - A reply is *blank* if it contains no status, no positive integer and no bytes of a string.
//!   That is how most commands report that they found nothing to do.
//! - It also counts requests, which are arrays of bulk strings.

/// The number of bytes that are kept of each line. Longer error messages are truncated.
const LINE_MAX: usize = 128;

/// A line that is not valid RESP2.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid RESP2 in a reply: {0:?}")]
pub(crate) struct NotResp(String);

/// An incremental parser that counts complete replies.
#[derive(Debug)]
pub(crate) struct Counter {
    /// Number of bytes that remain of the current bulk string, including its CRLF.
    skip: u64,
    /// The number of values that the current reply still needs.
    values_left: u64,
    /// The part of the current line that has arrived, starting with its type byte.
    line: [u8; LINE_MAX],
    /// The length of the current line, including discarded bytes beyond `LINE_MAX`.
    line_len: usize,
    /// Whether the current reply is known not to be blank.
    has_content: bool,
    blanks: u64,
    errors: u64,
    first_error: Option<String>,
}

impl Default for Counter {
    fn default() -> Self {
        Counter {
            skip: 0,
            values_left: 1,
            line: [0; LINE_MAX],
            line_len: 0,
            has_content: false,
            blanks: 0,
            errors: 0,
            first_error: None,
        }
    }
}

impl Counter {
    /// Consumes the next bytes and returns the number of replies that they complete.
    ///
    /// # Errors
    /// Fails if the bytes are not valid RESP2. The connection is then unusable.
    pub(crate) fn feed(&mut self, mut bytes: &[u8]) -> Result<u64, NotResp> {
        let mut completed = 0;
        while !bytes.is_empty() {
            if self.skip > 0 {
                let n = usize::try_from(self.skip)
                    .unwrap_or(usize::MAX)
                    .min(bytes.len());
                bytes = &bytes[n..];
                self.skip -= n as u64;
                if self.skip == 0 {
                    completed += self.finish_value(0);
                }
                continue;
            }

            let end = bytes.iter().position(|b| *b == b'\n');
            let part = &bytes[..end.map_or(bytes.len(), |e| e + 1)];
            bytes = &bytes[part.len()..];
            let room = LINE_MAX.saturating_sub(self.line_len).min(part.len());
            if room > 0 {
                self.line[self.line_len..self.line_len + room].copy_from_slice(&part[..room]);
            }
            self.line_len += part.len();

            if end.is_some() {
                completed += self.finish_line()?;
                self.line_len = 0;
            }
        }
        Ok(completed)
    }

    /// The number of error replies so far, including those inside arrays.
    pub(crate) fn errors(&self) -> u64 {
        self.errors
    }

    /// The number of blank replies so far.
    pub(crate) fn blanks(&self) -> u64 {
        self.blanks
    }

    /// The message of the first error reply.
    pub(crate) fn first_error(&self) -> Option<&str> {
        self.first_error.as_deref()
    }

    fn finish_line(&mut self) -> Result<u64, NotResp> {
        let kept = &self.line[..self.line_len.min(LINE_MAX)];
        let text = kept.strip_suffix(b"\r\n").unwrap_or(kept);
        let not_resp = || NotResp(String::from_utf8_lossy(text).into_owned());
        let (kind, rest) = text.split_first().ok_or_else(not_resp)?;
        let length = || -> Result<i64, NotResp> {
            let text = std::str::from_utf8(rest).map_err(|_| not_resp())?;
            text.parse().map_err(|_| not_resp())
        };

        self.has_content |= match kind {
            b'+' => true,
            b':' | b'$' => matches!(rest, [b'1'..=b'9', ..]),
            _ => false,
        };

        match kind {
            b'+' | b':' => Ok(self.finish_value(0)),
            b'-' => {
                self.errors += 1;
                if self.first_error.is_none() {
                    self.first_error = Some(String::from_utf8_lossy(rest).into_owned());
                }
                Ok(self.finish_value(0))
            }
            b'$' => match length()? {
                n if n < 0 => Ok(self.finish_value(0)),
                n => {
                    self.skip = n.unsigned_abs() + 2;
                    Ok(0)
                }
            },
            b'*' => {
                let n = length()?.max(0).unsigned_abs();
                Ok(self.finish_value(n))
            }
            _ => Err(not_resp()),
        }
    }

    /// Records a value, or the header of an array of `elements` values. Returns 1 if that completes
    /// the reply, and 0 otherwise.
    fn finish_value(&mut self, elements: u64) -> u64 {
        self.values_left = (self.values_left - 1).saturating_add(elements);
        if self.values_left == 0 {
            self.values_left = 1;
            self.blanks += u64::from(!std::mem::take(&mut self.has_content));
            1
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &[u8] =
        b"+OK\r\n:12\r\n$5\r\n\r\n+OK\r\n$-1\r\n*3\r\n$1\r\na\r\n*2\r\n:1\r\n*0\r\n-ERR no\r\n*-1\r\n*0\r\n$0\r\n\r\n-MOVED 1 a:1\r\n";
    const REPLIES: u64 = 9;

    #[test]
    fn every_kind_of_reply_counts_once_however_it_is_cut() {
        for size in 1..=STREAM.len() {
            let mut counter = Counter::default();
            let completed: u64 = STREAM.chunks(size).map(|c| counter.feed(c).unwrap()).sum();
            assert_eq!(
                (completed, counter.errors()),
                (REPLIES, 2),
                "pieces of {size}"
            );
            assert_eq!(counter.first_error(), Some("ERR no"));
        }
    }

    #[test]
    fn a_reply_counts_at_its_last_byte_and_not_before() {
        let mut counter = Counter::default();
        assert_eq!(counter.feed(b"*2\r\n$3\r\nabc\r\n$2\r\nxy\r").unwrap(), 0);
        assert_eq!(counter.feed(b"\n").unwrap(), 1);
        assert_eq!(counter.feed(b"+O").unwrap(), 0);
        assert_eq!(counter.feed(b"K\r\n+OK").unwrap(), 1);
    }

    #[test]
    fn a_reply_without_content_is_blank() {
        let blanks = |replies: &str| {
            let mut counter = Counter::default();
            counter.feed(replies.as_bytes()).unwrap();
            counter.blanks()
        };
        assert_eq!(
            blanks(":0\r\n$-1\r\n$0\r\n\r\n*0\r\n*2\r\n:-2\r\n$-1\r\n"),
            5
        );
        assert_eq!(blanks("+OK\r\n:10\r\n$1\r\n0\r\n*2\r\n:1\r\n$-1\r\n"), 0);
        assert_eq!(blanks("+OK\r\n:0\r\n"), 1);
    }

    #[test]
    fn requests_are_counted_too() {
        let mut counter = Counter::default();
        let request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\n\r\n\r\n";
        assert_eq!(counter.feed(&request.repeat(16)).unwrap(), 16);
    }

    #[test]
    fn long_lines_are_truncated_and_invalid_bytes_are_rejected() {
        let mut counter = Counter::default();
        let line = [b"-ERR ".as_slice(), &[b'x'; 4000], b"\r\n+OK\r\n"].concat();
        assert_eq!(counter.feed(&line).unwrap(), 2);
        assert!(counter.first_error().unwrap().len() < LINE_MAX);
        assert!(Counter::default().feed(b"HTTP/1.1 400\r\n").is_err());
        assert!(Counter::default().feed(b"\r\n").is_err());
        assert!(Counter::default().feed(b"$x\r\n").is_err());
    }
}
