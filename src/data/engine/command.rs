//! The data commands: the command table, and one module for each family of commands (strings,
//! hashes, lists and so on).
//!
//! A command reads through [`Ctx`] and changes data only with `Ctx::mutate`, so everything it does
//! is in the log. It runs once, on the primary; reads can also run on a standby. Time, randomness
//! and settings come from the context.
//!
//! To add a command, add its row to `table/data.rs` and `table/docs.rs`, a function in its family's
//! directory, and its name to the family's `COMMANDS`. Commands about connections and the server
//! are in the `server` crate.

pub mod acl;
pub mod args;
pub mod batch;
pub mod bitmap;
pub mod blocking;
pub mod ctx;
pub mod error;
pub mod generic;
pub mod geo;
pub mod hash;
pub mod help;
pub mod hyperloglog;
pub mod list;
pub(crate) mod modules;
pub mod propagate;
pub mod random;
pub mod scan;
mod scratch;
pub mod set;
pub mod settings;
pub mod stream;
pub mod string;
pub mod table;
pub mod uncommitted;
// Not `#[cfg(test)]`, because the `server` crate's tests use this module too. Gating it with a
// Cargo feature would build this crate twice.
#[doc(hidden)]
pub mod testing;
pub mod tracking;
pub mod watch;
pub mod zset;

use std::sync::LazyLock;

pub use args::Cursor;
pub use batch::PendingBatch;
pub use blocking::{Block, Blocking};
pub use ctx::Ctx;
pub use error::{CommandError, REPLY_TOO_LONG, quoted};
pub use settings::Settings;
pub use tracking::Tracking;
pub use uncommitted::UncommittedKeys;

use pontoon_resp::ReplyBuffer;

/// A command's arguments; the first is its name.
pub type Args<'a> = &'a [&'a [u8]];

/// Runs a command and writes its reply, or returns an error. After an error the caller discards the
/// partial reply but keeps the mutations, so a handler must validate before it applies any.
pub type Handler = fn(&mut Ctx<'_>, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;

/// The handlers indexed by command ID; `None` for commands that the `server` crate implements.
static HANDLERS: LazyLock<Vec<Option<Handler>>> = LazyLock::new(|| {
    table::handlers(&[
        string::COMMANDS,
        bitmap::COMMANDS,
        hyperloglog::COMMANDS,
        hash::COMMANDS,
        set::COMMANDS,
        zset::COMMANDS,
        list::COMMANDS,
        stream::COMMANDS,
        generic::COMMANDS,
        geo::COMMANDS,
    ])
});

/// Returns the handler of a data command.
pub fn handler(id: table::CommandId) -> Option<Handler> {
    HANDLERS[id as usize]
}

/// Like [`handler`], but also finds the commands for JSON and Bloom filters, which have no ID.
#[inline]
pub fn handler_of(spec: &table::Spec) -> Option<Handler> {
    handler(spec.id).or_else(|| modules::handles(spec).then_some(modules::run))
}
