//! The relevance of a match.
//!
//! Frequencies and lengths count each word with the weight of its field. A clause without words,
//! such as a tag, only filters, unless it is optional or has a weight: then it adds its weight.

use pontoon_module::Error;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::proximity::{positions, shortest_span};
use super::statistics::{Statistics, Subject};
use super::terms::{Role, Terms, WORD_ROLES, postings, word};
use super::{Clause, Context, Kind, Options, Query};
use crate::arguments;

/// BM25's k1, in the single precision that Redis's scores show.
const SATURATION: f64 = 1.2_f32 as f64;
/// BM25's b.
const LENGTH_INFLUENCE: f64 = 0.75;
/// BM25STD.TANH divides a score by this before it takes the hyperbolic tangent.
const TANH_STRETCH: f64 = 4.0;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Scorer {
    #[default]
    Bm25,
    Bm25Normalized,
    Bm25Tanh,
    LegacyBm25,
    TfIdf,
    TfIdfByLength,
    DisMax,
    DocumentScore,
    Hamming,
}

impl Scorer {
    /// Whether the score of a word depends on other documents.
    pub(super) fn needs_statistics(self) -> bool {
        !matches!(
            self,
            Scorer::DisMax | Scorer::DocumentScore | Scorer::Hamming
        )
    }

    pub(super) fn parse(name: &[u8]) -> Result<Scorer, Error> {
        let scorers = [
            ("BM25STD", Scorer::Bm25),
            ("BM25STD.NORM", Scorer::Bm25Normalized),
            ("BM25STD.TANH", Scorer::Bm25Tanh),
            ("BM25", Scorer::LegacyBm25),
            ("TFIDF", Scorer::TfIdf),
            ("TFIDF.DOCNORM", Scorer::TfIdfByLength),
            ("DISMAX", Scorer::DisMax),
            ("DOCSCORE", Scorer::DocumentScore),
            ("HAMMING", Scorer::Hamming),
        ];
        Ok(arguments::choice("SCORER", name, &scorers)?.1)
    }
}

/// The statistics of one document.
struct Profile {
    id: u32,
    length: f64,
    top_frequency: f64,
}

pub(crate) struct Scoring<'a> {
    root: &'a Clause,
    scorer: Scorer,
    payload: &'a [u8],
    context: &'a Context<'a>,
    /// The counts of all shards, which replace those of this index.
    statistics: Option<&'a Statistics>,
    documents: f64,
    average_length: f64,
    /// The highest score, by which BM25STD.NORM divides.
    highest: f64,
}

fn ratio(dividend: f64, divisor: f64) -> f64 {
    if divisor > 0.0 {
        dividend / divisor
    } else {
        dividend
    }
}

fn affects_rank(clause: &Clause) -> bool {
    matches!(clause.kind, Kind::Words(_) | Kind::Optional(_))
        || clause.weight.is_some()
        || clause.children().iter().any(affects_rank)
}

impl<'a> Scoring<'a> {
    pub(crate) fn new(
        query: &'a Query,
        matches: &RoaringBitmap,
        options: &Options<'a>,
        context: &'a Context<'a>,
    ) -> Result<Scoring<'a>, Error> {
        let index = context.index;
        let statistics = options.round.and_then(|round| round.statistics.as_ref());
        let count = |subject| statistics.and_then(|statistics| statistics.get(subject));

        if statistics.is_some() {
            for (clause, terms) in query.words().into_iter().enumerate() {
                for role in WORD_ROLES {
                    let documents = count(Subject::Word(clause, role));
                    terms.set_document_count(role, documents.unwrap_or(0));
                }
            }
        }

        let documents = count(Subject::Documents).unwrap_or(index.documents.len()) as f64;
        let lengths = context.texts().map(|(field, text)| {
            let tokens = match statistics {
                Some(_) => count(Subject::Tokens(field)).unwrap_or(0),
                None => text.token_count,
            };
            tokens as f64 * index.schema.fields[field].weight
        });
        let mut scoring = Scoring {
            root: &query.root,
            scorer: options.scorer,
            payload: options.payload,
            context,
            statistics,
            documents,
            average_length: ratio(lengths.sum(), documents),
            highest: 1.0,
        };

        if scoring.scorer == Scorer::Bm25Normalized {
            scoring.highest = match options.round {
                Some(round) => round.highest_score.unwrap_or(1.0),
                None => scoring.highest_among(matches)?,
            };
        }
        Ok(scoring)
    }

    pub(super) fn highest_among(&self, matches: &RoaringBitmap) -> Result<f64, Error> {
        matches.iter().try_fold(0.0, |highest, id| {
            self.score(id).map(|score| score.max(highest))
        })
    }

    /// Whether all matches certainly have the same score.
    pub(crate) fn is_uniform(&self) -> bool {
        self.scorer == Scorer::Bm25
            && self.context.index.schema.score_field.is_none()
            && !affects_rank(self.root)
    }

    pub(crate) fn score(&self, id: u32) -> Result<f64, Error> {
        let index = self.context.index;
        self.context.budget.spend(index.fields.len())?;
        let mut profile = Profile {
            id,
            length: 0.0,
            top_frequency: 0.0,
        };
        for (field, text) in self.context.texts() {
            if let Some(passage) = text.passages.get(id) {
                let weight = index.schema.fields[field].weight;
                profile.length += weight * passage.tokens.len() as f64;
                profile.top_frequency = profile
                    .top_frequency
                    .max(weight * f64::from(passage.top_frequency));
            }
        }

        let relevance = self.clause(self.root, &profile, matches!(self.root.kind, Kind::All))?;
        let document_score = index.documents.score(id).unwrap_or(index.schema.score);
        let score = relevance * document_score;
        let score = match self.scorer {
            Scorer::Bm25 | Scorer::Bm25Normalized => ratio(score, self.highest),
            Scorer::Bm25Tanh => (score / TANH_STRETCH).tanh(),
            Scorer::LegacyBm25 => ratio(score, self.spread(id)?),
            Scorer::TfIdf => ratio(ratio(score, profile.top_frequency), self.spread(id)?),
            Scorer::TfIdfByLength => ratio(ratio(score, profile.length), self.spread(id)?),
            Scorer::DisMax => relevance,
            Scorer::DocumentScore => document_score,
            Scorer::Hamming => self.hamming(id)?,
        };
        // Nested weights can overflow, and then be multiplied by zero.
        Ok(if score.is_nan() { 0.0 } else { score })
    }

    fn clause(
        &self,
        clause: &Clause,
        profile: &Profile,
        counts_filters: bool,
    ) -> Result<f64, Error> {
        self.context.budget.spend(1)?;
        if !clause.matches.contains(profile.id) {
            return Ok(0.0);
        }

        let counts_filters =
            counts_filters || clause.weight.is_some() || matches!(clause.kind, Kind::Optional(_));
        let mut score = match &clause.kind {
            Kind::Words(terms) => self.terms(terms, profile)?,
            _ => f64::from(counts_filters && clause.children().is_empty()),
        };
        for child in clause.children() {
            let part = self.clause(child, profile, counts_filters)?;
            score = if matches!(clause.kind, Kind::Or(_)) {
                self.combine_alternatives(score, part)
            } else {
                score + part
            };
        }
        Ok(score * clause.weight.unwrap_or(1.0))
    }

    /// Combines the scores of two alternatives.
    fn combine_alternatives(&self, left: f64, right: f64) -> f64 {
        if self.scorer == Scorer::DisMax {
            left.max(right)
        } else {
            left + right
        }
    }

    fn terms(&self, terms: &Terms, profile: &Profile) -> Result<f64, Error> {
        let mut expansions = SmallVec::<f64, 8>::new();
        let mut frequencies = [0.0; WORD_ROLES.len()];
        terms.each_hit(profile.id, self.context, |field, role, tokens| {
            let frequency = tokens.len() as f64 * self.context.index.schema.fields[field].weight;
            if role == Role::Expansion {
                let documents = self.documents_with(field, tokens[0].term);
                expansions.push(self.term(frequency, documents, profile));
            } else {
                frequencies[role as usize] += frequency;
            }
            Ok(())
        })?;

        // Terms come in the order of their ids, which differs between nodes. It must not affect the
        // rounding, or equal documents would not tie.
        expansions.sort_unstable_by(f64::total_cmp);
        let combine = |score, part: &f64| self.combine_alternatives(score, *part);
        let mut score = expansions.iter().fold(0.0, combine);

        for (role, frequency) in WORD_ROLES.into_iter().zip(frequencies) {
            if frequency > 0.0 {
                let documents = terms.document_count(role, self.context)?;
                score = self.combine_alternatives(score, self.term(frequency, documents, profile));
            }
        }
        Ok(score)
    }

    /// The number of documents that have a term in a field.
    fn documents_with(&self, field: usize, term: u32) -> usize {
        let of_all_shards = self.statistics.and_then(|statistics| {
            statistics.get(Subject::Expansion(field, word(self.context, field, term)))
        });
        of_all_shards.unwrap_or_else(|| postings(self.context, field, term).len())
    }

    /// The score of a term that occurs in `documents` documents.
    fn term(&self, frequency: f64, documents: usize, profile: &Profile) -> f64 {
        let total = self.documents;
        let documents = documents as f64;
        let coarse_rarity = || (1.0 + (total + 1.0) / documents).log2().floor();

        match self.scorer {
            Scorer::Bm25 | Scorer::Bm25Normalized | Scorer::Bm25Tanh => {
                let rarity = ((total - documents + 0.5) / (documents + 0.5)).ln_1p();
                let length = 1.0 - LENGTH_INFLUENCE
                    + LENGTH_INFLUENCE * ratio(profile.length, self.average_length);
                rarity * frequency * (SATURATION + 1.0) / (frequency + SATURATION * length)
            }
            Scorer::LegacyBm25 => {
                coarse_rarity() * frequency
                    / (frequency + SATURATION * (1.0 + self.average_length) / 2.0)
            }
            Scorer::TfIdf | Scorer::TfIdfByLength => coarse_rarity() * frequency,
            Scorer::DisMax | Scorer::DocumentScore | Scorer::Hamming => frequency,
        }
    }

    /// How far apart the query's words are in a document, which the older scorers penalize.
    fn spread(&self, id: u32) -> Result<f64, Error> {
        let mut squares = 0.0;
        for pair in positions(self.root.children(), id, self.context)?.windows(2) {
            squares += (shortest_span(pair, false, self.context)?.unwrap_or(0) as f64).powi(2);
        }
        Ok(squares.sqrt().floor())
    }

    fn hamming(&self, id: u32) -> Result<f64, Error> {
        let payload = self.context.payload(id)?;
        let Some(payload) = payload
            .as_text()
            .filter(|payload| payload.len() == self.payload.len())
        else {
            return Ok(0.0);
        };

        let differences = payload
            .iter()
            .zip(self.payload)
            .map(|(left, right)| f64::from((left ^ right).count_ones()));
        Ok(1.0 / (1.0 + differences.sum::<f64>()))
    }
}
