//! The `Peer` gRPC service, which passes requests from other nodes to Raft.
//!
//! Invariants:
//!
//! - A message is processed only if its vote names the node whose certificate authenticated the
//!   connection.
//! - This node's lease is suspended while it answers a vote request, and revoked if it grants the
//!   vote.
//! - A node that has just restarted grants neither votes nor pre-votes, and a node with an empty
//!   log accepts nothing until it is admitted: see [`VoteGate`].

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::RaftStateMachine;
use openraft::{Raft, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::{Request, Response, Status, Streaming};

use pontoon_common::disk_space::{DiskSpace, Space};
use pontoon_common::{background, clock::Clock};
use pontoon_net::tls::Identity;
use pontoon_proto::{
    ArchivedTo, ExtentReply, ExtentRequest, Frame, Noted, SnapshotChunk, peer_server::Peer,
    snapshot_chunk::Part,
};
use pontoon_store::Backend;

use super::follower_delay::{FollowerDelay, READ_SUSPENSION};
use super::lease::Lease;
use super::listener::Caller;
use super::log_retention::Archive;
use super::snapshot_stream::{Error as SnapshotError, Progress, Receiver, SnapshotDir};
use super::types::{Config, LogId, NodeId, SnapshotMeta, Vote};
use super::wire;
use super::witness::Watchdog;

/// Beside the answer to a heartbeat: the [`Space`] of the follower's disk, as a number.
pub const SPACE: &str = "pontoon-space";
/// Beside the answers to a leader: for how many milliseconds this node elects nobody else.
pub const PROMISE: &str = "pontoon-promise";
/// Beside a heartbeat: its receiver votes, or its leader had a word of its log. Where that log is empty, it was lost.
pub const REMEMBERED: &str = "pontoon-remembered";

type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;
/// A snapshot as Raft takes it.
pub type Snapshot = openraft::alias::SnapshotOf<Config, SnapshotDir>;

/// What the service needs of Raft. An error is the reason why Raft stopped, or did not answer.
pub trait RaftHandle: Clone + Send + Sync + 'static {
    /// One AppendEntries.
    fn append(
        &self,
        request: AppendEntriesRequest<Config>,
    ) -> impl Future<Output = Result<AppendEntriesResponse<Config>, String>> + Send;
    /// Many, in order; ends after the first that is refused.
    fn stream_append(
        &self,
        input: BoxStream<AppendEntriesRequest<Config>>,
    ) -> BoxStream<Result<StreamAppendResult<Config>, String>>;
    /// RequestVote.
    fn vote(
        &self,
        request: VoteRequest<Config>,
    ) -> impl Future<Output = Result<VoteResponse<Config>, String>> + Send;
    /// PreVote.
    fn pre_vote(
        &self,
        request: VoteRequest<Config>,
    ) -> impl Future<Output = Result<VoteResponse<Config>, String>> + Send;
    /// The leader names its successor.
    fn transfer(
        &self,
        request: TransferLeaderRequest<Config>,
    ) -> impl Future<Output = Result<TransferLeaderResponse<Config>, String>> + Send;
    /// A complete snapshot. Answered once its data is loaded; votes and entries are, long before.
    fn install(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> impl Future<Output = Result<SnapshotResponse<Config>, String>> + Send;
    /// As leader: the log id that a linearizable read must have applied, leadership confirmed.
    fn read_index(&self) -> impl Future<Output = Result<LogId, String>> + Send;
}

impl<SM> RaftHandle for Raft<Config, SM>
where
    SM: RaftStateMachine<Config, SnapshotData = SnapshotDir>,
{
    async fn append(
        &self,
        request: AppendEntriesRequest<Config>,
    ) -> Result<AppendEntriesResponse<Config>, String> {
        self.append_entries(request)
            .await
            .map_err(|e| e.to_string())
    }

    fn stream_append(
        &self,
        input: BoxStream<AppendEntriesRequest<Config>>,
    ) -> BoxStream<Result<StreamAppendResult<Config>, String>> {
        Box::pin(Raft::stream_append(self, input).map(|r| r.map_err(|e| e.to_string())))
    }

    async fn vote(&self, request: VoteRequest<Config>) -> Result<VoteResponse<Config>, String> {
        Raft::vote(self, request).await.map_err(|e| e.to_string())
    }

    async fn pre_vote(&self, request: VoteRequest<Config>) -> Result<VoteResponse<Config>, String> {
        Raft::pre_vote(self, request)
            .await
            .map_err(|e| e.to_string())
    }

    async fn transfer(
        &self,
        request: TransferLeaderRequest<Config>,
    ) -> Result<TransferLeaderResponse<Config>, String> {
        self.handle_transfer_leader(request)
            .await
            .map_err(|e| e.to_string())
    }

    async fn install(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Config>, String> {
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: snapshot.meta.last_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };
        let answer = self.install_full_snapshot(vote, snapshot).await;
        let mut answer = answer.map_err(|e| e.to_string())?;
        // openraft before 0.10.2 acknowledges at once a snapshot that this node's committed entries
        // already cover, although they may not be on disk yet. The leader would count them as
        // durable here. The reply to a heartbeat does wait for the disk.
        if answer.vote == vote {
            match self.append(heartbeat).await? {
                AppendEntriesResponse::Success => {}
                AppendEntriesResponse::HigherVote(higher) => answer.vote = higher,
                other => return Err(format!("the log does not match the snapshot: {other}")),
            }
        }
        // The state machine gives one once its data is loaded. Whoever sent this one takes a node that has it for one that can lead.
        self.get_snapshot().await.map_err(|e| e.to_string())?;
        Ok(answer)
    }

    async fn read_index(&self) -> Result<LogId, String> {
        let (id, _) = self
            .get_read_log_id(ReadPolicy::ReadIndex)
            .await
            .map_err(|e| e.to_string())?;
        Ok(*id.log_id())
    }
}

/// Holds back votes after a restart.
///
/// Raft keeps in memory alone until when a voter promised not to elect another leader. A voter that
/// restarts has forgotten it, and a leader may still read under that promise. So it grants neither
/// votes nor pre-votes for one whole `election_timeout_max`, by which time any such promise has run
/// out; and whoever starts the node does not let it stand before [`VoteGate::remaining`] is zero. A
/// group of one voter, and a voter that starts for the first time, has promised nothing.
///
/// It is shut while the log is empty and nobody has said that this node is new (`admission.rs`): then entries are refused too.
#[derive(Clone)]
pub struct VoteGate {
    clock: Clock,
    opens_at: Arc<AtomicU64>,
    opened: Arc<Notify>,
    /// Who knows that this node's log was not empty; 0: nobody said so.
    remembered_by: Arc<AtomicU64>,
}

impl VoteGate {
    /// A gate that is open.
    pub fn open(clock: Clock) -> Self {
        Self {
            clock,
            opens_at: Arc::default(),
            opened: Arc::default(),
            remembered_by: Arc::default(),
        }
    }

    /// A gate that opens `time` from now.
    pub fn closed_for(clock: Clock, time: Duration) -> Self {
        // One more for the part of a millisecond that has gone by.
        let opens_at = clock.boottime_ms() + time.as_millis() as u64 + 1;
        Self {
            clock,
            opens_at: Arc::new(opens_at.into()),
            opened: Arc::default(),
            remembered_by: Arc::default(),
        }
    }

    /// A gate that waits for [`VoteGate::open_now`].
    pub fn shut(clock: Clock) -> Self {
        Self {
            clock,
            opens_at: Arc::new(u64::MAX.into()),
            opened: Arc::default(),
            remembered_by: Arc::default(),
        }
    }

    /// How long it stays closed; zero: it is open.
    pub fn remaining(&self) -> Duration {
        let opens_at = self.opens_at.load(Ordering::Relaxed);
        Duration::from_millis(opens_at.saturating_sub(self.clock.boottime_ms()))
    }

    /// Whether it waits for [`VoteGate::open_now`].
    pub fn is_shut(&self) -> bool {
        self.opens_at.load(Ordering::Relaxed) == u64::MAX
    }

    /// Who knows that this node's log was not empty, by a vote or a heartbeat that it sent.
    pub fn remembered_by(&self) -> Option<NodeId> {
        Some(self.remembered_by.load(Ordering::Relaxed)).filter(|id| *id != 0)
    }

    /// Notes that `node` knows so.
    pub fn note_remembered_by(&self, node: NodeId) {
        self.remembered_by.store(node, Ordering::Relaxed);
    }

    /// Opens what was shut. The caller knows that nothing was promised.
    pub fn open_now(&self) {
        self.opens_at.store(0, Ordering::Relaxed);
        self.opened.notify_waiters();
    }

    /// Waits until it is open.
    pub async fn opened(&self) {
        loop {
            let opened = self.opened.notified();
            if !self.is_shut() {
                break;
            }
            opened.await;
        }
        tokio::time::sleep(self.remaining()).await;
    }

    fn admitted(&self) -> Result<(), Status> {
        if self.is_shut() {
            Err(Status::unavailable(
                "this node has an empty log and has not been admitted yet",
            ))
        } else {
            Ok(())
        }
    }

    fn check(&self, candidate: NodeId) -> Result<(), Status> {
        // Voters alone are asked, and who became one had something on its disk (`admission.rs`).
        self.note_remembered_by(candidate);
        self.admitted()?;
        match self.remaining() {
            Duration::ZERO => Ok(()),
            left => Err(Status::unavailable(format!(
                "this node restarted and cannot vote for another {} ms",
                left.as_millis()
            ))),
        }
    }
}

/// The service of one node.
pub struct Service<R> {
    raft: R,
    lease: Arc<Lease>,
    gate: VoteGate,
    /// Where snapshots are received; on the file system of the store, which renames them.
    incoming: PathBuf,
    /// One snapshot at a time.
    receiving: Arc<tokio::sync::Mutex<()>>,
    received: AtomicU64,
    progress: Arc<Mutex<Option<Arc<Progress>>>>,
    disk: Arc<DiskSpace>,
    witness: Option<Arc<Watchdog>>,
    extent: Arc<dyn Fn(NodeId, ExtentRequest) -> ExtentReply + Send + Sync>,
    archive: Option<Arc<Archive>>,
    store: Option<Arc<dyn Backend>>,
    pub(crate) follower_delay: Arc<FollowerDelay>,
}

impl<R: RaftHandle> Service<R> {
    /// `incoming` is made, and emptied of what a crash left.
    pub fn new(
        raft: R,
        lease: Arc<Lease>,
        gate: VoteGate,
        incoming: PathBuf,
    ) -> Result<Self, SnapshotError> {
        super::snapshot_stream::clear(&incoming)?;
        Ok(Self {
            raft,
            lease,
            gate,
            incoming,
            receiving: Arc::default(),
            received: AtomicU64::new(0),
            progress: Arc::default(),
            disk: Arc::default(),
            witness: None,
            extent: Arc::new(|_, _| ExtentReply::default()),
            archive: None,
            store: None,
            follower_delay: Arc::default(),
        })
    }

    /// Refuses entries while this disk is full, so that no append can fail: one that does stops the node. Heartbeats
    /// are taken: the node goes on following, and stands for nothing.
    pub fn refusing_entries_on_a_full(mut self, disk: Arc<DiskSpace>) -> Self {
        self.disk = disk;
        self
    }

    /// Tells a witness's watchdog of what leaders send.
    pub fn watched_by(mut self, witness: Option<Arc<Watchdog>>) -> Self {
        self.witness = witness;
        self
    }

    /// Answers those who ask what this node holds.
    pub fn telling(
        mut self,
        extent: impl Fn(NodeId, ExtentRequest) -> ExtentReply + Send + Sync + 'static,
    ) -> Self {
        self.extent = Arc::new(extent);
        self
    }

    /// Notes up to where the log is archived, as other nodes were told.
    pub fn keeping_for(mut self, archive: Arc<Archive>) -> Self {
        self.archive = Some(archive);
        self
    }

    /// Has `store` read each snapshot as a whole before Raft hears of it: from then on Raft answers nothing until it is installed.
    pub fn checking_with(mut self, store: Option<Arc<dyn Backend>>) -> Self {
        self.store = store;
        self
    }

    async fn check(&self, snapshot: &SnapshotDir) -> Result<(), Status> {
        let Some(store) = self.store.clone() else {
            return Ok(());
        };
        let path = snapshot.path().to_owned();
        let read = background::lower(move || store.verify(&path)).await;
        let read = read.map_err(|e| Status::internal(e.to_string()))?;
        read.map(drop).map_err(|error| {
            tracing::warn!(%error, "snapshot rejected");
            Status::data_loss(error.to_string())
        })
    }

    /// A view of the snapshot that is being received; `None` while there is none.
    pub fn receiving(&self) -> Arc<Mutex<Option<Arc<Progress>>>> {
        self.progress.clone()
    }
}

/// The node that sent a request.
fn sender<T>(request: &Request<T>) -> Result<NodeId, Status> {
    match Caller::of(request)?.identity {
        Identity::Node(id) => Ok(id),
        Identity::Admin | Identity::Gateway => Err(Status::permission_denied(
            "the Peer service requires a node certificate",
        )),
    }
}

/// Checks that a message speaks for the node that sent it.
fn speaks_for(vote: &Vote, sender: NodeId) -> Result<(), Status> {
    match vote.leader_id.voted_for {
        node if node == sender => Ok(()),
        node => Err(Status::permission_denied(format!(
            "node {sender} sent a message that claims to be from node {node}"
        ))),
    }
}

fn has_room(disk: &DiskSpace, append: &AppendEntriesRequest<Config>) -> Result<(), Status> {
    if append.entries.is_empty() || disk.get() != Space::Full {
        Ok(())
    } else {
        Err(disk_full())
    }
}

fn disk_full() -> Status {
    Status::resource_exhausted("this node's disk is full")
}

fn unreadable(error: wire::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(reason: String) -> Status {
    Status::unavailable(format!("Raft is unavailable: {reason}"))
}

fn reply(body: Bytes) -> Result<Response<Frame>, Status> {
    Ok(Response::new(Frame { body }))
}

#[tonic::async_trait]
impl<R: RaftHandle> Peer for Service<R> {
    type AppendStream = BoxStream<Result<Frame, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let sender = sender(&request)?;
        self.gate.admitted()?;
        let frames = request.into_inner();
        // Raft reads the requests; what ends them early is told after the answers to those before.
        let trouble: Arc<Mutex<Option<Status>>> = Arc::default();
        let witness = self.witness.clone();
        let state = (
            frames,
            (self.lease.clone(), self.disk.clone()),
            trouble.clone(),
        );
        let input = stream::unfold(state, move |(mut frames, shared, trouble)| async move {
            let (lease, disk) = &shared;
            let read = match frames.message().await {
                Ok(None) => return None,
                Ok(Some(frame)) => wire::decode_append(frame.body).map_err(unreadable),
                Err(status) => Err(status),
            };
            let read = read.and_then(|r| speaks_for(&r.vote, sender).map(|()| r));
            match read.and_then(|r| has_room(disk, &r).map(|()| r)) {
                Ok(request) => {
                    lease.observe_term(request.vote.leader_id.term);
                    Some((request, (frames, shared, trouble)))
                }
                Err(status) => {
                    *trouble.lock() = Some(status);
                    None
                }
            }
        });
        let answers = self
            .raft
            .stream_append(Box::pin(input))
            .inspect(move |answer| {
                let Some(witness) = &witness else {
                    return;
                };
                match answer {
                    Ok(Ok(_) | Err(StreamAppendError::Conflict(_))) => witness.heard(),
                    Ok(Err(StreamAppendError::HigherVote(_))) | Err(_) => {}
                }
            })
            .map(|answer| match answer {
                Ok(answer) => Ok(Frame {
                    body: wire::encode_stream_reply(&answer),
                }),
                Err(reason) => Err(stopped(reason)),
            });
        let end = stream::once(async move { trouble.lock().take() });
        let end = end.filter_map(|status| std::future::ready(status.map(Err)));
        let answers: Self::AppendStream = Box::pin(answers.chain(end));
        let mut answers = Response::new(answers);
        let promise = self.lease.promise_ms();
        answers.metadata_mut().insert(PROMISE, promise.into());
        Ok(answers)
    }

    async fn append_once(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let sender = sender(&request)?;
        if request.metadata().contains_key(REMEMBERED) {
            self.gate.note_remembered_by(sender);
        }
        self.gate.admitted()?;
        let append = wire::decode_append(request.into_inner().body).map_err(unreadable)?;
        speaks_for(&append.vote, sender)?;
        has_room(&self.disk, &append)?;
        self.lease.observe_term(append.vote.leader_id.term);
        let answer = self.raft.append(append).await.map_err(stopped)?;
        if let Some(witness) = &self.witness
            && !matches!(answer, AppendEntriesResponse::HigherVote(_))
        {
            witness.heard();
        }
        let mut answer = Response::new(Frame {
            body: wire::encode_append_reply(&answer),
        });
        let space = self.disk.get() as u64;
        answer.metadata_mut().insert(SPACE, space.into());
        let promise = self.lease.promise_ms();
        answer.metadata_mut().insert(PROMISE, promise.into());
        Ok(answer)
    }

    async fn vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let sender = sender(&request)?;
        let vote = wire::decode_vote(request.into_inner().body).map_err(unreadable)?;
        speaks_for(&vote.vote, sender)?;
        self.gate.check(sender)?;
        let raft = self.raft.clone();
        let lease = self.lease.clone();
        let witness = self.witness.clone();
        // A task of its own: were it cancelled with the caller's connection, Raft could still grant,
        // and the lease would not hear of it.
        let answer = tokio::spawn(async move {
            let _suspended = lease.suspend();
            let answer = raft.vote(vote).await;
            if !matches!(&answer, Ok(answer) if !answer.vote_granted) {
                lease.revoke();
            }
            // Who was granted a vote gets the time to lead; who was refused changes nothing.
            if let (
                Some(witness),
                Ok(VoteResponse {
                    vote_granted: true, ..
                }),
            ) = (&witness, &answer)
            {
                witness.heard();
            }
            answer
        });
        let answer = answer
            .await
            .map_err(|e| stopped(e.to_string()))?
            .map_err(stopped)?;
        reply(wire::encode_vote_reply(&answer))
    }

    async fn pre_vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let sender = sender(&request)?;
        let vote = wire::decode_vote(request.into_inner().body).map_err(unreadable)?;
        speaks_for(&vote.vote, sender)?;
        self.gate.check(sender)?;
        let answer = self.raft.pre_vote(vote).await.map_err(stopped)?;
        reply(wire::encode_vote_reply(&answer))
    }

    async fn transfer_leader(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let sender = sender(&request)?;
        let transfer = wire::decode_transfer(request.into_inner().body).map_err(unreadable)?;
        speaks_for(transfer.from_leader(), sender)?;
        let answer = self.raft.transfer(transfer).await.map_err(stopped)?;
        reply(wire::encode_transfer_reply(&answer))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Frame>, Status> {
        let sender = sender(&request)?;
        self.gate.admitted()?;
        let mut chunks = request.into_inner();
        let header = match chunks.message().await?.and_then(|chunk| chunk.part) {
            Some(Part::Header(header)) => header,
            _ => {
                return Err(Status::invalid_argument(
                    "a snapshot must start with its header",
                ));
            }
        };
        let (vote, meta) = wire::decode_snapshot_header(header).map_err(unreadable)?;
        speaks_for(&vote, sender)?;
        if self.disk.get() == Space::Full {
            return Err(disk_full());
        }
        let Ok(_receiving) = self.receiving.clone().try_lock_owned() else {
            return Err(Status::unavailable("another snapshot is being received"));
        };
        let progress = Arc::new(Progress::default());
        let _shown = Shown::new(&self.progress, progress.clone());
        let number = self.received.fetch_add(1, Ordering::Relaxed);
        let path = self.incoming.join(format!("from-{sender}-{number}"));
        tracing::info!(
            sender,
            last = meta.last_log_id.map(|id| id.index),
            "receiving a snapshot"
        );
        let dir = receive(chunks, path, progress.clone(), &self.disk).await?;
        tracing::info!(sender, bytes = progress.bytes(), "snapshot received");
        self.check(&dir).await?;
        let meta: SnapshotMeta = meta;
        let snapshot = Snapshot {
            meta,
            snapshot: dir,
        };
        let raft = self.raft.clone();
        // A task of its own: the data is loaded though the caller's connection ends, as it does with a primary that dies.
        let answer = tokio::spawn(async move { raft.install(vote, snapshot).await });
        let answer = answer.await.map_err(|e| stopped(e.to_string()))?;
        reply(wire::encode_snapshot_reply(&answer.map_err(stopped)?))
    }

    async fn extent(
        &self,
        request: Request<ExtentRequest>,
    ) -> Result<Response<ExtentReply>, Status> {
        let sender = sender(&request)?;
        Ok(Response::new((self.extent)(sender, request.into_inner())))
    }

    async fn archived(&self, request: Request<ArchivedTo>) -> Result<Response<Noted>, Status> {
        sender(&request)?;
        if let Some(archive) = self.archive.clone() {
            archive.note(request.into_inner()).await;
        }
        Ok(Response::new(Noted {}))
    }

    async fn read_index(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        sender(&request)?;
        wire::decode_read_index(request.into_inner().body).map_err(unreadable)?;
        self.follower_delay.suspend(READ_SUSPENSION);
        let id = self.raft.read_index().await;
        let id = id.map_err(|reason| {
            Status::failed_precondition(format!("cannot get a read index: {reason}"))
        })?;
        reply(wire::encode_read_index_reply(&id))
    }
}

/// Shows a transfer while it runs, however it ends.
struct Shown<'a>(&'a Mutex<Option<Arc<Progress>>>);

impl<'a> Shown<'a> {
    fn new(place: &'a Mutex<Option<Arc<Progress>>>, progress: Arc<Progress>) -> Self {
        *place.lock() = Some(progress);
        Self(place)
    }
}

impl Drop for Shown<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// Writes what arrives, where it may block. Cancelled with the caller's connection; what was written is then removed.
async fn receive(
    mut chunks: Streaming<SnapshotChunk>,
    path: PathBuf,
    progress: Arc<Progress>,
    disk: &DiskSpace,
) -> Result<SnapshotDir, Status> {
    let begin = {
        let progress = progress.clone();
        background::blocking(move || Receiver::create(path, progress))
    };
    let lost = |e: tokio::task::JoinError| Status::internal(e.to_string());
    let mut written = begin.await.map_err(lost)?;
    while written.is_ok()
        && let Some(chunk) = chunks.message().await?
    {
        // However long it is: the log needs what is left.
        if disk.get() == Space::Full {
            return Err(disk_full());
        }
        let part = chunk
            .part
            .ok_or_else(|| Status::invalid_argument("empty snapshot chunk"))?;
        let take = background::blocking(move || {
            let mut receiver = written?;
            receiver.take(part).map(|()| receiver)
        });
        written = take.await.map_err(lost)?;
    }
    let finish = background::blocking(move || written.and_then(Receiver::finish));
    let written = finish.await.map_err(lost)?;
    written.map_err(|error| {
        tracing::warn!(%error, "snapshot rejected");
        match error {
            SnapshotError::Io { .. } => Status::resource_exhausted(error.to_string()),
            _ => Status::data_loss(error.to_string()),
        }
    })
}

#[cfg(test)]
mod tests;
