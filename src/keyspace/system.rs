//! System tables: the scripts, functions, users and settings that are replicated with the
//! databases.
//!
//! Each table maps names to values that are opaque here.
//!
//! Invariant: only mutations change an entry. Each entry is included in the digest and is one row
//! in the store.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::mutation::version;

use super::rows;
use super::undo::Undo;
use super::{Effects, Keyspace};

/// The tables. Their numbers are in the log and the store, and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// SHA-1 in hexadecimal -> the body of a script (SCRIPT LOAD, EVAL).
    Scripts = 1,
    /// Name -> the code of a library of functions.
    Libraries = 2,
    /// Name -> the rules of a user, as ACL SETUSER takes them.
    Users = 3,
    /// Name -> value of a setting of the service.
    Settings = 4,
    /// State that clients do not set: the position in the Redis that the service follows, an
    /// import's lease, and [`ASYNC_MARKER`].
    Source = 5,
    /// Which version of the mutations is in force: `mutation::version`.
    Vocabulary = 6,
}

/// The row of [`Table::Source`] that exists while a primary may reply before the commit.
pub const ASYNC_MARKER: &[u8] = b"async-writes";

type Name = (u8, Box<[u8]>);

/// All tables.
#[derive(Default)]
pub struct System {
    entries: BTreeMap<Name, Bytes>,
    digest: u128,
    /// What is known of each table, by its number.
    tables: BTreeMap<u8, Summary>,
    /// The version of the mutations that its table has, where it says one.
    vocabulary: Option<u32>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Summary {
    entries: usize,
    bytes: usize,
    version: u64,
}

/// Versions of tables of this process.
static VERSIONS: AtomicU64 = AtomicU64::new(0);

fn digest_of(table: u8, name: &[u8], value: &[u8]) -> u128 {
    let mut buf = Vec::with_capacity(9 + name.len() + value.len());
    buf.push(table);
    buf.extend_from_slice(&(name.len() as u64).to_le_bytes());
    buf.extend_from_slice(name);
    buf.extend_from_slice(value);
    xxh3_128(&buf)
}

impl System {
    /// The value under a name.
    pub fn get(&self, table: Table, name: &[u8]) -> Option<&Bytes> {
        self.entries.get(&(table as u8, name.into()))
    }

    /// A table's names and values, in the order of the names.
    pub fn iter(&self, table: Table) -> impl Iterator<Item = (&[u8], &Bytes)> {
        let table = table as u8;
        self.entries
            .range((table, Box::default())..)
            .take_while(move |((t, _), _)| *t == table)
            .map(|((_, name), value)| (&**name, value))
    }

    /// Changes with every change of a table, also where all data is replaced: what is derived from it can be cached.
    /// 0: it has always been empty.
    pub fn version(&self, table: Table) -> u64 {
        self.tables.get(&(table as u8)).map_or(0, |t| t.version)
    }

    /// The version of the mutations that is in force.
    #[inline]
    pub fn vocabulary(&self) -> u32 {
        self.vocabulary.unwrap_or(1)
    }

    /// How many entries a table has, and the bytes of their values.
    pub fn size(&self, table: Table) -> (usize, usize) {
        let summary = self.tables.get(&(table as u8));
        summary.map_or((0, 0), |t| (t.entries, t.bytes))
    }

    pub(super) fn digest(&self) -> u128 {
        self.digest
    }

    /// The digest without the rows that nodes write on their own.
    pub(super) fn digest_for_clients(&self) -> u128 {
        let mut digest = self.digest;
        for (table, name) in [
            (Table::Vocabulary, version::NAME),
            (Table::Source, ASYNC_MARKER),
        ] {
            if let Some(value) = self.get(table, name) {
                digest = digest.wrapping_sub(digest_of(table as u8, name, value));
            }
        }
        digest
    }

    /// Empty, with the digest computed from scratch.
    pub(super) fn redigested(&self) -> System {
        let digest = self.entries.iter().fold(0, |sum: u128, ((t, name), v)| {
            sum.wrapping_add(digest_of(*t, name, v))
        });
        System {
            digest,
            ..System::default()
        }
    }

    /// Sets or removes an entry; gives what was there.
    pub(super) fn set(&mut self, table: u8, name: &[u8], value: Option<Bytes>) -> Option<Bytes> {
        if table == Table::Vocabulary as u8 {
            self.vocabulary = value.as_deref().map(version::of_entry);
        }
        let summary = self.tables.entry(table).or_default();
        summary.version = 1 + VERSIONS.fetch_add(1, Relaxed);
        if let Some(value) = &value {
            summary.entries += 1;
            summary.bytes += value.len();
            self.digest = self.digest.wrapping_add(digest_of(table, name, value));
        }
        let was = match value {
            Some(value) => self.entries.insert((table, name.into()), value),
            None => self.entries.remove(&(table, Box::from(name))),
        };
        if let Some(was) = &was {
            let summary = self.tables.entry(table).or_default();
            summary.entries -= 1;
            summary.bytes -= was.len();
            self.digest = self.digest.wrapping_sub(digest_of(table, name, was));
        }
        was
    }
}

impl Keyspace {
    /// Sets the cluster version without a mutation or a row, for a keyspace that has no log and no
    /// store.
    pub fn set_cluster_version(&mut self, number: u32) {
        let entry = Bytes::from(version::entry(number));
        self.system
            .set(Table::Vocabulary as u8, version::NAME, Some(entry));
    }

    /// Whether cluster version [`version::PARTIAL_WRITES`] is in force.
    pub(super) fn has_partial_writes(&self) -> bool {
        self.system.vocabulary() >= version::PARTIAL_WRITES
    }

    /// Applies a change of a table; `None` where what is to be removed is not there.
    pub(super) fn system_set(
        &mut self,
        table: u8,
        name: &[u8],
        value: Option<&[u8]>,
        fx: &mut Effects,
    ) -> Option<()> {
        let removes = value.is_none();
        let was = self
            .system
            .set(table, name, value.map(Bytes::copy_from_slice));
        if removes && was.is_none() {
            return None;
        }
        let key = rows::system_row(table, name);
        match value {
            Some(value) => fx.rows.put(&key, value),
            None => fx.rows.delete(&key),
        }
        fx.undo_by(|| Undo::System {
            table,
            name: name.into(),
            was,
        });
        Some(())
    }
}
