//! The server that Pontoon is compared with.

use anyhow::bail;

/// A release line of Redis or Valkey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    /// As Debian ships it. `known.rs` lists what 7.2 changed.
    Redis70,
    /// The reference for every command that it has.
    Redis72,
    /// The reference for the additions that Valkey lacks. `later.rs` lists its differences.
    Redis88,
    /// The reference for the additions that it has. `later.rs` lists its differences.
    Valkey91,
}

impl Peer {
    /// Recognizes a server by its reply to `INFO server`.
    pub(crate) fn from_info(info: &str) -> anyhow::Result<Peer> {
        // Valkey also reports a `redis_version`, so it comes first.
        let versions = [
            ("valkey_version:9.1.", Peer::Valkey91),
            ("redis_version:8.8.", Peer::Redis88),
            ("redis_version:7.0.", Peer::Redis70),
        ];
        if let Some((_, peer)) = versions.iter().find(|(line, _)| info.contains(line)) {
            return Ok(*peer);
        }
        if info.contains("redis_version:7.2.") && !info.contains("valkey_version:") {
            return Ok(Peer::Redis72);
        }
        bail!("unsupported server: pass Redis 7.0, 7.2 or 8.8, or Valkey 9.1, as --redis-server")
    }

    /// Whether it has commands that Redis 7.2 lacks.
    pub(crate) fn is_later(self) -> bool {
        matches!(self, Peer::Redis88 | Peer::Valkey91)
    }
}
