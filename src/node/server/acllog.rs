//! ACL LOG: this node's denied requests, newest first. The log is lost when the node stops.
//!
//! Invariants: the number of entries and their total size are bounded. Identical denials within a
//! minute share one entry with a count.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::limits::{ACL_LOG_ENTRIES_MAX, ACL_LOG_OBJECT_LEN_MAX, log_bytes_max};

/// Identical denials within this time share one entry.
pub(crate) const MERGE_WINDOW_MS: u64 = 60_000;
/// How many of the newest entries are searched for an identical denial.
pub(crate) const MERGE_SEARCH_DEPTH: usize = 10;

/// The kind of access that was denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Reason {
    Command,
    Key,
    Channel,
    Auth,
    Database,
}

impl Reason {
    /// Returns the name that ACL LOG shows.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

/// Where the denied command was run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Context {
    Toplevel,
    Multi,
    #[strum(serialize = "lua")]
    Script,
}

impl Context {
    /// Returns the name that ACL LOG shows.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

/// One denial, or several identical ones.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub id: u64,
    pub count: u64,
    pub reason: Reason,
    pub context: Context,
    /// The name of the command, key or channel that was denied.
    pub object: Vec<u8>,
    pub user: Bytes,
    /// The CLIENT LIST line of the most recently denied client.
    pub client: String,
    /// The times of the first and the latest denial, in Unix milliseconds.
    pub created_ms: u64,
    pub updated_ms: u64,
}

impl Entry {
    /// The reason that ACL LOG shows. A login without a command is one by a certificate.
    pub(crate) fn reason_name(&self) -> &'static str {
        match self.reason {
            Reason::Auth if self.object.is_empty() => "tls-cert",
            reason => reason.name(),
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Entry>() + self.object.len() + self.user.len() + self.client.capacity()
    }
}

/// The denials of one node.
#[derive(Debug, Default)]
pub(crate) struct AclLog {
    entries: VecDeque<Entry>,
    next_id: u64,
    pub(crate) bytes: usize,
}

impl AclLog {
    /// Records a denial and assigns its id. Keeps at most `max` entries.
    pub(crate) fn add(&mut self, mut new: Entry, max: usize) {
        // Copy the start of an overlong name instead of truncating the name in place, which would
        // keep its whole allocation of up to 512 MB.
        if new.object.len() > ACL_LOG_OBJECT_LEN_MAX {
            new.object = new.object[..ACL_LOG_OBJECT_LEN_MAX].to_vec();
        }
        if new.user.len() > ACL_LOG_OBJECT_LEN_MAX {
            new.user = Bytes::copy_from_slice(&new.user[..ACL_LOG_OBJECT_LEN_MAX]);
        }

        let is_identical = |e: &Entry| {
            e.reason == new.reason
                && e.context == new.context
                && e.updated_ms.abs_diff(new.updated_ms) <= MERGE_WINDOW_MS
                && e.object == new.object
                && e.user == new.user
        };
        let found = self
            .entries
            .iter()
            .take(MERGE_SEARCH_DEPTH)
            .position(is_identical);

        self.bytes += new.bytes();
        if let Some(mut existing) = found.and_then(|at| self.entries.remove(at)) {
            self.bytes -= existing.bytes();
            existing.count += 1;
            existing.client = new.client;
            existing.updated_ms = new.updated_ms;
            self.entries.push_front(existing);
        } else {
            new.id = self.next_id;
            self.next_id += 1;
            self.entries.push_front(new);
        }

        // As in Redis, a lowered `max` takes effect only when a new entry is added, not when a
        // denial is merged into an existing entry.
        let max = found.map_or(max, |_| usize::MAX).min(ACL_LOG_ENTRIES_MAX);
        while (self.entries.len() > max || self.bytes > log_bytes_max())
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.bytes();
        }
    }

    /// Returns the entries, newest first.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Removes all entries. Their ids are not reused.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_name_does_not_stay_in_memory() {
        let object = vec![b'k'; 1 << 20];
        let user = Bytes::from(vec![b'u'; 1 << 20]);
        let mut log = AclLog::default();

        log.add(
            Entry {
                id: 0,
                count: 1,
                reason: Reason::Key,
                context: Context::Toplevel,
                object,
                user: user.clone(),
                client: String::new(),
                created_ms: 0,
                updated_ms: 0,
            },
            128,
        );

        let kept = log.iter().next().expect("an entry");
        assert_eq!(kept.object.len(), ACL_LOG_OBJECT_LEN_MAX);
        assert_eq!(kept.object.capacity(), ACL_LOG_OBJECT_LEN_MAX);
        assert_eq!(kept.user.len(), ACL_LOG_OBJECT_LEN_MAX);
        assert!(user.is_unique(), "the log has a copy of the beginning");
    }
}
