//! Decides when a standby takes a copy of the other region, which `shards::copy` then carries out.
//!
//! Invariants:
//!
//! - The cache returns to its previous data if the copy fails, or if a forced promotion needs it.
//! - Data that may hold writes of its own is replaced only once it is archived. Without a backup
//!   store, the user must confirm that, and a volume is kept instead.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use pontoon_backup::now_ms;
use pontoon_common::backoff::doubling;
use pontoon_common::time::stamp;
use pontoon_proto::RegionStatus;
use pontoon_reconciler::pair;

use pontoon_kube::names::{reason, request};
use pontoon_kube::region::Unreplicated;

use super::Role;

use crate::backups::GRACE_MS;
use crate::context::names;
use crate::reconcile::Pass;
use crate::shards::{JointCopy, is_derived};
use crate::state::State;

/// The first and the longest delay after a failed copy. Each attempt takes the standby offline.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// How far the clock of a shard may be ahead of the operator's.
const CLOCK_MARGIN_MS: u64 = 2000;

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
        let invitation = self.read_invitation(invitation).await?;
        self.check_plaintext(&invitation)?;
        let source = invitation.link.peer;

        self.state.region.role = Role::Standby;
        self.set_following(true);
        self.begin_joint_copy(JointCopy::default());
        let text = format!("taking the first copy from {source}");
        self.state.region.peer = source;
        self.commit(reason::COPYING, text).await
    }

    /// At shard 0, starts a new copy if the nodes ask for one or a shard is lost, and nothing would
    /// be lost. Returns whether it has.
    pub(crate) async fn copy_if_needed(&mut self) -> anyhow::Result<bool> {
        self.memory.backups.is_copy_waiting = false;
        if is_derived(self.cache) {
            return Ok(false);
        }
        if self.rebuild_if_requested().await? || self.copy_if_lost().await? {
            return Ok(true);
        }

        let Some(status) = self.region.status.clone().filter(|s| s.needs_copy) else {
            self.memory.region.forget_archiving();
            return Ok(false);
        };
        // Each of these may make the current data the one to keep.
        let is_overruled = self.pending_request().is_some() || self.restore_request().is_some();
        if is_overruled || !self.may_copy() || pair::prepare_copy(self, &status).await?.is_none() {
            return Ok(false);
        }

        let warning = status.superseded.then(|| self.keep_own_writes());
        let is_unarchived = status.superseded && self.cache.spec.backup.is_none();
        let copy = JointCopy {
            can_return: true,
            kept_until_ms: is_unarchived.then(|| now_ms() + GRACE_MS),
            source: None,
        };
        self.start_copy(copy, String::new()).await?;
        if let Some(text) = warning {
            self.ctx.warn(self.cache, reason::UNREPLICATED, text).await;
        }
        Ok(true)
    }

    /// Whether a copy can start now. Reports a failed one that is not repeated yet.
    fn may_copy(&mut self) -> bool {
        if self.cache.spec.stopped == Some(true) || self.region.link_file.is_none() {
            return false;
        }

        let failure = self.state.region.copy_failure.as_ref();
        let failure = failure.filter(|f| f.spec_generation == self.cache.metadata.generation);
        let Some(failure) = failure.filter(|failure| now_ms() < failure.retry_at_ms) else {
            return true;
        };
        self.problems.push(format!(
            "the copy failed, and is repeated at {} or when you set the annotation {}: {}",
            stamp(failure.retry_at_ms),
            request::RESYNC,
            failure.cause
        ));
        false
    }

    /// Whether all shards of a superseded cache have archived up to a time after their last writes.
    /// A fork of shards needs one time for all.
    async fn have_shards_saved_writes(&mut self) -> anyhow::Result<bool> {
        self.doing = Some("archiving the writes that the new source lacks".into());
        self.is_busy = true;

        let time_ms = self.memory.region.archive_time_ms;
        if time_ms.is_some_and(|time_ms| now_ms() <= time_ms) {
            return Ok(false);
        }

        let mut last = self.memory.region.archive_request.take();
        let is_archived = self.have_shards_archived(&mut last, "demotion").await;
        let memory = &mut self.memory.region;
        memory.archive_request = last;
        if !is_archived? {
            return Ok(false);
        }

        // A fork finds only the shards that the archives listed by its time, so that time is chosen
        // after a first round.
        if time_ms.is_none() {
            memory.archive_time_ms = Some(now_ms() + CLOCK_MARGIN_MS);
            memory.archive_request = None;
        }
        Ok(time_ms.is_some())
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
            unreplicated.time = self.memory.region.archive_time_ms.map(stamp);
            let (shards, point) = match self.cache.shard().zip(unreplicated.time.as_ref()) {
                Some((own, time)) => (
                    format!("spec.shards: {} and ", own.count),
                    format!("time: {time}"),
                ),
                None => (String::new(), format!("timeline: {cluster}")),
            };

            let place = format!(
                "are archived until at least {kept_until}; to read them, create a Cache with \
                 {shards}spec.restore: {{cache: {}, {point}}}",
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

    /// Records that this shard of a standby has lost its majority, so that shard 0 starts a copy.
    pub(crate) async fn note_lost_standby(&mut self) -> anyhow::Result<()> {
        let lost = Some(self.state.cluster.clone());
        if self.state.region.lost_cluster == lost {
            self.problems.insert(0, self.majority_alarm());
            return Ok(());
        }

        self.state.region.lost_cluster = lost;
        self.is_busy = true;
        self.save().await?;
        self.wake_shards();
        Ok(())
    }

    /// Starts a copy of all shards if one is lost. Returns whether it has.
    async fn copy_if_lost(&mut self) -> anyhow::Result<bool> {
        if !self.follows_source() {
            return Ok(false);
        }
        let is_lost = |state: &State| state.region.lost_cluster.as_ref() == Some(&state.cluster);
        let mut others = self.other_states().into_iter();
        let cause = match others.find(|(_, state)| state.as_ref().is_some_and(is_lost)) {
            Some((number, _)) => format!("shard {number} has lost its majority"),
            None if is_lost(&self.state) && self.observed.primary().is_none() => self.losses(),
            None => return Ok(false),
        };

        // The source may be lost too. The other shards can then return to their data.
        let can_return = self.cache.shard().is_some();
        if can_return && self.is_forced_promotion_pending() || !self.may_copy() {
            return Ok(false);
        }

        let copy = JointCopy {
            can_return,
            kept_until_ms: Some(now_ms() + GRACE_MS),
            source: None,
        };
        let remark = self.keep_unarchived_volume().unwrap_or_default();
        self.start_copy(copy, format!(", because {cause}{remark}"))
            .await?;
        Ok(true)
    }

    pub(super) async fn start_copy(
        &mut self,
        copy: JointCopy,
        cause: String,
    ) -> anyhow::Result<()> {
        self.set_cluster_aside(copy.can_return);
        self.memory.region.archive_goal = None;
        self.memory.region.forget_archiving();
        self.is_busy = true;

        self.state.region.role = Role::Standby;
        self.set_following(true);
        self.begin_joint_copy(copy);
        let text = format!("taking a new copy from the other region{cause}");
        self.commit(reason::COPYING, text).await?;
        self.wake_shards();
        Ok(())
    }

    /// Records that a copy has a primary, and returns the message for the `Copied` event.
    pub(crate) fn finish_copy(&mut self) -> String {
        self.state.region.is_superseded = false;
        self.state.region.is_discard_confirmed = false;
        self.is_busy = true;
        "the copy is complete, and the cache is a standby".into()
    }

    /// Whether a forced promotion needs the data that an undecided or rejected copy would replace.
    pub(crate) fn is_copy_overruled(&self) -> bool {
        let joint = self.state.joint_restore.as_ref();
        joint.is_some_and(|joint| !joint.is_accepted())
            && self.state.joint_copy().is_some_and(|copy| copy.can_return)
            && self.is_forced_promotion_pending()
    }

    /// Returns to the previous nodes if the copy has a `failure`, or if a forced promotion needs them.
    /// Returns whether it has.
    pub(crate) async fn undo_copy(&mut self, failure: Option<String>) -> anyhow::Result<bool> {
        let is_over = failure.is_some() || self.is_forced_promotion_pending();
        let can_return = self.state.previous.iter().any(|p| p.is_requested);
        if !is_over || !can_return {
            let retried = failure.map(|why| format!("the copy failed and is being retried: {why}"));
            self.problems.extend(retried);
            return Ok(false);
        }

        if let Some(part) = &mut self.state.restore_part {
            // All shards go back together.
            part.error = part.error.take().or(failure);
            return Ok(false);
        }

        // An operator of release 0.5.0 has started this copy.
        self.state.roll_back_if(|_| true);
        self.note_undone_copy(failure.unwrap_or_default()).await?;
        Ok(true)
    }

    /// Records that the cache has returned to its previous data, and when to try again.
    pub(crate) async fn note_undone_copy(&mut self, cause: String) -> anyhow::Result<()> {
        let is_forced = self.is_forced_promotion_pending();
        let record = &mut self.state.region;
        if record.is_superseded {
            record.unreplicated = None;
        }
        if is_forced {
            let text = "the cache returns to its previous data for the forced promotion".into();
            return self.commit(reason::COPYING, text).await;
        }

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
        Ok(())
    }
}

impl pair::Platform for Pass<'_> {
    /// A `Cache` runs one cluster at a time, so the copy is loaded only after the switch. The pass
    /// that switches is also the one that would promote.
    type Copy = ();

    async fn save_own_writes(&mut self) -> anyhow::Result<bool> {
        if self.cache.shard().is_some() && self.cache.spec.backup.is_some() {
            return self.have_shards_saved_writes().await;
        }
        Ok(self.may_replace_own_writes())
    }

    async fn load_copy(&mut self, _: &RegionStatus) -> anyhow::Result<()> {
        Ok(())
    }

    async fn status(&mut self) -> anyhow::Result<RegionStatus> {
        Ok(self.region_client().await?.status().await?)
    }
}
