//! The single thread that writes to RocksDB, and its queue.
//!
//! Invariants: changes are written in submission order, in whole entries, together with the
//! position of the last one. After an error nothing more is written, and every waiter receives the
//! error. The queue's lock is never held during disk I/O.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::{Notify, watch};

use pontoon_common::{background, memory};

use super::backend::{Backend, Directory};
use super::large_rows::LargeRows;
use super::write_buffer::WriteBuffer;
use super::{Error, FatalHook, Position, WriteBatch, current, heap};
use crate::limits;

/// How often a failed merge in the background is looked for.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// How often is looked whether merging has caught up, while the writer waits for that.
const RUNS_INTERVAL: Duration = Duration::from_millis(10);
/// How often a full disk is tried again.
const FULL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the disk is left to others after each MiB of a run: one of 16 MiB takes 0.8 s more. Without it, syncs of the log would
/// meet one of the run's each time, until it is written.
const WRITE_DELAY: Duration = Duration::from_millis(50);
/// A run rests while no more than a window and this part of one waits, itself included. Without pipelining hardly more comes at
/// peak. Beyond, the writer would fall behind, and those who write wait for it.
const DELAY_BACKLOG_DIVISOR: usize = 8;
/// Positions without rows (marks of the service time) are written this many times less often than rows.
const IDLE_FACTOR: u32 = 6;
/// How much lower than clients' threads the writer's and RocksDB's rank: they yield where both want a core.
const NICENESS: i32 = 5;
/// The store is idle when fewer bytes than this wait after [`HEALTH_INTERVAL`].
const IDLE_BYTES: usize = 256 * 1024;
/// How often compaction is retried while the disk may still be too small for it.
const COMPACTION_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Tells whoever asked.
pub type Reply<T> = Box<dyn FnOnce(Result<T, Error>) + Send>;

/// Submitted changes, and the position after them.
type Unwritten = (WriteBuffer, Option<Position>);

/// What is asked of the writer, besides writing.
pub enum Request {
    /// Write all that was submitted before.
    Flush(Reply<Option<Position>>),
    /// The same, then a checkpoint in that new directory.
    Checkpoint(PathBuf, Reply<Position>),
    /// Write these changes and no later ones, then make a checkpoint in that new directory.
    ExactCheckpoint(Box<Unwritten>, PathBuf, Reply<Position>),
    /// Drop what was submitted, and go on with that directory instead.
    Install(PathBuf, Reply<Position>),
    /// Open the same directory anew, unless somebody reads from it.
    Reopen(Reply<()>),
    /// End, and drop what was submitted.
    Close,
}

#[derive(Default)]
struct Queue {
    window: WriteBuffer,
    last: Option<Position>,
    /// When the first thing that is not written yet was submitted.
    since: Option<Instant>,
    requests: Vec<Request>,
    stopped: Option<String>,
}

impl Queue {
    fn take_unwritten(&mut self) -> Unwritten {
        self.since = None;
        (std::mem::take(&mut self.window), self.last.take())
    }
}

/// What the store's handle and its thread share.
pub struct Shared {
    pub root: PathBuf,
    pub window_bytes: usize,
    interval: Duration,
    backlog_limit: usize,
    queue: Mutex<Queue>,
    wake: Condvar,
    /// The same, where the writer is a task.
    pub bell: Notify,
    pub base: Arc<dyn Backend>,
    backlog: AtomicUsize,
    pub room: Notify,
    pub durable: watch::Sender<Option<Position>>,
    db: RwLock<Option<Arc<dyn Directory>>>,
    disk_room: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Nobody waits for room any more.
    pub closing: AtomicBool,
    fatal: FatalHook,
    large_rows: Mutex<LargeRows>,
    reopened_at: Mutex<Option<Instant>>,
    /// The size of the store's files when unused memory was last released.
    released_at_size: AtomicU64,
}

impl Shared {
    pub fn new(options: &super::Options, fatal: FatalHook) -> Self {
        Self {
            root: options.dir.clone(),
            window_bytes: options.window_bytes,
            interval: options.flush_interval,
            backlog_limit: options.backlog_bytes,
            queue: Mutex::default(),
            wake: Condvar::new(),
            bell: Notify::new(),
            base: options.base.clone(),
            backlog: AtomicUsize::new(0),
            room: Notify::new(),
            durable: watch::Sender::new(None),
            db: RwLock::new(None),
            disk_room: options.disk_room.clone(),
            closing: AtomicBool::new(false),
            fatal,
            large_rows: Mutex::default(),
            reopened_at: Mutex::default(),
            released_at_size: AtomicU64::new(0),
        }
    }

    /// Queues the rows of one entry. Dropped once the store has stopped.
    pub fn submit(&self, rows: WriteBatch, at: Position) {
        let mut queue = self.queue.lock();
        if queue.stopped.is_some() {
            return;
        }
        debug_assert!(
            queue
                .last
                .as_ref()
                .is_none_or(|last| last.index <= at.index),
            "entries are submitted in order"
        );
        let before = queue.window.bytes();
        self.backlog.fetch_add(rows.weight(), Ordering::Relaxed);
        queue.window.push(rows);
        queue.last = Some(at);
        let first = queue.since.is_none();
        if first {
            queue.since = Some(Instant::now());
        }
        let full = before < self.window_bytes && queue.window.bytes() >= self.window_bytes;
        // The first row after marks without rows brings the time to write forward.
        let dirty = before == 0 && queue.window.bytes() > 0;
        drop(queue);
        if first || full || dirty {
            self.wake.notify_one();
        }
    }

    /// Queues a request, or answers it with the reason why the store has stopped.
    pub fn request(&self, mut request: Request) {
        let mut queue = self.queue.lock();
        match &queue.stopped {
            Some(why) => {
                let why = why.clone();
                drop(queue);
                request.refuse(&Error::Stopped(why));
            }
            None => {
                if let Request::ExactCheckpoint(before, ..) = &mut request {
                    **before = queue.take_unwritten();
                }
                queue.requests.push(request);
                drop(queue);
                self.wake.notify_one();
                self.bell.notify_one();
            }
        }
    }

    /// Bytes submitted and not yet on disk.
    pub fn backlog(&self) -> usize {
        self.backlog.load(Ordering::Relaxed)
    }

    /// Whether no more should be proposed for now.
    pub fn over_limit(&self) -> bool {
        self.backlog() > self.backlog_limit
    }

    /// Whether the disk is nearly full.
    pub fn is_crowded(&self) -> bool {
        (self.disk_room)() == 0
    }

    /// Whether a merge of all that there is would leave the disk nearly full.
    pub fn lacks_room(&self, db: &dyn Directory) -> bool {
        (self.disk_room)() <= db.disk_bytes()
    }

    /// The open directory, or why there is none.
    pub fn db(&self) -> Result<Arc<dyn Directory>, Error> {
        self.db.read().clone().ok_or_else(|| {
            let why = self.queue.lock().stopped.clone();
            Error::Stopped(why.unwrap_or_else(|| "it was closed".into()))
        })
    }

    /// The thread: opens the store, says how that went, writes until it is told to close.
    pub fn run(&self, opened: impl FnOnce(Result<Option<Position>, Error>)) {
        // Threads that RocksDB starts while opening inherit this.
        background::lower_priority(NICENESS);
        let begun = self.begin();
        let failed = begun.is_err();
        opened(begun);
        if failed {
            return;
        }
        // A panic is a mistake in this module; whoever waits must hear of it all the same.
        let served = catch_unwind(AssertUnwindSafe(|| self.serve()))
            .unwrap_or_else(|_| Err(Error::Stopped("its thread panicked".into())));
        self.end(served);
    }

    /// Opens the store, or stops it.
    pub fn begin(&self) -> Result<Option<Position>, Error> {
        let opened = self.open();
        match &opened {
            Ok(position) => drop(self.durable.send_replace(position.clone())),
            Err(error) => self.stop(&error.to_string()),
        }
        opened
    }

    /// Lets go of what is open, and tells why if it failed.
    pub fn end(&self, served: Result<(), Error>) {
        if let Err(error) = served {
            tracing::error!("{error}");
            self.stop(&error.to_string());
            (self.fatal)(&error);
        } else {
            self.stop("it was closed");
        }
        if let Some(db) = self.db.write().take() {
            db.cancel();
        }
    }

    fn open(&self) -> Result<Option<Position>, Error> {
        let dir = match current::find(&self.root)? {
            Some(dir) => dir,
            None => current::create(&self.root, |dir| self.base.create(dir))?,
        };
        let (db, position) = self.base.open(&dir)?;
        *self.db.write() = Some(db);
        Ok(position)
    }

    /// Until closed (`Ok`) or broken.
    fn serve(&self) -> Result<(), Error> {
        loop {
            self.wait()?;
            if !self.turn()? {
                return Ok(());
            }
        }
    }

    /// Does what waits; false: it is closed.
    pub fn turn(&self) -> Result<bool, Error> {
        let (mut window, last, requests) = self.next();
        let dropped = matches!(
            requests.first(),
            Some(Request::Install(..) | Request::Close)
        );
        let written = match last {
            Some(last) if !dropped => self.write(&window, last, !requests.is_empty()),
            _ => Ok(()),
        };
        let bytes = window.bytes();
        let large = window.take_large_rows();
        drop(window);
        // Before the backlog shrinks, so that less is queued while a merge needs the memory.
        if let (Ok(()), false, Ok(db)) = (&written, dropped || bytes == 0, self.db()) {
            let has_room = || !self.lacks_room(&*db) && !self.closing.load(Ordering::Relaxed);
            self.large_rows.lock().wrote(&*db, large, has_room);
        }
        self.backlog.fetch_sub(bytes, Ordering::Relaxed);
        self.room.notify_waiters();
        let mut result = written;
        for request in requests {
            match (&result, request) {
                (Err(error), request) => request.refuse(error),
                (Ok(()), Request::Close) => return Ok(false),
                (Ok(()), request) => result = self.answer(request),
            }
        }
        result.map(|()| true)
    }

    /// Writes all that was submitted, on this thread.
    pub fn write_now(&self) -> Result<(), Error> {
        if let Some(why) = &self.queue.lock().stopped {
            return Err(Error::Stopped(why.clone()));
        }
        self.turn().map(drop)
    }

    /// Whether there is something to do now.
    pub fn due(&self) -> bool {
        self.patience(&self.queue.lock()).is_none()
    }

    /// How long there is nothing to do, if nobody asks for anything; none: there is.
    fn patience(&self, queue: &Queue) -> Option<Duration> {
        if !queue.requests.is_empty() || queue.window.bytes() >= self.window_bytes {
            return None;
        }
        let Some(since) = queue.since else {
            return Some(HEALTH_INTERVAL);
        };
        let interval = match queue.window.bytes() {
            0 => self.interval * IDLE_FACTOR,
            _ => self.interval,
        };
        let left = interval.saturating_sub(since.elapsed());
        (!left.is_zero()).then(|| left.min(HEALTH_INTERVAL))
    }

    /// Waits for something to do.
    fn wait(&self) -> Result<(), Error> {
        let mut queue = self.queue.lock();
        while let Some(patience) = self.patience(&queue) {
            if self.wake.wait_for(&mut queue, patience).timed_out() {
                parking_lot::MutexGuard::unlocked(&mut queue, || self.maintain())?;
            }
        }
        Ok(())
    }

    /// Checks on compactions, and releases the memory that they and the writes have left behind.
    fn maintain(&self) -> Result<(), Error> {
        let db = self.db()?;
        db.health()?;

        let size = db.disk_bytes();
        let has_worked = size != self.released_at_size.load(Ordering::Relaxed);
        if has_worked && self.backlog() < IDLE_BYTES && memory::is_planned() {
            self.released_at_size.store(size, Ordering::Relaxed);
            heap::trim();
            let _ = memory::purge();
        }
        Ok(())
    }

    /// Reopens the store if its compactions stopped for lack of disk space and may now succeed.
    fn resume_compactions(&self) -> Result<(), Error> {
        let db = self.db()?;
        if !db.lacked_room() || self.is_crowded() {
            return Ok(());
        }

        let reopened_at = *self.reopened_at.lock();
        let may_retry = reopened_at.is_none_or(|at| at.elapsed() >= COMPACTION_RETRY_DELAY);
        if !self.lacks_room(&*db) || may_retry && db.runs() >= limits::STORE_RUNS_MAX {
            drop(db);
            self.reopen()?;
        }
        Ok(())
    }

    /// What is to be done now. Requests that come after one that changes what a window means wait for the next turn.
    fn next(&self) -> (WriteBuffer, Option<Position>, Vec<Request>) {
        let mut queue = self.queue.lock();
        let single = |request: &Request| !matches!(request, Request::Flush(_));
        let count = match queue.requests.iter().position(single) {
            // An install stands alone: flushes before it still mean the rows before it.
            Some(0) => 1,
            Some(at) => at,
            None => queue.requests.len(),
        };
        // What was submitted after an exact checkpoint was requested is written after it is made.
        let before = queue.requests.iter_mut().find_map(|request| match request {
            Request::ExactCheckpoint(before, ..) => Some(std::mem::take(&mut **before)),
            _ => None,
        });
        let (window, last) = before.unwrap_or_else(|| queue.take_unwritten());
        (window, last, queue.requests.drain(..count).collect())
    }

    /// Whether the run that is being written may take its time: nobody waits for it, and little came behind it. Not on a disk that is
    /// nearly full: until the run is complete it frees nothing there, and takes room itself.
    fn may_rest(&self, queue: &Queue) -> bool {
        let more = self.window_bytes / DELAY_BACKLOG_DIVISOR;
        queue.requests.is_empty()
            && self.backlog() <= self.window_bytes.saturating_add(more)
            && !self.is_crowded()
    }

    /// Leaves the disk to others for [`WRITE_DELAY`], or for as long as that may be.
    fn rest(&self) {
        let mut queue = self.queue.lock();
        let until = Instant::now() + WRITE_DELAY;
        while self.may_rest(&queue) {
            if self.wake.wait_until(&mut queue, until).timed_out() {
                return;
            }
        }
    }

    /// `awaited`: somebody asked for it.
    fn write(&self, window: &WriteBuffer, last: Position, awaited: bool) -> Result<(), Error> {
        self.db()?.health()?;
        self.resume_compactions()?;

        let db = self.db()?;
        // A compaction that does not fit would be wasted. `Store::reclaim` starts one that does.
        db.hold_merges(self.lacks_room(&*db) && db.runs() < limits::STORE_RUNS_MAX);
        while db.runs() >= limits::STORE_RUNS_MAX && !self.is_crowded() && !db.lacked_room() {
            std::thread::sleep(RUNS_INTERVAL);
            db.health()?;
        }
        let rest = || {
            if !awaited {
                self.rest();
            }
        };
        let mut said = false;
        while let Err(error) = db.write(window, &last, &rest) {
            // Nothing was changed, and the log has it all: it is written when there is room.
            if !matches!(error, Error::Full { .. }) || self.closing.load(Ordering::Relaxed) {
                return Err(error);
            }
            // A merge may have taken it: that one ends for want of room, and another would begin at once.
            db.hold_merges(true);
            db.health()?;
            if !said {
                tracing::error!("{error}; retrying until space is available");
                said = true;
            }
            std::thread::sleep(FULL_INTERVAL);
        }
        self.durable.send_replace(Some(last));
        Ok(())
    }

    /// Does what was asked. An error here is one that ends the store.
    fn answer(&self, request: Request) -> Result<(), Error> {
        match request {
            Request::Flush(reply) => reply(Ok(self.durable.borrow().clone())),
            Request::Checkpoint(to, reply) | Request::ExactCheckpoint(_, to, reply) => {
                reply(self.checkpoint(&to));
            }
            Request::Install(from, reply) => match self.install(&from) {
                Ok(position) => reply(Ok(position)),
                Err(error) => {
                    reply(Err(error.clone()));
                    return Err(error);
                }
            },
            Request::Reopen(reply) => {
                self.reopen()?;
                reply(Ok(()));
            }
            Request::Close => {}
        }
        Ok(())
    }

    fn reopen(&self) -> Result<(), Error> {
        // Whoever wants to read waits meanwhile.
        let mut slot = self.db.write();
        if let Some(old) = slot.take_if(|db| Arc::strong_count(db) == 1) {
            let dir = old.dir().to_path_buf();
            drop(old);
            *slot = Some(self.base.open(&dir)?.0);
            *self.reopened_at.lock() = Some(Instant::now());
        }
        Ok(())
    }

    fn checkpoint(&self, to: &Path) -> Result<Position, Error> {
        let position = self.durable.borrow().clone();
        let position = position.ok_or_else(|| Error::Io {
            dir: to.to_path_buf(),
            what: "could not create a checkpoint: the store is empty".into(),
        })?;
        self.db()?.checkpoint(to)?;
        Ok(position)
    }

    fn install(&self, from: &Path) -> Result<Position, Error> {
        let old = self.db()?;
        let dir = current::adopt(&self.root, from, old.dir())?;
        let (db, position) = self.base.open(&dir)?;
        let position =
            position.ok_or_else(|| Error::damage(&dir, "the position record is missing"))?;
        current::point(&self.root, &dir)?;
        *self.db.write() = Some(db);
        self.durable.send_replace(Some(position.clone()));
        old.cancel();
        let old_dir = old.dir().to_path_buf();
        drop(old);
        // A load that still reads from it keeps its files open; their names go now.
        current::remove(&self.root, &old_dir)?;
        Ok(position)
    }

    fn stop(&self, why: &str) {
        let mut queue = self.queue.lock();
        queue.stopped = Some(why.to_string());
        let requests = std::mem::take(&mut queue.requests);
        queue.window = WriteBuffer::default();
        queue.last = None;
        drop(queue);
        self.backlog.store(0, Ordering::Relaxed);
        self.room.notify_waiters();
        for request in requests {
            request.refuse(&Error::Stopped(why.to_string()));
        }
    }
}

impl Request {
    fn refuse(self, error: &Error) {
        match self {
            Self::Flush(reply) => reply(Err(error.clone())),
            Self::Reopen(reply) => reply(Err(error.clone())),
            Self::Checkpoint(_, reply)
            | Self::ExactCheckpoint(_, _, reply)
            | Self::Install(_, reply) => reply(Err(error.clone())),
            Self::Close => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_rests_while_nobody_waits_and_little_comes() {
        let mut options = crate::Options::new("nowhere");
        options.window_bytes = 8000;
        let may_rest = |shared: &Shared| shared.may_rest(&shared.queue.lock());
        let shared = Shared::new(&options, Box::new(|_| ()));
        let mut rows = WriteBatch::new();
        rows.put(b"key", &[1; 8000]);
        shared.submit(rows.clone(), Position::default());
        assert!(may_rest(&shared), "a window and no more");
        shared.submit(rows, Position::default());
        assert!(!may_rest(&shared), "another one waits");

        let shared = Shared::new(&options, Box::new(|_| ()));
        assert!(may_rest(&shared));
        shared.request(Request::Flush(Box::new(|_| ())));
        assert!(!may_rest(&shared), "somebody waits");

        options.disk_room = Arc::new(|| 0_u64);
        let shared = Shared::new(&options, Box::new(|_| ()));
        assert!(!may_rest(&shared), "the disk is nearly full");
    }
}
