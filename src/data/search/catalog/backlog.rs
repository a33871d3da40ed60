//! The keys that one index has yet to look at.
//!
//! A key occurs at most once in each queue, so the number of keys limits their lengths. Their
//! memory and the expected effect of each key count toward the index's size.

use std::collections::BTreeMap;

use crate::collections::allocation;
use crate::index::Effort;

/// The memory of a key's entry in a queue, without its name.
const ENTRY_BYTES: usize = 96;

#[derive(Clone, Copy, Default)]
pub(super) struct Pending {
    /// A write changed the key, as opposed to a scan having found it.
    pub(super) is_write: bool,
    /// The expected change in the number of documents.
    pub(super) documents: isize,
    /// The expected change in the size of the index.
    pub(super) bytes: isize,
    /// Known only for a large document.
    pub(super) effort: Effort,
}

/// Keys in byte order, and the totals of their entries.
#[derive(Default)]
pub(super) struct Queue {
    keys: BTreeMap<Box<[u8]>, Pending>,
    pub(super) documents: isize,
    pub(super) bytes: isize,
    pub(super) work: usize,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &Pending)> {
        self.keys.iter().map(|(key, pending)| (&key[..], pending))
    }

    pub(super) fn insert(&mut self, key: &[u8], mut pending: Pending) {
        pending.is_write |= self.remove(key).is_some_and(|earlier| earlier.is_write);
        pending.bytes += (ENTRY_BYTES + allocation(key)) as isize;

        self.documents += pending.documents;
        self.bytes += pending.bytes;
        self.work += pending.effort.total();
        self.keys.insert(key.into(), pending);
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Pending> {
        let pending = self.keys.remove(key)?;
        self.documents -= pending.documents;
        self.bytes -= pending.bytes;
        self.work -= pending.effort.total();
        Some(pending)
    }
}

#[derive(Default)]
pub(crate) struct Backlog {
    /// Keys that changed while a query or the indexer was using the index.
    pub(super) changed: Queue,
    /// Documents that would take too long to index under the engine's lock.
    pub(super) large: Queue,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.changed.len() + self.large.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn has_large_documents(&self) -> bool {
        !self.large.is_empty()
    }

    /// The expected change in the number of documents.
    pub(crate) fn documents(&self) -> isize {
        self.changed.documents + self.large.documents
    }

    pub(super) fn bytes(&self) -> isize {
        self.changed.bytes + self.large.bytes
    }
}
