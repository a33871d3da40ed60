//! The distinct vectors of an index, and the documents that have each of them.
//!
//! - Equal vectors share an id. Separate nodes would link only to each other and trap searches.
//! - The linker never reads this, so a query scans it without a lock.
//! - The collections are trees and pages, because a hash table pauses to grow.

use std::collections::{BTreeMap, BTreeSet};

use crate::table::Table;
use crate::vector::Vector;

pub(crate) struct Owned {
    pub(crate) vector: Vector,
    /// One document is inline, because most vectors have no other.
    document: u32,
    other_documents: BTreeSet<u32>,
}

impl Owned {
    pub(crate) fn documents(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.document).chain(self.other_documents.iter().copied())
    }
}

pub(crate) struct Owners {
    pub(crate) vectors: Table<Owned>,
    /// Every id is below this one.
    next_id: u32,
    free_ids: BTreeSet<u32>,
    by_hash: BTreeMap<u64, u32>,
}

impl Owners {
    pub(crate) fn new() -> Self {
        Self {
            vectors: Table::new(),
            next_id: 0,
            free_ids: BTreeSet::new(),
            by_hash: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self, id: u32) -> &Owned {
        self.vectors.get(id).expect("the id is in use")
    }

    fn get_mut(&mut self, id: u32) -> &mut Owned {
        self.vectors.get_mut(id).expect("the id is in use")
    }

    /// Records that a document has a vector. Returns the vector's id and whether it is new.
    pub(crate) fn acquire(&mut self, document: u32, vector: Vector) -> (u32, bool) {
        let hash = vector.hash();
        if let Some(&id) = self.by_hash.get(&hash)
            && self.get(id).vector == vector
        {
            let owned = self.get_mut(id);
            if owned.document != document {
                owned.other_documents.insert(document);
            }
            return (id, false);
        }

        let id = self.free_ids.pop_first().unwrap_or(self.next_id);
        self.next_id = self.next_id.max(id + 1);
        self.by_hash.insert(hash, id);

        let owned = Owned {
            vector,
            document,
            other_documents: BTreeSet::new(),
        };
        self.vectors.insert(id, owned);
        (id, true)
    }

    /// Takes a vector from a document. Returns true if no other document has it, which frees it.
    pub(crate) fn release(&mut self, document: u32, id: u32) -> bool {
        let owned = self.get_mut(id);
        if owned.document != document {
            owned.other_documents.remove(&document);
            return false;
        }
        if let Some(other) = owned.other_documents.pop_first() {
            owned.document = other;
            return false;
        }

        let hash = owned.vector.hash();
        self.by_hash.remove(&hash);
        self.vectors.remove(id);
        self.free_ids.insert(id);
        true
    }
}
