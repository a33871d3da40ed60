//! The segment manager: preallocates the next segment, deletes obsolete segments and monitors free
//! disk space. It has its own thread, so that this work does not delay replies to clients.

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

/// The delay before a failed creation or deletion is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often free space is checked. It is also checked after each new segment, and by the writer
/// (`limits::LOG_SPACE_CHECK_LEN`).
pub(super) const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the writer waits for a segment on a full disk before it gives up.
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest pause between two steps of preallocation; a 64 MiB segment then takes 6 s. Without
/// pauses, writing the zeros blocks the log's syncs for about 100 ms, on all nodes at the same log
/// index. Pauses of 25 ms still halve the rate of syncs when three nodes share a disk.
const STEP_DELAY_MAX: Duration = SPACE_POLL_INTERVAL;
/// Preallocation aims to be this many times faster than the writer filled the previous segment.
const PREALLOCATION_SPEEDUP: u32 = 4;

/// The state that the segment manager's thread shares with the writer.
pub(super) struct SegmentManager {
    state: Mutex<State>,
    /// Wakes the segment manager's thread.
    wake: Condvar,
    /// Wakes the writer when an attempt to create a segment has finished.
    ready: Condvar,
}

struct State {
    spare: Option<(File, Header)>,
    /// Whether `spare` was created by an earlier process, which may not have synced the directory.
    spare_needs_dir_sync: bool,
    /// The number of the next segment to create.
    next_seq: u32,
    /// Whether that segment is zeroed, or only allocated.
    zeroes_next: bool,
    /// Segments to delete, oldest first.
    obsolete: VecDeque<u32>,
    /// The error of the last attempt to create a segment, if it failed.
    error: Option<(io::ErrorKind, String)>,
    /// When the writer last switched to a new segment.
    taken_at: Instant,
    /// How long the writer used the previous segment.
    fill_time: Duration,
    /// Whether the writer is blocked until a segment is ready.
    writer_waiting: bool,
    closing: bool,
}

impl State {
    fn is_out_of_space(&self) -> bool {
        matches!(self.error, Some((io::ErrorKind::StorageFull, _)))
    }

    /// Whether obsolete segments must be deleted to make room for a new one.
    fn must_delete_first(&self) -> bool {
        self.is_out_of_space() && !self.obsolete.is_empty()
    }

    /// Returns the pause after each step of a preallocation that has `steps` steps. The faster the
    /// writer filled the previous segment, the shorter the pause.
    fn step_delay(&self, steps: u32, hurry: bool) -> Duration {
        if hurry {
            Duration::ZERO
        } else {
            (self.fill_time / PREALLOCATION_SPEEDUP / steps.max(1)).min(STEP_DELAY_MAX)
        }
    }
}

impl SegmentManager {
    pub(crate) fn new(spare: Option<(File, Header)>, next_seq: u32) -> SegmentManager {
        let next_seq = spare.as_ref().map_or(next_seq, |(_, h)| h.seq + 1);
        let obsolete = VecDeque::new();
        let state = State {
            spare_needs_dir_sync: spare.is_some(),
            spare,
            next_seq,
            zeroes_next: true,
            obsolete,
            error: None,
            taken_at: Instant::now(),
            // Preallocate the first spare segment as slowly as possible. At full speed, it would
            // delay the syncs of the first election.
            fill_time: Duration::MAX,
            writer_waiting: false,
            closing: false,
        };
        SegmentManager {
            state: Mutex::new(state),
            wake: Condvar::new(),
            ready: Condvar::new(),
        }
    }

    /// Hands the preallocated next segment to the writer. If the segment is not ready, increments
    /// the `stalls` counter and waits for it. `zeroes_next` applies to the segment after it.
    pub(crate) fn take(&self, shared: &Shared, zeroes_next: bool) -> io::Result<(File, Header)> {
        let mut state = self.state.lock();
        if state.spare.is_none() {
            shared.counters.stalls.fetch_add(1, Ordering::Relaxed);
            if shared.options.pace.is_some() {
                // In the simulation the manager is a task, which cannot run while this call blocks.
                let seq = state.next_seq;
                drop(state);
                create_spare(shared, seq, true)?;
                state = self.state.lock();
            }
        }

        let deadline = Instant::now() + SEGMENT_TIMEOUT;
        loop {
            if state.spare.is_some() && state.spare_needs_dir_sync {
                // Without a directory sync, a power failure could lose the segment file and the
                // acknowledged entries in it. Syncing here avoids delaying startup.
                sync_dir(&shared.dir)?;
                state.spare_needs_dir_sync = false;
            }
            if let Some(spare) = state.spare.take() {
                shared.counters.half_used.store(false, Ordering::Relaxed);
                shared.counters.quarter_used.store(false, Ordering::Relaxed);
                state.writer_waiting = false;
                state.zeroes_next = zeroes_next;
                state.fill_time = state.taken_at.elapsed();
                state.taken_at = Instant::now();
                self.wake.notify_one();
                return Ok(spare);
            }

            state.writer_waiting = true;
            self.wake.notify_one();
            let timed_out = self.ready.wait_until(&mut state, deadline).timed_out();
            if timed_out || state.closing {
                let (kind, reason) = state
                    .error
                    .clone()
                    .unwrap_or((io::ErrorKind::TimedOut, "timed out".into()));
                let reason = format!("cannot create the next log segment: {reason}");
                return Err(io::Error::new(kind, reason));
            }
        }
    }

    /// Pauses between two of the `steps` of preallocation, unless the writer is waiting. Returns
    /// whether it is.
    fn pause(&self, steps: u32, hurry: bool) -> bool {
        let mut state = self.state.lock();
        let deadline = Instant::now() + state.step_delay(steps, hurry);
        while !state.writer_waiting && !state.closing {
            if self.wake.wait_until(&mut state, deadline).timed_out() {
                break;
            }
        }
        state.writer_waiting
    }

    /// Schedules these segments for deletion.
    pub(crate) fn delete(&self, seqs: Vec<u32>) {
        if !seqs.is_empty() {
            self.state.lock().obsolete.extend(seqs);
            self.wake.notify_one();
        }
    }

    /// Whether the last attempt to create a segment failed for lack of disk space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.state.lock().is_out_of_space()
    }

    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.wake.notify_all();
        self.ready.notify_all();
    }
}

/// The segment manager's next step.
enum Task {
    /// Create the segment with this number. The flag says whether the writer is waiting for it.
    Create(u32, bool),
    Delete(u32),
    CheckSpace,
    Stop,
}

/// Does all pending work and checks the free space. The simulation calls this instead of [`run`].
pub(super) fn run_once(shared: &Shared) -> io::Result<()> {
    loop {
        let task = {
            let state = shared.segment_manager.state.lock();
            match (&state.spare, state.obsolete.front()) {
                _ if state.closing => Task::Stop,
                (None, Some(seq)) if state.must_delete_first() => Task::Delete(*seq),
                (None, _) => Task::Create(state.next_seq, state.writer_waiting),
                (Some(_), Some(seq)) => Task::Delete(*seq),
                (Some(_), None) => Task::CheckSpace,
            }
        };

        match task {
            Task::Stop => return Ok(()),
            Task::Create(seq, writer_waiting) => create_spare(shared, seq, writer_waiting)?,
            Task::Delete(seq) => delete(shared, seq)?,
            Task::CheckSpace => {
                space::measure(shared);
                space::create_ballast(shared);
                return Ok(());
            }
        }
    }
}

/// The main loop of the segment manager's thread.
pub(super) fn run(shared: &Shared) {
    let manager = &shared.segment_manager;
    let mut checked_at = Instant::now();
    let mut failed_at: Option<Instant> = None;

    loop {
        let task = {
            let mut state = manager.state.lock();
            loop {
                let may_try = failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
                if state.closing {
                    break Task::Stop;
                } else if state.spare.is_none() && may_try && !state.must_delete_first() {
                    break Task::Create(state.next_seq, state.writer_waiting);
                } else if let Some(seq) = state.obsolete.front().filter(|_| may_try) {
                    break Task::Delete(*seq);
                } else if checked_at.elapsed() >= SPACE_POLL_INTERVAL {
                    break Task::CheckSpace;
                }
                manager.wake.wait_for(&mut state, SPACE_POLL_INTERVAL);
            }
        };

        let result = match task {
            Task::Stop => return,
            Task::Create(seq, writer_waiting) => create_spare(shared, seq, writer_waiting),
            Task::Delete(seq) => delete(shared, seq),
            Task::CheckSpace => {
                checked_at = Instant::now();
                space::measure(shared);
                space::create_ballast(shared);
                continue;
            }
        };

        failed_at = match result {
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

fn create_spare(shared: &Shared, seq: u32, writer_waiting: bool) -> io::Result<()> {
    let disk = &*shared.options.disk;
    let len = shared.options.segment_len;
    let writes_zeros = shared.segment_manager.state.lock().zeroes_next;
    let create = || {
        // Some free space is reserved for the store to apply deletes. A new segment may use that
        // reserve only once the active segment is a quarter full.
        let floors = SpaceFloors::of(&shared.options);
        let floor = if shared.counters.quarter_used.load(Ordering::Relaxed) {
            floors.reclaim
        } else {
            floors.background
        };
        if !writer_waiting && disk.free(&shared.dir)?.saturating_sub(len.into()) < floor {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let mut checked_at = Instant::now();
        segment::create(
            disk,
            &shared.dir,
            shared.key.as_ref(),
            seq,
            len,
            writes_zeros,
            || {
                if shared.options.pace.is_some() {
                    return false;
                }
                // Skip the pause if the writer has sped up, or if space is low: obsolete segments
                // cannot be deleted until this thread is free.
                let hurry = shared.counters.half_used.load(Ordering::Relaxed)
                    || shared.options.space.get() != Space::Ok;
                let is_awaited = shared
                    .segment_manager
                    .pause(len / segment::SYNC_STEP, hurry);
                if checked_at.elapsed() >= SPACE_POLL_INTERVAL {
                    checked_at = Instant::now();
                    space::measure(shared);
                    // Preallocation takes seconds, so create a new node's ballast file now instead of
                    // afterwards.
                    space::create_ballast(shared);
                }
                is_awaited
            },
        )
    };

    let mut created = create();
    if created
        .as_ref()
        .is_err_and(|e| e.kind() == io::ErrorKind::StorageFull)
    {
        // Another thread may have released the ballast since the attempt, so always retry.
        space::release_ballast(shared);
        created = create();
    }

    let mut state = shared.segment_manager.state.lock();
    let result = match created {
        Ok(spare) => {
            state.spare = Some(spare);
            state.next_seq = seq + 1;
            state.error = None;
            Ok(())
        }
        Err(e) => {
            state.error = Some((e.kind(), e.to_string()));
            Err(e)
        }
    };
    drop(state);

    shared.segment_manager.ready.notify_all();
    space::measure(shared);
    result
}

fn delete(shared: &Shared, seq: u32) -> io::Result<()> {
    recover::remove(&shared.dir, seq)?;
    shared.segment_manager.state.lock().obsolete.pop_front();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preallocation_is_paced_by_the_fill_time() {
        let manager = SegmentManager::new(None, 1);
        let total_pause = |fill_time, hurry| {
            let mut state = manager.state.lock();
            state.fill_time = Duration::from_secs(fill_time);
            state.step_delay(64, hurry) * 64
        };
        assert_eq!(total_pause(4, false), Duration::from_secs(1));
        assert_eq!(total_pause(20, false), Duration::from_secs(5));
        assert_eq!(total_pause(3600, false), STEP_DELAY_MAX * 64);
        assert_eq!(total_pause(3600, true), Duration::ZERO);
    }
}
