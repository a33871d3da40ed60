//! The contents of one field, of any type.

use pontoon_module::Error;
use pontoon_vector::{ElementType, VectorIndex};
use roaring::RoaringBitmap;

use super::extract::{Input, Quota};
use super::tags::TagIndex;
use super::{RangeIndex, TextIndex};
use crate::collections::{Column, Dictionary, fingerprint};
use crate::language::Language;
use crate::schema::{Field, FieldType, Schema, decode_elements};

pub(crate) enum Store {
    /// A NOINDEX field, whose values are read from the documents when they are needed.
    Unindexed,
    Text(TextIndex),
    Tags(TagIndex),
    /// Numbers or points.
    Ranges(RangeIndex),
    Vectors {
        vectors: VectorIndex,
        fingerprints: Column<u64>,
    },
}

pub(crate) struct FieldIndex {
    pub(crate) store: Store,
    /// The documents that have this field.
    pub(crate) present: RoaringBitmap,
    /// The expiry times of hash fields.
    pub(crate) expiry: RangeIndex,
}

impl FieldIndex {
    pub(super) fn new(field: &Field) -> FieldIndex {
        let store = match (field.field_type, &field.vector) {
            _ if field.flags.no_index => Store::Unindexed,
            (_, Some(options)) => Store::Vectors {
                vectors: VectorIndex::new(options.dimensions, options.metric, options.graph),
                fingerprints: Column::default(),
            },
            (FieldType::Text, _) => Store::Text(TextIndex::new(!field.flags.no_stem)),
            (FieldType::Tag, _) => Store::Tags(TagIndex::default()),
            _ => Store::Ranges(RangeIndex::default()),
        };
        FieldIndex {
            store,
            present: RoaringBitmap::new(),
            expiry: RangeIndex::default(),
        }
    }

    pub(crate) fn dictionary(&self) -> Option<&Dictionary> {
        match &self.store {
            Store::Text(text) => Some(&text.dictionary),
            Store::Tags(tags) => Some(&tags.dictionary),
            _ => None,
        }
    }

    pub(crate) fn bytes(&self, documents: usize) -> usize {
        let store = match &self.store {
            Store::Unindexed => 0,
            Store::Text(text) => text.bytes(documents),
            Store::Tags(tags) => tags.bytes(documents),
            Store::Ranges(ranges) => ranges.bytes(documents),
            Store::Vectors {
                vectors,
                fingerprints,
            } => vectors.bytes() + fingerprints.bytes(documents),
        };
        store + self.expiry.bytes(documents) + documents / 8
    }

    /// Indexes a document's values, and returns whether they changed.
    pub(super) fn set(
        &mut self,
        id: u32,
        input: &Input<'_>,
        schema: &Schema,
        field: &Field,
        language: Language,
        quota: &mut Quota,
    ) -> Result<bool, Error> {
        let is_new = self.present.insert(id);
        self.expiry.set_time(id, input.expire_at);

        let changed = match &mut self.store {
            Store::Unindexed => false,
            Store::Text(text) => text.set(id, &input.strings, schema, field, language, quota)?,
            Store::Tags(tags) => tags.set(id, input, field, quota)?,
            Store::Ranges(ranges) => ranges.set(id, &input.keys),
            Store::Vectors {
                vectors,
                fingerprints,
            } => {
                let hash = fingerprint(&[&input.blob]);
                if fingerprints.set(id, hash) == Some(hash) {
                    return Ok(false);
                }

                let elements = match &field.vector {
                    Some(options) if !schema.on_json => options.decode(&input.blob)?,
                    _ => decode_elements(ElementType::Float32, &input.blob)?,
                };
                if elements.is_empty() {
                    vectors.remove(id);
                } else {
                    vectors.set(id, &elements);
                }
                true
            }
        };
        Ok(is_new || changed)
    }

    /// Removes a document's values, and returns whether it had the field.
    pub(super) fn remove(&mut self, id: u32) -> bool {
        if !self.present.remove(id) {
            return false;
        }

        self.expiry.set(id, &[]);
        match &mut self.store {
            Store::Unindexed => {}
            Store::Text(text) => text.remove(id),
            Store::Tags(tags) => tags.remove(id),
            Store::Ranges(ranges) => _ = ranges.set(id, &[]),
            Store::Vectors {
                vectors,
                fingerprints,
            } => {
                vectors.remove(id);
                fingerprints.take(id);
            }
        }
        true
    }
}
