//! The fields of a schema and their options.

use pontoon_module::Error;
use pontoon_vector::{ElementType, GraphOptions, Metric};

use super::Location;
use crate::arguments::{self, Arguments, choice};
use crate::limits::{
    self, DIMENSIONS_MAX, EF_CONSTRUCTION_MAX, FIELDS_MAX, GRAPH_DEGREE_MAX, NEIGHBORS_MAX,
    WEIGHT_MAX,
};

const FIELD_TYPES: [(&str, FieldType); 5] = [
    ("TEXT", FieldType::Text),
    ("TAG", FieldType::Tag),
    ("NUMERIC", FieldType::Numeric),
    ("GEO", FieldType::Geo),
    ("VECTOR", FieldType::Vector),
];
const ELEMENT_TYPES: [(&str, ElementType); 6] = [
    ("FLOAT32", ElementType::Float32),
    ("FLOAT64", ElementType::Float64),
    ("FLOAT16", ElementType::Float16),
    ("BFLOAT16", ElementType::BFloat16),
    ("INT8", ElementType::Int8),
    ("UINT8", ElementType::Uint8),
];
const METRICS: [(&str, Metric); 3] = [
    ("L2", Metric::L2),
    ("IP", Metric::InnerProduct),
    ("COSINE", Metric::Cosine),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldType {
    Text,
    Tag,
    Numeric,
    Geo,
    Vector,
}

impl FieldType {
    pub(crate) fn name(self) -> &'static str {
        FIELD_TYPES[self as usize].0
    }
}

#[derive(Default)]
pub(crate) struct Flags {
    pub(crate) case_sensitive: bool,
    pub(crate) sortable: bool,
    /// UNF: a sortable field is sorted without conversion to lower case.
    pub(crate) unnormalized: bool,
    pub(crate) no_stem: bool,
    pub(crate) no_index: bool,
    /// Suffix queries have the same results and cost with and without this flag.
    pub(crate) suffix_trie: bool,
    pub(crate) index_empty: bool,
    pub(crate) index_missing: bool,
}

pub(crate) struct Field {
    /// The name that queries use.
    pub(crate) name: Vec<u8>,
    pub(crate) location: Location,
    pub(crate) field_type: FieldType,
    pub(crate) flags: Flags,
    pub(crate) weight: f64,
    pub(crate) separator: Option<u8>,
    pub(crate) vector: Option<VectorOptions>,
    /// The number of arguments that followed the identifier.
    pub(super) argument_count: usize,
}

impl Field {
    pub(super) fn parse_all(mut args: Arguments<'_>, on_json: bool) -> Result<Vec<Field>, Error> {
        let mut fields: Vec<Field> = Vec::new();
        while let Some(identifier) = args.next() {
            let field = Field::parse(identifier, &mut args, on_json)?;
            if fields.iter().any(|other| other.name == field.name) {
                let name = Error::excerpt(&field.name);
                return Err(Error::text(format!("Duplicate field in schema - {name}")));
            }
            fields.push(field);
            limits::check(fields.len(), FIELDS_MAX, "fields in the schema")?;
        }

        if fields.is_empty() {
            return Err(Error::new("Fields arguments are missing"));
        }
        Ok(fields)
    }

    fn parse(identifier: &[u8], args: &mut Arguments<'_>, on_json: bool) -> Result<Field, Error> {
        let remaining = args.0.len();
        let name = args.alias()?.unwrap_or(identifier);
        let type_name = args
            .next()
            .ok_or_else(|| arguments::about("Field", name, "does not have a type"))?;
        let subject = format!("for field `{}`, the type", Error::excerpt(name));
        let (_, field_type) = choice(&subject, type_name, &FIELD_TYPES)?;

        let mut field = Field {
            name: name.to_vec(),
            location: Location::parse(identifier, on_json)?,
            field_type,
            flags: Flags::default(),
            weight: 1.0,
            separator: (!on_json).then_some(b','),
            vector: (field_type == FieldType::Vector)
                .then(|| VectorOptions::parse(args))
                .transpose()?,
            argument_count: 0,
        };
        while field.parse_option(args)? {}
        field.argument_count = remaining - args.0.len();
        Ok(field)
    }

    /// Reads one option. Returns false if the next argument starts another field.
    fn parse_option(&mut self, args: &mut Arguments<'_>) -> Result<bool, Error> {
        use FieldType::{Geo, Numeric, Tag, Text};

        let mut rest = Arguments(args.0);
        let option = &*rest.keyword().unwrap_or_default();
        // An option with a value can be told from a field of the same name, as in `weight NUMERIC`.
        let is_field = rest.accept("AS") || FIELD_TYPES.iter().any(|(name, _)| rest.accept(name));
        let mut rest = Arguments(args.0.get(1..).unwrap_or_default());

        match (option, self.field_type) {
            ("WEIGHT" | "SEPARATOR" | "PHONETIC", _) if is_field => return Ok(false),
            ("WEIGHT", Text) => self.weight = rest.number(option, WEIGHT_MAX)?,
            ("SEPARATOR", Tag) => match rest.value(option)? {
                &[separator] => self.separator = Some(separator),
                other => return Err(arguments::invalid(option, other, "a single character")),
            },
            ("PHONETIC", Text) => return Err(arguments::unsupported(option)),
            ("NOSTEM", Text) => self.flags.no_stem = true,
            ("CASESENSITIVE", Tag) => self.flags.case_sensitive = true,
            ("WITHSUFFIXTRIE", Text | Tag) => self.flags.suffix_trie = true,
            ("INDEXEMPTY", Text | Tag) => self.flags.index_empty = true,
            ("SORTABLE", Text | Tag | Numeric | Geo) => self.flags.sortable = true,
            ("UNF", Text | Tag | Numeric | Geo) => self.flags.unnormalized = true,
            ("NOINDEX", Text | Tag | Numeric | Geo) => self.flags.no_index = true,
            ("INDEXMISSING", _) => self.flags.index_missing = true,
            _ => return Ok(false),
        }
        *args = rest;
        Ok(true)
    }

    /// Whether sorting ignores case. As in Redis, JSON values are always sorted as they are.
    pub(crate) fn sorts_in_lowercase(&self) -> bool {
        let flags = &self.flags;
        flags.sortable
            && !flags.unnormalized
            && !flags.case_sensitive
            && self.location.path.is_none()
    }
}

pub(crate) struct VectorOptions {
    pub(crate) element_type: ElementType,
    pub(crate) element_name: &'static str,
    pub(crate) dimensions: usize,
    pub(crate) metric: Metric,
    pub(crate) metric_name: &'static str,
    /// The options of HNSW, or `None` for FLAT.
    pub(crate) graph: Option<GraphOptions>,
    pub(crate) ef_runtime: usize,
    pub(crate) epsilon: f64,
}

impl VectorOptions {
    fn parse(args: &mut Arguments<'_>) -> Result<VectorOptions, Error> {
        let algorithms = [("FLAT", false), ("HNSW", true)];
        let (algorithm, is_graph) =
            choice("the vector algorithm", args.value("VECTOR")?, &algorithms)?;
        let mut args = Arguments(args.list(algorithm)?);

        let mut element_type = None;
        let mut dimensions = None;
        let mut metric = None;
        let mut graph = GraphOptions {
            m: 16,
            ef_construction: 200,
            is_quantized: false,
        };
        let mut ef_runtime = 10;
        let mut epsilon = 0.01;
        while let Some(option) = args.keyword().as_deref() {
            match option {
                "TYPE" => element_type = Some(choice(option, args.value(option)?, &ELEMENT_TYPES)?),
                "DIM" => dimensions = Some(args.integer(option, 1..=DIMENSIONS_MAX)?),
                "DISTANCE_METRIC" => metric = Some(choice(option, args.value(option)?, &METRICS)?),
                // These are hints for allocation, which cannot change a result.
                "INITIAL_CAP" | "BLOCK_SIZE" => _ = args.integer(option, 0..=usize::MAX)?,
                "M" if is_graph => graph.m = args.integer(option, 2..=GRAPH_DEGREE_MAX)?,
                "EF_CONSTRUCTION" if is_graph => {
                    graph.ef_construction = args.integer(option, 1..=EF_CONSTRUCTION_MAX)?
                }
                "EF_RUNTIME" if is_graph => ef_runtime = args.integer(option, 1..=NEIGHBORS_MAX)?,
                "EPSILON" if is_graph => epsilon = args.number(option, f64::INFINITY)?,
                _ => {
                    return Err(arguments::unsupported(&format!(
                        "the {algorithm} option {option}"
                    )));
                }
            }
        }

        let required = |option| {
            Error::text(format!(
                "Missing mandatory parameter: a vector field needs {option}"
            ))
        };
        let (element_name, element_type) = element_type.ok_or_else(|| required("TYPE"))?;
        let (metric_name, metric) = metric.ok_or_else(|| required("DISTANCE_METRIC"))?;
        Ok(VectorOptions {
            element_type,
            element_name,
            dimensions: dimensions.ok_or_else(|| required("DIM"))?,
            metric,
            metric_name,
            graph: is_graph.then_some(graph),
            ef_runtime,
            epsilon,
        })
    }

    /// Decodes one vector from its binary form.
    pub(crate) fn decode(&self, blob: &[u8]) -> Result<Vec<f32>, Error> {
        let expected = self.dimensions * self.element_type.size();
        if blob.len() != expected {
            return Err(Error::text(format!(
                "ERR vector blob size ({}) does not match index's expected size ({expected})",
                blob.len()
            )));
        }

        decode_elements(self.element_type, blob)
    }
}

pub(crate) fn decode_elements(element_type: ElementType, blob: &[u8]) -> Result<Vec<f32>, Error> {
    let elements = element_type.decode(blob);

    // Without an early exit, the compiler can use SIMD instructions.
    let is_finite = elements.iter().fold(true, |all, x| all & x.is_finite());
    if !is_finite {
        return Err(Error::new("ERR a vector must contain only finite numbers"));
    }
    Ok(elements)
}
