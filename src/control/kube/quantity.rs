//! Kubernetes quantities, such as `512Mi`, `1.5G`, `500m` and `2`.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

const MIB: f64 = 1024.0 * 1024.0;

/// A quantity as the user wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Quantity {
    /// A whole number without a unit.
    Number(i64),
    /// A number with an optional unit.
    Text(String),
}

impl Quantity {
    /// Creates a quantity from a number of MiB, such as `512Mi`.
    pub fn from_mib(mib: u64) -> Quantity {
        Quantity::Text(format!("{mib}Mi"))
    }

    /// Creates a quantity from a number of thousandths, such as `500m` for half a CPU.
    pub fn from_millis(millis: u64) -> Quantity {
        Quantity::Text(format!("{millis}m"))
    }

    /// The value as whole MiB, rounded down; `None` if it is not a quantity or is negative.
    pub fn mib(&self) -> Option<u64> {
        self.value().map(|bytes| (bytes / MIB) as u64)
    }

    /// The value in thousandths; `None` if it is not a quantity or is negative.
    pub(crate) fn millis(&self) -> Option<u64> {
        self.value().map(|value| (value * 1000.0).round() as u64)
    }

    fn value(&self) -> Option<f64> {
        let value = match self {
            Quantity::Number(number) => *number as f64,
            Quantity::Text(text) => {
                let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
                number.parse::<f64>().ok()? * factor(&text[number.len()..])?
            }
        };
        (value >= 0.0).then_some(value)
    }
}

fn factor(unit: &str) -> Option<f64> {
    let power = |units: &[&str]| units.iter().position(|u| *u == unit).map(|at| at as i32);
    let decimal = power(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]);
    let binary = power(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]);
    let decimal = decimal.map(|at| 1000f64.powi(at - 3));
    decimal.or(binary.map(|at| 1024f64.powi(at + 1)))
}

impl JsonSchema for Quantity {
    fn schema_name() -> Cow<'static, str> {
        "Quantity".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "x-kubernetes-int-or-string": true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_quantity_has_the_same_value() {
        let text = |text: &str| Quantity::Text(text.into());
        for spelling in ["1Gi", "1024Mi", "1048576Ki", "1073741824", "1.073741824e9"] {
            assert_eq!(text(spelling).mib(), Some(1024), "{spelling}");
        }
        assert_eq!(Quantity::Number(1 << 30).mib(), Some(1024));
        assert_eq!(text("1G").mib(), Some(953));
        assert_eq!(text("1.5Gi").mib(), Some(1536));
        assert_eq!(text("500m").millis(), Some(500));
        assert_eq!(text("0.5").millis(), Some(500));
        assert_eq!(Quantity::Number(2).millis(), Some(2000));
        for invalid in ["", "1GB", "Gi", "-1Gi", "1 Gi", "inf"] {
            assert_eq!(text(invalid).mib(), None, "{invalid}");
        }
    }
}
