//! Items that exist only because a past release exported them. Product code must not use them.

pub mod backend;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use pontoon_common::background::SimulatedLatency;
use pontoon_common::forward;

use self::backend::Backend;
use crate::{Error, FatalHook, Position, Rocks, WriteBatch};

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Position {
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        Position::try_from(bytes).map_err(|error| error.to_string())
    }
}

/// The released form of [`crate::Options`].
#[derive(Clone)]
pub struct Options {
    pub dir: PathBuf,
    pub window_bytes: usize,
    pub backlog_bytes: usize,
    pub flush_interval: Duration,
    pub base: Arc<dyn Backend>,
    pub pace: Option<SimulatedLatency>,
    pub disk_room: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl Options {
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        let defaults = crate::Options::new(dir);
        Options {
            dir: defaults.dir,
            window_bytes: defaults.window_bytes,
            backlog_bytes: defaults.backlog_bytes,
            flush_interval: defaults.flush_interval,
            base: Arc::new(Rocks),
            pace: defaults.pace,
            disk_room: defaults.disk_room,
        }
    }
}

/// The released form of [`crate::Store`].
pub struct Store(Arc<crate::Store>);

pub fn to_current(store: &Store) -> Arc<crate::Store> {
    store.0.clone()
}

pub fn to_released(store: Arc<crate::Store>) -> Store {
    Store(store)
}

impl Store {
    pub fn open(options: Options, fatal: FatalHook) -> Result<(Self, Option<Position>), Error> {
        let options = crate::Options {
            dir: options.dir,
            window_bytes: options.window_bytes,
            window_bytes_max: options.window_bytes,
            backlog_bytes: options.backlog_bytes,
            flush_interval: options.flush_interval,
            base: backend::to_current(options.base),
            pace: options.pace,
            disk_room: options.disk_room,
        };
        let (store, position) = crate::Store::open(options, fatal)?;
        Ok((Store(Arc::new(store)), position))
    }

    fn current(&self) -> &crate::Store {
        &self.0
    }

    forward! {
        fn backlog(&self) -> usize;
        fn checkpoint_blocking(&self, to: &Path) -> Result<Position, Error>;
        fn close(&self) -> Result<(), Error>;
        fn cuts(&self) -> Result<Vec<Vec<u8>>, Error>;
        fn disk_bytes(&self) -> u64;
        fn durable(&self) -> Option<Position>;
        fn flush_blocking(&self) -> Result<Option<Position>, Error>;
        fn install_blocking(&self, from: &Path) -> Result<Position, Error>;
        fn is_worth_reclaiming(&self, data_bytes: u64) -> bool;
        fn reclaim(&self, data_bytes: u64, free: u64) -> bool;
        fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
        fn rows_with_prefix(&self, prefix: &[u8]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error>;
        fn submit(&self, rows: WriteBatch, position: Position);
        fn watch_durable(&self) -> watch::Receiver<Option<Position>>;
    }

    forward! {
        async
        fn checkpoint(&self, to: &Path) -> Result<Position, Error>;
        fn flush(&self) -> Result<Option<Position>, Error>;
        fn install(&self, from: &Path) -> Result<Position, Error>;
    }

    pub fn base(&self) -> Arc<dyn Backend> {
        backend::to_released(self.0.backend())
    }

    pub fn begin_exact_checkpoint(
        &self,
        to: &Path,
        done: impl FnOnce(Result<Position, Error>) + Send + 'static,
    ) {
        self.0.begin_exact_checkpoint(to, done)
    }

    pub fn load<F>(&self, threads: usize, cuts: &[Vec<u8>], on_row: F) -> Result<u64, Error>
    where
        F: Fn(usize, &[u8], &[u8]) -> Result<(), String> + Sync,
    {
        self.0.load(threads, cuts, on_row)
    }

    pub fn is_crowded(&self) -> bool {
        self.0.is_disk_nearly_full()
    }

    pub fn lacks_room(&self) -> bool {
        self.0.lacks_compaction_space()
    }

    pub fn over_limit(&self) -> bool {
        self.0.is_backlog_full()
    }

    pub async fn room(&self) {
        self.0.wait_for_room().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_store_reads_what_the_released_one_wrote() {
        let dir = tempfile::tempdir().unwrap();
        let (released, _) = Store::open(Options::new(dir.path()), Box::new(|_| ())).unwrap();
        let mut rows = WriteBatch::new();
        rows.put(b"key", b"value");
        let position = Position {
            index: 1,
            ..Position::default()
        };
        released.submit(rows, position);
        released.close().unwrap();
        drop(released);

        let options = crate::Options::new(dir.path());
        let (current, _) = crate::Store::open(options, Box::new(|_| ())).unwrap();
        assert_eq!(current.durable_index(), 1);
        assert_eq!(current.row(b"key").unwrap().unwrap(), b"value");
    }
}
