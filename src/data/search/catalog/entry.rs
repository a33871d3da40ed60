//! One index in a catalog: its contents, who is using them, and how far they are behind the keys.
//!
//! Nobody ever waits for the contents. Queries on other threads share them, and the indexer borrows
//! them for a large document. A key that changes meanwhile enters the backlog.
//!
//! Invariant: a query gets the contents only while the backlog is empty, so it sees the index as it
//! was at one moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::backlog::{Backlog, Pending};
use crate::host::{Content, Source};
use crate::index::{Figures, Index};
use crate::limits::LOCKED_WORK_MAX;
use crate::schema::Schema;

/// What a request that waits for an index needs to know about it.
#[derive(Clone, Copy, Debug)]
pub struct State {
    /// Differs from that of every other index in this process.
    pub id: u64,
    /// A query can run, unless it needs a field that FT.ALTER is still adding.
    pub is_searchable: bool,
    pub is_building: bool,
    /// Queries are running on other threads, so a write would leave the index behind.
    pub is_shared: bool,
}

enum Contents {
    Present(Arc<Index>),
    /// The indexer has them. These were their figures.
    Lent(Figures),
}

pub(crate) struct Entry {
    pub(crate) id: u64,
    pub(crate) name: Vec<u8>,
    /// After FT.ALTER, the contents keep the previous schema for as long as they are in use.
    pub(crate) schema: Arc<Schema>,
    contents: Contents,
    pub(crate) backlog: Backlog,
    /// The number of leading fields for which a scan has seen every key.
    pub(crate) complete_fields: usize,
    /// The number of fields that will be complete after the current scan, if this index is in it.
    pub(super) scanned_fields: Option<usize>,
    pub(crate) uses: u64,
    /// The time of the last search or write, for a TEMPORARY index.
    used_at: Instant,
    /// The documents that the last slice of FT.DROPINDEX DD left.
    pub(crate) undeleted: Option<usize>,
}

/// An index whose contents the indexer has borrowed, with the document that it must update.
pub struct Loan {
    pub(super) id: u64,
    pub(super) index: Index,
    key: Box<[u8]>,
    is_write: bool,
}

impl Loan {
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Does the work. `source` needs to have only the one key.
    pub fn run(&mut self, source: &dyn Source) {
        let done = self
            .index
            .synchronize(&self.key, source, self.is_write, usize::MAX);
        debug_assert!(done.is_ok(), "no effort exceeds the limit");
    }
}

impl Entry {
    pub(super) fn new(name: &[u8], schema: Arc<Schema>) -> Entry {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let index = Arc::new(Index::new(schema));
        Entry::with_contents(NEXT_ID.fetch_add(1, Ordering::Relaxed), name, index)
    }

    fn with_contents(id: u64, name: &[u8], index: Arc<Index>) -> Entry {
        Entry {
            id,
            name: name.to_vec(),
            schema: index.schema.clone(),
            contents: Contents::Present(index),
            backlog: Backlog::default(),
            complete_fields: 0,
            scanned_fields: None,
            uses: 0,
            used_at: Instant::now(),
            undeleted: None,
        }
    }

    /// The contents, which may be behind the keys.
    pub(crate) fn contents(&self) -> Option<&Arc<Index>> {
        match &self.contents {
            Contents::Present(index) => Some(index),
            Contents::Lent(_) => None,
        }
    }

    /// The contents, if they agree with the keys in their complete fields.
    pub(crate) fn searchable(&self) -> Option<&Arc<Index>> {
        let is_current = self.complete_fields > 0 && self.backlog.is_empty();
        self.contents()
            .filter(|index| is_current && Arc::ptr_eq(&index.schema, &self.schema))
    }

    /// The contents, unless they are in use.
    fn exclusive(&mut self) -> Option<&mut Index> {
        let Contents::Present(index) = &mut self.contents else {
            return None;
        };

        let index = Arc::get_mut(index)?;
        if !Arc::ptr_eq(&index.schema, &self.schema) {
            index.extend(self.schema.clone());
        }
        Some(index)
    }

    /// Adopts a schema with more fields, at once if the contents are not in use.
    pub(super) fn extend(&mut self, schema: Arc<Schema>) {
        self.schema = schema;
        self.exclusive();
    }

    pub(super) fn share(&self, name: &[u8]) -> Option<Entry> {
        Some(Entry {
            complete_fields: self.complete_fields,
            ..Entry::with_contents(self.id, name, self.searchable()?.clone())
        })
    }

    pub(super) fn state(&self) -> State {
        State {
            id: self.id,
            is_searchable: self.searchable().is_some(),
            is_building: self.is_building(),
            is_shared: self
                .contents()
                .is_some_and(|index| Arc::strong_count(index) > 1),
        }
    }

    pub(crate) fn is_building(&self) -> bool {
        self.complete_fields < self.schema.fields.len()
    }

    pub(crate) fn figures(&self) -> Figures {
        match &self.contents {
            Contents::Present(index) => index.figures(),
            Contents::Lent(figures) => figures.clone(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let (bytes, _) = self.size();
        bytes.saturating_add_signed(self.backlog.bytes())
    }

    /// The bytes and the documents of the contents.
    fn size(&self) -> (usize, usize) {
        match &self.contents {
            Contents::Present(index) => (index.bytes(), index.documents.len()),
            Contents::Lent(figures) => (figures.bytes, figures.documents),
        }
    }

    pub(crate) fn mark_used(&mut self) {
        if self.schema.idle_limit.is_some() {
            self.used_at = Instant::now();
        }
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        let limit = self.schema.idle_limit;
        let idle = now.saturating_duration_since(self.used_at);
        limit.is_some_and(|limit| idle >= limit && !self.is_building())
    }

    /// Makes the index agree with a key, or adds the key to the backlog. Returns the memory that a
    /// large document in the backlog can need.
    pub(super) fn refresh(&mut self, key: &[u8], source: &dyn Source, is_write: bool) -> usize {
        let Some(index) = self.exclusive() else {
            let pending = self.predict(key, source, is_write);
            self.backlog.changed.insert(key, pending);
            return 0;
        };

        let result = index.synchronize(key, source, is_write, LOCKED_WORK_MAX);
        self.backlog.changed.remove(key);
        let Err(effort) = result else {
            self.backlog.large.remove(key);
            return 0;
        };

        let pending = Pending {
            bytes: effort.growth(),
            effort,
            ..self.predict(key, source, is_write)
        };
        self.backlog.large.insert(key, pending);
        effort.peak_bytes()
    }

    /// Estimates the effect of a key on the index. Without it, eviction would see no effect of its
    /// work on the indexes while a query runs, and evict too much.
    fn predict(&self, key: &[u8], source: &dyn Source, is_write: bool) -> Pending {
        let mut exists = false;
        source.read(key, &mut |document| {
            exists = matches!(document.content, Content::Json(_)) == self.schema.on_json;
        });
        let is_indexed = self
            .contents()
            .is_none_or(|index| index.documents.find(key).is_some());

        let change = isize::from(exists) - isize::from(is_indexed);
        let (bytes, documents) = self.size();
        Pending {
            is_write,
            documents: change,
            bytes: change * bytes.checked_div(documents).unwrap_or(0) as isize,
            ..Pending::default()
        }
    }

    /// Indexes one changed key. Returns false if there is none, or if the index is in use.
    pub(super) fn catch_up_one(&mut self, source: &dyn Source) -> bool {
        if self.exclusive().is_none() {
            return false;
        }
        let Some((key, pending)) = self.backlog.changed.iter().next() else {
            return false;
        };

        let key = key.to_vec();
        self.refresh(&key, source, pending.is_write);
        true
    }

    /// Lends the contents for a large document whose memory `fits`, unless they are in use.
    pub(super) fn lend(&mut self, fits: &mut dyn FnMut(usize) -> bool) -> Option<Loan> {
        self.exclusive()?;
        let large = &self.backlog.large;
        let needed = |(_, pending): &(&[u8], &Pending)| pending.effort.peak_bytes();
        let first = large.iter().next().filter(|first| fits(needed(first)));
        // Removing another document may free the memory that the first one needs.
        let smallest = || {
            large
                .iter()
                .min_by_key(needed)
                .filter(|least| fits(needed(least)))
        };
        let (key, pending) = first.or_else(smallest)?;

        let key = key.into();
        let is_write = pending.is_write;
        let figures = self.figures();
        let index = std::mem::take(self.exclusive()?);
        self.contents = Contents::Lent(figures);
        Some(Loan {
            id: self.id,
            index,
            key,
            is_write,
        })
    }

    pub(super) fn take_back(&mut self, loan: Loan) {
        // If the key has changed again, it is in the other queue.
        self.backlog.large.remove(&loan.key);
        self.contents = Contents::Present(Arc::new(loan.index));
    }
}
