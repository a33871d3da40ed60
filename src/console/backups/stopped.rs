//! Archives the last writes of a service before it stops or loses a node. For a service that is
//! being deleted, also archives them from the disks of its nodes.
//!
//! The disks are read even if the primary's log was archived just before it stopped, because
//! clients could write until then.

use pontoon_admin_client::Topology;
use pontoon_admin_client::topology::statuses;
use pontoon_backup::schedule::{Base, has_last_copy};
use pontoon_backup::stall::stalled;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::Service;
use pontoon_supervisor::self_exec::watched;

use crate::backups::{Backups, FINAL_ARCHIVE_TIMEOUT};

impl Backups {
    /// Archives the last writes of a service that is about to be powered off or deleted. The
    /// service stops even if archiving fails.
    pub async fn archive_before_stop(&self, service: &Service) {
        // The nodes keep the log. It is archived after the next power-on, or from their disks.
        self.try_archive(&service.id, Base::No, "the service stops")
            .await;
    }

    /// Archives the log if only `node` has some of its entries. Returns whether the node can be
    /// deleted without leaving a gap in the archive.
    pub async fn archive_before_removal(&self, id: &str, node: u64, view: &Topology) -> bool {
        if !self.depends_on(id, node, view).await {
            return true;
        }

        self.try_archive(id, Base::No, "a node is deleted").await;
        !self.depends_on(id, node, view).await
    }

    async fn depends_on(&self, id: &str, node: u64, view: &Topology) -> bool {
        let is_needed = |archived_to| has_last_copy(node, statuses(view), archived_to);
        if !is_needed(0) {
            return false;
        }

        let cluster = self.services.cluster_of(id);
        let Ok(files) = self.known_backups(id).await else {
            return true;
        };
        let current = files
            .iter()
            .filter(|b| Some(&b.timeline) == cluster.as_ref());
        current.map(|b| b.last).max().is_some_and(is_needed)
    }

    async fn try_archive(&self, id: &str, base: Base, occasion: &str) {
        if self.services.primary(id).is_err() {
            return;
        }

        let archive = async {
            let _turn = self.locks.of(id).await;
            self.archive(id, base).await.map(drop)
        };
        let archived = tokio::time::timeout(FINAL_ARCHIVE_TIMEOUT, archive).await;

        if !matches!(archived, Ok(Ok(()))) {
            tracing::warn!(
                service = id,
                ?archived,
                "cannot archive the log before {occasion}"
            );
        }
    }

    /// Archives the writes of a stopped shard, and those of nodes that a restore replaced.
    pub(crate) async fn archive_stopped(&self, shard: &Service) -> Result<(), Error> {
        let Some(timeline) = self.services.cluster_of(&shard.id) else {
            return Ok(());
        };
        let current = self.archive_current(&shard.id, &timeline).await;
        current.and(self.archive_replaced(shard, None).await)
    }

    async fn archive_current(&self, id: &str, timeline: &str) -> Result<(), Error> {
        let dir = self.cluster_dir(id)?;
        let spec = pontoon_supervisor::read_spec(&dir)?;
        // A cluster that never had a primary has acknowledged no write.
        if !spec.is_some_and(|spec| spec.formed) {
            return Ok(());
        }

        let _guard = self.locks.of(id).await;
        // A store that is not mounted looks empty, and would be given a new archive.
        let timelines = self.store.timelines(id)?;
        if let Some((_, seen)) = timelines.iter().find(|(name, _)| name == timeline) {
            self.inventory(id, timeline, *seen).await?;
        }

        let args = [
            "backup".into(),
            "archive".into(),
            "--stopped".into(),
            format!("--store={}", self.backup_store_url(id)?),
            format!("--master-key={}", self.archives.key_file.display()),
            format!("--dir={}", dir.display()),
        ];
        watched(&args, stalled).await?;

        if let Some(newest) = self.inventory(id, timeline, 0).await?.manifests.last() {
            self.store.archived(id, timeline, newest.number)?;
            self.store
                .set(&format!("archived/{id}"), &now_ms().to_string())?;
        }
        Ok(())
    }
}
