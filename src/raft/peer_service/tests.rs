//! Tests with two nodes and an operator over real sockets and TLS, with a mock Raft.

use std::collections::BTreeSet;
use std::time::Instant;

use hyper_util::rt::TokioIo;
use openraft::EntryPayload;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{StreamAppendError, TransferLeaderError};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use pontoon_common::clock::Manual;
use pontoon_net::tls::ca::{Authority, Issued};
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::{ALPN_GRPC, Credentials, Files};
use pontoon_net::transport::Relayed;
use pontoon_net::transport::{TlsDial, TlsListen};
use pontoon_proto::admin_client::AdminClient;
use pontoon_proto::admin_server::Admin;
use pontoon_proto::peer_client::PeerClient;
use pontoon_proto::{self as proto, FileEnd, FileStart, SnapshotEnd};

use super::*;
use crate::limits;
use crate::listener;
use crate::network::{Client, Factory};
use crate::peers::{Lane, Peers};
use crate::types::{Entry, Member, Membership, Payload, StoredMembership};

const TIME: Duration = Duration::from_secs(10);

mod gateways;
mod snapshots;

fn id(index: u64) -> LogId {
    LogId::new_term_index(2, index)
}

/// Raft as the tests want it.
#[derive(Clone, Default)]
struct Played(Arc<Mutex<Play>>);

#[derive(Default)]
struct Play {
    grant: bool,
    conflict_at: Option<u64>,
    /// The files of each snapshot installed, with their bytes.
    installed: Vec<Vec<(String, Vec<u8>)>>,
}

impl Played {
    fn judge(&self, request: &AppendEntriesRequest<Config>) -> StreamAppendResult<Config> {
        let last = request
            .entries
            .last()
            .map(|e| e.log_id)
            .or(request.prev_log_id);
        match (self.0.lock().conflict_at, last) {
            (Some(at), Some(last)) if last.index >= at => Err(StreamAppendError::Conflict(id(at))),
            _ => Ok(last),
        }
    }
}

impl RaftHandle for Played {
    async fn append(
        &self,
        request: AppendEntriesRequest<Config>,
    ) -> Result<AppendEntriesResponse<Config>, String> {
        Ok(self.judge(&request).into())
    }

    fn stream_append(
        &self,
        input: BoxStream<AppendEntriesRequest<Config>>,
    ) -> BoxStream<Result<StreamAppendResult<Config>, String>> {
        let this = self.clone();
        Box::pin(stream::unfold(Some(input), move |input| {
            let this = this.clone();
            async move {
                let mut input = input?;
                let answer = this.judge(&input.next().await?);
                let more = answer.is_ok();
                Some((Ok(answer), more.then_some(input)))
            }
        }))
    }

    async fn vote(&self, request: VoteRequest<Config>) -> Result<VoteResponse<Config>, String> {
        Ok(VoteResponse::new(
            request.vote,
            request.last_log_id,
            self.0.lock().grant,
        ))
    }

    async fn pre_vote(&self, request: VoteRequest<Config>) -> Result<VoteResponse<Config>, String> {
        Ok(VoteResponse::new(request.vote, Some(id(77)), true))
    }

    async fn transfer(
        &self,
        request: TransferLeaderRequest<Config>,
    ) -> Result<TransferLeaderResponse<Config>, String> {
        Ok(Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: None,
        }))
    }

    async fn install(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Config>, String> {
        let path = snapshot.snapshot.keep();
        let files = crate::snapshot_stream::list(&path).unwrap().into_iter();
        let files = files.map(|(name, _)| (name.clone(), std::fs::read(path.join(&name)).unwrap()));
        self.0.lock().installed.push(files.collect());
        Ok(SnapshotResponse::new(vote))
    }

    async fn read_index(&self) -> Result<LogId, String> {
        Ok(id(55))
    }
}

/// An `Admin` service that answers status alone.
struct Operated;

#[tonic::async_trait]
impl Admin for Operated {
    type WatchStream = BoxStream<Result<proto::StatusReply, Status>>;

    async fn status(
        &self,
        _: Request<proto::Empty>,
    ) -> Result<Response<proto::StatusReply>, Status> {
        Ok(Response::new(proto::StatusReply {
            id: 2,
            ..Default::default()
        }))
    }

    async fn watch(&self, _: Request<proto::Empty>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("played"))
    }

    type BaseStream = BoxStream<Result<proto::SnapshotChunk, Status>>;

    async fn base(&self, _: Request<proto::Empty>) -> Result<Response<Self::BaseStream>, Status> {
        Err(Status::unimplemented("played"))
    }

    type EntriesStream = BoxStream<Result<proto::LogEntries, Status>>;

    async fn entries(
        &self,
        _: Request<proto::EntriesRequest>,
    ) -> Result<Response<Self::EntriesStream>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn archived(
        &self,
        _: Request<proto::ArchivedTo>,
    ) -> Result<Response<proto::Noted>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn add_learner(
        &self,
        _: Request<proto::AddRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn promote(
        &self,
        _: Request<proto::PromoteRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn remove(
        &self,
        _: Request<proto::NodeRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn transfer(
        &self,
        _: Request<proto::NodeRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn replace(
        &self,
        _: Request<proto::ReplaceRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn digest(
        &self,
        _: Request<proto::DigestRequest>,
    ) -> Result<Response<proto::DigestReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn snapshot(
        &self,
        _: Request<proto::Empty>,
    ) -> Result<Response<proto::SnapshotReply>, Status> {
        Err(Status::unimplemented("played"))
    }

    async fn log_status(
        &self,
        _: Request<proto::Empty>,
    ) -> Result<Response<proto::LogStatusReply>, Status> {
        Err(Status::unimplemented("played"))
    }
}

/// Node 2 listens; node 1 has what it needs to speak to it.
struct Two {
    dir: TempDir,
    authority: Authority,
    addr: String,
    raft: Played,
    /// The lease at node 2.
    lease: Arc<Lease>,
    gate_clock: Arc<Manual>,
    relays: mpsc::Receiver<Relayed>,
    stop: watch::Sender<bool>,
    served: tokio::task::JoinHandle<Result<(), tonic::transport::Error>>,
}

fn group() -> StoredMembership {
    let voters = vec![BTreeSet::from([1, 2])];
    StoredMembership::new(Some(id(1)), Membership::new_with_defaults(voters, []))
}

/// Each claims more than the other promises: what counts is what they tell each other.
fn lease(own: NodeId) -> Arc<Lease> {
    let [claimed, promised] = [60, 50].map(Duration::from_secs);
    Lease::new(own, claimed, promised, Clock::system())
}

impl Two {
    async fn start() -> Self {
        Self::start_gated(VoteGate::open).await
    }

    async fn start_gated(gate: impl FnOnce(Clock) -> VoteGate) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "CA").unwrap();
        // An address of their own: no other test takes the port while a peer is away.
        let tcp = TcpListener::bind("127.0.0.8:0").await.unwrap();
        let addr = tcp.local_addr().unwrap().to_string();
        let gate_clock = Manual::new(1, 1);
        let gate = gate(Clock::new(gate_clock.clone()));
        let raft = Played::default();
        let lease = lease(2);
        let (relayed, relays) = mpsc::channel(4);
        let (stop, stopped) = watch::channel(false);
        let credentials = Self::node(&dir, &authority, 2);
        let service = Service::new(
            raft.clone(),
            lease.clone(),
            gate,
            dir.path().join("incoming"),
        )
        .unwrap();
        let serving = listener::serve(
            Box::new(TlsListen { tcp, credentials }),
            service,
            Operated,
            relayed,
            stopped,
        );
        let served = tokio::spawn(serving);
        Self {
            dir,
            authority,
            addr,
            raft,
            lease,
            gate_clock,
            relays,
            stop,
            served,
        }
    }

    fn node(dir: &TempDir, authority: &Authority, id: NodeId) -> Arc<Credentials> {
        let issued = authority.issue_node("c", id).unwrap();
        let (cert, key) = issued.write(dir.path(), &format!("node-{id}")).unwrap();
        let files = Files {
            ca: authority.cert_path(),
            pair: Pair { cert, key },
        };
        Credentials::open("c", files).unwrap()
    }

    fn peers(&self, own: NodeId) -> Arc<Peers> {
        Peers::new(Arc::new(TlsDial {
            credentials: Self::node(&self.dir, &self.authority, own),
            time: Duration::from_secs(5),
        }))
        .unwrap()
    }

    /// node 1's network, with its lease.
    fn factory(&self) -> (Factory, Arc<Lease>) {
        let lease = lease(1);
        (Factory::new(1, false, self.peers(1), lease.clone()), lease)
    }

    fn member(&self) -> Member {
        Member {
            peer_addr: self.addr.clone(),
            data: true,
            ..Member::default()
        }
    }

    /// Another service of node 2.
    fn service(&self) -> Service<Played> {
        let gate = VoteGate::open(Clock::system());
        let incoming = self.dir.path().join("again");
        Service::new(self.raft.clone(), self.lease.clone(), gate, incoming).unwrap()
    }

    /// Has node 2 serve at `addr`, too, until the sender is dropped.
    async fn serve(&self, addr: &str, service: Service<Played>) -> (Member, watch::Sender<bool>) {
        let tcp = TcpListener::bind(addr).await.unwrap();
        let member = Member {
            peer_addr: tcp.local_addr().unwrap().to_string(),
            ..self.member()
        };
        let credentials = Self::node(&self.dir, &self.authority, 2);
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(listener::serve(
            Box::new(TlsListen { tcp, credentials }),
            service,
            Operated,
            mpsc::channel(1).0,
            stopped,
        ));
        (member, stop)
    }

    async fn client(&self) -> (Client, Arc<Lease>) {
        let (mut factory, lease) = self.factory();
        (factory.new_client(2, &self.member()).await, lease)
    }

    fn raw(&self, own: NodeId) -> PeerClient<Channel> {
        self.peers(own).client(2, &self.addr, Lane::Log)
    }

    async fn admin(&self) -> Channel {
        let issued = self.authority.issue_admin("c").unwrap();
        self.channel(self.credentials("admin", &issued)).await
    }

    fn credentials(&self, name: &str, issued: &Issued) -> Arc<Credentials> {
        let (cert, key) = issued.write(self.dir.path(), name).unwrap();
        let files = Files {
            ca: self.authority.cert_path(),
            pair: Pair { cert, key },
        };
        Credentials::open("c", files).unwrap()
    }

    async fn channel(&self, credentials: Arc<Credentials>) -> Channel {
        let addr = self.addr.clone();
        let connector = tower::service_fn(move |_| {
            let credentials = credentials.clone();
            let addr = addr.clone();
            async move {
                let tcp = TcpStream::connect(addr).await?;
                credentials
                    .connect(2, tcp, ALPN_GRPC)
                    .await
                    .map(TokioIo::new)
            }
        });
        Endpoint::from_static("http://node")
            .connect_with_connector(connector)
            .await
            .unwrap()
    }
}

fn request(from: u64, bodies: &[usize]) -> AppendEntriesRequest<Config> {
    let entry = |(i, len): (usize, &usize)| Entry {
        log_id: id(from + i as u64),
        payload: EntryPayload::Normal(Payload(vec![b'x'; *len].into())),
    };
    AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: from.checked_sub(1).map(id),
        leader_commit: None,
        entries: bodies.iter().enumerate().map(entry).collect(),
    }
}

fn option() -> RPCOption {
    RPCOption::new(TIME)
}

#[tokio::test]
async fn appends_are_answered_in_order_and_feed_the_lease() {
    let two = Two::start().await;
    let (mut client, lease) = two.client().await;
    lease.begin(2, &group());
    assert!(!lease.valid());
    let big = limits::APPEND_LEN;
    let requests = vec![
        request(1, &[10, 20]),
        request(3, &[]),
        request(3, &[big, big, big]),
        request(6, &[limits::ENTRY_LEN_MAX]),
    ];
    let answers = client
        .stream_append(stream::iter(requests), option())
        .await
        .unwrap();
    let answers: Vec<_> = answers
        .map(|a| a.unwrap().unwrap().unwrap().index)
        .collect()
        .await;
    assert_eq!(
        answers,
        [2, 2, 3, 4, 5, 6],
        "a large request is answered part by part"
    );
    assert!(lease.valid(), "node 2 is the other half of the quorum");
    assert!(lease.remaining_ms() <= 45_000, "longer than it promises");
}

#[tokio::test]
async fn requests_do_not_wait_for_answers() {
    let two = Two::start().await;
    let (mut client, _) = two.client().await;
    // The input gives the second request only once the first has been answered, and never ends: an
    // answer must arrive while the stream is open.
    let (more, input) = mpsc::channel(4);
    let input = tokio_stream::wrappers::ReceiverStream::new(input);
    let mut answers = client.stream_append(input, option()).await.unwrap();
    for index in 1..4 {
        more.send(request(index, &[1])).await.unwrap();
        let answer = tokio::time::timeout(TIME, answers.next())
            .await
            .expect("no answer");
        assert_eq!(answer.unwrap().unwrap().unwrap(), Some(id(index)));
    }
    drop(more);
    assert!(
        tokio::time::timeout(TIME, answers.next())
            .await
            .expect("no end")
            .is_none()
    );
}

#[tokio::test]
async fn a_request_that_waits_for_room_ends_with_the_answers() {
    let two = Two::start().await;
    let (mut client, _) = two.client().await;
    let (more, input) = mpsc::channel(1);
    let input = tokio_stream::wrappers::ReceiverStream::new(input);
    let answers = client.stream_append(input, option()).await.unwrap();
    for index in 0..=limits::APPEND_INFLIGHT as u64 {
        more.send(request(index + 1, &[1])).await.unwrap();
    }
    drop(answers);
    tokio::time::timeout(TIME, more.closed())
        .await
        .expect("it waits for ever");
}

#[tokio::test]
async fn a_conflict_ends_the_stream_and_is_no_acknowledgement() {
    let two = Two::start().await;
    two.raft.0.lock().conflict_at = Some(2);
    let (mut client, lease) = two.client().await;
    lease.begin(2, &group());
    let requests = stream::iter([request(2, &[1]), request(3, &[1])]);
    let answers: Vec<_> = client
        .stream_append(requests, option())
        .await
        .unwrap()
        .collect()
        .await;
    assert_eq!(answers.len(), 1);
    assert!(matches!(answers[0], Ok(Err(StreamAppendError::Conflict(at))) if at == id(2)));
    let answer = client
        .append_entries(request(2, &[1]), option())
        .await
        .unwrap();
    assert!(answer.is_conflict());
    assert!(!lease.valid());
    two.raft.0.lock().conflict_at = None;
    assert!(
        client
            .append_entries(request(2, &[1]), option())
            .await
            .unwrap()
            .is_success()
    );
    assert!(lease.valid());
}

#[tokio::test]
async fn a_heartbeat_is_a_request_of_its_own() {
    let two = Two::start().await;
    let (mut factory, lease) = two.factory();
    lease.begin(2, &group());
    let mut client = factory.new_heartbeat_client(2, &two.member()).await;
    let answers = client
        .stream_append(stream::iter([request(5, &[])]), option())
        .await
        .unwrap();
    let answers: Vec<_> = answers.collect().await;
    assert!(matches!(answers[..], [Ok(Ok(Some(at)))] if at == id(4)));
    assert!(lease.valid() && lease.remaining_ms() <= 45_000);
}

#[tokio::test]
async fn votes_are_answered_and_a_grant_revokes_the_lease() {
    let two = Two::start().await;
    let (mut client, _) = two.client().await;
    two.lease.begin(2, &group());
    two.lease.acknowledged(1, 2, two.lease.stamp(), 50_000);
    assert!(two.lease.valid(), "node 2 leads");
    let ask = VoteRequest::new(Vote::new(3, 1), Some(id(9)));
    let answer = client.vote(ask.clone(), option()).await.unwrap();
    assert!(!answer.vote_granted && answer.last_log_id == Some(id(9)));
    assert!(two.lease.valid(), "a refusal changes nothing");
    assert!(
        client
            .pre_vote(ask.clone(), option())
            .await
            .unwrap()
            .vote_granted
    );
    assert!(two.lease.valid(), "a promise changes nothing");
    two.raft.0.lock().grant = true;
    assert!(client.vote(ask, option()).await.unwrap().vote_granted);
    assert!(!two.lease.valid(), "it granted: the other may lead by now");
}

#[tokio::test]
async fn a_message_of_a_newer_leader_ends_the_lease() {
    let two = Two::start().await;
    for streamed in [false, true] {
        let (mut client, _) = two.client().await;
        let term = if streamed { 4 } else { 2 };
        two.lease.begin(term, &group());
        two.lease.acknowledged(1, term, two.lease.stamp(), 50_000);
        assert!(two.lease.valid());
        let mut append = request(1, &[1]);
        append.vote = Vote::new_committed(term + 1, 1);
        if streamed {
            let answers = client
                .stream_append(stream::iter([append]), option())
                .await
                .unwrap();
            assert_eq!(answers.count().await, 1);
        } else {
            client.append_entries(append, option()).await.unwrap();
        }
        assert!(!two.lease.valid());
    }
}

#[tokio::test]
async fn a_node_that_is_not_admitted_takes_neither_votes_nor_entries() {
    let gate = VoteGate::shut(Clock::system());
    let two = Two::start_gated(|_| gate.clone()).await;
    two.raft.0.lock().grant = true;
    let (mut client, _) = two.client().await;
    let ask = VoteRequest::new(Vote::new(3, 1), None);
    assert!(client.vote(ask.clone(), option()).await.is_err());
    assert!(client.pre_vote(ask.clone(), option()).await.is_err());
    let append = || request(1, &[1]);
    assert!(client.append_entries(append(), option()).await.is_err());
    let mut streamed = client
        .stream_append(stream::iter([append()]), option())
        .await;
    let taken = match &mut streamed {
        Ok(answers) => matches!(answers.next().await, Some(Ok(_))),
        Err(_) => false,
    };
    assert!(!taken, "an entry was taken");
    drop(streamed);
    gate.open_now();
    assert!(client.vote(ask, option()).await.unwrap().vote_granted);
    assert!(client.append_entries(append(), option()).await.is_ok());
}

#[tokio::test]
async fn who_lost_its_log_learns_it_from_votes_and_heartbeats_and_who_is_new_does_not() {
    let gate = VoteGate::shut(Clock::system());
    let two = Two::start_gated(|_| gate.clone()).await;
    let (mut factory, lease) = two.factory();
    let mut client = factory.new_heartbeat_client(2, &two.member()).await;
    assert!(
        client
            .append_entries(request(0, &[]), option())
            .await
            .is_err()
    );
    assert_eq!(gate.remembered_by(), None, "a learner without a word yet");
    assert!(
        client
            .append_entries(request(5, &[]), option())
            .await
            .is_err()
    );
    assert_eq!(gate.remembered_by(), Some(1), "a learner that had entries");
    gate.note_remembered_by(0);
    lease.begin(2, &group());
    assert!(
        client
            .append_entries(request(0, &[]), option())
            .await
            .is_err()
    );
    assert_eq!(gate.remembered_by(), Some(1), "a voter");
    gate.note_remembered_by(0);
    let ask = VoteRequest::new(Vote::new(3, 1), None);
    assert!(client.pre_vote(ask, option()).await.is_err());
    assert_eq!(gate.remembered_by(), Some(1), "a voter that is asked");
}

#[tokio::test]
async fn a_restarted_voter_grants_nothing_for_a_while() {
    let closed = |clock| VoteGate::closed_for(clock, Duration::from_millis(450));
    let two = Two::start_gated(closed).await;
    two.raft.0.lock().grant = true;
    let (mut client, _) = two.client().await;
    let ask = VoteRequest::new(Vote::new(3, 1), None);
    for _ in 0..2 {
        assert!(client.vote(ask.clone(), option()).await.is_err());
        assert!(client.pre_vote(ask.clone(), option()).await.is_err());
        two.gate_clock.advance(225);
    }
    assert!(
        client
            .append_entries(request(1, &[1]), option())
            .await
            .is_ok(),
        "it follows at once"
    );
    two.gate_clock.advance(1);
    assert!(
        client
            .pre_vote(ask.clone(), option())
            .await
            .unwrap()
            .vote_granted
    );
    assert!(client.vote(ask, option()).await.unwrap().vote_granted);
}

#[tokio::test]
async fn a_transfer_revokes_the_lease_before_it_leaves() {
    let two = Two::start().await;
    let (mut client, lease) = two.client().await;
    lease.begin(2, &group());
    client
        .append_entries(request(1, &[1]), option())
        .await
        .unwrap();
    assert!(lease.valid());
    let transfer = TransferLeaderRequest::new(Vote::new_committed(2, 1), 2, Some(id(1)));
    let answer = client.transfer_leader(transfer, option()).await.unwrap();
    assert!(matches!(
        answer,
        Err(TransferLeaderError::LogNotFlushed { .. })
    ));
    assert!(!lease.valid());
    client
        .append_entries(request(2, &[1]), option())
        .await
        .unwrap();
    assert!(!lease.valid(), "for the rest of the term");
}

#[tokio::test]
async fn a_read_index_is_asked_of_the_leader() {
    let two = Two::start().await;
    let (factory, _) = two.factory();
    assert_eq!(
        factory.read_index(2, &two.member(), TIME).await.unwrap(),
        id(55)
    );
}

#[tokio::test]
async fn each_certificate_opens_its_own_service_alone() {
    let two = Two::start().await;
    // A node in its own name, and in another's.
    let mut own = two.raw(1);
    let frame = |node| proto::Frame {
        body: wire::encode_vote(&VoteRequest::new(Vote::new(3, node), None)),
    };
    assert!(own.vote(frame(1)).await.is_ok());
    assert_eq!(
        own.vote(frame(3)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        own.pre_vote(frame(3)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    let append = proto::Frame {
        body: wire::encode_append(&request(1, &[1])),
    };
    let third = two.raw(3).append_once(append.clone()).await;
    assert_eq!(third.unwrap_err().code(), Code::PermissionDenied);
    let mut answers = two
        .raw(3)
        .append(stream::iter([append]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        answers.message().await.unwrap_err().code(),
        Code::PermissionDenied
    );
    // Bytes that are no message.
    let garbage = own
        .append_once(proto::Frame {
            body: Bytes::from_static(b"\x01\x01..."),
        })
        .await;
    assert_eq!(garbage.unwrap_err().code(), Code::InvalidArgument);
    // Node and operator at each other's service.
    let admin = two.admin().await;
    let status = AdminClient::new(admin.clone())
        .status(proto::Empty {})
        .await;
    assert_eq!(status.unwrap().into_inner().id, 2);
    let refused = PeerClient::new(admin).vote(frame(1)).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let peers = two.peers(1);
    let relay = peers.open_relay(2, &two.addr).await;
    assert!(relay.is_ok());
    // Its own certificate comes back to it.
    let itself = two.raw(2).vote(frame(2)).await;
    assert!(itself.is_err());
}

#[tokio::test]
async fn a_node_at_the_admin_service_is_refused() {
    let two = Two::start().await;
    let node = Two::node(&two.dir, &two.authority, 1);
    let channel = two.channel(node).await;
    let refused = AdminClient::new(channel).status(proto::Empty {}).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_relay_is_a_plain_stream_with_a_name() {
    let mut two = Two::start().await;
    let mut near = two.peers(1).open_relay(2, &two.addr).await.unwrap();
    let mut far = tokio::time::timeout(TIME, two.relays.recv())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(far.from, pontoon_net::tls::Identity::Node(1));
    near.write_all(b"hello").await.unwrap();
    let mut got = [0; 5];
    far.stream.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"hello");
    // To the wrong node it is not even begun.
    assert!(two.peers(1).open_relay(3, &two.addr).await.is_err());
}

#[tokio::test]
async fn a_restarted_peer_is_reached_at_once() {
    let mut two = Two::start().await;
    let (mut client, _) = two.client().await;
    client
        .append_entries(request(1, &[1]), option())
        .await
        .unwrap();
    two.stop.send(true).unwrap();
    tokio::time::timeout(TIME, &mut two.served)
        .await
        .expect("it does not stop")
        .unwrap()
        .unwrap();
    assert!(
        client
            .append_entries(request(1, &[1]), option())
            .await
            .is_err()
    );

    let (_, _stop) = two.serve(&two.addr, two.service()).await;
    let back = Instant::now();
    let mut pauses = client.backoff().unwrap();
    while client
        .append_entries(request(1, &[1]), option())
        .await
        .is_err()
    {
        tokio::time::sleep(pauses.next().unwrap()).await;
        assert!(back.elapsed() < TIME, "never reached again");
    }
    // 200 ms is the aim on an idle machine; a loaded one must not fail the test for it.
    assert!(
        back.elapsed() < Duration::from_secs(2),
        "{:?}",
        back.elapsed()
    );
}

#[tokio::test]
async fn an_unreachable_peer_is_an_error_and_soon() {
    let two = Two::start().await;
    let (mut factory, _) = two.factory();
    // An address of its own: no other test takes the port meanwhile.
    let closed = TcpListener::bind("127.0.0.4:0").await.unwrap();
    let nobody = Member {
        peer_addr: closed.local_addr().unwrap().to_string(),
        ..two.member()
    };
    drop(closed);
    let mut client = factory.new_client(2, &nobody).await;
    let begun = Instant::now();
    let ask = VoteRequest::new(Vote::new(3, 1), None);
    let answer = client.vote(ask, option()).await;
    assert!(
        matches!(answer, Err(openraft::error::RPCError::Unreachable(_))),
        "{answer:?}"
    );
    assert!(begun.elapsed() < TIME / 2);
    // Raft begins the next stream at once, and pauses only where it is asked for a request, which never happens here.
    let begun = Instant::now();
    for _ in 0..5 {
        let began = client
            .stream_append(stream::iter([request(1, &[1])]), option())
            .await;
        assert!(began.is_err());
    }
    assert!(
        begun.elapsed() >= Duration::from_millis(100),
        "streams to nobody are begun without pause: {:?}",
        begun.elapsed()
    );
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mute = Member {
        peer_addr: silent.local_addr().unwrap().to_string(),
        ..two.member()
    };
    let mut client = factory.new_client(2, &mute).await;
    let soon = RPCOption::new(Duration::from_millis(40));
    let answer = client.append_entries(request(1, &[1]), soon).await;
    assert!(
        matches!(answer, Err(openraft::error::RPCError::Timeout(_))),
        "{answer:?}"
    );
}

#[tokio::test]
async fn a_membership_is_counted_before_it_leaves() {
    let two = Two::start().await;
    let (mut client, lease) = two.client().await;
    let alone = vec![BTreeSet::from([1])];
    lease.begin(
        2,
        &StoredMembership::new(Some(id(1)), Membership::new_with_defaults(alone, [])),
    );
    assert!(lease.valid());
    let five = Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3, 4, 5])], []);
    let mut append = request(2, &[1]);
    append.entries[0].payload = EntryPayload::Membership(five);
    let answers = client
        .stream_append(stream::iter([append]), option())
        .await
        .unwrap();
    assert_eq!(answers.count().await, 1);
    assert!(!lease.valid(), "two of five are no quorum");
}
