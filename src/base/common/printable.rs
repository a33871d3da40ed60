//! Makes text from clients and servers safe to show on a terminal.
//!
//! Invariant: the result contains no character that a terminal executes, other than tabs and line
//! endings. Text without such characters is unchanged.

use std::borrow::Cow;

/// Replaces control characters with visible escapes, such as `\x1b`.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return text.into();
    }

    let mut shown = String::with_capacity(text.len());
    for (offset, character) in text.char_indices() {
        // A carriage return alone would let the text overwrite its own line.
        if !is_control(character) || text[offset..].starts_with("\r\n") {
            shown.push(character);
        } else if character.is_ascii() {
            shown.push_str(&format!("\\x{:02x}", u32::from(character)));
        } else {
            shown.extend(character.escape_unicode());
        }
    }
    shown.into()
}

/// Like [`printable`], and also escapes line endings, so that the text cannot add a line to a list.
pub fn one_line(text: &str) -> String {
    printable(&text.replace('\r', r"\r").replace('\n', r"\n")).into_owned()
}

fn is_control(character: char) -> bool {
    let changes_direction = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    changes_direction || character.is_control() && !matches!(character, '\n' | '\t')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_visible() {
        assert_eq!(printable("\x1b]0;title\x07"), r"\x1b]0;title\x07");
        assert_eq!(printable("a\rb\x08\x7f"), r"a\x0db\x08\x7f");
        assert_eq!(printable("\u{9b}2J\u{202e}"), r"\u{9b}2J\u{202e}");
    }

    #[test]
    fn one_line_has_no_line_ending() {
        assert_eq!(one_line("a\r\nb\n\x1b"), r"a\r\nb\n\x1b");
    }

    #[test]
    fn ordinary_text_is_unchanged() {
        let text = "clé\t🔑 \\x1b\r\nשלום\n";
        assert_eq!(printable(text), text);
    }
}
