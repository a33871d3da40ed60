//! Normalizes and compares the values of server settings.
//!
//! Invariant: normalizing a normalized value does not change it.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_login::revocation_lists;
use pontoon_net::allowlist::Allow;
use pontoon_settings::{Format, Kind, SETTINGS, Setting, Unit};

/// Finds a setting by a name that a user typed.
pub fn parse_name(name: &str) -> Result<&'static Setting, Error> {
    let names: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
    let name = input::choice("setting", name, &names).map_err(Error::Invalid)?;
    Ok(Setting::named(name).expect("the name was chosen from SETTINGS"))
}

/// The value in a service that has not changed the setting, if that is the same in all services.
pub fn default_value(setting: &Setting) -> Option<String> {
    match setting.name {
        "restricted-commands" => Some(pontoon_config::RESTRICTED.join(" ")),
        // The value depends on the release that created the service.
        "reported-version" => None,
        // The limits for replicas have no effect, and are left alone.
        "client-output-buffer-limit" => {
            let words: Vec<&str> = setting.default.split(' ').collect();
            let classes = words.chunks(4).filter(|class| class[0] != "slave");
            Some(classes.flatten().copied().collect::<Vec<_>>().join(" "))
        }
        _ => Some(setting.default.into()),
    }
}

/// Converts a value that a user typed to the syntax of CONFIG SET, which does most of the
/// validation.
pub fn normalize(setting: &Setting, value: &str) -> Result<String, Error> {
    convert(setting.kind, input::trim(value)).map_err(Error::Invalid)
}

fn convert(kind: Kind, value: &str) -> Result<String, String> {
    Ok(match kind {
        Kind::Addresses | Kind::Commands => {
            let items = input::list(value);
            // An empty list lifts the restriction, so refuse input that is empty only because all
            // of it is commented out.
            if items.is_empty() && value.contains('#') {
                return Err("the list contains only comments; to clear it, leave it empty".into());
            }
            items.join(" ")
        }
        Kind::Document(_) => {
            // The nodes store other forms of certificates as PEM, and report what is invalid.
            let as_pem = |content| pontoon_pem::normalize(value.as_bytes(), content).ok();
            let pem = pontoon_pem::Content::of(kind).and_then(as_pem);
            // Browsers send every line break of a text area as CRLF.
            let lines = pem.as_deref().unwrap_or(value).lines();
            lines.collect::<Vec<_>>().join("\n")
        }
        Kind::Subcommands => input::list(value).join(" "),
        Kind::Number(_, _, Unit::Milliseconds) => input::milliseconds(value)?.to_string(),
        Kind::Number(_, _, Unit::Seconds) => input::seconds(value)?.to_string(),
        Kind::Number(_, _, Unit::Minutes) => input::duration(value, input::MINUTE)?.to_string(),
        Kind::OutputLimits => buffer_limits(value)?,
        Kind::Bool => match input::switch(value) {
            Ok(on) => if on { "yes" } else { "no" }.into(),
            Err(_) => value.into(),
        },
        _ => input::find(value, kind.choices().iter().copied())
            .unwrap_or(value)
            .into(),
    })
}

/// Normalizes a `client-output-buffer-limit` value: groups of `CLASS HARD SOFT SECONDS`.
fn buffer_limits(value: &str) -> Result<String, String> {
    let mut words: Vec<String> = Vec::new();
    for word in value
        .split_whitespace()
        .map(|word| word.trim_end_matches(','))
    {
        let is_class = input::find(word, ["normal", "slave", "replica", "pubsub"]).is_some();
        let is_unit = !is_class && word.bytes().all(|b| b.is_ascii_alphabetic());
        match words.last_mut().filter(|_| is_unit) {
            Some(number) => number.push_str(word),
            None => words.push(word.into()),
        }
    }

    for [_, hard, soft, seconds] in words.as_chunks_mut::<4>().0 {
        for size in [hard, soft] {
            // Pass 1k, 1m and 1g through unchanged, so that they keep their Redis meaning as powers
            // of 1000.
            let digits = size.strip_suffix(['k', 'm', 'g', 'K', 'M', 'G']);
            if digits.is_none_or(|digits| digits.parse::<u64>().is_err()) {
                *size = input::size(size, input::BYTE)?.to_string();
            }
        }
        *seconds = input::seconds(seconds)?.to_string();
    }
    Ok(words.join(" "))
}

/// Converts a size such as `1m`, in which Redis counts in powers of 1000, to bytes.
fn without_decimal_unit(word: String) -> String {
    let units = [('k', "000"), ('m', "000000"), ('g', "000000000")];
    let bytes = units.into_iter().find_map(|(unit, zeros)| {
        let bytes = format!("{}{zeros}", word.strip_suffix(unit)?);
        bytes.parse::<u64>().ok()
    });
    bytes.map_or(word, |bytes| bytes.to_string())
}

/// Splits a normalized `client-output-buffer-limit`. The last limits of a class count.
fn limits_by_class(value: &str) -> BTreeMap<String, Vec<String>> {
    let value = value.to_ascii_lowercase().replace("replica", "slave");
    let words = value.split_whitespace().map(String::from);
    let words: Vec<String> = words.map(without_decimal_unit).collect();

    let mut limits = BTreeMap::new();
    for group in words.chunks(4) {
        limits.insert(group[0].clone(), group[1..].to_vec());
    }
    limits
}

/// Returns the letters of a `notify-keyspace-events` value, with the alias `A` expanded.
pub fn event_letters(value: &str) -> BTreeSet<char> {
    value.replace('A', "g$lshzxetd").chars().collect()
}

/// Quotes a value for an event or an error. A document is described only by its length.
pub fn quoted(name: &str, value: &str) -> String {
    match Setting::named(name).map(|setting| setting.kind) {
        Some(Kind::Document(_)) if !value.is_empty() => format!("a text of {} bytes", value.len()),
        _ => format!("{value:?}"),
    }
}

/// Whether setting the value `given` would keep the value `current`, which the primary reported.
pub fn is_same(setting: &Setting, given: &str, current: &str) -> bool {
    let Ok(given) = normalize(setting, given) else {
        return false;
    };
    let given = given.as_str();

    let items = |text: &str| -> BTreeSet<String> {
        text.split_whitespace()
            .map(str::to_ascii_lowercase)
            .collect()
    };

    match setting.kind {
        Kind::Addresses => given
            .parse::<Allow>()
            .is_ok_and(|list| items(&list.to_string()) == items(current)),
        Kind::Commands | Kind::Subcommands => items(given) == items(current),
        Kind::Events => event_letters(given) == event_letters(current),
        Kind::OutputLimits if !given.is_empty() => {
            // The client classes that a value omits keep their limits.
            let current = limits_by_class(current);
            let given = limits_by_class(given);
            given
                .iter()
                .all(|(class, own)| current.get(class) == Some(own))
        }
        Kind::Document(Format::RevocationLists) => revocation_lists::covers(current, given),
        Kind::Document(_) => normalize(setting, current).is_ok_and(|current| current == given),
        Kind::Version => {
            let given = given.split('.').map(str::parse::<u8>);
            given.eq(current.split('.').map(str::parse::<u8>))
        }
        _ => given == current,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_compared_by_meaning() {
        let limits = "normal 0 0 0 pubsub 2 1 60";
        for (name, current, same, different) in [
            ("allow-list", "10.0.0.1 ::1", "::1 10.0.0.1/32", "::1"),
            ("restricted-commands", "debug keys", "KEYS debug", ""),
            ("notify-keyspace-events", "AK", "Kg$lshzxetd", "AKn"),
            ("token-rules", "[\r\n]", "\u{feff}[\n]\r\n", "[]"),
            ("reported-version", "8.4.0", "8.04.0", "8.4.1"),
            (
                "client-output-buffer-limit",
                "slave 1000 0 0",
                "slave 1 0 0 replica 1k 0 0",
                "replica 1 0 0",
            ),
            (
                "client-output-buffer-limit",
                limits,
                "pubsub 2 1 60",
                "pubsub 2 1 6",
            ),
        ] {
            let setting = Setting::declared(name);
            assert!(is_same(setting, same, current), "{name}");
            assert!(!is_same(setting, different, current), "{name}");
        }
    }
}
