//! Medians, ratios and ranges of measurements.

use serde_json::{Value, json};

/// The median and range of repeated measurements.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    /// The middle value, or the mean of the two middle values.
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// Returns `None` if there are no values or any value is not finite.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut values: Vec<f64> = values.into_iter().collect();
        if values.is_empty() || values.iter().any(|v| !v.is_finite()) {
            return None;
        }

        values.sort_by(f64::total_cmp);
        let middle = values.len() / 2;
        let median = if values.len() % 2 == 1 {
            values[middle]
        } else {
            f64::midpoint(values[middle - 1], values[middle])
        };
        Some(Spread {
            median,
            min: values[0],
            max: values[values.len() - 1],
        })
    }

    /// Divides the first value of each pair by the second, and returns the median and range of
    /// these ratios. Comparing only adjacent runs cancels drift in the machine's speed.
    pub(crate) fn of_ratios(pairs: impl IntoIterator<Item = (f64, f64)>) -> Option<Spread> {
        Spread::of(pairs.into_iter().map(|(ours, theirs)| ours / theirs))
    }

    /// Formats the spread like `1.23 (1.10 to 1.31)`.
    pub(crate) fn text(&self) -> String {
        format!("{:.2} ({:.2} to {:.2})", self.median, self.min, self.max)
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "median": rounded(self.median), "least": rounded(self.min), "most": rounded(self.max) })
    }
}

/// Rounds to three decimals, to keep JSON reports readable.
pub(crate) fn rounded(x: f64) -> f64 {
    (x * 1000.0).round() / 1000.0
}

/// Formats a rate like `87`, `12.3k` or `431k`.
pub(crate) fn rate(per_second: f64) -> String {
    match per_second {
        r if r >= 99_950.0 => format!("{:.0}k", r / 1000.0),
        r if r >= 1000.0 => format!("{:.1}k", r / 1000.0),
        r => format!("{r:.0}"),
    }
}

/// Formats microseconds as milliseconds.
pub(crate) fn ms(us: f64) -> String {
    format!("{:.2}", us / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_of_the_sorted_values() {
        let s = Spread::of([9.0, 1.0, 5.0]).unwrap();
        assert_eq!((s.median, s.min, s.max), (5.0, 1.0, 9.0));
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 9.0]).unwrap().median, 3.0);
        assert_eq!(Spread::of([7.0]).unwrap().median, 7.0);
        assert_eq!(Spread::of([]), None);
        assert_eq!(Spread::of([1.0, f64::NAN]), None);
    }

    #[test]
    fn a_ratio_is_taken_within_each_pair() {
        // The machine was twice as fast in the second pair, which does not affect the ratio.
        let s = Spread::of_ratios([(10.0, 20.0), (20.0, 40.0), (30.0, 20.0)]).unwrap();
        assert_eq!((s.median, s.min, s.max), (0.5, 0.5, 1.5));
        assert_eq!(s.text(), "0.50 (0.50 to 1.50)");
        assert_eq!(Spread::of_ratios([(1.0, 0.0)]), None);
    }

    #[test]
    fn rates_are_short() {
        let texts: Vec<String> = [0.4, 999.0, 36_512.0, 99_960.0, 426_000.0]
            .into_iter()
            .map(rate)
            .collect();
        assert_eq!(texts, ["0", "999", "36.5k", "100k", "426k"]);
    }
}
