//! Formats binary keys and values as text for pages and forms, and decodes submitted text back to
//! bytes.
//!
//! Invariant: a value that is put into a text area and submitted untouched yields the same bytes,
//! although browsers send every line break as CRLF and replace NUL and invalid UTF-8.

use pontoon_console_service_admin::browser::blob::{
    escape, is_unprintable, unescape, whole_characters,
};
use pontoon_console_service_admin::browser::keys::DataType;

/// Maximum number of bytes of a name or value shown in a table cell.
pub(super) const PREVIEW_LEN: usize = 160;

/// The encoding with which a form's text represents a value's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub(crate) enum Format {
    Text,
    Crlf,
    Escaped,
}

impl Format {
    /// The values and labels for the "Format" drop-down list.
    pub(crate) const OPTIONS: [(&'static str, &'static str); 3] = [
        ("text", "Text"),
        ("crlf", "Text with CRLF line ends"),
        ("escaped", r"Escaped bytes (\xHH, \r, \\)"),
    ];

    /// Encodes `bytes` in the most readable format that preserves them. Returns the format and the
    /// text.
    pub(crate) fn encode(bytes: &[u8]) -> (Format, String) {
        let is_plain = |text: &str| !text.contains(|c| is_unprintable(c) && c != '\n' && c != '\t');
        if let Ok(text) = std::str::from_utf8(bytes) {
            let lines = text.replace("\r\n", "\n");
            if is_plain(text) {
                return (Format::Text, lines);
            }
            if is_plain(&lines) && lines.replace('\n', "\r\n") == text {
                return (Format::Crlf, lines);
            }
        }
        (Format::Escaped, escape(bytes, true))
    }

    /// Decodes submitted text in this format into bytes.
    pub(crate) fn decode(self, text: &str) -> Result<Vec<u8>, String> {
        let lines = text.replace("\r\n", "\n");
        match self {
            Format::Text => Ok(lines.into_bytes()),
            Format::Crlf => Ok(lines.replace('\n', "\r\n").into_bytes()),
            Format::Escaped => unescape(&lines),
        }
    }
}

/// Formats a name for display on one line. It is quoted and escaped if it is empty, is not
/// printable UTF-8, starts with a quote, or has leading or trailing whitespace.
pub(super) fn label(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok("") => "\"\" (empty)".into(),
        Ok(text)
            if text == text.trim() && !text.starts_with('"') && !text.contains(is_unprintable) =>
        {
            text.into()
        }
        _ => format!("\"{}\"", escape(bytes, false)),
    }
}

/// Formats a name or value for a table cell, truncated to `PREVIEW_LEN` bytes.
pub(super) fn preview(bytes: &[u8]) -> String {
    if bytes.len() <= PREVIEW_LEN {
        return label(bytes);
    }
    label(whole_characters(&bytes[..PREVIEW_LEN])) + "…"
}

/// Returns the display name of a data type.
pub(super) fn type_label(kind: DataType) -> &'static str {
    match kind {
        DataType::String => "String",
        DataType::Hash => "Hash",
        DataType::List => "List",
        DataType::Set => "Set",
        DataType::Zset => "Sorted set",
        DataType::Stream => "Stream",
        DataType::Json => "JSON",
        DataType::Bloom => "Bloom filter",
    }
}

/// Formats the time until a key or field expires in its two largest units, such as `in 1 d 3 h`.
pub(super) fn expiry(ttl_ms: Option<u64>) -> String {
    let Some(s) = ttl_ms.map(|ms| ms.div_ceil(1000)) else {
        return "never".into();
    };
    let (large, unit, small, subunit) = match s {
        0..60 => (s, "s", 0, ""),
        60..3600 => (s / 60, "min", s % 60, "s"),
        3600..86400 => (s / 3600, "h", s % 3600 / 60, "min"),
        _ => (s / 86400, "d", s % 86400 / 3600, "h"),
    };
    match small {
        0 => format!("in {large} {unit}"),
        _ => format!("in {large} {unit} {small} {subunit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_untouched_value_keeps_its_bytes() {
        for (bytes, expected) in [
            (&b""[..], Format::Text),
            (b"\n a\\n\tb \n", Format::Text),
            (b"\r\na\r\nb", Format::Crlf),
            (b"a\r\nb\n", Format::Escaped),
            (b"a\rb", Format::Escaped),
            (b"\r\r\n", Format::Escaped),
            (b"\0\\\xff\n", Format::Escaped),
            ("\u{feff}a".as_bytes(), Format::Escaped),
        ] {
            let (format, text) = Format::encode(bytes);
            assert_eq!(format, expected, "{bytes:?}");
            assert!(!text.contains(['\r', '\0']), "{text:?}");
            let submitted = text.replace('\n', "\r\n");
            assert_eq!(format.decode(&submitted).unwrap(), bytes);
        }
    }

    #[test]
    fn a_name_that_could_be_misread_is_quoted() {
        assert_eq!(label(br"user:\xff"), r"user:\xff");
        assert_eq!(label(b"user:\xff"), r#""user:\xff""#);
        assert_eq!(label(b"a "), r#""a ""#);
        assert_eq!(label(b""), r#""" (empty)"#);
        assert_eq!(preview("€".repeat(99).as_bytes()), "€".repeat(53) + "…");
    }

    #[test]
    fn an_expiry_is_rounded_up_to_seconds() {
        let shown = [None, Some(1), Some(3_599_900), Some(90_000_000)].map(expiry);
        assert_eq!(shown, ["never", "in 1 s", "in 1 h", "in 1 d 1 h"]);
    }
}
