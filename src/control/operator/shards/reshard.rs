//! Changes the number of shards, in the passes of shard 0. The shards move the slots themselves.
//!
//! Invariants: the recorded [`Layout`], and not `spec.shards`, decides which shards exist. A
//! `Cache` is deleted only after its slots have moved and its log has been archived.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::join_all;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinHandle;

use pontoon_admin_client::reshard::{
    self, ALLOW_EVICTION, Goal, Progress, REMOVAL_DELAY, SURVEY_TIME,
};
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::now_ms;
use pontoon_control::shards::{SHARDS_MAX, id_of};
use pontoon_kube::Cache;
use pontoon_kube::names::{label, reason, request};
use pontoon_net::shard_status::{Status, Survey};
use pontoon_net::tls::peer::Credentials;
use pontoon_resp::slot;

use super::{SlotCheck, is_derived};
use crate::context::names;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::state::State;

/// It is short, because a shard on a lost machine must not delay the repairs of shard 0.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long the result of a check of the shards counts. Each check measures all keys.
const CHECK_LIFETIME: Duration = Duration::from_secs(30);

/// The shards that a cache has.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Layout {
    /// The number of shards beside shard 0.
    others: u16,
    change: Option<Change>,
    /// When the last change ended.
    changed_ms: Option<u64>,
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
    survey: Option<JoinHandle<std::io::Result<Survey>>>,
    /// Why the spec of this generation cannot be followed.
    refusal: Option<(Option<i64>, String)>,
    /// The value of the last request to archive, and when it was made.
    archive_request: Option<(String, Instant)>,
    /// The owner of each slot, as a shard has last reported it.
    pub(super) owners: Option<Vec<u8>>,
}

/// The result of checking the shards for one generation of the spec.
struct Verdict {
    generation: Option<i64>,
    at: Instant,
    result: Result<(), String>,
}

fn name_field(reason: &str) -> String {
    reason.replace(ALLOW_EVICTION, "set spec.resharding.evict")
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
        let count = cache
            .spec
            .shards
            .filter(|_| !is_derived(cache))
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
            changed_ms: None,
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

    fn count(&self) -> u16 {
        self.others + 1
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

    /// Whether the cache may have had other shards at `time_ms`, or now if that is `None`.
    pub(super) fn may_have_differed_at(&self, time_ms: Option<u64>) -> bool {
        self.change.is_some() || time_ms.is_some_and(|ms| Some(ms) < self.changed_ms)
    }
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

    /// Takes the next step toward the number of shards in the spec.
    pub(crate) async fn reshard(&mut self) -> anyhow::Result<()> {
        self.publish_primary();
        let layout = self.state.layout.clone();
        let goal = layout.goal().unwrap_or(layout.count());
        let is_idle = layout.change.is_none() && goal == self.wanted_shards;
        let lacks_slots = matches!(self.state.slot_check, Some(SlotCheck::Failed(_)));
        if is_derived(self.cache) || is_idle || lacks_slots || !self.should_run() {
            self.memory.resharding = Memory::default();
            return Ok(());
        }

        let is_ending = layout
            .change
            .is_some_and(|change| change.moved_ms.is_some());
        if goal != self.wanted_shards && !is_ending {
            self.begin().await?;
        }
        let doing = match self
            .state
            .layout
            .change
            .filter(|_| !self.has_outdated_layout())
        {
            None => None,
            Some(change @ Change { moved_ms: None, .. }) => self.move_slots(change).await?,
            Some(
                change @ Change {
                    moved_ms: Some(ms), ..
                },
            ) => self.end(change, ms).await?,
        };

        if let (Some(goal), Some(doing)) = (self.state.layout.goal(), doing) {
            self.doing
                .get_or_insert(format!("changing the number of shards to {goal}: {doing}"));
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

    /// Opens a session on the primary of each shard that has one.
    async fn sessions(&self) -> Vec<Option<AdminSession>> {
        let mut shards = self.ctx.shards_of(self.cache);
        shards.splice(..shards.len().min(1), [Some(self.cache.clone())]);

        let open = async |shard: Option<Arc<Cache>>| {
            let primary = self.ctx.shard_primaries.lock().get(&shard?.uid()?).cloned();
            let Primary {
                credentials,
                id,
                address,
            } = primary?;
            AdminSession::open(&credentials, &address, id, CONNECT_TIMEOUT)
                .await
                .ok()
        };
        join_all(shards.into_iter().map(open)).await
    }

    /// Records the new goal, unless it is refused or must be checked further.
    async fn begin(&mut self) -> anyhow::Result<()> {
        let goal = self.wanted_shards;
        match self.check(goal).await {
            Ok(None) => {}
            Ok(Some(doing)) => {
                self.doing.get_or_insert(doing);
                self.is_busy = true;
                return Ok(());
            }
            Err(why) => {
                self.problems
                    .push(format!("spec.shards cannot be {goal}: {why}"));
                return Ok(());
            }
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

        let text = format!("changing the number of shards to {goal}");
        self.ctx.note(self.cache, reason::RESHARDING, text).await;
        Ok(())
    }

    /// Returns what the check is waiting for, or nothing if the cache can have `goal` shards.
    async fn check(&mut self, goal: u16) -> Result<Option<String>, String> {
        let generation = self.cache.metadata.generation;
        let refusal = self.memory.resharding.refusal.clone();
        if let Some((_, why)) = refusal.filter(|(refused, _)| *refused == generation) {
            return Err(why);
        }
        if !self.is_configured || !self.state.shard_restores.is_empty() {
            return Ok(Some("waiting for the cache to serve".into()));
        }

        let mut sessions = self.sessions().await;
        let mut statuses = Vec::new();
        for (number, session) in (0..).zip(&mut sessions) {
            statuses.push(match session {
                Some(session) => reshard::status(session).await.map_err(|e| e.to_string())?,
                None if self.state.layout.is_added(number) => Status::default(),
                None => return Ok(Some(format!("waiting for shard {number}"))),
            });
        }

        if statuses[0].map.is_some() {
            return self.check_room(sessions, statuses, goal).await;
        }

        reshard::check(&mut sessions, &statuses, goal, self.may_evict()).await?;
        let options = self.cache.spec.resharding.clone().unwrap_or_default();
        if goal == 1 || options.force == Some(true) {
            return Ok(None);
        }
        self.survey(sessions.swap_remove(0)).await
    }

    fn may_evict(&self) -> bool {
        let options = self.cache.spec.resharding.as_ref();
        options.is_some_and(|options| options.evict == Some(true))
    }

    /// Measures the slots in the background, and refuses a change that would not fit.
    async fn check_room(
        &mut self,
        mut sessions: Vec<Option<AdminSession>>,
        statuses: Vec<Status>,
        goal: u16,
    ) -> Result<Option<String>, String> {
        let may_evict = self.may_evict();
        let memory = &mut self.memory.resharding;
        if let Some(task) = memory.checking.take_if(|task| task.is_finished()) {
            memory.checked = Some(task.await.map_err(|error| error.to_string())?);
        }

        let generation = self.cache.metadata.generation;
        let verdict = memory
            .checked
            .as_ref()
            .filter(|verdict| verdict.generation == generation);
        let is_due = verdict.is_none_or(|verdict| verdict.at.elapsed() > CHECK_LIFETIME);
        if is_due && memory.checking.is_none() {
            memory.checking = Some(tokio::spawn(async move {
                let result = reshard::check(&mut sessions, &statuses, goal, may_evict).await;
                Verdict {
                    generation,
                    at: Instant::now(),
                    result,
                }
            }));
        }

        match verdict.map(|verdict| &verdict.result) {
            None => Ok(Some("measuring the slots".into())),
            Some(Ok(())) => Ok(None),
            Some(Err(why)) => Err(name_field(why)),
        }
    }

    /// Observes the requests in the background, and refuses a conversion that would make some fail.
    async fn survey(&mut self, session: Option<AdminSession>) -> Result<Option<String>, String> {
        let memory = &mut self.memory.resharding;
        let Some(finished) = memory.survey.take_if(|survey| survey.is_finished()) else {
            if let Some(mut session) = session.filter(|_| memory.survey.is_none()) {
                let survey = async move { reshard::survey(&mut session, SURVEY_TIME).await };
                memory.survey = Some(tokio::spawn(survey));
            }
            return Ok(Some("observing the requests before the conversion".into()));
        };

        let survey = finished
            .await
            .map_err(|e| e.to_string())?
            .map_err(|e| e.to_string())?;
        if survey.refused.is_empty() {
            return Ok(None);
        }
        let report = reshard::describe_survey(&survey, SURVEY_TIME).replace("\n ", ";");
        let why = format!("{report}; give such keys one hash tag, or set spec.resharding.force");
        memory.refusal = Some((self.cache.metadata.generation, why.clone()));
        Err(why)
    }

    /// Returns what is being done.
    async fn move_slots(&mut self, mut change: Change) -> anyhow::Result<Option<String>> {
        // A node that has not restarted since the conversion began cannot read the list of shards.
        let is_restarting = self
            .observed
            .objects
            .values()
            .any(|objects| objects.needs_restart);
        if is_restarting && change.established == 1 && change.goal > 1 {
            return Ok(Some("restarting the nodes".into()));
        }

        let mut sessions = self.sessions().await;
        self.observe_owners(&mut sessions[0]).await;
        if change.established < change.goal {
            let new = sessions.iter().take(change.goal.into());
            if let Some(number) = new
                .map(Option::is_some)
                .position(|has_primary| !has_primary)
            {
                return Ok(Some(format!("waiting for shard {number}")));
            }
            // This is saved before any slot moves there.
            change.established = change.goal;
            self.state.layout.change = Some(change);
            return Ok(Some("starting to move slots".into()));
        }

        let goal = Goal {
            shards: change.goal,
            awaits_archive: self.cache.spec.backup.is_some(),
            // An option that comes with another number of shards is not meant for this change.
            may_evict: self.may_evict() && change.goal == self.wanted_shards,
        };
        let report = reshard::advance(&mut sessions, goal).await;
        let report = report.map_err(anyhow::Error::msg)?;
        match report.progress {
            Progress::Working(doing) => {
                let done = report.percent.map(|percent| format!("{percent}% done; "));
                Ok(Some(done.unwrap_or_default() + &doing))
            }
            Progress::Stalled { reason, .. } => {
                let reason = name_field(&reason);
                self.problems
                    .push(format!("the change of the number of shards has {reason}"));
                Ok(Some(reason))
            }
            Progress::AwaitsArchive {
                source,
                target,
                epoch,
            } => {
                if self.is_archived(&format!("move-{epoch}")).await?
                    && let Some(session) = &mut sessions[usize::from(source)]
                {
                    reshard::confirm_archive(session, epoch).await?;
                }
                Ok(Some(format!(
                    "archiving the keys that shard {target} has received"
                )))
            }
            Progress::Done => {
                change.moved_ms = Some(now_ms());
                self.memory.resharding.owners = None;
                self.state.layout.change = Some(change);
                Ok(Some("all slots have moved".into()))
            }
        }
    }

    /// Reads the owners of the slots from shard 0, for the status.
    async fn observe_owners(&mut self, session: &mut Option<AdminSession>) {
        let Some(open) = session else {
            return;
        };
        let owners = &mut self.memory.resharding.owners;
        match reshard::status(open).await.map(|status| status.map) {
            Ok(Some(map)) => *owners = Some(map.owners()),
            Ok(None) => {
                owners.get_or_insert_with(|| slot::layout(self.state.layout.serving()).to_vec());
            }
            Err(_) => *session = None,
        }
    }

    /// Requests that all shards archive their logs, and returns whether they have done so since the
    /// first call for this `occasion`.
    async fn is_archived(&mut self, occasion: &str) -> anyhow::Result<bool> {
        if self.cache.spec.backup.is_none() {
            return Ok(true);
        }

        let own = self.memory.resharding.archive_request.clone();
        if let Some((value, at)) = own.filter(|(value, _)| value.starts_with(occasion)) {
            let reported = self
                .memory
                .status
                .as_ref()
                .and_then(|(status, _)| status.backup.clone());
            let result = reported.and_then(|backup| backup.archive_request);
            let is_current = self.cache.annotations().get(request::ARCHIVE) == Some(&value);
            match result
                .filter(|result| result.value == value)
                .map(|result| result.error)
            {
                Some(None) => return Ok(true),
                None if is_current => return Ok(false),
                _ if at.elapsed() < ARCHIVE_RETRY_DELAY => return Ok(false),
                _ => {}
            }
        }

        let value = format!("{occasion}-{}", now_ms());
        let patch = json!({ "metadata": { "annotations": { request::ARCHIVE: value } } });
        self.ctx
            .patch(self.cache, Kind::Cache, names(self.cache).cache, patch)
            .await?;
        self.memory.resharding.archive_request = Some((value, Instant::now()));
        Ok(false)
    }

    /// Removes the shards without slots, and then ends the change. Returns what is being done.
    async fn end(&mut self, change: Change, moved_ms: u64) -> anyhow::Result<Option<String>> {
        let removing = Ok(Some("removing the empty shards".into()));
        if self.state.layout.count() > change.goal {
            let is_due = u128::from(now_ms().saturating_sub(moved_ms)) > REMOVAL_DELAY.as_millis();
            // A shard that never had slots may be unable to archive, and has nothing to lose.
            let had_slots = change.established > change.goal;
            if is_due && (!had_slots || self.is_archived(&format!("removal-{moved_ms}")).await?) {
                self.state.layout.others = change.goal - 1;
            }
            return removing;
        }
        if self.delete_caches_from(change.goal).await? {
            return removing;
        }

        let mut session = self.session().await.context("shard 0")?;
        if !reshard::has_settled(&mut session, change.goal).await {
            return Ok(Some("waiting for shard 0".into()));
        }
        self.state.layout.change = None;
        self.state.layout.changed_ms = Some(now_ms());
        let text = format!("the number of shards is now {}", change.goal);
        self.ctx.note(self.cache, reason::RESHARDING, text).await;
        Ok(None)
    }

    /// Deletes the shards from the number `first` on. Returns whether anything is left of them,
    /// which a later shard with the same name would adopt.
    async fn delete_caches_from(&self, first: u16) -> anyhow::Result<bool> {
        let own = names(self.cache);
        let stores = &self.ctx.stores;
        let mut remains = false;
        for name in (first..SHARDS_MAX).map(|number| id_of(own.cache, number)) {
            let found = stores
                .caches
                .get(&ObjectRef::new(&name).within(own.namespace));
            match found {
                Some(shard) if shard.spec.shard_of.as_deref() == Some(own.cache) => {
                    self.ctx
                        .delete(self.cache, Kind::Cache, &shard.metadata, false)
                        .await?;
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
