//! The segment manager: preallocates the next segment, deletes obsolete segments and monitors free
//! disk space. It has its own thread, so no reply waits for it.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use pontoon_common::disk_space::Space;
use pontoon_common::fs::sync_dir;

use super::segment::{self, Header};
use super::space::{self, SpaceFloors};
use super::{Shared, recover};

/// How often what failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the space is looked at, besides the looks of the writer (`limits::LOG_LOOK_LEN`) and after each segment.
pub(super) const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the writer waits for a segment on a full disk before it gives up.
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest pause between two steps of making a segment: one of 64 MiB takes 6 s. Without pauses a segment's zeros took the disk
/// for a tenth of a second, and the replies waited, of all nodes on it at the same log index; with 25 ms at most, three nodes
/// wrote 80 MB/s for two and a half seconds, in which each made half as many syncs.
const STEP_DELAY_MAX: Duration = SPACE_POLL_INTERVAL;
/// A segment is made in this part of the time that the one before it lasted.
const PREALLOCATION_SPEEDUP: u32 = 4;

/// What the keeper and the writer share.
pub(super) struct SegmentManager {
    desk: Mutex<State>,
    /// The keeper waits here.
    wake: Condvar,
    /// The writer waits here.
    ready: Condvar,
}

struct State {
    spare: Option<(File, Header)>,
    /// An earlier process made it, and may have been killed before its name was synced.
    found: bool,
    /// The number of the segment that is made next.
    next: u32,
    /// Segments to delete, oldest first.
    doomed: VecDeque<u32>,
    /// Why there is no spare.
    error: Option<(io::ErrorKind, String)>,
    /// When the writer took the last one, and how long the one before had lasted.
    taken: Instant,
    lasted: Duration,
    /// The writer waits.
    awaited: bool,
    closing: bool,
}

impl State {
    fn starved(&self) -> bool {
        matches!(self.error, Some((io::ErrorKind::StorageFull, _)))
    }

    /// Whether a segment is to be deleted before another can be made.
    fn frees(&self) -> bool {
        self.starved() && !self.doomed.is_empty()
    }

    /// How long to pause between two of the `steps` of making a segment: short where the writer will soon need it.
    fn pause(&self, steps: u32, hurry: bool) -> Duration {
        if hurry {
            Duration::ZERO
        } else {
            (self.lasted / PREALLOCATION_SPEEDUP / steps.max(1)).min(STEP_DELAY_MAX)
        }
    }
}

impl SegmentManager {
    pub fn new(spare: Option<(File, Header)>, next: u32) -> SegmentManager {
        let next = spare.as_ref().map_or(next, |(_, h)| h.seq + 1);
        let doomed = VecDeque::new();
        let desk = State {
            found: spare.is_some(),
            spare,
            next,
            doomed,
            error: None,
            taken: Instant::now(),
            // At full speed, the first segment would delay the syncs of the first election.
            lasted: Duration::MAX,
            awaited: false,
            closing: false,
        };
        SegmentManager {
            desk: Mutex::new(desk),
            wake: Condvar::new(),
            ready: Condvar::new(),
        }
    }

    /// The next segment. Waits where it is not made yet, which counts as a stall.
    pub fn take(&self, shared: &Shared) -> io::Result<(File, Header)> {
        let mut desk = self.desk.lock();
        if desk.spare.is_none() {
            shared.counters.stalls.fetch_add(1, Ordering::Relaxed);
            if shared.options.pace.is_some() {
                // The keeper is a task, and cannot work while this waits.
                let seq = desk.next;
                drop(desk);
                make(shared, seq, true)?;
                desk = self.desk.lock();
            }
        }
        let until = Instant::now() + SEGMENT_TIMEOUT;
        loop {
            if desk.spare.is_some() && desk.found {
                // What is acknowledged in it would go with its name. Not at the start, which that would hold up.
                sync_dir(&shared.dir)?;
                desk.found = false;
            }
            if let Some(spare) = desk.spare.take() {
                shared.counters.half_used.store(false, Ordering::Relaxed);
                shared.counters.quarter_used.store(false, Ordering::Relaxed);
                desk.awaited = false;
                desk.lasted = desk.taken.elapsed();
                desk.taken = Instant::now();
                self.wake.notify_one();
                return Ok(spare);
            }
            desk.awaited = true;
            self.wake.notify_one();
            let late = self.ready.wait_until(&mut desk, until).timed_out();
            if late || desk.closing {
                let (kind, why) = desk
                    .error
                    .clone()
                    .unwrap_or((io::ErrorKind::TimedOut, "timed out".into()));
                let why = format!("cannot create the next log segment: {why}");
                return Err(io::Error::new(kind, why));
            }
        }
    }

    /// Pauses between two of the `steps` of making a segment, but not where the writer waits for it.
    fn pause(&self, steps: u32, hurry: bool) {
        let mut desk = self.desk.lock();
        let until = Instant::now() + desk.pause(steps, hurry);
        while !desk.awaited && !desk.closing {
            if self.wake.wait_until(&mut desk, until).timed_out() {
                return;
            }
        }
    }

    /// Has these segments deleted.
    pub fn delete(&self, seqs: Vec<u32>) {
        if !seqs.is_empty() {
            self.desk.lock().doomed.extend(seqs);
            self.wake.notify_one();
        }
    }

    /// Whether no segment can be made for lack of space, whatever the disk says is free.
    pub fn starved(&self) -> bool {
        self.desk.lock().starved()
    }

    pub fn close(&self) {
        self.desk.lock().closing = true;
        self.wake.notify_all();
        self.ready.notify_all();
    }
}

/// What is next to do.
enum Task {
    /// A segment; the writer waits for it, or not yet.
    Make(u32, bool),
    Delete(u32),
    Look,
    End,
}

/// Does what waits, and what has to be done regularly; for a keeper that is a task.
pub(super) fn once(shared: &Shared) -> io::Result<()> {
    loop {
        let task = {
            let desk = shared.keeper.desk.lock();
            match (&desk.spare, desk.doomed.front()) {
                _ if desk.closing => Task::End,
                (None, Some(seq)) if desk.frees() => Task::Delete(*seq),
                (None, _) => Task::Make(desk.next, desk.awaited),
                (Some(_), Some(seq)) => Task::Delete(*seq),
                (Some(_), None) => Task::Look,
            }
        };
        match task {
            Task::End => return Ok(()),
            Task::Make(seq, awaited) => make(shared, seq, awaited)?,
            Task::Delete(seq) => delete(shared, seq)?,
            Task::Look => {
                space::measure(shared);
                space::create_ballast(shared);
                return Ok(());
            }
        }
    }
}

/// The keeper's thread.
pub(super) fn run(shared: &Shared) {
    let keeper = &shared.keeper;
    let mut looked = Instant::now();
    let mut failed_at: Option<Instant> = None;
    loop {
        let task = {
            let mut desk = keeper.desk.lock();
            loop {
                let may_try = failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
                if desk.closing {
                    break Task::End;
                } else if desk.spare.is_none() && may_try && !desk.frees() {
                    break Task::Make(desk.next, desk.awaited);
                } else if let Some(seq) = desk.doomed.front().filter(|_| may_try) {
                    break Task::Delete(*seq);
                } else if looked.elapsed() >= SPACE_POLL_INTERVAL {
                    break Task::Look;
                }
                keeper.wake.wait_for(&mut desk, SPACE_POLL_INTERVAL);
            }
        };
        let done = match task {
            Task::End => return,
            Task::Make(seq, awaited) => make(shared, seq, awaited),
            Task::Delete(seq) => delete(shared, seq),
            Task::Look => {
                looked = Instant::now();
                space::measure(shared);
                space::create_ballast(shared);
                continue;
            }
        };
        failed_at = match done {
            Ok(()) => None,
            Err(error) => {
                if failed_at.is_none() {
                    tracing::error!(%error, "cannot create or delete a log segment; retrying");
                }
                Some(Instant::now())
            }
        };
    }
}

fn make(shared: &Shared, seq: u32, awaited: bool) -> io::Result<()> {
    let disk = &*shared.options.disk;
    let len = shared.options.segment_len;
    let create = || {
        // Deletes need room in the store too, so the log takes theirs only when it will soon run out.
        let floors = SpaceFloors::of(&shared.options);
        let floor = if shared.counters.quarter_used.load(Ordering::Relaxed) {
            floors.reclaim
        } else {
            floors.background
        };
        if !awaited && disk.free(&shared.dir)?.saturating_sub(len.into()) < floor {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut looked = Instant::now();
        segment::create(disk, &shared.dir, seq, len, || {
            if shared.options.pace.is_some() {
                return;
            }
            // The writer may have become quicker than it was; and where room is short, what is to be deleted waits for this thread.
            let hurry = shared.counters.half_used.load(Ordering::Relaxed)
                || shared.options.space.get() != Space::Ok;
            shared.keeper.pause(len / segment::STEP, hurry);
            if looked.elapsed() >= SPACE_POLL_INTERVAL {
                looked = Instant::now();
                space::measure(shared);
                // A new node must not be without its reserve for as long as this segment takes.
                space::create_ballast(shared);
            }
        })
    };
    let mut made = create();
    if made
        .as_ref()
        .is_err_and(|e| e.kind() == io::ErrorKind::StorageFull)
    {
        // Another thread may have released it since the attempt, so retry in any case.
        space::release_ballast(shared);
        made = create();
    }
    let mut desk = shared.keeper.desk.lock();
    let result = match made {
        Ok(spare) => {
            desk.spare = Some(spare);
            desk.next = seq + 1;
            desk.error = None;
            Ok(())
        }
        Err(e) => {
            desk.error = Some((e.kind(), e.to_string()));
            Err(e)
        }
    };
    drop(desk);
    shared.keeper.ready.notify_all();
    space::measure(shared);
    result
}

fn delete(shared: &Shared, seq: u32) -> io::Result<()> {
    recover::remove(&shared.dir, seq)?;
    shared.keeper.desk.lock().doomed.pop_front();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_made_as_slowly_as_there_is_time() {
        let keeper = SegmentManager::new(None, 1);
        let making = |lasted, hurry| {
            let mut desk = keeper.desk.lock();
            desk.lasted = Duration::from_secs(lasted);
            desk.pause(64, hurry) * 64
        };
        assert_eq!(making(4, false), Duration::from_secs(1));
        assert_eq!(making(20, false), Duration::from_secs(5));
        assert_eq!(making(3600, false), STEP_DELAY_MAX * 64);
        assert_eq!(making(3600, true), Duration::ZERO);
    }
}
