//! Gives the server checkpoints of the store, from which it streams full copies to Redis replicas.
//!
//! Invariant: the server does not keep the store open after the node has stopped.

use std::io;
use std::path::Path;
use std::sync::Weak;

use pontoon_server::replicas::{Checkpoint, Checkpoints, Cursor};
use pontoon_store::{Reader, Store};

/// The checkpoints of a store in RocksDB.
pub(crate) struct StoreCheckpoints(pub Weak<Store>);

impl Checkpoints for StoreCheckpoints {
    fn begin(&self, dir: &Path, done: Box<dyn FnOnce(io::Result<u128>) + Send>) {
        let Some(store) = self.0.upgrade() else {
            return done(Err(io::Error::other("the node is stopping")));
        };
        store.begin_exact_checkpoint(dir, move |result| {
            done(result.map(|at| at.digest).map_err(io::Error::other));
        });
    }

    fn open(&self, dir: &Path) -> io::Result<Box<dyn Checkpoint>> {
        Ok(Box::new(OpenCheckpoint(
            Reader::open(dir).map_err(io::Error::other)?,
        )))
    }
}

struct OpenCheckpoint(Reader);

impl Checkpoint for OpenCheckpoint {
    fn cursor(&self) -> Box<dyn Cursor + '_> {
        Box::new(Rows(self.0.cursor()))
    }
}

struct Rows<'a>(pontoon_store::Cursor<'a>);

impl Cursor for Rows<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.0.row()
    }

    fn seek(&mut self, key: &[u8]) -> io::Result<()> {
        self.0.seek(key).map_err(io::Error::other)
    }

    fn advance(&mut self) -> io::Result<()> {
        self.0.advance().map_err(io::Error::other)
    }
}
