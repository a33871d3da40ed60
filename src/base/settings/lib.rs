//! The settings of a service, which change on all its nodes without a restart.
//!
//! Invariant: `table.rs` is the only list of them. CONFIG, the console's API and form, the
//! Terraform provider, the `Cache` resource and the help are all derived from it.

mod kind;
mod table;

use std::collections::BTreeMap;
use std::str::FromStr;

pub use kind::{DOCUMENT_LEN_MAX, Format, Kind, Unit};
pub use table::{GROUPS, SETTINGS};

/// The declaration of a setting.
pub struct Setting {
    /// The name in CONFIG and the console, under which the value is stored.
    pub name: &'static str,
    /// Another name that CONFIG accepts; empty if there is none.
    pub alias: &'static str,
    /// Whether Redis has the setting. CONFIG GET matches a pattern only against those.
    pub is_in_redis: bool,
    pub kind: Kind,
    /// The default, as CONFIG GET shows it.
    pub default: &'static str,
    /// One of [`GROUPS`].
    pub group: &'static str,
    /// The name in plain words.
    pub label: &'static str,
    /// What the setting does, without a final period. It leaves out the syntax and the range, which
    /// follow from `kind`.
    pub about: &'static str,
    /// A label for each word of a [`Kind::Word`], in the order in which they are offered.
    pub choice_labels: &'static [(&'static str, &'static str)],
}

impl Setting {
    /// Finds a setting by its exact name.
    pub fn named(name: &str) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Finds a setting for a constant, where an unknown name fails the compilation.
    pub const fn declared(name: &str) -> &'static Setting {
        let mut index = 0;
        while !SETTINGS[index].name.eq_ignore_ascii_case(name) {
            index += 1;
            assert!(index < SETTINGS.len(), "the setting is not in the table");
        }
        &SETTINGS[index]
    }

    /// The allowed values, in the order in which they are offered; empty if the value is free-form.
    pub fn choices(&self) -> Vec<&'static str> {
        let mut words = self.kind.choices().to_vec();
        words.sort_by_key(|word| self.choice_labels.iter().position(|(own, _)| own == word));
        words
    }

    /// Parses the setting's value in `stored`, or else its default.
    pub fn read<T: FromStr>(&self, stored: &BTreeMap<String, String>) -> T {
        let value = stored.get(self.name).and_then(|text| text.parse().ok());
        value
            .or_else(|| self.default.parse().ok())
            .expect("the default has the requested type")
    }
}
