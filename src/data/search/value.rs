//! The values that queries load, compute, sort and return.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;

use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_f64;

use crate::index::number_key;

#[derive(Clone, Default)]
pub(crate) enum Value {
    /// The document lacks the property, so a reply omits it.
    #[default]
    Missing,
    Null,
    Number(f64),
    Text(Arc<[u8]>),
    List(Arc<[Value]>),
}

impl Value {
    pub(crate) fn text(text: &[u8]) -> Value {
        Value::Text(text.into())
    }

    pub(crate) fn boolean(value: bool) -> Value {
        Value::Number(f64::from(value))
    }

    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, Value::Missing)
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Value::Missing | Value::Null)
    }

    /// A copy that a reply shows even if the value is missing.
    pub(crate) fn or_null(&self) -> Value {
        if self.is_missing() {
            Value::Null
        } else {
            self.clone()
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        match self {
            Value::Missing | Value::Null => false,
            Value::Number(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(values) => !values.is_empty(),
        }
    }

    pub(crate) fn as_text(&self) -> Option<&[u8]> {
        match self {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Converts to a number. As in Redis, the empty string is zero.
    pub(crate) fn to_number(&self) -> Option<f64> {
        match self {
            Value::Number(number) => Some(*number),
            Value::Text(text) if text.is_empty() => Some(0.0),
            Value::Text(text) => parse_f64(text),
            _ => None,
        }
    }

    pub(crate) fn to_text(&self) -> Option<Cow<'_, [u8]>> {
        match self {
            Value::Number(number) => Some(Cow::Owned(format_number(*number).into_bytes())),
            _ => self.as_text().map(Cow::Borrowed),
        }
    }

    /// The elements of a list, or else the value itself.
    pub(crate) fn elements(&self) -> &[Value] {
        match self {
            Value::List(values) => values,
            _ => std::slice::from_ref(self),
        }
    }

    /// The memory of this value, as if it shared nothing.
    pub(crate) fn bytes(&self) -> usize {
        const ALLOCATION_OVERHEAD: usize = 24;
        size_of::<Value>()
            + match self {
                Value::Text(text) => ALLOCATION_OVERHEAD + text.len(),
                Value::List(values) => ALLOCATION_OVERHEAD + total_bytes(values),
                _ => 0,
            }
    }

    pub(crate) fn write(&self, out: &mut ReplyBuffer) {
        match self {
            Value::List(values) => {
                out.array(values.len());
                for value in values.iter() {
                    value.write(out);
                }
            }
            _ => out.bulk_or_null(self.to_text().as_deref()),
        }
    }
}

pub(crate) fn total_bytes(values: &[Value]) -> usize {
    values.iter().map(Value::bytes).sum()
}

/// A total order for sorting and grouping: null, numbers, strings, then lists.
impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        let rank = |value: &Value| match value {
            Value::Missing | Value::Null => 0,
            Value::Number(_) => 1,
            Value::Text(_) => 2,
            Value::List(_) => 3,
        };
        match (self, other) {
            (Value::Number(left), Value::Number(right)) => {
                number_key(*left).cmp(&number_key(*right))
            }
            (Value::Text(left), Value::Text(right)) => left.cmp(right),
            (Value::List(left), Value::List(right)) => left.cmp(right),
            _ => rank(self).cmp(&rank(other)),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

/// Formats a number as Redis does in search results: an integer in full, and anything else like
/// C's `%.12g`.
pub(crate) fn format_number(number: f64) -> String {
    if number.is_nan() {
        return if number.is_sign_negative() {
            "-nan"
        } else {
            "nan"
        }
        .into();
    }
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        return (number as i64).to_string();
    }

    let scientific = format!("{number:.11e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific;
    };
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    if (-4..12).contains(&exponent) {
        return scientific.parse().unwrap_or(number).to_string();
    }
    format!(
        "{}e{exponent:+03}",
        digits.trim_end_matches('0').trim_end_matches('.')
    )
}
