//! The handle through which the console's other parts reach one service in Kubernetes.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;

use pontoon_console_db::Store;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_provisioning::restore_target::PointInTime;
use pontoon_console_service_state::Services;
use pontoon_console_service_state::remote::{RemotePair, RemoteService, TunnelGuard};
use pontoon_console_service_state::status_cache::StatusCache;
use pontoon_control::model::Connection;

use crate::cluster::Cluster;
use crate::manifest::Resource;

/// One service in Kubernetes.
pub(crate) struct Remote {
    pub id: String,
    pub store: Arc<Store>,
    pub status_cache: Arc<StatusCache>,
    /// The service's Kubernetes cluster; `None` if the catalog no longer configures one for its
    /// region.
    pub cluster: Option<Arc<Cluster>>,
    /// The service's last observed state. Only the service's monitor writes it.
    pub observed: watch::Sender<Observed>,
    /// Asks the monitor to read the Secrets in its next pass.
    pub secrets_are_stale: AtomicBool,
    /// Serializes backup requests, because a `Cache` has only one annotation for each kind of
    /// request.
    pub backup_request: tokio::sync::Mutex<()>,
}

/// The state of a service as it was last read from the cluster.
#[derive(Clone, Default)]
pub(crate) struct Observed {
    pub cache: Option<Arc<Resource>>,
    pub deployment: Option<Deployment>,
}

impl Remote {
    pub(crate) fn new(services: &Services, id: String, cluster: Option<Arc<Cluster>>) -> Remote {
        Remote {
            id,
            store: services.store.clone(),
            status_cache: services.status_cache.clone(),
            cluster,
            observed: watch::Sender::default(),
            secrets_are_stale: AtomicBool::new(true),
            backup_request: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn cluster(&self) -> Result<&Arc<Cluster>, Error> {
        self.cluster.as_ref().ok_or_else(|| {
            Error::Conflict(
                "the catalog no longer names a Kubernetes cluster for the region of this service; \
                 restore its [cloud.region.kubernetes] table"
                    .into(),
            )
        })
    }

    pub(crate) fn cache(&self) -> Result<Arc<Resource>, Error> {
        self.observed.borrow().cache.clone().ok_or_else(|| {
            let id = &self.id;
            Error::Conflict(format!(
                "the Cache {id} has not been read from Kubernetes; see the service's status"
            ))
        })
    }
}

// `requests` and `restore` define the methods to which these forward.
#[async_trait]
impl RemoteService for Remote {
    fn deployment(&self) -> Option<Deployment> {
        self.observed.borrow().deployment.clone()
    }

    /// Whether the service's `Cache` has a backup store, or its region has one that the console
    /// will add to the `Cache`.
    fn has_backups(&self) -> bool {
        let cluster = self.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.config().backup_store.is_some())
            || self.cache().is_ok_and(|cache| cache.has_backups())
    }

    fn cluster_id(&self) -> Result<String, Error> {
        Remote::cluster_id(self)
    }

    fn backups(&self) -> Result<Vec<Backup>, Error> {
        Remote::backups(self)
    }

    async fn back_up(&self, is_full: bool) -> Result<Vec<Backup>, Error> {
        Remote::back_up(self, is_full).await
    }

    async fn check_reach(&self, moment: &PointInTime) -> Result<(), Error> {
        Remote::check_reach(self, moment).await
    }

    fn confirm_restore(&self) -> Result<(), Error> {
        Remote::confirm_restore(self)
    }

    fn obstacle(&self) -> Option<&'static str> {
        Remote::obstacle(self)
    }

    fn check_deletable(&self) -> Result<(), Error> {
        Remote::check_deletable(self)
    }

    async fn rotate(&self, overlap: Duration) -> Result<(), Error> {
        Remote::rotate(self, overlap).await
    }

    async fn restart_node(&self, node: u64) -> Result<(), Error> {
        Remote::restart_node(self, node).await
    }

    async fn log(&self, node: u64) -> Result<String, Error> {
        Remote::log(self, node).await
    }

    fn tunnel(self: Arc<Self>, connection: &mut Connection) -> Result<Option<TunnelGuard>, Error> {
        let tunnel = self.open_tunnel(connection)?;
        Ok(tunnel.map(|tunnel| Box::new(tunnel) as TunnelGuard))
    }

    fn pair(&self) -> &dyn RemotePair {
        self
    }
}
