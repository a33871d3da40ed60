//! The interface between the engine and its built-in modules: JSON, Bloom filters and search.
//! It includes the [`declaration`] of a command, which the engine uses for its own commands too.
//!
//! A module's value is a byte string whose first byte is its [`ValueType`]. The module defines the
//! rest of the format, and changes a value by overwriting ranges of it through a [`Host`]. The
//! engine logs, stores, digests and undoes those writes as it does for strings.
//!
//! Invariant: a standby never runs a module's code to apply a write, so a value has the same bytes
//! on every node.

pub mod declaration;
mod error;
pub mod testing;

use pontoon_resp::ReplyBuffer;

pub use declaration::{Command, find_handler};
pub use error::Error;

/// The maximum length of a value, in bytes.
pub const VALUE_LEN_MAX: usize = 512 << 20;

/// A command's arguments; the first is its name.
pub type Args<'a> = &'a [&'a [u8]];

/// Runs a command whose arity has been checked. After an error, the caller discards the partial
/// reply but keeps the writes, unless the [`Host`] refused one. So a handler validates first.
pub type Handler = fn(&mut dyn Host, Args<'_>, &mut ReplyBuffer) -> Result<(), Error>;

/// The first byte of a module's value. The numbers are stored, and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueType {
    Json = 1,
    Bloom = 2,
}

impl ValueType {
    #[inline]
    pub fn of(value: &[u8]) -> Option<ValueType> {
        match value.first()? {
            1 => Some(ValueType::Json),
            2 => Some(ValueType::Bloom),
            _ => None,
        }
    }

    /// The name that TYPE reports, which is that of Redis's module.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::Json => "ReJSON-RL",
            ValueType::Bloom => "MBbloom--",
        }
    }
}

/// The selected database, as one command sees it. Look a key up before changing it.
pub trait Host {
    /// Looks up a value, and counts a hit or a miss. Fails with [`Error::WRONG_TYPE`] if the key
    /// has another type.
    fn read(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error>;

    /// Like [`Host::read`], but counts no hit or miss.
    fn read_for_write(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error>;

    /// Creates a key or replaces its whole value. The key keeps its expiry time.
    fn set(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error>;

    /// Overwrites a range of an existing value, after its first byte. A shorter value is first
    /// padded with zeros, which cost the log nothing. The store writes aligned pieces of 128 bytes.
    fn write(&mut self, key: &[u8], offset: usize, bytes: &[u8]) -> Result<(), Error>;

    fn delete(&mut self, key: &[u8]) -> Result<(), Error>;

    /// Queues a keyspace notification, such as `json.set`.
    fn notify(&mut self, event: &'static str, key: &[u8]);

    /// The check to make before a temporary buffer grows by much.
    fn scratch_check(&self) -> ScratchCheck;
}

/// Fails if the node cannot allocate that many more bytes. It is cheap for less than 1 MiB.
pub type ScratchCheck = fn(usize) -> Result<(), Error>;
