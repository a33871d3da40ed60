//! Performs the planner's steps for a cluster without a console, while the encryption of some of
//! its nodes differs from the desired one, or while it lacks nodes after a restore.
//! Invariant: no step restores or stops the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;

use pontoon_admin_client::topology::statuses;
use pontoon_admin_client::{Address, Topology, Watcher, grpc};
use pontoon_backup::schedule::has_last_copy;
use pontoon_control::model::DesiredState;
use pontoon_control::planner::{self, NodeStatus, ServiceSpec, ServiceStatus};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::AddRequest;
use pontoon_reconciler::repair::{
    self, Membership, Observed, Platform, Purpose, Reply, Request, Step,
};
use pontoon_reconciler::{EventKind, Reporter};
use pontoon_supervisor::{Cluster, NodeSpec, Spec, StatusFile, credentials, encryption, shards};

use crate::backup::destination::Destination;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// What is remembered between the steps.
#[derive(Default)]
pub(crate) struct Replacer {
    shard: Option<Shard>,
    memory: repair::Memory,
}

/// The shard whose nodes are being replaced.
struct Shard {
    root: PathBuf,
    number: u16,
    spec: Spec,
    credentials: Arc<Credentials>,
    watcher: Watcher,
    /// The node whose log has been archived before its removal.
    archived: Option<u64>,
}

impl Replacer {
    /// Takes the next step for shard `number` of the service in `root`, and describes it.
    pub(crate) async fn step(
        &mut self,
        root: &Path,
        number: u16,
        spec: &Spec,
    ) -> anyhow::Result<String> {
        let shard = match &mut self.shard {
            Some(shard) if shard.spec.cluster_id == spec.cluster_id => shard,
            other => other.insert(Shard::open(root, number, spec)?),
        };
        shard.spec.clone_from(spec);

        let (data, witnesses) = spec.plan.shape();
        let wanted = ServiceSpec {
            wanted: DesiredState::On,
            data,
            witnesses,
            restore: false,
        };
        let observed = Observed {
            service: &shard.observe()?,
            disks: &encryption::disk_status(&shard.dir(), spec),
        };

        let is_available = observed.service.primary.is_some() && spec.formed;
        let Some(Step::Act(action)) =
            repair::next(&wanted, observed, false).filter(|_| is_available)
        else {
            return Ok("waiting until all nodes are healthy".into());
        };

        let doing = planner::doing(&action);
        let performed = repair::perform(shard, &mut self.memory, observed, &action).await;
        performed.with_context(|| doing.clone()).map(|()| doing)
    }

    /// Whether the last step concerned the shard of `spec`, which now has the voters of its plan.
    pub(crate) fn has_all_voters(&self, spec: &Spec) -> bool {
        let shard = self.shard.as_ref();
        let shard = shard.filter(|shard| shard.spec.cluster_id == spec.cluster_id);
        let Some(Ok(status)) = shard.map(Shard::observe) else {
            return false;
        };

        let voters = status.nodes.iter().filter(|node| node.voter).count();
        status.primary.is_some() && voters as u64 >= spec.plan.nodes()
    }
}

impl Shard {
    fn open(root: &Path, number: u16, spec: &Spec) -> anyhow::Result<Shard> {
        let files = credentials(&shards::dir_of(root, number));
        let credentials = Credentials::open(&spec.cluster_id, files)?;

        let address = |node: &NodeSpec| Address {
            client: spec.client_addr(node),
            peer: spec.peer_addr(node),
        };
        let nodes = spec.nodes.iter().map(|node| (node.id, address(node)));
        Ok(Shard {
            watcher: Watcher::start(credentials.clone(), nodes.collect(), false),
            root: root.into(),
            number,
            spec: spec.clone(),
            credentials,
            archived: None,
        })
    }

    fn dir(&self) -> PathBuf {
        shards::dir_of(&self.root, self.number)
    }

    fn topology(&self) -> Topology {
        self.watcher.view().borrow().clone()
    }

    /// Builds the planner's view. It has a primary only if that lists the members.
    fn observe(&self) -> anyhow::Result<ServiceStatus> {
        let file = StatusFile::read(&self.dir())?;
        let topology = self.topology();
        let reply_of = |id: u64| topology.nodes.get(&id)?.status.as_ref();
        let primary = topology.primary.and_then(|(id, _)| reply_of(id));
        let membership = Membership::new(primary, statuses(&topology));

        let now = Instant::now();
        let nodes = self.spec.nodes.iter().map(|node| {
            let id = node.id;
            NodeStatus {
                answers: topology
                    .nodes
                    .get(&id)
                    .is_some_and(|seen| seen.answers(now)),
                lost: file
                    .nodes
                    .iter()
                    .any(|n| n.id == id && (n.lost || n.damaged)),
                ..membership.describe(id, self.spec.is_witness(node), reply_of(id))
            }
        });

        Ok(ServiceStatus {
            exists: true,
            supervised: true,
            planned: true,
            primary: primary
                .map(|reply| reply.id)
                .filter(|_| membership.is_known()),
            nodes: nodes.collect(),
            ..ServiceStatus::default()
        })
    }
}

impl Reporter for Shard {
    async fn report(&mut self, _: EventKind, text: String) {
        tracing::info!("{text}");
    }
}

impl Platform for Shard {
    async fn create_node(&mut self, witness: bool, _: Purpose) -> anyhow::Result<()> {
        Cluster::at(self.dir()).add_node(witness).await?;
        Ok(())
    }

    fn addresses(&mut self, id: u64) -> Option<AddRequest> {
        let spec = &self.spec;
        let node = spec.nodes.iter().find(|node| node.id == id)?;
        Some(AddRequest {
            id,
            peer_addr: spec.peer_addr(node),
            client_addr: spec.client_addr(node),
            announced: spec.announced(node),
            witness: spec.is_witness(node),
        })
    }

    async fn restart_node(&mut self, id: u64) -> anyhow::Result<()> {
        Ok(Cluster::at(self.dir()).restart_node(id).await?)
    }

    async fn archive_log(&mut self, id: u64) -> anyhow::Result<bool> {
        if self.archived != Some(id)
            && has_last_copy(id, statuses(&self.topology()), 0)
            && let Some(destination) = Destination::of(&self.root)?
        {
            destination
                .archive_shards(&self.root, &[self.number])
                .await?;
            self.archived = Some(id);

            // The archiving may have taken long, so the nodes are observed again first.
            return Ok(false);
        }
        Ok(true)
    }

    async fn delete_node(&mut self, id: u64) -> anyhow::Result<()> {
        Ok(Cluster::at(self.dir()).remove_node(id).await?)
    }

    async fn send(&mut self, request: Request) -> anyhow::Result<Reply> {
        let topology = self.topology();
        let (id, _) = topology.primary.context("the cluster has no primary")?;
        let address = &topology.nodes[&id].address.peer;

        let mut primary =
            grpc::connect(&self.credentials, address, Some(id), CONNECT_TIMEOUT).await?;
        request.send(&mut primary).await
    }
}
