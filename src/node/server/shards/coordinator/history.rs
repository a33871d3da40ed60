//! What a request has learned in its earlier attempts.

use std::collections::BTreeMap;

use bytes::Bytes;

use pontoon_keyspace::locks::Mode;

use super::undeclared::KEYS_MAX;
use crate::scripts::seeds::Seed;

/// A longer name is not remembered, which limits the memory of the found keys.
const FOUND_NAME_LEN_MAX: usize = 1024;

/// How a request's scripts reach the keys of other shards.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Method {
    /// They send their commands, unless they need very many round trips.
    #[default]
    FewCalls,
    /// They run on one shard, which borrows the values.
    Borrowing,
    /// They send their commands, because the values cannot be borrowed.
    ManyCalls,
}

#[derive(Default)]
pub(super) struct History {
    /// The undeclared keys that the request has used. Its next attempt locks them from the start.
    pub found: BTreeMap<Bytes, Mode>,
    /// The numbers of attempts that have ended in a conflict, and that were stale.
    pub conflicts: u64,
    pub stale_attempts: u64,
    pub seed: Option<Seed>,
    pub method: Method,
    /// A deferred command has failed, so scripts must wait for every reply.
    pub has_deferred_error: bool,
    /// A script has needed more than its share of the node's memory.
    pub has_large_script: bool,
}

impl History {
    pub(super) fn note_key(&mut self, key: &Bytes, mode: Mode) {
        if self.found.len() < KEYS_MAX && key.len() <= FOUND_NAME_LEN_MAX {
            let known = self.found.entry(key.clone()).or_insert(mode);
            *known = mode.max(*known);
        }
    }
}
