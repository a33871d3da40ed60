//! Writes lines that may contain text from clients or servers.
//!
//! Invariant: a terminal receives no control characters other than tabs and line endings. A pipe or
//! a file receives the exact text.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use pontoon_common::printable::printable;

use crate::Output;

/// Replaces the standard macro in a crate that has `#[macro_use(eprintln)] extern crate
/// pontoon_term`, so that every message uses [`write_line`]. A failure to write is ignored.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)+) => {{
        let text = ::std::format!($($text)+);
        let _ = $crate::write_line(::std::io::stderr(), $crate::Output::Text, &text);
    }};
}

/// Writes `text`, which has the format `output`, and a line ending.
///
/// # Errors
/// Fails if the stream cannot be written.
pub fn write_line(
    mut stream: impl Write + IsTerminal,
    output: Output,
    text: &str,
) -> io::Result<()> {
    let shown = match output {
        _ if !stream.is_terminal() => text.into(),
        Output::Text => printable(text),
        Output::Json => printable_json(text),
    };
    writeln!(stream, "{shown}")
}

/// Escapes the control characters that JSON allows in a string. The document keeps its value.
fn printable_json(text: &str) -> Cow<'_, str> {
    if printable(text) == text {
        return text.into();
    }

    let escape = |character: char| match character.to_string() {
        plain if printable(&plain) == plain || character == '\r' => plain,
        _ => format!("\\u{:04x}", u32::from(character)),
    };
    text.chars().map(escape).collect::<String>().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = serde_json::json!(["\x1b\x7f\u{9b}\u{202e}", "é🔑"]);
        let text = value.to_string();
        let shown = printable_json(&text);

        assert_eq!(shown, r#"["\u001b\u007f\u009b\u202e","é🔑"]"#);
        assert_eq!(shown.parse::<serde_json::Value>().unwrap(), value);
    }
}
