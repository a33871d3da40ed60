//! The indexes and aliases of one database.
//!
//! Invariant: only [`Catalog::load`] adds or removes indexes and aliases, so a primary, a standby
//! and a node that undoes a write all follow the same path.

use std::collections::BTreeMap;
use std::mem;
use std::time::Instant;

use pontoon_module::Error;
use pontoon_vector::Linker;

use crate::definition::{Definition, Kind};
use crate::host::Source;
use crate::index::Index;
use crate::limits::BUILD_KEYS_MAX;
use crate::schema::Schema;

/// Clients compare the whole text of this error.
pub(crate) const UNKNOWN_INDEX: Error = Error::new("Unknown index name");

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
}

#[derive(Default)]
pub struct Catalog {
    pub(crate) indexes: BTreeMap<Vec<u8>, Index>,
    pub(crate) aliases: BTreeMap<Vec<u8>, Vec<u8>>,
    unreadable_rows: u64,
}

impl Catalog {
    /// Makes the catalog match the rows, and keeps the contents of unchanged indexes. Returns the
    /// dropped indexes, which can take long to free.
    pub fn load(&mut self, definitions: &[(&[u8], &[u8])]) -> Box<dyn Send> {
        let mut previous = mem::take(self);
        for (row_name, value) in definitions {
            if self.load_row(row_name, value, &mut previous).is_none() {
                self.unreadable_rows += 1;
            }
        }
        Box::new(previous)
    }

    fn load_row(&mut self, row_name: &[u8], value: &[u8], previous: &mut Catalog) -> Option<()> {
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

        let older = previous.indexes.get(name).map(|index| &index.schema);
        let index = if older.is_some_and(|older| older.encoded == value) {
            previous.indexes.remove(name)?
        } else {
            let schema = Schema::parse(&arguments).ok()?;
            if older.is_some_and(|older| schema.extends(older)) {
                previous.indexes.remove(name)?.extended(schema)
            } else {
                Index::new(schema)
            }
        };
        self.indexes.insert(name.to_vec(), index);
        Some(())
    }

    /// Empties the indexes and starts to build them again. Returns their former contents.
    pub fn reset(&mut self) -> Box<dyn Send> {
        let empty = |index: &mut Index| mem::replace(index, Index::new(index.schema.duplicate()));
        Box::new(self.indexes.values_mut().map(empty).collect::<Vec<_>>())
    }

    /// The prefixes of the keys that [`Catalog::refresh`] must see. None starts with another.
    pub fn prefixes(&self) -> Vec<&[u8]> {
        let mut prefixes: Vec<&[u8]> = self
            .indexes
            .values()
            .flat_map(|index| &index.schema.prefixes)
            .map(Vec::as_slice)
            .collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        prefixes
    }

    /// Updates the indexes after a key was written or deleted, or its expiry time changed.
    pub fn refresh(&mut self, key: &[u8], source: &dyn Source) {
        self.refresh_while(key, source, &mut |_| true);
    }

    /// Like [`Catalog::refresh`], but passes each index's growth in bytes to `may_continue`. If that
    /// returns false, so does this function, and the caller must refresh the key again later.
    pub fn refresh_while(
        &mut self,
        key: &[u8],
        source: &dyn Source,
        may_continue: &mut dyn FnMut(usize) -> bool,
    ) -> bool {
        self.indexes.values_mut().all(|index| {
            let before = index.bytes();
            index.refresh(key, source);
            may_continue(index.bytes().saturating_sub(before))
        })
    }

    /// Continues the initial scans until about `deadline`, and always makes some progress.
    pub fn build(&mut self, source: &dyn Source, deadline: Instant) {
        let mut scanned = 0;
        for index in self.indexes.values_mut() {
            while index.is_building() {
                scanned += index.build_step(source).max(1);
                if scanned >= BUILD_KEYS_MAX || Instant::now() >= deadline {
                    return;
                }
            }
        }
    }

    pub fn is_building(&self) -> bool {
        self.indexes.values().any(Index::is_building)
    }

    pub fn is_index_building(&self, name_or_alias: &[u8]) -> bool {
        self.find(name_or_alias)
            .is_ok_and(|(_, index)| index.is_building())
    }

    /// The approximate memory of the indexes, without vacant space that new documents will reuse.
    pub fn bytes(&self) -> usize {
        self.indexes.values().map(Index::bytes).sum()
    }

    /// Handles that link new vectors into their graphs without access to the catalog.
    pub fn linkers(&self) -> Vec<Linker> {
        self.indexes
            .values()
            .flat_map(Index::vectors)
            .filter_map(|vectors| vectors.linker())
            .collect()
    }

    pub fn stats(&self) -> Stats {
        let mut stats = Stats {
            failures: self.unreadable_rows,
            ..Stats::default()
        };
        for index in self.indexes.values() {
            stats.indexes += 1;
            stats.building += u64::from(index.is_building());
            stats.documents += index.documents.len() as u64;
            stats.failures += index.failures;
            stats.unlinked_vectors += index
                .vectors()
                .map(|vectors| vectors.unlinked() as u64)
                .sum::<u64>();
        }
        stats
    }

    /// Returns an index with its own name.
    pub(crate) fn find(&self, name_or_alias: &[u8]) -> Result<(&[u8], &Index), Error> {
        let name = self
            .aliases
            .get(name_or_alias)
            .map_or(name_or_alias, Vec::as_slice);
        let (name, index) = self.indexes.get_key_value(name).ok_or(UNKNOWN_INDEX)?;
        Ok((name, index))
    }

    pub(crate) fn find_mut(&mut self, name_or_alias: &[u8]) -> Result<&mut Index, Error> {
        let name = self
            .aliases
            .get(name_or_alias)
            .map_or(name_or_alias, Vec::as_slice);
        self.indexes.get_mut(name).ok_or(UNKNOWN_INDEX)
    }
}
