//! The file `rules.json` in a service's directory: a copy of the service's users, allow-list and
//! settings, which together are called its *rules*.
//!
//! The copy survives the loss of the nodes' disks, so that a restore can keep the current rules.
//!
//! Invariants:
//!
//! - The file has mode 0600, because it holds password hashes.
//! - The file records the cluster ID and log position at which the rules were read, so that an
//!   outdated copy never replaces newer rules.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use serde::{Deserialize, Serialize};

use pontoon_common::fs;
pub use pontoon_keyspace::rules::{Entries, Installed, Replacement, Rules};
use pontoon_resp::Value;
use pontoon_wal as wal;

/// The file's name.
pub const FILE: &str = "rules.json";
const VERSION: u32 = 1;
/// Maximum number of user names, and of setting names, that a report lists.
const NAMES_LISTED_MAX: usize = 20;

/// A cluster's rules (its users, allow-list and settings) as of one log entry.
#[derive(Clone)]
pub struct SavedRules {
    pub cluster: String,
    pub term: u64,
    pub index: u64,
    pub rules: Rules,
    /// Describes the rules that a restore or recovery installed when it created the cluster. `None`
    /// once this copy has been refreshed from the running cluster.
    pub report: Option<Report>,
}

/// A summary of the users, allow-list and settings that a restored or recovered service starts
/// with. It contains no secrets.
#[derive(Clone, Serialize, Deserialize)]
pub struct Report {
    /// True if the service kept its current users, allow-list and settings; false if they came from
    /// the restored data.
    pub current: bool,
    pub users: Vec<String>,
    pub allow_list: String,
    /// The names of the settings that were changed from their defaults.
    pub settings: Vec<String>,
    pub notes: Vec<String>,
}

/// The JSON format of `rules.json`. The names and values in `users` and `settings` are in
/// hexadecimal, because they need not be UTF-8.
#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    cluster: String,
    term: u64,
    index: u64,
    users: Vec<(String, String)>,
    settings: Vec<(String, String)>,
    partial: bool,
    report: Option<Report>,
}

impl SavedRules {
    /// Records the users, allow-list and settings that a restore or recovery installed in the new
    /// `cluster`. `term` and `index` identify the last log entry of the restored data.
    pub fn installed(cluster: &str, term: u64, index: u64, installed: &Installed) -> SavedRules {
        SavedRules {
            cluster: cluster.into(),
            term,
            index,
            rules: installed.rules.clone(),
            report: Some(Report::of(installed)),
        }
    }

    /// Reads the file; `None` if it does not exist.
    pub fn read(path: &Path) -> anyhow::Result<Option<SavedRules>> {
        let parsed = match pontoon_common::input::read_text(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(error.into()),
            Ok(text) => SavedRules::parse(text.as_bytes()),
        };
        let context = || format!("cannot read the rules in {}", path.display());
        parsed.map(Some).with_context(context)
    }

    /// Reads the file, and returns `None` unless it belongs to `cluster`. A file with another
    /// cluster ID is stale: it was left by a restore that did not update it.
    pub fn read_of(path: &Path, cluster: &str) -> anyhow::Result<Option<SavedRules>> {
        Ok(SavedRules::read(path)?.filter(|saved| saved.cluster == cluster))
    }

    /// Reads a primary's reply to `DEBUG RULES`; `None` for any other reply.
    pub fn from_reply(reply: &Value) -> Option<SavedRules> {
        let [cluster, term, index, users, settings] = reply.as_slice()? else {
            return None;
        };
        Some(SavedRules {
            cluster: String::from_utf8_lossy(cluster.as_bytes()?).into(),
            term: term.as_int()?.try_into().ok()?,
            index: index.as_int()?.try_into().ok()?,
            rules: Rules {
                users: entries_in(users)?,
                settings: entries_in(settings)?,
                partial: false,
            },
            report: None,
        })
    }

    /// Parses the content of `rules.json`.
    pub fn parse(text: &[u8]) -> anyhow::Result<SavedRules> {
        // Report only the position: serde's message may quote the file, which has password hashes.
        let stored: Stored = serde_json::from_slice(text).map_err(|e| {
            anyhow!(
                "not a valid {FILE} (line {}, column {})",
                e.line(),
                e.column()
            )
        })?;
        ensure!(
            stored.version == VERSION,
            "it has version {}, and this release reads version {VERSION}",
            stored.version
        );

        let decode = |entries: Vec<(String, String)>| -> anyhow::Result<Entries> {
            let pair = |(name, value)| Ok((hex::decode(name)?, hex::decode(value)?));
            entries.into_iter().map(pair).collect()
        };
        Ok(SavedRules {
            cluster: stored.cluster,
            term: stored.term,
            index: stored.index,
            rules: Rules {
                users: decode(stored.users)?,
                settings: decode(stored.settings)?,
                partial: stored.partial,
            },
            report: stored.report,
        })
    }

    /// Replaces the file atomically and durably. Blocks.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let context = || format!("cannot write {}", path.display());
        fs::replace(path, &self.to_json()?, 0o600).with_context(context)
    }

    /// Serializes the rules in the format of `rules.json`.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        let encode = |entries: &Entries| {
            let pair = |(name, value)| (hex::encode(name), hex::encode(value));
            entries.iter().map(pair).collect()
        };
        serde_json::to_vec(&Stored {
            version: VERSION,
            cluster: self.cluster.clone(),
            term: self.term,
            index: self.index,
            users: encode(&self.rules.users),
            settings: encode(&self.rules.settings),
            partial: self.rules.partial,
            report: self.report.clone(),
        })
    }

    /// The term and log index at which the rules were read. Of two copies from the same cluster,
    /// the one with the higher position is newer.
    pub fn position(&self) -> (u64, u64) {
        (self.term, self.index)
    }

    /// Converts this copy into a [`Replacement`], with which a restore overwrites the users,
    /// allow-list and settings in the data restored from `cluster`.
    pub fn replacement(self, cluster: &str) -> Replacement {
        let (term, index) = self.position();
        Replacement {
            read_at: (self.cluster == cluster).then_some(wal::Id { term, index }),
            current: Some(self.rules),
            new_password: false,
        }
    }
}

impl Report {
    pub fn of(installed: &Installed) -> Report {
        let names = |entries: &Entries| -> Vec<String> {
            let text = |name: &Vec<u8>| String::from_utf8_lossy(name).into_owned();
            entries.keys().map(text).collect()
        };
        Report {
            current: installed.is_current,
            users: names(&installed.rules.users),
            allow_list: installed.rules.allow_list(),
            settings: names(&installed.rules.settings),
            notes: installed.notes.clone(),
        }
    }

    /// Reports `list`, the nodes' configuration key `allow_list`, unless `CONFIG SET` has
    /// overridden it.
    #[must_use]
    pub fn with_configured_allow_list(mut self, list: &str) -> Report {
        if self.settings.iter().all(|name| name != "allow-list") {
            self.allow_list = list.into();
        }
        self
    }

    /// Formats the report as one line for display. `origin` names the source of the restored data.
    pub fn text(&self, origin: &str) -> String {
        let summary = if self.current {
            "users, passwords, the allow-list and settings are the current ones".into()
        } else {
            format!(
                "users, passwords, the allow-list and settings came from {origin}, so check them \
             (users: {}; allow-list: {}; settings: {})",
                listed(&self.users, "default only"),
                match self.allow_list.as_str() {
                    "" => "none, any address may connect",
                    list => list,
                },
                listed(&self.settings, "all defaults"),
            )
        };
        [&[summary], &self.notes[..]].concat().join("; ")
    }
}

/// Whether `new` may overwrite `stored`, the saved copy of a cluster's users and settings. It may
/// unless `stored` was read at a later log position.
pub fn may_replace(stored: Option<SavedRules>, new: &SavedRules) -> bool {
    stored.is_none_or(|stored| stored.position() <= new.position())
}

/// Reads a reply that alternates between names and values.
fn entries_in(reply: &Value) -> Option<Entries> {
    let (pairs, _) = reply.as_slice()?.as_chunks::<2>();
    let text = |value: &Value| value.as_bytes().map(Vec::from);
    let entries = pairs
        .iter()
        .map(|[name, value]| text(name).zip(text(value)));
    entries.collect()
}

fn listed(names: &[String], if_empty: &str) -> String {
    match names.len() {
        0 => if_empty.into(),
        1..=NAMES_LISTED_MAX => names.join(", "),
        count => {
            let first = names[..NAMES_LISTED_MAX].join(", ");
            format!("{first} and {} more", count - NAMES_LISTED_MAX)
        }
    }
}
