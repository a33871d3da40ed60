//! Estimates how long the update of one document takes, before the index is changed.

use super::extract::Input;
use super::{FieldIndex, Store};
use crate::language::Language;

/// Removing a word, or adding or removing a tag or a number, is like indexing this much text.
const BYTES_PER_WORD: usize = 6;
const BYTES_PER_VALUE: usize = 16;
/// Storing a vector takes this fraction of the time for a text of its size.
const VECTOR_SPEEDUP: usize = 64;
/// A shorter text is not worth comparing with the indexed one.
const COMPARED_LEN_MIN: usize = 1024;

/// The usual memory for a byte of text, and that for a text in which every word is new.
const GROWTH_FACTOR: isize = 2;
const PEAK_FACTOR: usize = 12;
/// The limit on the words of a document bounds its memory at about this.
const PEAK_BYTES_MAX: usize = 40 << 20;

/// The work of an update, in bytes of text.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Effort {
    added: usize,
    removed: usize,
}

impl Effort {
    pub(crate) fn total(self) -> usize {
        self.added + self.removed
    }

    /// The expected change in the size of the index.
    pub(crate) fn growth(self) -> isize {
        (self.added as isize - self.removed as isize) * GROWTH_FACTOR
    }

    /// The most memory that the update can need.
    pub(crate) fn peak_bytes(self) -> usize {
        (self.added * PEAK_FACTOR).min(PEAK_BYTES_MAX)
    }

    /// Adds the work of giving a field new values, or none. A new document has no `id`.
    pub(super) fn add(
        &mut self,
        field: &FieldIndex,
        id: Option<u32>,
        input: Option<&Input<'_>>,
        language: Language,
    ) {
        let strings = input.map_or(&[][..], |input| &input.strings);
        let keys = input.map_or(&[][..], |input| &input.keys);
        let text_len: usize = strings
            .iter()
            .map(|text| text.len() + BYTES_PER_VALUE)
            .sum();

        match &field.store {
            Store::Unindexed => {}
            Store::Text(text) => {
                let old = id.and_then(|id| text.passages.get(id));
                if text_len < COMPARED_LEN_MIN || !old.is_some_and(|old| old.is(strings, language))
                {
                    self.added += text_len;
                    self.removed += old.map_or(0, |old| old.tokens.len()) * BYTES_PER_WORD;
                }
            }
            Store::Tags(tags) => {
                self.added += text_len;
                self.removed += id.map_or(0, |id| tags.count(id)) * BYTES_PER_VALUE;
            }
            Store::Ranges(ranges) => {
                let old = id.map_or(&[][..], |id| ranges.get(id));
                if old != keys {
                    self.added += keys.len() * BYTES_PER_VALUE;
                    self.removed += old.len() * BYTES_PER_VALUE;
                }
            }
            Store::Vectors { .. } => {
                self.added += input.map_or(0, |input| input.blob.len()) / VECTOR_SPEEDUP;
            }
        }
    }
}
