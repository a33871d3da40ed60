//! Converts keys and values from the way people write them to the way `Node` stores them.
//!
//! Invariants: a value that is already in the stored form is unchanged. The end of a key's name
//! (`_mib`, `_bytes`, `_ms`, `_s`) gives its unit. Spaces in the password are part of it.

use pontoon_common::input;
use toml::{Table, Value};

use super::check::parse_cluster_id;
use super::keys::KEYS;
use super::load::Problem;
use super::types::Kind;

/// The keys whose values are enumerations.
const CHOICES: [&str; 4] = ["role", "durability", "maxmemory_policy", "standby_reads"];

/// Renames keys such as `Memory-MiB` to `memory_mib`.
pub(super) fn keys(table: Table, problems: &mut Vec<Problem>) -> Table {
    let mut renamed = Table::new();
    for (written, value) in table {
        let name = input::find(&written, KEYS.iter().map(|key| key.name)).unwrap_or(&written);
        if renamed.insert(name.to_string(), value).is_some() {
            let wrong = "set twice, in different spellings";
            problems.push(Problem::new(name, wrong, "remove one"));
        }
    }
    renamed
}

/// Normalizes the value of the key `name`, for example by converting `"4GB"` to a number. A value
/// of the wrong TOML type is returned unchanged, for the caller to report.
pub(super) fn value(name: &str, kind: Kind, value: Value) -> Result<Value, Problem> {
    match (kind, value) {
        (_, Value::String(text)) => string(name, kind, &text).ok_or_else(|| {
            let example = quantity(name).map_or("", |(_, example)| example);
            let right = format!("expected {}{example}", kind.wanted());
            Problem::new(name, format!("invalid value {text:?}"), right)
        }),
        (Kind::Switch, Value::Integer(n @ (0 | 1))) => Ok(Value::Boolean(n == 1)),
        (Kind::Texts, Value::Array(items)) => {
            let lower = |item: Value| match item.as_str() {
                Some(text) => input::trim(text).to_ascii_lowercase().into(),
                None => item,
            };
            Ok(Value::Array(items.into_iter().map(lower).collect()))
        }
        (_, other) => Ok(other),
    }
}

fn string(name: &str, kind: Kind, text: &str) -> Option<Value> {
    Some(match kind {
        // An environment file with Windows line endings leaves a carriage return.
        Kind::Hidden => text.strip_suffix('\r').unwrap_or(text).into(),
        Kind::Text if CHOICES.contains(&name) => {
            let lower = input::trim(text).to_ascii_lowercase();
            lower.replace(['_', ' '], "-").into()
        }
        Kind::Text if name == "cluster_id" => {
            let id = parse_cluster_id(text);
            id.unwrap_or_else(|_| text.to_string()).into()
        }
        Kind::Text => input::trim_path(text).into(),
        Kind::Number => {
            let number = match quantity(name) {
                Some((parse, _)) => parse(text),
                None => input::number(text),
            };
            Value::Integer(number.ok()?.try_into().ok()?)
        }
        Kind::Switch => input::switch(text).ok()?.into(),
        Kind::Texts => input::list(&text.to_ascii_lowercase()).into(),
        Kind::Tables => {
            let mut table: Table = toml::from_str(&format!("v = {}", input::trim(text))).ok()?;
            table.remove("v")?
        }
    })
}

type Parser = fn(&str) -> Result<u64, String>;

/// Returns the parser for a numeric key whose name ends in a unit, such as `_mib` or `_ms`, and
/// example values for error messages. Returns `None` for a key without a unit.
fn quantity(name: &str) -> Option<(Parser, &'static str)> {
    const SIZE: &str = ", or a size such as \"512MB\" or \"1.5GB\"";
    let found: (Parser, _) = match name.rsplit_once('_')?.1 {
        "mib" => (input::mebibytes, SIZE),
        "bytes" => (|text| input::size(text, input::BYTE), SIZE),
        "ms" => (
            input::milliseconds,
            ", or a duration such as \"250ms\" or \"2s\"",
        ),
        "s" => (input::seconds, ", or a duration such as \"90s\" or \"1h\""),
        "percent" => (
            |text| input::number(input::trim(text).trim_end_matches('%')),
            "",
        ),
        _ => return None,
    };
    Some(found)
}
