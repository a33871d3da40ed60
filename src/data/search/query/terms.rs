//! The indexed terms that one word, pattern or list of tags stands for.

use std::cell::Cell;

use pontoon_module::Error;
use roaring::RoaringBitmap;

use super::Context;
use crate::budget::Budget;
use crate::collections::Postings;
use crate::index::{Store, Token};

/// Why a term matches. A word's terms with the same role are scored as one term.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Word,
    /// The term is the stem of the word.
    Stem,
    /// The term is derived from the word's stem.
    Inflection,
    /// The term matches a pattern, and is scored alone.
    Expansion,
}

pub(super) const WORD_ROLES: [Role; 3] = [Role::Word, Role::Stem, Role::Inflection];

#[derive(Default)]
pub(super) struct Terms {
    /// Each field with its terms in the order of their ids.
    fields: Vec<(usize, Vec<(u32, Role)>)>,
    /// The number of documents for each of [`WORD_ROLES`], or 0 until a score needs it.
    document_counts: [Cell<u32>; 3],
}

pub(super) fn postings<'a>(context: &Context<'a>, field: usize, term: u32) -> &'a Postings {
    context.index.fields[field]
        .dictionary()
        .expect("the field has terms")
        .postings(term)
}

/// The word of a term of a TEXT field.
pub(super) fn word<'a>(context: &Context<'a>, field: usize, term: u32) -> &'a [u8] {
    match &context.index.fields[field].store {
        Store::Text(text) => text.word(term),
        _ => unreachable!("only TEXT fields have words"),
    }
}

impl Terms {
    pub(super) fn add(
        &mut self,
        field: usize,
        mut terms: Vec<(u32, Role)>,
        budget: &Budget,
    ) -> Result<(), Error> {
        if terms.is_empty() {
            return budget.spend(1);
        }

        budget.reserve(
            2 * size_of::<(usize, Vec<u32>)>() + terms.capacity() * size_of::<(u32, Role)>(),
        )?;
        terms.sort_unstable();
        terms.dedup();
        self.fields.push((field, terms));
        Ok(())
    }

    fn lists<'a>(&self, context: &Context<'a>) -> impl Iterator<Item = (&'a Postings, Role)> {
        self.fields.iter().flat_map(move |(field, terms)| {
            terms
                .iter()
                .map(move |&(term, role)| (postings(context, *field, term), role))
        })
    }

    /// Each term of a TEXT field as `@field:word`, for FT.EXPLAIN.
    pub(super) fn describe(&self, context: &Context<'_>) -> impl Iterator<Item = String> {
        self.fields.iter().flat_map(move |(field, terms)| {
            let name = Error::excerpt(&context.index.schema.fields[*field].name);
            let runs = terms.chunk_by(|left, right| left.0 == right.0);
            runs.map(move |run| {
                format!(
                    "@{name}:{}",
                    Error::excerpt(word(context, *field, run[0].0))
                )
            })
        })
    }

    pub(super) fn estimate(&self, context: &Context<'_>) -> Result<u64, Error> {
        self.lists(context)
            .map(|(list, _)| context.budget.spend(1).map(|()| list.len() as u64))
            .sum()
    }

    pub(super) fn select(
        &self,
        within: &RoaringBitmap,
        context: &Context<'_>,
    ) -> Result<RoaringBitmap, Error> {
        let mut matches = RoaringBitmap::new();
        for (field, terms) in &self.fields {
            let mut found = RoaringBitmap::new();
            for &(term, _) in terms {
                let list = postings(context, *field, term);
                context.budget.spend(list.len())?;
                list.collect(within, &mut found);
            }
            matches |= context.with_live_field(*field, found)?;
        }
        Ok(matches)
    }

    /// The number of documents that contain a term with one of [`WORD_ROLES`].
    pub(super) fn document_count(&self, role: Role, context: &Context<'_>) -> Result<usize, Error> {
        let count = &self.document_counts[role as usize];
        if count.get() == 0 {
            let mut found = RoaringBitmap::new();
            for (list, _) in self.lists(context).filter(|(_, other)| *other == role) {
                context.budget.spend(list.len())?;
                list.collect(context.visible, &mut found);
            }
            count.set(found.len() as u32);
        }
        Ok(count.get() as usize)
    }

    /// Replaces a [`Terms::document_count`] by that of all shards.
    pub(super) fn set_document_count(&self, role: Role, count: usize) {
        self.document_counts[role as usize].set(count as u32);
    }

    /// The fields and ids of the terms that have matched a pattern.
    pub(super) fn expansions(&self) -> impl Iterator<Item = (usize, u32)> {
        self.fields.iter().flat_map(|(field, terms)| {
            let expansions = terms.iter().filter(|(_, role)| *role == Role::Expansion);
            expansions.map(move |(term, _)| (*field, *term))
        })
    }

    /// Visits the field, role and occurrences of each of these terms that a document contains.
    pub(super) fn each_hit(
        &self,
        id: u32,
        context: &Context<'_>,
        mut visit: impl FnMut(usize, Role, &[Token]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        context.budget.spend(self.fields.len())?;
        for &(field, ref terms) in &self.fields {
            let passage = match &context.index.fields[field].store {
                Store::Text(text) if !context.is_field_expired(field, id) => text.passages.get(id),
                _ => None,
            };
            let Some(passage) = passage else {
                continue;
            };

            // Both lists are sorted, so the shorter one is looked up in the longer one.
            context
                .budget
                .spend(terms.len().min(passage.tokens.len()))?;
            if terms.len() <= passage.tokens.len() {
                for &(term, role) in terms {
                    if let run @ [_, ..] = passage.occurrences(term) {
                        visit(field, role, run)?;
                    }
                }
                continue;
            }
            for run in passage.runs() {
                let start = terms.partition_point(|&(term, _)| term < run[0].term);
                for &(_, role) in terms[start..]
                    .iter()
                    .take_while(|(term, _)| *term == run[0].term)
                {
                    visit(field, role, run)?;
                }
            }
        }
        Ok(())
    }
}
