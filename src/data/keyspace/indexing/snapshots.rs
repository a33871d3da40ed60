//! Lets a query read documents as they were when it started, while writes continue.
//!
//! Nothing is copied at the start. The first change of a document copies it for every open snapshot
//! that covers its key.
//!
//! Invariant: a snapshot returns the document as it was when the snapshot was opened, or reports
//! that it has lost it. It must be asked only for keys that were documents at that time.

use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_common::{fault_injection, memory};

use super::{covers, database_in};
use crate::types::Small;
use crate::value::Entry;
use crate::{KeyRef, Keyspace};

/// The memory of a key's entry in a snapshot, without the copy.
const ENTRY_BYTES: usize = 64;

/// The documents of one index at one moment.
pub struct Snapshot {
    id: u64,
    slot: u32,
    prefixes: Vec<Box<[u8]>>,
    limits: Limits,
    /// The keys that have changed. There is no copy of one that was absent or too large.
    changed: BTreeMap<Small, Option<Arc<Entry>>>,
    bytes: usize,
    /// A change was not recorded, so no document can be trusted.
    is_lost: bool,
}

#[derive(Clone, Copy)]
pub struct Limits {
    /// A larger document is not copied, because other clients would wait for that.
    pub document_bytes: usize,
    pub total_bytes: usize,
}

#[derive(Default)]
pub(crate) struct Snapshots(Vec<Snapshot>);

impl Snapshots {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn any_lacks(&self, slot: u32, key: &[u8]) -> bool {
        self.0.iter().any(|snapshot| snapshot.lacks(slot, key))
    }

    /// Called before a document changes, or with `existed` unset before it is created.
    #[cold]
    pub(super) fn preserve(&mut self, slot: u32, entry: &Entry, existed: bool) {
        let entry_bytes = entry.bytes() as usize;
        let mut copy = None;
        for snapshot in self
            .0
            .iter_mut()
            .filter(|snapshot| snapshot.lacks(slot, &entry.key))
        {
            let is_copied = existed && entry_bytes <= snapshot.limits.document_bytes;
            let added = ENTRY_BYTES
                + if is_copied {
                    entry_bytes
                } else {
                    entry.key.len()
                };
            let bytes = snapshot.bytes + added;
            if bytes > snapshot.limits.total_bytes
                || memory::crosses_step(snapshot.bytes, bytes)
                    && !memory::fits(added + memory::STEP)
            {
                snapshot.is_lost = true;
                continue;
            }

            let copy =
                is_copied.then(|| copy.get_or_insert_with(|| Arc::new(entry.clone())).clone());
            snapshot.changed.insert(entry.key.clone(), copy);
            snapshot.bytes = bytes;
        }
    }

    /// Called when all keys of a database are replaced.
    pub(super) fn lose(&mut self, slot: u32) {
        for snapshot in &mut self.0 {
            snapshot.is_lost |= snapshot.slot == slot;
        }
    }
}

impl Snapshot {
    fn lacks(&self, slot: u32, key: &[u8]) -> bool {
        self.slot == slot
            && !self.is_lost
            && covers(&self.prefixes, key)
            && !self.changed.contains_key(key)
    }
}

/// Opens a snapshot of the documents under sorted prefixes, none of which starts with another.
pub fn open(keyspace: &mut Keyspace, id: u64, slot: u32, prefixes: &[&[u8]], limits: Limits) {
    keyspace.change_log.snapshots.0.push(Snapshot {
        id,
        slot,
        prefixes: prefixes.iter().copied().map(Box::from).collect(),
        limits,
        changed: BTreeMap::new(),
        bytes: 0,
        is_lost: false,
    });
}

/// Closes a snapshot, and returns it because it can take long to free.
pub fn close(keyspace: &mut Keyspace, id: u64) -> Option<Snapshot> {
    let snapshots = &mut keyspace.change_log.snapshots.0;
    let position = snapshots.iter().position(|snapshot| snapshot.id == id)?;
    Some(snapshots.swap_remove(position))
}

/// Returns a document as it was when a snapshot was opened, or `None` if that is no longer known.
pub fn read<'a>(keyspace: &'a Keyspace, id: u64, key: &[u8]) -> Option<KeyRef<'a>> {
    let snapshots = &keyspace.change_log.snapshots.0;
    let snapshot = snapshots
        .iter()
        .find(|snapshot| snapshot.id == id && !snapshot.is_lost)?;

    match snapshot
        .changed
        .get(key)
        .filter(|_| !fault_injection::is("search-reads-later-writes"))
    {
        Some(copy) => copy.as_deref().map(KeyRef::Entry),
        None => keyspace.key(database_in(keyspace, snapshot.slot), key),
    }
}

/// The memory of all open snapshots.
pub fn bytes(keyspace: &Keyspace) -> usize {
    let snapshots = &keyspace.change_log.snapshots.0;
    snapshots.iter().map(|snapshot| snapshot.bytes).sum()
}
