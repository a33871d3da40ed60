//! Finds the documents that match a query.
//!
//! The parser builds a tree of clauses that refer to the terms of one index. Evaluation passes a
//! set of candidates down the tree, to the most selective clause first, so later clauses examine
//! only what remains. Each clause keeps its matches, for scoring and for proximity checks.

mod attributes;
mod context;
mod evaluate;
mod explain;
mod filters;
mod options;
mod parser;
mod pattern;
mod proximity;
mod score;
mod statistics;
mod terms;
mod vector;
mod words;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use pontoon_module::Error;
use roaring::RoaringBitmap;

pub(crate) use context::Context;
pub(crate) use options::{Options, Parameters};
pub(crate) use score::Scoring;
pub(crate) use statistics::{Arrival, Statistics, highest_score};
pub use vector::Checkpoint;
pub(crate) use vector::{Extent, VectorRequest};

use crate::arguments::about;
use crate::geo::Circle;
use crate::property::{Property, Reader};
use crate::schema::Schema;
use crate::shards::Round;
use crate::value::Value;
use parser::Parser;
use proximity::Proximity;
use terms::Terms;
use vector::VectorSearch;

enum Kind {
    All,
    Nothing,
    Words(Terms),
    Tags(Terms),
    /// Keys of a NUMERIC or GEO field.
    Range {
        field: usize,
        cover: Vec<RangeInclusive<u64>>,
        circle: Option<Circle>,
    },
    Missing(usize),
    /// A VECTOR_RANGE clause, by its position among the query's vector searches.
    Vector(usize),
    And(Vec<Clause>, Proximity),
    Or(Vec<Clause>),
    Not(Box<Clause>),
    Optional(Box<Clause>),
}

struct Clause {
    kind: Kind,
    weight: Option<f64>,
    /// The clause's text, only for FT.EXPLAIN.
    label: Option<Box<str>>,
    /// The candidates that matched, after evaluation.
    matches: RoaringBitmap,
}

impl From<Kind> for Clause {
    fn from(kind: Kind) -> Clause {
        Clause {
            kind,
            weight: None,
            label: None,
            matches: RoaringBitmap::new(),
        }
    }
}

impl Clause {
    /// The children that can contribute words to a match, which excludes a negated one.
    fn children(&self) -> &[Clause] {
        match &self.kind {
            Kind::And(children, _) | Kind::Or(children) => children,
            Kind::Optional(child) => std::slice::from_ref(child),
            _ => &[],
        }
    }

    /// Adds the words of a document that this clause matched.
    fn collect_words<'a>(
        &self,
        id: u32,
        context: &Context<'a>,
        words: &mut Vec<&'a [u8]>,
    ) -> Result<(), Error> {
        context.budget.spend(1)?;
        match &self.kind {
            _ if !self.matches.contains(id) => Ok(()),
            Kind::Words(terms) => terms.each_hit(id, context, |field, _, tokens| {
                words.push(terms::word(context, field, tokens[0].term));
                context.budget.reserve(size_of::<&[u8]>())
            }),
            _ => {
                let mut children = self.children().iter();
                children.try_for_each(|child| child.collect_words(id, context, words))
            }
        }
    }
}

pub(crate) struct Query {
    root: Clause,
    vectors: Vec<VectorSearch>,
    /// The position in `vectors` of the KNN search, which runs on the matches of `root`.
    pub(crate) nearest: Option<usize>,
    /// The names and values of FT.HYBRID's scores.
    scores: Vec<(Vec<u8>, BTreeMap<u32, f64>)>,
}

impl Query {
    pub(crate) fn parse(
        text: &[u8],
        options: &Options<'_>,
        context: &Context<'_>,
    ) -> Result<Query, Error> {
        Parser::new(text, options, context)?.query()
    }

    /// Returns the matching documents that have not expired.
    pub(crate) fn run(
        &mut self,
        options: &Options<'_>,
        context: &Context<'_>,
    ) -> Result<RoaringBitmap, Error> {
        // The keys of a round are a page of the matches, so they already satisfy INKEYS.
        let in_keys = options.round.and_then(Round::keys).or(options.in_keys);

        // The most common KNN query needs no copies of the set of all documents.
        if let (Some(search), Kind::All, None) = (self.nearest, &self.root.kind, in_keys)
            && context.hidden.is_empty()
            && !self.vectors[search].has_expired_candidates(context)
        {
            self.root.matches = self.vectors[search].search(None, context)?;
            return Ok(self.root.matches.clone());
        }

        let documents = &context.index.documents;
        let mut listed = RoaringBitmap::new();
        for key in in_keys.unwrap_or_default() {
            context.budget.spend_bytes(key.len())?;
            listed.extend(
                documents
                    .find(key)
                    .filter(|id| !context.hidden.contains(*id)),
            );
        }

        let candidates = if in_keys.is_some() {
            &listed
        } else {
            context.visible
        };
        self.root.evaluate(candidates, &mut self.vectors, context)?;
        let matches = context.without_expired(&documents.expiry, self.root.matches.clone())?;
        match self.nearest {
            Some(search) => self.vectors[search].run(matches, context),
            None => Ok(matches),
        }
    }

    /// The distances that the query adds to its results, with their names.
    pub(crate) fn distances(&self) -> impl Iterator<Item = (&[u8], Property)> {
        let searches = self.vectors.iter().enumerate();
        searches.filter_map(|(number, search)| {
            Some((search.name.as_deref()?, Property::Distance(number)))
        })
    }

    pub(crate) fn distance(&self, search: usize, id: u32) -> Value {
        self.vectors[search]
            .distance(id)
            .map_or(Value::Missing, Value::Number)
    }

    pub(crate) fn has_vectors(&self) -> bool {
        !self.vectors.is_empty()
    }

    /// The words by which a document matched, in order and without repetitions.
    pub(crate) fn matching_words<'a>(
        &self,
        id: u32,
        context: &Context<'a>,
    ) -> Result<Vec<&'a [u8]>, Error> {
        let mut words = Vec::new();
        self.root.collect_words(id, context, &mut words)?;
        words.sort_unstable();
        words.dedup();
        Ok(words)
    }

    /// Makes scores available as a property, if they have a name.
    pub(crate) fn add_scores(
        &mut self,
        name: Option<&[u8]>,
        scores: BTreeMap<u32, f64>,
        context: &Context<'_>,
    ) -> Result<(), Error> {
        let Some(name) = name else {
            return Ok(());
        };
        if context.index.schema.find(name).is_some()
            || self.scores.iter().any(|(other, _)| other == name)
        {
            return Err(about("The name of the score", name, "is already in use"));
        }

        self.scores.push((name.to_vec(), scores));
        Ok(())
    }

    pub(crate) fn resolve(&self, schema: &Schema, name: &[u8]) -> Result<Property, Error> {
        if let Some(number) = self.scores.iter().position(|(other, _)| other == name) {
            return Ok(Property::Score(number));
        }
        match self.distances().find(|(other, _)| *other == name) {
            Some((_, property)) => Ok(property),
            None => Property::resolve(schema, name),
        }
    }

    /// A property of a match for computing and sorting. It comes from the index if possible.
    pub(crate) fn value(
        &self,
        property: &Property,
        id: u32,
        context: &Context<'_>,
    ) -> Result<Value, Error> {
        let indexed = match *property {
            Property::Distance(search) => Some(self.distance(search, id)),
            Property::Score(number) => {
                let score = self.scores[number].1.get(&id);
                Some(score.map_or(Value::Missing, |&score| Value::Number(score)))
            }
            Property::Key => Some(Value::text(context.index.documents.key(id))),
            Property::Field(field) => context.indexed_value(field, id),
            _ => None,
        };
        indexed.map_or_else(
            || context.read(id, |reader: &Reader<'_>| reader.typed(property)),
            Ok,
        )
    }
}
