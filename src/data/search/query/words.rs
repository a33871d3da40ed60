//! Parses the clauses that name terms: words, phrases, patterns and tags.

use std::borrow::Cow;

use pontoon_module::Error;

use super::parser::{Parsed, Parser, intersection};
use super::pattern::Pattern;
use super::proximity::Proximity;
use super::terms::{Role, Terms};
use super::{Clause, Kind};
use crate::index::Store;
use crate::language::{cjk, lowercase, normalize, pieces, unescape_punctuation, word_len, words};
use crate::limits::{self, EXPANSIONS_MAX};
use crate::schema::FieldType;

const EMPTY_NOT_INDEXED: Error =
    Error::new("Use `INDEXEMPTY` in field creation in order to index and query for empty strings");

impl<'a> Parser<'a> {
    /// Parses a clause that searches the TEXT fields in scope.
    pub(super) fn text(&mut self) -> Parsed {
        if let Some(text) = self.scanner.quoted() {
            return self.phrase(text);
        }
        if let Some(text) = self.wildcard()? {
            return self.text_pattern(&Pattern::wildcard(&lowercase(text)));
        }
        if self.scanner.rest.starts_with(b"%") {
            return self.fuzzy();
        }

        let start = self.scanner.rest;
        let open_start = self.scanner.accept("*");
        if open_start && word_len(self.scanner.rest) == 0 && !self.scanner.rest.starts_with(b"$") {
            return Ok(Some(Kind::All.into()));
        }

        let mut clauses = Vec::from_iter(self.word_or_affix(open_start)?);
        // As in documents, a hyphen between two words only separates them.
        while let [b'-', rest @ ..] = self.scanner.rest
            && word_len(rest) > 0
        {
            self.scanner.take(1);
            clauses.extend(self.word_or_affix(false)?);
        }

        // In dialect 1, a run of plain words is one operand.
        let is_affix = open_start || start[..start.len() - self.scanner.rest.len()].ends_with(b"*");
        while self.is_legacy && !is_affix && self.is_at_plain_word() {
            clauses.extend(self.word_or_affix(false)?);
            if matches!(self.scanner.rest, [b'-', rest @ ..] if word_len(rest) > 0) {
                self.scanner.take(1);
            }
        }
        Ok(intersection(clauses, self.options.proximity))
    }

    fn is_at_plain_word(&mut self) -> bool {
        self.peek();
        let len = word_len(self.scanner.rest);
        len > 0 && self.scanner.rest.get(len) != Some(&b'*')
    }

    /// Whether a word such as `-20` comes next. Redis reads that as one word, not as a negation.
    pub(super) fn is_at_negative_number(&self) -> bool {
        let [b'-', rest @ ..] = self.scanner.rest else {
            return false;
        };
        let word = &rest[..word_len(rest)];
        !word.is_empty() && word.iter().all(u8::is_ascii_digit)
    }

    fn word_or_affix(&mut self, open_start: bool) -> Parsed {
        let word = self.word_or_parameter()?;
        let open_end = self.scanner.accept_adjacent("*");
        if cjk::is_present(&word) {
            return self.cjk_word(&word, open_end);
        }
        if open_start || open_end {
            return self.text_pattern(&Pattern::affix(&word, open_start, open_end));
        }
        self.word(&word, self.options.verbatim)
    }

    fn word_or_parameter(&mut self) -> Result<Vec<u8>, Error> {
        if let Some(value) = self.parameter()? {
            return Ok(lowercase(&unescape_punctuation(value)).into_owned());
        }

        let sign = self.scanner.take(usize::from(self.is_at_negative_number()));
        Ok([sign, &normalize(self.scanner.word()?)].concat())
    }

    /// Matches CJK text anywhere in a sentence. Its parts between separators can be in any order.
    fn cjk_word(&mut self, word: &[u8], open_end: bool) -> Parsed {
        let has_positions = !self.context.index.schema.no_offsets;
        let proximity = if has_positions {
            Proximity::PHRASE
        } else {
            Proximity::default()
        };

        let mut clauses = Vec::new();
        let mut parts = cjk::parts(word).peekable();
        while let Some(part) = parts.next() {
            let open_end = open_end && parts.peek().is_none();
            clauses.extend(intersection(
                self.consecutive(pieces(part), open_end)?,
                proximity,
            ));
        }
        Ok(intersection(clauses, self.options.proximity))
    }

    /// Returns a clause for each of the words of a phrase. With `open_end`, the last is a prefix.
    fn consecutive<'w>(
        &mut self,
        words: impl Iterator<Item = Cow<'w, [u8]>>,
        open_end: bool,
    ) -> Result<Vec<Clause>, Error> {
        let mut clauses = Vec::new();
        let mut follows_pair = false;
        let mut words = words.peekable();
        while let Some(word) = words.next() {
            let is_last = words.peek().is_none();
            // In a document, more characters can follow the last one, and form a pair with it.
            let clause = match is_last && cjk::is_single(&word) {
                true if follows_pair => None,
                false if !(is_last && open_end) => self.word(&word, true)?,
                _ => self.text_pattern(&Pattern::affix(&word, false, true))?,
            };
            clauses.extend(clause.map(|mut clause| {
                self.label(&mut clause, &word);
                clause
            }));
            follows_pair = cjk::is_pair(&word);
        }
        Ok(clauses)
    }

    /// Reads `w'pattern'`, if that comes next.
    fn wildcard(&mut self) -> Result<Option<&'a [u8]>, Error> {
        if self.is_legacy || !self.scanner.rest.starts_with(b"w'") {
            return Ok(None);
        }

        if self.scanner.rest.starts_with(b"w'$") {
            self.scanner.take(2);
            let value = self.parameter()?;
            return self.scanner.expect("'").map(|()| value);
        }
        self.scanner.take(1);
        self.scanner
            .quoted()
            .map(Some)
            .ok_or_else(|| self.scanner.error("a closing quote"))
    }

    fn fuzzy(&mut self) -> Parsed {
        let marks = ["%%%", "%%"]
            .into_iter()
            .find(|marks| self.scanner.rest.starts_with(marks.as_bytes()));
        let marks = marks.unwrap_or("%");
        self.scanner.expect(marks)?;
        let word = self.word_or_parameter()?;
        self.scanner.expect(marks)?;
        if cjk::is_present(&word) {
            return self.cjk_word(&word, false);
        }
        self.text_pattern(&Pattern::fuzzy(&word, marks.len())?)
    }

    fn phrase(&mut self, text: &[u8]) -> Parsed {
        if text.is_empty() {
            return self.word(text, true);
        }

        let clauses = self.consecutive(words(text), false)?;
        Ok(intersection(clauses, Proximity::PHRASE))
    }

    fn word(&self, word: &[u8], verbatim: bool) -> Parsed {
        let index = self.context.index;
        let budget = self.context.budget;
        if !self.options.keeps_stop_words && index.schema.is_stop_word(word) {
            return Ok(None);
        }
        if word.is_empty()
            && !self
                .scope
                .iter()
                .any(|&field| index.schema.fields[field].flags.index_empty)
        {
            return Err(EMPTY_NOT_INDEXED);
        }
        budget.reserve(2 * size_of::<Clause>())?;

        let language = self.options.language.unwrap_or(index.schema.language);
        let stem = if verbatim { None } else { language.stem(word) };
        let mut terms = Terms::default();
        for &field in &self.scope {
            self.context.require(field)?;
            let Store::Text(text) = &index.fields[field].store else {
                continue;
            };

            let mut found: Vec<_> = text.find(word).map(|term| (term, Role::Word)).collect();
            if text.is_stemmed && !verbatim {
                let inflections = text.inflections(stem.as_deref().unwrap_or(word));
                found.extend(inflections.map(|term| (term, Role::Inflection)));
                found.extend(
                    stem.iter()
                        .flat_map(|stem| text.find(stem))
                        .map(|term| (term, Role::Stem)),
                );
            }
            budget.spend_bytes(word.len())?;
            terms.add(field, found, budget)?;
        }

        let mut clause = Kind::Words(terms).into();
        self.label(&mut clause, word);
        Ok(Some(clause))
    }

    fn text_pattern(&mut self, pattern: &Pattern) -> Parsed {
        let mut terms = Terms::default();
        for field in self.scope.clone() {
            self.context.require(field)?;
            let mut found = Vec::new();
            self.expand(field, pattern, &mut found)?;
            terms.add(field, found, self.context.budget)?;
        }
        Ok(Some(Kind::Words(terms).into()))
    }

    /// Collects the terms of a field that match a pattern.
    fn expand(
        &mut self,
        field: usize,
        pattern: &Pattern,
        found: &mut Vec<(u32, Role)>,
    ) -> Result<(), Error> {
        let contents = &self.context.index.fields[field];
        let Some(dictionary) = contents.dictionary() else {
            return Ok(());
        };

        let prefix = pattern.prefix();
        self.context.budget.spend_bytes(prefix.len())?;
        for term in dictionary.starting_with(&prefix) {
            let text = match &contents.store {
                Store::Text(text) => text.word(term),
                _ => dictionary.text(term),
            };
            if pattern.matches(text, self.context.budget)? {
                self.expansions += 1;
                limits::check(
                    self.expansions,
                    EXPANSIONS_MAX,
                    "terms match the query's patterns",
                )?;
                found.push((term, Role::Expansion));
            }
        }
        Ok(())
    }

    /// Parses what follows `@field:{`.
    pub(super) fn tags(&mut self, field: Option<usize>) -> Result<Kind, Error> {
        let field = self.typed(field, FieldType::Tag)?;
        let mut found = Vec::new();
        loop {
            self.context.budget.spend(1)?;
            self.tag(field, &mut found)?;
            if !self.scanner.accept("|") {
                break;
            }
        }
        self.scanner.expect("}")?;

        let mut terms = Terms::default();
        if let Some(field) = field {
            terms.add(field, found, self.context.budget)?;
        }
        Ok(Kind::Tags(terms))
    }

    fn tag(&mut self, field: Option<usize>, found: &mut Vec<(u32, Role)>) -> Result<(), Error> {
        self.scanner.peek();
        let wildcard = self.wildcard()?;
        let open_start = wildcard.is_none() && self.scanner.accept("*");
        let text = wildcard.map_or_else(|| self.tag_text(), |text| Ok(text.to_vec()))?;
        let open_end = wildcard.is_none() && self.scanner.accept("*");
        let Some(field) = field else {
            return Ok(());
        };

        let index = self.context.index;
        let flags = &index.schema.fields[field].flags;
        let text = if flags.case_sensitive {
            &text[..]
        } else {
            &lowercase(&text)
        };
        if wildcard.is_some() {
            return self.expand(field, &Pattern::wildcard(text), found);
        }
        if open_start || open_end {
            return self.expand(field, &Pattern::affix(text, open_start, open_end), found);
        }
        if text.is_empty() && !flags.index_empty {
            return Err(EMPTY_NOT_INDEXED);
        }

        let term = index.fields[field]
            .dictionary()
            .and_then(|dictionary| dictionary.find(text));
        found.extend(term.map(|term| (term, Role::Word)));
        Ok(())
    }

    fn tag_text(&mut self) -> Result<Vec<u8>, Error> {
        if let Some(value) = self.parameter()? {
            return Ok(unescape_punctuation(value));
        }
        if let Some(text) = self.scanner.quoted() {
            return Ok(unescape_punctuation(text));
        }
        match self.scanner.until(b"|{}*") {
            [] => Err(self.scanner.error("a tag")),
            text => Ok(unescape_punctuation(text)),
        }
    }
}
