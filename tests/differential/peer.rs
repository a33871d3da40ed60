//! The server that Pontoon is compared with.

use anyhow::bail;

/// A release line of Redis or Valkey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    /// Redis 7.0, which Debian ships. `known.rs` lists how it differs from 7.2.
    Redis70,
    /// Redis 7.2, whose behavior Pontoon follows for all commands of that version.
    Redis72,
    /// Redis 8.8, which Pontoon follows for newer features that Valkey lacks. `later.rs` lists the
    /// accepted differences.
    Redis88,
    /// Valkey 9.1, which Pontoon follows for features added after Redis 7.2. `later.rs` lists the
    /// accepted differences.
    Valkey91,
}

impl Peer {
    /// Recognizes a server by its reply to `INFO server`.
    pub(crate) fn from_info(info: &str) -> anyhow::Result<Peer> {
        // Test for Valkey first, because it also reports a `redis_version`.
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

    /// Whether this server has commands that Redis 7.2 lacks.
    pub(crate) fn is_later(self) -> bool {
        matches!(self, Peer::Redis88 | Peer::Valkey91)
    }
}
