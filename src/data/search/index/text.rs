//! The contents of a TEXT field.
//!
//! A term is a word, a zero byte and the document's language. So each term has one stem, which is
//! computed only when the term appears or disappears. Posting lists hold nothing but ids;
//! frequencies and positions are stored with each document.

use pontoon_module::Error;

use super::extract::Quota;
use crate::collections::{Column, Dictionary, SortedList, allocation, fingerprint};
use crate::language::{Language, words};
use crate::schema::{Field, Schema};

/// The gap between the values of an array, so that a phrase does not span two of them.
const VALUE_GAP: u32 = 100;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Token {
    pub(crate) term: u32,
    pub(crate) position: u32,
}

/// The words of one field of one document.
pub(crate) struct Passage {
    /// The tokens are sorted by term, then by position.
    pub(crate) tokens: Box<[Token]>,
    /// The position after the last word.
    pub(crate) end: u32,
    /// The number of occurrences of the most frequent word.
    pub(crate) top_frequency: u32,
    fingerprint: u64,
}

fn fingerprint_of(values: &[&[u8]], language: Language) -> u64 {
    fingerprint(values) ^ u64::from(language.0)
}

impl Passage {
    /// Whether this passage was made from these values.
    pub(super) fn is(&self, values: &[&[u8]], language: Language) -> bool {
        self.fingerprint == fingerprint_of(values, language)
    }

    pub(crate) fn occurrences(&self, term: u32) -> &[Token] {
        let rest = &self.tokens[self.tokens.partition_point(|token| token.term < term)..];
        &rest[..rest.partition_point(|token| token.term == term)]
    }

    /// The occurrences of each distinct term.
    pub(crate) fn runs(&self) -> impl Iterator<Item = &[Token]> {
        self.tokens.chunk_by(|left, right| left.term == right.term)
    }
}

#[derive(Default)]
pub(crate) struct TextIndex {
    pub(crate) dictionary: Dictionary,
    pub(crate) passages: Column<Passage>,
    pub(crate) is_stemmed: bool,
    pub(crate) token_count: usize,
    /// The total length of the posting lists.
    pub(crate) record_count: usize,
    pub(crate) token_bytes: usize,
    /// The terms that differ from their stems, by the fingerprint of the stem.
    stems: SortedList,
}

impl TextIndex {
    pub(super) fn new(is_stemmed: bool) -> TextIndex {
        TextIndex {
            is_stemmed,
            ..TextIndex::default()
        }
    }

    pub(super) fn bytes(&self, documents: usize) -> usize {
        self.vocabulary_bytes() + self.passages.bytes(documents) + self.token_bytes
    }

    pub(super) fn vocabulary_bytes(&self) -> usize {
        self.dictionary.bytes() + self.stems.bytes()
    }

    pub(crate) fn word(&self, term: u32) -> &[u8] {
        let text = self.dictionary.text(term);
        &text[..text.len() - 2]
    }

    /// The terms of a word, one for each language in which it occurs.
    pub(crate) fn find(&self, word: &[u8]) -> impl Iterator<Item = u32> {
        self.dictionary
            .starting_with(word)
            .take_while(move |&term| self.word(term) == word)
    }

    /// The terms that have this stem and differ from it.
    pub(crate) fn inflections(&self, stem: &[u8]) -> impl Iterator<Item = u32> {
        let key = fingerprint(&[stem]);
        self.stems.range(key..=key).map(|(_, term)| term)
    }

    fn stem_key(&self, term_text: &[u8]) -> Option<u64> {
        match term_text {
            [word @ .., 0, language] if self.is_stemmed => {
                Some(fingerprint(&[&Language(*language).stem(word)?]))
            }
            _ => None,
        }
    }

    pub(super) fn set(
        &mut self,
        id: u32,
        values: &[&[u8]],
        schema: &Schema,
        field: &Field,
        language: Language,
        quota: &mut Quota,
    ) -> Result<bool, Error> {
        let fingerprint = fingerprint_of(values, language);
        if let Some(passage) = self.passages.get(id)
            && passage.fingerprint == fingerprint
        {
            quota.add_values(passage.tokens.len())?;
            return Ok(false);
        }

        // The quota is checked before the dictionary changes, so a failure leaves no stray terms.
        let mut found = Vec::new();
        let mut position = 0;
        for value in values {
            let empty = (value.is_empty() && field.flags.index_empty).then(Default::default);
            for word in words(value)
                .filter(|word| !schema.is_stop_word(word))
                .chain(empty)
            {
                quota.add_values(1)?;
                found.push((word, position));
                position += 1;
            }
            position += VALUE_GAP - 1;
        }

        let mut tokens = Vec::with_capacity(found.len());
        let mut text = Vec::new();
        for (word, position) in &found {
            text.clear();
            text.extend_from_slice(word);
            text.extend_from_slice(&[0, language.0]);
            let (term, is_new) = self.dictionary.add(&text, id);
            if is_new && let Some(key) = self.stem_key(&text) {
                self.stems.insert(key, term);
            }
            tokens.push(Token {
                term,
                position: *position,
            });
        }
        let end = tokens.last().map_or(0, |token| token.position + 1);
        tokens.sort_unstable();

        let mut passage = Passage {
            tokens: tokens.into(),
            end,
            top_frequency: 0,
            fingerprint,
        };
        passage.top_frequency = passage
            .runs()
            .map(|run| run.len() as u32)
            .max()
            .unwrap_or(0);
        self.token_count += passage.tokens.len();
        self.token_bytes += allocation(&passage.tokens);
        self.record_count += passage.runs().count();
        if let Some(previous) = self.passages.set(id, passage) {
            self.release(id, &previous);
        }
        Ok(true)
    }

    pub(super) fn remove(&mut self, id: u32) {
        if let Some(previous) = self.passages.take(id) {
            self.release(id, &previous);
        }
    }

    /// Removes a document from the terms that only its previous text contained.
    fn release(&mut self, id: u32, previous: &Passage) {
        self.token_count -= previous.tokens.len();
        self.token_bytes -= allocation(&previous.tokens);

        let current = self.passages.get(id);
        for run in previous.runs() {
            let term = run[0].term;
            self.record_count -= 1;
            if current.is_none_or(|passage| passage.occurrences(term).is_empty())
                && let Some(text) = self.dictionary.remove(term, id)
                && let Some(key) = self.stem_key(&text)
            {
                self.stems.remove(key, term);
            }
        }
    }
}
