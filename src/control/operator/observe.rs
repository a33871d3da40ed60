//! Combines what Kubernetes and the nodes report into the observed state that the planner reads.
//!
//! Invariant: a node's data does not count as lost merely because the node is unreachable. A volume
//! counts as lost only if its PersistentVolumeClaim is gone, the machine that it is tied to was
//! deleted, or the node itself found it empty or corrupt. A node that lacks its disk key does not
//! count as failed, however long that lasts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{
    ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, PersistentVolumeClaim, Pod,
    PodCondition,
};
use kube::ResourceExt;

use pontoon_admin_client::{Address, ObservedNode, Topology, grpc};
use pontoon_control::durability::DurabilityStatus;
use pontoon_control::plan::Plan;
use pontoon_control::planner::{NodeStatus, ServiceStatus};
use pontoon_disk_key::KeyIds;
use pontoon_kube::launch::exit;
use pontoon_kube::names::{CLIENT_PORT, CONTAINER, PEER_PORT, slice};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::{Empty, StatusReply};
use pontoon_reconciler::repair::Membership;

use crate::context::now_s;
use crate::state::State;

/// How long a node may take to accept a connection and report its status.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// For this many seconds after a container restarts, its previous exit status still counts, because
/// it is likely to fail in the same way again.
const RESTART_GRACE_S: i64 = 15;
/// How long a pod may be unready before it is recreated with a changed spec, which may fix it.
const UNREADY_GRACE_S: i64 = 60;
/// How long a node must be unreachable before the planner is notified. This is longer than an
/// ordinary restart.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(30);

/// A cluster and the status that its nodes reported in this pass.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub id: String,
    pub credentials: Arc<Credentials>,
    pub topology: Topology,
}

/// Why a node's data is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Loss {
    ClaimDeleted,
    MachineDeleted(String),
    Empty,
    Corrupt,
}

impl Loss {
    /// Describes the loss, to complete the sentence "node N ...".
    pub(crate) fn text(&self) -> String {
        match self {
            Loss::ClaimDeleted => "lost its volume, which was deleted".into(),
            Loss::MachineDeleted(name) => format!("lost its volume with the machine {name}"),
            Loss::Empty => "found its volume empty".into(),
            Loss::Corrupt => "found its volume corrupt".into(),
        }
    }
}

/// The pod and PersistentVolumeClaim of one node, and the problems diagnosed from them.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeObjects {
    pub pod: Option<Arc<Pod>>,
    pub claim: Option<Arc<PersistentVolumeClaim>>,
    /// The pod's machine is not ready, or has been deleted.
    pub machine_is_down: bool,
    pub loss: Option<Loss>,
    /// The pod differs from the spec, and a restart will correct that.
    pub needs_restart: bool,
    /// The volume differs from the spec or is being deleted, so another node must take over.
    pub needs_move: bool,
}

impl NodeObjects {
    fn container(&self) -> Option<&ContainerStatus> {
        self.pod
            .as_ref()?
            .status
            .as_ref()?
            .container_statuses
            .as_ref()?
            .iter()
            .find(|container| container.name == CONTAINER)
    }

    fn condition(&self, kind: &str) -> Option<&PodCondition> {
        let conditions = self.pod.as_ref()?.status.as_ref()?.conditions.as_ref()?;
        conditions.iter().find(|condition| condition.type_ == kind)
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&String> {
        self.pod.as_ref()?.annotations().get(key)
    }

    pub(crate) fn machine(&self) -> Option<&String> {
        self.pod.as_ref()?.spec.as_ref()?.node_name.as_ref()
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod
            .as_ref()
            .is_some_and(|pod| pod.metadata.deletion_timestamp.is_some())
    }

    pub(crate) fn is_running(&self) -> bool {
        let state = self
            .container()
            .and_then(|container| container.state.as_ref());
        state.is_some_and(|state| state.running.is_some())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|c| c.status == "True") && !self.is_terminating()
    }

    /// Whether the pod has not been ready for longer than an election or an ordinary start takes.
    pub(crate) fn is_long_unready(&self) -> bool {
        let unready = self.condition("Ready").filter(|c| c.status == "False");
        let since = unready.and_then(|condition| condition.last_transition_time.as_ref());
        since.is_some_and(|since| now_s() - since.0.as_second() > UNREADY_GRACE_S)
    }

    /// Whether the pod is in a terminal phase (`Failed` or `Succeeded`), for example because its
    /// machine ran short of memory or shut down.
    pub(crate) fn has_ended(&self) -> bool {
        let phase = self
            .pod
            .as_ref()
            .and_then(|pod| pod.status.as_ref()?.phase.as_deref());
        matches!(phase, Some("Failed" | "Succeeded"))
    }

    /// Returns the container's waiting state if something, such as a missing image, prevents its
    /// start.
    pub(crate) fn obstacle(&self) -> Option<&ContainerStateWaiting> {
        let waiting = self.container()?.state.as_ref()?.waiting.as_ref();
        waiting.filter(|w| {
            !matches!(
                w.reason.as_deref(),
                Some("ContainerCreating" | "PodInitializing")
            )
        })
    }

    /// Why the scheduler cannot place the pod.
    pub(crate) fn unschedulable(&self) -> Option<String> {
        let condition = self
            .condition("PodScheduled")
            .filter(|c| c.status == "False")?;
        let message = condition.message.as_deref().unwrap_or_default();
        // Drop the part of the message about preemption, which changes with each scheduling
        // attempt.
        Some(
            message
                .split(" preemption:")
                .next()
                .unwrap_or_default()
                .into(),
        )
    }

    pub(crate) fn claim_phase(&self) -> &str {
        let phase = self
            .claim
            .as_ref()
            .and_then(|claim| claim.status.as_ref()?.phase.as_deref());
        phase.unwrap_or_default()
    }

    pub(crate) fn is_bound(&self) -> bool {
        self.claim_phase() == "Bound"
    }

    pub(crate) fn claim_is_terminating(&self) -> bool {
        self.claim
            .as_ref()
            .is_some_and(|claim| claim.metadata.deletion_timestamp.is_some())
    }

    /// Returns the container's last exit status, unless it has since run for over
    /// `RESTART_GRACE_S`.
    pub(crate) fn exit(&self) -> Option<&ContainerStateTerminated> {
        let container = self.container()?;
        let state = container.state.as_ref()?;
        let started = state.running.as_ref().and_then(|r| r.started_at.as_ref());
        if started.is_some_and(|at| now_s() - at.0.as_second() > RESTART_GRACE_S) {
            return None;
        }
        let last = || container.last_state.as_ref()?.terminated.as_ref();
        state.terminated.as_ref().or_else(last)
    }

    /// Returns how an unreachable node lost its data, if its exit code or the state of its
    /// PersistentVolumeClaim shows a loss. `has_data` is whether the node is known to have had
    /// data.
    pub(crate) fn evident_loss(&self, has_data: bool) -> Option<Loss> {
        let is_gone = self.claim.is_none()
            || !self.is_running() && (self.claim_is_terminating() || self.claim_phase() == "Lost");
        match self.exit().map(|exit| exit.exit_code) {
            Some(exit::VOLUME_EMPTY) => Some(Loss::Empty),
            Some(exit::VOLUME_CORRUPT) => Some(Loss::Corrupt),
            _ => ((has_data || self.claim_phase() == "Lost") && is_gone)
                .then_some(Loss::ClaimDeleted),
        }
    }

    /// Whether the node could not start because its disk key is missing or wrong.
    fn is_locked(&self) -> bool {
        let code = self.exit().map(|exit| exit.exit_code);
        code == Some(pontoon_disk_key::EXIT_CODE.into()) && !self.machine_is_down
    }

    /// Why the node is unreachable according to Kubernetes, to complete the sentence "node N ...".
    pub(crate) fn unavailable_reason(&self) -> String {
        if let Some(loss) = &self.loss {
            loss.text()
        } else if let Some(why) = self.unschedulable() {
            format!("cannot be scheduled: {why}")
        } else if let Some(machine) = self.machine().filter(|_| self.machine_is_down) {
            format!("is on the machine {machine}, which is not ready")
        } else if self.is_terminating() {
            "is shutting down".into()
        } else if let Some(exit) = self.exit().filter(|exit| exit.exit_code != 0) {
            let last_line = exit.message.as_deref().and_then(|m| m.lines().last());
            let reason = exit.reason.as_deref().filter(|reason| *reason != "Error");
            let why = reason.or(last_line).unwrap_or("see its log");
            format!("exited with code {}: {why}", exit.exit_code)
        } else if let Some(waiting) = self.obstacle() {
            let why = waiting.message.as_ref().or(waiting.reason.as_ref());
            format!("cannot start: {}", why.map_or("", String::as_str))
        } else if self.is_running() {
            "is loading its data or is unreachable".into()
        } else {
            "is starting".into()
        }
    }

    fn address(&self, cluster: &str) -> Option<Address> {
        let ip: std::net::IpAddr = self
            .pod
            .as_ref()?
            .status
            .as_ref()?
            .pod_ip
            .as_ref()?
            .parse()
            .ok()?;

        let at = |port| std::net::SocketAddr::new(ip, port).to_string();
        let is_current = self
            .annotation(slice::CLUSTER)
            .is_some_and(|c| c == cluster);
        (is_current && self.is_running()).then(|| Address {
            client: at(CLIENT_PORT),
            peer: at(PEER_PORT),
        })
    }
}

/// Everything that one reconcile pass has observed about a cache.
#[derive(Default)]
pub(crate) struct Observed {
    /// The pod and PersistentVolumeClaim of each node in `State::nodes`, by node ID.
    pub objects: BTreeMap<u64, NodeObjects>,
    pub cluster: Option<Cluster>,
    /// The fingerprints of the disk keys that the encrypted nodes have reported, by node ID.
    pub disk_key_ids: BTreeMap<u64, KeyIds>,
    /// The primary's durability mode, if it reported that in time.
    pub durability: Option<DurabilityStatus>,
    /// The observed state in the form that the planner takes as input.
    pub service: ServiceStatus,
}

/// Since when each node has been unreachable or down. A restart of the operator resets this, which
/// only delays a replacement.
#[derive(Default)]
pub(crate) struct Timers {
    unreachable_since: HashMap<u64, Instant>,
    down_since: HashMap<u64, Instant>,
}

/// Whether a leader can reach a majority of the voters. A leader that has lost its majority still
/// reports itself as primary until its next write.
fn has_majority(leader: &StatusReply) -> bool {
    let voters = || leader.members.iter().filter(|member| member.voter);
    voters().filter(|member| member.reachable).count() * 2 > voters().count()
}

/// How long a condition has held for node `id` without interruption.
fn track_duration(
    since: &mut HashMap<u64, Instant>,
    id: u64,
    holds: bool,
    now: Instant,
) -> Duration {
    if !holds {
        since.remove(&id);
        return Duration::ZERO;
    }
    now - *since.entry(id).or_insert(now)
}

impl Observed {
    /// Asks every running node for its status. `published_term` is the Raft term on the primary's
    /// EndpointSlice; a node that claims to be the primary of an older term is not treated as one.
    pub(crate) async fn poll(
        &mut self,
        cluster: &str,
        credentials: Arc<Credentials>,
        published_term: u64,
    ) {
        let ask = async |(id, address): (u64, Address)| {
            let asked = async {
                let connected =
                    grpc::connect(&credentials, &address.peer, Some(id), CONNECT_TIMEOUT);
                connected.await.ok()?.status(Empty {}).await.ok()
            };
            let status = tokio::time::timeout(CONNECT_TIMEOUT, asked)
                .await
                .ok()
                .flatten();
            (id, address, status)
        };

        let addresses = self.objects.iter();
        let addresses: Vec<_> = addresses
            .filter_map(|(id, p)| Some((*id, p.address(cluster)?)))
            .collect();
        let replies = join_all(addresses.into_iter().map(ask)).await;

        let mut topology = Topology::default();
        let now = Instant::now();
        for (id, address, reply) in replies {
            let key_ids = reply.as_ref().and_then(|reply| {
                let others = reply.metadata().get(KeyIds::METADATA);
                KeyIds::reported(pontoon_proto::disk_key_id(reply), others)
            });
            self.disk_key_ids.extend(key_ids.map(|ids| (id, ids)));

            let status = reply.map(tonic::Response::into_inner);
            let node = ObservedNode {
                address,
                connected: status.is_some(),
                heard: status.is_some().then_some(now),
                status,
            };
            topology.nodes.insert(id, node);
        }
        topology.settle(now);

        // A deposed primary may not know it yet, and its list of members may be outdated.
        let answers = topology
            .nodes
            .values()
            .filter_map(|node| node.status.as_ref());
        let terms = answers.filter(|s| s.leader != 0).map(|s| s.term);
        let newest = terms.fold(published_term, u64::max);
        let is_current = |status: &StatusReply| status.term == newest && has_majority(status);
        let status_of = |id: u64| topology.nodes[&id].status.as_ref();
        topology.primary = topology
            .primary
            .filter(|(id, _)| status_of(*id).is_some_and(is_current));

        self.cluster = Some(Cluster {
            id: cluster.into(),
            credentials,
            topology,
        });
    }

    /// The status that a node reported in this pass.
    pub(crate) fn node_status(&self, id: u64) -> Option<&StatusReply> {
        self.cluster
            .as_ref()?
            .topology
            .nodes
            .get(&id)?
            .status
            .as_ref()
    }

    /// Whether a node is down because its disk key is missing or wrong.
    pub(crate) fn is_locked(&self, id: u64) -> bool {
        self.node_status(id).is_none() && self.objects.get(&id).is_some_and(NodeObjects::is_locked)
    }

    /// The status of the node that serves as the primary.
    pub(crate) fn primary(&self) -> Option<&StatusReply> {
        self.node_status(self.cluster.as_ref()?.topology.primary?.0)
    }

    /// The cluster, and the ID and peer address of its primary.
    pub(crate) fn primary_address(&self) -> anyhow::Result<(&Cluster, u64, &str)> {
        let found = self.cluster.as_ref().zip(self.primary());
        let (cluster, primary) = found.context("the cache has no primary")?;
        Ok((
            cluster,
            primary.id,
            &cluster.topology.nodes[&primary.id].address.peer,
        ))
    }

    /// Builds the planner's view of the nodes.
    pub(crate) fn summarize(
        &mut self,
        state: &State,
        timers: &mut Timers,
        replace_after: Duration,
    ) {
        let now = Instant::now();
        timers
            .unreachable_since
            .retain(|id, _| state.node(*id).is_some());
        timers.down_since.retain(|id, _| state.node(*id).is_some());

        let answers = || {
            state
                .nodes
                .iter()
                .filter_map(|node| self.node_status(node.id))
        };
        let membership = Membership::new(self.primary(), answers());

        let nodes = state.nodes.iter().map(|node| {
            let id = node.id;
            let objects = &self.objects[&node.id];
            let node_status = self.node_status(id).filter(|_| !objects.is_terminating());
            let listed = membership.describe(id, node.witness, node_status);
            let voter = listed.voter;

            let is_reached = self.primary().is_some() && membership.reaches(id);
            // The timers must not run for a locked node, whose next pod has no exit code at first.
            let is_unreachable = node_status.is_none() && !is_reached && !self.is_locked(id);
            // A container that runs on a healthy machine does not count as down. Either it is
            // loading its data, or it will fail its liveness probe and be restarted.
            let may_load =
                objects.is_running() && !objects.machine_is_down && objects.exit().is_none();
            let is_down = is_unreachable && (!may_load || objects.is_terminating());
            // A new node that is tied to an unusable machine must eventually count as failed too.
            // Otherwise the planner would wait for it indefinitely.
            let is_new = !node.has_data() || self.primary().is_some() && !voter;
            let is_stranded = is_new
                && (objects.machine_is_down
                    || objects.is_bound() && objects.unschedulable().is_some());

            NodeStatus {
                running: objects.is_running(),
                // A voter counts as responsive only once its pod is ready, to match the
                // PodDisruptionBudget.
                answers: node_status.is_some() && (objects.is_ready() || !voter),
                silent: track_duration(&mut timers.unreachable_since, id, is_unreachable, now)
                    >= UNREACHABLE_AFTER,
                away: track_duration(&mut timers.down_since, id, is_down, now) >= replace_after
                    && (voter || is_stranded),
                lost: objects.loss.is_some(),
                damaged: objects.loss == Some(Loss::Corrupt),
                outdated: objects.needs_restart,
                ..listed
            }
        });

        self.service = ServiceStatus {
            exists: true,
            supervised: !state.stopped,
            planned: true,
            witness_full: answers().any(|status| status.log_at_cap),
            primary: self.primary().map(|status| status.id),
            nodes: nodes.collect(),
            ..ServiceStatus::default()
        };
    }

    /// Marks at most one node for replacement: a node that needs a new volume, or that shares its
    /// machine while one of the `eligible` machines is free.
    pub(crate) fn mark_move(&mut self, state: &State, plan: Plan, eligible: &[String]) {
        let nodes = &mut self.service.nodes;
        let objects = &self.objects;
        let voters = || nodes.iter().filter(|node| node.voter);
        let needs_move = |node: &NodeStatus| objects[&node.id].needs_move;

        if plan.nodes() == 1 {
            // In a one-node plan, the planner replaces a node that is marked as outdated. If there
            // are surplus voters and none is up to date, wait for them to leave first: the planner
            // would try to restart them, which does not change their volumes.
            let has_successor = voters().any(|node| !node.outdated && !needs_move(node));
            if voters().count() == 1 || has_successor {
                nodes
                    .iter_mut()
                    .for_each(|node| node.outdated |= needs_move(node));
            }
            return;
        }

        let count = |witness: bool| voters().filter(|node| node.witness == witness).count();
        if (count(false), count(true)) != plan.shape() {
            return;
        }

        let voters_on = |machine: &String| {
            let there = voters().filter(|node| objects[&node.id].machine() == Some(machine));
            there.count()
        };
        let fewest = eligible.iter().map(voters_on).min();
        let is_crowded = |node: &NodeStatus| {
            let here = objects[&node.id].machine().map_or(0, voters_on);
            fewest.is_some_and(|fewest| here >= fewest + 2)
        };

        let has_successor = |id: u64| state.nodes.iter().any(|node| node.replaces == Some(id));
        let movers = voters().filter(|node| needs_move(node) || is_crowded(node));
        let is_primary = |id: u64| Some(id) == self.service.primary;
        let first = movers.min_by_key(|node| (!has_successor(node.id), is_primary(node.id)));
        let first = first.map(|node| node.id);
        nodes
            .iter_mut()
            .for_each(|node| node.crowded = Some(node.id) == first);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::state::testing::VOLUME_OF_1_GIB;

    fn objects(machine: &str, mut container: Value, claim: Option<Value>) -> NodeObjects {
        container["name"] = json!(CONTAINER);
        let sidecar = json!({ "name": "mesh", "state": { "running": {} } });
        let pod = json!({
            "spec": { "nodeName": machine, "containers": [] },
            "status": { "containerStatuses": [sidecar, container] },
        });
        NodeObjects {
            pod: Some(Arc::new(from_value(pod).unwrap())),
            claim: claim.map(|claim| Arc::new(from_value(claim).unwrap())),
            ..NodeObjects::default()
        }
    }

    #[test]
    fn a_volume_is_lost_only_on_evidence() {
        let bound = || Some(json!({ "status": { "phase": "Bound" } }));
        let deleted =
            || Some(json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } }));
        let running = || json!({ "running": { "startedAt": "2026-01-01T00:00:00Z" } });
        let exited = |code: i32| json!({ "terminated": { "exitCode": code } });
        let loss = |state: Value, last: Value, claim: Option<Value>| {
            let container = json!({ "state": state, "lastState": last });
            objects("m", container, claim).evident_loss(true)
        };
        let waiting = || json!({ "waiting": {} });

        assert_eq!(loss(waiting(), exited(137), bound()), None);
        assert_eq!(loss(waiting(), exited(66), bound()), Some(Loss::Empty));
        assert_eq!(loss(exited(65), json!({}), bound()), Some(Loss::Corrupt));
        assert_eq!(
            loss(running(), exited(66), bound()),
            None,
            "it was mounted again"
        );
        assert_eq!(
            loss(running(), json!({}), deleted()),
            None,
            "it still has the data"
        );
        assert_eq!(
            loss(waiting(), json!({}), deleted()),
            Some(Loss::ClaimDeleted)
        );

        assert_eq!(
            NodeObjects::default().evident_loss(true),
            Some(Loss::ClaimDeleted)
        );
        assert_eq!(
            NodeObjects::default().evident_loss(false),
            None,
            "it is new"
        );
    }

    #[test]
    fn a_node_without_its_disk_key_is_neither_lost_nor_timed() {
        let is_timed = |code: i32| {
            let mut state = State::default();
            state.bootstrap(Plan::Startup, &VOLUME_OF_1_GIB);
            let container = json!({ "state": { "terminated": { "exitCode": code } } });
            let objects = objects("m", container, Some(json!({})));
            assert_eq!(objects.evident_loss(true), None);

            let mut observed = Observed::default();
            observed.objects.insert(1, objects);
            let mut timers = Timers::default();
            observed.summarize(&state, &mut timers, Duration::ZERO);
            timers.down_since.contains_key(&1) || timers.unreachable_since.contains_key(&1)
        };

        assert!(is_timed(1));
        assert!(!is_timed(pontoon_disk_key::EXIT_CODE.into()));
    }

    #[test]
    fn a_standby_is_moved_only_if_a_machine_is_free_or_its_volume_must_change() {
        let moved = |machines: [&str; 3], eligible: &[&str], needs_move: bool| {
            let mut state = State::default();
            state.bootstrap(Plan::Premium, &VOLUME_OF_1_GIB);
            let mut observed = Observed::default();
            observed.service.primary = Some(1);
            for (id, machine) in (1..).zip(machines) {
                let objects = NodeObjects {
                    needs_move,
                    ..objects(machine, json!({}), None)
                };
                observed.objects.insert(id, objects);
                let node = NodeStatus {
                    id,
                    voter: true,
                    ..NodeStatus::default()
                };
                observed.service.nodes.push(node);
            }

            let eligible: Vec<String> = eligible.iter().map(ToString::to_string).collect();
            observed.mark_move(&state, Plan::Premium, &eligible);
            let crowded = observed.service.nodes.iter().filter(|node| node.crowded);
            crowded.map(|node| node.id).collect::<Vec<_>>()
        };

        assert_eq!(moved(["a", "b", "a"], &["a", "b", "c"], false), [3]);
        assert!(moved(["a", "b", "a"], &["a", "b"], false).is_empty());
        assert!(moved(["a", "b", "c"], &["a", "b", "c", "d"], false).is_empty());
        assert_eq!(moved(["a", "b", "c"], &[], true), [2]);
    }
}
