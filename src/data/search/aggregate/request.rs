//! Splits the arguments of FT.AGGREGATE into steps and options. Names are resolved later.

use std::time::Duration;

use pontoon_module::{Args, Error};

use crate::arguments::{Aliased, Arguments};
use crate::cursors::CursorOptions;
use crate::limits::{self, SORT_KEYS_MAX, STEPS_MAX};
use crate::query::Options;

/// The largest offset or count. Memory limits the rows of a reply long before this does.
const ROWS_MAX: usize = usize::MAX / 2;

pub(super) struct Reduction<'a> {
    pub(super) function: &'a [u8],
    pub(super) arguments: Args<'a>,
    pub(super) alias: Option<&'a [u8]>,
}

pub(super) enum Step<'a> {
    LoadAll,
    Load(Vec<Aliased<'a>>),
    Apply(Aliased<'a>),
    Filter(&'a [u8]),
    Group(Args<'a>, Vec<Reduction<'a>>),
    /// Each key is a name, and whether its order is descending.
    Sort {
        keys: Vec<(&'a [u8], bool)>,
        max: Option<usize>,
    },
    Limit {
        offset: usize,
        count: usize,
    },
}

#[derive(Default)]
pub(super) struct Request<'a> {
    pub(super) options: Options<'a>,
    pub(super) adds_scores: bool,
    pub(super) cursor: Option<CursorOptions>,
    pub(super) steps: Vec<Step<'a>>,
}

impl<'a> Request<'a> {
    pub(super) fn parse(query: &[u8], mut args: Arguments<'a>) -> Result<Request<'a>, Error> {
        let mut request = Request::default();
        while let Some(option) = args.keyword() {
            request.parse_option(&option, &mut args)?;
        }

        request.options.infer_dialect(query);
        if request.cursor.is_some() {
            // The first command does the work of all the reads.
            request.options.timeout.get_or_insert(Duration::MAX);
        }
        Ok(request)
    }

    pub(super) fn parse_option(
        &mut self,
        option: &str,
        args: &mut Arguments<'a>,
    ) -> Result<(), Error> {
        let steps = &mut self.steps;
        match option {
            "LOAD" if args.accept("*") => steps.push(Step::LoadAll),
            "LOAD" => steps.push(Step::Load(args.aliased_list(option)?)),
            "APPLY" => steps.push(Step::Apply((args.value(option)?, args.alias()?))),
            "FILTER" => steps.push(Step::Filter(args.value(option)?)),
            "GROUPBY" => steps.push(group(args)?),
            "SORTBY" => {
                // As in Redis, a LIMIT directly before a SORTBY applies to the sorted rows.
                let follows_limit = matches!(steps[..], [.., Step::Limit { .. }])
                    && !matches!(steps[..], [.., Step::Sort { .. }, _]);
                steps.insert(steps.len() - usize::from(follows_limit), sort(args)?);
            }
            "LIMIT" => {
                let (offset, count) = args.limit(ROWS_MAX)?;
                steps.push(Step::Limit { offset, count });
            }
            "ADDSCORES" => self.adds_scores = true,
            "WITHCURSOR" => self.cursor = Some(CursorOptions::parse(args)?),
            _ => self.options.parse(option, args)?,
        }
        limits::check(steps.len(), STEPS_MAX, "steps in the aggregation")
    }
}

fn group<'a>(args: &mut Arguments<'a>) -> Result<Step<'a>, Error> {
    let keys = args.list("GROUPBY")?;
    let mut reductions = Vec::new();
    while args.accept("REDUCE") {
        reductions.push(Reduction {
            function: args.value("REDUCE")?,
            arguments: args.list("REDUCE")?,
            alias: args.alias()?,
        });
    }
    Ok(Step::Group(keys, reductions))
}

fn sort<'a>(args: &mut Arguments<'a>) -> Result<Step<'a>, Error> {
    let mut list = Arguments(args.list("SORTBY")?);
    let mut keys = Vec::new();
    while let Some(name) = list.next() {
        keys.push((name, list.descending()));
    }
    limits::check(keys.len(), SORT_KEYS_MAX, "properties in SORTBY")?;

    let max = args
        .accept("MAX")
        .then(|| args.integer("MAX", 0..=ROWS_MAX))
        .transpose()?;
    Ok(Step::Sort {
        keys,
        max: max.filter(|&max| max > 0),
    })
}
