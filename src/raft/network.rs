//! Implements openraft's network: the requests that a node sends to its peers.
//!
//! Creating a client neither blocks nor connects, because RaftCore awaits it. Appends are pipelined
//! over one gRPC stream with a limited number of bytes in flight, and their replies arrive in
//! order.
//!
//! Invariant: the leader's lease is updated before a message is sent. Each append is timestamped
//! for it, each membership is passed to it, and a leadership transfer revokes it.

use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use pontoon_common::disk_space::Space;
use pontoon_proto::{Frame, peer_client::PeerClient};

use super::event_log::EventLog;
use super::follower_delay::FollowerDelay;
use super::lease::Lease;
use super::peer_service::{PROMISE, REMEMBERED, SPACE};
use super::peers::{Lane, Peers};
use super::round_trips::RoundTrips;
use super::snapshot_stream::{self, Progress, SnapshotDir};
use super::throttle::{CatchUp, Throttle};
use super::types::{Config, LogId, Member, NodeId, Vote};
use super::wire;
use crate::limits;

type Failure = RPCError<Config>;
type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type BoxStream<'a, T> = std::pin::Pin<Box<dyn Stream<Item = T> + Send + 'a>>;

/// A follower that has not answered an append for this long is given up, and the stream begun anew.
/// Far above what a slow disk takes: beginning anew sends everything in flight once more. A dead
/// connection is noticed sooner, by HTTP/2's own pings.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a silent stream is looked at.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Retries after "unreachable", milliseconds; the last repeats. Short: a peer that restarts is
/// replicated to at once, and a refused connection costs nothing.
const BACKOFF_MS: [u64; 5] = [10, 20, 40, 80, 100];
/// The pause after a stream that could not be begun. Raft's own pauses come where it is asked for the next request, and a peer
/// that refuses the connection never asks: it would be tried as fast as a processor goes, for as long as it is down.
const STREAM_RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long a commit may wait for entries to take it along: as long as a turn gathers at most (`group_commit.rs`), and a
/// timer's millisecond. A standby applies it, and tells its subscribers, that much later.
const COMMIT_WAIT: Duration = Duration::from_millis(4);
/// Entries that follow others within this time are a load; a commit without one is told at once. Large batches take some
/// milliseconds each.
const BUSY_ENTRY_GAP: Duration = Duration::from_millis(10);

struct Shared {
    own: NodeId,
    /// A witness has no data to send.
    witness: bool,
    peers: Arc<Peers>,
    lease: Arc<Lease>,
    snapshots: Mutex<HashMap<NodeId, Arc<Progress>>>,
    /// What followers last said of their disks.
    spaces: Mutex<HashMap<NodeId, Space>>,
    /// For how long they last said that they elect nobody else, milliseconds.
    promises: Mutex<HashMap<NodeId, u64>>,
    round_trips: RoundTrips,
    follower_delay: Arc<FollowerDelay>,
    events: EventLog,
}

/// Makes the clients. Cheap to clone; the clones share connections.
#[derive(Clone)]
pub struct Factory(Arc<Shared>);

impl Factory {
    /// For node `own`; acknowledgements of its followers are told to `lease`. A witness sends no snapshot.
    pub fn new(own: NodeId, witness: bool, peers: Arc<Peers>, lease: Arc<Lease>) -> Self {
        Self(Arc::new(Shared {
            own,
            witness,
            peers,
            lease,
            snapshots: Mutex::default(),
            spaces: Mutex::default(),
            promises: Mutex::default(),
            round_trips: RoundTrips::default(),
            follower_delay: Arc::default(),
            events: EventLog::default(),
        }))
    }

    /// The log of this member's state changes.
    pub(crate) fn events(&self) -> &EventLog {
        &self.0.events
    }

    pub(crate) fn round_trips(&self) -> &RoundTrips {
        &self.0.round_trips
    }

    pub(crate) fn follower_delay(&self) -> &Arc<FollowerDelay> {
        &self.0.follower_delay
    }

    /// What a follower last said of its disk.
    pub fn space_of(&self, follower: NodeId) -> Space {
        let spaces = self.0.spaces.lock();
        spaces.get(&follower).copied().unwrap_or(Space::Ok)
    }

    /// The snapshots that are being sent, by target.
    pub fn snapshots(&self) -> HashMap<NodeId, Arc<Progress>> {
        self.0.snapshots.lock().clone()
    }

    /// Whether a node is taking a snapshot at this moment. While it installs that, it answers nothing else.
    pub fn takes_snapshot(&self, node: NodeId) -> bool {
        let snapshots = self.0.snapshots.lock();
        snapshots.get(&node).is_some_and(|sent| sent.is_taken())
    }

    /// Asks the leader for an index: a read that waits until it is applied here is linearizable.
    pub async fn read_index(
        &self,
        leader: NodeId,
        node: &Member,
        time: Duration,
    ) -> Result<LogId, Status> {
        let mut client = self.client(leader, node, Lane::Heartbeat);
        let frame = Frame {
            body: wire::encode_read_index(),
        };
        let reply = within(time, client.grpc.read_index(frame)).await?;
        wire::decode_read_index_reply(reply.into_inner().body).map_err(unreadable)
    }

    fn client(&self, target: NodeId, node: &Member, lane: Lane) -> Client {
        let grpc = self.0.peers.client(target, &node.peer_addr, lane);
        Client {
            shared: self.0.clone(),
            target,
            data: node.data,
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

/// Sends to one node on one lane.
pub struct Client {
    shared: Arc<Shared>,
    target: NodeId,
    /// False: the target is a witness, and a marker is all that it gets of a snapshot.
    data: bool,
    lane: Lane,
    grpc: PeerClient<Channel>,
}

impl Client {
    /// Counts a heartbeat's or a vote request's outcome toward the target's reachability.
    fn record<T>(&self, reply: &Result<T, Status>) {
        let events = &self.shared.events;
        events.request_finished(self.target, reply.as_ref().err());
    }

    fn failure(&self, action: RPCTypes, status: &Status, time: Duration) -> Failure {
        failure(self.shared.own, self.target, action, status, time)
    }
}

/// Everything but a timeout is "unreachable", which is retried after a short pause. A peer that
/// refuses (another version, a certificate) would otherwise be asked without pause.
fn failure(
    own: NodeId,
    target: NodeId,
    action: RPCTypes,
    status: &Status,
    timeout: Duration,
) -> Failure {
    match status.code() {
        Code::DeadlineExceeded => Timeout {
            action,
            id: own,
            target,
            timeout,
        }
        .into(),
        _ => Unreachable::from_string(format!("node {target}: {}", status.message())).into(),
    }
}

fn unreadable(error: wire::Error) -> Status {
    Status::internal(format!("invalid reply: {error}"))
}

async fn within<T>(
    time: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(time, call).await {
        Ok(answer) => answer,
        Err(_) => Err(Status::deadline_exceeded("request timed out")),
    }
}

impl RaftNetworkV2<Config> for Client {
    type SnapshotData = SnapshotDir;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Config>, Failure> {
        let time = option.soft_ttl();
        self.shared.note_memberships(&rpc);
        let term = rpc.vote.leader_id.term;
        let sent = self.shared.lease.stamp();
        let mut request = Request::new(Frame {
            body: wire::encode_append(&rpc),
        });
        // A heartbeat names the last entry that its receiver is known to have.
        if rpc.prev_log_id.is_some() || self.shared.lease.has_voter(self.target) {
            request.metadata_mut().insert(REMEMBERED, 1_u64.into());
        }
        let started = Instant::now();
        let reply = within(time, self.grpc.append_once(request)).await;
        let mut promise_ms = u64::MAX;
        if let Ok(reply) = &reply {
            self.shared
                .round_trips
                .record(self.target, started.elapsed());
            promise_ms = self.shared.promise_of(self.target, reply.metadata());
            let said = reply.metadata().get(SPACE).and_then(|v| v.to_str().ok());
            let space = said.and_then(|v| v.parse::<u8>().ok()).unwrap_or(0);
            self.shared.spaces.lock().insert(self.target, space.into());
        }
        self.record(&reply);
        let reply =
            reply.and_then(|r| wire::decode_append_reply(r.into_inner().body).map_err(unreadable));
        let reply = reply.map_err(|status| self.failure(RPCTypes::AppendEntries, &status, time))?;
        if matches!(
            reply,
            AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_)
        ) {
            let lease = &self.shared.lease;
            lease.acknowledged(self.target, term, sent, promise_ms);
        }
        Ok(reply)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Config>, Failure>>, Failure>>
    where
        S: Stream<Item = AppendEntriesRequest<Config>> + OptionalSend + Unpin + 'static,
    {
        // A heartbeat is one request: a stream would be set up and torn down for each.
        if self.lane == Lane::Heartbeat {
            return openraft::network::stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let session = Arc::new(Session {
                shared: self.shared.clone(),
                target: self.target,
                sent: Mutex::default(),
                room: Semaphore::new(ROOM),
            });
            let outgoing = outgoing(input, session.clone());
            let read = Read(session);
            match within(APPEND_TIMEOUT, self.grpc.append(outgoing)).await {
                Ok(answers) => {
                    let promise_ms = self.shared.promise_of(self.target, answers.metadata());
                    Ok(read.answers(answers.into_inner(), promise_ms))
                }
                Err(status) => {
                    tokio::time::sleep(STREAM_RETRY_DELAY).await;
                    Err(self.failure(RPCTypes::AppendEntries, &status, APPEND_TIMEOUT))
                }
            }
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, Failure> {
        let time = option.soft_ttl();
        let frame = Frame {
            body: wire::encode_vote(&rpc),
        };
        let term = rpc.vote.leader_id.term;
        self.shared
            .events
            .vote_requested(term, rpc.leadership_transfer);
        let reply = within(time, self.grpc.vote(frame)).await;
        self.record(&reply);
        let reply =
            reply.and_then(|r| wire::decode_vote_reply(r.into_inner().body).map_err(unreadable));
        reply.map_err(|status| self.failure(RPCTypes::Vote, &status, time))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, Failure> {
        let time = option.soft_ttl();
        let frame = Frame {
            body: wire::encode_vote(&rpc),
        };
        self.shared.events.pre_vote_requested();
        let reply = within(time, self.grpc.pre_vote(frame)).await;
        self.record(&reply);
        let reply =
            reply.and_then(|r| wire::decode_vote_reply(r.into_inner().body).map_err(unreadable));
        reply.map_err(|status| self.failure(RPCTypes::Vote, &status, time))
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

        // Raft retries for as long as the target is down, and each attempt would verify all files.
        let probe = self.grpc.extent(pontoon_proto::ExtentRequest::default());
        if let Err(status) = within(APPEND_TIMEOUT, probe).await {
            let failure = self.failure(RPCTypes::InstallSnapshot, &status, APPEND_TIMEOUT);
            return Err(failure.into());
        }

        let progress = Arc::new(Progress::default());
        self.shared
            .snapshots
            .lock()
            .insert(self.target, progress.clone());
        let _entry = Entry {
            shared: &self.shared,
            target: self.target,
        };

        let header = wire::encode_snapshot_header(&vote, &snapshot.meta);
        let (out, parts) = tokio::sync::mpsc::channel(limits::SNAPSHOT_QUEUE);
        let dir = snapshot.snapshot;
        let data = self.data;
        let taken = progress.clone();
        let begin = move || {
            if data {
                snapshot_stream::Sender::of(dir, header, progress)
            } else {
                Ok(snapshot_stream::Sender::marker(dir, header))
            }
        };
        let load = self.shared.peers.load().clone();
        let pace = move |_| Throttle::of_snapshot(load);
        // It ends when `parts` is dropped, which is when this future is.
        let reading = self
            .shared
            .peers
            .bulk()
            .spawn(snapshot_stream::send(begin, pace, out));
        // They are asked for once there is a connection.
        let parts =
            tokio_stream::wrappers::ReceiverStream::new(parts).inspect(move |_| taken.take());
        // No time limit: a transfer takes as long as it takes, and a dead connection is noticed by
        // HTTP/2's pings.
        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            reply = self.grpc.install_snapshot(parts) => reply,
        };
        let time = option.soft_ttl();
        let reply = reply
            .and_then(|r| wire::decode_snapshot_reply(r.into_inner().body).map_err(unreadable));
        match reply {
            Ok(reply) => Ok(reply),
            Err(status) => {
                // A snapshot that cannot be read here ends the stream early, and the peer's answer
                // says only that.
                if let Ok(Err(error)) = reading.await
                    && !matches!(error, snapshot_stream::Error::Ended)
                {
                    tracing::error!(target_node = self.target, %error, "cannot read the snapshot");
                    return Err(Unreachable::from_string(error).into());
                }
                Err(self
                    .failure(RPCTypes::InstallSnapshot, &status, time)
                    .into())
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, Failure> {
        self.shared.lease.revoke();
        let time = option.soft_ttl();
        let frame = Frame {
            body: wire::encode_transfer(&req),
        };
        let reply = within(time, self.grpc.transfer_leader(frame)).await;
        let reply = reply
            .and_then(|r| wire::decode_transfer_reply(r.into_inner().body).map_err(unreadable));
        reply.map_err(|status| self.failure(RPCTypes::Vote, &status, time))
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF_MS[BACKOFF_MS.len() - 1];
        let pauses = BACKOFF_MS.into_iter().chain(std::iter::repeat(last));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

/// Removes a transfer from the list when it ends, however it ends.
struct Entry<'a> {
    shared: &'a Shared,
    target: NodeId,
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.shared.snapshots.lock().remove(&self.target);
    }
}

impl Shared {
    /// For how long a follower elects nobody else, milliseconds, as it says beside its answers. An earlier build does not say: it
    /// is taken to have the timeouts that it should have.
    fn promise_of(&self, follower: NodeId, said: &MetadataMap) -> u64 {
        let said = said.get(PROMISE).and_then(|v| v.to_str().ok());
        let Some(theirs_ms) = said.and_then(|v| v.parse::<u64>().ok()) else {
            return u64::MAX;
        };
        let own_ms = self.lease.promise_ms();
        let before = self.promises.lock().insert(follower, theirs_ms);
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

    fn note_memberships(&self, request: &AppendEntriesRequest<Config>) {
        for entry in &request.entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.lease
                    .note_membership(request.vote.leader_id.term, entry.log_id, membership);
            }
        }
    }
}

/// Room in flight, in KiB. Each append takes at least `ROOM_LEAST`, which bounds their number too.
const ROOM: usize = limits::APPEND_INFLIGHT_BYTES / 1024;
const ROOM_LEAST: usize = ROOM / limits::APPEND_INFLIGHT;

/// One stream of appends to one follower.
struct Session {
    shared: Arc<Shared>,
    target: NodeId,
    /// What has not been answered, in order.
    sent: Mutex<VecDeque<Sent>>,
    room: Semaphore,
}

struct Sent {
    term: u64,
    stamp: u64,
    at: Instant,
    room: usize,
    /// The index of its last entry, which the follower syncs before it answers.
    last_index: Option<u64>,
}

/// Ends the requests once nobody reads their answers any more. One that waits for room would wait for ever, and [`Merged`] may have
/// asked Raft for the next already: Raft then holds what it needs to begin another stream.
struct Read(Arc<Session>);

impl Read {
    /// Of a follower that elects nobody else for `promise_ms` after each request.
    fn answers(
        self,
        answers: Streaming<Frame>,
        promise_ms: u64,
    ) -> BoxStream<'static, Result<StreamAppendResult<Config>, Failure>> {
        let begun = Some((answers, self));
        Box::pin(stream::unfold(begun, move |state| async move {
            let (mut answers, read) = state?;
            let answer = read.0.next(&mut answers, promise_ms).await?;
            let more = matches!(answer, Ok(Ok(_)));
            Some((answer, more.then_some((answers, read))))
        }))
    }
}

impl Drop for Read {
    fn drop(&mut self) {
        self.0.room.close();
    }
}

/// The requests as frames, cut to size, each as soon as there is room; small ones at a pace for a follower that has time to catch up.
fn outgoing<S>(input: S, session: Arc<Session>) -> impl Stream<Item = Frame> + Send + 'static
where
    S: Stream<Item = AppendEntriesRequest<Config>> + Send + Unpin + 'static,
{
    let paced = (CatchUp::default(), None::<Throttle>, false);
    stream::unfold(
        (Merged::new(input), VecDeque::new(), paced, session),
        |(mut input, mut parts, (mut catch_up, mut throttle, mut has_time), session)| async move {
            if parts.is_empty() {
                if input.is_caught_up {
                    // Raft puts the entries that are proposed meanwhile into one request.
                    session.shared.follower_delay.hold(session.target).await;
                }
                let request = input.next().await?;
                let ends = request.entries.last().zip(request.leader_commit);
                has_time = ends.is_some_and(|(last, committed)| {
                    catch_up.has_time(last.log_id.index, committed.index)
                });
                throttle.take_if(|_| !catch_up.is_behind());
                let len = if has_time {
                    limits::CATCH_UP_LEN
                } else {
                    limits::APPEND_LEN
                };
                parts = split(request, len);
            }
            let part = parts.pop_front()?;
            if has_time {
                let load = session.shared.peers.load();
                let throttle = throttle.get_or_insert_with(|| Throttle::of_catch_up(load.clone()));
                let len = part.entries.iter().map(wire::entry_len).sum();
                let pause = throttle.pause(len, Instant::now());
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
            }
            let body = session.take(&part).await?;
            Some((
                Frame { body },
                (input, parts, (catch_up, throttle, has_time), session),
            ))
        },
    )
}

/// Requests in order, without those that say only what is committed where the next entries are about to say it too.
///
/// Raft tells a follower of a commit at once. Clients that were answered by the same commit write again within
/// milliseconds, so under load every batch was two requests and two answers to each follower. An answer to entries
/// acknowledges all requests before them.
struct Merged<S> {
    /// Fused: it is asked again after its end.
    input: stream::Fuse<S>,
    /// When entries were last sent.
    entries_at: Option<Instant>,
    /// Whether they came close upon those before.
    busy: bool,
    /// The last request had entries, left out no committed one, and was small enough to grow.
    is_caught_up: bool,
}

impl<S: Stream<Item = AppendEntriesRequest<Config>> + Unpin> Merged<S> {
    fn new(input: S) -> Self {
        Self {
            input: input.fuse(),
            entries_at: None,
            busy: false,
            is_caught_up: false,
        }
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<Config>> {
        let mut request = self.input.next().await?;
        if request.entries.is_empty() && self.busy {
            let until = Instant::now() + COMMIT_WAIT;
            while request.entries.is_empty()
                && let Ok(Some(next)) = tokio::time::timeout_at(until, self.input.next()).await
            {
                request = next;
            }
        }
        if !request.entries.is_empty() {
            let now = Instant::now();
            let before = self.entries_at.replace(now);
            self.busy = before.is_some_and(|before| now - before < BUSY_ENTRY_GAP);
        }

        let last = request.entries.last().map(|entry| entry.log_id);
        let len: usize = request.entries.iter().map(wire::entry_len).sum();
        self.is_caught_up =
            last.is_some() && last >= request.leader_commit && len < limits::APPEND_LEN;
        Some(request)
    }
}

/// Cuts a request into requests of about `most` bytes. Raft counts acknowledgements by log id,
/// so more answers than requests are in order.
fn split(
    request: AppendEntriesRequest<Config>,
    most: usize,
) -> VecDeque<AppendEntriesRequest<Config>> {
    let total: usize = request.entries.iter().map(wire::entry_len).sum();
    if total <= most || request.entries.len() < 2 {
        return VecDeque::from([request]);
    }
    let vote = request.vote;
    let leader_commit = request.leader_commit;
    let mut prev_log_id = request.prev_log_id;
    let mut parts = VecDeque::new();
    let mut entries = Vec::new();
    let mut len = 0;
    for entry in request.entries {
        let entry_len = wire::entry_len(&entry);
        if !entries.is_empty() && len + entry_len > most {
            let last = entries.last().map(|e: &super::types::Entry| e.log_id);
            let entries = std::mem::take(&mut entries);
            parts.push_back(AppendEntriesRequest {
                vote,
                prev_log_id,
                entries,
                leader_commit,
            });
            (prev_log_id, len) = (last, 0);
        }
        len += entry_len;
        entries.push(entry);
    }
    parts.push_back(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    });
    parts
}

impl Session {
    async fn take(&self, request: &AppendEntriesRequest<Config>) -> Option<Bytes> {
        self.shared.note_memberships(request);
        let body = wire::encode_append(request);
        let room = (body.len() / 1024).clamp(ROOM_LEAST, ROOM);
        self.room.acquire_many(room as u32).await.ok()?.forget();
        // After the wait: a stamp may be late only by what follows, never early by a queue.
        let stamp = self.shared.lease.stamp();
        let term = request.vote.leader_id.term;
        self.sent.lock().push_back(Sent {
            term,
            stamp,
            at: Instant::now(),
            room,
            last_index: request.entries.last().map(|entry| entry.log_id.index),
        });
        Some(body)
    }

    /// Notes the answer to the oldest request that has none.
    fn answered(&self, answer: &StreamAppendResult<Config>, promise_ms: u64) {
        let Some(sent) = self.sent.lock().pop_front() else {
            return;
        };
        self.room.add_permits(sent.room);
        if answer.is_ok() {
            if let Some(index) = sent.last_index {
                self.shared.follower_delay.acknowledged(self.target, index);
                self.shared
                    .peers
                    .load()
                    .note_answer(sent.at, Instant::now());
            }
            let lease = &self.shared.lease;
            lease.acknowledged(self.target, sent.term, sent.stamp, promise_ms);
        }
    }

    fn stalled(&self) -> bool {
        self.sent
            .lock()
            .front()
            .is_some_and(|sent| sent.at.elapsed() > APPEND_TIMEOUT)
    }

    async fn next(
        &self,
        answers: &mut Streaming<Frame>,
        promise_ms: u64,
    ) -> Option<Result<StreamAppendResult<Config>, Failure>> {
        let status = loop {
            match tokio::time::timeout(STALL_POLL_INTERVAL, answers.message()).await {
                Err(_) if self.stalled() => {
                    break Status::deadline_exceeded("replication to the follower timed out");
                }
                Err(_) => {}
                Ok(Ok(Some(frame))) => match wire::decode_stream_reply(frame.body) {
                    Ok(answer) => {
                        self.answered(&answer, promise_ms);
                        return Some(Ok(answer));
                    }
                    Err(error) => break unreadable(error),
                },
                Ok(Ok(None)) if self.sent.lock().is_empty() => return None,
                Ok(Ok(None)) => break Status::unavailable("the follower closed the stream"),
                Ok(Err(status)) => break status,
            }
        };
        let own = self.shared.own;
        Some(Err(failure(
            own,
            self.target,
            RPCTypes::AppendEntries,
            &status,
            APPEND_TIMEOUT,
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, Payload};

    fn request(lens: &[usize]) -> AppendEntriesRequest<Config> {
        let id = |index| LogId::new_term_index(4, index);
        let entry = |(i, len): (usize, &usize)| Entry {
            log_id: id(10 + i as u64),
            payload: EntryPayload::Normal(Payload(vec![0; *len].into())),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(4, 1),
            prev_log_id: Some(id(9)),
            leader_commit: Some(id(8)),
            entries: lens.iter().enumerate().map(entry).collect(),
        }
    }

    #[test]
    fn large_requests_are_cut_and_stay_consecutive() {
        let half = limits::APPEND_LEN / 2;
        for (lens, parts) in [
            (vec![], 1),
            (vec![10], 1),
            (vec![10; 300], 1),
            (vec![half, half, half], 3),
            (vec![half - 100, half - 100, 10, half], 2),
            (vec![limits::ENTRY_LEN_MAX], 1),
            (vec![limits::ENTRY_LEN_MAX, 1, 1], 2),
        ] {
            let whole = request(&lens);
            let cut = split(whole.clone(), limits::APPEND_LEN);
            assert_eq!(cut.len(), parts, "{lens:?}");
            let mut prev = whole.prev_log_id;
            let mut count = 0;
            for part in cut {
                assert_eq!(part.prev_log_id, prev);
                assert_eq!(
                    (part.vote, part.leader_commit),
                    (whole.vote, whole.leader_commit)
                );
                count += part.entries.len();
                prev = part.entries.last().map(|e| e.log_id).or(prev);
                assert!(wire::encode_append(&part).len() <= limits::PEER_MESSAGE_LEN_MAX);
            }
            assert_eq!(count, lens.len());
        }
    }

    #[tokio::test]
    async fn under_load_a_commit_waits_for_the_next_entries() {
        for (busy, lens, sent) in [
            (false, vec![vec![], vec![1]], vec![0, 1]),
            (true, vec![vec![], vec![1]], vec![1]),
            (true, vec![vec![], vec![], vec![1, 1], vec![]], vec![2, 0]),
            (true, vec![vec![1], vec![]], vec![1, 0]),
            // With nothing to come it is told all the same.
            (true, vec![vec![]], vec![0]),
        ] {
            let requests: Vec<_> = lens.iter().map(|lens| request(lens)).collect();
            let mut merged = Merged::new(stream::iter(requests).chain(stream::pending()));
            merged.busy = busy;
            for count in sent {
                assert_eq!(merged.next().await.unwrap().entries.len(), count);
            }
        }
        let mut ending = Merged::new(stream::iter([request(&[])]));
        ending.busy = true;
        assert!(ending.next().await.is_some() && ending.next().await.is_none());
    }
}
