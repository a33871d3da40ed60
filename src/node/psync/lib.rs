//! The replica's side of Redis replication: connecting, the full sync, and the stream of changes.
//!
//! `conn` is the connection, `source` the protocol, and `rewrite` adapts the changes of newer
//! servers. The caller decides what to do with the data: `pontoon import` writes it to a service as
//! a client, and REPLICAOF (`server/replicaof`) applies it through the engine.
//!
//! Invariant: a change counts as applied only after the caller has confirmed it.

mod checkpoint;
mod conn;
pub mod import_lease;
pub mod join;
pub mod limits;
mod renewal;
mod rewrite;
mod source;
mod tls;
mod uri;

pub use checkpoint::{Checkpoint, ImportCheckpoint};
pub use conn::{Conn, IO_TIMEOUT, open_source, open_with_token};
pub use rewrite::{dropped, has_no_effect, rewrite};
pub use source::{Change, Data, ReplEvent, ReplOffset, Source, SyncReply, unparsed_len};
pub use tls::{TlsOptions, Verify};
pub use uri::Uri;

/// The line that `pontoon import --follow` prints when the copy is complete. The console offers the
/// cut-over from then on.
pub const IMPORT_IS_FOLLOWING: &str = "the copy is complete; following the source's changes";
