//! Carries out the planner's actions on a whole shard through the provider. `nodes` has the rest.
//!
//! Invariant: an interrupted action can safely be repeated by the next pass.

use std::time::{Duration, Instant};

use pontoon_admin_client::Topology;
use pontoon_console_backups::GRACE_MS;
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::provider::{Deployment, Provider};
use pontoon_console_service_state::jobs::{JobKind, JobState};
use pontoon_control::model::RecoveryOption;
use pontoon_control::planner::{Action, ServiceStatus};
use pontoon_control::shards::service_of;

use super::Reconciler;
use super::observe::observe;

/// The delay before retrying to stop nodes on an unreachable host.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(30);

impl Reconciler {
    pub(super) async fn execute(
        &mut self,
        action: Action,
        observed: &ServiceStatus,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        match action {
            Action::Start => self.start(deployment).await,
            Action::Stop => self.stop().await,
            Action::Delete => self.forget(),
            Action::Restore => self.restore().await,
            Action::SetPlan => self.set_plan(deployment).await,
            Action::Revive(node) => self.restart_hung_node(node).await,
            Action::Alarm(why) => {
                self.report_problem(why);
                Ok(())
            }
            _ => self.change_nodes(&action, observed, view, deployment).await,
        }
    }

    pub(super) fn provider(&self) -> &dyn Provider {
        &*self.context.services.provider
    }

    async fn start(&mut self, deployment: Option<&Deployment>) -> anyhow::Result<()> {
        self.loading_responder = None;
        let id = &self.service.id;
        if let Some(list) = self.context.admin.workloads.initial_allow_list(id)? {
            let dir = self.context.backups.cluster_dir(id)?;
            pontoon_supervisor::set_initial_allow_list(&dir, &list)?;
        }

        self.prepare_encryption()?;
        self.prepare_shards()?;
        let template = self.node_template(deployment)?;
        if !self.needs_first_copy()? {
            self.provider().start(&self.service, &template).await?;
        } else if !self.start_standby(&template).await? {
            return Ok(());
        }
        self.note("start", "service started".into());
        Ok(())
    }

    /// Archives the last writes and stops the nodes.
    async fn stop(&mut self) -> anyhow::Result<()> {
        let id = &self.service.id;
        let context = &self.context;

        // Cancel any import explicitly. An idle import would not notice that the service has
        // stopped, and a user could no longer cancel it once the service is deleted.
        let _ = context.admin.imports.stop(id);
        context.admin.rules.refresh(id).await;
        context.backups.archive_before_stop(&self.service).await;
        self.provider().stop(id).await?;
        self.watch = None;
        self.primary = None;

        let stopped = self.provider().place(id)?;
        if stopped.is_some_and(|p| p.nodes.iter().any(|n| n.running)) {
            let why = "a Docker host is unreachable, so nodes of this service may still be \
                       running there; they are stopped when the host is back, or left to you if \
                       you remove it from the Docker hosts file";
            self.report_problem(why.into());
            self.wait(STOP_RETRY_DELAY).await;
            return Ok(());
        }
        self.note("stop", "service stopped".into());
        Ok(())
    }

    /// Removes the record of a deleted service. Its backups are kept for the grace period.
    fn forget(&mut self) -> anyhow::Result<()> {
        self.loading_responder = None;
        let id = &self.service.id;
        let store = &self.context.store;

        let kept = match store.timelines(id)?.first() {
            None => String::new(),
            Some((timeline, _)) => {
                format!("; its backups are kept for seven days under the name {timeline}")
            }
        };
        let name = &self.service.name;
        self.note("delete", format!("deleted {name} and its data{kept}"));
        store.forget(id, now_ms() + GRACE_MS)
    }

    /// Stops the service and replaces its data. A later pass starts it again.
    async fn restore(&mut self) -> anyhow::Result<()> {
        self.stop_for_restore().await?;

        let id = &self.service.id;
        self.context.services.pairs.forget_clusters(id)?;
        match self.provider().stand_in(id).await {
            Ok(loading_responder) => self.loading_responder = Some(loading_responder),
            Err(error) => tracing::warn!(%error, id, "cannot reply LOADING during the restore"),
        }

        let cluster = self.context.services.cluster_of(id);
        let restored = self.stop_shards_and_restore().await;
        let forgotten = self.forget_removed_shards().await;
        self.record_outcome(&restored, cluster);
        // Clear the request even after a failure, so that the service restarts with its old data.
        self.context.store.end_restore(id, &self.service.restore)?;
        let resumed = forgotten.and_then(|()| self.launcher.resume_resharding(service_of(id)));
        if let Err(error) = &restored {
            self.fail_restore(format!("{error:#}"));
        }
        self.note("restore", restored?);
        resumed
    }

    /// Ends the restore's job while the request is still stored, so that a console that is killed
    /// in between leaves no job running. The service had the cluster `before`.
    fn record_outcome(&self, restored: &anyhow::Result<String>, before: Option<String>) {
        let id = &self.service.id;
        let is_unchanged = self.context.services.cluster_of(id) == before;
        let warnings = match RecoveryOption::disk_of(&self.service.restore) {
            Some(_) => Vec::new(),
            None => self.context.backups.restore_warnings(id),
        };

        let (state, text) = match restored {
            Ok(summary) if warnings.is_empty() => (JobState::Finished, summary.clone()),
            Ok(summary) => {
                let text = format!("{summary}; {}", warnings.join("; "));
                (JobState::FinishedWithWarnings, text)
            }
            Err(error) if is_unchanged => {
                let text = format!("the data was not replaced: {error:#}");
                (JobState::Failed, text)
            }
            Err(error) => (JobState::Failed, format!("{error:#}")),
        };
        let jobs = &self.context.services.jobs;
        jobs.end(id, JobKind::Restore, state, &text);

        if !is_unchanged {
            // The next verification is that of the new timeline's backup.
            let text = "the backup was taken, but a restore has interrupted its verification";
            jobs.end_if_running(id, &JobKind::Verification, JobState::Stopped, text);
        }
    }

    async fn stop_shards_and_restore(&self) -> anyhow::Result<String> {
        // These are dropped before the request is cleared, when the shards need their ports.
        let mut responders = Vec::new();
        for shard in self
            .context
            .store
            .restored_with(&self.service.id)?
            .iter()
            .skip(1)
        {
            // The restore creates the directories of the shards that it adds.
            if self.context.services.cluster_of(&shard.id).is_some() {
                self.provider().stop(&shard.id).await?;
                responders.extend(self.provider().stand_in(&shard.id).await.ok());
            }
        }
        self.context.backups.restore_now(&self.service).await
    }

    /// Stops the nodes, and publishes that state at once because the restore blocks this loop.
    async fn stop_for_restore(&mut self) -> anyhow::Result<()> {
        let id = &self.service.id;
        self.context.admin.rules.refresh(id).await;
        self.provider().stop(id).await?;
        self.context.services.durabilities.set(id, None);
        self.context.services.tierings.set(id, None);
        self.watch = None;
        self.primary = None;
        self.password_checked_on = None;

        let stopped = self.provider().place(id)?;
        let stopped = stopped.as_ref();
        let empty_view = Topology::default();
        let status = observe(&self.service, &self.program(stopped), stopped, &empty_view);
        self.publish_status(stopped, &empty_view, &status, Some(&Action::Restore));
        Ok(())
    }

    /// Changes the plan and the release with which nodes start. Running nodes are not affected.
    async fn set_plan(&self, deployment: Option<&Deployment>) -> anyhow::Result<()> {
        let tierings = &self.context.services.tierings;
        let is_disk_pending = self.is_disk_pending()?;
        let template = self.node_template(deployment)?;
        self.provider().set_plan(&self.service, &template).await?;
        if is_disk_pending {
            tierings.mark_disk_applied(&self.service.id)?;
        }

        let plan = &self.service.plan;
        let memory = self.service.memory_mib;
        let release = &self.service.release;
        let text = format!(
            "nodes now start with plan {plan}, {memory} MiB of memory and release {release}"
        );
        self.note("plan", text);
        Ok(())
    }

    /// Records a failed restore, and delays the next automatic attempt. No event is raised if an
    /// automatic restore fails with the same error as before.
    fn fail_restore(&mut self, why: String) {
        if self.last_problem != why || !self.service.restore.is_empty() {
            self.context
                .events
                .note_failed_restore(&self.service.id, &why);
        }
        self.restore_backoff
            .record_failure(why.clone(), Instant::now());
        self.last_problem = why;
    }
}
