//! The options that FT.SEARCH and FT.AGGREGATE share.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_module::{Args, Error};

use super::proximity::Proximity;
use super::score::Scorer;
use crate::arguments::{self, Arguments};
use crate::language::{Language, word_len};
use crate::shards::Round;

#[derive(Default)]
pub(crate) struct Parameters<'a>(BTreeMap<&'a [u8], &'a [u8]>);

impl<'a> Parameters<'a> {
    fn add(&mut self, list: Args<'a>) -> Result<(), Error> {
        let (pairs, []) = list.as_chunks() else {
            return Err(Error::new(
                "Parameters must be specified in PARAM VALUE pairs",
            ));
        };
        for &[name, value] in pairs {
            if self.0.insert(name, value).is_some() {
                return Err(arguments::about("Duplicate parameter", name, ""));
            }
        }
        Ok(())
    }

    pub(crate) fn get(&self, name: &[u8]) -> Result<&'a [u8], Error> {
        self.0
            .get(name)
            .copied()
            .ok_or_else(|| arguments::about("No such parameter", name, ""))
    }
}

#[derive(Default)]
pub(crate) struct Options<'a> {
    /// Present if the query covers several shards.
    pub(crate) round: Option<&'a Round<'a>>,
    pub(crate) dialect: Option<usize>,
    /// Whether clauses remember their text, for FT.EXPLAIN.
    pub(crate) explains: bool,
    pub(crate) parameters: Parameters<'a>,
    pub(crate) timeout: Option<Duration>,
    /// The arguments of each of FT.SEARCH's FILTER and GEOFILTER options, starting with the field.
    pub(crate) numeric_filters: Vec<Args<'a>>,
    pub(crate) geo_filters: Vec<Args<'a>>,
    pub(super) verbatim: bool,
    pub(super) keeps_stop_words: bool,
    pub(super) language: Option<Language>,
    pub(super) proximity: Proximity,
    pub(super) scorer: Scorer,
    pub(super) payload: &'a [u8],
    pub(super) in_keys: Option<Args<'a>>,
    pub(super) in_fields: Args<'a>,
}

impl<'a> Options<'a> {
    pub(crate) fn for_round(round: Option<&'a Round<'a>>) -> Options<'a> {
        Options {
            round,
            ..Options::default()
        }
    }

    pub(crate) fn dialect(&self) -> usize {
        self.dialect.unwrap_or(1)
    }

    /// Selects dialect 2 for a query that names no dialect but uses a parameter, as Valkey does.
    /// Dialect 1 has no parameters.
    pub(crate) fn infer_dialect(&mut self, query: &[u8]) {
        let is_parameter = |rest: &[u8]| self.parameters.0.contains_key(&rest[..word_len(rest)]);
        if self.dialect.is_none() && query.split(|&byte| byte == b'$').skip(1).any(is_parameter) {
            self.dialect = Some(2);
        }
    }

    /// Reads the arguments of one option, or fails if the option is unknown.
    pub(crate) fn parse(&mut self, option: &str, args: &mut Arguments<'a>) -> Result<(), Error> {
        match option {
            "DIALECT" => self.dialect = Some(args.integer(option, 1..=4)?),
            "PARAMS" => self.parameters.add(args.list(option)?)?,
            "TIMEOUT" => {
                self.timeout = Some(match args.integer(option, 0..=usize::MAX)? {
                    0 => Duration::MAX,
                    millis => Duration::from_millis(millis as u64),
                });
            }
            "VERBATIM" => self.verbatim = true,
            "NOSTOPWORDS" => self.keeps_stop_words = true,
            "LANGUAGE" => self.language = Some(Language::parse(args.value(option)?)?),
            "SLOP" => self.proximity.set_slop(args.value(option)?)?,
            "INORDER" => self.proximity.in_order = true,
            "SCORER" => self.scorer = Scorer::parse(args.value(option)?)?,
            "PAYLOAD" => self.payload = args.value(option)?,
            "INKEYS" => self.in_keys = Some(args.list(option)?),
            "INFIELDS" => self.in_fields = args.list(option)?,
            "FORMAT" => _ = arguments::choice(option, args.value(option)?, &[("STRING", ())])?,
            // The count is always exact, which satisfies both of these.
            "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "EXPANDER" | "EXPLAINSCORE" => return Err(arguments::unsupported(option)),
            "WITHCURSOR" => return Err(Error::new("ERR WITHCURSOR needs FT.AGGREGATE")),
            "HIGHLIGHT" | "SUMMARIZE" => {
                return Err(Error::text(format!("ERR {option} needs FT.SEARCH")));
            }
            _ => return Err(arguments::unknown(option)),
        }
        Ok(())
    }
}
