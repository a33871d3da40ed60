//! The interface that the engine provides to indexes and search commands.

use std::time::Duration;

use pontoon_module::{Error, ScratchCheck};

use crate::{Checkpoint, Cursors, Slots};

pub const TIMED_OUT: Error = Error::new("Timeout limit was reached");

/// The command has done nothing, and can succeed once its index has caught up with the keys.
pub const NOT_READY: Error = Error::new(
    "LOADING the index is still being built; FT.INFO shows the progress as percent_indexed",
);

/// The command has done a slice of its work, and must be called again.
pub const UNFINISHED: Error = Error::new("TRYAGAIN the command is unfinished");

/// Called at short intervals during a query, which ends with the first error.
pub type Timer = Box<dyn Fn() -> Result<(), Error>>;

/// The fields of a hash. Each value comes with its expiry time, or 0 if it has none.
pub trait HashFields {
    fn get(&self, name: &[u8]) -> Option<(&[u8], u64)>;

    /// Visits the name, value and expiry time of every field.
    #[expect(clippy::type_complexity, reason = "an alias would hide the arguments")]
    fn each(&self, visit: &mut dyn FnMut(&[u8], &[u8], u64));
}

/// The value of a key that can be indexed.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    Hash(&'a dyn HashFields),
    /// A value in the format of `pontoon_json`.
    Json(&'a [u8]),
}

pub struct Document<'a> {
    pub content: Content<'a>,
    /// The key's expiry time, or 0. A hash whose fields all expire lasts until the last of them.
    pub expire_at: u64,
}

/// One database, including the keys and fields that have expired but are not deleted yet.
pub trait Source {
    /// Calls `visit` if the key is a hash or a JSON document.
    fn read(&self, key: &[u8], visit: &mut dyn FnMut(Document<'_>));

    /// Announces keys that are about to be read, for a source that fetches them faster together.
    fn prefetch(&self, _keys: &[&[u8]]) {}
}

/// A database whose keys can be listed.
pub trait Scan: Source {
    /// Visits keys like SCAN, until `visit` returns false. The cursor 0 starts and ends a scan.
    fn scan_while(&self, cursor: u64, visit: &mut dyn FnMut(&[u8]) -> bool) -> u64;

    fn key_count(&self) -> usize;
}

/// The selected database, as one command sees it.
pub trait Host: Source {
    /// A query hides the keys and fields that expire at or before this time, which can decrease.
    fn now_ms(&self) -> u64;

    /// Reports that the reply depends on an expiry.
    fn observed_expiry(&mut self);

    /// Starts to time a query. The host decides how far a `requested` limit applies.
    fn start_timer(&self, requested: Option<Duration>) -> Timer;

    /// Keeps the work of a vector search, if the query may run out of time and be called again.
    fn save_checkpoint(&self, _checkpoint: Checkpoint) {}

    /// Returns the checkpoints of the query's earlier call, in the order in which they were saved.
    fn take_checkpoint(&self) -> Option<Checkpoint> {
        None
    }

    /// The slots of other shards, while this shard may have keys in them. A query hides those keys.
    fn hidden_slots(&self) -> Option<Slots> {
        None
    }

    fn cursors(&self) -> &Cursors;

    /// The limit on the memory of all cursors.
    fn cursor_bytes_max(&self) -> usize;

    fn scratch_check(&self) -> ScratchCheck;

    /// Fails unless the user may read, or write, every key that starts with `prefix`.
    fn check_access(&mut self, prefix: &[u8], write: bool) -> Result<(), Error>;

    /// Counts an access to each key, for the eviction policy.
    fn record_uses(&mut self, keys: &[&[u8]]);

    /// Returns write access, or `None` for a query, which shares the catalog and only reads it.
    fn writer(&mut self) -> Option<&mut dyn Writer>;
}

/// What the commands other than queries need in addition.
pub trait Writer: Host + Scan {
    /// Whether the command is part of a transaction or script, and so cannot work in slices.
    fn is_atomic(&self) -> bool;

    /// Fails unless every node has reached [`crate::CLUSTER_VERSION_OF_ADDITIONS`].
    fn check_upgraded(&mut self) -> Result<(), Error>;

    /// Whether every node can load the definition of an index with 8-bit copies of its vectors.
    fn supports_quantization(&self) -> bool;

    /// Fails if the indexes cannot grow by `bytes`.
    fn check_room(&self, bytes: usize) -> Result<(), Error>;

    /// Stores a row. After the command, the host passes all rows to [`crate::Catalog::load`].
    fn put_definition(&mut self, name: &[u8], value: &[u8]) -> Result<(), Error>;

    fn delete_definition(&mut self, name: &[u8]) -> Result<(), Error>;

    fn delete_key(&mut self, key: &[u8]) -> Result<(), Error>;
}
