//! Performs the steps of [`pontoon_reconciler::resharding`] outside Kubernetes. Each service has one
//! task for that, so that its reconcilers go on repairing meanwhile.

pub(crate) mod progress;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};

use parking_lot::{Mutex, MutexGuard};

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::schedule::Base;
use pontoon_console_backups::GRACE_MS;
use pontoon_console_db::resharding::Resharding;
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_console_service_state::Services;
use pontoon_control::model::{DesiredState, Service};
use pontoon_control::shards::{SHARDS_MAX, id_of, service_of};
use pontoon_net::shard_status::Status;
use pontoon_reconciler::resharding::{Change, Driver, Occasion, Platform, Step};
use pontoon_supervisor::shards::resize;

use crate::advice::WORDING;
use crate::control_loop::LoopContext;
use crate::standby::Pairing;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(3);
const DAY_MS: i64 = 24 * 3600 * 1000;

/// The unfinished change of the service to which `id` belongs. That includes one which the command
/// line makes to the cluster that has started this console.
pub(crate) fn in_progress(services: &Services, id: &str) -> anyhow::Result<Option<Resharding>> {
    let id = service_of(id);
    if !services.provider.kept_elsewhere(id) || services.pairs.is_standby(id)? {
        return services.store.resharding(id);
    }

    let file = services.provider.rules_file(id);
    let goal = file.and_then(|file| resize::goal(file.parent()?));
    Ok(goal.map(|goal| Resharding {
        goal,
        ..Resharding::default()
    }))
}

/// The text of the event for a service that now has `count` shards.
pub(crate) fn describe_count(count: u16) -> String {
    match count {
        1 => "the service has no shards any more".into(),
        _ => format!("the service now has {count} shards"),
    }
}

/// The tasks of all services.
#[derive(Default)]
pub(crate) struct Tasks {
    /// What each running task is doing, by service.
    running: Mutex<HashMap<String, String>>,
    shards: Mutex<()>,
}

impl Tasks {
    /// Keeps others from adding and removing shards in the database, until the guard is dropped.
    pub(crate) fn lock_shards(&self) -> MutexGuard<'_, ()> {
        self.shards.lock()
    }

    pub(crate) fn doing(&self, id: &str) -> Option<String> {
        self.running.lock().get(id).cloned()
    }

    /// Starts the task of the service `id`, unless it is running.
    pub(crate) fn start(self: &Arc<Self>, context: Arc<LoopContext>, id: &str) {
        let mut running = self.running.lock();
        if running.contains_key(id) {
            return;
        }
        running.insert(id.into(), "starting".into());

        let task = Task {
            tasks: self.clone(),
            context,
            id: id.into(),
            record: Resharding::default(),
            shards: Vec::new(),
            prepared: None,
        };
        tokio::spawn(task.run());
    }
}

struct Task {
    tasks: Arc<Tasks>,
    context: Arc<LoopContext>,
    id: String,
    /// The change and the shards, as the database had them before the current step.
    record: Resharding,
    shards: Vec<Service>,
    /// The change whose new shards have their directories.
    prepared: Option<Resharding>,
}

impl Task {
    async fn run(mut self) {
        let mut driver = Driver::default();
        let mut failures = TaskFailures::default();
        while let Some(change) = self.current() {
            let result = async { self.step(&mut driver, change?).await }.await;
            // A power-off, a deletion or a restore interrupts a step.
            let result = if self.is_stopped() { Ok(()) } else { result };
            let mut delay = POLL_INTERVAL;
            if let Err(error) = &result {
                self.report(format!("retrying after: {error:#}"));
                delay = RETRY_DELAY;
            }
            if let Some(text) = failures.record(
                "cannot change the number of shards",
                result.map_err(Into::into),
            ) {
                self.context.events.note(Some(&self.id), "problem", &text);
            }
            tokio::time::sleep(delay).await;
        }
        self.context.services.changes.notify();
    }

    /// Returns the unfinished change. Without one, the task counts as ended.
    fn current(&self) -> Option<anyhow::Result<Resharding>> {
        let mut running = self.tasks.running.lock();
        let change = self.context.store.resharding(&self.id).transpose();
        if change.is_none() {
            running.remove(&self.id);
        }
        change
    }

    fn is_stopped(&self) -> bool {
        let stored = self.context.store.service(&self.id);
        let is_stopped = |s: Service| s.wanted != DesiredState::On || !s.restore.is_empty();
        stored.is_ok_and(|service| service.is_none_or(is_stopped))
    }

    fn report(&self, doing: String) {
        let before = self
            .tasks
            .running
            .lock()
            .insert(self.id.clone(), doing.clone());
        if before != Some(doing) {
            self.context.services.changes.notify();
        }
    }

    async fn step(&mut self, driver: &mut Driver, record: Resharding) -> anyhow::Result<()> {
        self.record = record;
        self.shards = self.context.store.shards(&self.id)?;

        if self
            .shards
            .first()
            .is_none_or(|first| first.wanted != DesiredState::On)
        {
            self.report("waiting until the service is powered on".into());
            return Ok(());
        }

        // A standby must not get empty shards, and the recorded role may be outdated.
        let pairing = Pairing {
            services: &self.context.services,
            events: &self.context.events,
        };
        let may_add = self.prepared != Some(record) && !record.is_ending;
        if may_add && pairing.has_link(&self.id) && pairing.refresh(&self.id).await.is_err() {
            self.report("waiting for shard 0, which has no primary".into());
            return Ok(());
        }
        if self.context.services.pairs.is_standby(&self.id)? {
            return self.give_way();
        }

        driver.advance(self).await.map(drop)
    }

    /// Ends the change of a service that has become a standby.
    fn give_way(&mut self) -> anyhow::Result<()> {
        let context = &self.context;
        self.prepared = None;
        if context
            .store
            .end_resharding(&self.id, self.record, now_ms())?
        {
            let text = "the service is a standby now, and gets its shards from its source";
            context.events.note(Some(&self.id), "reshard", text);
        }
        Ok(())
    }

    fn root(&self) -> anyhow::Result<PathBuf> {
        self.context.backups.cluster_dir(&self.id)
    }
}

impl Platform for Task {
    type Session = AdminSession;

    fn change(&self) -> anyhow::Result<Change> {
        let mut established = Vec::new();
        for shard in &self.shards {
            established.push(!self.context.store.timelines(&shard.id)?.is_empty());
        }

        Ok(Change {
            goal: self.record.goal,
            may_evict: self.record.may_evict,
            has_archive: true,
            established,
            has_added: self.prepared == Some(self.record),
            has_moved: self.record.is_ending,
            wording: WORDING,
        })
    }

    async fn connect(&self, shard: u16) -> Option<AdminSession> {
        let id = id_of(&self.id, shard);
        self.context.services.admin_session(&id).await.ok()
    }

    fn show_progress(&mut self, step: &Step, _: Option<u8>) {
        if let Step::Stalled(reason) = step
            && self.tasks.doing(&self.id).as_ref() != Some(reason)
        {
            let text = format!("the change of the number of shards has {reason}");
            self.context.events.note(Some(&self.id), "problem", &text);
        }
        self.report(step.to_string());
    }

    async fn add_shards(&mut self, _: &[Option<Status>]) -> anyhow::Result<()> {
        let root = self.root()?;
        let goal = self.record.goal;
        let ports: Vec<u16> = self.shards.iter().map(|shard| shard.port).collect();

        // A service that was promoted may have copied shards that never came to count.
        resize::retire(&root).await?;

        // A shard of an earlier goal has a row too, and must be able to start.
        let begin = move || {
            let port_of = |number| ports.get(usize::from(number)).copied();
            resize::begin(&root, ports.len().try_into()?, true, port_of)?;
            resize::begin(&root, goal, true, port_of)
        };
        tokio::task::spawn_blocking(begin).await??;

        self.prepared = Some(self.record);
        Ok(())
    }

    async fn archive(&mut self, _: Occasion, shards: &[u16]) -> anyhow::Result<bool> {
        for &number in shards {
            let shard = id_of(&self.id, number);
            let archived = self.context.backups.back_up(&shard, Base::No).await;
            archived.map_err(|error| anyhow!("cannot archive shard {number}: {error}"))?;
        }
        Ok(true)
    }

    async fn mark_moved(&mut self) -> anyhow::Result<()> {
        self.context.store.mark_slots_moved(&self.id, self.record)
    }

    async fn unlist_shards(&mut self) -> anyhow::Result<()> {
        let goal = self.record.goal;
        let removed = self.shards.get(usize::from(goal)..).unwrap_or_default();
        let _paused = self.context.backups.pause_backups(removed).await;

        // A restore that was requested meanwhile may need these shards.
        let _guard = self.tasks.lock_shards();
        if self.context.store.resharding(&self.id)? != Some(self.record) {
            return Ok(());
        }

        resize::shrink(&self.root()?, goal)?;
        forget_shards(&self.context, &self.shards, goal)
    }

    async fn delete_shards(&mut self) -> anyhow::Result<bool> {
        delete_shards(&self.context, &self.id, self.record.goal).await?;
        Ok(true)
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        resize::end(&self.root()?, None)?;

        // A plan without history can go back only to a full backup of these shards.
        for shard in &self.shards {
            self.context.backups.schedule_full_backup(&shard.id)?;
        }

        self.prepared = None;
        self.context.end_resharding(&self.id, self.record)
    }
}

/// Removes all but the first `count` of a service's `shards` from the database.
pub(crate) fn forget_shards(
    context: &LoopContext,
    shards: &[Service],
    count: u16,
) -> anyhow::Result<()> {
    let first = &shards[0];
    for shard in shards.iter().skip(count.into()) {
        context.backups.retain_removed_shard(&first.id, &shard.id)?;
    }

    // After a rollback to release 0.4.0, only this expiry protects the archives.
    let plan = context.services.catalog.plan(&first.plan);
    let days = plan.map_or(0, |plan| plan.history_days);
    let until_ms = now_ms() + GRACE_MS.max(i64::from(days) * DAY_MS);
    context.store.remove_shards(&first.id, count, until_ms)
}

/// Stops and deletes the forgotten shards of a `service` that now has `count`.
pub(crate) async fn delete_shards(
    context: &LoopContext,
    service: &str,
    count: u16,
) -> anyhow::Result<()> {
    let services = &context.services;
    for id in (count..SHARDS_MAX).map(|number| id_of(service, number)) {
        // Its reconciler would start it again, unless a restore has added the shard once more.
        let is_added = || services.service(&id).is_ok();
        let has_ended = async {
            while services.status_cache.overview(&id).is_some() && !is_added() {
                services.status_cache.wake(&id);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let ended = tokio::time::timeout(10 * RETRY_DELAY, has_ended).await;
        ensure!(ended.is_ok(), "the control loop of {id} is still busy");

        if context.backups.cluster_dir(&id)?.exists() {
            services.provider.stop(&id).await?;
            services.provider.delete(&id).await?;
        }
    }
    Ok(())
}
