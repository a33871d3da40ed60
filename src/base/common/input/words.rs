//! Parses user input that is one of a fixed set of names, a boolean or a list. Names and booleans
//! are case-insensitive.
//!
//! Invariant: a matched name is returned in its canonical spelling, not in the user's.

use super::text::{is_blank, trim};

/// The days of the week, in the order of ISO 8601.
pub const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

/// Whether two names differ only in letter case, in surrounding spaces, or in whether hyphens,
/// underscores or spaces separate their words.
pub fn same(a: &str, b: &str) -> bool {
    fn folded(text: &str) -> impl Iterator<Item = char> {
        let lower = trim(text).chars().flat_map(char::to_lowercase);
        lower.map(|c| if c == '_' || is_blank(c) { '-' } else { c })
    }
    folded(a).eq(folded(b))
}

/// Returns the choice that equals `text` exactly, or else the first that matches it apart from
/// letter case and word separators (see [`same`]).
pub fn find<'a>(text: &str, choices: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let similar = choices.into_iter().filter(|choice| same(text, choice));
    similar.min_by_key(|choice| *choice != trim(text))
}

/// Like [`find`], but fails with a message that lists the choices. `what` names the kind of value
/// in that message, such as "policy".
///
/// # Errors
/// Returns a message for the user if `text` matches none of the choices.
pub fn choice<'a>(what: &str, text: &str, choices: &[&'a str]) -> Result<&'a str, String> {
    find(text, choices.iter().copied()).ok_or_else(|| {
        let expected = choices.join(", ");
        format!("unknown {what} {text:?}; expected one of {expected}")
    })
}

/// Parses `true`, `yes`, `on`, `enabled` or `1`, and their opposites.
///
/// # Errors
/// Returns a message for the user if `text` is none of these words.
pub fn switch(text: &str) -> Result<bool, String> {
    match trim(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "enabled" | "1" => Ok(true),
        "false" | "no" | "off" | "disabled" | "0" => Ok(false),
        _ => Err(format!("invalid value {text:?}: use true or false")),
    }
}

/// Parses a day's name, or its first three or more letters, into an index of [`WEEKDAYS`].
///
/// # Errors
/// Returns a message for the user if `text` matches no day of the week.
pub fn weekday(text: &str) -> Result<usize, String> {
    let typed = trim(text).to_ascii_lowercase();
    let is_meant = |day: &&str| typed.len() >= 3 && day.starts_with(&typed);
    WEEKDAYS.iter().position(is_meant).ok_or_else(|| {
        let expected = WEEKDAYS.join(", ");
        format!("unknown day {text:?}; expected one of {expected}")
    })
}

/// Splits a list at spaces, commas, semicolons and line breaks. `#` starts a comment, which ends
/// with its line.
pub fn list(text: &str) -> Vec<&str> {
    let lines = text.split(['\n', '\r']);
    lines
        .map(|line| line.split_once('#').map_or(line, |(items, _)| items))
        .flat_map(|items| items.split(|c| is_blank(c) || c == ',' || c == ';'))
        .filter(|item| !item.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_returned_in_its_own_spelling() {
        let policies = ["noeviction", "allkeys-lru"];
        for text in ["allkeys-lru", " ALLKEYS_LRU\r", "\u{feff}Allkeys LRU"] {
            assert_eq!(choice("policy", text, &policies), Ok("allkeys-lru"));
        }
        assert_eq!(
            choice("policy", "lru", &policies).unwrap_err(),
            "unknown policy \"lru\"; expected one of noeviction, allkeys-lru"
        );
        assert_eq!(find("Cache", ["cache", "Cache"]), Some("Cache"));
        assert_eq!(find("CACHE", ["cache", "Cache"]), Some("cache"));
    }

    #[test]
    fn switches_and_days_ignore_case() {
        assert_eq!(
            ["Yes", " ON", "1"].map(switch),
            [Ok(true), Ok(true), Ok(true)]
        );
        assert_eq!(switch("FALSE\r"), Ok(false));
        assert!(switch("").is_err() && switch("maybe").is_err());
        assert_eq!(
            ["Sunday", "MON", "thurs "].map(weekday),
            [Ok(6), Ok(0), Ok(3)]
        );
        assert!(weekday("s").is_err() && weekday("someday").is_err());
    }

    #[test]
    fn a_list_has_any_separators_and_comments() {
        let text = "# offices\r\n10.0.0.0/8, 192.0.2.1;::1 # Oslo, Bergen\r\n\r\n\tconfig|set,";
        assert_eq!(list(text), ["10.0.0.0/8", "192.0.2.1", "::1", "config|set"]);
        assert!(list(" # nothing").is_empty());
    }
}
