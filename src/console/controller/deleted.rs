//! Deleted services, which can be restored from their backups during the grace period.
//!
//! Invariants:
//! - Undeleting a service loses no writes, unless a user accepted that (see `deletion`).
//! - An undeleted service is a fork with a new ID, endpoint, password and CA. The old password and
//!   CA were destroyed with the data, and the old port may belong to another service by now.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_db::Tombstone;
use pontoon_console_provisioning::limits::DELETED_LISTED_MAX;
use pontoon_console_provisioning::now_ms;

use crate::forks::Forks;

/// A deleted service that can still be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct DeletedService {
    /// The ID that the service had.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Cloud ID.
    pub cloud: String,
    /// Region ID.
    pub region: String,
    /// Plan ID.
    pub plan: String,
    /// Time of the deletion, in Unix milliseconds.
    pub deleted_ms: i64,
    /// Time at which its backups are deleted, in Unix milliseconds.
    pub until_ms: i64,
    /// Time up to which its writes were archived, in Unix milliseconds, if known.
    pub archived_ms: Option<i64>,
    /// Progress message while the service is being restored.
    pub restoring: Option<String>,
}

impl Forks {
    /// An organization's deleted services, newest first.
    pub(crate) fn deleted_services(&self, org: &str) -> anyhow::Result<Vec<DeletedService>> {
        let mut all = self.store.tombstones()?;
        all.retain(|(_, tombstone)| tombstone.org == org && now_ms() < tombstone.until_ms);
        all.sort_by_key(|(_, tombstone)| std::cmp::Reverse(tombstone.deleted_ms));
        all.truncate(DELETED_LISTED_MAX);
        let describe = |(id, tombstone)| self.describe_deleted(id, tombstone);
        Ok(all.into_iter().map(describe).collect())
    }

    pub(crate) fn describe_deleted(&self, id: String, tombstone: Tombstone) -> DeletedService {
        DeletedService {
            restoring: self.pending(&id).pop().map(|fork| fork.said),
            id,
            name: tombstone.spec.name,
            cloud: tombstone.spec.cloud,
            region: tombstone.spec.region,
            plan: tombstone.spec.plan,
            deleted_ms: tombstone.deleted_ms,
            until_ms: tombstone.until_ms,
            archived_ms: tombstone.archived_ms,
        }
    }
}
