//! Stores each service's metric history in files named after the service's ID: `ID` has the first
//! 15 metrics, and `ID.2` up to 15 more. A file has one ring buffer for each time range (hour, day,
//! week). Each slot of a ring buffer holds one data point, and the point's time determines the
//! slot.
//!
//! Invariants:
//! - A file never exceeds 216 KiB: 864 slots of 256 bytes.
//! - The files are not fsynced, and nothing is cached in memory. A slot that is missing, corrupt or
//!   left over from before the ring buffer wrapped around fails its checksum or timestamp check,
//!   and is read as a gap in the data.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use strum::EnumCount;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use pontoon_common::background;
use pontoon_control::model::Service;

use super::metric::{Metric, Range, Reading};

/// The file format's version. It seeds the checksums, so that a slot written in another format
/// fails its checksum and is treated as missing.
const FORMAT: u64 = 1;
/// Number of metrics stored in one history file. Changing it changes the file format.
const METRICS_PER_FILE: usize = 15;
/// The suffix that follows the service's ID in the name of each file.
const SUFFIXES: [&str; Metric::COUNT.div_ceil(METRICS_PER_FILE)] = ["", ".2"];

/// One data point on disk: a checksum, the point's start time, and each metric's value and weight,
/// all little-endian.
type Slot = [[u8; 8]; 2 + 2 * METRICS_PER_FILE];

/// The directory of history files, which are named after the services' IDs.
pub(crate) struct History {
    dir: PathBuf,
}

impl History {
    /// Does not touch the disk: `dir` is created when the first reading is recorded.
    pub(crate) fn new(dir: PathBuf) -> History {
        History { dir }
    }

    fn paths(&self, id: &str) -> [PathBuf; SUFFIXES.len()] {
        SUFFIXES.map(|suffix| self.dir.join(format!("{id}{suffix}")))
    }

    /// Merges a reading into the data point that contains `at_ms`, in each range (hour, day, week).
    pub(crate) async fn record(&self, id: &str, at_ms: i64, reading: Reading) -> io::Result<()> {
        let dir = self.dir.clone();
        let paths = self.paths(id);
        let record = move || {
            fs::create_dir_all(dir)?;
            let mut parts = paths.iter().enumerate();
            parts.try_for_each(|(part, path)| record(path, part, at_ms, &reading))
        };
        background::blocking(record).await?
    }

    /// Reads the data points of `range`, beginning at `start_ms`.
    pub(crate) fn read(&self, id: &str, range: Range, start_ms: i64) -> io::Result<Vec<Reading>> {
        let mut points = vec![Reading::default(); range.points() as usize];
        for (part, path) in self.paths(id).iter().enumerate() {
            let file = match File::open(path) {
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };
            for (index, point) in (0..).zip(&mut points) {
                let at_ms = start_ms + index * range.step_ms();
                read_slot(&file, range, at_ms, part_of(point, part))?;
            }
        }
        Ok(points)
    }

    /// Deletes a service's history.
    pub(crate) fn remove(&self, id: &str) {
        self.paths(id).iter().for_each(|path| remove_file(path));
    }

    /// Deletes all history files except those of `services`. A killed console may have left the
    /// files of a deleted service.
    pub(crate) fn retain(&self, services: &[Service]) {
        let kept: HashSet<PathBuf> = services.iter().flat_map(|s| self.paths(&s.id)).collect();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if !kept.contains(&entry.path()) {
                remove_file(&entry.path());
            }
        }
    }
}

fn remove_file(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot delete the metric history");
    }
}

/// Returns the slice of a data point's metrics that is stored in history file number `part`.
fn part_of(point: &mut Reading, part: usize) -> &mut [(f64, f64)] {
    let mut parts = point.0.chunks_mut(METRICS_PER_FILE);
    parts.nth(part).unwrap_or_default()
}

fn record(path: &Path, part: usize, at_ms: i64, reading: &Reading) -> io::Result<()> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;

    for range in Range::ALL {
        let start_ms = at_ms - at_ms.rem_euclid(range.step_ms());
        let mut point = Reading::default();
        read_slot(&file, range, start_ms, part_of(&mut point, part))?;

        let slot = encode(start_ms, part_of(&mut point.merge(reading), part));
        file.write_all_at(slot.as_flattened(), offset(range, start_ms))?;
    }
    Ok(())
}

/// Reads the data point that starts at `start_ms` into `metrics`. Leaves `metrics` unchanged if the
/// slot is missing, corrupt or holds a point of another time.
fn read_slot(
    file: &File,
    range: Range,
    start_ms: i64,
    metrics: &mut [(f64, f64)],
) -> io::Result<()> {
    let mut slot = Slot::default();
    match file.read_exact_at(slot.as_flattened_mut(), offset(range, start_ms)) {
        Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(()),
        read => read?,
    }

    if slot[1] == start_ms.to_le_bytes() && slot[0] == checksum(&slot) {
        let number = |word: usize| f64::from_le_bytes(slot[word]);
        for (index, metric) in metrics.iter_mut().enumerate() {
            *metric = (number(2 + 2 * index), number(3 + 2 * index));
        }
    }
    Ok(())
}

fn offset(range: Range, start_ms: i64) -> u64 {
    let earlier_rings = Range::ALL.into_iter().take_while(|other| *other != range);
    let first: i64 = earlier_rings.map(Range::points).sum();
    let slot = first + (start_ms / range.step_ms()).rem_euclid(range.points());
    slot.cast_unsigned() * size_of::<Slot>() as u64
}

fn checksum(slot: &Slot) -> [u8; 8] {
    xxh3_64_with_seed(slot[1..].as_flattened(), FORMAT).to_le_bytes()
}

fn encode(start_ms: i64, metrics: &[(f64, f64)]) -> Slot {
    let mut slot = Slot::default();
    slot[1] = start_ms.to_le_bytes();
    for (index, (value, weight)) in metrics.iter().enumerate() {
        slot[2 + 2 * index] = value.to_le_bytes();
        slot[3 + 2 * index] = weight.to_le_bytes();
    }
    slot[0] = checksum(&slot);
    slot
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time that is a multiple of every range's step.
    const START_MS: i64 = 1_800_000_000_000;

    async fn add(history: &History, at_ms: i64, value: f64) {
        let reading = Reading::new(|_| Some((value, 1.0)));
        history.record("s-1", at_ms, reading).await.unwrap();
    }

    fn operations(history: &History, range: Range, now_ms: i64) -> Vec<Option<f64>> {
        let points = history.read("s-1", range, range.start_ms(now_ms)).unwrap();
        points.iter().map(|p| p.value(Metric::Operations)).collect()
    }

    #[tokio::test]
    async fn points_survive_a_restart_and_gaps_stay_gaps() {
        let dir = tempfile::tempdir().unwrap();
        let open = || History::new(dir.path().join("metrics"));
        assert_eq!(operations(&open(), Range::Hour, START_MS), [None; 240]);
        for (after_ms, value) in [(0, 10.0), (5_000, 20.0), (31_000, 60.0)] {
            add(&open(), START_MS + after_ms, value).await;
        }
        let now_ms = START_MS + 31_000;
        let hour = operations(&open(), Range::Hour, now_ms);
        assert_eq!(hour[236..], [None, Some(15.0), None, Some(60.0)]);
        let week = operations(&open(), Range::Week, now_ms);
        assert_eq!(week[334..], [None, Some(30.0)]);
    }

    #[tokio::test]
    async fn the_file_is_bounded_and_old_points_expire() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().into());
        let step_ms = Range::Week.step_ms();
        for point in 0..700 {
            add(&history, START_MS + point * step_ms, point as f64).await;
        }
        let len = dir.path().join("s-1").metadata().unwrap().len();
        assert_eq!(len, 216 * 1024);
        let now_ms = START_MS + 699 * step_ms;
        let expected: Vec<_> = (364..700).map(|point| Some(f64::from(point))).collect();
        assert_eq!(operations(&history, Range::Week, now_ms), expected);
        let later_ms = now_ms + Range::Week.span_ms();
        assert_eq!(operations(&history, Range::Week, later_ms), [None; 336]);
    }

    #[tokio::test]
    async fn a_corrupt_slot_is_a_gap_until_it_is_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().into());
        add(&history, START_MS, 1.0).await;
        let file = File::options().write(true).open(dir.path().join("s-1"));
        let at = offset(Range::Hour, START_MS) + 20;
        file.unwrap().write_all_at(b"junk", at).unwrap();
        assert_eq!(operations(&history, Range::Hour, START_MS)[239], None);
        assert_eq!(operations(&history, Range::Day, START_MS)[287], Some(1.0));
        add(&history, START_MS, 5.0).await;
        assert_eq!(operations(&history, Range::Hour, START_MS)[239], Some(5.0));
        history.retain(&[]);
        assert!(!dir.path().join("s-1").exists());
    }

    #[tokio::test]
    async fn a_history_without_the_second_file_is_continued() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().into());
        let first_point = || history.read("s-1", Range::Hour, START_MS).unwrap()[0];

        add(&history, START_MS, 10.0).await;
        fs::remove_file(dir.path().join("s-1.2")).unwrap();
        assert_eq!(first_point().value(Metric::HitRateHalf), None);

        add(&history, START_MS, 20.0).await;
        assert_eq!(first_point().value(Metric::HitRate), Some(15.0));
        assert_eq!(first_point().value(Metric::HitRateHalf), Some(20.0));

        history.remove("s-1");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
