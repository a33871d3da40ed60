//! Parses points in time as users write them, such as `now`, `10m ago` or `2026-12-26 14:03`, with
//! or without a time zone.
//!
//! Invariants: an RFC 3339 timestamp is always interpreted as that standard defines. If a time zone
//! had to be assumed, the result names it. A local time that a clock change (daylight saving time)
//! skips or repeats is refused, and so is a date that does not start with the year.

use std::path::PathBuf;

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::{Offset, TimeZone};

use super::quantity::{milliseconds_with_units, number};
use super::text::trim;
use crate::time::{millis, stamp};

/// The system's time zone database, unless `TZDIR` names another.
const ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";
const EXPECTED: &str = "write it like 2026-11-25 14:03, 2026-11-25T14:03:07+01:00, 10m ago or now";

/// A time zone.
#[derive(Debug, Clone)]
pub struct Zone {
    name: String,
    rules: TimeZone,
}

impl Zone {
    /// UTC, in which Pontoon shows all times.
    pub fn utc() -> Zone {
        Zone {
            name: "UTC".into(),
            rules: TimeZone::UTC,
        }
    }

    /// Parses `UTC`, an offset such as `+01:00` or `UTC+1`, or a name such as `Europe/Berlin`.
    /// Empty text is UTC. Abbreviations are refused, because `CST` and `IST` each name several
    /// zones.
    ///
    /// # Errors
    /// Returns a message for the user if the time zone is unknown.
    pub fn parse(text: &str) -> Result<Zone, String> {
        let lower = trim(text).to_ascii_lowercase();
        let mut prefixes = ["utc", "gmt"].into_iter();
        let offset = prefixes.find_map(|prefix| lower.strip_prefix(prefix));
        let zone = match trim(offset.unwrap_or(&lower)) {
            "" | "z" | "etc/utc" => Some(Zone::utc()),
            name if name.contains('/') => Zone::named(name),
            offset => Zone::fixed(offset),
        };

        zone.ok_or_else(|| {
            format!(
                "unknown time zone {text:?}: use UTC, an offset such as +01:00, or a name from \
                 the system's tzdata package, such as Europe/Berlin"
            )
        })
    }

    fn fixed(text: &str) -> Option<Zone> {
        let digits = text.strip_prefix(['+', '-'])?;
        let (hours, minutes) = match digits.split_once(':') {
            Some(parts) => parts,
            None if digits.len() == 4 => digits.split_at_checked(2)?,
            None => (digits, "0"),
        };
        let hours = parse_field(hours).filter(|hours| *hours < 24)?;
        let minutes = parse_field(minutes).filter(|minutes| *minutes < 60)?;

        let seconds = i32::from(hours) * 3600 + i32::from(minutes) * 60;
        let (sign, seconds) = if text.starts_with('-') {
            ('-', -seconds)
        } else {
            ('+', seconds)
        };

        Some(Zone {
            name: format!("UTC{sign}{hours:02}:{minutes:02}"),
            rules: TimeZone::fixed(Offset::from_seconds(seconds).ok()?),
        })
    }

    /// Loads a zone from the time zone database. Each path component of the name is matched against
    /// a directory listing, so a name with `..` cannot escape from the database's directory.
    fn named(text: &str) -> Option<Zone> {
        let root = std::env::var_os("TZDIR").unwrap_or_else(|| ZONE_DIRECTORY.into());
        let mut path = PathBuf::from(root);
        let mut parts = Vec::new();
        for part in text.replace(' ', "_").split('/') {
            let entries = path.read_dir().ok()?.flatten();
            let mut names = entries.filter_map(|entry| entry.file_name().into_string().ok());
            let name = names.find(|name| name.eq_ignore_ascii_case(part))?;
            path.push(&name);
            parts.push(name);
        }

        let name = parts.join("/");
        let rules = TimeZone::tzif(&name, &std::fs::read(path).ok()?).ok()?;
        Some(Zone { name, rules })
    }
}

/// A point in time that a user specified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    /// Unix milliseconds.
    pub ms: u64,
    /// Whether the text was `now`. For a restore, that means the newest data.
    pub is_now: bool,
    /// The name of the time zone that was assumed, if the text was a local time without a zone.
    pub assumed_zone: Option<String>,
}

impl Moment {
    /// Returns a notice that tells the user which time zone was assumed, or `None` if none was.
    pub fn note(&self) -> Option<String> {
        let zone = self.assumed_zone.as_ref()?;
        let at = stamp(self.ms);
        Some(format!("no time zone given; assuming {zone}: {at}"))
    }
}

/// Parses a point in time. Relative times count back from `now_ms`, and `zone` applies if the text
/// has no time zone. A date without a time means 00:00 on that day, and a time without a date means
/// today.
///
/// # Errors
/// Returns a message for the user if the time is malformed, ambiguous or before 1970, or if its
/// time zone is unknown.
pub fn time(text: &str, now_ms: u64, zone: &Zone) -> Result<Moment, String> {
    let lower = trim(text).to_ascii_lowercase();
    let exact = |ms| Moment {
        ms,
        is_now: lower == "now",
        assumed_zone: None,
    };

    let moment = if lower == "now" {
        Ok(exact(now_ms))
    } else if let Ok(ms) = millis(trim(text)) {
        Ok(exact(ms))
    } else if let Some(span) = lower.strip_suffix("ago").and_then(milliseconds_with_units) {
        let ms = u64::try_from(span).ok().and_then(|s| now_ms.checked_sub(s));
        ms.map(exact).ok_or_else(|| EXPECTED.to_string())
    } else {
        parse_civil_time(&lower, now_ms, zone)
    };
    moment.map_err(|fix| format!("invalid timestamp {text:?}: {fix}"))
}

/// Parses a date, a time of day or both, followed by an optional zone.
fn parse_civil_time(text: &str, now_ms: u64, default_zone: &Zone) -> Result<Moment, String> {
    let end = text.find(|c: char| !c.is_ascii_digit() && !"-/.".contains(c));
    let (first, after_date) = text.split_at(end.unwrap_or(text.len()));
    let date = date(first);
    let after_yesterday = text.strip_prefix("yesterday");
    let rest = match date {
        Some(_) => after_date.strip_prefix(['t', ',']).unwrap_or(after_date),
        None => after_yesterday
            .or(text.strip_prefix("today"))
            .unwrap_or(text),
    };

    let rest = trim(rest);
    let (time, zone_text) = match parse_time_of_day(rest) {
        Some(found) => found,
        None if date.is_some() && !rest.starts_with(|c: char| c.is_ascii_digit()) => {
            (Time::midnight(), rest)
        }
        None => return Err(EXPECTED.into()),
    };
    let zone = match zone_text {
        "" => default_zone.clone(),
        named => Zone::parse(named)?,
    };

    let relative_date = || {
        let now = Timestamp::from_millisecond(now_ms.try_into().ok()?).ok()?;
        let today = zone.rules.to_datetime(now).date();
        after_yesterday.map_or(Some(today), |_| today.yesterday().ok())
    };
    let local = date
        .or_else(relative_date)
        .ok_or(EXPECTED)?
        .to_datetime(time);

    let candidates = zone.rules.to_ambiguous_timestamp(local);
    if candidates.is_ambiguous() {
        return Err(format!(
            "a clock change in {} skips or repeats this time; use UTC or an offset such as +01:00",
            zone.name
        ));
    }

    let at = candidates.unambiguous().map_err(|_| EXPECTED)?;
    Ok(Moment {
        ms: at.as_millisecond().try_into().map_err(|_| EXPECTED)?,
        is_now: false,
        assumed_zone: zone_text.is_empty().then_some(zone.name),
    })
}

fn date(text: &str) -> Option<Date> {
    let parts: Vec<&str> = text.split(['-', '/', '.']).collect();
    match parts[..] {
        [year, month, day] if year.len() == 4 => {
            Date::new(year.parse().ok()?, parse_field(month)?, parse_field(day)?).ok()
        }
        _ => None,
    }
}

/// Parses the time of day at the start of `text`, such as `14:03`, `14:03:07.250` or `2pm`. Also
/// returns the remaining text.
fn parse_time_of_day(text: &str) -> Option<(Time, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.');
    let (digits, rest) = text.split_at(end.unwrap_or(text.len()));
    let (digits, decimals) = digits.split_once('.').unwrap_or((digits, ""));
    let rest = trim(rest);
    let (word, after_word) = rest.split_once(' ').unwrap_or((rest, ""));
    let is_twelve_hour = word == "am" || word == "pm";

    let fields: Vec<i8> = digits.split(':').map(parse_field).collect::<Option<_>>()?;
    let (mut hour, minute, second) = match fields[..] {
        [hour, minute, second] => (hour, minute, second),
        [hour, minute] if decimals.is_empty() => (hour, minute, 0),
        [hour] if decimals.is_empty() && is_twelve_hour => (hour, 0, 0),
        _ => return None,
    };
    if is_twelve_hour {
        if !(1..=12).contains(&hour) {
            return None;
        }
        hour = hour % 12 + if word == "pm" { 12 } else { 0 };
    }

    let nanoseconds = format!("{decimals:0<9.9}").parse().ok()?;
    let time = Time::new(hour, minute, second, nanoseconds).ok()?;
    Some((
        time,
        if is_twelve_hour {
            trim(after_word)
        } else {
            rest
        },
    ))
}

/// Parses a number of one or two digits.
fn parse_field(text: &str) -> Option<i8> {
    let is_digits = text.len() <= 2 && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_digits)
}

/// Parses a full hour of the day, such as `3`, `03:00` or `3pm`.
///
/// # Errors
/// Returns a message for the user if `text` is not a full hour from 0 to 23.
pub fn hour(text: &str) -> Result<u8, String> {
    let lower = trim(text).to_ascii_lowercase();
    let typed = trim(lower.strip_suffix("utc").unwrap_or(&lower));
    let hour = match parse_time_of_day(typed) {
        Some((time, "")) if (time.minute(), time.second()) == (0, 0) => time.hour().try_into().ok(),
        _ => number(typed).ok().and_then(|hour| hour.try_into().ok()),
    };
    hour.filter(|hour: &u8| *hour < 24).ok_or_else(|| {
        format!("invalid hour {text:?}: use a full hour from 0 to 23, such as 3 or 03:00")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_in(text: &str, zone: &str) -> Result<Moment, String> {
        let now = millis("2026-12-26T23:30:00Z").unwrap();
        time(text, now, &Zone::parse(zone).unwrap())
    }

    #[test]
    fn times_without_a_zone_say_which_was_assumed() {
        for (text, zone, expected) in [
            ("2026-12-26 14:03", "", "UTC: 2026-12-26T14:03:00Z"),
            (
                " 2026-12-26T14:03:07.25\r",
                "utc",
                "UTC: 2026-12-26T14:03:07.25Z",
            ),
            ("2026/1/5, 2:03 PM", "Z", "UTC: 2026-01-05T14:03:00Z"),
            ("2026-12-26", "", "UTC: 2026-12-26T00:00:00Z"),
            ("14:03", "", "UTC: 2026-12-26T14:03:00Z"),
            ("Yesterday 12am", "", "UTC: 2026-12-25T00:00:00Z"),
            ("today 00:15", "UTC+1", "UTC+01:00: 2026-12-26T23:15:00Z"),
            (
                "2026-07-01T12:00",
                "europe/berlin",
                "Europe/Berlin: 2026-07-01T10:00:00Z",
            ),
        ] {
            let note = parse_in(text, zone).unwrap().note().unwrap();
            assert_eq!(note, format!("no time zone given; assuming {expected}"));
        }
    }

    #[test]
    fn a_zone_in_the_text_and_relative_times_assume_nothing() {
        for (text, expected) in [
            ("2026-12-26T14:03:07.250+01:00", "2026-12-26T13:03:07.25Z"),
            ("2026-12-26t14:03z", "2026-12-26T14:03:00Z"),
            ("2026-12-26 14:03:07 UTC", "2026-12-26T14:03:07Z"),
            ("2026-12-26 14:03 -0330", "2026-12-26T17:33:00Z"),
            ("2026-12-26 14:03 America/New_York", "2026-12-26T19:03:00Z"),
            ("2026-12-26 2pm America/Chicago", "2026-12-26T20:00:00Z"),
            ("10m ago", "2026-12-26T23:20:00Z"),
            ("1 Day 2 hours AGO", "2026-12-25T21:30:00Z"),
            (" Now ", "2026-12-26T23:30:00Z"),
        ] {
            let moment = parse_in(text, "+05:00").unwrap();
            assert_eq!((stamp(moment.ms), moment.note()), (expected.into(), None));
            assert_eq!(moment.is_now, text == " Now ");
        }
    }

    #[test]
    fn ambiguous_and_invalid_times_are_refused() {
        for (text, reason) in [
            ("", "write it like"),
            ("yesterday", "write it like"),
            ("10 ago", "write it like"),
            ("9999 weeks ago", "write it like"),
            ("01/02/2026 14:03", "write it like"),
            ("2026-02-30 14:03", "write it like"),
            ("2026-12-26 25:00", "write it like"),
            ("2026-12-26 14.03", "write it like"),
            ("1969-12-31 23:59", "write it like"),
            ("1798293780", "write it like"),
            ("2026-12-26 14:03 CST", "unknown time zone"),
            ("2026-12-26 14:03 Europe/../UTC", "unknown time zone"),
            ("2026-12-26 14:03 +1é1", "unknown time zone"),
            ("2026-03-29 02:30 Europe/Berlin", "skips or repeats"),
            ("2026-10-25 02:30 Europe/Berlin", "skips or repeats"),
        ] {
            let error = parse_in(text, "").unwrap_err();
            assert!(error.starts_with("invalid timestamp"), "{error}");
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn an_hour_is_a_number_or_a_full_hour() {
        for text in ["15", " 15:00 ", "3PM", "3:00 pm", "15:00 UTC"] {
            assert_eq!(hour(text), Ok(15), "{text}");
        }
        for text in ["", "24", "-1", "15:30", "13pm", "15:00 +01:00"] {
            assert!(hour(text).is_err(), "{text}");
        }
    }
}
