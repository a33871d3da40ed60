//! Implements openraft's network: the requests that a node sends to its peers.
//!
//! Creating a client neither blocks nor connects, because RaftCore awaits it. Appends are pipelined
//! over one stream with a limited number of bytes in flight, and their replies arrive in order.
//!
//! Invariant: the leader's lease (`lease.rs`) is updated before a message is sent, never after.
//! Before an append is sent, its send time is recorded and any membership entry in it is passed to
//! the lease. Before a leadership transfer or a vote request is sent, the lease is revoked.

mod append_stream;
mod append_transport;

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use pontoon_common::background;
use pontoon_common::disk_space::Space;
use pontoon_proto::{Frame, peer_client::PeerClient};

use self::append_stream::{Session, request_frames};
use super::direct::VoteFilter;
use super::event_log::EventLog;
use super::follower_delay::FollowerDelay;
use super::lease::{Lease, Message};
use super::peer_service::{ASKED_PROMISE_KEY, DISK_SPACE_KEY, KNOWN_MEMBER_KEY, VOTE_TIMEOUT_KEY};
use super::peers::{Lane, Peers};
use super::round_trips::RoundTrips;
use super::snapshot_stream::{self, Progress, SnapshotDir};
use super::standby_progress::Tracker;
use super::throttle::Throttle;
use super::types::{Config, LogId, Member, NodeId, Vote};
use super::wire;
use crate::limits;

type RpcError = RPCError<Config>;
type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type BoxStream<'a, T> = std::pin::Pin<Box<dyn Stream<Item = T> + Send + 'a>>;

/// The stream is reopened if a follower has not answered an append for this long. The limit is far
/// above the latency of a slow disk, because reopening resends everything in flight.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays between attempts to reach a peer, in milliseconds; the last one repeats. They are
/// short, because a refused connection is cheap and a restarted peer should catch up at once.
const BACKOFF_MS: [u64; 5] = [10, 20, 40, 80, 100];
/// The delay after an append stream could not be opened. Raft applies its own backoff only when an
/// open stream polls it for a request, so without this delay it would retry in a busy loop.
const STREAM_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The minimum time between two append streams to a node that is receiving a snapshot.
const SNAPSHOT_STREAM_INTERVAL: Duration = Duration::from_millis(100);

struct Shared {
    node_id: NodeId,
    /// Whether this node is a witness, which has no data for snapshots.
    witness: bool,
    peers: Arc<Peers>,
    lease: Arc<Lease>,
    snapshots: Mutex<HashMap<NodeId, Arc<Progress>>>,
    /// The disk-space state that each follower last reported.
    spaces: Mutex<HashMap<NodeId, Space>>,
    /// Each follower's `election_timeout_max` in milliseconds, as last reported in
    /// [`VOTE_TIMEOUT_KEY`].
    timeouts: Mutex<HashMap<NodeId, u64>>,
    round_trips: RoundTrips,
    follower_delay: Arc<FollowerDelay>,
    standby_progress: Tracker,
    vote_filter: Arc<VoteFilter>,
    events: EventLog,
}

/// Creates the clients for Raft. It is cheap to clone, and clones share their connections.
#[derive(Clone)]
pub(crate) struct Factory(Arc<Shared>);

impl Factory {
    /// Creates the factory of node `node_id`. The followers' acknowledgements renew `lease`.
    pub(crate) fn new(
        node_id: NodeId,
        witness: bool,
        peers: Arc<Peers>,
        lease: Arc<Lease>,
    ) -> Self {
        Self(Arc::new(Shared {
            node_id,
            witness,
            peers,
            lease,
            snapshots: Mutex::default(),
            spaces: Mutex::default(),
            timeouts: Mutex::default(),
            round_trips: RoundTrips::default(),
            follower_delay: Arc::default(),
            standby_progress: Tracker::default(),
            vote_filter: Arc::default(),
            events: EventLog::default(),
        }))
    }

    /// Returns the logger for this node's elections, leader changes and unreachable peers.
    pub(crate) fn events(&self) -> &EventLog {
        &self.0.events
    }

    pub(crate) fn round_trips(&self) -> &RoundTrips {
        &self.0.round_trips
    }

    pub(crate) fn follower_delay(&self) -> &Arc<FollowerDelay> {
        &self.0.follower_delay
    }

    pub(crate) fn standby_progress(&self) -> &Tracker {
        &self.0.standby_progress
    }

    pub(crate) fn vote_filter(&self) -> &Arc<VoteFilter> {
        &self.0.vote_filter
    }

    /// Returns the disk-space state that a follower last reported, or `Space::Ok` if it has
    /// reported none.
    pub(crate) fn space_of(&self, follower: NodeId) -> Space {
        let spaces = self.0.spaces.lock();
        spaces.get(&follower).copied().unwrap_or(Space::Ok)
    }

    /// Returns the progress of each snapshot that is being sent, keyed by the receiving node.
    pub(crate) fn snapshots(&self) -> HashMap<NodeId, Arc<Progress>> {
        self.0.snapshots.lock().clone()
    }

    /// Whether a node is receiving a snapshot. It answers no other request while it installs one.
    pub(crate) fn is_receiving_snapshot(&self, node: NodeId) -> bool {
        let snapshots = self.0.snapshots.lock();
        snapshots.get(&node).is_some_and(|sent| sent.has_started())
    }

    /// Asks the leader for a read index. A read on this node is linearizable once that index is
    /// applied here.
    pub(crate) async fn read_index(
        &self,
        leader: NodeId,
        node: &Member,
        timeout: Duration,
    ) -> Result<LogId, Status> {
        let mut client = self.client(leader, node, Lane::Heartbeat);
        let frame = Frame {
            body: wire::encode_read_index(),
        };
        let reply = with_timeout(timeout, client.grpc.read_index(frame)).await?;
        wire::decode_read_index_reply(reply.into_inner().body).map_err(invalid_reply)
    }

    /// Asks `voter` for a pre-vote, outside an election of Raft's own. This also opens the
    /// connection that the vote request uses.
    pub(crate) async fn pre_vote(
        &self,
        voter: NodeId,
        node: &Member,
        request: VoteRequest<Config>,
        timeout: Duration,
    ) -> Result<VoteResponse<Config>, RpcError> {
        let mut client = self.client(voter, node, Lane::Log);
        client.pre_vote(request, RPCOption::new(timeout)).await
    }

    fn client(&self, target: NodeId, node: &Member, lane: Lane) -> Client {
        let grpc = self.0.peers.client(target, &node.peer_addr, lane);
        Client {
            shared: self.0.clone(),
            target,
            addr: node.peer_addr.clone(),
            has_data: node.data,
            lane,
            grpc,
        }
    }
}

impl RaftNetworkFactory<Config> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, node, Lane::Snapshot)
    }
}

/// Sends Raft requests to one node, over the connection for one kind of traffic ([`Lane`]).
pub(crate) struct Client {
    shared: Arc<Shared>,
    target: NodeId,
    addr: String,
    /// False if the target is a witness, which receives only a snapshot's metadata.
    has_data: bool,
    lane: Lane,
    grpc: PeerClient<Channel>,
}

impl Client {
    /// Counts a heartbeat's or a vote request's outcome toward the target's reachability.
    fn record<T>(&self, reply: &Result<T, Status>) {
        let events = &self.shared.events;
        events.request_finished(self.target, reply.as_ref().err());
    }

    fn rpc_error(&self, action: RPCTypes, status: &Status, timeout: Duration) -> RpcError {
        rpc_error(self.shared.node_id, self.target, action, status, timeout)
    }
}

/// Converts a gRPC error for Raft. Everything but a timeout counts as unreachable, so that Raft
/// backs off even from a peer that rejects this node's version or certificate.
fn rpc_error(
    node_id: NodeId,
    target: NodeId,
    action: RPCTypes,
    status: &Status,
    timeout: Duration,
) -> RpcError {
    match status.code() {
        Code::DeadlineExceeded => Timeout {
            action,
            id: node_id,
            target,
            timeout,
        }
        .into(),
        _ => Unreachable::from_string(format!("node {target}: {}", status.message())).into(),
    }
}

fn invalid_reply(error: wire::Error) -> Status {
    Status::internal(format!("invalid reply: {error}"))
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(reply) => reply,
        Err(_) => Err(timed_out()),
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("request timed out")
}

impl RaftNetworkV2<Config> for Client {
    type SnapshotData = SnapshotDir;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendResult<Config>, RpcError> {
        let timeout = option.soft_ttl();
        self.shared.note_memberships(&rpc);
        let term = rpc.vote.leader_id.term;
        let sent = self.shared.lease.send_time();
        let mut request = Request::new(Frame {
            body: wire::encode_append(&rpc),
        });
        let asked_ms = self.shared.lease.needed_promise_ms();
        request
            .metadata_mut()
            .insert(ASKED_PROMISE_KEY, asked_ms.into());
        // Tell the receiver if it is a voter or is known to have entries (a heartbeat's
        // `prev_log_id`). If its log is empty, it then knows that it has lost its disk.
        if rpc.prev_log_id.is_some() || self.shared.lease.has_voter(self.target) {
            request
                .metadata_mut()
                .insert(KNOWN_MEMBER_KEY, 1_u64.into());
        }

        let started = Instant::now();
        let call = self.grpc.append_once(request);
        let reply = self
            .shared
            .heartbeat_reply(self.target, timeout, call)
            .await;
        let mut timeout_ms = u64::MAX;
        if let Ok(reply) = &reply {
            self.shared
                .round_trips
                .record(self.target, started.elapsed());
            timeout_ms = self.shared.timeout_of(self.target, reply.metadata());
            let reported = reply
                .metadata()
                .get(DISK_SPACE_KEY)
                .and_then(|v| v.to_str().ok());
            let space = reported.and_then(|v| v.parse::<u8>().ok()).unwrap_or(0);
            self.shared.spaces.lock().insert(self.target, space.into());
        }
        self.record(&reply);

        let reply = reply
            .and_then(|r| wire::decode_append_reply(r.into_inner().body).map_err(invalid_reply));
        let reply = reply.and_then(|reply| {
            let impossible =
                || Status::internal("invalid reply: a conflict before the first entry");
            let result = reply.into_result(&rpc).ok_or_else(impossible)?;
            self.shared.admit_reply(result)
        });
        let reply =
            reply.map_err(|status| self.rpc_error(RPCTypes::AppendEntries, &status, timeout))?;
        if reply.is_ok() {
            let lease = &self.shared.lease;
            let message = Message::Heartbeat { asked_ms };
            lease.acknowledged(self.target, term, message, sent, timeout_ms);
        }
        Ok(reply)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Config>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Config>> + OptionalSend + Unpin + 'static,
    {
        // A heartbeat is a single request, which is not worth opening a stream for.
        if self.lane == Lane::Heartbeat {
            return openraft::network::stream_append_sequential(self, input, option);
        }

        Box::pin(async move {
            // During a snapshot, Raft opens a stream for each commit, only to announce it.
            let is_sending_snapshot = self.shared.snapshots.lock().contains_key(&self.target);
            if is_sending_snapshot {
                tokio::time::sleep(SNAPSHOT_STREAM_INTERVAL).await;
            }

            let session = Arc::new(Session::new(self.shared.clone(), self.target));
            let requests = Box::pin(request_frames(input, session.clone()));
            let (body, reader) = append_transport::start(session, self.addr.clone(), requests);
            let mut request = Request::new(body);
            request
                .metadata_mut()
                .insert(ASKED_PROMISE_KEY, 0_u64.into());

            match with_timeout(APPEND_TIMEOUT, self.grpc.append(request)).await {
                Ok(response) => Ok(reader.replies(response)),
                Err(status) => {
                    tokio::time::sleep(STREAM_RETRY_DELAY).await;
                    Err(self.rpc_error(RPCTypes::AppendEntries, &status, APPEND_TIMEOUT))
                }
            }
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RpcError> {
        let timeout = option.soft_ttl();
        let frame = Frame {
            body: wire::encode_vote(&rpc),
        };
        let term = rpc.vote.leader_id.term;
        self.shared.lease.revoke_before(term);
        let is_transfer = rpc.leadership_transfer_from.is_some();
        self.shared.events.vote_requested(term, is_transfer);

        let reply = with_timeout(timeout, self.grpc.vote(frame)).await;
        self.record(&reply);
        let reply =
            reply.and_then(|r| wire::decode_vote_reply(r.into_inner().body).map_err(invalid_reply));
        reply.map_err(|status| self.rpc_error(RPCTypes::Vote, &status, timeout))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RpcError> {
        let timeout = option.soft_ttl();
        let frame = Frame {
            body: wire::encode_vote(&rpc),
        };
        self.shared.events.pre_vote_requested();
        let reply = with_timeout(timeout, self.grpc.pre_vote(frame)).await;
        self.record(&reply);
        let reply =
            reply.and_then(|r| wire::decode_vote_reply(r.into_inner().body).map_err(invalid_reply));
        reply.map_err(|status| self.rpc_error(RPCTypes::Vote, &status, timeout))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Config, SnapshotDir>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        if self.shared.witness {
            let why = "a witness cannot send a snapshot because it has no data";
            let error = std::io::Error::other(format!("node {}: {why}", self.target));
            tracing::error!(
                target_node = self.target,
                "{why}; the target must catch up from a data node"
            );
            return Err(Unreachable::from_string(error).into());
        }

        // Check first that the target is reachable. Raft retries for as long as it is down, and
        // each attempt would otherwise verify all files of the snapshot.
        let probe = self.grpc.extent(pontoon_proto::ExtentRequest::default());
        if let Err(status) = with_timeout(APPEND_TIMEOUT, probe).await {
            let rpc_error = self.rpc_error(RPCTypes::InstallSnapshot, &status, APPEND_TIMEOUT);
            return Err(rpc_error.into());
        }

        let progress = Arc::new(Progress::default());
        self.shared
            .snapshots
            .lock()
            .insert(self.target, progress.clone());
        let _transfer = TransferGuard {
            shared: &self.shared,
            target: self.target,
        };

        let header = wire::encode_snapshot_header(&vote, &snapshot.meta);
        let (out, parts) = tokio::sync::mpsc::channel(limits::SNAPSHOT_QUEUE);
        // The receiver verifies the files, so this node does that only to explain a failure.
        let owner = snapshot.snapshot;
        let dir = SnapshotDir::at(owner.path().into());
        let has_data = self.has_data;
        let taken = progress.clone();
        let open_sender = move || {
            if has_data {
                snapshot_stream::Sender::of(dir, header, progress)
            } else {
                Ok(snapshot_stream::Sender::marker(dir, header))
            }
        };
        let load = self.shared.peers.load().clone();
        let make_throttle = move |_| Throttle::for_snapshot(load);

        // The task stops when `parts` is dropped, which happens when this future is dropped.
        let reading =
            self.shared
                .peers
                .bulk()
                .spawn(snapshot_stream::send(open_sender, make_throttle, out));
        // Mark the transfer as started when gRPC takes the first chunk, which happens only once a
        // connection exists.
        let parts = tokio_stream::wrappers::ReceiverStream::new(parts)
            .inspect(move |_| taken.mark_started());

        // A transfer has no time limit. HTTP/2 pings detect a dead connection.
        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            reply = self.grpc.install_snapshot(parts) => reply,
        };

        let timeout = option.soft_ttl();
        let reply = reply
            .and_then(|r| wire::decode_snapshot_reply(r.into_inner().body).map_err(invalid_reply));
        match reply {
            Ok(reply) if reply.vote.leader_id.term > vote.leader_id.term => {
                let admitted = self.shared.admit_higher_vote(&reply.vote);
                admitted.map_err(|e| self.rpc_error(RPCTypes::InstallSnapshot, &e, timeout))?;
                Ok(reply)
            }
            Ok(reply) => Ok(reply),
            // A nearly full disk keeps only the newest snapshot, which the next attempt sends.
            Err(_) if has_data && !owner.path().exists() => {
                let why = "the snapshot was replaced while it was being sent";
                tracing::info!(target_node = self.target, "{why}");
                Err(Unreachable::from_string(why).into())
            }
            Err(status) => {
                // If reading the snapshot failed here, the peer reports only that the stream ended
                // early. Report the real cause.
                let read = reading.await.unwrap_or(Ok(()));
                let verify = move || if has_data { owner.verify() } else { Ok(()) };
                let verified = background::lower(verify).await.unwrap_or(Ok(()));
                if let Err(error) = verified.and(read)
                    && !matches!(error, snapshot_stream::Error::Ended)
                {
                    tracing::error!(target_node = self.target, %error, "cannot read the snapshot");
                    return Err(Unreachable::from_string(error).into());
                }
                Err(self
                    .rpc_error(RPCTypes::InstallSnapshot, &status, timeout)
                    .into())
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, RpcError> {
        self.shared.lease.revoke();
        let timeout = option.soft_ttl();
        let frame = Frame {
            body: wire::encode_transfer(&req),
        };
        let reply = with_timeout(timeout, self.grpc.transfer_leader(frame)).await;
        let reply = reply
            .and_then(|r| wire::decode_transfer_reply(r.into_inner().body).map_err(invalid_reply));
        reply.map_err(|status| self.rpc_error(RPCTypes::Vote, &status, timeout))
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF_MS[BACKOFF_MS.len() - 1];
        let pauses = BACKOFF_MS.into_iter().chain(std::iter::repeat(last));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

/// Removes a snapshot transfer from `Shared::snapshots` when dropped.
struct TransferGuard<'a> {
    shared: &'a Shared,
    target: NodeId,
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.shared.snapshots.lock().remove(&self.target);
    }
}

impl Shared {
    /// Waits for the reply to a heartbeat, for as long as it could still renew the lease. With only
    /// `timeout`, which is less than the heartbeat interval, a distant or busy follower would never
    /// renew the lease, however long that is. Each `timeout` that passes counts as a failed request.
    async fn heartbeat_reply<T>(
        &self,
        target: NodeId,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let deadline = Instant::now() + Duration::from_millis(self.lease.length_ms());
        let mut call = std::pin::pin!(call);
        loop {
            match tokio::time::timeout(timeout, &mut call).await {
                Ok(reply) => return reply,
                Err(_) if Instant::now() >= deadline => return Err(timed_out()),
                Err(_) => self.events.request_finished(target, Some(&timed_out())),
            }
        }
    }

    /// Returns the follower's maximum election timeout from the metadata of its reply, and warns if
    /// it differs from this node's. Older builds send none. They are assumed to use the same
    /// timeouts, and get `u64::MAX`.
    fn timeout_of(&self, follower: NodeId, metadata: &MetadataMap) -> u64 {
        let reported = metadata.get(VOTE_TIMEOUT_KEY).and_then(|v| v.to_str().ok());
        let Some(theirs_ms) = reported.and_then(|v| v.parse::<u64>().ok()) else {
            return u64::MAX;
        };

        let own_ms = self.lease.promise.timeout_ms();
        let before = self.timeouts.lock().insert(follower, theirs_ms);
        if theirs_ms != own_ms && before != Some(theirs_ms) {
            tracing::warn!(
                follower,
                theirs_ms,
                own_ms,
                "election_timeout_max_ms differs between members; use the same timeouts on all \
                 nodes"
            );
        }
        theirs_ms
    }

    /// Returns the reply to an append, unless Raft must not see it.
    fn admit_reply(&self, reply: AppendResult<Config>) -> Result<AppendResult<Config>, Status> {
        if let Err(AppendError::HigherVote(vote)) = &reply {
            self.admit_higher_vote(vote)?;
        }
        Ok(reply)
    }

    fn admit_higher_vote(&self, vote: &Vote) -> Result<(), Status> {
        if self.vote_filter.admit(vote.leader_id.term) {
            Ok(())
        } else {
            Err(Status::unavailable("the node is no longer a member"))
        }
    }

    fn note_memberships(&self, request: &AppendEntriesRequest<Config>) {
        for entry in &request.entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.lease
                    .note_membership(request.vote.leader_id.term, entry.log_id, membership);
            }
        }
    }
}
