//! The contents of one index, which every node derives from its keys.
//!
//! Invariants: the contents do not depend on the time; queries hide what has expired. Every field
//! remembers what it indexed for a document, so removal does not need the old value. A document
//! with an invalid value is left out completely.

mod documents;
mod extract;
mod field;
mod ranges;
mod tags;
mod text;

use pontoon_module::Error;
use pontoon_vector::VectorIndex;

pub(crate) use field::{FieldIndex, Store};
pub(crate) use ranges::{RangeIndex, key_number, number_key};
pub(crate) use text::{TextIndex, Token};

use crate::budget::Budget;
use crate::host::{Content, Document, Host, Source};
use crate::language::Language;
use crate::property::Reader;
use crate::schema::{Condition, Field, Location, Schema};
use crate::value::Value;
use documents::Documents;
use extract::Quota;

/// The number of keys that one step of the initial scan asks for.
const SCAN_COUNT: usize = 1;
/// The sample for a size estimate ends at the first of these limits.
const SAMPLE_KEYS: usize = 2000;
const SAMPLE_DOCUMENTS: usize = 128;
const SAMPLE_BYTES: usize = 1 << 20;
/// It also ends at this many documents, if there is room for `AMPLE_ROOM` times the estimate.
const SAMPLE_DOCUMENTS_MIN: usize = 16;
const AMPLE_ROOM: usize = 4;

#[derive(Default)]
struct Scan {
    cursor: u64,
    visited: usize,
}

pub(crate) struct Failure {
    pub(crate) key: String,
    pub(crate) error: Error,
}

#[derive(Default)]
pub(crate) struct Index {
    pub(crate) schema: Schema,
    pub(crate) documents: Documents,
    /// The contents of each field of the schema.
    pub(crate) fields: Vec<FieldIndex>,
    pub(crate) failures: u64,
    pub(crate) last_failure: Option<Failure>,
    pub(crate) uses: u64,
    scan: Option<Scan>,
    /// The size after the last change, since the engine asks for it after every write.
    bytes: usize,
}

impl Index {
    pub(crate) fn new(schema: Schema) -> Index {
        Index::default().extended(schema)
    }

    /// Adopts a schema with more fields, and starts a scan to fill them.
    pub(crate) fn extended(mut self, schema: Schema) -> Index {
        self.fields.extend(
            schema.fields[self.fields.len()..]
                .iter()
                .map(FieldIndex::new),
        );
        self.schema = schema;
        self.scan = Some(Scan::default());
        self.measure();
        self
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn measure(&mut self) {
        let documents = self.documents.len();
        let definition = size_of::<Index>()
            + 2 * self.schema.encoded.len()
            + self.fields.len() * size_of::<(Field, FieldIndex)>();
        let fields: usize = self.fields.iter().map(|field| field.bytes(documents)).sum();
        self.bytes = definition + self.documents.bytes() + fields;
    }

    /// Estimates the size of a complete index, by indexing a sample of the keys. Clients wait
    /// meanwhile, so the sample stays small if the host has room for much more than the estimate.
    pub(crate) fn estimate_bytes(schema: Schema, host: &dyn Host, budget: &Budget) -> usize {
        let mut sample = Index::new(schema);
        let empty = sample.bytes;
        let mut visited = 0;
        let mut estimate = empty;

        for _ in 0..SAMPLE_KEYS / SCAN_COUNT {
            visited += sample.build_step(host);
            if !sample.is_building() {
                return sample.bytes;
            }
            estimate = sample.extrapolate(empty, host.key_count() as f64 / visited.max(1) as f64);

            let documents = sample.documents.len();
            let is_full = documents >= SAMPLE_DOCUMENTS || sample.bytes >= empty + SAMPLE_BYTES;
            let fits_easily = documents >= SAMPLE_DOCUMENTS_MIN
                && host.check_room(estimate.saturating_mul(AMPLE_ROOM)).is_ok();
            if is_full || fits_easily || budget.is_overdue() {
                break;
            }
        }
        estimate
    }

    /// The size at `scale` times the documents. `empty` is the size without any.
    fn extrapolate(&self, empty: usize, scale: f64) -> usize {
        // Most words of a small sample are new, but a vocabulary soon stops growing.
        let vocabulary: usize = self.texts().map(|(_, text)| text.vocabulary_bytes()).sum();
        let growing = self.bytes.saturating_sub(empty + vocabulary) as f64;
        empty + (growing * scale + vocabulary as f64 * scale.sqrt()) as usize
    }

    pub(crate) fn is_building(&self) -> bool {
        self.scan.is_some()
    }

    /// The completed share of the initial scan, which is 1 only after its end.
    pub(crate) fn progress(&self, source: &dyn Source) -> f64 {
        let share = |scan: &Scan| scan.visited as f64 / source.key_count().max(1) as f64;
        self.scan.as_ref().map_or(1.0, |scan| share(scan).min(0.99))
    }

    /// Scans a few more keys, and returns their number.
    pub(crate) fn build_step(&mut self, source: &dyn Source) -> usize {
        let Some(scan) = self.scan.take() else {
            return 0;
        };

        let mut count = 0;
        let cursor = source.scan(scan.cursor, SCAN_COUNT, &mut |key| {
            count += 1;
            self.synchronize(key, source, false);
        });
        self.scan = (cursor != 0).then_some(Scan {
            cursor,
            visited: scan.visited + count,
        });
        count
    }

    pub(crate) fn refresh(&mut self, key: &[u8], source: &dyn Source) {
        self.synchronize(key, source, true);
    }

    /// Makes the index agree with a key. As in Redis, a document that a write changes moves to the
    /// end of the insertion order.
    fn synchronize(&mut self, key: &[u8], source: &dyn Source, is_write: bool) {
        if !self.schema.covers(key) {
            return;
        }

        let mut id = self.documents.find(key);
        let mut is_indexed = false;
        source.read(key, &mut |document| {
            if !self.should_index(key, document.content) {
                return;
            }

            let id = *id.get_or_insert_with(|| self.documents.insert(key));
            match self.update(id, key, &document) {
                Ok(changed) => {
                    is_indexed = true;
                    if changed && is_write {
                        self.documents.move_to_end(id);
                    }
                }
                Err(error) => {
                    self.failures += 1;
                    self.last_failure = Some(Failure {
                        key: Error::excerpt(key).into_owned(),
                        error,
                    });
                }
            }
        });

        let Some(id) = id else {
            return;
        };
        if !is_indexed {
            for field in &mut self.fields {
                field.remove(id);
            }
            self.documents.remove(id);
        }
        self.measure();
    }

    fn should_index(&self, key: &[u8], content: Content<'_>) -> bool {
        let meets = |condition: &Condition| {
            // A deadline would let nodes disagree. The limit on memory bounds the work instead.
            let budget = Budget::untimed();
            let reader = Reader::raw(&self.schema, key, content, &budget);
            let mut row = Vec::new();
            for input in &condition.inputs {
                let value = reader.typed(input)?;
                budget.reserve(value.bytes())?;
                row.push(value);
            }
            condition
                .expression
                .evaluate(&row, &budget)
                .map(|value| value.is_true())
        };

        matches!(content, Content::Json(_)) == self.schema.on_json
            && self
                .schema
                .condition
                .as_ref()
                .is_none_or(|condition| meets(condition) == Ok(true))
    }

    /// Indexes a document's fields, and returns whether any of them changed.
    fn update(&mut self, id: u32, key: &[u8], document: &Document<'_>) -> Result<bool, Error> {
        let schema = &self.schema;
        let budget = Budget::untimed();
        let reader = Reader::raw(schema, key, document.content, &budget);
        let read = |location: &Option<Location>| {
            location
                .as_ref()
                .map_or(Ok(Value::Missing), |location| reader.at(location))
        };

        let language = read(&schema.language_field)?
            .as_text()
            .and_then(|name| Language::parse(name).ok());
        let language = language.unwrap_or(schema.language);
        let score = read(&schema.score_field)?
            .to_number()
            .filter(|score| score.is_finite());
        self.documents.set_score(id, score);
        self.documents.expiry.set_time(id, document.expire_at);

        let mut quota = Quota::default();
        let mut changed = false;
        for (field, contents) in schema.fields.iter().zip(&mut self.fields) {
            changed |= extract::extract(field, document.content, &mut quota)
                .and_then(|input| match input {
                    Some(input) => contents.set(id, &input, schema, field, language, &mut quota),
                    None => Ok(contents.remove(id)),
                })
                .map_err(|error| {
                    let cause = error.0.trim_start_matches("ERR ");
                    Error::text(format!("Field `{}`: {cause}", Error::excerpt(&field.name)))
                })?;
        }
        Ok(changed)
    }

    /// The TEXT fields, with their positions in the schema.
    pub(crate) fn texts(&self) -> impl Iterator<Item = (usize, &TextIndex)> {
        self.fields
            .iter()
            .enumerate()
            .filter_map(|(number, field)| match &field.store {
                Store::Text(text) => Some((number, text)),
                _ => None,
            })
    }

    pub(crate) fn vectors(&self) -> impl Iterator<Item = &VectorIndex> {
        self.fields.iter().filter_map(|field| match &field.store {
            Store::Vectors { vectors, .. } => Some(vectors),
            _ => None,
        })
    }
}
