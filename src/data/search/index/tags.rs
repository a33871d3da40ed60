//! The contents of a TAG field.
//!
//! Invariant: a document's terms are distinct, and in the order of their texts.

use std::borrow::Cow;

use pontoon_module::Error;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::extract::{Input, Quota};
use crate::collections::{Dictionary, ListColumn};
use crate::language::lowercase;
use crate::schema::Field;

#[derive(Default)]
pub(crate) struct TagIndex {
    pub(crate) dictionary: Dictionary,
    terms: ListColumn<u32>,
    /// The documents whose value equals their only tag, which can be sorted without reading them.
    verbatim: RoaringBitmap,
}

impl TagIndex {
    pub(super) fn bytes(&self, documents: usize) -> usize {
        self.dictionary.bytes() + self.terms.bytes(documents) + documents / 8
    }

    /// The value of a document's field, if the index has it unchanged.
    pub(crate) fn value(&self, id: u32) -> Option<&[u8]> {
        let &term = self.terms.get(id).first()?;
        self.verbatim
            .contains(id)
            .then(|| self.dictionary.text(term))
    }

    pub(super) fn count(&self, id: u32) -> usize {
        self.terms.get(id).len()
    }

    pub(super) fn set(
        &mut self,
        id: u32,
        input: &Input<'_>,
        field: &Field,
        quota: &mut Quota,
    ) -> Result<bool, Error> {
        let mut tags: SmallVec<Cow<'_, [u8]>, 4> = SmallVec::new();
        for value in &input.strings {
            for tag in value.split(|&byte| Some(byte) == field.separator) {
                quota.add_values(1)?;
                let tag = if field.separator.is_some() {
                    tag.trim_ascii()
                } else {
                    tag
                };
                if !tag.is_empty() || field.flags.index_empty {
                    tags.push(if field.flags.case_sensitive {
                        Cow::Borrowed(tag)
                    } else {
                        lowercase(tag)
                    });
                }
            }
        }
        tags.sort_unstable();
        tags.dedup();

        let previous = self
            .terms
            .get(id)
            .iter()
            .map(|&term| self.dictionary.text(term));
        let changed = previous.ne(tags.iter().map(|tag| &tag[..]));
        if changed {
            self.remove(id);
            let terms: SmallVec<u32, 4> = tags
                .iter()
                .map(|tag| self.dictionary.add(tag, id).0)
                .collect();
            self.terms.set(id, &terms);
        }

        if input.is_string && tags.len() == 1 && tags[0] == input.strings[0] {
            self.verbatim.insert(id);
        } else {
            self.verbatim.remove(id);
        }
        Ok(changed)
    }

    pub(super) fn remove(&mut self, id: u32) {
        for &term in self.terms.get(id) {
            self.dictionary.remove(term, id);
        }
        self.terms.set(id, &[]);
        self.verbatim.remove(id);
    }
}
