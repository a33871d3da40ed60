//! The rules for how long backups are kept after a deletion. Undeleting a service is a restore of
//! its latest state.

const DAY_MS: u64 = 24 * 3600 * 1000;
/// How long backups are kept after a deletion, a downgrade or a restore.
pub const GRACE_DAYS: u32 = 7;
/// [`GRACE_DAYS`] in milliseconds.
pub const GRACE_MS: u64 = GRACE_DAYS as u64 * DAY_MS;
/// How far back a service can be restored.
#[derive(Debug, Clone, Copy)]
pub enum Retention {
    Days(u32),
    /// Its archives are not pruned, as while a deleted service can be undeleted.
    Frozen,
    /// It has no archives left.
    Ended,
}

impl Retention {
    /// Whether a restore at `now_ms` can need the archives of a shard that the service removed at
    /// `removed_ms`.
    pub fn needs_removed_shard(self, removed_ms: u64, now_ms: u64) -> bool {
        match self {
            Retention::Days(days) => now_ms < removed_ms + u64::from(days) * DAY_MS,
            Retention::Frozen => true,
            Retention::Ended => false,
        }
    }
}
