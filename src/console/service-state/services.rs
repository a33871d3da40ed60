//! Looks up a service: its desired state, where it runs, and how to reach its primary.
//!
//! Invariant: only opening a session contacts a node. Everything else comes from the database, the
//! provider's files and the status cache.

use std::sync::Arc;
use std::time::Duration;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_console_db::Store;
use pontoon_console_provisioning::catalog::kubernetes::{Regions, check_plan};
use pontoon_console_provisioning::catalog::{Catalog, Plan, Runtime};
use pontoon_console_provisioning::provider::{DeployedNode, Deployment, Provider, sharding_of};
use pontoon_console_provisioning::{Error, limits};
use pontoon_control::model::{DesiredState, Node, Overview, Service};
use pontoon_control::shards::service_of;
use pontoon_net::tls::peer::Credentials;

use crate::changes::Changes;
use crate::durability::Durabilities;
use crate::encryption::Encryptions;
use crate::http::HttpServices;
use crate::jobs::Jobs;
use crate::pairs::Pairs;
use crate::remote::Remotes;
use crate::status_cache::StatusCache;
use crate::tiering::Tierings;

/// How long the primary may take to accept an admin session.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// The desired and the observed state of all services.
pub struct Services {
    pub store: Arc<Store>,
    pub catalog: Catalog,
    /// Runs the services that are not in Kubernetes.
    pub provider: Arc<dyn Provider>,
    pub remotes: Remotes,
    pub status_cache: Arc<StatusCache>,
    pub durabilities: Durabilities,
    pub tierings: Tierings,
    pub encryptions: Encryptions,
    pub http: HttpServices,
    pub pairs: Pairs,
    pub jobs: Arc<Jobs>,
    pub changes: Changes,
}

impl Services {
    /// `regions` are the Kubernetes regions of `catalog`.
    pub fn new(
        store: Arc<Store>,
        catalog: Catalog,
        regions: &Regions,
        provider: Arc<dyn Provider>,
    ) -> Services {
        let changes = Changes::default();
        Services {
            catalog,
            provider,
            remotes: Remotes::new(regions),
            status_cache: Arc::new(StatusCache::new(changes.clone())),
            durabilities: Durabilities::new(store.clone(), changes.clone()),
            tierings: Tierings::new(store.clone(), changes.clone()),
            encryptions: Encryptions::new(store.clone(), changes.clone()),
            http: HttpServices::new(changes.clone()),
            pairs: Pairs::new(store.clone(), changes.clone()),
            jobs: Arc::new(Jobs::new(store.clone(), changes.clone())),
            store,
            changes,
        }
    }

    /// A service's desired state.
    pub fn service(&self, id: &str) -> Result<Service, Error> {
        self.store.existing_service(id)
    }

    /// Reads the desired state of `service` again. Returns `None` if it no longer exists, even if
    /// a later shard has the same ID.
    pub fn reread(&self, service: &Service) -> anyhow::Result<Option<Service>> {
        let stored = self.store.service(&service.id)?;
        Ok(stored.filter(|stored| stored.created_ms == service.created_ms))
    }

    /// Whether `service` has been removed, or is being deleted.
    pub fn is_gone(&self, service: &Service) -> bool {
        self.reread(service)
            .is_ok_and(|now| now.is_none_or(|now| now.wanted == DesiredState::Gone))
    }

    /// A service's nodes, as they were last observed.
    pub fn nodes(&self, id: &str) -> Vec<Node> {
        let overview = self.status_cache.overview(id);
        overview.map_or_else(Vec::new, |overview| overview.nodes)
    }

    /// Fails if a new service with this many shards would exceed the service limit, toward which
    /// each shard counts.
    pub fn check_service_limit(&self, shards: u16) -> Result<(), Error> {
        let count = self.store.services()?.len();
        let limit = limits::SERVICES_MAX;
        if count + usize::from(shards) <= limit {
            return Ok(());
        }
        Err(Error::Conflict(match shards {
            1 => format!("the console has reached its limit of {limit} services; delete one first"),
            _ => format!(
                "the console has {count} of at most {limit} services, and each shard counts as one; \
                 use fewer shards, or delete a service first"
            ),
        }))
    }

    /// Whether the services of some region can have encrypted disks.
    pub fn has_disk_key(&self) -> bool {
        self.encryptions.key().is_some() || self.remotes.has_disk_key()
    }

    /// The runtime of new services in this region.
    pub fn runtime(&self, cloud: &str, region: &str) -> Runtime {
        let found = self.catalog.region(cloud, region);
        if self.remotes.has_region(cloud, region) {
            Runtime::Kubernetes
        } else if found.is_some_and(|(_, region)| region.engines.is_some()) {
            Runtime::Docker
        } else {
            Runtime::Local
        }
    }

    /// The runtime of an existing service, whose region may have been reconfigured since its
    /// creation.
    pub fn runtime_of(&self, overview: &Overview) -> Runtime {
        let has_containers = match overview.nodes.first() {
            Some(node) => !node.host.is_empty(),
            None => self.catalog.engines(&overview.service).is_some(),
        };
        if self.remotes.of(&overview.service.id).is_some() {
            Runtime::Kubernetes
        } else if has_containers {
            Runtime::Docker
        } else {
            Runtime::Local
        }
    }

    /// Checks that nodes of `plan` can run on `runtime`.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if the plan is too large for the host, or is not valid in
    /// Kubernetes.
    pub fn check_size(&self, plan: &Plan, runtime: Runtime) -> Result<(), Error> {
        if runtime == Runtime::Kubernetes {
            return check_plan(plan);
        }
        let checked = self.provider.check_size(plan, runtime == Runtime::Docker);
        checked.map_err(|why| Error::Invalid(format!("plan {} does not fit: {why}", plan.id)))
    }

    /// Like [`Self::check_size`], for a tiered service.
    pub fn check_tiered_size(&self, plan: &Plan, runtime: Runtime) -> Result<(), Error> {
        let disk_mib = Tierings::tiered_disk_mib(plan);
        self.check_size(
            &Plan {
                disk_mib,
                ..plan.clone()
            },
            runtime,
        )
    }

    /// Checks that `count` shards of `plan` fit together, if they run on this machine.
    pub fn check_shards_fit(&self, plan: &Plan, runtime: Runtime, count: u16) -> Result<(), Error> {
        if count == 1 || runtime != Runtime::Local {
            return Ok(());
        }
        let checked = sharding_of(&*self.provider)?.check_shards_fit(plan, count);
        let id = &plan.id;
        checked
            .map_err(|why| Error::Invalid(format!("{count} shards of plan {id} do not fit: {why}")))
    }

    /// The number of shards of the service to which `id` belongs.
    pub fn shard_count(&self, id: &str) -> anyhow::Result<u16> {
        Ok(self.store.shard_ids(id)?.len().try_into()?)
    }

    /// Whether the service to which `id` belongs can get other shards without this console: as a
    /// standby from its source, or from the command line if it has started this console.
    pub fn may_reshard_itself(&self, id: &str) -> anyhow::Result<bool> {
        let id = service_of(id);
        Ok(self.provider.kept_elsewhere(id) || self.pairs.has_been_paired(id)?)
    }

    /// Returns notes for the user on which plan limits and guarantees the provider enforces.
    pub fn limits(&self, containers: bool) -> Vec<String> {
        let limits = self.provider.limits(containers).iter();
        limits.map(ToString::to_string).collect()
    }

    /// Returns the nodes and connection details of a service, in Kubernetes or elsewhere.
    pub fn deployment(&self, id: &str) -> anyhow::Result<Option<Deployment>> {
        match self.remotes.of(id) {
            Some(remote) => Ok(remote.deployment()),
            None => self.provider.place(id),
        }
    }

    /// A service's deployment and its primary node.
    pub fn primary(&self, id: &str) -> Result<(Deployment, DeployedNode), Error> {
        let service = self.service(id)?;
        let nodes = self.nodes(id);
        let primary = nodes.iter().find(|n| n.role == "primary");
        let reason = match service.wanted {
            DesiredState::Off => "the service has no primary, because it is powered off",
            _ => "the service has no primary",
        };
        let unavailable = || match (service.wanted, self.store.shard_number(id)) {
            (DesiredState::On, Ok(Some(number))) => format!("shard {number} has no primary"),
            _ => reason.into(),
        };
        let primary = primary.ok_or_else(|| Error::Conflict(unavailable()))?;
        let deployment = self.deployment(id)?;
        let found = deployment.and_then(|deployment| {
            let node = deployment
                .nodes
                .iter()
                .find(|n| n.id == primary.id)?
                .clone();
            Some((deployment, node))
        });
        found.ok_or_else(|| Error::Conflict("the primary node no longer exists".into()))
    }

    /// When a service's log was last archived, Unix milliseconds.
    pub fn archived_ms(&self, id: &str) -> anyhow::Result<Option<i64>> {
        let at = self.store.setting(&format!("archived/{id}"))?;
        Ok(at.and_then(|t| t.parse().ok()).filter(|at| *at > 0))
    }

    /// The service's current cluster ID. The supervisor's status file is not used, because it may
    /// date from before a restore.
    pub fn cluster_of(&self, id: &str) -> Option<String> {
        let found = self.provider.found().ok()?;
        found.into_iter().find(|f| f.id == id).map(|f| f.cluster)
    }

    /// Opens an admin session at the primary of a service.
    pub async fn admin_session(&self, id: &str) -> Result<AdminSession, Error> {
        let (credentials, node) = self.primary_access(id)?;
        let session =
            AdminSession::open(&credentials, &node.address.peer, node.id, SESSION_TIMEOUT).await;
        session.map_err(|e| Error::Conflict(e.to_string()))
    }

    /// Returns the admin credentials of a service, and its primary.
    pub fn primary_access(&self, id: &str) -> Result<(Arc<Credentials>, DeployedNode), Error> {
        let (deployment, node) = self.primary(id)?;
        let credentials = Credentials::open(&deployment.cluster, deployment.operator.clone())
            // Not an internal error: during a restore, the certificates briefly do not match the
            // cluster ID.
            .map_err(|e| Error::Conflict(e.to_string()))?;
        Ok((credentials, node))
    }
}
