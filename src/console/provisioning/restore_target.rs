//! The point in a service's history up to which a restore or a fork recovers the data.
//!
//! Invariant: a target's time is stored as an absolute time, so it means the same whenever it is
//! read.

use std::fmt;

use pontoon_backup::target::Target;
use pontoon_backup::{check_restore_time, now_ms};
use pontoon_common::input::{self, Zone};
use pontoon_common::time::{millis, stamp};

use crate::error::Error;

/// A moment in the history of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PointInTime {
    /// The latest state.
    Newest,
    /// The state as of the given log index.
    Index(u64),
    /// The state as of the given time, held both as RFC 3339 text and in Unix milliseconds.
    Time(String, u64),
}

impl PointInTime {
    /// Parses the restore point that a user asked for. A time without a zone is in UTC.
    ///
    /// # Errors
    /// Fails if the time is invalid or more than a minute in the future, or if both `index` and
    /// `time` are given.
    pub fn of(index: Option<u64>, time: Option<&str>) -> Result<PointInTime, Error> {
        point_in_zone(index, time, &Zone::utc())
    }

    /// Serializes the point for storage in the database.
    fn name(&self) -> String {
        match self {
            PointInTime::Newest => "newest".into(),
            PointInTime::Index(index) => format!("index={index}"),
            PointInTime::Time(text, _) => format!("time={text}"),
        }
    }

    /// Parses the output of [`PointInTime::name`].
    fn named(name: &str) -> Result<PointInTime, Error> {
        match name.split_once('=') {
            Some(("index", n)) => PointInTime::of(n.parse().ok(), None),
            Some(("time", text)) => PointInTime::of(None, Some(text)),
            _ => Ok(PointInTime::Newest),
        }
    }
}

impl From<&PointInTime> for Target {
    fn from(point: &PointInTime) -> Target {
        match *point {
            PointInTime::Newest => Target::Newest,
            PointInTime::Index(index) => Target::Index(index),
            PointInTime::Time(_, ms) => Target::Time(ms),
        }
    }
}

/// Describes the point for users.
impl fmt::Display for PointInTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PointInTime::Newest => f.write_str("the latest state"),
            PointInTime::Index(index) => write!(f, "log index {index}"),
            PointInTime::Time(text, _) => f.write_str(text),
        }
    }
}

/// Like [`PointInTime::of`], but a time without a zone is in `zone`.
pub fn point_in_zone(
    index: Option<u64>,
    time: Option<&str>,
    zone: &Zone,
) -> Result<PointInTime, Error> {
    match (index, time) {
        (None, None) => Ok(PointInTime::Newest),
        (Some(index), None) => Ok(PointInTime::Index(index)),
        (None, Some(time)) => {
            let moment = input::time(time, now_ms(), zone).map_err(Error::Invalid)?;
            if moment.is_now {
                return Ok(PointInTime::Newest);
            }

            let ms = check_restore_time(moment.ms).map_err(Error::Invalid)?;
            // Store an absolute time: the text is parsed again later, when a relative time such
            // as `10m ago` would mean a different moment.
            let text = millis(time).map_or_else(|_| stamp(ms), |_| time.to_string());
            Ok(PointInTime::Time(text, ms))
        }
        _ => Err(Error::Invalid(
            "specify either a log index or a time, not both".into(),
        )),
    }
}

/// The state that a restore or fork produces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreTarget {
    /// The point at which the restore stops.
    pub moment: PointInTime,
    /// Give each key the time to live that it had at that point, instead of its original expiry
    /// time.
    pub shift_expiry: bool,
}

/// The suffix of a stored target that has `shift_expiry`.
const SHIFTED: &str = " shift-expiry";

impl RestoreTarget {
    /// The latest state, with the original expiry times.
    pub const NEWEST: RestoreTarget = RestoreTarget {
        moment: PointInTime::Newest,
        shift_expiry: false,
    };

    /// Serializes the target for storage in the database.
    pub(crate) fn name(&self) -> String {
        let shifted = if self.shift_expiry { SHIFTED } else { "" };
        format!("{}{shifted}", self.moment.name())
    }

    /// Parses the output of [`RestoreTarget::name`].
    pub(crate) fn named(name: &str) -> Result<RestoreTarget, Error> {
        let moment = name.strip_suffix(SHIFTED);
        Ok(RestoreTarget {
            moment: PointInTime::named(moment.unwrap_or(name))?,
            shift_expiry: moment.is_some(),
        })
    }
}

/// A restore target, and the backups to take it from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreChoice {
    pub target: RestoreTarget,
    /// Restore only the newest full backup, without replaying the log after it.
    pub full_backup: bool,
    /// The timeline to restore from. By default, the newest timeline that contains the target.
    pub timeline: Option<String>,
}

/// The suffixes that encode `full_backup` and `timeline` in a serialized `RestoreChoice`.
const FULL_BACKUP: &str = " full-backup";
const TIMELINE: &str = " timeline=";

impl From<RestoreTarget> for RestoreChoice {
    fn from(target: RestoreTarget) -> RestoreChoice {
        RestoreChoice {
            target,
            full_backup: false,
            timeline: None,
        }
    }
}

impl RestoreChoice {
    /// Whether this is the service's latest state.
    pub fn is_latest(&self) -> bool {
        self.target.moment == PointInTime::Newest && !self.full_backup && self.timeline.is_none()
    }

    /// Serializes the choice for storage in the database.
    pub fn name(&self) -> String {
        let mut name = self.target.name();
        if self.full_backup {
            name += FULL_BACKUP;
        }
        if let Some(timeline) = &self.timeline {
            name.extend([TIMELINE, timeline]);
        }
        name
    }

    /// Parses the output of [`RestoreChoice::name`].
    pub fn named(name: &str) -> Result<RestoreChoice, Error> {
        let (rest, timeline) = name.split_once(TIMELINE).unzip();
        let rest = rest.unwrap_or(name);
        let target = rest.strip_suffix(FULL_BACKUP);

        Ok(RestoreChoice {
            target: RestoreTarget::named(target.unwrap_or(rest))?,
            full_backup: target.is_some(),
            timeline: timeline.map(Into::into),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_fixed_when_it_is_read() {
        let of = |text| PointInTime::of(None, Some(text));
        assert_eq!(of(" NOW").unwrap(), PointInTime::Newest);
        assert_eq!(
            of("2020-02-03 14:03").unwrap().to_string(),
            "2020-02-03T14:03:00Z"
        );

        let exact = "2020-02-03T14:03:07+01:00";
        assert_eq!(of(exact).unwrap().to_string(), exact);

        let relative = of("10m ago").unwrap();
        assert_eq!(PointInTime::named(&relative.name()).unwrap(), relative);
        assert!(millis(&relative.to_string()).is_ok());
        assert!(of("2999-01-01 00:00").is_err());
    }
}
