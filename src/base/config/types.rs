//! The types of configuration values: keys and their kinds, members, policies and secrets.
//!
//! Neither `Debug` nor `Serialize` reveals the content of a `Secret`.

use serde::{Deserialize, Serialize};

/// The description of one configuration key.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// The name in the TOML file, for example `client_addr`.
    pub name: &'static str,
    /// The lines of the key's documentation.
    pub doc: &'static [&'static str],
    /// The type of the key's value.
    pub kind: Kind,
    /// An example value in TOML, printed for a key that has no default.
    pub example: &'static str,
}

impl Key {
    /// Returns the name of this key's environment variable, such as `PONTOON_CLIENT_ADDR`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("PONTOON_{}", self.name.to_uppercase())
    }

    /// Returns the name of this key's command-line flag, such as `client-addr`.
    #[must_use]
    pub fn flag(&self) -> String {
        self.name.replace('_', "-")
    }
}

/// The type of a configuration key's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A string.
    Text,
    /// A string that must not be shown.
    Hidden,
    /// A whole number, not negative.
    Number,
    /// `true` or `false`.
    Switch,
    /// A list of strings; in a flag or variable, separated by commas.
    Texts,
    /// A list of tables; in a flag or variable, written as TOML.
    Tables,
}

impl Kind {
    /// Describes the expected value, for error messages.
    #[must_use]
    pub(crate) fn wanted(self) -> &'static str {
        match self {
            Kind::Text | Kind::Hidden => "a quoted string",
            Kind::Number => "a non-negative integer",
            Kind::Switch => "true or false",
            Kind::Texts => "a list of strings, such as [\"a\", \"b\"]",
            Kind::Tables => {
                "a list of tables, such as [{ id = 1, peer_addr = \"host:7379\", client_addr = \"host:6379\" }]"
            }
        }
    }
}

/// An initial member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The node ID, which is never reused.
    pub id: u64,
    /// The `host:port` at which other nodes and admin clients reach this member.
    pub peer_addr: String,
    /// The `host:port` at which the gateway reaches this member's TLS listener for clients.
    pub client_addr: String,
    /// The `host:port` in `-MOVED` replies. Defaults to `client_addr`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub announced: String,
    /// Whether the member holds the data set. False for a witness, which only votes and keeps the
    /// log.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub data: bool,
}

impl Member {
    /// The `host:port` that is reported to clients.
    #[must_use]
    pub fn announced(&self) -> &str {
        if self.announced.is_empty() {
            &self.client_addr
        } else {
            &self.announced
        }
    }
}

fn yes() -> bool {
    true
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde's signature
fn is_yes(b: &bool) -> bool {
    *b
}

/// The values of `maxmemory-policy`: Redis's eviction policies, and S3-FIFO.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Eviction {
    /// Refuse commands that need memory.
    #[default]
    Noeviction,
    /// Evict the least recently used keys.
    AllkeysLru,
    /// Evict the least frequently used keys.
    AllkeysLfu,
    /// Evict random keys.
    AllkeysRandom,
    /// Evict the least recently used keys that have an expiry.
    VolatileLru,
    /// Evict the least frequently used keys that have an expiry.
    VolatileLfu,
    /// Evict random keys that have an expiry.
    VolatileRandom,
    /// Evict the keys that expire soonest.
    VolatileTtl,
    /// Evict keys by S3-FIFO.
    AllkeysS3fifo,
    /// Evict keys that have an expiry by S3-FIFO.
    VolatileS3fifo,
}

impl Eviction {
    /// The name that `CONFIG GET maxmemory-policy` returns.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// A write is acknowledged after it is committed.
    Sync,
    /// A write is acknowledged after it is executed, without waiting for the commit.
    Async,
}

/// The role of a node in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Keeps the data and serves clients.
    #[default]
    Data,
    /// Keeps the log and votes, but holds no data and serves no clients.
    Witness,
}

/// How a standby answers the reads of a client that sent READONLY.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StandbyReads {
    /// Reads local data, provided that it is within the staleness limit.
    #[default]
    Stale,
    /// First catches up to the primary's read index, so that no committed write is missed.
    Linearizable,
}

/// A password that is hidden from `Debug` and `Serialize`.
#[derive(Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    #[must_use]
    pub fn new(text: impl Into<String>) -> Secret {
        Secret(text.into())
    }

    /// Returns the plain text, which must never be logged.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

impl Serialize for Secret {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str("(hidden)")
    }
}
