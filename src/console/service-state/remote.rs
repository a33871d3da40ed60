//! The interface to services that a Kubernetes operator runs in place of the provider and the
//! reconciler.
//!
//! Invariant: a service is listed in [`Remotes`] exactly while its monitor runs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::RwLock;

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::catalog::kubernetes::{RegionConfig, Regions};
use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_provisioning::restore_target::PointInTime;
use pontoon_control::model::Connection;
pub use pontoon_proto::RegionStatus;

/// Keeps a tunnel to a service's primary open until it is dropped.
pub type TunnelGuard = Box<dyn Send>;

/// One service in Kubernetes.
#[async_trait]
pub trait RemoteService: Send + Sync {
    /// The nodes and connection details, as they were last read.
    fn deployment(&self) -> Option<Deployment>;

    /// The ID of the service's current cluster, which names its timeline.
    fn cluster_id(&self) -> Result<String, Error>;

    /// Whether the service has a backup store, or will get that of its region.
    fn has_backups(&self) -> bool;

    /// The backups that the operator has reported, oldest first.
    fn backups(&self) -> Result<Vec<Backup>, Error>;

    /// Takes a full backup or archives the log, and returns the new backups.
    async fn back_up(&self, is_full: bool) -> Result<Vec<Backup>, Error>;

    /// Fails if the backups clearly do not cover `moment`.
    async fn check_reach(&self, moment: &PointInTime) -> Result<(), Error>;

    /// Binds the next restore or recovery to the service's current cluster. Fails if a restore is
    /// already in progress.
    fn confirm_restore(&self) -> Result<(), Error>;

    /// Why the last writes cannot be archived before a deletion.
    fn obstacle(&self) -> Option<&'static str>;

    /// Fails if a deletion could not archive the last writes.
    fn check_deletable(&self) -> Result<(), Error>;

    /// Replaces the password, and waits until the new one is in the connection details.
    async fn rotate(&self, overlap: Duration) -> Result<(), Error>;

    /// Restarts a node on the same volume.
    async fn restart_node(&self, node: u64) -> Result<(), Error>;

    /// The end of a node's log.
    async fn log(&self, node: u64) -> Result<String, Error>;

    /// Points `connection` at a tunnel to the primary, if the service needs one.
    fn tunnel(self: Arc<Self>, connection: &mut Connection) -> Result<Option<TunnelGuard>, Error>;

    /// The service's part in a pair of regions.
    fn pair(&self) -> &dyn RemotePair;
}

/// The requests about a pair of regions, which the operator passes on to the service's nodes.
#[async_trait]
pub trait RemotePair: Send + Sync {
    /// Whether the service is paired, or has invited a standby.
    fn has_link(&self) -> bool;

    /// The `host:port` at which the other region reaches the service.
    fn endpoint(&self) -> Result<String, Error>;

    /// The progress or the failure of a copy from the other region.
    fn copy_progress(&self) -> Option<String>;

    /// The status that the primary last reported to the operator. Fails without a primary.
    async fn status(&self) -> Result<RegionStatus, Error>;

    /// Returns the text of a new invitation, which revokes an unused one.
    async fn invite(&self) -> Result<String, Error>;

    /// Makes the standby the source, and returns its status from before that.
    async fn promote(&self, force: bool) -> Result<RegionStatus, Error>;

    /// Makes the service take a new copy in the background.
    async fn resync(&self) -> Result<(), Error>;

    /// Revokes the link, unless the service has become a standby. It can be cancelled and repeated.
    async fn detach(&self) -> Result<(), Error>;

    /// Puts a password that the nodes accept into the connection details.
    async fn set_password(&self, password: &str) -> Result<(), Error>;
}

/// The Kubernetes regions of the catalog, and the services that are monitored in Kubernetes.
pub struct Remotes {
    regions: Regions,
    services: RwLock<HashMap<String, Arc<dyn RemoteService>>>,
}

impl Remotes {
    pub(crate) fn new(regions: &Regions) -> Remotes {
        Remotes {
            regions: regions.clone(),
            services: RwLock::default(),
        }
    }

    /// Whether new services of this region are created in Kubernetes.
    pub fn has_region(&self, cloud: &str, region: &str) -> bool {
        self.region(cloud, region).is_some()
    }

    pub fn region(&self, cloud: &str, region: &str) -> Option<&RegionConfig> {
        self.regions.get(&(cloud.into(), region.into()))
    }

    /// Whether some region has a Secret for encrypted volumes.
    pub(crate) fn has_disk_key(&self) -> bool {
        let mut regions = self.regions.values();
        regions.any(|region| region.disk_key_secret.is_some())
    }

    /// The service with this ID, if it is in Kubernetes.
    pub fn of(&self, id: &str) -> Option<Arc<dyn RemoteService>> {
        self.services.read().get(id).cloned()
    }

    pub fn insert(&self, id: String, service: Arc<dyn RemoteService>) {
        self.services.write().insert(id, service);
    }

    pub fn remove(&self, id: &str) {
        self.services.write().remove(id);
    }
}
