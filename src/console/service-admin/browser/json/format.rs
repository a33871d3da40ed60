//! Formats the compact JSON text of a node for people to read and edit.
//!
//! Invariant: the text is never parsed into values, so members keep their order and numbers their
//! digits. Only whitespace and escapes are added.

use std::fmt::Write;

use crate::browser::blob::is_unprintable;

/// Escapes the characters that are invisible or reorder text. They can occur only inside strings.
pub(super) fn printable(compact: &str) -> String {
    let mut text = String::with_capacity(compact.len());
    for c in compact.chars() {
        push_printable(&mut text, c);
    }
    text
}

/// Like [`printable`], with a line for each member and element. Returns `None` if the result would
/// exceed `len_max` bytes: deep nesting can multiply the length by a hundred.
pub(super) fn indented(compact: &str, len_max: usize) -> Option<String> {
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut chars = compact.chars().peekable();

    while let Some(c) = chars.next() {
        if !in_string && matches!(c, '}' | ']') {
            depth = depth.saturating_sub(1);
            start_line(&mut text, depth);
        }
        push_printable(&mut text, c);

        match c {
            '"' => in_string = !in_string,
            '\\' => text.extend(chars.next()),
            _ if in_string => {}
            '{' | '[' if matches!(chars.peek(), Some('}' | ']')) => text.extend(chars.next()),
            '{' | '[' => {
                depth += 1;
                start_line(&mut text, depth);
            }
            ',' => start_line(&mut text, depth),
            ':' => text.push(' '),
            _ => {}
        }

        if text.len() > len_max {
            return None;
        }
    }
    Some(text)
}

fn start_line(text: &mut String, depth: usize) {
    text.push('\n');
    text.extend(std::iter::repeat_n("  ", depth));
}

fn push_printable(text: &mut String, c: char) {
    if is_unprintable(c) {
        let _ = write!(text, "\\u{:04x}", u32::from(c));
    } else {
        text.push(c);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whitespace_outside_strings_is_added() {
        let compact = r#"{"z":[1.0,{}],"a\"{,:":"]\\"}"#;
        let lines = [
            "{",
            r#"  "z": ["#,
            "    1.0,",
            "    {}",
            "  ],",
            r#"  "a\"{,:": "]\\""#,
            "}",
        ];
        let expected = lines.join("\n");

        assert_eq!(indented(compact, expected.len() - 1), None);
        assert_eq!(indented(compact, expected.len()), Some(expected));
    }

    #[test]
    fn invisible_characters_become_json_escapes() {
        assert_eq!(printable("\"é\u{202e}\x7f\""), "\"é\\u202e\\u007f\"");
    }
}
