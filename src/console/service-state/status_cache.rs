//! The last observed status of each service, which pages and the API read without contacting nodes.
//!
//! Invariant: a service's status is written only by that service's reconciler or Kubernetes
//! monitor, and the cache is never persisted.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedMutexGuard};

use pontoon_admin_client::grpc;
use pontoon_console_provisioning::now_ms;
use pontoon_control::model::Overview;
use pontoon_proto::{ChangeReply, NodeRequest};

use crate::admin_client::with_timeout;
use crate::changes::Changes;

/// A change of primary within this time after a switchover request counts as that switchover.
const SWITCHOVER_WINDOW: Duration = Duration::from_secs(10);

/// The last observed status of a service.
#[derive(Clone, PartialEq, Eq)]
pub struct CachedStatus {
    pub overview: Overview,
    /// Whether the reconciler is restoring the service.
    pub is_restoring: bool,
}

/// The latest observed state of all services, by service ID.
pub struct StatusCache {
    changes: Changes,
    overviews: RwLock<BTreeMap<String, CachedStatus>>,

    /// Notifiers that wake each service's reconciler or Kubernetes monitor when its desired state
    /// changes.
    wakeups: RwLock<HashMap<String, Arc<Notify>>>,
    /// One lock per service, held while one of its nodes restarts.
    restarts: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// When the restart of a node was last requested, in Unix milliseconds.
    restart_times: Mutex<HashMap<String, i64>>,
    /// The request time of each pending switchover. It is removed when the new primary is observed.
    switchovers: Mutex<HashMap<String, Instant>>,
    /// When a user last requested a switchover in each service.
    manual_switchovers: Mutex<HashMap<String, Instant>>,
}

impl StatusCache {
    pub(crate) fn new(changes: Changes) -> StatusCache {
        StatusCache {
            changes,
            overviews: RwLock::default(),
            wakeups: RwLock::default(),
            restarts: Mutex::default(),
            restart_times: Mutex::default(),
            switchovers: Mutex::default(),
            manual_switchovers: Mutex::default(),
        }
    }

    /// Makes a service's status visible to pages and the API.
    pub fn publish(&self, status: CachedStatus) {
        let id = &status.overview.service.id;
        let health = status.overview.health;
        let previous = self.overviews.write().insert(id.clone(), status.clone());

        if let Some(from) = previous.as_ref().map(|p| p.overview.health)
            && from != health
        {
            let from = from.name();
            let to = health.name();
            tracing::info!(service = id, from, to, "service health changed");
        }
        if previous != Some(status) {
            self.changes.notify();
        }
    }

    /// Forgets a deleted service.
    pub fn remove(&self, id: &str) {
        self.wakeups.write().remove(id);
        self.overviews.write().remove(id);
        self.restarts.lock().remove(id);
        self.restart_times.lock().remove(id);
        self.switchovers.lock().remove(id);
        self.manual_switchovers.lock().remove(id);
    }

    /// A service's last observed status.
    pub fn overview(&self, id: &str) -> Option<Overview> {
        self.status(id).map(|status| status.overview)
    }

    /// Like [`StatusCache::overview`], but also returns whether a restore is in progress.
    pub fn status(&self, id: &str) -> Option<CachedStatus> {
        self.overviews.read().get(id).cloned()
    }

    /// Takes the lock that allows one node of a service to restart at a time. Returns `None` if
    /// another restart holds it.
    pub fn restarting(&self, id: &str) -> Option<OwnedMutexGuard<()>> {
        let lock = self.restarts.lock().entry(id.into()).or_default().clone();
        let guard = lock.try_lock_owned().ok()?;
        self.restart_times.lock().insert(id.into(), now_ms());
        Some(guard)
    }

    /// When the restart of one of a service's nodes was last requested.
    pub fn last_restart_ms(&self, id: &str) -> Option<i64> {
        self.restart_times.lock().get(id).copied()
    }

    /// Returns the notifier that [`StatusCache::wake`] triggers for this service.
    pub fn register(&self, id: &str) -> Arc<Notify> {
        self.wakeups.write().entry(id.into()).or_default().clone()
    }

    /// Makes the service's reconciler or Kubernetes monitor run its next pass immediately.
    pub fn wake(&self, id: &str) {
        if let Some(wakeup) = self.wakeups.read().get(id) {
            wakeup.notify_one();
        }
    }

    /// Asks a service's `primary` to switch over.
    pub async fn switch_over(
        &self,
        id: &str,
        primary: &mut grpc::Client,
        request: tonic::Request<NodeRequest>,
    ) -> Result<tonic::Response<ChangeReply>, tonic::Status> {
        // Record the request before sending it, because the reconciler may observe the new primary
        // before the reply arrives.
        let requests = &self.switchovers;
        let earlier = requests.lock().insert(id.into(), Instant::now());
        let result = with_timeout(primary.transfer(request)).await;
        // A refused request must not cancel an earlier one that is still in progress.
        if result.is_err() && earlier.is_none_or(|at| at.elapsed() >= SWITCHOVER_WINDOW) {
            requests.lock().remove(id);
        }
        result
    }

    /// Records that a user has chosen the primary of one of the shards of `service`.
    pub fn note_manual_switchover(&self, service: &str) {
        self.manual_switchovers
            .lock()
            .insert(service.into(), Instant::now());
    }

    /// How long ago [`StatusCache::note_manual_switchover`] was called for `service`.
    pub fn since_manual_switchover(&self, service: &str) -> Option<Duration> {
        self.manual_switchovers
            .lock()
            .get(service)
            .map(Instant::elapsed)
    }

    /// Whether the change of primary that was just observed had been requested.
    pub fn take_switchover(&self, id: &str) -> bool {
        let requested = self.switchovers.lock().remove(id);
        requested.is_some_and(|at| at.elapsed() < SWITCHOVER_WINDOW)
    }
}
