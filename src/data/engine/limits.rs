//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Maximum bytes of store rows and undo records in one batch; even a small command can produce
/// many. A command that exceeds the limit is rolled back and refused.
pub(crate) const EFFECTS_LEN_MAX: usize = 2 * 1024 * 1024 * 1024;
/// Maximum number of batches that are proposed but not yet committed. At the limit, new writes
/// accumulate in the pending batch. Only high-latency links use more than one (`pipeline.rs`).
pub(crate) const IN_FLIGHT_ENTRIES_MAX: usize = 32;
/// Maximum total bytes of proposed but uncommitted batches, if there are several. A pending batch
/// that would exceed the limit waits for earlier batches to commit.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Number of past role changes (see `Engine::era`) for which the last committed batch is
/// remembered, to determine the outcome of replies that were still waiting. The outcome of an older
/// batch is reported as unknown.
pub(crate) const ERAS_REMEMBERED: usize = 64;
/// Number of recent log entries whose digest a node can report, so that nodes can be compared
/// during writes.
pub(crate) const DIGESTS_REMEMBERED: usize = 8192;
/// Number of evicted keys after which a command may proceed although the data still exceeds
/// maxmemory, unless its slice ends first. The eviction continues in the background.
pub(crate) const EVICT_PER_COMMAND_MAX: usize = 1000;
/// Maximum number of keys that background eviction deletes before releasing the engine's lock.
pub(crate) const EVICT_PER_SLICE_MAX: usize = 200;
/// Number of keys that background expiry and eviction add to a batch, beyond one for each change by
/// a client, before they wait for its commit.
pub(crate) const SWEEP_PER_BATCH_MAX: u64 = 2000;
/// Maximum number of expired keys that background expiry deletes before releasing the engine's
/// lock.
pub(crate) const EXPIRE_PER_TICK_MAX: usize = 200;
/// Maximum number of expired hash fields that background expiry deletes in one slice, that is,
/// before releasing the engine's lock.
pub(crate) const EXPIRE_FIELDS_PER_SLICE_MAX: usize = 256;
/// Maximum number of rounds, of `EXPIRE_FIELDS_PER_SLICE_MAX` deletions each, that hash field
/// expiry may run without waiting for a commit in order to catch up with client writes.
pub(crate) const EXPIRE_SLICES_PER_BATCH_MAX: usize = 64;
/// Maximum number of expired fields that one lookup of a hash deletes. The rest stay hidden until a
/// later lookup or background expiry deletes them.
pub(crate) const EXPIRE_FIELDS_PER_LOOKUP_MAX: usize = 16;
/// Maximum reply size in bytes of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER with a negative count,
/// which may repeat elements without bound. A larger reply fails with "ERR value is out of range".
pub(crate) const RANDOM_REPLY_LEN_MAX: usize = REPLY_LEN_MAX / 2;
/// Maximum length in bytes of one user's stored ACL rules. ACL SETUSER refuses longer rules.
pub(crate) const USER_RULES_LEN_MAX: usize = 1024 * 1024;
/// Maximum number of keys that one command removes from the client tracking table when it exceeds
/// tracking-table-max-keys. The next command removes more.
pub(crate) const TRACKING_FORGET_PER_COMMAND_MAX: usize = 1000;
/// Maximum time for which a slow script waits for earlier commands to commit. The script then
/// starts anyway, and the replies to those commands wait until it has finished.
pub(crate) const COMMIT_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(1);

/// Maximum total bytes of uncommitted batches, including their store rows and undo records, at
/// which asynchronous connections still get their replies before the commit. Above it, they wait.
pub const ASYNC_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size in bytes at which a batch of asynchronous writes is proposed without waiting for more
/// writes.
pub(crate) const DEFERRED_BYTES_MAX: usize = 512 * 1024;
