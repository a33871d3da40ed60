//! Services in Kubernetes regions. Each is a `Cache` resource that is named by the service's ID.
//!
//! - `config` reads a region's table in the catalog, and `api` sends requests to its cluster.
//! - `cluster` mirrors a region's caches and events, and adopts caches that the database lacks.
//! - `monitor` is the loop of one service. It uses `manifest`, `restore`, `events` and `health`.
//! - `nodes` and `tunnel` connect to the nodes, and `requests` performs synchronous user requests.
//!
//! Invariants:
//! - Only the Kubernetes operator reconciles these services. The console writes the spec and reads
//!   the status, and never runs the planner or a backup for them.
//! - The console's startup does not wait for any Kubernetes cluster.
//! - A service that was created in Kubernetes stays there, even if its region is reconfigured or
//!   removed from the catalog.

mod api;
mod cluster;
mod config;
mod events;
mod health;
mod manifest;
mod monitor;
mod nodes;
mod requests;
mod restore;
#[cfg(test)]
mod testing;
mod tunnel;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::RwLock;
use tokio::sync::watch;

use pontoon_control::model::{Create, Day, DesiredState, Service, Window};
use pontoon_kube::names::CLIENT_PORT;

use crate::provider::Deployment;
use crate::{Console, Error, now_ms};
use cluster::Cluster;
pub(crate) use config::{Regions, take_regions};
use manifest::Resource;
pub(crate) use manifest::check_plan;
use tunnel::Tunnel;

/// The Kubernetes regions, and the services in them.
pub(crate) struct Kubernetes {
    /// The directory that has a subdirectory with the admin certificate of each service.
    dir: PathBuf,
    clusters: Vec<Arc<Cluster>>,
    services: RwLock<HashMap<String, Arc<Remote>>>,
}

/// One service in Kubernetes.
pub(crate) struct Remote {
    id: String,
    /// The service's Kubernetes cluster; `None` if the catalog no longer configures one for its
    /// region.
    cluster: Option<Arc<Cluster>>,
    /// The service's last observed state. Only the service's monitor writes it.
    observed: watch::Sender<Observed>,
    /// Asks the monitor to read the Secrets in its next pass.
    secrets_are_stale: AtomicBool,
    /// Serializes backup requests, because a `Cache` has only one annotation for each kind of
    /// request.
    backup_request: tokio::sync::Mutex<()>,
}

/// The state of a service as it was last read from the cluster.
#[derive(Clone, Default)]
struct Observed {
    cache: Option<Arc<Resource>>,
    deployment: Option<Deployment>,
}

impl Kubernetes {
    pub(crate) fn new(dir: PathBuf, regions: Regions) -> Kubernetes {
        let cluster = |((cloud, region), config)| Arc::new(Cluster::new(cloud, region, config));
        Kubernetes {
            dir,
            clusters: regions.into_iter().map(cluster).collect(),
            services: RwLock::default(),
        }
    }

    /// Starts to watch the clusters.
    pub(crate) fn start(&self, console: &Arc<Console>) {
        for cluster in &self.clusters {
            tokio::spawn(cluster.clone().run(console.clone()));
        }
    }

    /// The service with this ID, if it is in Kubernetes.
    pub(crate) fn of(&self, id: &str) -> Option<Arc<Remote>> {
        self.services.read().get(id).cloned()
    }

    /// Creates a handle for a service, which may already have been deleted. The handle's observed
    /// state stays empty unless a monitor is started for it.
    pub(crate) fn remote(&self, service: &Service) -> Arc<Remote> {
        Arc::new(Remote {
            id: service.id.clone(),
            cluster: self.cluster(&service.cloud, &service.region).cloned(),
            observed: watch::Sender::default(),
            secrets_are_stale: AtomicBool::new(true),
            backup_request: tokio::sync::Mutex::default(),
        })
    }

    /// Whether new services of this region are created in Kubernetes.
    pub(crate) fn has_region(&self, cloud: &str, region: &str) -> bool {
        self.cluster(cloud, region).is_some()
    }

    /// Returns the progress message of a fork whose `Cache` is still being restored.
    pub(crate) fn progress(&self, id: &str) -> Option<String> {
        let cache = self.clusters.iter().find_map(|cluster| cluster.cache(id))?;
        Some(cache.status.message.clone()).filter(|message| !message.is_empty())
    }

    fn cluster(&self, cloud: &str, region: &str) -> Option<&Arc<Cluster>> {
        let mut all = self.clusters.iter();
        all.find(|cluster| cluster.cloud == cloud && cluster.region == region)
    }
}

impl Remote {
    /// The nodes and connection details, as they were last read.
    pub(crate) fn deployment(&self) -> Option<Deployment> {
        self.observed.borrow().deployment.clone()
    }

    /// Whether the service's `Cache` has a backup store, or its region has one that the console
    /// will add to the `Cache`.
    pub(crate) fn has_backups(&self) -> bool {
        let cluster = self.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.config().backup_store.is_some())
            || self.cache().is_ok_and(|cache| cache.has_backups())
    }

    fn cluster(&self) -> Result<&Arc<Cluster>, Error> {
        self.cluster.as_ref().ok_or_else(|| {
            Error::Conflict(
                "the catalog no longer names a Kubernetes cluster for the region of this service; \
                 restore its [cloud.region.kubernetes] table"
                    .into(),
            )
        })
    }

    fn cache(&self) -> Result<Arc<Resource>, Error> {
        self.observed.borrow().cache.clone().ok_or_else(|| {
            let id = &self.id;
            Error::Conflict(format!(
                "the Cache {id} has not been read from Kubernetes; see the service's status"
            ))
        })
    }
}

/// Builds the record of a new service, without storing it in the database.
pub(crate) fn new_service(
    id: &str,
    org: &str,
    (create, memory_mib, release): (&Create, u32, &str),
) -> Service {
    Service {
        id: id.into(),
        name: create.name.clone(),
        cloud: create.cloud.clone(),
        region: create.region.clone(),
        plan: create.plan.clone(),
        port: CLIENT_PORT,
        wanted: DesiredState::On,
        created_ms: now_ms(),
        org: org.into(),
        memory_mib,
        restore: String::new(),
        release: release.into(),
        next_release: String::new(),
        window: Window {
            day: Day::Sunday,
            hour: 3,
        },
        backup_hour: None,
    }
}

/// Starts to monitor a service that is in the database.
pub(crate) fn start_monitor(console: &Arc<Console>, service: Service) {
    let kubernetes = &console.kubernetes;
    let remote = kubernetes.remote(&service);
    let id = service.id.clone();
    kubernetes.services.write().insert(id, remote.clone());
    tokio::spawn(monitor::Monitor::new(console.clone(), remote, service).run());
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pontoon_control::model::{Health, Principal, Role};

    use super::*;
    use crate::operations::Operations;
    use crate::testing::console;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_waits_for_a_cluster_that_cannot_be_used() {
        let dir = tempfile::tempdir().unwrap();
        let kubeconfig = dir.path().join("kubeconfig");
        std::fs::write(&kubeconfig, "users: [token: hunter2").unwrap();
        let region = "name = \"EU (Frankfurt)\"";
        let table = format!("kubernetes = {{ namespace = \"a\", kubeconfig = {kubeconfig:?} }}");
        let catalog =
            include_str!("catalog.toml").replacen(region, &format!("{region}\n{table}"), 1);
        std::fs::write(dir.path().join("catalog.toml"), catalog).unwrap();

        let console = console(dir.path());
        let principal = Principal {
            name: "ada".into(),
            org: "main".into(),
            role: Role::Operator,
        };
        let operations = Operations::new(console.clone(), principal);
        let create = Create {
            name: "sessions".into(),
            cloud: "aws".into(),
            region: "eu-central-1".into(),
            plan: "premium".into(),
        };

        let mut changes = console.changes();
        let services = [(); 2].map(|()| operations.create(&create).unwrap());
        assert_eq!(console.store.services().unwrap().len(), 2);
        let id = &services[0].id;
        assert_eq!(console.service(id).unwrap(), services[0]);

        let reported = async {
            while operations.overview(id).unwrap().doing.is_empty() {
                changes.changed().await.unwrap();
            }
        };
        let reported = tokio::time::timeout(Duration::from_secs(60), reported).await;
        reported.unwrap();

        let overview = operations.overview(id).unwrap();
        assert_eq!(overview.health, Health::Starting);
        assert!(overview.doing.contains("not valid YAML"), "{overview:?}");
        assert!(!overview.doing.contains("hunter2"));
        assert!(!dir.path().join("services").join(id).exists());
    }
}
