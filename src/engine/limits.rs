//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Bytes of store rows and undo records in one batch; a small command can produce many. Beyond: the
/// command is rolled back and refused.
pub const EFFECTS_LEN_MAX: usize = 2 * 1024 * 1024 * 1024;
/// Batches that are proposed but not yet committed. Beyond: the pending batch grows. Only slow
/// links use more than one (`pipeline.rs`).
pub const IN_FLIGHT_ENTRIES_MAX: usize = 32;
/// Bytes of the batches in flight, if there are several. Beyond: the pending batch waits.
pub const IN_FLIGHT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Past eras whose last committed batch is remembered, for replies that are still pending.
pub const ERAS_REMEMBERED: usize = 64;
/// Recent entries whose digest a node can report, so that nodes can be compared during writes.
pub const DIGESTS_REMEMBERED: usize = 8192;
/// Keys evicted on behalf of one command. Beyond: the next command continues.
pub const EVICT_PER_COMMAND_MAX: usize = 1000;
/// Expired keys deleted under one hold of the engine's lock.
pub const EXPIRE_PER_TICK_MAX: usize = 200;
/// Expired hash fields deleted in the background under one hold of the engine's lock. Beyond: the
/// next slice continues.
pub const EXPIRE_FIELDS_PER_SLICE_MAX: usize = 256;
/// Slices of field expiry that may join one batch when clients write as much. Beyond: expiry waits
/// for the commit.
pub const EXPIRE_SLICES_PER_BATCH_MAX: usize = 64;
/// Expired fields deleted by one lookup of a hash. Beyond: they stay hidden until a later lookup or
/// background expiry deletes them.
pub const EXPIRE_FIELDS_PER_LOOKUP_MAX: usize = 16;
/// Reply bytes of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER with a negative count, which may ask for
/// more than there is. Beyond: "ERR value is out of range".
pub const RANDOM_REPLY_LEN_MAX: usize = REPLY_LEN_MAX / 2;
/// Bytes of one user's stored rules. Beyond: ACL SETUSER is refused.
pub const USER_RULES_LEN_MAX: usize = 1024 * 1024;
/// Keys that one command removes from an oversized tracking table. Beyond: the next command
/// continues.
pub const TRACKING_FORGET_PER_COMMAND_MAX: usize = 1000;
/// How long a slow script waits for earlier commands to commit. Beyond: it starts, and their
/// replies wait for the script too.
pub const SETTLE_MAX: std::time::Duration = std::time::Duration::from_secs(1);

/// Bytes of uncommitted batches, with their rows and undo steps. Beyond: asynchronous connections
/// wait for the commit.
pub const ASYNC_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of a batch that is deferred because no client waits for it. Beyond: it is proposed.
pub(crate) const DEFERRED_BYTES_MAX: usize = 512 * 1024;
