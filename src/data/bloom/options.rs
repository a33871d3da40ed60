//! Parses the options with which BF.RESERVE and BF.INSERT create a filter.

use pontoon_module::{Args, Error};
use pontoon_resp::number::{parse_f64, parse_i64};

use crate::format::Layout;
use crate::layer::{Layer, TIGHTENING};
use crate::limits::{ERROR_RATE_MAX, ERROR_RATE_MIN, EXPANSION_MAX};

const DEFAULT_CAPACITY: u64 = 100;
const DEFAULT_ERROR_RATE: f64 = 0.01;
const DEFAULT_EXPANSION: u32 = 2;

#[derive(Default)]
pub(crate) struct Options {
    capacity: Option<u64>,
    error_rate: Option<f64>,
    expansion: Option<u32>,
    non_scaling: bool,
    pub(crate) no_create: bool,
}

impl Options {
    /// Parses the arguments of BF.RESERVE that follow the key.
    pub(crate) fn for_reserve(args: Args<'_>) -> Result<Options, Error> {
        let [error_rate, capacity, rest @ ..] = args else {
            return Err(Error::arity("bf.reserve"));
        };
        let mut options = Options {
            error_rate: Some(parse_error_rate(error_rate)?),
            capacity: Some(parse_capacity(capacity)?),
            ..Options::default()
        };

        let mut rest = rest.iter();
        while let Some(name) = rest.next() {
            if name.eq_ignore_ascii_case(b"NONSCALING") {
                options.non_scaling = true;
            } else if name.eq_ignore_ascii_case(b"EXPANSION") {
                let expansion = rest.next().ok_or_else(|| Error::arity("bf.reserve"))?;
                options.expansion = Some(parse_expansion(expansion)?);
            } else {
                return Err(unknown_option(name));
            }
        }

        if options.non_scaling && options.expansion.is_some_and(|expansion| expansion > 0) {
            return Err(Error::new("ERR nonscaling filters cannot expand"));
        }
        Ok(options)
    }

    /// Parses the arguments of BF.INSERT that follow the key, and also returns the items.
    pub(crate) fn for_insert(args: Args<'_>) -> Result<(Options, Args<'_>), Error> {
        let mut options = Options::default();
        let mut rest = args.iter();
        let mut next = || rest.next().ok_or_else(|| Error::arity("bf.insert"));

        loop {
            let name = next()?;
            if name.eq_ignore_ascii_case(b"ITEMS") {
                break;
            } else if name.eq_ignore_ascii_case(b"CAPACITY") {
                options.capacity = Some(parse_capacity(next()?)?);
            } else if name.eq_ignore_ascii_case(b"ERROR") {
                options.error_rate = Some(parse_error_rate(next()?)?);
            } else if name.eq_ignore_ascii_case(b"EXPANSION") {
                options.expansion = Some(parse_expansion(next()?)?);
            } else if name.eq_ignore_ascii_case(b"NOCREATE") {
                options.no_create = true;
            } else if name.eq_ignore_ascii_case(b"NONSCALING") {
                options.non_scaling = true;
            } else {
                return Err(unknown_option(name));
            }
        }

        match rest.as_slice() {
            [] => Err(Error::arity("bf.insert")),
            items => Ok((options, items)),
        }
    }

    /// Sizes a new filter.
    pub(crate) fn layout(&self) -> Result<Layout, Error> {
        let expansion = self.expansion.unwrap_or(DEFAULT_EXPANSION);
        let mut layout = Layout::new(!self.non_scaling && expansion > 0, expansion);

        // A filter that scales leaves half of its error rate for its later layers.
        let share = if layout.scales { TIGHTENING } else { 1.0 };
        let error_rate = self.error_rate.unwrap_or(DEFAULT_ERROR_RATE) * share;
        let capacity = self.capacity.unwrap_or(DEFAULT_CAPACITY);
        layout.push(Layer::new(capacity, error_rate)?)?;
        Ok(layout)
    }
}

fn parse_error_rate(text: &[u8]) -> Result<f64, Error> {
    match parse_f64(text) {
        Some(rate) if (ERROR_RATE_MIN..1.0).contains(&rate) => Ok(rate.min(ERROR_RATE_MAX)),
        Some(rate) if rate > 0.0 && rate < ERROR_RATE_MIN => Err(Error::text(format!(
            "ERR error rate must be at least {ERROR_RATE_MIN:e}"
        ))),
        Some(_) => Err(Error::new("ERR (0 < error rate range < 1)")),
        None => Err(Error::new("ERR bad error rate")),
    }
}

fn parse_capacity(text: &[u8]) -> Result<u64, Error> {
    match parse_i64(text) {
        Some(capacity @ 1..) => Ok(capacity as u64),
        Some(0) => Err(Error::new("ERR (capacity should be larger than 0)")),
        _ => Err(Error::new("ERR bad capacity")),
    }
}

fn parse_expansion(text: &[u8]) -> Result<u32, Error> {
    let expansion = parse_i64(text).ok_or(Error::new("ERR bad expansion"))?;
    match u32::try_from(expansion) {
        Ok(expansion @ ..=EXPANSION_MAX) => Ok(expansion),
        _ => Err(Error::text(format!(
            "ERR expansion must be in the range [0, {EXPANSION_MAX}]"
        ))),
    }
}

fn unknown_option(name: &[u8]) -> Error {
    Error::text(format!(
        "ERR unknown argument received: '{}'",
        Error::excerpt(name)
    ))
}
