//! An index and its documents, as one query sees them at one time.
//!
//! Invariant: whatever hides an expired key or field also sets `observed_expiry`.

use std::cell::{Cell, RefCell};

use pontoon_module::Error;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use crate::budget::Budget;
use crate::host::{Host, NOT_READY};
use crate::index::{Index, RangeIndex, Store, TextIndex, key_number};
use crate::property::Reader;
use crate::ranking::Ranking;
use crate::schema::FieldType;
use crate::value::Value;

/// Ranking one match takes about as long as passing this many entries of an ordered list.
const WALK_STEPS_PER_MATCH: usize = 8;

/// The number of documents that are fetched together.
const READ_AHEAD: usize = 64;

pub(crate) struct Context<'a> {
    pub(crate) index: &'a Index,
    pub(crate) index_id: u64,
    /// The documents of this shard, and those in the index whose slots another shard owns.
    pub(crate) visible: &'a RoaringBitmap,
    pub(crate) hidden: &'a RoaringBitmap,
    /// The number of leading fields that can be searched. FT.ALTER is still filling the others.
    pub(crate) complete_fields: usize,
    pub(crate) host: &'a dyn Host,
    pub(crate) budget: &'a Budget,
    pub(crate) now_ms: u64,
    /// Whether a JSON path gives an array of all its matches.
    pub(crate) returns_arrays: bool,
    pub(crate) observed_expiry: Cell<bool>,
    /// The documents to fetch together if any document is read.
    pub(crate) upcoming: RefCell<SmallVec<u32, READ_AHEAD>>,
}

impl<'a> Context<'a> {
    /// Fails if the index cannot find documents by this field yet.
    pub(crate) fn require(&self, field: usize) -> Result<(), Error> {
        if field >= self.complete_fields {
            return Err(NOT_READY);
        }
        Ok(())
    }

    /// The complete TEXT fields, with their positions in the schema.
    pub(super) fn texts(&self) -> impl Iterator<Item = (usize, &'a TextIndex)> + use<'a> {
        let complete = self.complete_fields;
        self.index
            .texts()
            .take_while(move |(field, _)| *field < complete)
    }

    /// Passes `items` on, and notes the documents of those that come next.
    pub(crate) fn read_ahead<T>(
        &self,
        mut items: impl Iterator<Item = T>,
        document_of: impl Fn(&T) -> Option<u32>,
    ) -> impl Iterator<Item = T> {
        let batches = std::iter::from_fn(move || {
            let batch: Vec<T> = items.by_ref().take(READ_AHEAD).collect();
            self.upcoming
                .replace(batch.iter().filter_map(&document_of).collect());
            (!batch.is_empty()).then_some(batch)
        });
        batches.flatten()
    }

    pub(crate) fn without_expired(
        &self,
        times: &RangeIndex,
        documents: RoaringBitmap,
    ) -> Result<RoaringBitmap, Error> {
        let expired = times.select(
            std::slice::from_ref(&(0..=self.now_ms)),
            |time| time <= self.now_ms,
            &documents,
            self.budget,
        )?;
        if !expired.is_empty() {
            self.observed_expiry.set(true);
        }
        Ok(documents - expired)
    }

    pub(crate) fn live_documents(&self) -> Result<RoaringBitmap, Error> {
        self.without_expired(&self.index.documents.expiry, self.visible.clone())
    }

    /// Removes the documents in which a field has expired.
    pub(super) fn with_live_field(
        &self,
        field: usize,
        documents: RoaringBitmap,
    ) -> Result<RoaringBitmap, Error> {
        self.without_expired(&self.index.fields[field].expiry, documents)
    }

    pub(super) fn is_field_expired(&self, field: usize, id: u32) -> bool {
        let is_expired = self.index.fields[field]
            .expiry
            .get(id)
            .iter()
            .any(|&time| time <= self.now_ms);
        if is_expired {
            self.observed_expiry.set(true);
        }
        is_expired
    }

    /// The value of a field, if the index can provide it. A list of numbers gives its first one.
    pub(super) fn indexed_value(&self, field: usize, id: u32) -> Option<Value> {
        self.require(field).ok()?;
        if self.is_field_expired(field, id) {
            return Some(Value::Missing);
        }
        if let Some(numbers) = self.numbers(field) {
            let first = numbers.get(id).first();
            return Some(first.map_or(Value::Missing, |&key| Value::Number(key_number(key))));
        }

        match &self.index.fields[field].store {
            Store::Tags(tags) => tags.value(id).map(Value::text),
            _ => None,
        }
    }

    fn numbers(&self, field: usize) -> Option<&RangeIndex> {
        self.require(field).ok()?;
        match (
            &self.index.fields[field].store,
            self.index.schema.fields[field].field_type,
        ) {
            (Store::Ranges(numbers), FieldType::Numeric) => Some(numbers),
            _ => None,
        }
    }

    /// Reads a document from the database.
    pub(crate) fn read<T: Default>(
        &self,
        id: u32,
        mut visit: impl FnMut(&Reader<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let documents = &self.index.documents;
        let upcoming = self.upcoming.take();
        if !upcoming.is_empty() {
            let keys = upcoming.into_iter().map(|id| documents.key(id));
            self.host
                .prefetch(&keys.collect::<SmallVec<_, READ_AHEAD>>());
        }

        let key = documents.key(id);
        let mut result = None;
        self.host.read(key, &mut |document| {
            let mut reader = Reader::raw(&self.index.schema, key, document.content, self.budget);
            reader.now_ms = self.now_ms;
            reader.returns_arrays = self.returns_arrays;

            result = Some(visit(&reader));
            if reader.observed_expiry.get() {
                self.observed_expiry.set(true);
            }
        });

        // A host that cannot provide the document now reports that through its timer.
        result.unwrap_or_else(|| self.budget.check_time().map(|()| T::default()))
    }

    /// The value of a document's PAYLOAD_FIELD.
    pub(crate) fn payload(&self, id: u32) -> Result<Value, Error> {
        let Some(location) = &self.index.schema.payload_field else {
            return Ok(Value::Missing);
        };

        let payload = self.read(id, |reader| reader.at(location))?;
        self.budget.spend_bytes(payload.bytes())?;
        Ok(payload)
    }

    /// The first `count` of the matches in insertion order.
    pub(crate) fn oldest(&self, matches: &RoaringBitmap, count: usize) -> Result<Vec<u32>, Error> {
        let documents = &self.index.documents;
        let count = count.min(matches.len() as usize);
        if let Some(ids) = self.walk(documents.by_sequence.iter(), |_, _| true, matches, count)? {
            return Ok(ids);
        }

        let mut ranking = Ranking::new(count);
        for id in matches {
            ranking.offer((documents.sequence(id), id), 0, self.budget)?;
        }
        Ok(ranking
            .finish(self.budget)?
            .into_iter()
            .map(|(_, id)| id)
            .collect())
    }

    /// Narrows the matches to those that can be among the first `count` in the order of a NUMERIC
    /// field. Returns `None` if it is faster to rank them all.
    pub(crate) fn leading(
        &self,
        field: usize,
        descending: bool,
        matches: &RoaringBitmap,
        count: usize,
    ) -> Result<Option<RoaringBitmap>, Error> {
        let Some(numbers) = self.numbers(field) else {
            return Ok(None);
        };

        let is_sort_key = |key, id| numbers.get(id)[0] == key && !self.is_field_expired(field, id);
        let ids = if descending {
            self.walk(numbers.order.iter().rev(), is_sort_key, matches, count)?
        } else {
            self.walk(numbers.order.iter(), is_sort_key, matches, count)?
        };
        Ok(ids.map(RoaringBitmap::from_iter))
    }

    /// Takes the first `count` matches from an ordered list, and those that tie with the last one.
    /// Returns `None` if the matches are too sparse in the list.
    fn walk(
        &self,
        entries: impl Iterator<Item = (u64, u32)>,
        accepts: impl Fn(u64, u32) -> bool,
        matches: &RoaringBitmap,
        count: usize,
    ) -> Result<Option<Vec<u32>>, Error> {
        let steps_max = matches.len() as usize * WALK_STEPS_PER_MATCH;
        let mut ids = Vec::new();
        let mut last_key = None;

        for (step, (key, id)) in entries.enumerate() {
            if ids.len() >= count && last_key != Some(key) {
                break;
            }
            if step >= steps_max {
                return Ok(None);
            }

            self.budget.spend(1)?;
            if matches.contains(id) && accepts(key, id) {
                self.budget.reserve(size_of::<u32>())?;
                ids.push(id);
                last_key = Some(key);
            }
        }
        Ok((ids.len() >= count).then_some(ids))
    }
}
