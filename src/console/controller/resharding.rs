//! Carries out a change of the number of shards outside Kubernetes. Each service has one task for
//! that, so that its reconcilers go on repairing meanwhile.
//!
//! Invariants: every step follows from the database and from what the shards report, so a console
//! that was killed continues. A shard gives up slots only once their new owner's archive has them,
//! or after it has waited ten minutes for that.

pub(crate) mod progress;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use futures_util::future::join_all;
use parking_lot::Mutex;

use pontoon_admin_client::reshard::{self, Goal, Progress, REMOVAL_DELAY};
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::schedule::Base;
use pontoon_console_backups::GRACE_MS;
use pontoon_console_db::resharding::Resharding;
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_control::model::DesiredState;
use pontoon_control::shards::{SHARDS_MAX, id_of};
use pontoon_supervisor::shards::resize;

use crate::control_loop::LoopContext;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(3);
const DAY_MS: i64 = 24 * 3600 * 1000;

/// The running tasks, by service, with what each is doing.
#[derive(Default)]
pub(crate) struct Tasks(Mutex<HashMap<String, String>>);

impl Tasks {
    pub(crate) fn doing(&self, id: &str) -> Option<String> {
        self.0.lock().get(id).cloned()
    }

    /// Starts the task of the service `id`, unless it is running.
    pub(crate) fn start(self: &Arc<Self>, context: Arc<LoopContext>, id: &str) {
        let mut running = self.0.lock();
        if running.contains_key(id) {
            return;
        }
        running.insert(id.into(), "starting".into());

        let task = Task {
            tasks: self.clone(),
            context,
            id: id.into(),
            prepared: None,
            sessions: Vec::new(),
        };
        tokio::spawn(task.run());
    }
}

struct Task {
    tasks: Arc<Tasks>,
    context: Arc<LoopContext>,
    id: String,
    /// The change whose new shards have their directories.
    prepared: Option<Resharding>,
    /// A session on the primary of each shard.
    sessions: Vec<Option<AdminSession>>,
}

impl Task {
    async fn run(mut self) {
        let mut failures = TaskFailures::default();
        while let Some(change) = self.current() {
            let result = async { self.step(change?).await }.await;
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
        let mut running = self.tasks.0.lock();
        let change = self.context.store.resharding(&self.id).transpose();
        if change.is_none() {
            running.remove(&self.id);
        }
        change
    }

    fn report(&self, doing: String) {
        let before = self.tasks.0.lock().insert(self.id.clone(), doing.clone());
        if before != Some(doing) {
            self.context.services.changes.notify();
        }
    }

    async fn step(&mut self, change: Resharding) -> anyhow::Result<()> {
        let context = self.context.clone();
        let shards = context.store.shards(&self.id)?;
        if shards
            .first()
            .is_none_or(|first| first.wanted != DesiredState::On)
        {
            self.report("waiting until the service is powered on".into());
            return Ok(());
        }
        if change.is_ending {
            return self.end(change).await;
        }

        if self.prepared != Some(change) {
            let root = context.backups.cluster_dir(&self.id)?;
            let ports: Vec<u16> = shards.iter().map(|shard| shard.port).collect();
            // A shard of an earlier goal has a row too, and must be able to start.
            let begin = move || {
                let port_of = |number| ports.get(usize::from(number)).copied();
                resize::begin(&root, ports.len().try_into()?, true, port_of)?;
                resize::begin(&root, change.goal, true, port_of)
            };
            tokio::task::spawn_blocking(begin).await??;
            self.prepared = Some(change);
        }

        self.sessions.resize_with(shards.len(), || None);
        let connect = async |(session, id): (&mut Option<AdminSession>, String)| {
            if session.is_none() {
                *session = context.services.admin_session(&id).await.ok();
            }
        };
        let ids = shards.into_iter().map(|shard| shard.id);
        join_all(self.sessions.iter_mut().zip(ids).map(connect)).await;

        let goal = Goal {
            shards: change.goal,
            awaits_archive: true,
            may_evict: change.may_evict,
        };
        let report = reshard::advance(&mut self.sessions, goal).await;
        match report.map_err(anyhow::Error::msg)?.progress {
            Progress::Working(doing) => self.report(doing),
            Progress::Stalled { reason, .. } => {
                if self.tasks.doing(&self.id).as_ref() != Some(&reason) {
                    let text = format!("the change of the number of shards has {reason}");
                    context.events.note(Some(&self.id), "problem", &text);
                }
                self.report(reason);
            }
            Progress::AwaitsArchive {
                source,
                target,
                epoch,
            } => {
                self.report(format!(
                    "archiving the keys that shard {target} has received"
                ));
                archive_for_handover(&context, &self.id, target).await?;
                if let Some(session) = &mut self.sessions[usize::from(source)] {
                    reshard::confirm_archive(session, epoch).await?;
                }
            }
            Progress::Done => context.store.mark_slots_moved(&self.id, change)?,
        }
        Ok(())
    }

    async fn end(&mut self, change: Resharding) -> anyhow::Result<()> {
        let context = self.context.clone();
        let root = context.backups.cluster_dir(&self.id)?;
        self.sessions.clear();

        self.remove_empty_shards(change.goal).await?;
        resize::end(&root, None)?;
        let mut session = context.services.admin_session(&self.id).await?;
        if !reshard::has_settled(&mut session, change.goal).await {
            self.report("waiting for shard 0".into());
            return Ok(());
        }

        // A plan without history can go back only to a full backup of these shards.
        for id in context.store.shard_ids(&self.id)? {
            context.backups.schedule_full_backup(&id)?;
        }
        context.end_resharding(&self.id, change)
    }

    async fn remove_empty_shards(&self, count: u16) -> anyhow::Result<()> {
        let LoopContext {
            store,
            services,
            backups,
            ..
        } = &*self.context;
        let shards = store.shards(&self.id)?;
        if let Some(empty) = shards.get(count.into()..).filter(|empty| !empty.is_empty()) {
            self.report("removing the empty shards".into());
            tokio::time::sleep(REMOVAL_DELAY).await;

            // A shard without an archive and a primary has never served. Any other stays until its
            // log is archived.
            for shard in empty {
                let has_archive = !store.timelines(&shard.id)?.is_empty();
                if has_archive || services.primary(&shard.id).is_ok() {
                    backups.back_up(&shard.id, Base::No).await?;
                }
            }
            resize::shrink(&backups.cluster_dir(&self.id)?, count)?;

            for shard in empty {
                backups.retain_removed_shard(&self.id, &shard.id)?;
            }

            // After a rollback to release 0.4.0, only this expiry protects the archives.
            let days = services
                .catalog
                .plan(&shards[0].plan)
                .map_or(0, |plan| plan.history_days);
            let retention_ms = GRACE_MS.max(i64::from(days) * DAY_MS);
            store.remove_shards(&self.id, count, now_ms() + retention_ms)?;
        }

        for id in (count..SHARDS_MAX).map(|number| id_of(&self.id, number)) {
            // Its reconciler would start it again.
            let has_ended = async {
                while services.status_cache.overview(&id).is_some() {
                    services.status_cache.wake(&id);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let ended = tokio::time::timeout(10 * RETRY_DELAY, has_ended).await;
            ensure!(ended.is_ok(), "the control loop of {id} is still busy");

            if backups.cluster_dir(&id)?.exists() {
                services.provider.stop(&id).await?;
                services.provider.delete(&id).await?;
            }
        }
        Ok(())
    }
}

/// Archives what a restore needs once the shard `target` of the service `id` has slots: its log, a
/// first backup of each shard before it, and the list of shards in the archive of shard 0.
async fn archive_for_handover(context: &LoopContext, id: &str, target: u16) -> anyhow::Result<()> {
    for number in (0..=target).rev() {
        let shard = id_of(id, number);
        if number == target || number == 0 || context.store.timelines(&shard)?.is_empty() {
            let archived = context.backups.back_up(&shard, Base::No).await;
            archived.map_err(|error| anyhow!("cannot archive shard {number}: {error}"))?;
        }
    }
    Ok(())
}
