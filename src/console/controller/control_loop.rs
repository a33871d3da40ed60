//! What the reconciler of a service shares with the monitor of a service in Kubernetes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use pontoon_admin_client::Watcher;
use pontoon_console_backups::Backups;
use pontoon_console_backups::deletion::Deletions;
use pontoon_console_db::Store;
use pontoon_console_db::resharding::Resharding;
use pontoon_console_monitoring::Monitoring;
use pontoon_console_monitoring::availability::{self, Scope};
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_admin::ServiceAdmin;
use pontoon_console_service_state::jobs::JobKind;
use pontoon_console_service_state::status_cache::CachedStatus;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::{DesiredState, Service};
use pontoon_control::shards::service_of;

/// The subsystems that a service's control loop calls.
pub struct LoopContext {
    pub store: Arc<Store>,
    pub services: Arc<Services>,
    pub events: Arc<EventLog>,
    pub admin: Arc<ServiceAdmin>,
    pub monitoring: Arc<Monitoring>,
    pub backups: Arc<Backups>,
    pub deletions: Arc<Deletions>,
}

impl LoopContext {
    /// Starts a scheduled upgrade if the maintenance window is open.
    pub fn start_scheduled_upgrade(&self, service: &mut Service) -> anyhow::Result<()> {
        let open = service.window.is_open(now_ms());
        if service.next_release.is_empty() || !open || service.wanted != DesiredState::On {
            return Ok(());
        }

        self.store
            .set_release(&service.id, &service.next_release, true)?;
        let to = std::mem::take(&mut service.next_release);
        let from = &service.release;
        let text = format!("upgrading from release {from} to {to} in the maintenance window");
        self.events.note(Some(&service.id), "upgrade", &text);
        let title = format!("Upgrade to release {to}");
        let jobs = &self.services.jobs;
        jobs.start(&service.id, JobKind::Upgrade, &title);
        service.release = to;
        Ok(())
    }

    /// Records that the service `id` has the number of shards that `change` asked for.
    pub fn end_resharding(&self, id: &str, change: Resharding) -> anyhow::Result<()> {
        if self.store.end_resharding(id, change, now_ms())? {
            let text = crate::resharding::describe_count(change.goal);
            self.events.note(Some(id), "reshard", &text);
        }
        Ok(())
    }

    /// Starts the task that reports the outages of a service.
    pub fn watch_availability(&self, id: &str, scope: Scope) -> availability::Monitor {
        availability::Monitor::start(self.services.clone(), self.events.clone(), id.into(), scope)
    }

    /// Makes a service's status visible to pages and the API.
    pub fn publish(&self, mut status: CachedStatus) {
        self.admin.workloads.show_pending(&mut status.overview);
        let id = status.overview.service.id.clone();
        self.services.status_cache.publish(status);

        if service_of(&id) == id
            && let Err(error) = self.follow_jobs(&id)
        {
            tracing::debug!(service = id, %error, "cannot update the state of the jobs");
        }
    }

    /// Removes a deleted service from the status cache, and deletes its metric history.
    pub fn unpublish(&self, id: &str) {
        self.services.status_cache.remove(id);
        self.monitoring.remove(id);
        self.services.durabilities.set(id, None);
        self.services.tierings.set(id, None);
        self.services.encryptions.observe(id, None);
        self.services.http.set(id, false);
        self.services.pairs.remove(id);
        self.services.changes.notify();
    }
}

/// Waits until `time` has passed, `wakeup` is notified, or a node reports a change.
pub async fn wait(wakeup: &Notify, watcher: Option<&Watcher>, time: Duration) {
    let changed = async {
        match watcher.map(Watcher::view) {
            Some(mut view) => {
                view.mark_unchanged();
                drop(view.changed().await);
                // Debounce, because several nodes report the same change.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            None => std::future::pending().await,
        }
    };

    tokio::select! {
        () = tokio::time::sleep(time) => {}
        () = wakeup.notified() => {}
        () = changed => {}
    }
}
