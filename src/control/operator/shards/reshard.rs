//! Performs the steps of [`pontoon_reconciler::resharding`], one in each pass of shard 0.
//!
//! Invariant: the recorded [`Layout`], and not `spec.shards`, decides which shards exist.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::join_all;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinHandle;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::now_ms;
use pontoon_control::shards::{SHARDS_MAX, id_of};
use pontoon_kube::Cache;
use pontoon_kube::names::deletion::ACCEPT_LOSS;
use pontoon_kube::names::{label, reason};
use pontoon_net::shard_status::Status;
use pontoon_net::tls::peer::Credentials;
use pontoon_reconciler::Wording;
use pontoon_reconciler::resharding::{
    self, Driver, Occasion, Platform, Refusal, Request, SURVEY_TIME, Step,
};
use pontoon_resp::slot;

use super::{ArchiveRequest, SlotCheck, is_derived};
use crate::advice::WORDING;
use crate::context::names;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::state::State;

/// It is short, because a shard on a lost machine must not delay the repairs of shard 0.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the result of a check of the shards counts. Each check measures all keys.
const CHECK_LIFETIME: Duration = Duration::from_secs(30);
/// A restore has made the option stale; see [`Layout::has_stale_evict`].
const WORDING_AFTER_RESTORE: Wording = Wording {
    evict: "remove spec.resharding.evict and set it again",
    ..WORDING
};

/// The shards that a cache has.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Layout {
    /// The number of shards beside shard 0.
    others: u16,
    change: Option<Change>,
    /// When the last change ended.
    changed_ms: Option<u64>,
    /// `spec.resharding.evict` has been set since before a restore, whose keys it must not evict.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_stale_evict: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Change {
    goal: u16,
    /// The number of shards that may have had slots. The others can be created empty.
    established: u16,
    /// See [`pontoon_net::shard_directory::Directory::is_converted`].
    is_converted: bool,
    /// When all slots had moved. From then on, the goal does not change.
    moved_ms: Option<u64>,
}

/// What the passes of shard 0 remember about a change.
#[derive(Default)]
pub(crate) struct Memory {
    checking: Option<JoinHandle<Verdict>>,
    checked: Option<Verdict>,
    driver: Driver,
    /// The last request to archive, and its occasion.
    archive_request: Option<(Occasion, ArchiveRequest)>,
    /// The owner of each slot, as a shard has last reported it.
    pub(super) owners: Option<Vec<u8>>,
}

/// The result of checking the shards for one generation of the spec.
struct Verdict {
    generation: Option<i64>,
    at: Instant,
    refusal: Option<Refusal>,
}

/// Where a shard's primary accepts admin sessions.
#[derive(Clone)]
pub(crate) struct Primary {
    credentials: Arc<Credentials>,
    id: u64,
    address: String,
}

impl Layout {
    pub(crate) fn of_new(cache: &Cache) -> Layout {
        let region = cache.spec.region.as_ref();
        let is_standby = region.is_some_and(|region| region.invitation_secret.is_some());
        let count = cache
            .spec
            .shards
            .filter(|_| !is_derived(cache) && !is_standby)
            .unwrap_or(1);
        // The backups may be from the middle of a change, which then goes on.
        let change = (count > 1 && cache.spec.restore.is_some()).then_some(Change {
            goal: count,
            established: count,
            is_converted: true,
            moved_ms: None,
        });
        Layout {
            others: count.saturating_sub(1),
            change,
            ..Layout::default()
        }
    }

    /// Makes a cache without shards discard the slot map in its restored data, which is from the
    /// start or the end of a change. Its node serves nothing until then.
    pub(super) fn expect_slot_map(&mut self) {
        if self.is_default() {
            self.change = Some(Change {
                goal: 1,
                established: 1,
                is_converted: false,
                moved_ms: None,
            });
        }
    }

    /// The number of shards that have slots, unless some are moving.
    pub(super) fn serving(&self) -> u16 {
        match self.change {
            Some(change) if change.moved_ms.is_some() => change.goal,
            Some(change) => change.established,
            None => self.count(),
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Layout::default()
    }

    pub(crate) fn has_had_shards(&self) -> bool {
        !self.is_default()
    }

    pub(super) fn count(&self) -> u16 {
        self.others + 1
    }

    /// The number of shards, without those that are being added.
    pub(crate) fn established(&self) -> u16 {
        let established = self.change.map(|change| change.established);
        established.unwrap_or(u16::MAX).min(self.count())
    }

    /// Gives a standby region `count` shards, of which the first `established` have their data, as a
    /// change that has not ended. The source decides when shard 0 gets or loses its slot map.
    pub(super) fn follow(&mut self, established: u16, count: u16) {
        self.others = count - 1;
        self.change = Some(Change {
            goal: count,
            established,
            is_converted: true,
            moved_ms: None,
        });
    }

    /// Like [`Layout::follow`] with all shards established, unless the cache has them already.
    pub(super) fn keep(&mut self, count: u16) {
        if self.change.is_some() || count != self.count() {
            self.follow(count, count);
        }
    }

    pub(super) fn end_change(&mut self) {
        self.change = None;
        self.changed_ms = Some(now_ms());
    }

    pub(super) fn goal(&self) -> Option<u16> {
        self.change.map(|change| change.goal)
    }

    pub(super) fn is_converted(&self) -> bool {
        self.change.is_some_and(|change| change.is_converted)
    }

    /// Whether the shard `number` is being added, and has no slots yet.
    pub(super) fn is_added(&self, number: u16) -> bool {
        self.change
            .is_some_and(|change| number >= change.established)
    }

    /// Whether the cache may have had other shards at `time_ms`.
    pub(super) fn may_have_differed_at(&self, time_ms: u64) -> bool {
        self.change.is_some() || Some(time_ms) < self.changed_ms
    }

    /// Whether [`Layout::include`] would add no shard that is still being deleted.
    pub(super) fn can_include(&self, count: u16) -> bool {
        count <= self.count() || self.change.is_none_or(|change| change.moved_ms.is_none())
    }

    /// Provides at least `count` shards for a restore, whose data may be from before a conversion.
    pub(super) fn include(&mut self, count: u16) {
        self.change = Some(Change {
            goal: self.goal().unwrap_or(self.count()),
            established: self
                .change
                .map_or(u16::MAX, |change| change.established)
                .min(self.count()),
            is_converted: true,
            moved_ms: None,
        });
        self.others = self.count().max(count) - 1;
    }

    /// After a restore, moves the slots from wherever they are to the `wanted` number of shards.
    pub(super) fn redistribute(&mut self, wanted: u16) {
        self.has_stale_evict = true;
        let count = self.count();
        if let Some(change) = &mut self.change {
            change.goal = wanted.min(count);
            change.established = count;
        }
    }
}

/// Whether a copy of another region has left a shard without nodes, but with a retained volume.
fn keeps_own_writes(state: State) -> bool {
    state.nodes.is_empty() && state.kept.iter().any(|kept| now_ms() < kept.until_ms)
}

/// Returns `cache` with the number of shards that its `state` records.
pub(crate) fn as_it_exists(cache: Arc<Cache>, state: Option<&State>) -> Arc<Cache> {
    let recorded = state.filter(|state| !state.cluster.is_empty() && !is_derived(&cache));
    let count = recorded.map(|state| state.layout.count());
    match count.filter(|count| *count != cache.spec.shards.unwrap_or(1)) {
        Some(count) => {
            let mut existing = Cache::clone(&cache);
            existing.spec.shards = Some(count);
            Arc::new(existing)
        }
        None => cache,
    }
}

impl Pass<'_> {
    /// Whether this pass has another number of shards than the state records. It must then not act.
    pub(crate) fn has_outdated_layout(&self) -> bool {
        let is_recorded = !self.state.cluster.is_empty() && !is_derived(self.cache);
        is_recorded && self.cache.spec.shards.unwrap_or(1) != self.state.layout.count()
    }

    /// Takes the next step toward the wanted number of shards.
    pub(crate) async fn reshard(&mut self) -> anyhow::Result<()> {
        self.publish_primary();
        let before = self.state.layout.clone();
        if self.follow_shards().await? {
            if self.state.layout != before {
                self.memory.resharding = Memory::default();
            }
            return Ok(());
        }

        self.state.layout.has_stale_evict &= self.may_evict();
        let layout = self.state.layout.clone();
        let goal = layout.goal().unwrap_or(layout.count());
        let is_idle = layout.change.is_none() && goal == self.wanted_shards();
        let lacks_slots = matches!(self.state.slot_check, Some(SlotCheck::Failed(_)));
        let is_restoring = self.state.joint_restore.is_some();
        if is_derived(self.cache) || is_idle || lacks_slots || is_restoring || !self.should_run() {
            self.memory.resharding = Memory::default();
            return Ok(());
        }

        let is_ending = layout
            .change
            .is_some_and(|change| change.moved_ms.is_some());
        if goal != self.wanted_shards() && !is_ending {
            self.begin().await?;
        }
        if self.state.layout.change.is_some() && !self.has_outdated_layout() {
            self.advance_change().await?;
        }

        self.is_busy |= self.state.layout != layout || self.state.layout.change.is_some();
        self.save().await
    }

    fn publish_primary(&self) {
        let uid = self.cache.uid().unwrap_or_default();
        let mut primaries = self.ctx.shard_primaries.lock();
        match self.observed.primary_address() {
            Ok((cluster, id, address)) => {
                let credentials = cluster.credentials.clone();
                primaries.insert(
                    uid,
                    Primary {
                        credentials,
                        id,
                        address: address.into(),
                    },
                )
            }
            Err(_) => primaries.remove(&uid),
        };
    }

    /// Records the new goal, unless it is refused or must be checked further.
    async fn begin(&mut self) -> anyhow::Result<()> {
        let goal = self.wanted_shards();
        if !self.admit_goal(goal).await? {
            return Ok(());
        }

        let layout = &mut self.state.layout;
        let count = layout.count();
        let fresh = Change {
            goal,
            established: count,
            is_converted: count == 1,
            moved_ms: None,
        };
        layout.change = Some(
            layout
                .change
                .map_or(fresh, |change| Change { goal, ..change }),
        );
        layout.others = count.max(goal) - 1;
        layout.has_stale_evict = false;

        let text = format!("changing the number of shards to {goal}");
        self.ctx.note(self.cache, reason::RESHARDING, text).await;
        Ok(())
    }

    /// Checks in the background whether the cache can have `goal` shards, and reports why not.
    async fn admit_goal(&mut self, goal: u16) -> anyhow::Result<bool> {
        if self.refuse_upgrade() {
            return Ok(false);
        }

        let generation = self.cache.metadata.generation;
        let memory = &mut self.memory.resharding;
        if let Some(task) = memory.checking.take_if(|task| task.is_finished()) {
            memory.checked = Some(task.await?);
        }

        let mut is_due = memory.checking.is_none();
        let can_begin = self.is_configured && self.state.shard_restores.is_empty();
        match &memory.checked {
            Some(verdict) if verdict.generation == generation => {
                let Some(refusal) = &verdict.refusal else {
                    memory.checked = None;
                    return Ok(can_begin);
                };
                self.problems
                    .push(format!("spec.shards cannot be {goal}: {refusal}"));
                is_due &= !matches!(refusal, Refusal::Requests(_))
                    && verdict.at.elapsed() > CHECK_LIFETIME;
            }
            _ => {
                self.doing
                    .get_or_insert(format!("checking the change to {goal} shards"));
                self.is_busy = true;
            }
        }

        if is_due && can_begin {
            self.start_admission(goal).await;
        }
        Ok(false)
    }

    /// Starts the check, once all shards that may have slots have a primary.
    async fn start_admission(&mut self, goal: u16) {
        let layout = &self.state.layout;
        let sessions = join_all((0..layout.count()).map(|shard| self.connect(shard))).await;
        let mut shards = (0..).zip(&sessions);
        if shards.any(|(number, session)| session.is_none() && !layout.is_added(number)) {
            return;
        }

        let options = self.cache.spec.resharding.as_ref();
        let is_forced = options.is_some_and(|options| options.force == Some(true));
        let request = Request {
            goal,
            may_evict: self.may_evict(),
            is_forced,
            survey_time: if is_forced {
                Duration::ZERO
            } else {
                SURVEY_TIME
            },
            is_changing: layout.change.is_some(),
            wording: WORDING,
        };
        let generation = self.cache.metadata.generation;
        self.memory.resharding.checking = Some(tokio::spawn(async move {
            let refusal = resharding::admit(request, sessions).await.err();
            Verdict {
                generation,
                at: Instant::now(),
                refusal,
            }
        }));
    }

    fn may_evict(&self) -> bool {
        let options = self.cache.spec.resharding.as_ref();
        options.is_some_and(|options| options.evict == Some(true))
    }

    /// Takes the next step of the recorded change.
    async fn advance_change(&mut self) -> anyhow::Result<()> {
        let mut driver = std::mem::take(&mut self.memory.resharding.driver);
        let advanced = driver.advance(self).await;
        driver.disconnect();

        let memory = &mut self.memory.resharding;
        if let Some(Some(first)) = driver.statuses.first() {
            let before = || slot::layout(self.state.layout.serving()).to_vec();
            let reported = first.map.as_ref().map(|map| map.owners());
            memory.owners = Some(reported.or(memory.owners.take()).unwrap_or_else(before));
        }
        memory.driver = driver;

        advanced.map(drop)
    }

    fn recorded_change(&self) -> anyhow::Result<Change> {
        self.state
            .layout
            .change
            .context("no change of the shards is recorded")
    }

    /// Requests that all shards archive their logs, and returns whether they have done so since the
    /// first call for this `occasion`.
    pub(super) async fn is_archived(&mut self, occasion: Occasion) -> anyhow::Result<bool> {
        let last = self.memory.resharding.archive_request.take();
        let mut last = last.filter(|(at, _)| *at == occasion).map(|(_, last)| last);
        let is_archived = self.have_shards_archived(&mut last, "resharding").await;
        self.memory.resharding.archive_request = last.map(|last| (occasion, last));
        is_archived
    }

    /// Deletes the shards from the number `first` on. Returns whether anything is left of them,
    /// which a later shard with the same name would adopt.
    pub(super) async fn delete_caches_from(&mut self, first: u16) -> anyhow::Result<bool> {
        let own = names(self.cache);
        let stores = &self.ctx.stores;
        let mut remains = false;
        for name in (first..SHARDS_MAX).map(|number| id_of(own.cache, number)) {
            let found = stores
                .caches
                .get(&ObjectRef::new(&name).within(own.namespace));
            match found {
                Some(shard) if shard.spec.shard_of.as_deref() == Some(own.cache) => {
                    if State::watched(self.ctx, &shard).is_some_and(keeps_own_writes) {
                        self.problems.push(format!(
                            "the Cache {name} is no longer needed, but keeps a volume that may \
                             hold writes which the other region lacks; save those, and delete it"
                        ));
                    } else if shard
                        .annotations()
                        .get(ACCEPT_LOSS)
                        .is_some_and(|value| value == "true")
                    {
                        self.ctx
                            .delete(self.cache, Kind::Cache, &shard.metadata, false)
                            .await?;
                    } else {
                        // Its log is archived already, or it never had slots.
                        let patch =
                            json!({ "metadata": { "annotations": { ACCEPT_LOSS: "true" } } });
                        self.ctx
                            .patch(self.cache, Kind::Cache, &name, patch)
                            .await?;
                    }
                    remains = true;
                }
                // This is a separate cache with such a name.
                Some(_) => {}
                None => {
                    remains |= stores.claims.state().iter().any(|claim| {
                        claim.namespace() == self.cache.namespace()
                            && claim.labels().get(label::CACHE) == Some(&name)
                    });
                }
            }
        }
        Ok(remains)
    }
}

// The steps only change the state. The pass saves it, and later passes create the shards' caches.
impl Platform for Pass<'_> {
    type Session = AdminSession;

    fn change(&self) -> anyhow::Result<resharding::Change> {
        let change = self.recorded_change()?;
        let layout = &self.state.layout;

        // An option that comes with another number of shards is not meant for this change.
        let is_current = change.goal == self.wanted_shards() && !layout.has_stale_evict;
        Ok(resharding::Change {
            goal: change.goal,
            may_evict: self.may_evict() && is_current,
            has_archive: self.cache.spec.backup.is_some(),
            established: (0..layout.count())
                .map(|number| number < change.established)
                .collect(),
            has_added: change.established >= change.goal,
            has_moved: change.moved_ms.is_some(),
            wording: if layout.has_stale_evict {
                WORDING_AFTER_RESTORE
            } else {
                WORDING
            },
        })
    }

    async fn connect(&self, shard: u16) -> Option<AdminSession> {
        let uid = match shard {
            0 => self.cache.uid()?,
            _ => self
                .ctx
                .shards_of(self.cache)
                .get(usize::from(shard))?
                .as_ref()?
                .uid()?,
        };
        let Primary {
            credentials,
            id,
            address,
        } = self.ctx.shard_primaries.lock().get(&uid).cloned()?;

        AdminSession::open(&credentials, &address, id, CONNECT_TIMEOUT)
            .await
            .ok()
    }

    fn show_progress(&mut self, step: &Step, percent: Option<u8>) {
        if let Step::Stalled(reason) = step {
            self.problems
                .push(format!("the change of the number of shards has {reason}"));
        }

        if let Some(goal) = self.state.layout.goal().filter(|_| *step != Step::Finish) {
            let done = percent.map_or(String::new(), |percent| format!("{percent}% done; "));
            let text = format!("changing the number of shards to {goal}: {done}{step}");
            self.doing.get_or_insert(text);
        }
    }

    async fn add_shards(&mut self, statuses: &[Option<Status>]) -> anyhow::Result<()> {
        let change = self.recorded_change()?;

        // A node that has not restarted since the conversion began cannot read the list of shards.
        let mut nodes = self.observed.objects.values();
        let is_restarting = change.established == 1 && nodes.any(|node| node.needs_restart);
        let have_started = statuses
            .iter()
            .take(change.goal.into())
            .all(Option::is_some);

        if have_started && !is_restarting {
            self.state.layout.change = Some(Change {
                established: change.goal,
                ..change
            });
        }
        Ok(())
    }

    async fn archive(&mut self, occasion: Occasion, _: &[u16]) -> anyhow::Result<bool> {
        // The request goes to all shards, and one that never had slots may not start.
        let change = self.recorded_change()?;
        let is_needless = occasion == Occasion::Removal && change.established <= change.goal;
        Ok(is_needless || self.is_archived(occasion).await?)
    }

    async fn mark_moved(&mut self) -> anyhow::Result<()> {
        self.state.layout.change = Some(Change {
            moved_ms: Some(now_ms()),
            ..self.recorded_change()?
        });
        Ok(())
    }

    async fn unlist_shards(&mut self) -> anyhow::Result<()> {
        self.state.layout.others = self.recorded_change()?.goal - 1;
        Ok(())
    }

    async fn delete_shards(&mut self) -> anyhow::Result<bool> {
        let remains = self
            .delete_caches_from(self.recorded_change()?.goal)
            .await?;
        Ok(!remains)
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        let text = format!(
            "the number of shards is now {}",
            self.recorded_change()?.goal
        );
        self.state.layout.end_change();
        self.memory.resharding = Memory::default();

        self.ctx.note(self.cache, reason::RESHARDING, text).await;
        Ok(())
    }
}
