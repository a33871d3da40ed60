//! Formats metric values with their units, and chooses round steps for their axes.

use pontoon_console_monitoring::metrics_history::Unit;

/// Formats a value with about three significant digits and its unit, such as `1.5 ms` or `12.3k/s`.
pub(super) fn format(value: f64, unit: Unit) -> String {
    const BYTES: &[&str] = &[" B", " KiB", " MiB", " GiB", " TiB"];
    const COUNTS: &[&str] = &["", "k", "M", "G"];
    match unit {
        Unit::Count => scaled(value, 1000.0, COUNTS),
        Unit::PerSecond => scaled(value, 1000.0, COUNTS) + "/s",
        Unit::Microseconds => scaled(value, 1000.0, &[" µs", " ms", " s"]),
        Unit::Bytes => scaled(value, 1024.0, BYTES),
        Unit::BytesPerSecond => scaled(value, 1024.0, BYTES) + "/s",
        Unit::Percent => scaled(value, 1000.0, &["%"]),
    }
}

fn scaled(mut value: f64, base: f64, suffixes: &[&str]) -> String {
    let mut index = 0;
    while value.round() >= base && index + 1 < suffixes.len() {
        (value, index) = (value / base, index + 1);
    }
    let precision = match value {
        ..10.0 => 100.0,
        ..100.0 => 10.0,
        _ => 1.0,
    };
    let rounded = (value * precision).round() / precision;
    format!("{rounded}{}", suffixes[index])
}

/// Returns the interval between axis labels: the smallest round number, at least 1, such that five
/// intervals cover `max`.
pub(super) fn step(max: f64, unit: Unit) -> f64 {
    let least = (max / 5.0).max(1.0);
    if matches!(unit, Unit::Bytes | Unit::BytesPerSecond) {
        return least.log2().ceil().exp2();
    }
    let power = 10f64.powf(least.log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|factor| factor * power);
    steps.find(|step| *step >= least).unwrap_or(10.0 * power)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_short_and_have_units() {
        for (value, unit, text) in [
            (0.0, Unit::Count, "0"),
            (12_345.0, Unit::PerSecond, "12.3k/s"),
            (0.126, Unit::PerSecond, "0.13/s"),
            (999.7, Unit::Microseconds, "1 ms"),
            (2_500_000.0, Unit::Microseconds, "2.5 s"),
            (805_306_368.0, Unit::Bytes, "768 MiB"),
            (1536.0, Unit::BytesPerSecond, "1.5 KiB/s"),
            (1200.0, Unit::Percent, "1200%"),
        ] {
            assert_eq!(format(value, unit), text);
        }
    }

    #[test]
    fn steps_are_round() {
        assert_eq!(step(0.0, Unit::Count), 1.0);
        assert_eq!(step(100.0, Unit::Percent), 20.0);
        assert_eq!(step(2600.0, Unit::PerSecond), 1000.0);
        assert_eq!(step(4096.0, Unit::Bytes), 1024.0);
    }
}
