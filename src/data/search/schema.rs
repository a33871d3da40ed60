//! The definition of an index: which keys it covers, and which of their fields.
//!
//! Invariant: this parser also reads stored definitions, so it must keep accepting what it accepts
//! today, with the same meaning.

mod field;

use std::time::Duration;

use pontoon_json::Path;
use pontoon_module::{Args, Error};

pub(crate) use field::{Field, FieldType, decode_elements};

use crate::arguments::{self, Arguments};
use crate::budget::Budget;
use crate::definition::{self, QUANTIZED_VERSION};
use crate::expression::Expression;
use crate::language::{Language, STOP_WORDS, lowercase};
use crate::limits::{self, DEFINITION_LEN_MAX, FIELDS_MAX, IDLE_SECONDS_MAX, PREFIXES_MAX};
use crate::property::Property;
use crate::query::Parameters;

/// The place of a value in a document: the name of a hash field, or a JSON path.
pub(crate) struct Location {
    pub(crate) identifier: Vec<u8>,
    pub(crate) path: Option<Path>,
}

impl Location {
    pub(crate) fn parse(identifier: &[u8], on_json: bool) -> Result<Location, Error> {
        limits::check(
            identifier.len(),
            limits::NAME_LEN_MAX,
            "bytes in a name or path",
        )?;
        Ok(Location {
            identifier: identifier.to_vec(),
            path: on_json.then(|| Path::parse(identifier)).transpose()?,
        })
    }
}

/// The condition that a document must meet to be indexed.
pub(crate) struct Condition {
    pub(crate) text: Vec<u8>,
    pub(crate) expression: Expression,
    pub(crate) inputs: Vec<Property>,
}

#[derive(Default)]
pub(crate) struct Schema {
    /// The value of the row that stores this definition.
    pub(crate) encoded: Vec<u8>,
    pub(crate) on_json: bool,
    /// There is at least one prefix. The empty prefix covers every key.
    pub(crate) prefixes: Vec<Vec<u8>>,
    pub(crate) condition: Option<Condition>,
    pub(crate) language: Language,
    pub(crate) language_field: Option<Location>,
    pub(crate) score: f64,
    pub(crate) score_field: Option<Location>,
    pub(crate) payload_field: Option<Location>,
    /// A list in byte order that replaces the default stop words.
    pub(crate) stop_words: Option<Vec<Vec<u8>>>,
    pub(crate) no_offsets: bool,
    pub(crate) no_highlights: bool,
    /// These three options save memory in Redis, and have no effect here.
    pub(crate) max_text_fields: bool,
    pub(crate) no_fields: bool,
    pub(crate) no_frequencies: bool,
    /// TEMPORARY: the time without use after which the index and its documents are deleted.
    pub(crate) idle_limit: Option<Duration>,
    /// Whether a node before [`limits::CLUSTER_VERSION_OF_ADDITIONS`] could not load this.
    pub(crate) has_additions: bool,
    pub(crate) fields: Vec<Field>,
}

impl Schema {
    /// Parses the arguments that follow the index's name in FT.CREATE.
    pub(crate) fn parse(args: Args<'_>) -> Result<Schema, Error> {
        let len = args.iter().map(|argument| argument.len() + 1).sum();
        limits::check(len, DEFINITION_LEN_MAX, "bytes in the index definition")?;

        let mut schema = Schema {
            encoded: definition::encode(args),
            score: 1.0,
            ..Schema::default()
        };
        let mut args = Arguments(args);
        let condition = schema.parse_options(&mut args)?;
        schema.fields = Field::parse_all(args, schema.on_json)?;

        if let Some(text) = condition {
            let mut inputs = Vec::new();
            let expression = Expression::parse(
                text,
                &Parameters::default(),
                &Budget::untimed(),
                &mut |name| {
                    inputs.push(Property::resolve(&schema, name)?);
                    limits::check(inputs.len(), FIELDS_MAX, "properties in FILTER")?;
                    Ok(inputs.len() - 1)
                },
            )?;
            schema.condition = Some(Condition {
                text: text.to_vec(),
                expression,
                inputs,
            });
        }
        Ok(schema)
    }

    /// Reads the options up to SCHEMA. Returns the text of FILTER, which refers to the fields.
    fn parse_options<'a>(&mut self, args: &mut Arguments<'a>) -> Result<Option<&'a [u8]>, Error> {
        let mut condition = None;
        let mut language_field = None;
        let mut score_field = None;
        let mut payload_field = None;

        loop {
            let option = &*args.keyword().ok_or(Error::new("No schema found"))?;
            match option {
                "SCHEMA" => break,
                "ON" => {
                    let types = [("HASH", false), ("JSON", true)];
                    self.on_json = arguments::choice(option, args.value(option)?, &types)?.1;
                }
                "PREFIX" => self
                    .prefixes
                    .extend(args.list(option)?.iter().map(|prefix| prefix.to_vec())),
                "FILTER" => condition = Some(args.value(option)?),
                "LANGUAGE" => self.language = Language::parse(args.value(option)?)?,
                "LANGUAGE_FIELD" => language_field = Some(args.value(option)?),
                "SCORE" => self.score = args.number(option, 1.0)?,
                "SCORE_FIELD" => score_field = Some(args.value(option)?),
                "PAYLOAD_FIELD" => payload_field = Some(args.value(option)?),
                "STOPWORDS" => {
                    let words = args
                        .list(option)?
                        .iter()
                        .map(|word| lowercase(word).into_owned());
                    self.stop_words.insert(words.collect()).sort();
                }
                "NOOFFSETS" => self.no_offsets = true,
                "NOHL" => self.no_highlights = true,
                "MAXTEXTFIELDS" => self.max_text_fields = true,
                "NOFIELDS" => self.no_fields = true,
                "NOFREQS" => self.no_frequencies = true,
                "TEMPORARY" => {
                    let seconds = args.integer(option, 1..=IDLE_SECONDS_MAX)?;
                    self.idle_limit = Some(Duration::from_secs(seconds as u64));
                }
                "SKIPINITIALSCAN" | "INDEXALL" | "ASYNC" => {
                    return Err(arguments::unsupported(option));
                }
                _ => return Err(arguments::unknown(option)),
            }
            self.has_additions |=
                matches!(option, "NOFIELDS" | "NOFREQS" | "TEMPORARY") || self.language.is_cjk();
        }

        limits::check(self.prefixes.len(), PREFIXES_MAX, "prefixes")?;
        if self.prefixes.is_empty() {
            self.prefixes.push(Vec::new());
        }

        let locate = |identifier| Location::parse(identifier, self.on_json);
        self.language_field = language_field.map(locate).transpose()?;
        self.score_field = score_field.map(locate).transpose()?;
        self.payload_field = payload_field.map(locate).transpose()?;
        Ok(condition)
    }

    /// Gives the HNSW fields, if there are any, 8-bit copies of their vectors.
    pub(crate) fn quantize(&mut self) {
        let vectors = self
            .fields
            .iter_mut()
            .filter_map(|field| field.vector.as_mut());
        for graph in vectors.filter_map(|vector| vector.graph.as_mut()) {
            graph.is_quantized = true;
            self.encoded[0] = QUANTIZED_VERSION;
        }
    }

    pub(crate) fn has_graph(&self) -> bool {
        let mut vectors = self.fields.iter().filter_map(|field| field.vector.as_ref());
        vectors.any(|vector| vector.graph.is_some())
    }

    /// Returns a copy of this schema with more fields.
    pub(crate) fn with_fields(&self, added: Args<'_>) -> Result<Schema, Error> {
        let mut args = definition::decode(&self.encoded).expect("the schema encoded this value");
        args.extend(added);
        let mut schema = Schema::parse(&args)?;
        if self.encoded[0] == QUANTIZED_VERSION {
            schema.quantize();
        }

        if !schema.extends(self) {
            return Err(Error::new(
                "ERR FT.ALTER can only add fields; start with the name of a new field",
            ));
        }
        Ok(schema)
    }

    /// Whether this schema differs from `older` only by additional fields.
    pub(crate) fn extends(&self, older: &Schema) -> bool {
        let is_same = |(new, old): (&Field, &Field)| new.argument_count == old.argument_count;
        self.fields.len() > older.fields.len()
            && (self.encoded[0] == older.encoded[0] || !older.has_graph())
            && self.encoded[1..].starts_with(&older.encoded[1..])
            && self.fields.iter().zip(&older.fields).all(is_same)
    }

    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// The position of the field with this name.
    pub(crate) fn find(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }

    pub(crate) fn is_stop_word(&self, word: &[u8]) -> bool {
        match &self.stop_words {
            Some(words) => words.binary_search_by(|other| other[..].cmp(word)).is_ok(),
            None => STOP_WORDS.contains(&word),
        }
    }
}
