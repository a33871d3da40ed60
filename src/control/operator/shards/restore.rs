//! Performs the steps of [`pontoon_reconciler::restore`] for a cache that has or has had shards. Each
//! shard reads the states of all, and performs its own tasks. Shard 0 performs the other steps.
//! A copy of another region takes the same steps, with the differences that `copy` has.
//!
//! Invariants: each step is one write to one shard's state. Stages and verdicts are never taken
//! back, so an outdated copy of another shard's state only delays a step. No restored or emptied
//! shard starts its node before the restore is accepted, so a rollback loses no acknowledged write.

use std::sync::Arc;

use kube::runtime::reflector::ObjectRef;
use serde::{Deserialize, Serialize};

use pontoon_backup::now_ms;
use pontoon_backup::shards::coverage::{Layout, RestoredShard, Tear};
use pontoon_common::time::millis;
use pontoon_kube::Cache;
use pontoon_kube::launch::{Origin, Restore, Target};
use pontoon_reconciler::restore::{self, Platform, Stage, Task, Verdict};
use pontoon_reconciler::{EventKind, Reporter};

use pontoon_kube::spec::RestoreInPlace;

use super::{JointCopy, Memory, coverage, is_derived};
use crate::backups::{self, RestoreError};
use crate::context::names;
use crate::owned::data_of;
use crate::reconcile::Pass;
use crate::state::{NodeRecord, State, Volume};

/// A restore of all shards, as shard 0 records it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct JointRestore {
    id: u32,
    request: RestoreInPlace,
    /// The number of shards that have a backup of the requested point.
    pub(super) sources: u16,
    verdict: Option<Verdict>,
    /// The time to which all shards load again, because the first load has torn a transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    until_ms: Option<u64>,
    /// Set if the shards load another region's data instead of backups. `request` is then empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<JointCopy>,
}

impl JointRestore {
    /// Returns a copy in which shard 0 is loading, and the part of that shard.
    pub(super) fn of_copy(copy: JointCopy) -> (JointRestore, RestorePart) {
        let id = rand::random();
        let joint = JointRestore {
            id,
            sources: 1,
            copy: Some(copy),
            ..JointRestore::default()
        };
        let part = RestorePart {
            id,
            stage: Stage::Loading,
            ..RestorePart::default()
        };
        (joint, part)
    }

    pub(crate) fn is_accepted(&self) -> bool {
        matches!(self.verdict, Some(Verdict::Accepted { .. }))
    }
}

/// One shard's part in the [`JointRestore`] with the same `id`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RestorePart {
    id: u32,
    pub stage: Stage,
    source: Option<Restore>,
    /// The [`JointRestore::until_ms`] to which `stage` refers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    until_ms: Option<u64>,
    pub error: Option<String>,
}

impl RestorePart {
    /// The stage, in which a load that has to be repeated does not count.
    fn stage_in(&self, joint: &JointRestore) -> Stage {
        match self.stage {
            Stage::Loaded if self.until_ms < joint.until_ms => Stage::Loading,
            stage => stage,
        }
    }

    /// Whether the shard has a new cluster, and has not followed a verdict yet.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self.stage, Stage::Loading | Stage::Loaded)
    }
}

/// A joint restore, as one pass finds it.
pub(crate) struct View {
    joint: JointRestore,
    observed: restore::Observed,
    /// The state of each shard that exists.
    states: Vec<Option<State>>,
    failure: Option<String>,
    /// Whether the list of shards would have both restored and previous clusters.
    pub is_mixed: bool,
}

impl View {
    /// Whether to wait for a restored node to start. A failure or another request ends the wait.
    fn is_starting(&self) -> bool {
        let is_starting = |state: &State| {
            state.is_restoring() && state.restore.iter().all(|report| report.error.is_none())
        };
        self.failure.is_none() && self.states.iter().flatten().any(is_starting)
    }
}

impl Pass<'_> {
    /// Whether `request` restores all shards of a cache that has or has had any.
    pub(crate) fn is_joint(&self, request: &RestoreInPlace) -> bool {
        let is_whole = request.node.is_none() && request.single_shard != Some(true);
        is_whole && self.state.layout.has_had_shards()
    }

    /// Prepares shard 0 for the `request`, and adds the joint restore to its state. The others thus
    /// archive later, and cover the time at which its replaced timeline ends.
    pub(crate) async fn begin_joint_restore(
        &mut self,
        request: &RestoreInPlace,
    ) -> Result<(), RestoreError> {
        let layout = &self.state.layout;
        let point = &request.point;
        let is_of_one_shard =
            point.index.is_some() || point.timeline.is_some() || point.full_backup == Some(true);
        let sources = match point.time.as_ref().and_then(|text| millis(text).ok()) {
            Some(ms) if layout.may_have_differed_at(ms) => {
                backups::shards_at(self.ctx, self.cache, ms)
            }
            _ if is_of_one_shard => 1,
            _ => layout.serving(),
        };

        if !self.state.shard_restores.is_empty() || !layout.can_include(sources) {
            return Err(RestoreError::Retry(
                "other shards are still being restored or removed".into(),
            ));
        }
        if let Some(number) = self.all_shards().iter().position(Option::is_none) {
            return Err(RestoreError::Refused(format!(
                "shard {number}: its Cache is missing"
            )));
        }

        let id = rand::random();
        self.state.restore_part = Some(RestorePart {
            id,
            stage: Stage::Prepared,
            source: Some(self.restore_of(point).await?),
            error: None,
            until_ms: None,
        });
        self.state.joint_restore = Some(JointRestore {
            id,
            request: request.clone(),
            sources,
            ..JointRestore::default()
        });
        self.state.layout.include(1);
        self.memory.resharding = Memory::default();
        Ok(())
    }

    fn all_shards(&self) -> Vec<Option<Arc<Cache>>> {
        match self.cache.shard() {
            Some(_) => self.ctx.shards_of(self.cache),
            None => vec![Some(self.cache.clone())],
        }
    }

    /// Returns the joint restore that is in progress, and forgets the part in one that has ended.
    pub(crate) fn observe_joint_restore(&mut self) -> Option<View> {
        let shards = self.all_shards();
        let joint = if is_derived(self.cache) {
            State::watched(self.ctx, shards[0].as_ref()?)?.joint_restore
        } else {
            self.state.joint_restore.clone()
        };
        let id = joint.as_ref().map(|joint| joint.id);
        self.state.restore_part.take_if(|part| Some(part.id) != id);
        let joint = joint?;

        let state_of = |shard: &Option<Arc<Cache>>| State::watched(self.ctx, shard.as_ref()?);
        let mut states: Vec<_> = shards.iter().map(state_of).collect();
        *states.get_mut(usize::from(self.own_number()))? = Some(self.state.clone());

        let mut failure = None;
        let mut stages = Vec::new();
        let mut is_mixed = false;
        for (number, (shard, state)) in shards.iter().zip(&states).enumerate() {
            let Some((shard, state)) = shard.as_ref().zip(state.as_ref()) else {
                // This shard is being added, or was deleted and has nothing to end.
                stages.push(joint.verdict.map_or(Stage::Pending, |_| Stage::Ended));
                continue;
            };

            let part = state
                .restore_part
                .clone()
                .filter(|part| part.id == joint.id);
            let part = part.unwrap_or_default();
            stages.push(match part.stage_in(&joint) {
                // A pod of release 0.4.0 cannot be held.
                Stage::Loading if state.has_served => Stage::Loaded,
                stage => stage,
            });
            let named = |why| match shards.len() {
                1 => why,
                _ => format!("shard {number}: {why}"),
            };
            failure = failure.or(part.error.map(named));
            is_mixed |= self
                .listed_cluster(shard)
                .is_some_and(|id| id != state.cluster);
        }
        if joint.copy.is_some() {
            if self.is_copy_overruled() {
                failure.get_or_insert("a forced promotion needs the previous data".into());
            }
        } else if !is_derived(self.cache)
            && self.cache.spec.restore_in_place.as_ref() != Some(&joint.request)
        {
            failure.get_or_insert("spec.restoreInPlace was changed or removed".into());
        }

        let observed = restore::Observed {
            sources: joint.sources,
            stages,
            has_failed: failure.is_some(),
            verdict: joint.verdict,
        };
        Some(View {
            is_mixed: is_mixed || observed.is_mixed(),
            joint,
            observed,
            states,
            failure,
        })
    }

    /// The cluster ID that the list of shards would have for `shard`.
    fn listed_cluster(&self, shard: &Cache) -> Option<String> {
        let key = ObjectRef::new(&names(shard).admin()).within(names(shard).namespace);
        let admin = self.ctx.stores.secrets.get(&key)?;
        data_of(&admin).remove("cluster-id")
    }

    /// Performs this shard's next step. Returns whether it now has another cluster or other shards.
    pub(crate) async fn advance_joint_restore(&mut self, view: &View) -> anyhow::Result<bool> {
        let cluster = self.state.cluster.clone();
        self.doing = Some("restoring all shards".into());
        self.is_busy = true;

        if let Some(copy) = &view.joint.copy {
            if !self.advance_copy(copy) {
                return self.save().await.map(|()| true);
            }
        } else if let Some(part) = &mut self.state.restore_part
            && part.stage == Stage::Loading
            && self.endpoints.is_loaded
        {
            part.stage = Stage::Loaded;
            let restored = self.endpoints.restored.as_ref();
            self.state.restore.get_or_insert_default().slots =
                restored.and_then(|r| r.slots.clone());
        }

        let volume = self.volume();
        load_again_if_due(&mut self.state, &view.joint, &volume);

        restore::advance(&mut Participant { pass: self, view }).await?;

        self.save().await?;
        Ok(self.state.cluster != cluster || self.has_outdated_layout())
    }

    async fn perform_restore_task(
        &mut self,
        task: Task,
        joint: &JointRestore,
    ) -> anyhow::Result<()> {
        let mut part = self.state.restore_part.clone().unwrap_or_default();
        part.id = joint.id;

        match task {
            Task::Prepare if joint.copy.is_some() => part.stage = Stage::Prepared,
            Task::Prepare => match self.prepare_part(joint).await {
                Ok(source) => {
                    part.source = source;
                    part.stage = Stage::Prepared;
                }
                Err(RestoreError::Refused(why)) => part.error = Some(why),
                Err(RestoreError::Retry(why)) => {
                    self.problems.push(format!("cannot restore yet: {why}"))
                }
            },
            Task::Load => {
                let origin = part
                    .source
                    .clone()
                    .map_or(Origin::Bootstrap, Origin::Restore);
                part.stage = Stage::Loading;
                self.state.restore_part = Some(part);
                if let Some(copy) = &joint.copy {
                    return self.make_room_for_copy(copy).await;
                }

                self.state.stopped = false;
                return self.begin_restore(origin, None, true).await;
            }
            Task::Switch | Task::Retire => {
                // Resharding gives slots to the empty shard, or removes it.
                if task == Task::Retire && part.source.is_some() {
                    self.state.bootstrap(self.plan, &self.volume());
                }
                // These volumes expire as soon as the new cluster has served.
                self.state.keep_previous_volumes(now_ms());
                self.state.previous = None;
                part.stage = Stage::Ended;
            }
            Task::Discard => {
                if self.state.roll_back_if(|_| part.is_held()) {
                    // A shard that was added for the restore may never have started.
                    self.state.has_served = self.state.nodes.iter().any(NodeRecord::has_data);
                }
                part.stage = Stage::Ended;
            }
        }
        self.state.restore_part = Some(part);
        Ok(())
    }

    /// Archives this shard's last writes, and returns its backup if it has one of that time.
    async fn prepare_part(
        &mut self,
        joint: &JointRestore,
    ) -> Result<Option<Restore>, RestoreError> {
        let point = (self.own_number() < joint.sources).then_some(&joint.request.point);
        let cluster = self
            .observed
            .cluster
            .as_ref()
            .ok_or_else(RestoreError::unobserved)?;
        let backups = &mut self.memory.backups;
        backups
            .prepare_shard(self.ctx, self.cache, cluster, point)
            .await
    }
}

/// One shard's pass, as a participant in a joint restore. The pass saves the state afterwards.
struct Participant<'a, 'b> {
    pass: &'a mut Pass<'b>,
    view: &'a View,
}

impl Participant<'_, '_> {
    fn record_verdict(&mut self, verdict: Verdict, failure: Option<String>) {
        let state = &mut self.pass.state;
        state.shard_failure = failure;
        if let Some(joint) = &mut state.joint_restore {
            joint.verdict = Some(verdict);
        }
    }
}

impl Reporter for Participant<'_, '_> {
    async fn report(&mut self, kind: EventKind, text: String) {
        self.pass.report(kind, text).await;
    }
}

impl Platform for Participant<'_, '_> {
    fn observe(&self) -> restore::Observed {
        self.view.observed.clone()
    }

    fn is_leader(&self) -> bool {
        !is_derived(self.pass.cache)
    }

    async fn add_shards(&mut self, count: u16) -> anyhow::Result<()> {
        // An earlier copy or change may have left shards that are being deleted.
        let existing = self.pass.state.layout.count();
        if self.view.joint.copy.is_none() || !self.pass.delete_caches_from(existing).await? {
            self.pass.state.layout.include(count);
        }
        Ok(())
    }

    async fn perform(&mut self, shard: u16, task: Task) -> anyhow::Result<()> {
        if shard == self.pass.own_number() {
            return self.pass.perform_restore_task(task, &self.view.joint).await;
        }

        if self.is_leader()
            && let Some(Some(other)) = self.pass.all_shards().get(usize::from(shard))
        {
            self.pass.ctx.wake(other);
        }
        Ok(())
    }

    fn loaded_shards(&self) -> Option<Vec<RestoredShard>> {
        if self.view.joint.copy.is_some() {
            return None;
        }

        let states = self.view.states.iter().flatten();
        let restored = states.take(self.view.joint.sources.into());
        coverage::decode(&Vec::from_iter(
            restored.filter_map(|state| state.restore.clone()),
        ))
    }

    async fn load_again(&mut self, until_ms: u64) -> anyhow::Result<bool> {
        let state = &mut self.pass.state;

        // A full backup may have no log before it.
        let source = state
            .restore_part
            .iter()
            .find_map(|part| part.source.as_ref());
        let has_log = source.is_some_and(|source| !matches!(source.target, Target::Index(_)));

        let joint = state.joint_restore.as_mut();
        let Some(joint) = joint.filter(|joint| has_log && joint.until_ms.is_none()) else {
            return Ok(false);
        };
        joint.until_ms = Some(until_ms);
        Ok(true)
    }

    async fn accept(&mut self, Layout { count, .. }: Layout) -> anyhow::Result<()> {
        match self.loaded_shards().and_then(|loaded| Tear::find(&loaded)) {
            Some(tear) => self.record_verdict(Verdict::Rejected, Some(tear.warning())),
            None => self.record_verdict(Verdict::Accepted { count }, None),
        }
        Ok(())
    }

    async fn reject(&mut self, cause: Option<anyhow::Error>) -> anyhow::Result<()> {
        let cause = cause.map(|error| format!("{error:#}"));
        self.record_verdict(Verdict::Rejected, cause.or(self.view.failure.clone()));
        Ok(())
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        if !self.view.is_mixed && !self.view.is_starting() {
            let wanted = self.pass.wanted_shards();
            let state = &mut self.pass.state;
            state.joint_restore = None;
            state.slot_check = None;
            match self.view.joint.copy {
                Some(_) => state.layout.keep(self.view.joint.sources),
                None => state.layout.redistribute(wanted),
            }
        }
        Ok(())
    }

    /// Resharding removes the added shards, which are beyond its goal.
    async fn abort(&mut self) -> anyhow::Result<()> {
        if self.view.is_mixed {
            return Ok(());
        }

        let state = &mut self.pass.state;
        let why = state.shard_failure.take().unwrap_or_default();
        if self.view.joint.copy.is_some() {
            state.joint_restore = None;
            state.layout.keep(state.layout.established());
            return self.pass.note_undone_copy(why).await;
        }

        let text = format!("the restore failed, so all shards keep their previous data: {why}");

        let report = state.restore.get_or_insert_default();
        report.index = None;
        report.time = None;
        report.error = Some(why);
        state.failed_request = state.joint_restore.take().map(|joint| joint.request);

        self.pass.save().await?;
        self.pass.warn_of_failure(text).await;
        Ok(())
    }
}

/// Replaces this shard's loaded cluster, which has never served, with one of an earlier time.
fn load_again_if_due(state: &mut State, joint: &JointRestore, volume: &Volume) {
    let Some(part) = &mut state.restore_part else {
        return;
    };
    if part.stage != Stage::Loaded || part.until_ms >= joint.until_ms || joint.verdict.is_some() {
        return;
    }

    part.until_ms = joint.until_ms;
    if let Some((mut source, until_ms)) = part.source.clone().zip(joint.until_ms) {
        part.stage = Stage::Loading;
        source.target = Target::Time(until_ms);

        state.start_from(Origin::Restore(source), volume);
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kube::launch::ArchiveSource;

    use super::*;

    fn source(target: Target) -> Restore {
        Restore {
            source: ArchiveSource {
                store: "s3://backups".into(),
                credentials_secret: "store".into(),
                master_key_secret: "key".into(),
                timeline: "c-0".into(),
                seen: 1,
            },
            target,
            shift_expiry: false,
            rules_secret: None,
            pair: None,
        }
    }

    #[test]
    fn a_torn_restore_is_loaded_once_more_before_it_is_checked() {
        let volume = Volume {
            disk_mib: 1,
            storage_class: None,
            is_encrypted: false,
        };
        let mut joint = JointRestore {
            sources: 2,
            ..JointRestore::default()
        };
        let part = RestorePart {
            stage: Stage::Loaded,
            source: Some(source(Target::Newest)),
            ..RestorePart::default()
        };
        let mut state = State::default();
        state.add_node(
            false,
            Origin::Restore(source(Target::Newest)),
            &volume,
            None,
        );
        state.restore_part = Some(part.clone());

        let first = state.clone();
        load_again_if_due(&mut state, &joint, &volume);
        assert_eq!(state, first);

        // An outdated copy of the shard's state must not pass for the second load.
        joint.until_ms = Some(999);
        assert_eq!(part.stage_in(&joint), Stage::Loading);

        load_again_if_due(&mut state, &joint, &volume);
        assert!(state.is_held() && state.cluster != first.cluster);
        let origins = Vec::from_iter(state.nodes.iter().map(|node| node.origin.clone()));
        assert_eq!(origins, [Origin::Restore(source(Target::Time(999)))]);

        let part = state.restore_part.as_mut().expect("the part stays");
        assert_eq!(part.stage_in(&joint), Stage::Loading);
        part.stage = Stage::Loaded;
        assert_eq!(part.stage_in(&joint), Stage::Loaded);

        let second = state.clone();
        load_again_if_due(&mut state, &joint, &volume);
        assert_eq!(state, second);
    }
}
