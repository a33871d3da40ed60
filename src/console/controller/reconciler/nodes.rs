//! Lets [`pontoon_reconciler::repair`] change a shard's nodes, through the provider and the primary's
//! Admin service.

use std::time::Duration;

use anyhow::{Context, anyhow};

use pontoon_admin_client::{Topology, grpc};
use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_service_state::admin_client;
use pontoon_control::events::PROBLEM;
use pontoon_control::planner::{Action, ServiceStatus};
use pontoon_proto::{AddRequest, transfer_request};
use pontoon_reconciler::repair::{self, Observed, Platform, Purpose, Reply, Request};
use pontoon_reconciler::{EventKind, Reporter};

use super::Reconciler;
use super::encryption::ENCRYPTION;
use super::reasons::replacement_reason;

/// The delay before the log of a node that is about to be removed is archived again.
const ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A shard's nodes, as one pass of its reconciler has observed them.
struct Nodes<'a> {
    reconciler: &'a mut Reconciler,
    view: &'a Topology,
    deployment: Option<&'a Deployment>,
}

impl Reconciler {
    pub(super) async fn change_nodes(
        &mut self,
        action: &Action,
        service: &ServiceStatus,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        let disks = self.encryption.disks.clone();
        let observed = Observed {
            service,
            disks: &disks,
        };

        let mut memory = std::mem::take(&mut self.repair);
        let mut nodes = Nodes {
            reconciler: self,
            view,
            deployment,
        };
        let performed = repair::perform(&mut nodes, &mut memory, observed, action).await;
        self.repair = memory;
        performed
    }

    /// Switches over if that spreads the primaries of the service's shards.
    pub(super) async fn spread_primaries(&mut self, view: &Topology) -> anyhow::Result<()> {
        let Some(standby) = self.better_primary() else {
            return Ok(());
        };

        self.primary_since = std::time::Instant::now();
        let purpose = "to spread the shards' primaries over the hosts";
        self.switch_over(standby, view, purpose).await
    }

    async fn switch_over(&self, to: u64, view: &Topology, purpose: &str) -> anyhow::Result<()> {
        let mut primary = self.connect_to_primary(view).await?;
        let request = transfer_request(to, false);

        let status_cache = &self.context.services.status_cache;
        let result = status_cache
            .switch_over(&self.service.id, &mut primary, request)
            .await;
        result.map_err(|why| anyhow!("a request to the primary failed: {}", why.message()))?;

        self.note("hand-over", format!("requested a switchover {purpose}"));
        Ok(())
    }

    async fn connect_to_primary(&self, view: &Topology) -> anyhow::Result<grpc::Client> {
        let (id, _) = view.target().context("the service has no primary")?;
        let deployment = self.provider().place(&self.service.id)?;
        let deployment = deployment.context("the service is not deployed")?;
        let peer = view.nodes.get(&id).context("the primary is unknown")?;
        admin_client::connect(&deployment, &peer.address.peer, id).await
    }
}

impl Reporter for Nodes<'_> {
    async fn report(&mut self, kind: EventKind, text: String) {
        let kind = match kind {
            EventKind::Problem => PROBLEM,
            EventKind::Resize => "plan",
            EventKind::Replacement | EventKind::Cleanup => "replacement",
            EventKind::Encryption => ENCRYPTION,
        };
        self.reconciler.note(kind, text);
    }
}

impl Platform for Nodes<'_> {
    async fn create_node(&mut self, witness: bool, purpose: Purpose) -> anyhow::Result<()> {
        let id = &self.reconciler.service.id;
        self.reconciler.provider().add_node(id, witness).await?;

        let what = if witness { "a witness" } else { "a node" };
        let (kind, text) = match purpose {
            Purpose::Resize => (EventKind::Resize, format!("added {what}")),
            Purpose::Encryption(old) => {
                let text = format!("adding {what} to replace node {old}, to change its encryption");
                (EventKind::Encryption, text)
            }
            Purpose::Failure(old) | Purpose::Move(old) => {
                let why = replacement_reason(old, self.deployment, self.view);
                let text = format!("{why}; adding {what} as a replacement");
                (EventKind::Replacement, text)
            }
        };
        self.report(kind, text).await;
        Ok(())
    }

    fn addresses(&mut self, id: u64) -> Option<AddRequest> {
        let node = self.deployment?.nodes.iter().find(|node| node.id == id)?;
        Some(AddRequest {
            id,
            peer_addr: node.address.peer.clone(),
            client_addr: node.address.client.clone(),
            announced: node.announced.clone(),
            witness: node.witness,
        })
    }

    async fn restart_node(&mut self, node: u64) -> anyhow::Result<()> {
        let reconciler = &mut *self.reconciler;
        let service = &reconciler.service;

        reconciler.restarting = reconciler
            .context
            .services
            .status_cache
            .restarting(&service.id);
        if reconciler.restarting.is_none() {
            // Another node is restarting. Try again in the next pass.
            return Ok(());
        }
        reconciler
            .provider()
            .restart_node(&service.id, node)
            .await?;

        let text = format!(
            "node {node} restarted with {} MiB of memory and release {}",
            service.memory_mib, service.release
        );
        self.report(EventKind::Resize, text).await;
        Ok(())
    }

    async fn archive_log(&mut self, node: u64) -> anyhow::Result<bool> {
        let id = &self.reconciler.service.id;
        let backups = &self.reconciler.context.backups;
        if backups.archive_before_removal(id, node, self.view).await {
            return Ok(true);
        }

        self.reconciler.report_problem(format!(
            "node {node} will be removed once its log is archived; check the backup store if that \
             takes long"
        ));
        tokio::time::sleep(ARCHIVE_RETRY_DELAY).await;
        Ok(false)
    }

    async fn delete_node(&mut self, node: u64) -> anyhow::Result<()> {
        let id = &self.reconciler.service.id;
        self.reconciler.provider().remove_node(id, node).await
    }

    async fn send(&mut self, request: Request) -> anyhow::Result<Reply> {
        // The status cache must know of a switchover, or it would report a failover.
        if let Request::SwitchOver(to) = request {
            let purpose = "so that the current primary can be restarted or removed";
            self.reconciler.switch_over(to, self.view, purpose).await?;
            return Ok(Reply::Done);
        }

        let mut primary = self.reconciler.connect_to_primary(self.view).await?;
        request.send(&mut primary).await
    }
}
