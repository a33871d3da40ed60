//! The terms of one field in byte order, each with an id and the documents that contain it.
//!
//! Invariant: a term exists only while a document contains it.

use super::{Postings, Slab, SortedList, allocation};

struct Term {
    text: Box<[u8]>,
    postings: Postings,
}

#[derive(Default)]
pub(crate) struct Dictionary {
    terms: Slab<Term>,
    /// The key is the start of the text, so that most comparisons need not read the term.
    order: SortedList,
    term_bytes: usize,
}

fn leading_bytes(text: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let len = text.len().min(8);
    bytes[..len].copy_from_slice(&text[..len]);
    u64::from_be_bytes(bytes)
}

impl Dictionary {
    pub(crate) fn len(&self) -> usize {
        self.terms.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.terms.bytes() + self.order.bytes() + self.term_bytes
    }

    pub(crate) fn text(&self, term: u32) -> &[u8] {
        &self.terms.get(term).text
    }

    pub(crate) fn postings(&self, term: u32) -> &Postings {
        &self.terms.get(term).postings
    }

    pub(crate) fn find(&self, text: &[u8]) -> Option<u32> {
        let first = self.starting_with(text).next()?;
        (self.text(first).len() == text.len()).then_some(first)
    }

    pub(crate) fn starting_with(&self, prefix: &[u8]) -> impl Iterator<Item = u32> {
        self.order
            .iter_from(leading_bytes(prefix), move |term| {
                self.text(term).cmp(prefix)
            })
            .map(|(_, term)| term)
            .take_while(move |&term| self.text(term).starts_with(prefix))
    }

    /// Records that a document contains a term. Returns the term's id and whether it is new.
    pub(crate) fn add(&mut self, text: &[u8], document: u32) -> (u32, bool) {
        if let Some(term) = self.find(text) {
            let postings = &mut self.terms.get_mut(term).postings;
            self.term_bytes -= postings.bytes();
            postings.insert(document);
            self.term_bytes += postings.bytes();
            return (term, false);
        }

        let term = self.terms.insert(Term {
            text: text.into(),
            postings: Postings::One(document),
        });
        let tie = |other| self.terms.get(other).text[..].cmp(text);
        self.order.insert_by(leading_bytes(text), term, tie);
        self.term_bytes += allocation(text);
        (term, true)
    }

    /// Removes a document from a term. Returns the term's text if that was its last document.
    pub(crate) fn remove(&mut self, term: u32, document: u32) -> Option<Box<[u8]>> {
        let postings = &mut self.terms.get_mut(term).postings;
        self.term_bytes -= postings.bytes();
        postings.remove(document);
        self.term_bytes += postings.bytes();
        if postings.len() > 0 {
            return None;
        }

        let text = &self.terms.get(term).text;
        let tie = |other| self.terms.get(other).text.cmp(text);
        self.order.remove_by(leading_bytes(text), term, tie);
        self.term_bytes -= allocation(text);
        Some(self.terms.remove(term).text)
    }
}
