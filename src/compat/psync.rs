//! The released names under `pontoon::psync`.

pub use pontoon_psync::{
    Change, Checkpoint, Conn, Data, IO_TIMEOUT, IO_TIMEOUT as PATIENCE, ImportCheckpoint,
    ReplEvent, ReplEvent as Told, ReplOffset as Place, ReplOffset, Source, SyncReply as Begun,
    SyncReply, TlsOptions, Uri, Verify,
};
pub mod limits {
    pub use pontoon_psync::limits::{SOURCE_ARGS_MAX, SOURCE_REPLY_LEN_MAX};
}
