//! Passwords and tokens: generating them, redacting them from messages, and writing files that only
//! their owner can read.
//!
//! Invariant: a secret's file and its directory entry are synced to disk before a write returns,
//! because data encrypted with a lost key cannot be recovered.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rand::RngExt;

use super::fs::{replace, sync_name};

/// Generates a secret of 32 letters and digits (about 190 bits), which needs no escaping in a URI
/// or a shell.
pub fn make() -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
    let mut rng = rand::rng();
    (0..32)
        .map(|_| char::from(ALPHABET[rng.random_range(0..ALPHABET.len())]))
        .collect()
}

/// Writes a new file that only its owner can read.
///
/// # Errors
/// Fails if the file already exists, or cannot be written or synced.
pub fn write_new(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()?;
    sync_name(path)
}

/// Atomically writes a line to a file that only its owner can read.
///
/// # Errors
/// Fails if the file cannot be written or synced.
pub fn write(path: &Path, text: &str) -> io::Result<()> {
    replace(path, format!("{text}\n").as_bytes(), 0o600)
}

/// The text that replaces a secret.
const MASK: &str = "***";

/// Masks the credentials in a value that may be a URI, however malformed: the user information, the
/// query, and whatever follows `password=`, as in a connection string.
pub fn redact_uri(value: &str) -> String {
    let start = value.find("://").map(|at| at + 3);
    let (scheme, rest) = value.split_at(start.unwrap_or(0));
    let mut shown = rest.to_string();

    let is_digest = |at: usize| rest[at..].starts_with("@sha256:");
    if let Some(at) = rest.rfind('@').filter(|at| !is_digest(*at))
        && (start.is_some() || rest[..at].contains(':'))
    {
        // If the @ is in the query, the text after it may be a secret rather than the host.
        let in_query = rest[..at]
            .split_once('?')
            .is_some_and(|q| q.1.contains('='));
        shown = format!("{MASK}{}", if in_query { "" } else { &rest[at..] });
    }

    let query = shown.find('?').filter(|_| start.is_some());
    let option = shown.to_ascii_lowercase().find("password=");
    let cuts = [
        query.map(|at| at + 1),
        option.map(|at| at + "password=".len()),
    ];
    if let Some(cut) = cuts.into_iter().flatten().min() {
        shown.replace_range(cut.., MASK);
    }

    format!("{scheme}{shown}")
}

/// Masks the credentials of every URI in a message, which may be JSON. Placeholders in help text,
/// such as `[user:password@]`, are not masked.
pub fn redact(message: &str) -> String {
    let ends_word = |c: char| c.is_whitespace() || "\"\\\x1b".contains(c);
    let word = |word: &str| {
        let uri = word.trim_end_matches(|c: char| ends_word(c) || "',:;)".contains(c));
        let is_usage = uri.contains("[user:password@]") || uri.contains(":PASSWORD@");
        if uri.contains("://") && !is_usage {
            redact_uri(uri) + &word[uri.len()..]
        } else {
            word.to_string()
        }
    };
    message.split_inclusive(ends_word).map(word).collect()
}

/// Strips the arguments that Redis quotes in an "unknown command" error, which may include secrets.
pub fn without_arguments(error: &str) -> &str {
    error.split(", with args beginning").next().unwrap_or(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_masked() {
        for (value, shown) in [
            ("valkeys://default:pw@host:1", "valkeys://***@host:1"),
            ("redis://:p/w?@ x@host", "redis://***@host"),
            ("redis:/default:pw@host", "***@host"),
            ("https://host/a?sig=pw", "https://host/a?***"),
            ("redis://host?password=p@w", "redis://***"),
            ("host:6380,Password=pw,ssl=True", "host:6380,Password=***"),
            ("redis://host:1/0", "redis://host:1/0"),
            ("dumps/a@b?.rdb", "dumps/a@b?.rdb"),
            ("pontoon:1@sha256:ab", "pontoon:1@sha256:ab"),
        ] {
            assert_eq!(redact_uri(value), shown);
        }
    }

    #[test]
    fn only_the_uris_of_a_message_change() {
        let message = "a:b@c: \"s3://key:pw@b/p\": no\nuse redis://[user:password@]host";
        assert_eq!(redact(message), message.replace("key:pw", "***"));
        let line = r#"{"url":"https://h/?sig=pw","by":"a@b"}"#;
        assert_eq!(redact(line), line.replace("sig=pw", "***"));
    }
}
