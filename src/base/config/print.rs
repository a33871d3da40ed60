//! Generates the output of `--print-config`: a TOML file with every key, its description and its
//! default.
//!
//! The defaults come from `Node::default`, so the text cannot drift from the code.

use super::keys::{KEYS, Node};
use super::types::Key;

/// Returns a commented TOML file with all keys. Each key is set to its default, or has a
/// commented-out example if there is no default.
#[must_use]
pub fn documented() -> String {
    let defaults =
        toml::Table::try_from(Node::default()).expect("the defaults can be serialized as TOML");

    let mut text = String::from(
        "# The configuration of one Pontoon node.\n\
         # Each key can also be set by a flag (--client-addr) or an environment variable\n\
         # (PONTOON_CLIENT_ADDR). Flags override variables, and variables override this file.\n\
         # A size or duration may have a unit, in quotes: memory_mib = \"4GB\".\n",
    );
    for key in KEYS {
        text.push('\n');
        for line in key.doc {
            text.push_str(&format!("# {}\n", line.trim()));
        }
        text.push_str(&assignment(key, defaults.get(key.name)));
    }
    text
}

fn assignment(key: &Key, default: Option<&toml::Value>) -> String {
    match default {
        Some(value) if key.example.is_empty() => format!("{} = {value}\n", key.name),
        _ => format!("# {} = {}\n", key.name, key.example),
    }
}
