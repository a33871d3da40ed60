//! KNN and VECTOR_RANGE clauses.

use pontoon_module::Error;
use pontoon_vector::{Filter, Goal, Metric, Neighbor, Progress};
use roaring::RoaringBitmap;

use super::parser::Parser;
use super::{Context, Kind, Query};
use crate::arguments::{self, about};
use crate::host::TIMED_OUT;
use crate::index::Store;
use crate::language::unescape;
use crate::limits::{self, FIELDS_MAX, NEIGHBORS_MAX};
use crate::schema::FieldType;

#[derive(Clone, Copy)]
pub(crate) enum Extent {
    Nearest(usize),
    Radius(f32),
}

/// A vector search that a command describes with arguments instead of in a query.
pub(crate) struct VectorRequest<'a> {
    pub(crate) field: &'a [u8],
    pub(crate) blob: &'a [u8],
    pub(crate) extent: Extent,
    pub(crate) options: Vec<(String, &'a [u8])>,
}

impl VectorRequest<'_> {
    pub(crate) fn nearest(count: usize) -> Self {
        VectorRequest {
            field: b"",
            blob: b"",
            extent: Extent::Nearest(count),
            options: Vec::new(),
        }
    }
}

impl Extent {
    /// The most results that a search can have.
    pub(crate) fn neighbors_max(self) -> usize {
        match self {
            Extent::Nearest(count) => count,
            Extent::Radius(_) => usize::MAX,
        }
    }
}

pub(super) struct VectorSearch {
    /// The property under which results have their distance.
    pub(super) name: Option<Vec<u8>>,
    field: usize,
    vector: Vec<f32>,
    extent: Extent,
    ef_runtime: usize,
    epsilon: f64,
    /// The results, in the order of their ids.
    neighbors: Vec<Neighbor>,
}

/// A vector search, finished or not, that the next call of its query need not repeat.
pub struct Checkpoint {
    filter: Option<Candidates>,
    progress: Progress,
}

impl Checkpoint {
    pub fn bytes(&self) -> usize {
        let filter = self.filter.as_ref();
        filter.map_or(0, |filter| filter.0.serialized_size()) + self.progress.bytes()
    }
}

#[derive(PartialEq)]
pub(super) struct Candidates(RoaringBitmap);

impl Filter for Candidates {
    fn count(&self) -> usize {
        self.0.len() as usize
    }

    fn contains(&self, document: u32) -> bool {
        self.0.contains(document)
    }

    fn documents_from(&self, first: u32) -> Box<dyn Iterator<Item = u32> + '_> {
        Box::new(self.0.range(first..))
    }
}

impl VectorSearch {
    fn new(
        field: usize,
        blob: &[u8],
        extent: Extent,
        context: &Context<'_>,
    ) -> Result<Self, Error> {
        let definition = &context.index.schema.fields[field];
        let Some(options) = &definition.vector else {
            return Err(about("Field", &definition.name, "is not a VECTOR field"));
        };

        context
            .budget
            .reserve(options.dimensions * size_of::<f32>())?;
        Ok(VectorSearch {
            name: matches!(extent, Extent::Nearest(_))
                .then(|| [b"__", &definition.name[..], b"_score"].concat()),
            field,
            vector: options.decode(blob)?,
            extent,
            ef_runtime: options.ef_runtime,
            epsilon: options.epsilon,
            neighbors: Vec::new(),
        })
    }

    /// Describes a KNN search, for FT.EXPLAIN.
    pub(super) fn describe(&self, context: &Context<'_>) -> String {
        let field = Error::excerpt(&context.index.schema.fields[self.field].name);
        let name = Error::excerpt(self.name.as_deref().unwrap_or_default());
        let extent = match self.extent {
            Extent::Nearest(count) => format!("K={count}"),
            Extent::Radius(radius) => format!("RADIUS={radius}"),
        };
        format!("{extent} @{field} EF_RUNTIME={} AS {name}", self.ef_runtime)
    }

    pub(super) fn set_option(&mut self, option: &str, value: &[u8]) -> Result<(), Error> {
        match (option, self.extent) {
            ("AS" | "YIELD_DISTANCE_AS", _) => self.name = Some(unescape(value)),
            ("EF_RUNTIME", Extent::Nearest(_)) => {
                self.ef_runtime = arguments::integer(option, value, 1..=NEIGHBORS_MAX)?
            }
            ("EPSILON", Extent::Radius(_)) => {
                self.epsilon = arguments::number(option, value, f64::INFINITY)?
            }
            _ => {
                return Err(arguments::unsupported(&format!(
                    "in this vector query, {option}"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn distance(&self, id: u32) -> Option<f64> {
        let found = self
            .neighbors
            .binary_search_by_key(&id, |neighbor| neighbor.document)
            .ok()?;
        Some(f64::from(self.neighbors[found].distance))
    }

    /// Whether any document, or its vector's field, has expired.
    pub(super) fn has_expired_candidates(&self, context: &Context<'_>) -> bool {
        let index = context.index;
        [&index.documents.expiry, &index.fields[self.field].expiry]
            .iter()
            .any(|times| times.order.range(0..=context.now_ms).next().is_some())
    }

    pub(super) fn run(
        &mut self,
        within: RoaringBitmap,
        context: &Context<'_>,
    ) -> Result<RoaringBitmap, Error> {
        let candidates = Candidates(context.with_live_field(self.field, within)?);
        let is_filtered = candidates.count() < context.index.documents.len();
        self.search(is_filtered.then_some(candidates), context)
    }

    pub(super) fn search(
        &mut self,
        filter: Option<Candidates>,
        context: &Context<'_>,
    ) -> Result<RoaringBitmap, Error> {
        let Store::Vectors { vectors, .. } = &context.index.fields[self.field].store else {
            return Ok(RoaringBitmap::new());
        };

        let query = pontoon_vector::Query {
            vector: &self.vector,
            filter: filter.as_ref().map(|filter| filter as &dyn Filter),
            must_stop: &|| context.budget.check_time().is_err(),
        };
        let goal = match self.extent {
            Extent::Nearest(k) => Goal::Nearest {
                k,
                ef: self.ef_runtime,
            },
            Extent::Radius(radius) => Goal::Within {
                radius,
                epsilon: self.epsilon as f32,
            },
        };

        // Documents may have changed or expired while the query waited for a thread.
        let mut progress = match context.host.take_checkpoint() {
            Some(saved) if saved.filter == filter => saved.progress,
            _ => Progress::default(),
        };
        let neighbors = vectors.search(&query, goal, &mut progress);
        context
            .host
            .save_checkpoint(Checkpoint { filter, progress });

        self.neighbors = neighbors.map_err(|_| TIMED_OUT)?;
        context.budget.reserve(size_of_val(&self.neighbors[..]))?;
        self.neighbors
            .sort_unstable_by_key(|neighbor| neighbor.document);
        Ok(self
            .neighbors
            .iter()
            .map(|neighbor| neighbor.document)
            .collect())
    }
}

impl Query {
    /// The most matches that this query's KNN search leaves, if it has one.
    pub(crate) fn neighbors_max(&self) -> usize {
        let search = self.nearest.map(|search| &self.vectors[search]);
        search.map_or(usize::MAX, |search| search.extent.neighbors_max())
    }

    /// Makes a vector search run on the matches of this query. Returns the search's position.
    pub(crate) fn add_vector_search(
        &mut self,
        request: &VectorRequest<'_>,
        context: &Context<'_>,
    ) -> Result<usize, Error> {
        let field = context.index.schema.find(request.field);
        let field = field.ok_or_else(|| about("Unknown field", request.field, "after VSIM"))?;
        context.require(field)?;

        let mut search = VectorSearch::new(field, request.blob, request.extent, context)?;
        for (option, value) in &request.options {
            search.set_option(option, value)?;
        }
        self.vectors.push(search);
        Ok(*self.nearest.insert(self.vectors.len() - 1))
    }

    /// Maps a result's distance to a score that is 1 for an equal vector, and falls toward 0.
    pub(crate) fn similarity(&self, search: usize, id: u32, context: &Context<'_>) -> f64 {
        let search = &self.vectors[search];
        let distance = search.distance(id).unwrap_or(f64::INFINITY);
        match &context.index.schema.fields[search.field].vector {
            Some(options) if options.metric == Metric::L2 => 1.0 / (1.0 + distance),
            _ => 1.0 - distance / 2.0,
        }
    }
}

impl Parser<'_> {
    /// Parses what follows `=>[`, and returns the position of the search.
    pub(super) fn nearest(&mut self) -> Result<usize, Error> {
        self.require_dialect_2("vector queries")?;
        self.scanner.expect("KNN")?;
        let count = arguments::integer("KNN", self.argument()?, 0..=NEIGHBORS_MAX)?;
        self.scanner.expect("@")?;
        let field = self.field_name()?;
        let search = self.add_vector_search(field, Extent::Nearest(count))?;

        while !self.scanner.accept("]") {
            let option = arguments::keyword(self.scanner.word()?);
            let value = self.argument()?;
            self.vectors[search].set_option(&option, value)?;
        }
        if self.scanner.accept_pair("=>", "{") {
            while let Some((option, value)) = self.attribute()? {
                self.vectors[search].set_option(&option, value)?;
            }
        }
        Ok(search)
    }

    /// Parses what follows `@field:[VECTOR_RANGE`.
    pub(super) fn vector_range(&mut self, field: Option<usize>) -> Result<Kind, Error> {
        self.require_dialect_2("vector queries")?;
        let radius = arguments::number("VECTOR_RANGE", self.argument()?, f64::INFINITY)?;
        let search = self.add_vector_search(field, Extent::Radius(radius as f32))?;
        self.scanner.expect("]")?;
        Ok(Kind::Vector(search))
    }

    fn add_vector_search(&mut self, field: Option<usize>, extent: Extent) -> Result<usize, Error> {
        let number = self
            .typed(field, FieldType::Vector)?
            .expect("dialect 2 refuses other fields");

        self.scanner.peek();
        let blob = self
            .parameter()?
            .ok_or_else(|| self.scanner.error("a parameter with the vector"))?;
        self.vectors
            .push(VectorSearch::new(number, blob, extent, self.context)?);
        limits::check(
            self.vectors.len(),
            FIELDS_MAX,
            "vector clauses in the query",
        )?;
        Ok(self.vectors.len() - 1)
    }

    pub(super) fn check_distance_names(&self) -> Result<(), Error> {
        let mut seen = Vec::new();
        for name in self
            .vectors
            .iter()
            .filter_map(|search| search.name.as_deref())
        {
            limits::check(name.len(), limits::NAME_LEN_MAX, "bytes in a name")?;
            if self.context.index.schema.find(name).is_some() {
                return Err(about("Property", name, "already exists in schema"));
            }
            if seen.contains(&name) {
                return Err(about("Property", name, "specified more than once"));
            }
            seen.push(name);
        }
        Ok(())
    }
}
