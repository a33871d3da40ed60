//! Reads the arguments of FT.HYBRID: its two queries, how to merge them, and the later steps.

use pontoon_module::Error;
use pontoon_resp::number::parse_u64;

use crate::aggregate::request::{self, Step};
use crate::arguments::{self, Arguments};
use crate::limits::{NEIGHBORS_MAX, WEIGHT_MAX};
use crate::query::{Extent, VectorRequest};

/// The property that always has the merged score.
pub(super) const COMBINED_SCORE: &[u8] = b"__score";

const DEFAULT_NEIGHBORS: usize = 10;
const DEFAULT_WINDOW: usize = 20;
const DEFAULT_ROWS: usize = 10;
const DEFAULT_RRF: Fusion = Fusion::Reciprocal { constant: 60.0 };
const DEFAULT_LINEAR: Fusion = Fusion::Linear {
    weights: [0.3, 0.7],
};

#[derive(Clone, Copy)]
pub(super) enum Fusion {
    /// RRF: each list adds one over the sum of the constant and the document's rank.
    Reciprocal { constant: f64 },
    /// The weights of the text score and of the similarity.
    Linear { weights: [f64; 2] },
}

pub(super) struct Request<'a> {
    pub(super) text: &'a [u8],
    pub(super) text_alias: Option<&'a [u8]>,
    pub(super) vector: VectorRequest<'a>,
    /// The query that selects the candidates of the vector search.
    pub(super) filter: &'a [u8],
    pub(super) vector_alias: Option<&'a [u8]>,
    pub(super) fusion: Fusion,
    /// How many results of each query are merged.
    pub(super) window: usize,
    pub(super) combined_alias: Option<&'a [u8]>,
    pub(super) aggregation: request::Request<'a>,
}

fn expect(args: &mut Arguments<'_>, keyword: &str) -> Result<(), Error> {
    if args.accept(keyword) {
        return Ok(());
    }
    Err(Error::text(format!(
        "ERR expected {keyword}: FT.HYBRID starts with `index SEARCH query VSIM @field $vector`"
    )))
}

impl<'a> Request<'a> {
    pub(super) fn parse(mut args: Arguments<'a>) -> Result<Request<'a>, Error> {
        expect(&mut args, "SEARCH")?;
        let mut request = Request {
            text: args.value("SEARCH")?,
            text_alias: None,
            vector: VectorRequest::nearest(DEFAULT_NEIGHBORS),
            filter: b"*",
            vector_alias: None,
            fusion: DEFAULT_RRF,
            window: DEFAULT_WINDOW,
            combined_alias: None,
            aggregation: request::Request::default(),
        };
        request.aggregation.options.dialect = Some(2);

        request.parse_search(&mut args)?;
        request.parse_vector(&mut args)?;
        if args.accept("COMBINE") {
            request.parse_fusion(&mut args)?;
        }
        while let Some(option) = args.keyword().as_deref() {
            match option {
                "NOSORT" => {}
                "WITHCURSOR" | "ADDSCORES" | "DIALECT" => {
                    return Err(arguments::unsupported(&format!("in FT.HYBRID, {option}")));
                }
                _ => request.aggregation.parse_option(option, &mut args)?,
            }
        }

        if let Some(name) = request.vector.blob.strip_prefix(b"$") {
            request.vector.blob = request.aggregation.options.parameters.get(name)?;
        }
        request.add_default_steps();
        Ok(request)
    }

    fn parse_search(&mut self, args: &mut Arguments<'a>) -> Result<(), Error> {
        loop {
            if args.accept("SCORER") {
                self.aggregation.options.parse("SCORER", args)?;
            } else if args.accept("YIELD_SCORE_AS") {
                self.text_alias = Some(args.value("YIELD_SCORE_AS")?);
            } else {
                return Ok(());
            }
        }
    }

    fn parse_vector(&mut self, args: &mut Arguments<'a>) -> Result<(), Error> {
        expect(args, "VSIM")?;
        let field = args.value("VSIM")?;
        self.vector.field = field.strip_prefix(b"@").unwrap_or(field);
        self.vector.blob = args.value("VSIM")?;

        if args.accept("KNN") {
            self.parse_method("KNN", "K", args)?;
        } else if args.accept("RANGE") {
            self.parse_method("RANGE", "RADIUS", args)?;
        }

        // A second FILTER is a step of the aggregation.
        let mut has_filter = false;
        loop {
            if !has_filter && args.accept("FILTER") {
                has_filter = true;
                self.parse_filter(args)?;
            } else if args.accept("YIELD_SCORE_AS") {
                self.vector_alias = Some(args.value("YIELD_SCORE_AS")?);
            } else {
                return Ok(());
            }
        }
    }

    fn parse_method(
        &mut self,
        method: &str,
        required: &str,
        args: &mut Arguments<'a>,
    ) -> Result<(), Error> {
        let mut list = Arguments(args.list(method)?);
        let mut extent = None;
        while let Some(option) = list.keyword() {
            match (method, &*option) {
                ("KNN", "K") => {
                    extent = Some(Extent::Nearest(list.integer("K", 0..=NEIGHBORS_MAX)?))
                }
                ("RANGE", "RADIUS") => {
                    extent = Some(Extent::Radius(list.number("RADIUS", f64::INFINITY)? as f32));
                }
                (_, "YIELD_SCORE_AS") => self.vector_alias = Some(list.value(&option)?),
                _ => {
                    let value = list.value(&option)?;
                    self.vector.options.push((option, value));
                }
            }
        }

        let missing = || Error::text(format!("ERR {method} needs the option {required}"));
        self.vector.extent = extent.ok_or_else(missing)?;
        Ok(())
    }

    /// Reads a query, or a count of arguments that starts with one.
    fn parse_filter(&mut self, args: &mut Arguments<'a>) -> Result<(), Error> {
        if args
            .0
            .first()
            .is_none_or(|first| parse_u64(first).is_none())
        {
            self.filter = args.value("FILTER")?;
            return Ok(());
        }

        let mut list = Arguments(args.list("FILTER")?);
        self.filter = list.value("FILTER")?;
        // These choose an algorithm, which Pontoon does by itself.
        while list.accept("POLICY") || list.accept("BATCH_SIZE") {
            list.value("FILTER")?;
        }
        list.finish()
    }

    fn parse_fusion(&mut self, args: &mut Arguments<'a>) -> Result<(), Error> {
        let methods = [("RRF", DEFAULT_RRF), ("LINEAR", DEFAULT_LINEAR)];
        let (method, fusion) = arguments::choice("COMBINE", args.value("COMBINE")?, &methods)?;
        self.fusion = fusion;

        // redis-py omits the count if there are no options.
        let has_count = args
            .0
            .first()
            .is_some_and(|first| parse_u64(first).is_some());
        let mut list = Arguments(if has_count { args.list(method)? } else { &[] });
        while let Some(option) = list.keyword().as_deref() {
            match (option, &mut self.fusion) {
                ("WINDOW", _) => self.window = list.integer(option, 1..=NEIGHBORS_MAX)?,
                ("YIELD_SCORE_AS", _) => self.combined_alias = Some(list.value(option)?),
                ("CONSTANT", Fusion::Reciprocal { constant }) => {
                    *constant = list.number(option, WEIGHT_MAX)?;
                }
                ("ALPHA", Fusion::Linear { weights }) => {
                    weights[0] = list.number(option, WEIGHT_MAX)?
                }
                ("BETA", Fusion::Linear { weights }) => {
                    weights[1] = list.number(option, WEIGHT_MAX)?
                }
                _ => {
                    return Err(arguments::unsupported(&format!(
                        "the {method} option {option}"
                    )));
                }
            }
        }

        if args.accept("YIELD_SCORE_AS") {
            self.combined_alias = Some(args.value("YIELD_SCORE_AS")?);
        }
        Ok(())
    }

    /// Every result has the named scores. Without LOAD, it also has its key and its merged score.
    fn add_default_steps(&mut self) {
        let steps = &mut self.aggregation.steps;
        let mut names = Vec::new();
        if !steps.iter().any(|step| matches!(step, Step::Load(_))) {
            names.extend([b"__key", self.combined_alias.unwrap_or(COMBINED_SCORE)]);
        }
        names.extend(
            [self.text_alias, self.vector_alias, self.combined_alias]
                .into_iter()
                .flatten(),
        );
        steps.insert(
            0,
            Step::Load(names.into_iter().map(|name| (name, None)).collect()),
        );

        if !steps.iter().any(|step| matches!(step, Step::Limit { .. })) {
            steps.push(Step::Limit {
                offset: 0,
                count: DEFAULT_ROWS,
            });
        }
    }
}
