//! Binary-safe keys and values, and their lossless encodings as JSON and as escaped text.
//!
//! Invariant: `unescape(&escape(bytes, _))` returns `bytes` for every byte string.

use std::fmt::Write;

use serde::{Deserialize, Serialize};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use pontoon_console_provisioning::limits::BROWSED_LEN;

/// A key, field, member or value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "BlobJson", try_from = "BlobJson")]
pub struct Blob(pub Vec<u8>);

/// Any bytes: a string, or `{"hex": "ff00"}`. Responses use the object only for bytes that are not
/// valid UTF-8.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "expected a string, or an object such as {\"hex\": \"ff00\"}")]
enum BlobJson {
    Text(String),
    Binary { hex: String },
}

impl PartialSchema for Blob {
    fn schema() -> RefOr<Schema> {
        BlobJson::schema()
    }
}

impl ToSchema for Blob {}

impl From<Blob> for BlobJson {
    fn from(blob: Blob) -> BlobJson {
        match String::from_utf8(blob.0) {
            Ok(text) => BlobJson::Text(text),
            Err(error) => BlobJson::Binary {
                hex: hex::encode(error.as_bytes()),
            },
        }
    }
}

impl TryFrom<BlobJson> for Blob {
    type Error = String;

    fn try_from(json: BlobJson) -> Result<Blob, String> {
        match json {
            BlobJson::Text(text) => Ok(Blob(text.into_bytes())),
            BlobJson::Binary { hex } => Blob::from_hex(&hex),
        }
    }
}

impl Blob {
    /// Decodes two hexadecimal digits per byte.
    pub fn from_hex(digits: &str) -> Result<Blob, String> {
        let bytes = hex::decode(digits.trim());
        bytes
            .map(Blob)
            .map_err(|e| format!("invalid hexadecimal bytes ({e}); use two digits per byte"))
    }

    /// Truncates a name to `BROWSED_LEN` bytes for a listing, and returns whether it was truncated.
    pub(crate) fn name(bytes: &[u8]) -> (Blob, bool) {
        match bytes
            .get(..BROWSED_LEN)
            .filter(|_| bytes.len() > BROWSED_LEN)
        {
            Some(start) => (Blob(whole_characters(start).to_vec()), true),
            None => (Blob(bytes.to_vec()), false),
        }
    }
}

/// Trims the end of `piece`, a slice of a longer value, so that it does not end inside a UTF-8
/// character or a CRLF. The result is never empty unless `piece` is, so paging always advances.
pub fn whole_characters(piece: &[u8]) -> &[u8] {
    let last = piece.utf8_chunks().last();
    let kept = &piece[..piece.len() - last.map_or(0, |chunk| chunk.invalid().len())];
    let kept = kept.strip_suffix(b"\r").unwrap_or(kept);
    if kept.is_empty() { piece } else { kept }
}

/// Whether a character is invisible or reorders the text around it.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Writes bytes as printable text, with the escapes of redis-cli. With `keep_lines`, a line feed
/// stays a line break.
pub fn escape(bytes: &[u8], keep_lines: bool) -> String {
    fn push_hex(text: &mut String, bytes: &[u8]) {
        for byte in bytes {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }

    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\n' if keep_lines => text.push(c),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                '\\' => text.push_str("\\\\"),
                c if is_unprintable(c) => {
                    push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes())
                }
                c => text.push(c),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// Escapes and quotes a name for an error message, truncated to 100 bytes.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    match bytes.get(..100).filter(|start| start.len() < bytes.len()) {
        Some(start) => format!("\"{}…\"", escape(whole_characters(start), false)),
        None => format!("\"{}\"", escape(bytes, false)),
    }
}

/// Decodes the escape sequence at the start of `text`, which follows a backslash. Returns the byte
/// and the remaining text.
fn escaped_byte(text: &[u8]) -> Option<(u8, &[u8])> {
    match text {
        [b'n', rest @ ..] => Some((b'\n', rest)),
        [b'r', rest @ ..] => Some((b'\r', rest)),
        [b't', rest @ ..] => Some((b'\t', rest)),
        [b'\\', rest @ ..] => Some((b'\\', rest)),
        [b'x', high, low, rest @ ..] => Some((hex::decode([*high, *low]).ok()?[0], rest)),
        _ => None,
    }
}

/// The reverse of [`escape`].
pub fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        let next = match first {
            b'\\' => escaped_byte(after),
            _ => Some((*first, after)),
        };
        let Some((byte, after)) = next else {
            let shown: String = String::from_utf8_lossy(rest).chars().take(4).collect();
            return Err(format!(
                "invalid escape sequence at \"{shown}\"; use \\xHH for a byte, \\n, \\r, \\t, \
                 or \\\\ for a backslash"
            ));
        };
        bytes.push(byte);
        rest = after;
    }
    Ok(bytes)
}

/// Converts the user's search pattern to a Redis glob, decoding the byte escapes of [`escape`]
/// (such as `\xff`) into literal bytes. Any other backslash keeps its meaning, so `\*` still
/// matches an asterisk.
pub(crate) fn glob(pattern: &str) -> Vec<u8> {
    let mut glob = Vec::with_capacity(pattern.len());
    let mut rest = pattern.as_bytes();
    while let [first, after @ ..] = rest {
        glob.push(*first);
        rest = after;
        if let (b'\\', Some((byte, after))) = (*first, escaped_byte(after)) {
            glob.push(byte);
            rest = after;
        }
    }
    glob
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use pontoon_resp::glob::matches;

    use super::*;

    #[test]
    fn every_pair_of_bytes_survives_escaping() {
        for pair in (0..=u16::MAX).map(u16::to_be_bytes) {
            let line = escape(&pair, false);
            assert!(!line.chars().any(is_unprintable), "{line:?}");
            assert_eq!(unescape(&line).unwrap(), pair);
            assert_eq!(unescape(&escape(&pair, true)).unwrap(), pair);
        }
        let text = "é\\x41\u{202e}\r\n";
        assert_eq!(escape(text.as_bytes(), false), r"é\\x41\xe2\x80\xae\r\n");
    }

    #[test]
    fn an_invalid_escape_is_named() {
        for (text, shown) in [(r"a\qb", r"\qb"), (r"\x4", r"\x4"), (r"\xzz!", r"\xzz")] {
            let error = unescape(text).unwrap_err();
            assert!(error.contains(&format!("\"{shown}\"")), "{error}");
        }
        assert!(unescape("a\\").is_err());
    }

    #[test]
    fn json_uses_hex_only_for_invalid_utf8() {
        for (bytes, json) in [
            (&b""[..], json!("")),
            (b"a\\\0", json!("a\\\0")),
            (b"\xff\0", json!({"hex": "ff00"})),
        ] {
            assert_eq!(json!(Blob(bytes.to_vec())), json);
            assert_eq!(serde_json::from_value::<Blob>(json).unwrap().0, bytes);
        }
        for wrong in [json!(1), json!({"hex": "f"}), json!({"hex": "", "x": 1})] {
            assert!(serde_json::from_value::<Blob>(wrong).is_err());
        }
    }

    #[test]
    fn a_pattern_can_name_any_byte() {
        assert!(matches(&glob(r"\xff\n*"), b"\xff\nabc"));
        assert!(matches(&glob(r"a\\x41"), br"a\x41"));
        for literal_star in [r"a\*", r"a\x2a"] {
            assert!(matches(&glob(literal_star), b"a*"));
            assert!(!matches(&glob(literal_star), b"ab"));
        }
    }

    #[test]
    fn a_piece_ends_between_characters_and_is_never_empty() {
        assert_eq!(whole_characters(&"a€".as_bytes()[..3]), b"a");
        assert_eq!(whole_characters("a€".as_bytes()), "a€".as_bytes());
        assert_eq!(whole_characters(b"a\r"), b"a");
        assert_eq!(whole_characters(b"\xe2"), b"\xe2");
        assert_eq!(whole_characters(b""), b"");
    }
}
