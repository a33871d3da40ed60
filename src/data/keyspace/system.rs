//! System tables: the scripts, functions, users and settings that are replicated with the
//! databases.
//!
//! Each table maps names to byte strings, which the code that uses the table interprets.
//!
//! Invariant: only mutations change an entry. Each entry is one row in the store and, except in
//! [`Table::Following`], is included in the digest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::clock_offset::ClockOffset;
use crate::locks::{ENTRY_OVERHEAD, Locks};
use crate::mutation::version;
use crate::region::{self, Following, Pairing};
use crate::shard::{self, Ownership};
use crate::tiering::LAYOUT_ENTRY;
use crate::transactions;

use super::rows;
use super::undo::Undo;
use super::{Effects, Keyspace};

/// Identifies a system table. The numbers are stored in the log and the store, so they must never
/// be reassigned. Mutations and rows hold the number, so a node also keeps tables that it does not
/// know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// SHA-1 in hexadecimal -> the body of a script (SCRIPT LOAD, EVAL).
    Scripts = 1,
    /// Name -> the code of a library of functions.
    Libraries = 2,
    /// User name -> the user's ACL rules, in the syntax of ACL SETUSER.
    Users = 3,
    /// Name -> value of a setting of the service.
    Settings = 4,
    /// Internal state that clients do not set: the replication offset in the source Redis server
    /// (REPLICAOF), an import's lease, and [`ASYNC_MARKER`].
    Source = 5,
    /// The cluster version; see [`crate::mutation::version`].
    ClusterVersion = 6,
    /// A database's slot in four big-endian bytes, and a name -> the definition of a search index
    /// or alias; see [`crate::indexing`].
    Indexes = 7,
    /// The offset of cluster time, in decimal milliseconds; see [`crate::clock_offset`].
    ClockOffset = 8,
    /// How the store lays out its rows; see [`crate::tiering::LAYOUT_ENTRY`].
    Storage = 9,
    /// The shard that the data belongs to; see [`crate::shard`].
    Shard = 10,
    /// This table and the next three serve transactions across shards; see
    /// [`crate::transactions`].
    Intents = 11,
    Decisions = 12,
    Fences = 13,
    Dependencies = 14,
    /// This table and the next pair the service with another region; see [`crate::region`].
    Pairing = 15,
    Following = 16,
}

/// The name of the entry in [`Table::Source`] that exists while the primary may acknowledge writes
/// before they are committed (asynchronous durability).
pub const ASYNC_MARKER: &[u8] = b"async-writes";

type Name = (u8, Box<[u8]>);

/// The contents of all system tables.
#[derive(Default)]
pub struct System {
    entries: BTreeMap<Name, Bytes>,
    digest: u128,
    /// The size and version of each table, by table number.
    tables: BTreeMap<u8, Summary>,
    /// The cluster version, cached from its table entry.
    cluster_version: Option<u32>,
    /// The clock offset, cached from its table entry.
    pub(crate) clock_offset: Option<ClockOffset>,
    /// Whether [`LAYOUT_ENTRY`] exists, cached from its table.
    pub(crate) has_tiered_rows: bool,
    /// The shard's slots, cached from their table entry.
    pub(crate) ownership: Option<Arc<Ownership>>,
    /// See [`shard::service_version`].
    pub(crate) service_version: u32,
    /// The rows of a pair of regions, cached from their tables.
    pub(crate) pairing: Option<Box<Pairing>>,
    pub(crate) following: Option<Box<Following>>,
    /// The locked keys, including those of [`Table::Intents`].
    pub(crate) locks: Locks,
}

#[derive(Debug, Clone, Copy, Default)]
struct Summary {
    entries: usize,
    bytes: usize,
    version: u64,
}

/// A process-wide counter, so that table versions stay unique when the data set is replaced.
static VERSIONS: AtomicU64 = AtomicU64::new(0);

fn digest_of(table: u8, name: &[u8], value: &[u8]) -> u128 {
    if table == Table::Following as u8 {
        return 0;
    }

    let mut buf = Vec::with_capacity(9 + name.len() + value.len());
    buf.push(table);
    buf.extend_from_slice(&(name.len() as u64).to_le_bytes());
    buf.extend_from_slice(name);
    buf.extend_from_slice(value);
    xxh3_128(&buf)
}

/// The entries of one system table.
#[derive(Clone, Copy)]
pub struct TableRef<'a> {
    system: &'a System,
    number: u8,
}

impl<'a> TableRef<'a> {
    pub fn get(self, name: &[u8]) -> Option<&'a Bytes> {
        self.system.entries.get(&(self.number, name.into()))
    }

    /// The names and values, in the order of the names.
    pub fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a Bytes)> {
        self.system
            .entries
            .range((self.number, Box::default())..)
            .take_while(move |((table, _), _)| *table == self.number)
            .map(|((_, name), value)| (&**name, value))
    }

    /// A number that changes whenever the table does, even if the whole data set is replaced. Use
    /// it to invalidate caches. It is 0 if the table has always been empty.
    pub fn version(self) -> u64 {
        self.summary().version
    }

    /// Returns the number of entries, and the total length of their values in bytes.
    pub fn size(self) -> (usize, usize) {
        let summary = self.summary();
        (summary.entries, summary.bytes)
    }

    fn summary(self) -> Summary {
        let summary = self.system.tables.get(&self.number);
        summary.copied().unwrap_or_default()
    }
}

impl System {
    #[inline]
    pub fn table(&self, table: Table) -> TableRef<'_> {
        TableRef {
            system: self,
            number: table as u8,
        }
    }

    /// The current cluster version.
    #[inline]
    pub fn cluster_version(&self) -> u32 {
        self.cluster_version.unwrap_or(1)
    }

    pub(super) fn digest(&self) -> u128 {
        self.digest
    }

    /// Returns the digest without the entries that nodes write without a client's request.
    pub(super) fn digest_for_clients(&self) -> u128 {
        let mut digest = self.digest;
        for (table, name) in [
            (Table::ClusterVersion, version::NAME),
            (Table::Source, ASYNC_MARKER),
            (Table::Storage, LAYOUT_ENTRY),
            (Table::Shard, shard::NAME),
            (Table::Shard, shard::SERVICE_VERSION),
            (Table::Source, shard::HIDDEN),
            (Table::Pairing, region::NAME),
        ] {
            if let Some(value) = self.table(table).get(name) {
                digest = digest.wrapping_sub(digest_of(table as u8, name, value));
            }
        }

        for table in transactions::TABLES {
            for (name, value) in self.table(table).iter() {
                digest = digest.wrapping_sub(digest_of(table as u8, name, value));
            }
        }
        digest
    }

    /// Returns a `System` that holds only this one's digest, recomputed from the entries.
    pub(super) fn with_recomputed_digest(&self) -> System {
        let digest = self.entries.iter().fold(0, |sum: u128, ((t, name), v)| {
            sum.wrapping_add(digest_of(*t, name, v))
        });
        System {
            digest,
            ..System::default()
        }
    }

    /// Updates the locks and the memory usage for an intent or decision that is about to be set.
    fn index_transaction(&mut self, table: u8, name: &[u8], new: Option<&[u8]>) {
        let old = self.entries.get(&(table, name.into())).map(|old| &old[..]);
        let bytes = |entry: &[u8]| name.len() + entry.len() + ENTRY_OVERHEAD;
        self.locks.bytes += new.map_or(0, bytes);
        self.locks.bytes -= old.map_or(0, bytes);

        for (entry, is_stored) in [(old, false), (new, true)] {
            if let Some(entry) = entry.filter(|_| table == Table::Intents as u8) {
                self.locks.index(name, entry, is_stored);
            }
        }
    }

    /// Sets an entry, or removes it if `value` is `None`. Returns the old value.
    pub(super) fn set(&mut self, table: u8, name: &[u8], value: Option<Bytes>) -> Option<Bytes> {
        if table == Table::ClusterVersion as u8 {
            self.cluster_version = value.as_deref().map(version::of_entry);
        } else if table == Table::ClockOffset as u8 {
            self.clock_offset = value.as_deref().map(ClockOffset::parse);
        } else if table == Table::Storage as u8 && name == LAYOUT_ENTRY {
            self.has_tiered_rows = value.is_some();
        } else if table == Table::Shard as u8 && name == shard::SERVICE_VERSION {
            self.service_version = value.as_deref().map_or(0, version::of_entry);
        } else if table == Table::Shard as u8 && name == shard::NAME {
            self.ownership = value.as_deref().map(Ownership::decode).map(Arc::new);
        } else if table == Table::Intents as u8 || table == Table::Decisions as u8 {
            self.index_transaction(table, name, value.as_deref());
        } else if table == Table::Pairing as u8 {
            let pairing = value.as_deref().and_then(|row| Pairing::decode(row).ok());
            self.pairing = pairing.map(Box::new);
        } else if table == Table::Following as u8 && name == region::NAME {
            self.following = value.as_deref().map(Following::decode).map(Box::new);
        }

        let summary = self.tables.entry(table).or_default();
        summary.version = 1 + VERSIONS.fetch_add(1, Relaxed);
        if let Some(value) = &value {
            summary.entries += 1;
            summary.bytes += value.len();
            self.digest = self.digest.wrapping_add(digest_of(table, name, value));
        }

        let old = match value {
            Some(value) => self.entries.insert((table, name.into()), value),
            None => self.entries.remove(&(table, Box::from(name))),
        };
        if let Some(old) = &old {
            let summary = self.tables.entry(table).or_default();
            summary.entries -= 1;
            summary.bytes -= old.len();
            self.digest = self.digest.wrapping_sub(digest_of(table, name, old));
        }
        old
    }
}

impl Keyspace {
    /// Sets the cluster version without a mutation or a row, for a keyspace that has no log and no
    /// store.
    pub fn set_cluster_version(&mut self, number: u32) {
        let entry = Bytes::from(version::entry(number));
        self.system
            .set(Table::ClusterVersion as u8, version::NAME, Some(entry));
    }

    /// Whether the cluster version is at least [`version::PARTIAL_WRITES`].
    pub(super) fn has_partial_writes(&self) -> bool {
        self.system.cluster_version() >= version::PARTIAL_WRITES
    }

    /// Sets or removes an entry, and records its row and undo step. Returns `None` if the entry to
    /// remove does not exist.
    pub(super) fn update_system_entry(
        &mut self,
        table: u8,
        name: &[u8],
        value: Option<&[u8]>,
        effects: &mut Effects,
    ) -> Option<()> {
        self.change_log.record_system_change(table);
        if table == Table::Storage as u8 {
            self.tiering.dirty.insert_all();
        }

        let removes = value.is_none();
        let old = self
            .system
            .set(table, name, value.map(Bytes::copy_from_slice));
        if removes && old.is_none() {
            return None;
        }

        let key = rows::system_row(table, name);
        match value {
            Some(value) => effects.rows.put(&key, value),
            None => effects.rows.delete(&key),
        }

        effects.record_undo(|| Undo::System {
            table,
            name: name.into(),
            was: old,
        });
        Some(())
    }
}
