//! Gives a standby its data, as a `replacement` whose first node copies the other region.
//!
//! Invariants:
//!
//! - The cache returns to its previous data if the copy fails, or if a forced promotion needs it.
//! - Data that may hold writes of its own is replaced only once it is archived. Without a backup
//!   store, the user must confirm that, and a volume is kept instead.

use std::time::Duration;

use anyhow::bail;
use serde::{Deserialize, Serialize};

use pontoon_backup::now_ms;
use pontoon_common::backoff::doubling;
use pontoon_common::time::stamp;
use pontoon_proto::RegionStatus;
use pontoon_reconciler::pair;

use pontoon_kube::launch::{Origin, RegionCopy};
use pontoon_kube::names::{reason, request};
use pontoon_kube::region::Unreplicated;

use super::Role;

use crate::backups::GRACE_MS;
use crate::context::names;
use crate::reconcile::Pass;

/// The first and the longest delay after a failed copy. Each attempt takes the standby offline.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The copies that have failed since the nodes asked for one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Failure {
    count: u32,
    cause: String,
    /// In Unix milliseconds.
    retry_at_ms: u64,
    /// The generation of the spec. Another one may fix the cause, and is tried at once.
    spec_generation: Option<i64>,
}

impl Pass<'_> {
    /// Adds a new standby's first node, once the Secret `invitation` is usable.
    pub(crate) async fn create_standby(&mut self, invitation: &str) -> anyhow::Result<()> {
        if let Some(obstacle) = self.region_obstacle() {
            bail!("{obstacle}");
        }
        let source = self.read_invitation(invitation).await?.link.peer;

        self.add_copying_node();
        let text = format!("taking the first copy from {source}");
        self.state.region.peer = source;
        self.commit(reason::COPYING, text).await
    }

    fn add_copying_node(&mut self) {
        let origin = Origin::Standby(RegionCopy {
            generation: self.state.region.generation,
            peer: self.state.region.peer.clone(),
        });
        self.state.region.role = Role::Standby;
        self.state.start_from(origin, &self.volume());
    }

    /// Starts a new copy if the nodes ask for one, and nothing would be lost. Returns whether it
    /// has.
    pub(crate) async fn copy_if_needed(&mut self) -> anyhow::Result<bool> {
        self.memory.backups.is_copy_waiting = false;
        if self.rebuild_if_requested().await? {
            return Ok(true);
        }

        let Some(status) = self.region.status.clone().filter(|s| s.needs_copy) else {
            return Ok(false);
        };
        // Each of these may make the current data the one to keep.
        let is_overruled = self.pending_request().is_some()
            || self.restore_request().is_some()
            || self.cache.spec.stopped == Some(true);
        if is_overruled || self.region.link_file.is_none() {
            return Ok(false);
        }

        let failure = self.state.region.copy_failure.as_ref();
        let failure = failure.filter(|f| f.spec_generation == self.cache.metadata.generation);
        if let Some(failure) = failure.filter(|failure| now_ms() < failure.retry_at_ms) {
            self.problems.push(format!(
                "the copy failed, and is repeated at {} or when you set the annotation {}: {}",
                stamp(failure.retry_at_ms),
                request::RESYNC,
                failure.cause
            ));
            return Ok(false);
        }
        if pair::prepare_copy(self, &status).await?.is_none() {
            return Ok(false);
        }

        let warning = status.superseded.then(|| self.keep_own_writes());
        self.start_copy(true, String::new()).await?;
        if let Some(text) = warning {
            self.ctx.warn(self.cache, reason::UNREPLICATED, text).await;
        }
        Ok(true)
    }

    /// Whether a superseded cache's data is archived, or may be replaced without that. Otherwise
    /// requests the archiving or the confirmation.
    fn may_replace_own_writes(&mut self) -> bool {
        if self.cache.spec.backup.is_none() {
            let is_confirmed = self.state.region.is_discard_confirmed;
            if !is_confirmed {
                self.problems.push(format!(
                    "this cache may have writes that the new source lacks, so it stays read-only \
                     and takes no new copy; set spec.backup to archive them, or set the annotation \
                     {} to replace them",
                    request::RESYNC
                ));
            }
            return is_confirmed;
        }

        // This pass polled the nodes before it asked for their role, so only a later one knows an
        // index that follows the last write.
        let cluster = &self.state.cluster;
        let committed = self.observed.primary().map(|primary| primary.committed);
        let goal = match self.memory.region.archive_goal.take() {
            Some((seen, goal)) if seen == *cluster => goal.or(committed),
            _ => None,
        };
        self.memory.region.archive_goal = Some((cluster.clone(), goal));

        let backups = &mut self.memory.backups;
        if goal.is_some() && backups.archived_to(self.ctx, self.cache, cluster) >= goal {
            return true;
        }
        backups.is_copy_waiting = goal.is_some();
        self.doing = Some("archiving the writes that the new source lacks".into());
        self.is_busy = true;
        false
    }

    /// Records where a superseded cache's data remains. Returns the text of the event about that.
    fn keep_own_writes(&mut self) -> String {
        let cluster = self.state.cluster.clone();
        let kept_until = stamp(now_ms() + GRACE_MS);
        let mut unreplicated = Unreplicated::default();

        let place = if self.cache.spec.backup.is_some() {
            let place = format!(
                "are archived until at least {kept_until}; to read them, create a Cache with \
                 spec.restore: {{cache: {}, timeline: {cluster}}}",
                names(self.cache).cache
            );
            unreplicated.timeline = Some(cluster);
            place
        } else {
            let remark = self.keep_unarchived_volume();
            let kept = self.state.kept.last().filter(|_| remark.is_some());
            unreplicated.node = kept.map(|kept| kept.node.id);
            // No volume is kept if an earlier spec.backup has archived everything.
            unreplicated.timeline = remark.is_none().then_some(cluster);
            format!("are replaced as requested{}", remark.unwrap_or_default())
        };

        unreplicated.kept_until = kept_until;
        self.state.region.unreplicated = Some(unreplicated);
        format!("the writes that the new source lacks {place}")
    }

    /// Whether the cache is a standby whose source has all of its data, and can provide a new copy.
    pub(crate) fn follows_source(&self) -> bool {
        self.is_standby()
            && !self.state.region.is_superseded
            && self.region.link_file.is_some()
            && self.state.has_served
            && self.restore_request().is_none()
    }

    pub(crate) async fn replace_lost_standby(&mut self) -> anyhow::Result<()> {
        let mut cause = format!(", because {}", self.losses());
        // The source may be lost too.
        cause.extend(self.keep_unarchived_volume());
        self.start_copy(false, cause).await
    }

    /// `can_return` is whether the current nodes could serve again.
    pub(super) async fn start_copy(
        &mut self,
        can_return: bool,
        cause: String,
    ) -> anyhow::Result<()> {
        self.set_cluster_aside(can_return);
        self.memory.region.archive_goal = None;
        self.is_busy = true;
        self.add_copying_node();
        let text = format!("taking a new copy from the other region{cause}");
        self.commit(reason::COPYING, text).await
    }

    /// Records that a copy has a primary, and returns the message for the `Copied` event.
    pub(crate) fn finish_copy(&mut self) -> String {
        self.state.region.is_superseded = false;
        self.state.region.is_discard_confirmed = false;
        self.is_busy = true;
        "the copy is complete, and the cache is a standby".into()
    }

    /// Returns to the previous nodes if the copy has a `failure`, or if a forced promotion needs them.
    /// Returns whether it has.
    pub(crate) async fn undo_copy(&mut self, failure: Option<String>) -> anyhow::Result<bool> {
        let is_forced = self.is_forced_promotion_pending();
        let is_over = failure.is_some() || is_forced;
        if !self.state.roll_back_if(|p| is_over && p.is_requested) {
            let retried = failure.map(|why| format!("the copy failed and is being retried: {why}"));
            self.problems.extend(retried);
            return Ok(false);
        }

        let record = &mut self.state.region;
        if record.is_superseded {
            record.unreplicated = None;
        }
        let Some(cause) = failure.filter(|_| !is_forced) else {
            let text = "the cache returns to its previous data for the forced promotion".into();
            return self.commit(reason::COPYING, text).await.map(|()| true);
        };

        let count = record.copy_failure.as_ref().map_or(0, |last| last.count);
        let delay = doubling(RETRY_DELAY_MIN, RETRY_DELAY_MAX, count);
        record.copy_failure = Some(Failure {
            count: count + 1,
            cause: cause.clone(),
            retry_at_ms: now_ms() + delay.as_secs() * 1000,
            spec_generation: self.cache.metadata.generation,
        });
        self.save().await?;

        let text = format!("the copy failed, so the cache returns to its previous data: {cause}");
        self.ctx.warn(self.cache, reason::PROBLEM, text).await;
        Ok(true)
    }
}

impl pair::Platform for Pass<'_> {
    /// A `Cache` runs one cluster at a time, so the copy is loaded only after the switch. The pass
    /// that switches is also the one that would promote.
    type Copy = ();

    async fn save_own_writes(&mut self) -> anyhow::Result<bool> {
        Ok(self.may_replace_own_writes())
    }

    async fn load_copy(&mut self, _: &RegionStatus) -> anyhow::Result<()> {
        Ok(())
    }

    async fn status(&mut self) -> anyhow::Result<RegionStatus> {
        Ok(self.region_client().await?.status().await?)
    }
}
