//! Builds the JSON paths with which the data browser navigates. The console never evaluates a path;
//! the node does.

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::limits::BROWSED_LEN;

use super::format::printable;
use crate::browser::blob::{Blob, quoted};

/// Returns the path that a user sent, or the root if there is none. Legacy paths are refused,
/// because their replies do not reveal how many values they match.
pub fn checked(path: Option<&Blob>) -> Result<&str, Error> {
    let path = path.map(|path| path.0.trim_ascii()).unwrap_or_default();
    match std::str::from_utf8(path) {
        Ok("") => Ok("$"),
        Ok(text) if is_rooted(text) && text.len() <= BROWSED_LEN => Ok(text),
        _ => Err(Error::Invalid(format!(
            "invalid path {}; use a path such as $.items[0], of at most {BROWSED_LEN} bytes",
            quoted(path)
        ))),
    }
}

fn is_rooted(path: &str) -> bool {
    matches!(path.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..])
}

/// Returns the path of the member `name` of the object at `parent`.
pub(crate) fn member(parent: &str, name: &str) -> String {
    let is_word = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_word {
        return format!("{parent}.{name}");
    }

    let literal = serde_json::Value::from(name).to_string();
    format!("{parent}[{}]", printable(&literal))
}

/// Returns `path` without its last step, or `None` for the root.
pub fn parent(path: &str) -> Option<&str> {
    let last = step_offsets(path).pop()?;
    Some(path[..last].trim_end_matches('.'))
}

/// Whether every step names a member, so that no other value can move to this path.
pub fn is_stable(path: &str) -> bool {
    step_offsets(path)
        .into_iter()
        .all(|at| match &path.as_bytes()[at..] {
            [b'[', next, ..] => matches!(next, b'"' | b'\''),
            [b'.', next, ..] => !matches!(next, b'.' | b'*'),
            _ => false,
        })
}

/// Returns the offset of each dot or bracket that starts a step.
fn step_offsets(path: &str) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut depth = 0_usize;
    let mut quote = None;
    let mut bytes = path.bytes().enumerate();

    while let Some((at, byte)) = bytes.next() {
        if depth == 0 && matches!(byte, b'.' | b'[') {
            offsets.push(at);
        }
        match (quote, byte) {
            (Some(_), b'\\') => _ = bytes.next(),
            (Some(open), _) if open == byte => quote = None,
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, b'[') => depth += 1,
            (None, b']') => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    offsets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_member_name_is_one_step() {
        for name in ["a", "", "*", "0", "a.b", "\"][0]", "'", "\\", "é\n"] {
            let path = member("$.top", name);
            assert_eq!(parent(&path), Some("$.top"), "{path}");
            assert!(is_stable(&path), "{path}");
        }
        assert_eq!(parent("$"), None);
        assert_eq!(parent("$.a[?(@.b[0]==1)]"), Some("$.a"));
    }

    #[test]
    fn positions_and_searches_are_not_stable() {
        for path in ["$[0].a", "$..a", "$.*", "$[?(@.a)]"] {
            assert!(!is_stable(path), "{path}");
        }
    }
}
