//! Parses numbers, sizes and durations, with or without a unit.
//!
//! Invariants: a number without a unit is returned unchanged. A positive value is never rounded
//! down to zero, because zero often means "unlimited". A comma inside a number is refused, because
//! `1,500` means different things in different countries.

use std::time::Duration;

use super::text::{is_blank, trim};

/// One byte, as a unit for [`size`].
pub const BYTE: u64 = 1;
/// 1024 bytes.
pub(crate) const KIB: u64 = 1 << 10;
/// 1024 KiB.
pub const MIB: u64 = 1 << 20;

/// One millisecond, as a unit for [`duration`].
pub const MILLISECOND: Duration = Duration::from_millis(1);
/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
/// 60 seconds.
pub const MINUTE: Duration = Duration::from_secs(60);
/// 60 minutes.
pub(crate) const HOUR: Duration = Duration::from_secs(3600);
/// 24 hours.
pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// The prefixes of sizes, in ascending powers of 1024.
const SIZE_PREFIXES: [&str; 5] = ["", "k", "m", "g", "t"];

/// Each unit of time with its spellings; the first is the one used in messages.
const TIME_UNITS: [(Duration, &[&str]); 6] = [
    (MILLISECOND, &["milliseconds", "millisecond", "msec", "ms"]),
    (SECOND, &["seconds", "second", "secs", "sec", "s"]),
    (MINUTE, &["minutes", "minute", "mins", "min", "m"]),
    (HOUR, &["hours", "hour", "hrs", "hr", "h"]),
    (DAY, &["days", "day", "d"]),
    (DAY.saturating_mul(7), &["weeks", "week", "w"]),
];

/// Parses a whole number, which may contain underscores.
///
/// # Errors
/// Returns a message for the user if `text` is not a whole number that fits in a `u64`.
pub fn number(text: &str) -> Result<u64, String> {
    let digits = trim(text).replace('_', "");
    let invalid = |_| format!("invalid number {text:?}: use a whole number, 0 or more");
    digits.parse().map_err(invalid)
}

/// Parses a size such as `512MB`, `1.5 GiB` or `4g` into a number of `unit`s, rounded down. All
/// prefixes are powers of 1024.
///
/// # Errors
/// Returns a message for the user if the size is malformed, too large, or positive but less than
/// one `unit`.
pub fn size(text: &str, unit: u64) -> Result<u64, String> {
    if let Ok(bare) = number(text) {
        return Ok(bare);
    }

    let unit_name = match unit {
        BYTE => "bytes",
        KIB => "KiB",
        MIB => "MiB",
        _ => "GiB",
    };
    let invalid = |fix: &str| format!("invalid size {text:?}: {fix}");

    let Some(bytes) = parse_bytes(&trim(text).to_ascii_lowercase()) else {
        return Err(invalid(&format!(
            "use a whole number of {unit_name}, or a number with a unit, such as 512MB or 1.5GB"
        )));
    };

    match u64::try_from(bytes.numerator / bytes.denominator / u128::from(unit)) {
        Ok(0) if bytes.numerator > 0 => Err(invalid(&format!("use at least 1 {unit_name}"))),
        Ok(units) => Ok(units),
        Err(_) => Err(invalid("it is too large")),
    }
}

fn parse_bytes(text: &str) -> Option<Fraction> {
    let (amount, suffix) = Fraction::split(text)?;
    let prefix = match suffix {
        "" | "i" | "ib" => return None,
        "byte" | "bytes" => "",
        _ => {
            let mut stems = ["ib", "b", "i"].into_iter();
            stems.find_map(|s| suffix.strip_suffix(s)).unwrap_or(suffix)
        }
    };
    let power = SIZE_PREFIXES.iter().position(|known| *known == prefix)?;
    amount.times(1 << (10 * power))
}

/// Parses a duration such as `90s`, `1h 30m` or `2 days` into a whole number of `unit`s.
///
/// # Errors
/// Returns a message for the user if the duration is malformed, too long, or not a multiple of
/// `unit`.
pub fn duration(text: &str, unit: Duration) -> Result<u64, String> {
    if let Ok(bare) = number(text) {
        return Ok(bare);
    }

    let known = TIME_UNITS.iter().find(|(length, _)| *length == unit);
    let unit_name = known.map_or("units", |(_, names)| names[0]);
    let invalid = |fix: &str| format!("invalid duration {text:?}: {fix}");

    let Some(ms) = milliseconds_with_units(text) else {
        return Err(invalid(&format!(
            "use a whole number of {unit_name}, or a number with a unit, such as 30s, 10m, 1h or 7d"
        )));
    };

    if !ms.is_multiple_of(unit.as_millis()) {
        return Err(invalid(&format!("use a whole number of {unit_name}")));
    }
    u64::try_from(ms / unit.as_millis()).map_err(|_| invalid("it is too long"))
}

/// Parses a duration such as `1h 30m` into milliseconds. Every number must have a unit.
pub(super) fn milliseconds_with_units(text: &str) -> Option<u128> {
    let text = trim(text).to_ascii_lowercase();
    let mut rest = text.as_str();
    let mut total = 0_u128;
    loop {
        let (amount, after) = Fraction::split(rest)?;
        let end = after.find(|c: char| !c.is_ascii_alphabetic());
        let (name, after) = after.split_at(end.unwrap_or(after.len()));
        let (unit, _) = TIME_UNITS.iter().find(|(_, names)| names.contains(&name))?;

        let ms = amount.times(unit.as_millis())?;
        if !ms.numerator.is_multiple_of(ms.denominator) {
            return None;
        }
        total = total.checked_add(ms.numerator / ms.denominator)?;

        rest = after.trim_start_matches(|c| is_blank(c) || c == ',');
        if rest.is_empty() {
            return Some(total);
        }
    }
}

/// Parses a [`size`] into a number of MiB.
pub fn mebibytes(text: &str) -> Result<u64, String> {
    size(text, MIB)
}

/// Parses a [`duration`] into a number of milliseconds.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    duration(text, MILLISECOND)
}

/// Parses a [`duration`] into a number of seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    duration(text, SECOND)
}

/// Parses a [`duration`] into a number of days.
pub fn days(text: &str) -> Result<u64, String> {
    duration(text, DAY)
}

/// A decimal number as an exact fraction. With floating point, `1.1h` would not be exactly 3960
/// seconds.
struct Fraction {
    numerator: u128,
    denominator: u128,
}

impl Fraction {
    /// Parses the number at the start of `text`. Also returns the remaining text, trimmed.
    fn split(text: &str) -> Option<(Fraction, &str)> {
        let end = text.find(|c: char| !c.is_ascii_digit() && c != '.' && c != '_');
        let (digits, rest) = text.split_at(end.unwrap_or(text.len()));
        let digits = digits.replace('_', "");
        let (whole, decimals) = digits.split_once('.').unwrap_or((&digits, ""));
        let fraction = Fraction {
            numerator: format!("{whole}{decimals}").parse().ok()?,
            denominator: 10_u128.checked_pow(decimals.len().try_into().ok()?)?,
        };
        Some((fraction, trim(rest)))
    }

    fn times(self, factor: u128) -> Option<Fraction> {
        let numerator = self.numerator.checked_mul(factor)?;
        Some(Fraction { numerator, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_converted_and_bare_numbers_are_not() {
        for text in [
            "1024",
            " 1_024\r",
            "1GB",
            "1 gib",
            "1G",
            "1Gi",
            "1024mb",
            "1.0\u{a0}GB",
        ] {
            assert_eq!(mebibytes(text), Ok(1024), "{text:?}");
        }

        assert_eq!(size("1.5kb", BYTE), Ok(1536));
        assert_eq!(size("100 bytes", BYTE), Ok(100));
        assert_eq!(size("2TB", 1024 * MIB), Ok(2048));
        assert_eq!(mebibytes("1.2GB"), Ok(1228));
        assert_eq!(mebibytes("0GB"), Ok(0));
    }

    #[test]
    fn an_invalid_size_is_refused_with_the_fix() {
        for text in [
            "", "GB", "1.5", "1,5GB", "1,024", "-1GB", "1h", "1.2.3GB", "1ib", "1e3",
        ] {
            let error = mebibytes(text).unwrap_err();
            assert!(error.contains("whole number of MiB"), "{error}");
        }
        let small = "invalid size \"1kb\": use at least 1 MiB";
        assert_eq!(mebibytes("1kb").unwrap_err(), small);
        assert!(size("99999999TB", BYTE).unwrap_err().contains("too large"));
        assert!(mebibytes(&format!("{}TB", "9".repeat(38))).is_err());
    }

    #[test]
    fn durations_are_converted_and_bare_numbers_are_not() {
        for text in [
            "5400",
            "90m",
            "1.5H",
            "1h30m",
            " 1 hour, 30 Minutes ",
            "5400000ms",
        ] {
            assert_eq!(seconds(text), Ok(5400), "{text:?}");
        }
        assert_eq!(seconds("1.1h"), Ok(3960));
        assert_eq!(milliseconds(".5s"), Ok(500));
        assert_eq!(days("2 weeks"), Ok(14));
        assert_eq!(duration("1h", MINUTE), Ok(60));
    }

    #[test]
    fn an_invalid_duration_is_refused_with_the_fix() {
        for text in [
            "", "h", "1h30", "1,5h", "-1h", "1 month", "1GB", "0.5", "500ms",
        ] {
            let error = seconds(text).unwrap_err();
            assert!(error.contains("whole number of seconds"), "{error}");
        }
        assert!(milliseconds("0.5ms").is_err());
        assert!(
            seconds("9999999999999999w")
                .unwrap_err()
                .contains("too long")
        );
    }
}
