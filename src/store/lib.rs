//! The store: persists the in-memory data set in RocksDB.
//!
//! The changes of committed entries are queued, coalesced and written in the background as sorted
//! runs. Each run carries the position of its last entry. RocksDB's own write-ahead log is off; the
//! Raft log is the only one.
//!
//! Invariant: the store holds exactly the effect of all entries up to its position, and everything
//! that it reports as durable is in its files and its manifest.
//!
//! Rows are opaque to the store. Their keys are compared as bytes and must not start with a zero
//! byte.

pub mod backend;
mod current;
mod error;
mod heap;
mod large_rows;
pub mod limits;
mod load;
mod partition;
mod position;
mod reader;
mod reserve;
mod rocks;
pub mod sst;
mod tasks;
mod write_buffer;
mod writer;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

pub use self::backend::Backend;
pub use error::Error;
pub use load::scan_range;
pub use pontoon_common::write_batch::{RESERVED, RowOp, WriteBatch};
pub use position::Position;
pub use reader::{Cursor, Reader};
pub use reserve::Reserve;
pub use rocks::{Rocks, RocksWithReserve};
pub use write_buffer::WriteBuffer;

use pontoon_common::background::SimulatedLatency;

use writer::{Reply, Request, Shared};

/// Called once, from the store's thread, when the store has failed and takes nothing more. The node is to stop.
pub type FatalHook = Box<dyn Fn(&Error) + Send + Sync>;

/// How a store is opened.
#[derive(Clone)]
pub struct Options {
    /// The root directory, created where it is missing. What is to be installed must be on its file system.
    pub dir: PathBuf,
    /// Submitted rows from which a run is written, bytes. More coalesces better, and costs memory twice.
    pub window_bytes: usize,
    /// Submitted rows not yet written above which [`Store::over_limit`] says so, bytes.
    pub backlog_bytes: usize,
    /// The longest that a row waits to be written. Positions without rows wait six times as long.
    pub flush_interval: Duration,
    /// What keeps the rows.
    pub base: Arc<dyn Backend>,
    /// In a simulation: a task of the caller's runtime does what else a thread does.
    pub pace: Option<SimulatedLatency>,
    /// Free bytes of the disk that merges may take; 0: it is nearly full.
    pub disk_room: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl Options {
    /// The usual values for a store in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            window_bytes: limits::STORE_WINDOW_BYTES,
            backlog_bytes: limits::STORE_BACKLOG_BYTES,
            flush_interval: Duration::from_secs(10),
            base: Arc::new(Rocks),
            pace: None,
            disk_room: Arc::new(|| u64::MAX),
        }
    }
}

/// An open store. Shared by reference; its own thread does the work.
///
/// Dropping it writes nothing more, as a crash would; [`Store::close`] writes what was submitted.
pub struct Store {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Store {
    /// Opens the store in `options.dir`, or makes an empty one there. Also its position: none if nothing
    /// was ever written. Blocks while files are opened (milliseconds).
    ///
    /// # Errors
    /// [`Error::Damage`], [`Error::Format`], [`Error::InUse`], [`Error::Io`].
    pub fn open(options: Options, fatal: FatalHook) -> Result<(Self, Option<Position>), Error> {
        let shared = Arc::new(Shared::new(&options, fatal));
        if let Some(pace) = options.pace {
            let position = shared.begin()?;
            tokio::spawn(tasks::write(shared.clone(), pace));
            let store = Self {
                shared,
                thread: Mutex::default(),
            };
            return Ok((store, position));
        }
        let (opened, result) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new()
            .name("store".into())
            .spawn({
                let shared = Arc::clone(&shared);
                move || {
                    shared.run(|result| {
                        let _ = opened.send(result);
                    });
                }
            })
            .map_err(|e| Error::io(&options.dir, "start a thread", &e))?;
        let store = Self {
            shared,
            thread: Mutex::new(Some(thread)),
        };
        let position = result
            .recv()
            .map_err(|_| Error::Stopped("its thread panicked while opening".into()))??;
        Ok((store, position))
    }

    /// Queues what one committed entry changed, in order, and the position after it. It never blocks or
    /// fails: after a failure, which the fatal hook was told, it does nothing.
    ///
    /// Entries come in the order of their index. Parts of a split batch are submitted together at the last.
    pub fn submit(&self, rows: WriteBatch, at: Position) {
        self.shared.submit(rows, at);
    }

    /// Bytes submitted and not yet written.
    pub fn backlog(&self) -> usize {
        self.shared.backlog()
    }

    /// Whether the backlog has reached its bound: propose nothing until [`Store::room`] returns.
    pub fn over_limit(&self) -> bool {
        self.shared.over_limit()
    }

    /// Returns once the backlog is below its bound, or the store has stopped.
    pub async fn room(&self) {
        loop {
            let changed = self.shared.room.notified();
            if !self.shared.over_limit() {
                return;
            }
            changed.await;
        }
    }

    /// Whether the disk is nearly full.
    pub fn is_crowded(&self) -> bool {
        self.shared.is_crowded()
    }

    /// Whether a merge may need more disk than there is. It is for [`Store::reclaim`] then to find one that does not.
    pub fn lacks_room(&self) -> bool {
        self.shared
            .db()
            .is_ok_and(|db| self.shared.lacks_room(&*db))
    }

    /// Whether so much was removed that [`Store::reclaim`] is worth it; `data` as there.
    pub fn is_worth_reclaiming(&self, data: u64) -> bool {
        self.shared.db().is_ok_and(|db| db.worth_merging(data))
    }

    /// The position whose effect is on disk; none if nothing was ever written.
    pub fn durable(&self) -> Option<Position> {
        self.shared.durable.borrow().clone()
    }

    /// Follows [`Store::durable`].
    pub fn watch_durable(&self) -> watch::Receiver<Option<Position>> {
        self.shared.durable.subscribe()
    }

    /// Writes all that was submitted before the call, and returns the durable position.
    ///
    /// # Errors
    /// [`Error::Stopped`], or the error that stopped it just now.
    pub async fn flush(&self) -> Result<Option<Position>, Error> {
        self.ask(Request::Flush).await
    }

    /// [`Store::flush`], blocking this thread.
    pub fn flush_blocking(&self) -> Result<Option<Position>, Error> {
        self.ask_blocking(Request::Flush)
    }

    /// Makes a consistent copy in the directory `to`, which must not exist while its parent does. It shares files by
    /// hard links if `to` is on the store's file system. Writing goes on meanwhile, but for a moment. The copy
    /// holds exactly what the returned position says, all that was submitted before the call included, and
    /// is on disk on return.
    ///
    /// # Errors
    /// [`Error::Io`] where `to` cannot be made; the store goes on.
    pub async fn checkpoint(&self, to: &Path) -> Result<Position, Error> {
        let to = to.to_path_buf();
        self.ask(|reply| Request::Checkpoint(to, reply)).await
    }

    /// [`Store::checkpoint`], blocking this thread.
    pub fn checkpoint_blocking(&self, to: &Path) -> Result<Position, Error> {
        let to = to.to_path_buf();
        self.ask_blocking(|reply| Request::Checkpoint(to, reply))
    }

    /// Starts a checkpoint of exactly what was submitted before the call, and returns at once.
    /// Otherwise it is like [`Store::checkpoint`], which may also hold later entries. `done` is
    /// called once with the result, usually on the store's thread.
    pub fn begin_exact_checkpoint(
        &self,
        to: &Path,
        done: impl FnOnce(Result<Position, Error>) + Send + 'static,
    ) {
        let request = Request::ExactCheckpoint(Box::default(), to.to_path_buf(), Box::new(done));
        self.shared.request(request);
    }

    /// What opens this store's directories, and checks one that was received.
    pub fn base(&self) -> Arc<dyn Backend> {
        self.shared.base.clone()
    }

    /// Replaces all that the store holds by the checkpoint in `from`, which must be on the store's file system
    /// and have been verified; it is moved. What was submitted and not yet written is dropped, so submit
    /// nothing until this returns. After a crash at any moment the store is the old or the new one as a whole.
    ///
    /// # Errors
    /// Any error ends the store.
    pub async fn install(&self, from: &Path) -> Result<Position, Error> {
        let from = from.to_path_buf();
        self.ask(|reply| Request::Install(from, reply)).await
    }

    /// [`Store::install`], blocking this thread.
    pub fn install_blocking(&self, from: &Path) -> Result<Position, Error> {
        let from = from.to_path_buf();
        self.ask_blocking(|reply| Request::Install(from, reply))
    }

    /// Gives every row that is on disk to `on_row` once, from `threads` threads, with the number of its part.
    /// `cuts`, ascending, divide the keys into parts: part 0 holds those before the first cut, part `i`
    /// those from cut `i - 1` on. The rows of a part come in ascending order from one thread. A few times more
    /// parts than threads keep all threads busy. Blocks; returns how many rows there were.
    ///
    /// # Errors
    /// [`Error::Damage`] for a wrong checksum or a missing file; [`Error::Row`] with what `on_row` said.
    pub fn load<F>(&self, threads: usize, cuts: &[Vec<u8>], on_row: F) -> Result<u64, Error>
    where
        F: Fn(usize, &[u8], &[u8]) -> Result<(), String> + Sync,
    {
        load::load(&*self.shared.db()?, threads, cuts, on_row)
    }

    /// The value of one row as it is on disk.
    ///
    /// # Errors
    /// As [`Store::load`].
    pub fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let mut found = None;
        let next = [key, &[0]].concat();
        self.shared.db()?.scan(key, Some(&next), &mut |_, value| {
            found = Some(value.to_vec());
            Ok(true)
        })?;
        Ok(found)
    }

    /// The rows on disk whose keys start with `prefix`, with the prefix removed.
    pub fn rows_with_prefix(&self, prefix: &[u8]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let mut found = BTreeMap::new();
        self.shared.db()?.scan(prefix, None, &mut |key, value| {
            let name = key.strip_prefix(prefix);
            found.extend(name.map(|name| (name.to_vec(), value.to_vec())));
            Ok(name.is_some())
        })?;
        Ok(found)
    }

    /// Cuts for [`Store::load`] that divide what is on disk into parts of some tens of MiB. They may fall
    /// anywhere between two rows; where rows belong together, the caller moves or drops cuts.
    ///
    /// # Errors
    /// [`Error::Stopped`], [`Error::Io`].
    pub fn cuts(&self) -> Result<Vec<Vec<u8>>, Error> {
        self.shared.db()?.cuts()
    }

    /// Size of the files that hold the rows, bytes; 0 once stopped.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.db().map_or(0, |db| db.disk_bytes())
    }

    /// Frees disk that removed rows still take, where that is worth it and `free` bytes of disk suffice: the merge may take all of
    /// them for a while. `data` is what all rows that were written stand for, bytes. Blocks while it merges; true where it did.
    pub fn reclaim(&self, data: u64, free: u64) -> bool {
        let Ok(mut db) = self.shared.db() else {
            return false;
        };
        // The merge leaves about as much as the data, and at most what there is.
        let need = db
            .disk_bytes()
            .min((data + data / 2).saturating_add(self.shared.window_bytes as u64));
        let merge = db.worth_merging(data) && free > need;
        if merge && db.lacked_room() {
            drop(db);
            let _ = self.ask_blocking(Request::Reopen);
            let Ok(anew) = self.shared.db() else {
                return false;
            };
            db = anew;
        }
        if merge {
            tracing::info!(
                free,
                data,
                bytes = db.disk_bytes(),
                "compacting the store to free disk space"
            );
            db.merge_all();
        }
        merge
    }

    /// Writes what was submitted, and closes the files. Blocks.
    ///
    /// # Errors
    /// The error that kept it from writing.
    pub fn close(&self) -> Result<(), Error> {
        self.shared.closing.store(true, Ordering::Relaxed);
        let threaded = self.thread.lock().is_some();
        let result = if threaded {
            self.flush_blocking().map(|_| ())
        } else {
            // Its task cannot work while this waits.
            self.shared.write_now()
        };
        self.end();
        result
    }

    fn end(&self) {
        self.shared.closing.store(true, Ordering::Relaxed);
        self.shared.request(Request::Close);
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }

    async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        self.shared.request(request(Box::new(move |result| {
            let _ = reply.send(result);
        })));
        answer
            .await
            .unwrap_or_else(|_| Err(Error::Stopped("its thread panicked".into())))
    }

    fn ask_blocking<T: Send + 'static>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, Error> {
        let (reply, answer) = mpsc::sync_channel(1);
        self.shared.request(request(Box::new(move |result| {
            let _ = reply.send(result);
        })));
        answer
            .recv()
            .unwrap_or_else(|_| Err(Error::Stopped("its thread panicked".into())))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.end();
    }
}
