//! What search indexes need from the data set: their stored definitions, and a list of the keys
//! that changed. The indexes themselves are derived data, which the engine keeps.
//!
//! Both are keyed by a database's slot ([`crate::Db::slot`]), so indexes move with SWAPDB.
//!
//! Invariant: every change to a hash or a module's value under a watched prefix is listed, whether
//! a mutation or an undo step made it.

pub mod snapshots;

use std::collections::BTreeMap;

use crate::Keyspace;
use crate::mutation::Mutation;
use crate::system::Table;
use crate::types::{Hash, Small};
use crate::value::{Entry, ValueRef};
use snapshots::Snapshots;

/// Names without their slot, and values.
pub type Definitions<'a> = Vec<(&'a [u8], &'a [u8])>;

/// The key prefixes that are indexed, by slot. They are sorted, and none starts with another.
pub type Prefixes = BTreeMap<u32, Vec<Box<[u8]>>>;

/// A change that the indexes of one database must follow.
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    Key(Small),
    /// The database was flushed, or a flush was undone.
    AllKeys,
}

#[derive(Default)]
pub(crate) struct ChangeLog {
    watched: Prefixes,
    /// Each change with its slot. The engine empties this after every request, so the size of a
    /// batch limits it.
    changes: Vec<(u32, Change)>,
    definitions_changed: bool,
    snapshots: Snapshots,
}

/// Whether a key starts with one of the prefixes of a slot.
fn covers(prefixes: &[Box<[u8]>], key: &[u8]) -> bool {
    let candidates = &prefixes[..prefixes.partition_point(|prefix| **prefix <= *key)];
    candidates
        .last()
        .is_some_and(|prefix| key.starts_with(prefix))
}

fn is_document(entry: &Entry) -> bool {
    matches!(entry.value.view(), ValueRef::Hash(_) | ValueRef::Module(_))
}

impl ChangeLog {
    /// Called with an entry as it was before a change or its removal.
    #[inline]
    pub(crate) fn record_old(&mut self, slot: u32, entry: &Entry) {
        self.record_key(slot, entry, true);
    }

    /// Called with an entry after a change, or before its insertion.
    #[inline]
    pub(crate) fn record_new(&mut self, slot: u32, entry: &Entry) {
        self.record_key(slot, entry, false);
    }

    #[inline]
    fn record_key(&mut self, slot: u32, entry: &Entry, is_old: bool) {
        // A snapshot can outlive the definition of its index.
        if !self.snapshots.is_empty() && is_document(entry) {
            self.snapshots.preserve(slot, entry, is_old);
        }
        if !self.watched.is_empty() && is_document(entry) {
            self.record_name(slot, &entry.key);
        }
    }

    /// Whether an open snapshot must copy this document before it changes.
    pub(crate) fn needs_old_value(&self, slot: u32, key: &[u8]) -> bool {
        self.snapshots.any_lacks(slot, key)
    }

    /// Whether any index needs to know of changes.
    pub(crate) fn watches_any(&self) -> bool {
        !self.watched.is_empty() || !self.snapshots.is_empty() || self.definitions_changed
    }

    fn watches(&self, slot: u32, key: &[u8]) -> bool {
        self.watched
            .get(&slot)
            .is_some_and(|prefixes| covers(prefixes, key))
    }

    /// Lists a change of a document, if it is under a watched prefix.
    pub(crate) fn record_name(&mut self, slot: u32, name: &[u8]) {
        let is_repeated = matches!(
            self.changes.last(),
            Some((last_slot, Change::Key(key))) if *last_slot == slot && **key == *name
        );
        if !is_repeated && self.watches(slot, name) {
            self.changes.push((slot, Change::Key(Small::new(name))));
        }
    }

    pub(crate) fn record_all_keys(&mut self, slot: u32) {
        self.snapshots.lose(slot);
        if self.watched.contains_key(&slot) {
            self.changes.push((slot, Change::AllKeys));
        }
    }

    pub(crate) fn record_system_change(&mut self, table: u8) {
        self.definitions_changed |= table == Table::Indexes as u8;
    }
}

/// Sets the prefixes whose changes are listed from now on.
pub fn watch(keyspace: &mut Keyspace, prefixes: Prefixes) {
    keyspace.change_log.watched = prefixes;
}

/// Whether a key is under a watched prefix.
pub fn is_watched(keyspace: &Keyspace, db: u32, key: &[u8]) -> bool {
    keyspace.change_log.watches(slot_of(keyspace, db), key)
}

/// Whether a mutation names a key under a watched prefix.
#[inline]
pub fn may_affect(keyspace: &Keyspace, mutation: &Mutation<'_>) -> bool {
    if keyspace.change_log.watched.is_empty() {
        return false;
    }

    let destination = match *mutation {
        Mutation::Rename { to_db, to, .. } | Mutation::Copy { to_db, to, .. } => Some((to_db, to)),
        _ => None,
    };
    let mut keys = mutation.key().into_iter().chain(destination);
    keys.any(|(db, key)| is_watched(keyspace, db, key))
}

/// Whether [`take_changes`] or [`take_definitions_changed`] has something to report.
#[inline]
pub fn has_changes(keyspace: &Keyspace) -> bool {
    keyspace.change_log.definitions_changed || !keyspace.change_log.changes.is_empty()
}

/// Returns the changes since the last call, oldest first, each with its slot.
pub fn take_changes(keyspace: &mut Keyspace) -> Vec<(u32, Change)> {
    std::mem::take(&mut keyspace.change_log.changes)
}

/// Lists changes again that were taken but could not be indexed yet.
pub fn put_back(keyspace: &mut Keyspace, changes: Vec<(u32, Change)>) {
    keyspace.change_log.changes.splice(..0, changes);
}

pub fn take_definitions_changed(keyspace: &mut Keyspace) -> bool {
    std::mem::take(&mut keyspace.change_log.definitions_changed)
}

/// Returns the definitions of each slot that has any.
pub fn definitions(keyspace: &Keyspace) -> BTreeMap<u32, Definitions<'_>> {
    let mut by_slot: BTreeMap<u32, Definitions<'_>> = BTreeMap::new();
    for (name, value) in keyspace.system.table(Table::Indexes).iter() {
        if let Some((slot, name)) = name.split_first_chunk() {
            let definitions = by_slot.entry(u32::from_be_bytes(*slot)).or_default();
            definitions.push((name, value));
        }
    }
    by_slot
}

/// Returns the name of a definition's entry in the system table.
pub fn entry_name(slot: u32, name: &[u8]) -> Vec<u8> {
    [&slot.to_be_bytes(), name].concat()
}

/// Returns the names of the entries that define the indexes of one database, or of all.
pub fn entry_names(keyspace: &Keyspace, db: Option<u32>) -> Vec<Vec<u8>> {
    let prefix = db.map_or_else(Vec::new, |db| entry_name(slot_of(keyspace, db), b""));
    let names = keyspace
        .system
        .table(Table::Indexes)
        .iter()
        .map(|(name, _)| name);
    names
        .filter(|name| name.starts_with(&prefix))
        .map(Vec::from)
        .collect()
}

/// Whether a database has keys or indexes.
pub fn is_in_use(keyspace: &Keyspace, db: u32) -> bool {
    keyspace.db_size(db).keys > 0 || !entry_names(keyspace, Some(db)).is_empty()
}

/// Returns a database's slot. A database that is not allocated yet has never been swapped.
pub fn slot_of(keyspace: &Keyspace, db: u32) -> u32 {
    keyspace.dbs.get(db as usize).map_or(db, |db| db.slot)
}

pub fn database_in(keyspace: &Keyspace, slot: u32) -> u32 {
    let position = keyspace.dbs.iter().position(|db| db.slot == slot);
    position.map_or(slot, |db| db as u32)
}

/// Returns when a hash disappears: at the key's `expire_at`, or when its last field expires.
/// Returns 0 for never.
pub fn hash_expiry(hash: &Hash, expire_at: u64) -> u64 {
    match (hash.emptied_at(), expire_at) {
        (None, _) => expire_at,
        (Some(emptied_at), 0) => emptied_at,
        (Some(emptied_at), _) => emptied_at.min(expire_at),
    }
}
