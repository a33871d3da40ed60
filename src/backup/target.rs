//! The point at which a restore stops, and whether an archive can reach it. No I/O.

use serde::{Deserialize, Serialize};

use pontoon_common::time::stamp;

use crate::manifest::{Coverage, Kind, Manifest, Part};

/// The point in a timeline at which a restore stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Target {
    /// The end of the archive.
    Newest,
    /// This log index.
    Index(u64),
    /// This time, in Unix milliseconds.
    Time(u64),
}

impl Target {
    /// Whether this target can be restored from the recovery window `coverage`. A time after the
    /// end of the window is accepted, and restores the last archived entry.
    pub fn is_reached_by(self, coverage: Coverage) -> bool {
        match self {
            Target::Newest => true,
            Target::Index(index) => coverage.has_index(index),
            Target::Time(ms) => coverage.has_time(ms),
        }
    }

    /// Like [`Target::is_reached_by`], but returns false for a time after the end of `coverage`.
    pub fn is_in(self, coverage: Coverage) -> bool {
        self.is_reached_by(coverage) && !matches!(self, Target::Time(ms) if ms > coverage.to_ms)
    }
}

/// The error message for a target outside `coverage`.
pub fn out_of_range(coverage: Coverage) -> String {
    format!("the backups cover {coverage}; choose a point in that range")
}

/// Returns a target at the log index of the newest full backup in `chain` that is not after
/// `limit`.
pub fn full_backup(chain: &[Manifest], limit: Target) -> Result<Target, String> {
    let parts = chain.iter().map(|manifest| &manifest.part);
    let bases = parts.filter(|part| part.kind == Kind::Base && is_within(part, limit));
    let index = bases.map(|base| base.last.index).max();
    Ok(Target::Index(
        index.ok_or("the archive has no full backup")?,
    ))
}

fn is_within(part: &Part, target: Target) -> bool {
    match target {
        Target::Newest => true,
        Target::Index(index) => part.last.index <= index,
        Target::Time(ms) => part.last_time_ms <= ms,
    }
}

/// Checks that `target` can be restored: `chain` must have a full backup at or before it, and no
/// gap in the log between that backup and `target`.
pub fn check_reachable(chain: &[Manifest], target: Target) -> Result<(), String> {
    let coverage = Coverage::of(chain).ok_or("the archive has no full backup")?;
    let parts_of = |kind| {
        chain
            .iter()
            .map(|m| &m.part)
            .filter(move |p| p.kind == kind)
    };

    let bases = parts_of(Kind::Base).filter(|base| is_within(base, target));
    let is_beyond = matches!(target, Target::Index(index) if index > coverage.to_index);
    let Some(mut last) = bases.max_by_key(|base| base.last).filter(|_| !is_beyond) else {
        return Err(out_of_range(coverage));
    };

    for log in parts_of(Kind::Log) {
        if log.first.index <= last.last.index + 1 && log.last.index > last.last.index {
            last = log;
        }
    }

    let index = last.last.index;
    if !is_within(last, target) || index == coverage.to_index || target == Target::Index(index) {
        return Ok(());
    }
    Err(format!(
        "the archive has a gap in the log after index {index} ({}); choose that index, an earlier \
         point, or a point after the next full backup",
        stamp(last.last_time_ms)
    ))
}
