//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Bytes of rows for the store and of before-images that a batch may have: a small command can make many. Beyond: it is undone
/// and refused.
pub const EFFECTS_LEN_MAX: usize = 2 * 1024 * 1024 * 1024;
/// Batches that a leader has proposed and not seen committed. Beyond: the next batch grows. One: the sync is the
/// batching clock (docs/internals/design.md).
pub const IN_FLIGHT_ENTRIES_MAX: usize = 1;
/// Ended eras whose last committed batch is remembered for replies that are still held.
pub const ERAS_REMEMBERED: usize = 64;
/// Applied entries whose digest a node can still tell, so that nodes are compared while writes go on.
pub const DIGESTS_REMEMBERED: usize = 8192;
/// Keys evicted on behalf of one command. Beyond: the next command goes on.
pub const EVICT_PER_COMMAND_MAX: usize = 1000;
/// Expired keys deleted under one hold of the engine's lock.
pub const EXPIRE_PER_TICK_MAX: usize = 200;
/// Reply bytes of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER with a negative count, which may ask for more than
/// there is. Beyond: "ERR value is out of range".
pub const RANDOM_REPLY_LEN_MAX: usize = REPLY_LEN_MAX / 2;
/// The rules of one user as they are stored, bytes. Beyond: ACL SETUSER is refused.
pub const USER_RULES_LEN_MAX: usize = 1024 * 1024;
/// Keys that one command takes out of a tracking table that is too large. Beyond: the next command goes on.
pub const TRACKING_FORGET_PER_COMMAND_MAX: usize = 1000;
/// How long a script that will take long waits for what was executed before it to commit. Beyond: it begins, and replies
/// that wait for a commit wait for the script, too.
pub const SETTLE_MAX: std::time::Duration = std::time::Duration::from_secs(1);
