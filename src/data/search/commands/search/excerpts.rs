//! HIGHLIGHT and SUMMARIZE: marks the matching words of a text, and cuts it down to them.
//!
//! The text is split again for this, so the index needs no byte offsets.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use pontoon_module::{Args, Error};

use crate::arguments::{Arguments, about};
use crate::budget::Budget;
use crate::language::{normalize, word_spans};
use crate::limits::{self, FIELDS_MAX, FRAGMENT_WORDS_MAX, FRAGMENTS_MAX, NAME_LEN_MAX};
use crate::schema::{Field, FieldType, Schema};

/// The fields to which an option applies. An empty list stands for all TEXT fields.
#[derive(Clone, Copy, Default)]
struct Selection<'a>(Args<'a>);

impl<'a> Selection<'a> {
    fn parse(args: &mut Arguments<'a>) -> Result<Selection<'a>, Error> {
        if !args.accept("FIELDS") {
            return Ok(Selection::default());
        }
        let names = args.list("FIELDS")?;
        limits::check(names.len(), FIELDS_MAX, "names in FIELDS")?;
        Ok(Selection(names))
    }

    fn contains(self, field: &Field) -> bool {
        field.field_type == FieldType::Text
            && (self.0.is_empty() || self.0.iter().any(|name| is_named(field, name)))
    }
}

fn is_named(field: &Field, name: &[u8]) -> bool {
    field.name == name || field.location.identifier == name
}

#[derive(Clone, Copy)]
struct Highlight<'a> {
    fields: Selection<'a>,
    open: &'a [u8],
    close: &'a [u8],
}

#[derive(Clone, Copy)]
struct Summary<'a> {
    fields: Selection<'a>,
    fragments: usize,
    words: usize,
    separator: &'a [u8],
}

#[derive(Default)]
pub(super) struct Excerpts<'a> {
    highlight: Option<Highlight<'a>>,
    summary: Option<Summary<'a>>,
}

/// A word of the text, and its position in the set of matching words.
struct Word {
    span: Range<usize>,
    matches: Option<usize>,
}

fn short_value<'a>(args: &mut Arguments<'a>, option: &str) -> Result<&'a [u8], Error> {
    let value = args.value(option)?;
    limits::check(value.len(), NAME_LEN_MAX, &format!("bytes in {option}"))?;
    Ok(value)
}

impl<'a> Excerpts<'a> {
    pub(super) fn parse_highlight(&mut self, args: &mut Arguments<'a>) -> Result<(), Error> {
        let highlight = self.highlight.insert(Highlight {
            fields: Selection::parse(args)?,
            open: b"<b>",
            close: b"</b>",
        });
        if args.accept("TAGS") {
            highlight.open = short_value(args, "TAGS")?;
            highlight.close = short_value(args, "TAGS")?;
        }
        Ok(())
    }

    pub(super) fn parse_summary(&mut self, args: &mut Arguments<'a>) -> Result<(), Error> {
        let summary = self.summary.insert(Summary {
            fields: Selection::parse(args)?,
            fragments: 3,
            words: 20,
            separator: b"... ",
        });
        loop {
            if args.accept("FRAGS") {
                summary.fragments = args.integer("FRAGS", 1..=FRAGMENTS_MAX)?;
            } else if args.accept("LEN") {
                summary.words = args.integer("LEN", 1..=FRAGMENT_WORDS_MAX)?;
            } else if args.accept("SEPARATOR") {
                summary.separator = short_value(args, "SEPARATOR")?;
            } else {
                return Ok(());
            }
        }
    }

    fn selections(&self) -> impl Iterator<Item = Selection<'a>> {
        let highlighted = self.highlight.map(|highlight| highlight.fields);
        highlighted
            .into_iter()
            .chain(self.summary.map(|summary| summary.fields))
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.selections().next().is_some()
    }

    pub(super) fn applies_to(&self, field: &Field) -> bool {
        self.selections().any(|selection| selection.contains(field))
    }

    pub(super) fn check(&self, schema: &Schema) -> Result<(), Error> {
        if self.is_wanted() && (schema.no_offsets || schema.no_highlights) {
            return Err(Error::new(
                "ERR HIGHLIGHT and SUMMARIZE need an index without NOOFFSETS and NOHL",
            ));
        }

        let mut names = self.selections().flat_map(|selection| selection.0);
        match names.find(|name| !schema.fields.iter().any(|field| is_named(field, name))) {
            Some(name) => Err(about("Property", name, "is not in schema")),
            None => Ok(()),
        }
    }

    /// Returns a field's text as the reply shows it. `matching` has the words to mark, in order.
    pub(super) fn apply(
        &self,
        field: &Field,
        text: &[u8],
        matching: &[&[u8]],
        budget: &Budget,
    ) -> Result<Vec<u8>, Error> {
        let mut words = Vec::new();
        for span in word_spans(text) {
            budget.reserve(size_of::<Word>())?;
            let word = normalize(&text[span.clone()]);
            let matches = matching.binary_search(&&word[..]).ok();
            words.push(Word { span, matches });
        }

        let mut writer = Writer {
            text,
            highlight: self
                .highlight
                .filter(|highlight| highlight.fields.contains(field)),
            joins_lines: false,
            budget,
            out: Vec::new(),
        };
        let Some(summary) = self
            .summary
            .filter(|summary| summary.fields.contains(field))
        else {
            writer.write(0..text.len(), &words)?;
            return Ok(writer.out);
        };

        writer.joins_lines = true;
        let fragments = summary.choose(&words);
        if fragments.is_empty() {
            let end = words.get(summary.words..).filter(|rest| !rest.is_empty());
            let end = end.map_or(text.len(), |_| words[summary.words - 1].span.end);
            writer.write(0..end, &[])?;
        }
        for fragment in fragments {
            let words = &words[fragment];
            writer.write(words[0].span.start..words[words.len() - 1].span.end, words)?;
            writer.out.extend_from_slice(summary.separator);
        }
        Ok(writer.out)
    }
}

impl Summary<'_> {
    /// Returns the ranges of words to show, in order. Those with the most distinct matches win.
    fn choose(&self, words: &[Word]) -> Vec<Range<usize>> {
        let mut groups: Vec<Range<usize>> = Vec::new();
        for at in (0..words.len()).filter(|&at| words[at].matches.is_some()) {
            match groups.last_mut() {
                Some(group) if at < group.start + self.words => group.end = at + 1,
                _ => groups.push(at..at + 1),
            }
        }

        groups.sort_by_cached_key(|group| {
            let matches = || words[group.clone()].iter().filter_map(|word| word.matches);
            Reverse((matches().collect::<BTreeSet<_>>().len(), matches().count()))
        });
        groups.truncate(self.fragments);
        groups.sort_by_key(|group| group.start);

        // Add context on both sides, as far as the neighbors allow.
        let mut previous_end = 0;
        for at in 0..groups.len() {
            let next_start = groups.get(at + 1).map_or(words.len(), |next| next.start);
            let group = &mut groups[at];
            let context = (self.words - group.len()) / 2;
            group.start = group.start.saturating_sub(context).max(previous_end);
            group.end = (group.end + context).min(next_start);
            previous_end = group.end;
        }
        groups
    }
}

struct Writer<'a> {
    text: &'a [u8],
    highlight: Option<Highlight<'a>>,
    /// Whether each run of white space becomes one space.
    joins_lines: bool,
    budget: &'a Budget,
    out: Vec<u8>,
}

impl Writer<'_> {
    /// Appends a part of the text, which contains `words`.
    fn write(&mut self, part: Range<usize>, words: &[Word]) -> Result<(), Error> {
        let mut copied = part.start;
        if let Some(Highlight { open, close, .. }) = self.highlight {
            let mut marked = words
                .iter()
                .filter(|word| word.matches.is_some())
                .peekable();
            while let Some(first) = marked.next() {
                // Pairs of CJK characters overlap, and get one mark together.
                let mut end = first.span.end;
                while let Some(next) = marked.next_if(|next| next.span.start < end) {
                    end = next.span.end;
                }

                self.budget.reserve(open.len() + close.len())?;
                self.copy(copied..first.span.start)?;
                self.out.extend_from_slice(open);
                self.copy(first.span.start..end)?;
                self.out.extend_from_slice(close);
                copied = end;
            }
        }
        self.copy(copied..part.end)
    }

    fn copy(&mut self, part: Range<usize>) -> Result<(), Error> {
        self.budget.reserve(part.len())?;
        let text = &self.text[part];
        if !self.joins_lines {
            self.out.extend_from_slice(text);
            return Ok(());
        }

        for run in
            text.chunk_by(|left, right| left.is_ascii_whitespace() == right.is_ascii_whitespace())
        {
            let is_space = run[0].is_ascii_whitespace();
            self.out
                .extend_from_slice(if is_space { b" " } else { run });
        }
        Ok(())
    }
}
