//! The interface that the engine provides to indexes and search commands.

use std::time::Duration;

use pontoon_module::{Error, ScratchCheck};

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

    /// Visits about `count` keys, like SCAN. The cursor 0 starts and ends a scan.
    fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&[u8])) -> u64;

    fn key_count(&self) -> usize;
}

/// The selected database, as one command sees it.
pub trait Host: Source {
    /// A query hides the keys and fields that expire at or before this time, which can decrease.
    fn now_ms(&self) -> u64;

    /// Reports that the reply depends on an expiry.
    fn observed_expiry(&mut self);

    /// The maximum duration of a query.
    fn time_limit(&self) -> Duration;

    fn scratch_check(&self) -> ScratchCheck;

    /// Fails unless the user may read, or write, every key that starts with `prefix`.
    fn check_access(&mut self, prefix: &[u8], write: bool) -> Result<(), Error>;

    /// Fails if the indexes cannot grow by `bytes`.
    fn check_room(&self, bytes: usize) -> Result<(), Error>;

    /// Stores a row. After the command, the host passes all rows to [`crate::Catalog::load`].
    fn put_definition(&mut self, name: &[u8], value: &[u8]) -> Result<(), Error>;

    fn delete_definition(&mut self, name: &[u8]) -> Result<(), Error>;

    fn delete_key(&mut self, key: &[u8]) -> Result<(), Error>;

    /// Counts an access to a key, for the eviction policy.
    fn record_use(&mut self, key: &[u8]);
}
