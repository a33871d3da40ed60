//! The data commands: the command table, and one module for each family of commands (strings,
//! hashes, lists and so on).
//!
//! A command reads through [`Ctx`] and changes data only with `Ctx::mutate`, so everything it does
//! is in the log. It runs once, on the primary; reads can also run on a standby. Time, randomness
//! and settings come from the context.
//!
//! To add a command, declare it with `command!` beside its function, and list it in its family's
//! `COMMANDS`. A read whose time is bounded belongs in `READS` instead, so that it runs in parallel
//! with others; see `lookups`. For commands about connections and the server, see
//! `server_commands`.

pub mod acl;
pub mod args;
pub mod batch;
pub(crate) mod bitmap;
pub mod blocking;
pub mod ctx;
pub(crate) mod error;
pub mod generic;
pub(crate) mod geo;
pub mod hash;
pub mod help;
pub(crate) mod hyperloglog;
pub(crate) mod list;
pub(crate) mod lookups;
pub(crate) mod modules;
pub mod propagate;
pub(crate) mod random;
pub mod scan;
mod scratch;
pub(crate) mod server_commands;
pub(crate) mod set;
pub mod settings;
pub(crate) mod stream;
pub(crate) mod string;
pub mod table;
pub(crate) mod uncommitted;
// Not `#[cfg(test)]`, because the `server` crate's tests use this module too. Gating it with a
// Cargo feature would build this crate twice.
#[doc(hidden)]
pub mod testing;
pub mod tracking;
pub(crate) mod watch;
pub mod zset;

pub use args::Cursor;
pub use batch::PendingBatch;
pub use blocking::{Block, Blocking};
pub use ctx::Ctx;
pub(crate) use error::REPLY_TOO_LONG;
pub use error::{CommandError, quoted};
pub use settings::Settings;
pub use tracking::Tracking;
pub use uncommitted::UncommittedKeys;

use pontoon_resp::ReplyBuffer;

pub(crate) use lookups::Lookups;
use table::{Command, ReadCommand, Runner, Spec};

/// A command's arguments; the first is its name.
pub type Args<'a> = &'a [&'a [u8]];

/// Runs a command and writes its reply, or returns an error. After an error the caller discards the
/// partial reply but keeps the mutations, so a handler must validate before it applies any.
pub type Handler = fn(&mut Ctx<'_>, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;

/// Like a [`Handler`], for a command that only looks up keys and writes a reply.
pub(crate) type ReadHandler =
    fn(&mut dyn Lookups, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;

pub(crate) const READ_FAMILIES: &[&[ReadCommand]] = &[
    generic::READS,
    hash::READS,
    list::READS,
    set::READS,
    stream::READS,
    string::READS,
    zset::READS,
];

pub(crate) const FAMILIES: &[&[Command]] = &[
    bitmap::COMMANDS,
    generic::COMMANDS,
    geo::COMMANDS,
    hash::COMMANDS,
    hyperloglog::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    stream::COMMANDS,
    string::COMMANDS,
    zset::COMMANDS,
];

/// Returns the handler of a command that runs on a [`Ctx`]: a data command, or a command for JSON
/// or Bloom filters.
#[inline]
pub fn handler_of(spec: &Spec) -> Option<Handler> {
    match spec.runner? {
        Runner::Data(handler) => Some(handler),
        Runner::Module(_) => Some(modules::run),
        Runner::Search(_) => None,
    }
}
