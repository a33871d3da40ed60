//! The indexes and aliases of one database.
//!
//! Invariant: only [`Catalog::load`] adds or removes indexes and aliases, so a primary, a standby
//! and a node that undoes a write all follow the same path.

mod backlog;
mod entry;
mod maintenance;
mod prefixes;

use std::collections::BTreeMap;
use std::mem;
use std::time::Instant;

use pontoon_module::Error;
use pontoon_vector::Linker;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) use entry::Entry;
pub use entry::{Loan, State};

use crate::commands::check_access;
use crate::definition::{Definition, Kind, QUANTIZED_VERSION};
use crate::host::{Host, NOT_READY, Scan};
use crate::index::Index;
use crate::schema::Schema;
use maintenance::Pass;
use prefixes::PrefixTable;

/// Clients compare the whole text of this error.
pub const UNKNOWN_INDEX: Error = Error::new("Unknown index name");

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Stats {
    pub indexes: u64,
    /// Indexes whose initial scan is unfinished.
    pub building: u64,
    pub documents: u64,
    /// Failed attempts to index a document, and definitions that could not be read.
    pub failures: u64,
    /// Vectors that wait to be linked into a graph.
    pub unlinked_vectors: u64,
    /// Changed keys that wait to be indexed.
    pub backlog: u64,
}

#[derive(Default)]
pub struct Catalog {
    /// In the order of their names.
    pub(crate) indexes: Vec<Entry>,
    pub(crate) aliases: BTreeMap<Vec<u8>, Vec<u8>>,
    by_prefix: PrefixTable,
    pass: Option<Pass>,
    unreadable_rows: u64,
}

impl Catalog {
    /// Makes the catalog match the rows, and keeps the contents of unchanged indexes. Returns the
    /// dropped indexes, which can take long to free.
    pub fn load(&mut self, definitions: &[(&[u8], &[u8])]) -> Box<dyn Send> {
        let named = |entry: Entry| (entry.name.clone(), entry);
        let mut previous = mem::take(&mut self.indexes)
            .into_iter()
            .map(named)
            .collect();
        self.aliases.clear();
        self.unreadable_rows = 0;

        for (row_name, value) in definitions {
            if self.load_row(row_name, value, &mut previous).is_none() {
                self.unreadable_rows += 1;
            }
        }
        self.indexes
            .sort_by(|left, right| left.name.cmp(&right.name));
        self.by_prefix = PrefixTable::new(self.indexes.iter().map(|e| &e.schema.prefixes[..]));
        self.abandon_idle_pass();
        Box::new(previous)
    }

    fn load_row(
        &mut self,
        row_name: &[u8],
        value: &[u8],
        previous: &mut BTreeMap<Vec<u8>, Entry>,
    ) -> Option<()> {
        let Definition {
            kind,
            name,
            arguments,
        } = Definition::decode(row_name, value)?;
        if kind == Kind::Alias {
            self.aliases
                .insert(name.to_vec(), arguments.first()?.to_vec());
            return Some(());
        }

        let older = previous.get(name).map(|entry| &entry.schema);
        let entry = if older.is_some_and(|older| older.encoded == value) {
            previous.remove(name)?
        } else {
            let mut schema = Schema::parse(&arguments).ok()?;
            if value[0] == QUANTIZED_VERSION {
                schema.quantize();
            }

            if older.is_some_and(|older| schema.extends(older)) {
                let mut entry = previous.remove(name)?;
                entry.extend(schema.into());
                entry
            } else {
                Entry::new(name, schema.into())
            }
        };
        self.indexes.push(entry);
        Some(())
    }

    /// Empties the indexes and starts to build them again. Returns their former contents.
    pub fn reset(&mut self) -> Box<dyn Send> {
        self.pass = None;
        let empty = |old: &mut Entry| mem::replace(old, Entry::new(&old.name, old.schema.clone()));
        Box::new(self.indexes.iter_mut().map(empty).collect::<Vec<_>>())
    }

    /// The prefixes of the keys that [`Catalog::refresh`] must see, in order. None starts with
    /// another.
    pub fn prefixes(&self) -> Vec<&[u8]> {
        self.by_prefix.shortest()
    }

    /// Returns a catalog with only this index, for a query on another thread. Until it is dropped,
    /// the index does not change, and changed keys wait in a backlog.
    pub fn share(&self, name_or_alias: &[u8], host: &mut dyn Host) -> Result<Catalog, Error> {
        let entry = self.find(name_or_alias)?;
        check_access(host, &entry.schema, false)?;
        Ok(Catalog {
            indexes: vec![entry.share(name_or_alias).ok_or(NOT_READY)?],
            by_prefix: PrefixTable::new([&entry.schema.prefixes[..]]),
            ..Catalog::default()
        })
    }

    /// Identifies an index's name and definition on every shard. It is 0 if there is no such index.
    pub fn checksum(&self, name_or_alias: &[u8]) -> u64 {
        self.find(name_or_alias).map_or(0, |entry| {
            xxh3_64_with_seed(&entry.schema.encoded, xxh3_64_with_seed(&entry.name, 0))
        })
    }

    pub fn has_temporary_index(&self) -> bool {
        let mut schemas = self.indexes.iter().map(|entry| &entry.schema);
        schemas.any(|schema| schema.idle_limit.is_some())
    }

    pub fn state(&self, name_or_alias: &[u8]) -> Option<State> {
        self.find(name_or_alias).ok().map(Entry::state)
    }

    /// The approximate memory of the indexes once they have caught up, without vacant space that
    /// new documents will reuse.
    pub fn bytes(&self) -> usize {
        self.indexes.iter().map(Entry::bytes).sum()
    }

    /// Estimates the memory of the complete indexes from a sample of the keys.
    pub fn estimate_bytes(&self, source: &dyn Scan) -> usize {
        let estimate =
            |entry: &Entry| Index::estimate_bytes(entry.schema.clone(), source, &|_| false);
        self.indexes.iter().map(estimate).sum()
    }

    /// Handles that link new vectors into their graphs without access to the catalog.
    pub fn linkers(&self) -> Vec<Linker> {
        let contents = self.indexes.iter().filter_map(Entry::contents);
        contents
            .flat_map(|index| index.vectors())
            .filter_map(|vectors| vectors.linker())
            .collect()
    }

    /// The ids and names of the indexes that are to be dropped with their documents: a TEMPORARY
    /// one that has been unused for its whole period, or one that FT.DROPINDEX DD has started on.
    pub fn doomed_indexes(&self, now: Instant) -> impl Iterator<Item = (u64, &[u8])> {
        let is_doomed = move |entry: &&Entry| entry.undeleted.is_some() || entry.is_idle(now);
        self.indexes
            .iter()
            .filter(is_doomed)
            .map(|entry| (entry.id, &entry.name[..]))
    }

    /// Starts the periods of TEMPORARY indexes again and ends unfinished drops, for a new role.
    pub fn spare_indexes(&mut self) {
        for entry in &mut self.indexes {
            entry.mark_used();
            entry.undeleted = None;
        }
    }

    /// A number that changes when an index becomes searchable or complete, or stops being so.
    pub fn readiness(&self) -> u64 {
        let part = |entry: &Entry| {
            let flags = [entry.searchable().is_some(), entry.is_building()];
            xxh3_64_with_seed(&flags.map(u8::from), entry.id)
        };
        self.indexes.iter().map(part).fold(0, u64::wrapping_add)
    }

    pub fn stats(&self) -> Stats {
        let mut stats = Stats {
            failures: self.unreadable_rows,
            ..Stats::default()
        };
        for entry in &self.indexes {
            let figures = entry.figures();
            stats.indexes += 1;
            stats.building += u64::from(entry.is_building());
            stats.documents += figures.documents as u64;
            stats.failures += figures.failures;
            stats.unlinked_vectors += figures.unlinked_vectors as u64;
            stats.backlog += entry.backlog.len() as u64;
        }
        stats
    }

    pub(crate) fn find(&self, name_or_alias: &[u8]) -> Result<&Entry, Error> {
        Ok(&self.indexes[self.position(name_or_alias)?])
    }

    pub(crate) fn find_mut(&mut self, name_or_alias: &[u8]) -> Result<&mut Entry, Error> {
        let position = self.position(name_or_alias)?;
        Ok(&mut self.indexes[position])
    }

    fn position(&self, name_or_alias: &[u8]) -> Result<usize, Error> {
        let name = self
            .aliases
            .get(name_or_alias)
            .map_or(name_or_alias, Vec::as_slice);
        self.indexes
            .binary_search_by(|entry| entry.name[..].cmp(name))
            .map_err(|_| UNKNOWN_INDEX)
    }
}
