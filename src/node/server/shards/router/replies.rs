//! Finds the end of an encoded reply without decoding it, so that the router can pass it on as it
//! is.

use pontoon_resp::number::parse_i64;

/// The progress within a reply that arrives in pieces. No byte is looked at twice.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    /// The length of the values that are complete.
    scanned: usize,
    /// The number of values that the aggregates among those still need.
    missing: usize,
}

impl Scanner {
    /// Returns the length of the reply at the start of `input` once it is complete. Until then,
    /// each call must pass the same bytes again, with any that have arrived since.
    pub(super) fn scan(&mut self, input: &[u8]) -> Option<usize> {
        loop {
            let rest = &input[self.scanned..];
            let line_len = 1 + rest.iter().position(|byte| *byte == b'\n')?;
            let number = || {
                parse_i64(rest[1..line_len].trim_ascii_end()).and_then(|n| usize::try_from(n).ok())
            };
            let (len, values) = match rest[0] {
                b'$' | b'=' | b'!' => (line_len + number().map_or(0, |len| len + 2), 0),
                b'*' | b'~' | b'>' => (line_len, number().unwrap_or(0)),
                b'%' => (line_len, 2 * number().unwrap_or(0)),
                // An attribute is followed by the value that it describes.
                b'|' => (line_len, 2 * number().unwrap_or(0) + 1),
                _ => (line_len, 0),
            };
            if len > rest.len() {
                return None;
            }

            self.scanned += len;
            self.missing = self.missing.saturating_sub(1) + values;
            if self.missing == 0 {
                return Some(std::mem::take(&mut self.scanned));
            }
        }
    }
}

/// The encoded elements of an array. Any other reply has none.
pub(crate) fn elements(reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    let header = reply
        .iter()
        .position(|byte| *byte == b'\n')
        .filter(|_| reply[0] == b'*');
    let mut rest = header.map_or(&[][..], |end| &reply[end + 1..]);
    std::iter::from_fn(move || rest.split_off(..Scanner::default().scan(rest)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_ends_at_the_same_byte_however_it_arrives() {
        for reply in [
            "+OK\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$4\r\n\r\n\r\n\r\n",
            "*3\r\n*1\r\n:1\r\n_\r\n%1\r\n$0\r\n\r\n~1\r\n,1.5\r\n",
            "|1\r\n+ttl\r\n:3\r\n=5\r\ntxt:a\r\n",
        ] {
            let input = format!("{reply}:7\r\n");
            let mut scanner = Scanner::default();
            let ends = (0..=reply.len()).map(|len| scanner.scan(&input.as_bytes()[..len]));
            assert_eq!(
                ends.flatten().collect::<Vec<_>>(),
                [reply.len()],
                "{reply:?}"
            );
            assert_eq!(scanner.scan(input.as_bytes()), Some(reply.len()));
        }
    }
}
