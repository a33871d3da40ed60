//! Tells HTTP from RESP by a connection's first bytes, and refuses a connection without serving it.
//!
//! Invariant: the decision never waits for more than a RESP client's first line.

use crate::error_body;

const METHODS: [&str; 7] = [
    "GET /",
    "POST /",
    "PUT /",
    "HEAD /",
    "OPTIONS /",
    "DELETE /",
    "PATCH /",
];
/// A longer first line counts as HTTP if it starts with a method and a path.
const FIRST_LINE_LEN_MAX: usize = 16 * 1024;

/// Whether a connection that starts with these bytes speaks HTTP, or `None` if more are needed. The
/// line has to end in the version, because `GET /key` is an inline command.
pub fn is_http(first_bytes: &[u8]) -> Option<bool> {
    let bytes = &first_bytes[..first_bytes.len().min(FIRST_LINE_LEN_MAX)];
    let can_match = |method: &&str| method.as_bytes().iter().zip(bytes).all(|(a, b)| a == b);
    if !METHODS.iter().any(can_match) {
        return Some(false);
    }

    if !bytes.contains(&b'\n') {
        return (bytes.len() == FIRST_LINE_LEN_MAX).then_some(true);
    }
    Some(has_request_line(bytes))
}

/// Whether the first line is complete, and ends in a version of HTTP.
pub fn has_request_line(first_bytes: &[u8]) -> bool {
    memchr::memchr(b'\n', first_bytes).is_some_and(|end| {
        let line = first_bytes[..end].trim_ascii_end();
        line.ends_with(b" HTTP/1.1") || line.ends_with(b" HTTP/1.0")
    })
}

/// Returns a whole response that reports an error and ends the connection. `status` is a code with
/// its reason, such as `503 Service Unavailable`.
pub fn refusal(status: &str, message: &str) -> Vec<u8> {
    let body = error_body(message);
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n",
        body.len()
    );
    [head.into_bytes(), body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_protocol_is_known_as_early_as_possible() {
        let long = format!("GET /{}", "a".repeat(FIRST_LINE_LEN_MAX - 5));
        for (start, expected) in [
            ("*", false),
            ("PI", false),
            ("GET k", false),
            ("GET /key\r\n", false),
            ("GET /ping HTTP/1.0\n", true),
            ("POST / HTTP/1.1\r\n", true),
            (long.as_str(), true),
        ] {
            let bytes = start.as_bytes();
            assert_eq!(is_http(bytes), Some(expected), "{start}");
            assert_eq!(is_http(&bytes[..bytes.len() - 1]), None, "{start}");
        }
    }
}
