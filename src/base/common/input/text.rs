//! Reads text files in UTF-8 or UTF-16, with or without a byte order mark, and with any line
//! ending.
//!
//! Invariant: an error never quotes the content, which may be a secret.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The largest text file that is read, in bytes.
const FILE_LEN_MAX: u64 = 16 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a text file that a person may have written; see [`decode`].
///
/// # Errors
/// Fails if the file cannot be read, is larger than 16 MiB, or is neither UTF-8 nor UTF-16.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_LEN_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > FILE_LEN_MAX {
        let limit = FILE_LEN_MAX >> 20;
        return Err(invalid(format!("the file is larger than {limit} MiB")));
    }
    decode(&bytes)
}

/// Reads the first line of a file. Spaces are kept, because a password may start or end with one.
///
/// # Errors
/// Fails in the same cases as [`read_text`].
pub fn read_password(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read_text(path)?;
    let line = text.lines().next().unwrap_or_default();
    Ok(line.trim_end_matches('\r').to_string())
}

/// Reads a file that holds a token or a key, without the white space around it.
///
/// # Errors
/// Fails in the same cases as [`read_text`].
pub fn read_token(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(trim(&read_text(path)?).to_string())
}

/// Decodes UTF-8 or UTF-16, removes the byte order mark, and converts line endings to `\n`.
///
/// # Errors
/// Fails if the bytes are neither valid UTF-8 nor valid UTF-16.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let text = match bytes {
        [0xff, 0xfe, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        // Without a byte order mark, UTF-16 is recognized by the zero byte in an ASCII character.
        [1..=0x7f, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=0x7f, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let valid = &bytes[..error.utf8_error().valid_up_to()];
            let line = valid.split(|&byte| byte == b'\n').count();
            invalid(format!(
                "line {line} is not valid UTF-8; save the file as UTF-8"
            ))
        })?,
    };

    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    let line_ending = if text.contains('\n') { "\r\n" } else { "\r" };
    Ok(text.replace(line_ending, "\n"))
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    // Tolerate a trailing one-byte newline, which Unix tools append. Reject NUL code units, which
    // indicate UTF-32 or binary data.
    let is_text = matches!(rest, [] | [b'\n']) && !units.contains(&0);
    let text = String::from_utf16(&units).ok().filter(|_| is_text);
    text.ok_or_else(|| invalid("the file is neither UTF-8 nor UTF-16; save it as UTF-8".into()))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

/// The number of the line that contains the byte at `offset`, starting at 1.
pub fn line_at(text: &str, offset: usize) -> usize {
    let before = text.bytes().take(offset);
    before.filter(|&byte| byte == b'\n').count() + 1
}

/// Whether a character is white space, or a zero-width character that is common in pasted text.
pub(super) fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, BYTE_ORDER_MARK | '\u{200b}' | '\u{2060}')
}

/// Removes white space and invisible characters from both ends.
pub fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

/// Trims a path like [`trim`], unless a file exists at the untrimmed path.
pub fn trim_path(text: &str) -> &str {
    let trimmed = trim(text);
    if trimmed != text && Path::new(text).exists() {
        text
    } else {
        trimmed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(text: &str) -> Vec<Vec<u8>> {
        let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(bytes).collect()
        };
        let mut all = Vec::new();
        for ending in ["\n", "\r\n", "\r"] {
            for mark in ["", "\u{feff}"] {
                let text = format!("{mark}{}", text.replace('\n', ending));
                all.push(wide(&text, u16::to_le_bytes));
                all.push(wide(&text, u16::to_be_bytes));
                all.push(text.into_bytes());
            }
        }
        all
    }

    #[test]
    fn every_encoding_gives_the_same_text_password_and_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let text = " sésame 🔑 \n\n";
        for bytes in encoded(text) {
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(read_text(&path).unwrap(), text, "{bytes:?}");
            assert_eq!(read_password(&path).unwrap(), " sésame 🔑 ");
            assert_eq!(read_token(&path).unwrap(), "sésame 🔑");
        }
        assert_eq!(decode(b"\xff\xfea\0\n").unwrap(), "a");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_and_endless_files_are_refused() {
        let error = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert!(error(b"one\ns\xe9same").starts_with("line 2 is not valid UTF-8"));
        for bytes in [
            &b"\xff\xfe\0\0a\0\0\0"[..],
            b"\xff\xfea\0b",
            b"\xff\xfe\0\xd8",
        ] {
            assert!(error(bytes).contains("save it as UTF-8"), "{bytes:?}");
        }
        let endless = read_text("/dev/zero").unwrap_err().to_string();
        assert_eq!(endless, "the file is larger than 16 MiB");
    }

    #[test]
    fn a_path_keeps_its_spaces_only_if_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let path = format!("{}/data ", dir.path().display());
        assert_eq!(trim_path(&path), path.trim_end());
        std::fs::create_dir(&path).unwrap();
        assert_eq!(trim_path(&path), path);
    }

    #[test]
    fn lines_start_at_one() {
        let lines = [0, 1, 2, 99].map(|offset| line_at("a\nb\nc", offset));
        assert_eq!(lines, [1, 1, 2, 3]);
    }
}
