//! Deleted services, which can be restored from their backups during the grace period.
//!
//! Invariants:
//! - Undeleting a service loses no writes, unless a user accepted that (see `deletion`).
//! - An undeleted service is a fork with a new ID, endpoint, password and CA. The old password and
//!   CA were destroyed with the data, and the old port may belong to another service by now.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_control::model::{DesiredState, Service};

use crate::backups::{Base, FINAL_ARCHIVE_TIMEOUT};
use crate::db::Tombstone;
use crate::limits::DELETED_LISTED_MAX;
use crate::{Console, kubernetes, now_ms};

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

/// A request to restore a deleted service.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Undelete {
    /// Display name. Defaults to the previous one.
    pub name: Option<String>,
    /// Plan ID. Defaults to the previous one.
    pub plan: Option<String>,
}

impl Tombstone {
    /// Reconstructs the deleted service's record, for use as the source of a fork.
    pub(crate) fn service(&self, id: &str) -> Service {
        // The memory size is left at 0, because a fork takes its size from its own plan.
        let details = (&self.spec, 0, self.release.as_str());
        Service {
            wanted: DesiredState::Gone,
            ..kubernetes::new_service(id, &self.org, details)
        }
    }
}

impl Console {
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
            restoring: self.forks_of(&id).pop().map(|fork| fork.said),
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

    /// Archives the last writes of a service that is about to be powered off or deleted. The
    /// service stops even if archiving fails.
    pub(crate) async fn archive_before_stop(&self, service: &Service) {
        let id = service.id.as_str();
        if self.primary(id).is_err() {
            return;
        }

        let archive = async {
            let _turn = self.backup_locks.of(id).await;
            self.archive(id, Base::No).await.map(drop)
        };
        let archived = tokio::time::timeout(FINAL_ARCHIVE_TIMEOUT, archive).await;

        if !matches!(archived, Ok(Ok(()))) {
            // The nodes keep the log. It is archived after the next power-on, or from their disks.
            tracing::warn!(
                service = id,
                ?archived,
                "cannot archive the log before the service stops"
            );
        }
    }
}
