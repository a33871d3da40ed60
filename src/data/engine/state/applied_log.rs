//! What the engine remembers of the log entries that it has applied.
//!
//! Invariant: this describes committed data only, even while the primary has executed more.

use std::collections::VecDeque;

use bytes::Bytes;

use super::EngineState;
use crate::limits::DIGESTS_REMEMBERED;

pub(crate) struct AppliedLog {
    /// See [`crate::apply::last_change`].
    pub last_change: u64,
    /// The entries of a multi-part batch whose last part has not committed yet.
    pub parts: Vec<Bytes>,
    pub digest: u128,
    /// See [`EngineState::committed_next_gen`].
    pub next_gen: u64,
    /// The log index and resulting digest of recent entries.
    recent_digests: VecDeque<(u64, u128)>,
}

impl AppliedLog {
    /// Starts from data that includes the log up to `index`.
    pub(super) fn new(index: u64, digest: u128, next_gen: u64) -> AppliedLog {
        AppliedLog {
            last_change: index,
            parts: Vec::new(),
            digest,
            next_gen,
            recent_digests: VecDeque::new(),
        }
    }
}

impl EngineState {
    /// Returns the keyspace's generation counter as of the last commit. A generation is the ID
    /// under which the store keeps the rows of one collection or long string.
    pub fn committed_next_gen(&self) -> u64 {
        self.applied_log.next_gen
    }

    /// Returns the index of the last applied log entry and the digest (checksum) of the committed
    /// data. All nodes have the same digest at the same index.
    pub fn committed_digest(&self) -> (u64, u128) {
        (self.applied.0, self.applied_log.digest)
    }

    /// The digest after the entry at `index`, or `None` if that entry is unapplied or too old.
    pub fn digest_at(&self, index: u64) -> Option<u128> {
        let digests = &self.applied_log.recent_digests;
        let at = digests.binary_search_by_key(&index, |(i, _)| *i).ok()?;
        Some(digests[at].1)
    }

    pub(crate) fn remember_digest(&mut self) {
        let log = &mut self.applied_log;
        if log.recent_digests.len() >= DIGESTS_REMEMBERED {
            log.recent_digests.pop_front();
        }
        log.recent_digests.push_back((self.applied.0, log.digest));
    }
}
