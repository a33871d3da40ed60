//! The replica's side of Redis's replication: a connection to a Redis, its data, and every change since.
//!
//! `conn` is the connection, `source` the protocol on it. What becomes of the data is the caller's: `pontoon import`
//! writes them into a service as a client, and a service that follows a Redis (`server/follow`) through its engine.
//!
//! **Invariant**: nothing is taken as applied that the caller did not say it has applied.

mod checkpoint;
mod conn;
pub mod limits;
mod source;

pub use checkpoint::Checkpoint;
pub use conn::{Conn, PATIENCE, Uri};
pub use source::{Change, Data, ReplEvent, ReplOffset, Source, SyncReply};
