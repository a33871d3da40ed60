//! The `Admin` gRPC service: node status, membership changes, switchover and backup streams. A
//! refusal names the condition that prevents the operation.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver as _;
use openraft::{ChangeMembers, RaftMetrics};
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use pontoon_common::disk_space::Space;
use pontoon_engine::Role;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::mutation::version;
use pontoon_proto::admin_server::Admin;
use pontoon_proto::{
    AddRequest, ArchivedTo, ChangeReply, DigestReply, DigestRequest, Empty, EntriesRequest,
    LogEntries, LogStatusReply, Member as MemberInfo, NodeRequest, Noted, PromoteRequest,
    ReplaceRequest, SnapshotChunk, SnapshotReply, StatusReply,
};

use super::backup_source;
use super::catch_up_deadline::CatchUpDeadline;
use super::group::{EngineStatus, Group};
use super::state_machine::role_name;
use super::types::{Config, Member, NodeId};
use super::witness;

/// How far a learner may lag and still be promoted, log entries, unless the operator says otherwise.
const LAG_MAX: u64 = 1000;
/// How long a voter may take to lead after it was told to.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a membership change that waits for its commit checks that there is still a majority.
const MAJORITY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The admin service of one member.
#[derive(Clone)]
pub struct Service(pub Arc<Group>);

fn refused(text: impl Into<String>) -> Status {
    Status::failed_precondition(text)
}

/// How many entries a member lacks; `None` where it has none yet: it may be getting a snapshot, and however few entries there
/// are, nothing would be committed until it has that.
fn lag(m: &RaftMetrics<Config>, id: NodeId) -> Option<u64> {
    let matched = m.replication.as_ref()?.get(&id)?.as_ref()?.index;
    Some(m.last_log_index.unwrap_or(0).saturating_sub(matched))
}

/// What is in the way of taking a voter out: without it the others would commit nothing, or nothing until one of them has caught up.
/// `answering`: those that do at this moment.
pub(super) fn needed(
    m: &RaftMetrics<Config>,
    id: NodeId,
    answering: &BTreeSet<NodeId>,
) -> Option<String> {
    let voters = m.membership_config.voter_ids();
    let others: Vec<NodeId> = voters.filter(|other| *other != id).collect();
    let is_near = |other: NodeId| other == m.id || lag(m, other).is_some_and(|lag| lag <= LAG_MAX);
    let ready = others.iter().copied();
    let ready = ready
        .filter(|other| answering.contains(other) && is_near(*other))
        .count();
    (ready <= others.len() / 2).then(|| {
        format!(
            "cannot remove node {id}: only {ready} of the other {} voters are reachable and \
             caught up, which is not a majority",
            others.len()
        )
    })
}

impl Service {
    async fn status_now(&self) -> StatusReply {
        let g = &self.0;
        let now = g.engine.locked_soon().await.map(|core| EngineStatus {
            role: core.role,
            epoch: core.sequence.epoch,
            keys: core.ks.len() as u64,
            bytes: core.ks.bytes(),
            expired_before: core.expired_before,
            refuses_at: match core.settings.eviction.policy {
                Policy::NoEviction => core.settings.maxmemory,
                _ => 0,
            },
            vocabulary: core.ks.system.vocabulary(),
        });
        // A copy: with the watch held, a second look at it waits behind a waiting writer, for ever.
        let metrics = g.raft.metrics();
        let m = metrics.borrow_watched().clone();
        // While a script or a long command has the engine, the node lives and is what it was.
        let mut last = g.seen.lock();
        *last = now.unwrap_or(*last);
        let EngineStatus {
            role,
            epoch,
            keys,
            bytes,
            expired_before,
            refuses_at,
            vocabulary,
        } = *last;
        drop(last);
        let loading = role == Role::Loading && !g.is_witness();
        let membership = m.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let own_voter = voters.contains(&g.id);
        let members = membership
            .nodes()
            .map(|(id, node)| {
                let replicated = m
                    .replication
                    .as_ref()
                    .and_then(|r| r.get(id))
                    .and_then(Option::as_ref);
                let matched = if *id == g.id {
                    m.last_log_index
                } else {
                    replicated.map(|l| l.index)
                };
                let leader = m.current_leader == Some(*id);
                let role = if !node.data {
                    "witness"
                } else if leader {
                    "primary"
                } else if voters.contains(id) {
                    "standby"
                } else {
                    "learner"
                };
                MemberInfo {
                    id: *id,
                    peer_addr: node.peer_addr.clone(),
                    client_addr: node.client_addr.clone(),
                    announced: node.announced.clone(),
                    role: role.into(),
                    voter: voters.contains(id),
                    matched: matched.unwrap_or(0),
                    reachable: m.replication.is_none() || g.reachable(*id),
                }
            })
            .collect();
        // While a witness has the only second copy, the lost data node is to be replaced.
        let second_copy_at_witness = m.replication.is_some()
            && membership.nodes().any(|(_, n)| !n.data)
            && !membership
                .nodes()
                .any(|(id, n)| n.data && *id != g.id && voters.contains(id) && g.reachable(*id));
        let state = match &m.running_state {
            Ok(()) if loading => "loading".to_string(),
            Ok(()) if g.gate.is_shut() => "empty log: waits to be admitted".to_string(),
            Ok(()) if g.log.space() == Space::Full => "disk full".to_string(),
            Ok(()) if g.log.space() == Space::Low => "disk low".to_string(),
            Ok(()) if g.is_witness() && g.log_over_cap() => "alarm: log at its cap".to_string(),
            Ok(()) if second_copy_at_witness => "alarm: no standby".to_string(),
            Ok(()) => "running".to_string(),
            Err(e) => format!("stopped: {e}"),
        };
        let stats = g.log.stats();
        StatusReply {
            id: g.id,
            cluster_id: g.cluster_id.clone(),
            role: if g.is_witness() {
                "witness"
            } else {
                role_name(role, own_voter)
            }
            .into(),
            term: m.current_term,
            leader: m.current_leader.unwrap_or(0),
            last_log: m.last_log_index.unwrap_or(0),
            committed: m.cluster_committed.as_ref().map_or(0, |id| id.index),
            applied: m.last_applied.as_ref().map_or(0, |id| id.index),
            purged: m.purged.as_ref().map_or(0, |id| id.index),
            durable: g.store.durable().map_or(0, |p| p.index),
            snapshot: m.snapshot.as_ref().map_or(0, |id| id.index),
            members,
            serving: matches!(role, Role::Leading { .. }),
            epoch,
            log_bytes: stats.bytes,
            keys,
            used_memory: bytes,
            uptime_s: g.started.elapsed().as_secs(),
            version: env!("CARGO_PKG_VERSION").into(),
            expired_before,
            wall_ms: g.clock.wall_ms(),
            sync_worst_us: stats.sync_worst_us,
            refuses_at,
            vocabulary,
            vocabulary_known: version::known(),
            certificate_ends_s: g
                .certificate_ends_s
                .load(std::sync::atomic::Ordering::Relaxed),
            archive_due: g.archive.is_due(),
            log_at_cap: g.is_witness() && g.log_over_cap(),
            segment_due: g
                .archive
                .lacks(stats.complete, stats.purged.map_or(0, |id| id.index)),
            state,
        }
    }

    /// Membership is changed at the leader alone.
    fn leading(&self) -> Result<(), Status> {
        let metrics = self.0.raft.metrics();
        let leader = metrics.borrow_watched().current_leader;
        match leader {
            Some(id) if id == self.0.id => Ok(()),
            Some(id) => Err(refused(format!(
                "node {} is not the primary; send the request to node {id}",
                self.0.id
            ))),
            None => Err(refused(
                "the cluster has no primary; retry after the election",
            )),
        }
    }

    fn member(&self, id: NodeId) -> Option<(Member, bool)> {
        let metrics = self.0.raft.metrics();
        let m = metrics.borrow_watched();
        let membership = m.membership_config.membership();
        let voter = membership.voter_ids().any(|v| v == id);
        membership.get_node(&id).cloned().map(|node| (node, voter))
    }

    fn lag(&self, id: NodeId) -> Option<u64> {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        lag(&metrics, id)
    }

    /// Whether a member answers at this moment. To have been heard lately counts for seconds, and a change that needs the word of
    /// one that is gone since stops all writes, and cannot be taken back.
    async fn answers(&self, id: NodeId) -> bool {
        match self.member(id) {
            _ if id == self.0.id => true,
            Some((node, _)) => {
                let held = witness::extent(&self.0.peers, id, &node.peer_addr).await;
                held.is_some()
            }
            None => false,
        }
    }

    /// Waits for a new node to answer, so that a wrong address does not use up its id.
    async fn probe(&self, new: &AddRequest, timeout_ms: u64) -> Result<(), Status> {
        const TIMEOUT_MAX: Duration = Duration::from_secs(20);
        let timeout = match timeout_ms {
            0 => TIMEOUT_MAX,
            ms => TIMEOUT_MAX.min(Duration::from_millis(ms)),
        };

        // An id that is in use gets its own error from `add`.
        let started = Instant::now();
        while self.member(new.id).is_none()
            && witness::extent(&self.0.peers, new.id, &new.peer_addr)
                .await
                .is_none()
        {
            if started.elapsed() >= timeout {
                return Err(Status::deadline_exceeded(format!(
                    "the primary cannot reach node {} at {}; start that node or correct the \
                     address. Nothing was changed",
                    new.id, new.peer_addr
                )));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    async fn add(&self, r: &AddRequest) -> Result<u64, Status> {
        if r.id == 0 || r.peer_addr.is_empty() {
            return Err(Status::invalid_argument(
                "a node needs an id of 1 or more and a peer address (host:port)",
            ));
        }
        if self.member(r.id).is_some() {
            return Err(refused(format!(
                "node {} is already a member; a new node needs a new id",
                r.id
            )));
        }
        let node = Member {
            peer_addr: r.peer_addr.clone(),
            client_addr: r.client_addr.clone(),
            announced: r.announced.clone(),
            data: !r.witness,
        };
        let _joining = self.0.joining.lock().await;
        let held = witness::extent(&self.0.peers, r.id, &r.peer_addr).await;
        if held.is_some_and(|held| held.witness != r.witness) {
            return Err(refused(format!(
                "node {} is configured for the other role; use --role witness for a witness and \
                 omit it for a data node",
                r.id
            )));
        }
        self.0.knows_enough(r.id, held).await.map_err(refused)?;
        let done = self
            .while_majority(self.0.raft.add_learner(r.id, node, false))
            .await?
            .map_err(|e| refused(e.to_string()))?;
        Ok(done.log_id.index)
    }

    /// Waits for a membership change, but releases the caller once the majority is gone: Raft would
    /// keep it waiting until the majority is back.
    async fn while_majority<T>(&self, change: impl Future<Output = T>) -> Result<T, Status> {
        let mut change = std::pin::pin!(change);
        loop {
            if let Ok(done) = tokio::time::timeout(MAJORITY_CHECK_INTERVAL, &mut change).await {
                return Ok(done);
            }
            if !self.0.lease.is_own() && self.0.is_refused() {
                return Err(Status::deadline_exceeded(
                    "the primary cannot reach a majority of the nodes; the change may still take \
                     effect when they are back, so check the cluster status then",
                ));
            }
        }
    }

    /// A task of its own: whoever asked may go away between the two steps of a change of voters.
    async fn change(&self, change: ChangeMembers<NodeId, Member>) -> Result<u64, Status> {
        let group = self.0.clone();
        let changing = tokio::spawn(async move {
            let done = group.raft.change_membership(change, false).await;
            if done.is_err() {
                // The second step may have been refused: nobody else would take it while this node leads.
                tokio::spawn(async move { group.finish_change().await });
            }
            done
        });
        let done = self
            .while_majority(changing)
            .await?
            .map_err(|e| Status::internal(e.to_string()))?
            .map_err(|e| refused(e.to_string()))?;
        Ok(done.log_id.index)
    }
}

fn done(log_index: u64, text: impl Into<String>) -> Result<Response<ChangeReply>, Status> {
    Ok(Response::new(ChangeReply {
        log_index,
        text: text.into(),
        ..ChangeReply::default()
    }))
}

#[tonic::async_trait]
impl Admin for Service {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<StatusReply, Status>> + Send>>;

    async fn status(&self, _: Request<Empty>) -> Result<Response<StatusReply>, Status> {
        Ok(Response::new(self.status_now().await))
    }

    async fn watch(&self, _: Request<Empty>) -> Result<Response<Self::WatchStream>, Status> {
        let service = self.clone();
        let (tx, rx) = tokio::sync::mpsc::channel(4);
        tokio::spawn(async move {
            let mut roles = service.0.roles();
            let mut shown = None;
            let mut sent = Instant::now();
            loop {
                let status = service.status_now().await;
                let key = (
                    status.role.clone(),
                    status.leader,
                    status.serving,
                    status.members.len(),
                    status.state.clone(),
                );
                if shown.as_ref() != Some(&key) || sent.elapsed() >= Duration::from_secs(1) {
                    shown = Some(key);
                    sent = Instant::now();
                    if tx.send(Ok(status)).await.is_err() {
                        return;
                    }
                }
                // The rest is looked at seldom: several watch each node, and each look takes the engine's lock.
                roles.changed(Duration::from_millis(100)).await;
            }
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(rx),
        )))
    }

    async fn add_learner(
        &self,
        request: Request<AddRequest>,
    ) -> Result<Response<ChangeReply>, Status> {
        self.leading()?;
        let r = request.into_inner();
        let index = self.add(&r).await?;
        done(
            index,
            format!(
                "node {} is a learner; promote it when it has caught up",
                r.id
            ),
        )
    }

    async fn promote(
        &self,
        request: Request<PromoteRequest>,
    ) -> Result<Response<ChangeReply>, Status> {
        self.leading()?;
        let r = request.into_inner();
        let Some((node, voter)) = self.member(r.id) else {
            return Err(refused(format!(
                "node {} is not a member; add it as a learner first",
                r.id
            )));
        };
        if voter {
            return Err(refused(format!("node {} is already a voter", r.id)));
        }
        let lag = self.lag(r.id);
        let max = if r.lag_max == 0 { LAG_MAX } else { r.lag_max };
        if lag.is_none_or(|lag| lag > max) {
            let lacks = lag.map_or("all".into(), |lag| lag.to_string());
            return Err(refused(format!(
                "node {} has not caught up: it is missing {lacks} entries, and the limit is {max}",
                r.id
            )));
        }
        if !self.answers(r.id).await {
            return Err(refused(format!("node {} is unreachable", r.id)));
        }
        let held = witness::extent(&self.0.peers, r.id, &node.peer_addr).await;
        self.0.knows_enough(r.id, held).await.map_err(refused)?;
        self.0.covered(0, r.id).await.map_err(refused)?;
        let index = self
            .change(ChangeMembers::AddVoterIds(BTreeSet::from([r.id])))
            .await?;
        done(index, format!("node {} is a voter", r.id))
    }

    async fn remove(&self, request: Request<NodeRequest>) -> Result<Response<ChangeReply>, Status> {
        self.leading()?;
        let id = request.into_inner().id;
        let Some((_, voter)) = self.member(id) else {
            return Err(refused(format!("node {id} is not a member")));
        };
        if id == self.0.id {
            return Err(refused(format!(
                "node {id} is the primary; switch over to another node before removing it"
            )));
        }
        if voter {
            let others: Vec<NodeId> = self.0.raft.voter_ids().filter(|v| *v != id).collect();
            let mut answering = BTreeSet::new();
            for other in others {
                if self.answers(other).await {
                    answering.insert(other);
                }
            }
            let metrics = self.0.raft.metrics().borrow_watched().clone();
            if let Some(why) = needed(&metrics, id, &answering) {
                return Err(refused(why));
            }
            self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id])))
                .await?;
        }
        let index = match self.member(id) {
            Some(_) => {
                self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])))
                    .await?
            }
            None => 0,
        };
        self.0.peers.forget(id);
        done(index, format!("node {id} was removed; never reuse its id"))
    }

    async fn transfer(
        &self,
        request: Request<NodeRequest>,
    ) -> Result<Response<ChangeReply>, Status> {
        self.leading()?;
        let id = request.into_inner().id;
        match self.member(id) {
            None => return Err(refused(format!("node {id} is not a member"))),
            Some((_, false)) => {
                return Err(refused(format!(
                    "node {id} is a learner; promote it to a voter first"
                )));
            }
            Some((node, true)) if !node.data => {
                return Err(refused(format!(
                    "node {id} is a witness and cannot become the primary"
                )));
            }
            Some(_) if id == self.0.id => {
                return Err(refused(format!("node {id} is already the primary")));
            }
            Some(_) if !self.0.reachable(id) => {
                return Err(refused(format!("node {id} is unreachable")));
            }
            Some(_) => {}
        }
        // A task of its own: were it dropped with the caller's connection, sessions would go on before another node leads.
        let group = self.0.clone();
        let handed = tokio::spawn(async move { group.hand_over(id, SWITCHOVER_TIMEOUT).await });
        let leader = handed
            .await
            .map_err(|e| Status::internal(e.to_string()))?
            .map_err(|e| Status::deadline_exceeded(format!("{e}; check the cluster status")))?;
        Ok(Response::new(ChangeReply {
            text: format!("node {leader} is now the primary"),
            leader,
            ..ChangeReply::default()
        }))
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<ChangeReply>, Status> {
        self.leading()?;
        let r = request.into_inner();
        let Some(new) = r.node else {
            return Err(Status::invalid_argument(
                "the request does not name the new node",
            ));
        };
        let Some((old, voter)) = self.member(r.old_id) else {
            return Err(refused(format!("node {} is not a member", r.old_id)));
        };
        if old.data == new.witness {
            return Err(refused(
                "the roles differ: replace a witness with a witness (--role witness), and a data \
                 node with a data node",
            ));
        }
        if r.old_id == self.0.id {
            return Err(refused(format!(
                "node {} is the primary; switch over to another node before replacing it",
                r.old_id
            )));
        }
        // Asked again, it goes on with the learner that it had added.
        let learns = |(there, voter): &(Member, bool)| !voter && there.peer_addr == new.peer_addr;
        if self.member(new.id).filter(learns).is_none() {
            self.probe(&new, r.timeout_ms).await?;
            self.add(&new).await?;
        }

        let started = Instant::now();
        let mut deadline = match r.timeout_ms {
            0 => CatchUpDeadline::following_progress(self.0.snapshot_cost().await, started),
            ms => CatchUpDeadline::fixed(Duration::from_millis(ms), started),
        };
        while self.lag(new.id).is_none_or(|lag| lag > LAG_MAX) || !self.answers(new.id).await {
            let sent = self.0.factory.snapshots().get(&new.id).map(|p| p.bytes());
            deadline.observe(sent.unwrap_or(0), self.lag(new.id), Instant::now());
            if deadline.has_passed(Instant::now()) {
                return Err(Status::deadline_exceeded(format!(
                    "node {} was added as a learner but did not catch up within {} s; the old \
                     node is unchanged",
                    new.id,
                    started.elapsed().as_secs()
                )));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
            // Another leader alone knows how far it is.
            self.leading()?;
        }
        while voter && let Err(why) = self.0.covered(r.old_id, new.id).await {
            if deadline.has_passed(Instant::now()) {
                return Err(Status::deadline_exceeded(format!(
                    "{why}; the old node is unchanged"
                )));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
            self.leading()?;
        }
        if voter {
            let metrics = self.0.raft.metrics();
            let mut voters: BTreeSet<NodeId> = metrics
                .borrow_watched()
                .membership_config
                .voter_ids()
                .collect();
            voters.remove(&r.old_id);
            voters.insert(new.id);
            self.change(ChangeMembers::ReplaceAllVoters(voters)).await?;
        }
        let mut index = 0;
        if self.member(r.old_id).is_some() {
            index = self
                .change(ChangeMembers::RemoveNodes(BTreeSet::from([r.old_id])))
                .await?;
        }
        self.0.peers.forget(r.old_id);
        done(index, format!("node {} replaced node {}", new.id, r.old_id))
    }

    async fn digest(
        &self,
        request: Request<DigestRequest>,
    ) -> Result<Response<DigestReply>, Status> {
        if self.0.is_witness() {
            return Err(refused("this node is a witness and has no data"));
        }
        let r = request.into_inner();
        let limit = Duration::from_millis(if r.timeout_ms == 0 {
            10_000
        } else {
            r.timeout_ms
        });
        let deadline = Instant::now() + limit;
        loop {
            {
                let core = self.0.engine.locked().await;
                let (applied, digest) = core.committed_digest();
                // The very index that was asked for, where it is still known.
                let found = match core.digest_at(r.at).filter(|_| r.at > 0) {
                    Some(then) => Some((r.at, then)),
                    None => (applied >= r.at).then_some((applied, digest)),
                };
                if let Some((applied, digest)) = found {
                    let keys = core.ks.len() as u64;
                    return Ok(Response::new(DigestReply {
                        applied,
                        digest: format!("{digest:032x}"),
                        keys,
                    }));
                }
            }
            if Instant::now() >= deadline {
                return Err(Status::deadline_exceeded(format!(
                    "timed out waiting for this node to apply index {}",
                    r.at
                )));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn snapshot(&self, _: Request<Empty>) -> Result<Response<SnapshotReply>, Status> {
        let raft = &self.0.raft;
        let held = self.0.store.flush().await;
        if held.map_err(|e| Status::internal(e.to_string()))?.is_none() {
            return Err(refused("this node has no data yet"));
        }
        let before = raft
            .metrics()
            .borrow_watched()
            .snapshot
            .as_ref()
            .map_or(0, |id| id.index);
        raft.trigger()
            .snapshot()
            .await
            .map_err(|e| Status::internal(e.to_string()))?;
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let now = raft
                .metrics()
                .borrow_watched()
                .snapshot
                .as_ref()
                .map_or(0, |id| id.index);
            if now > before || Instant::now() >= deadline {
                let bytes = self.0.store.disk_bytes();
                return Ok(Response::new(SnapshotReply {
                    index: now,
                    bytes,
                    path: String::new(),
                }));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    type BaseStream = backup_source::Parts<SnapshotChunk>;

    async fn base(&self, _: Request<Empty>) -> Result<Response<Self::BaseStream>, Status> {
        Ok(Response::new(backup_source::base(&self.0).await?))
    }

    type EntriesStream = backup_source::Parts<LogEntries>;

    async fn entries(
        &self,
        request: Request<EntriesRequest>,
    ) -> Result<Response<Self::EntriesStream>, Status> {
        let from = request.into_inner().from;
        Ok(Response::new(backup_source::entries(&self.0, from).await?))
    }

    async fn archived(&self, request: Request<ArchivedTo>) -> Result<Response<Noted>, Status> {
        self.0.archived(request.into_inner()).await;
        Ok(Response::new(Noted {}))
    }

    async fn log_status(&self, _: Request<Empty>) -> Result<Response<LogStatusReply>, Status> {
        let log = &self.0.log;
        let s = log.stats();
        Ok(Response::new(LogStatusReply {
            first: log.first_index().unwrap_or(0),
            last: log.last().map_or(0, |id| id.index),
            purged: log.purged().map_or(0, |id| id.index),
            bytes: s.bytes,
            segments: s.segments as u64,
            syncs: s.syncs,
            sync_p50_us: s.sync_us.value_at_quantile(0.5),
            sync_p99_us: s.sync_us.value_at_quantile(0.99),
            durable_in_store: self.0.store.durable().map_or(0, |p| p.index),
            store_backlog_bytes: self.0.store.backlog() as u64,
        }))
    }
}

/// Members as a map, for bootstrap.
pub fn members(list: impl IntoIterator<Item = (NodeId, Member)>) -> BTreeMap<NodeId, Member> {
    list.into_iter().collect()
}
