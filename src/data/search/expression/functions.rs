//! The table of functions. Every function takes at least one argument.

use std::ops::RangeInclusive;

use jiff::civil::DateTime;
use pontoon_module::Error;

use super::{number, strings, time};
use crate::geo::Point;
use crate::limits::{self, FIELDS_MAX, STRING_LEN_MAX};
use crate::value::Value;

#[derive(Clone, Copy)]
pub(super) enum Body {
    /// Accepts a property that the row lacks.
    Exists,
    /// Evaluates only the chosen branch.
    Case,
    Math(fn(f64) -> f64),
    Calendar(fn(DateTime) -> i64),
    General(fn(&Call<'_>) -> Result<Value, Error>),
}

pub(super) struct Call<'a> {
    pub(super) name: &'a str,
    pub(super) values: &'a [Value],
}

impl Call<'_> {
    pub(super) fn text(&self, position: usize) -> Result<&[u8], Error> {
        let text = self.values[position].as_text().ok_or_else(|| {
            Error::text(format!(
                "Invalid type for argument {} in function '{}': expected a string",
                position + 1,
                self.name
            ))
        })?;
        limits::check(
            text.len(),
            STRING_LEN_MAX,
            "bytes in the argument of a function",
        )?;
        Ok(text)
    }

    pub(super) fn text_or(&self, position: usize, default: &'static [u8]) -> Result<&[u8], Error> {
        if position < self.values.len() {
            self.text(position)
        } else {
            Ok(default)
        }
    }
}

/// Returns a function's possible numbers of arguments, and its body.
pub(super) fn find(name: &str) -> Result<(RangeInclusive<usize>, Body), Error> {
    use Body::{Calendar, General, Math};

    Ok(match name {
        "exists" => (1..=1, Body::Exists),
        "case" => (3..=3, Body::Case),
        "to_number" => (
            1..=1,
            General(|call| number(&call.values[0]).map(Value::Number)),
        ),
        "to_str" => (1..=1, General(strings::to_str)),
        "geodistance" => (
            2..=4,
            General(|call| Ok(Value::Number(geodistance(call.values).unwrap_or(f64::NAN)))),
        ),

        "abs" => (1..=1, Math(f64::abs)),
        "ceil" => (1..=1, Math(f64::ceil)),
        "floor" => (1..=1, Math(f64::floor)),
        "exp" => (1..=1, Math(f64::exp)),
        "log" => (1..=1, Math(f64::ln)),
        "log2" => (1..=1, Math(f64::log2)),
        "sqrt" => (1..=1, Math(f64::sqrt)),

        "lower" => (1..=1, General(strings::lower)),
        "upper" => (1..=1, General(strings::upper)),
        "strlen" => (1..=1, General(strings::strlen)),
        "startswith" => (2..=2, General(strings::starts_with)),
        "contains" => (2..=2, General(strings::contains)),
        "substr" => (3..=3, General(strings::substr)),
        "format" => (1..=FIELDS_MAX, General(strings::format)),
        "split" => (1..=3, General(strings::split)),

        "timefmt" => (1..=2, General(time::format)),
        "parsetime" => (2..=2, General(time::parse)),
        "minute" => (1..=1, Calendar(|at| time::round_down(at, 60))),
        "hour" => (1..=1, Calendar(|at| time::round_down(at, 3600))),
        "day" => (1..=1, Calendar(|at| time::seconds(at.start_of_day()))),
        "month" => (
            1..=1,
            Calendar(|at| time::seconds(at.first_of_month().start_of_day())),
        ),
        "dayofweek" => (
            1..=1,
            Calendar(|at| at.weekday().to_sunday_zero_offset().into()),
        ),
        "dayofmonth" => (1..=1, Calendar(|at| at.day().into())),
        "dayofyear" => (1..=1, Calendar(|at| i64::from(at.day_of_year()) - 1)),
        "monthofyear" => (1..=1, Calendar(|at| i64::from(at.month()) - 1)),
        "year" => (1..=1, Calendar(|at| at.year().into())),

        "matched_terms" => return Err(crate::arguments::unsupported("the function matched_terms")),
        _ => return Err(Error::text(format!("Unknown function name '{name}'"))),
    })
}

/// The distance in meters, to the centimeter. Each point is one string or two numbers.
fn geodistance(values: &[Value]) -> Option<f64> {
    let mut values = values.iter();
    let mut next_point = || {
        let first = values.next()?;
        let parsed = first.as_text().and_then(Point::parse);
        parsed.or_else(|| Point::new(first.to_number()?, values.next()?.to_number()?))
    };

    let meters = next_point()?.distance(next_point()?);
    values
        .next()
        .is_none()
        .then_some((meters * 100.0).round() / 100.0)
}
