//! Splits a typed command into its arguments, with the quoting rules of redis-cli.
//!
//! Invariant: an error never quotes the command, which may contain a secret.

use pontoon_common::input;
use pontoon_console_provisioning::Error;

/// Returns the name and the arguments of one command. The result is never empty.
pub fn split(line: &str) -> Result<Vec<Vec<u8>>, Error> {
    let line = input::trim(line);
    let words = pontoon_resp::words(line.as_bytes()).ok_or_else(|| {
        Error::Invalid(
            "the command has unbalanced quotes; close each quote, and put a space after it".into(),
        )
    })?;
    if words.is_empty() {
        return Err(empty_command());
    }

    // A second line would become arguments of the first: `DEL a`, `GET b` would delete b. To detect
    // this, replace each line break with a word. That adds an argument only if the break is outside
    // quotes.
    let marked = pontoon_resp::words(line.replace(['\r', '\n'], " x ").as_bytes());
    if marked.is_none_or(|marked| marked.len() != words.len()) {
        return Err(Error::Invalid(
            "the command has a line break outside quotes; send one command at a time".into(),
        ));
    }
    Ok(words)
}

pub(crate) fn empty_command() -> Error {
    Error::Invalid("the command is empty; enter one such as GET user:1".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_escapes_are_resolved() {
        let words = split("\u{feff} SET 'a b' \"\\xff\n\" ''\r\n").unwrap();
        assert_eq!(words, [&b"SET"[..], b"a b", b"\xff\n", b""]);
    }

    #[test]
    fn errors_name_the_cause_but_not_the_input() {
        for (line, cause) in [
            (" \r\n", "empty"),
            ("AUTH \"secret", "quotes"),
            ("AUTH 'secret'x", "quotes"),
            ("DEL secret\nGET b", "line break"),
        ] {
            let message = split(line).unwrap_err().to_string();
            assert!(
                message.contains(cause) && !message.contains("secret"),
                "{message}"
            );
        }
    }
}
