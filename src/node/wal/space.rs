//! Monitors free disk space, and keeps the ballast file that reserves room for deletes.
//!
//! Invariant: the log writer does not measure free space exactly, because that can require a
//! directory walk. It uses a constant-time [`crate::disk::FreeEstimate`] instead. The only
//! exception is one exact measurement after the writer has deleted the ballast file.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use pontoon_common::disk_space::Space;

use super::disk::{Disk, Os};
use super::{Options, Shared};

/// The pause after a measurement of free space, as a multiple of the measurement's duration.
const PAUSE_FACTOR: u32 = 100;
/// Replaces [`PAUSE_FACTOR`] when free space is below twice the low-space threshold.
const PAUSE_FACTOR_NEAR_MARK: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The free bytes that a node needs to open its log and its store.
const START_BYTES: u64 = 8 << 20;

/// The minimum number of bytes that each kind of work must leave free on the disk. The fields are
/// in descending order.
#[derive(Debug, Clone, Copy)]
pub struct SpaceFloors {
    /// The bytes that deferrable background work must leave free. Such work must not use the space
    /// gained by deleting the ballast file.
    pub background: u64,
    /// The bytes that must stay free during a compaction that reclaims the space of deleted keys.
    pub reclaim: u64,
    /// With fewer free bytes than this, even deletes are refused. The remaining space is for votes
    /// and for writes that are already accepted.
    pub deletes: u64,
}

impl SpaceFloors {
    pub fn of(options: &Options) -> SpaceFloors {
        let deletes = match options.ballast_len {
            0 => options.space_low / 8,
            ballast => (options.space_low / 8).min(ballast / 4),
        };
        SpaceFloors {
            background: options.ballast_len.clamp(2 * deletes, options.space_low),
            reclaim: with_margin(deletes),
            deletes,
        }
    }
}

#[derive(Default)]
pub(super) struct Monitor {
    next_measurement: Mutex<Option<Instant>>,
    /// Serializes free-space checks, so that a value read before the ballast file was deleted is
    /// not published after the deletion.
    checking: Mutex<()>,
}

/// Adds 25% of hysteresis to the free-space threshold `mark`. Writes that were refused below `mark`
/// resume at the returned number of free bytes.
fn with_margin(mark: u64) -> u64 {
    mark + mark / 4
}

/// See [`super::Log::spare_bytes`].
pub(super) fn spare(shared: &Shared) -> u64 {
    let free = shared.counters.free.load(Ordering::Relaxed);
    free.saturating_sub(SpaceFloors::of(&shared.options).reclaim)
}

/// Like [`check`], but first measures the free space exactly if a measurement is due. This is too
/// slow for the writer thread.
pub(super) fn measure(shared: &Shared) {
    let started = Instant::now();
    let mut next = shared.monitor.next_measurement.lock();

    if next.is_none_or(|next| next <= started) {
        let factor = match shared.options.disk.free(&shared.dir) {
            Ok(free) if free / 2 < shared.options.space_low => PAUSE_FACTOR_NEAR_MARK,
            Ok(_) => PAUSE_FACTOR,
            Err(error) => {
                tracing::warn!(%error, "cannot measure the free space of the log's disk");
                return;
            }
        };
        *next = Some(started + (started.elapsed() * factor).min(PAUSE_MAX));
    }
    check(shared);
}

/// Estimates the free space and publishes whether it is sufficient, low or exhausted. Deletes the
/// ballast file if the disk is almost full.
pub(super) fn check(shared: &Shared) {
    let _checking = shared.monitor.checking.lock();
    let disk = &shared.options.disk;
    let mark = shared.options.space_low;

    let free = match (shared.free_estimate)(&shared.dir) {
        Ok(free) if free < mark / 4 && delete_ballast(&shared.dir) => disk.free(&shared.dir),
        other => other,
    };
    match free {
        Ok(free) => publish(shared, free),
        Err(error) => tracing::warn!(%error, "cannot read the free space of the log's disk"),
    }
}

fn publish(shared: &Shared, free: u64) {
    let space = &shared.options.space;
    let mark = shared.options.space_low;
    shared.counters.free.store(free, Ordering::Relaxed);
    space.set_room(free.saturating_sub(mark));

    let before = space.get();
    let is_below = |mark, was_below| free < if was_below { with_margin(mark) } else { mark };
    let lacks_segment = shared.segment_manager.is_out_of_space();
    // If no new segment can be created, reserve the second half of the active segment for votes and
    // for writes that are already accepted.
    let log_is_full = lacks_segment && shared.counters.half_used.load(Ordering::Relaxed);
    let floor = SpaceFloors::of(&shared.options).deletes;
    let now = if is_below(floor, before == Space::Full) || log_is_full {
        Space::Full
    } else if is_below(mark, before != Space::Ok) || lacks_segment {
        Space::Low
    } else {
        Space::Ok
    };

    if now != before {
        space.set(now);
        match now {
            Space::Full => tracing::error!(free, mark, "disk full; rejecting all writes"),
            Space::Low => tracing::error!(
                free,
                mark,
                "disk nearly full; rejecting writes that add data"
            ),
            Space::Ok => tracing::info!(free, mark, "disk space recovered"),
        }
    }
}

/// Creates the ballast file if it is missing and there is room for it.
pub(super) fn create_ballast(shared: &Shared) {
    let len = shared.options.ballast_len;
    let path = shared.dir.join("ballast");
    // The length differs if the setting has changed or a power failure interrupted the creation.
    let exists = || fs::metadata(&path).is_ok_and(|metadata| metadata.len() == len);
    // The ballast itself must not push free space below the threshold, or keep it there.
    let fits = || shared.options.space.room() > len + len / 8;
    if len == 0 || !fits() || exists() {
        return;
    }

    // The writer may just have deleted the file, and not yet published how little space is free.
    check(shared);
    if !fits() {
        return;
    }

    let created = File::create(&path).and_then(|file| {
        shared.options.disk.allocate(&file, &path, len)?;
        // Without fallocate the file would stay empty, and would be recreated at every check.
        file.set_len(len)
    });
    if let Err(error) = created {
        tracing::warn!(%error, "cannot create the ballast file");
        let _ = fs::remove_file(&path);
    }
}

/// Marks disk space as low (unless it is already full), so that writes that add data are refused.
/// Then deletes the ballast file if it exists.
pub(super) fn release_ballast(shared: &Shared) {
    let _checking = shared.monitor.checking.lock();
    let space = &shared.options.space;
    space.set(Space::Low.max(space.get()));
    delete_ballast(&shared.dir);
}

/// Deletes the ballast file of the log in `dir` if the disk is full. The log does that by itself
/// only once it is open, which is too late for the store.
pub fn make_room_to_start(dir: &Path) {
    if Os.free(dir).is_ok_and(|free| free < START_BYTES) {
        delete_ballast(dir);
    }
}

/// Deletes the ballast file, and returns whether it existed.
fn delete_ballast(dir: &Path) -> bool {
    let deleted = fs::remove_file(dir.join("ballast")).is_ok();
    if deleted {
        tracing::error!("disk full; deleted the ballast file to free space");
    }
    deleted
}
