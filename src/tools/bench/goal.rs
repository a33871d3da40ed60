//! The performance targets that the reports print.
//!
//! A missed target does not change the exit code: the measurement is still valid.

use serde_json::{Value, json};

/// A result that misses its target by at most this fraction still counts as meeting it. Results
/// vary by more than this from one machine to another.
const TOLERANCE: f64 = 0.05;

/// The target for the median of a ratio of rates or times.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    fn is_met(self, median: f64) -> bool {
        match self {
            Goal::AtLeast(limit) => median >= limit * (1.0 - TOLERANCE),
            Goal::AtMost(limit) => median <= limit * (1.0 + TOLERANCE),
        }
    }

    /// Formats the target and the verdict, such as `at least 0.90: met`.
    pub(crate) fn text(self, median: f64) -> String {
        let verdict = if self.is_met(median) { "met" } else { "missed" };
        match self {
            Goal::AtLeast(limit) => format!("at least {limit:.2}: {verdict}"),
            Goal::AtMost(limit) => format!("at most {limit:.2}: {verdict}"),
        }
    }

    pub(crate) fn json(self, median: f64) -> Value {
        let met = self.is_met(median);
        match self {
            Goal::AtLeast(limit) => json!({ "at_least": limit, "met": met }),
            Goal::AtMost(limit) => json!({ "at_most": limit, "met": met }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_met_within_five_percent() {
        assert_eq!(Goal::AtLeast(1.0).text(0.96), "at least 1.00: met");
        assert_eq!(Goal::AtLeast(1.0).text(0.94), "at least 1.00: missed");
        assert_eq!(Goal::AtMost(2.0).text(2.09), "at most 2.00: met");
        assert_eq!(Goal::AtMost(2.0).json(2.11)["met"], false);
    }
}
