//! Finds the documents that match a query.
//!
//! The parser builds a tree of clauses that refer to the terms of one index. Evaluation passes a
//! set of candidates down the tree, to the most selective clause first, so later clauses examine
//! only what remains. Each clause keeps its matches, for scoring and for proximity checks.

mod attributes;
mod context;
mod evaluate;
mod filters;
mod options;
mod parser;
mod pattern;
mod proximity;
mod score;
mod terms;
mod vector;
mod words;

use std::ops::RangeInclusive;

use pontoon_module::Error;
use roaring::RoaringBitmap;

pub(crate) use context::Context;
pub(crate) use options::{Options, Parameters};
pub(crate) use score::Scoring;

use crate::geo::Circle;
use crate::property::{Property, Reader};
use crate::schema::Schema;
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
    /// The candidates that matched, after evaluation.
    matches: RoaringBitmap,
}

impl From<Kind> for Clause {
    fn from(kind: Kind) -> Clause {
        Clause {
            kind,
            weight: None,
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
}

pub(crate) struct Query {
    root: Clause,
    vectors: Vec<VectorSearch>,
    /// The position in `vectors` of the KNN search, which runs on the matches of `root`.
    pub(crate) nearest: Option<usize>,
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
        let documents = &context.index.documents;
        let mut listed = RoaringBitmap::new();
        for key in options.in_keys.unwrap_or_default() {
            context.budget.spend_bytes(key.len())?;
            listed.extend(documents.find(key));
        }

        let candidates = if options.in_keys.is_some() {
            &listed
        } else {
            &documents.all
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

    pub(crate) fn resolve(&self, schema: &Schema, name: &[u8]) -> Result<Property, Error> {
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
