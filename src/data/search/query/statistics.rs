//! What the shards must exchange before they can score a document as one node would.
//!
//! Invariant: shards exchange whole numbers, so their sums are exactly the counts of one index that
//! holds all documents.

use std::collections::BTreeMap;

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::score::Scorer;
use super::terms::{Role, Terms, WORD_ROLES, postings, word};
use super::{Clause, Context, Kind, Options, Query, Scoring};
use crate::index::number_key;
use crate::shards::{Decoder, Encoder, PartKind};

/// Something that is counted.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    Documents,
    /// The words in a field, by its position in the schema.
    Tokens(usize),
    /// The documents that match a clause, by its position in [`Query::words`].
    Word(usize, Role),
    /// The documents that have a term in a field, which a pattern has matched.
    Expansion(usize, &'a [u8]),
}

impl Subject<'_> {
    /// A name that is the same on all shards, unlike the id of a term.
    fn key(self) -> u64 {
        let (kind, position, text): (u64, usize, &[u8]) = match self {
            Subject::Documents => (0, 0, b""),
            Subject::Tokens(field) => (1, field, b""),
            Subject::Expansion(field, term) => (2, field, term),
            Subject::Word(clause, role) => (3 + role as u64, clause, b""),
        };
        xxh3_64_with_seed(text, kind << 32 | position as u64)
    }
}

/// The counts on which the scores of one query depend.
#[derive(Clone, Default)]
pub(crate) struct Statistics(BTreeMap<u64, usize>);

impl Statistics {
    /// Counts in this shard's own documents.
    fn of(query: &Query, context: &Context<'_>) -> Result<Statistics, Error> {
        let mut statistics = Statistics::default();
        statistics.set(Subject::Documents, context.visible.len() as usize);

        for (field, text) in context.texts() {
            let mut tokens = text.token_count;
            for id in context.hidden {
                context.budget.spend(1)?;
                let passage = text.passages.get(id);
                tokens -= passage.map_or(0, |passage| passage.tokens.len());
            }
            statistics.set(Subject::Tokens(field), tokens);
        }

        for (clause, terms) in query.words().into_iter().enumerate() {
            for role in WORD_ROLES {
                let documents = terms.document_count(role, context)?;
                statistics.set(Subject::Word(clause, role), documents);
            }

            for (field, term) in terms.expansions() {
                let list = postings(context, field, term);
                let mut hidden = RoaringBitmap::new();
                list.collect(context.hidden, &mut hidden);

                context.budget.reserve(4 * size_of::<u64>())?;
                let subject = Subject::Expansion(field, word(context, field, term));
                statistics.set(subject, list.len() - hidden.len() as usize);
            }
        }
        Ok(statistics)
    }

    fn set(&mut self, subject: Subject<'_>, count: usize) {
        if count > 0 {
            self.0.insert(subject.key(), count);
        }
    }

    /// Returns `None` if no shard has counted any. A document may have arrived since.
    pub(super) fn get(&self, subject: Subject<'_>) -> Option<usize> {
        self.0.get(&subject.key()).copied()
    }

    pub(crate) fn encode(&self, encoder: &mut Encoder) {
        encoder.count(self.0.len());
        for (key, count) in &self.0 {
            encoder.number(*key);
            encoder.count(*count);
        }
    }

    /// Adds encoded counts to these.
    pub(crate) fn add(&mut self, decoder: &mut Decoder<'_>) -> Result<(), Error> {
        for _ in 0..decoder.count()? {
            let key = decoder.number()?;
            *self.0.entry(key).or_default() += decoder.count()?;
        }
        Ok(())
    }
}

/// Orders the matches of all shards by their KNN distance, if any, and then by insertion.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Arrival {
    distance: u64,
    pub(crate) sequence: u64,
}

impl Arrival {
    pub(crate) fn encode(self, encoder: &mut Encoder) {
        encoder.number(self.distance);
        encoder.number(self.sequence);
    }

    pub(crate) fn decode(decoder: &mut Decoder<'_>) -> Result<Arrival, Error> {
        Ok(Arrival {
            distance: decoder.number()?,
            sequence: decoder.number()?,
        })
    }
}

impl Query {
    /// Like [`Query::run`]. If the query `is_scored`, and its round lacks something that scores
    /// depend on, writes this shard's part of that instead, and returns `None`.
    pub(crate) fn run_or_report(
        &mut self,
        is_scored: bool,
        options: &Options<'_>,
        context: &Context<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<Option<RoaringBitmap>, Error> {
        let Some(round) = options.round.filter(|_| is_scored) else {
            return self.run(options, context).map(Some);
        };

        let needs_statistics = options.scorer.needs_statistics() && !self.words().is_empty();
        if needs_statistics && round.statistics.is_none() {
            let mut part = PartKind::Statistics.start();
            Statistics::of(self, context)?.encode(&mut part);
            out.bulk(&part.0);
            return Ok(None);
        }

        let matches = self.run(options, context)?;
        if options.scorer == Scorer::Bm25Normalized && round.highest_score.is_none() {
            out.bulk(&self.encode_scores(&matches, options, context)?.0);
            return Ok(None);
        }
        Ok(Some(matches))
    }

    /// Encodes the scores that can be the highest of all shards; see [`highest_score`].
    fn encode_scores(
        &self,
        matches: &RoaringBitmap,
        options: &Options<'_>,
        context: &Context<'_>,
    ) -> Result<Encoder, Error> {
        let scoring = Scoring::new(self, matches, options, context)?;
        let mut part = PartKind::Scores.start();
        part.count(self.neighbors_max());

        if self.nearest.is_none() {
            Arrival::default().encode(&mut part);
            part.float(scoring.highest_among(matches)?);
            return Ok(part);
        }

        for id in matches {
            self.arrival(id, context).encode(&mut part);
            part.float(scoring.score(id)?);
        }
        Ok(part)
    }

    pub(crate) fn arrival(&self, id: u32, context: &Context<'_>) -> Arrival {
        let distance = self.nearest.and_then(|at| self.vectors[at].distance(id));
        Arrival {
            distance: distance.map_or(0, number_key),
            sequence: context.index.documents.sequence(id),
        }
    }

    /// The clauses with words that add to a score, in an order that only the query's text decides.
    pub(super) fn words(&self) -> Vec<&Terms> {
        let mut words = Vec::new();
        let mut pending: Vec<&Clause> = vec![&self.root];
        while let Some(clause) = pending.pop() {
            match &clause.kind {
                Kind::Words(terms) => words.push(terms),
                _ => pending.extend(clause.children()),
            }
        }
        words
    }
}

/// The highest score in the parts of all shards. After KNN, only the nearest documents count.
pub(crate) fn highest_score(parts: Args<'_>) -> Result<f64, Error> {
    let mut scores = Vec::new();
    let mut neighbors_max = usize::MAX;
    for part in parts {
        let mut part = Decoder(part);
        neighbors_max = part.count()?;
        while !part.is_empty() {
            scores.push((Arrival::decode(&mut part)?, part.float()?));
        }
    }

    scores.sort_by_key(|(arrival, _)| *arrival);
    let nearest = scores.into_iter().take(neighbors_max);
    Ok(nearest.fold(0.0, |highest, (_, score)| score.max(highest)))
}
