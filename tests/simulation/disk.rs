//! A simulated disk: real files, normally on tmpfs, and a record of which sectors were synced.
//!
//! Synced data is never lost, unless corruption is injected. Unsynced data survives a process
//! crash, but a power cut loses random sectors of it, including sectors that were written before
//! the node's last restart. This also models direct writes, which wait in the disk's own cache.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use pontoon_common::background::SimulatedLatency;
use pontoon_wal::disk::Disk;

use crate::durable::{Durable, EntryMarks};

const SECTOR: u64 = 512;

/// A node's disk, which persists across restarts. Clones share their state.
#[derive(Clone)]
pub(crate) struct SimDisk(Arc<Mutex<Inner>>);

struct Inner {
    rng: SmallRng,
    /// The previous contents of the sectors that were written but not synced.
    unsynced: BTreeMap<PathBuf, BTreeMap<u64, Vec<u8>>>,
    durable: Durable,
    /// If set, the power fails after this many more operations.
    power_cut_in: Option<u32>,
    is_offline: bool,
    /// Whether the next sync fails.
    next_sync_fails: bool,
    slow: bool,
    /// Number of unsynced sectors that power cuts have reverted so far.
    lost_sectors: u64,
    /// The number of failed syncs so far.
    failed_syncs: u64,
}

impl SimDisk {
    pub(crate) fn new(seed: u64) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(Inner {
            rng: SmallRng::seed_from_u64(seed),
            unsynced: BTreeMap::new(),
            durable: Durable::default(),
            power_cut_in: None,
            is_offline: false,
            next_sync_fails: false,
            slow: false,
            lost_sectors: 0,
            failed_syncs: 0,
        })))
    }

    /// Returns a source of random durations for the I/O of the log and the store.
    pub(crate) fn latency(&self) -> SimulatedLatency {
        let this = self.clone();
        Arc::new(move || {
            let mut inner = this.0.lock();
            let us = if inner.slow {
                inner.rng.random_range(20_000..400_000)
            } else {
                inner.rng.random_range(100..4000)
            };
            Duration::from_micros(us)
        })
    }

    pub(crate) fn set_slow(&self, slow: bool) {
        self.0.lock().slow = slow;
    }

    pub(crate) fn fail_next_sync(&self) {
        self.0.lock().next_sync_fails = true;
    }

    /// Schedules a power cut during one of the next six operations.
    pub(crate) fn schedule_power_cut(&self) {
        let mut inner = self.0.lock();
        let n = inner.rng.random_range(0..6);
        inner.power_cut_in = Some(n);
    }

    pub(crate) fn cancel_power_cut(&self) {
        self.0.lock().power_cut_in = None;
    }

    /// Whether the disk has lost power or was stopped.
    pub(crate) fn is_offline(&self) -> bool {
        self.0.lock().is_offline
    }

    /// The numbers of lost sectors and failed syncs.
    pub(crate) fn losses(&self) -> (u64, u64) {
        let inner = self.0.lock();
        (inner.lost_sectors, inner.failed_syncs)
    }

    /// Fails all further operations, because the node has crashed. If `power_lost`, also reverts
    /// random unsynced sectors.
    pub(crate) fn stop(&self, power_lost: bool) {
        let inner = &mut *self.0.lock();
        inner.is_offline = true;
        if !power_lost {
            return;
        }

        let kept_percent = inner.rng.random_range(0..=100);
        for (path, sectors) in std::mem::take(&mut inner.unsynced) {
            let Ok(file) = File::options().read(true).write(true).open(&path) else {
                continue;
            };

            let mut lost_sectors = Vec::new();
            for (sector, bytes) in sectors {
                if inner.rng.random_range(0..100) >= kept_percent {
                    // Count the sector as lost only if reverting it changes its contents. Losing a
                    // sector that holds only padding tests nothing.
                    let mut written = vec![0; bytes.len()];
                    let _ = file.read_exact_at(&mut written, sector * SECTOR);
                    inner.lost_sectors += u64::from(written != bytes);
                    lost_sectors.push(sector);
                    file.write_all_at(&bytes, sector * SECTOR)
                        .expect("a file in memory");
                }
            }
            inner.durable.lose_sectors(&path, &lost_sectors);
        }
    }

    /// Whether this log entry is durable on the disk.
    pub(crate) fn holds(&self, index: u64, term: u64) -> bool {
        self.0.lock().durable.holds(index, term)
    }

    /// Returns the entries that were written since the last call, synced or not.
    pub(crate) fn take_written(&self) -> EntryMarks {
        std::mem::take(&mut self.0.lock().durable.written)
    }

    /// Brings the disk back online when its node restarts, and cancels scheduled failures.
    pub(crate) fn start(&self) {
        let mut inner = self.0.lock();
        inner.is_offline = false;
        inner.power_cut_in = None;
        inner.next_sync_fails = false;
    }
}

/// The final path of a segment, which is first created with the extension `.new`.
fn final_path(path: &Path) -> PathBuf {
    if path.extension().is_some_and(|e| e == "new") {
        path.with_extension("")
    } else {
        path.into()
    }
}

/// The length of the earlier records that a write repeats in its first page. New records start at
/// the first word that replaces zeros. Returns 0 if there are none, as in recovery's writes.
fn repeated_len(file: &File, bytes: &[u8], offset: u64) -> usize {
    let mut old_bytes = vec![0; bytes.len()];
    let _ = file.read_exact_at(&mut old_bytes, offset);

    let mut words = old_bytes.chunks(8).zip(bytes.chunks(8));
    let first_new = words.position(|(old, new)| old != new && old == [0; 8]);
    first_new.map_or(0, |word| word * 8)
}

/// The state of the power supply during one operation.
#[derive(PartialEq)]
enum Power {
    On,
    /// The power fails during this operation.
    Failing,
    Off,
}

impl Inner {
    fn start_operation(&mut self) -> Power {
        if self.is_offline {
            return Power::Off;
        }
        self.power_cut_in = match self.power_cut_in {
            Some(0) => {
                self.is_offline = true;
                return Power::Failing;
            }
            left => left.map(|left| left - 1),
        };
        Power::On
    }
}

fn power_off_error<T>() -> io::Result<T> {
    Err(io::Error::other("the power is off"))
}

impl Disk for SimDisk {
    fn write_at(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut inner = self.0.lock();
        let power = inner.start_operation();
        if power == Power::Off {
            return power_off_error();
        }

        let image = inner.unsynced.entry(final_path(path)).or_default();
        let length = file.metadata()?.len();
        for sector in offset / SECTOR..(offset + bytes.len() as u64).div_ceil(SECTOR) {
            image.entry(sector).or_insert_with(|| {
                let mut old_bytes = vec![0; SECTOR as usize];
                let existing_len = length.saturating_sub(sector * SECTOR).min(SECTOR) as usize;
                old_bytes.truncate(existing_len);
                let _ = file.read_exact_at(&mut old_bytes, sector * SECTOR);
                old_bytes
            });
        }

        let repeated = repeated_len(file, bytes, offset);

        // A write that is interrupted by a power cut may still have reached the disk.
        file.write_all_at(bytes, offset)?;
        let start = offset + repeated as u64;
        inner
            .durable
            .write(&final_path(path), &bytes[repeated..], start);
        match power {
            Power::On => Ok(()),
            _ => power_off_error(),
        }
    }

    fn sync(&self, _: &File, path: &Path) -> io::Result<()> {
        let mut inner = self.0.lock();
        if inner.start_operation() != Power::On {
            return power_off_error();
        }
        if std::mem::take(&mut inner.next_sync_fails) {
            inner.failed_syncs += 1;
            return Err(io::Error::other("simulated: an input or output error"));
        }

        inner.unsynced.remove(&final_path(path));
        inner.durable.sync(&final_path(path));
        Ok(())
    }

    fn allocate(&self, file: &File, _: &Path, len: u64) -> io::Result<()> {
        match self.0.lock().start_operation() {
            Power::On => file.set_len(len),
            _ => power_off_error(),
        }
    }

    fn free(&self, _: &Path) -> io::Result<u64> {
        Ok(1 << 40)
    }
}
