//! Tests with two nodes and an operator over real sockets and TLS, with a mock Raft.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use openraft::EntryPayload;
use openraft::errors::RPCError;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::AppendError;
use openraft::raft::{StreamAppendError, TransferLeaderError};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use pontoon_common::clock::{Clock, Manual};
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

const TIMEOUT: Duration = Duration::from_secs(10);

mod gateways;
mod late_votes;
mod links;
mod snapshots;

fn id(index: u64) -> LogId {
    LogId::new_term_index(2, index)
}

/// A mock of Raft whose replies the tests control.
#[derive(Clone, Default)]
struct MockRaft(Arc<Mutex<MockState>>);

#[derive(Default)]
struct MockState {
    grant: bool,
    conflict_at: Option<u64>,
    /// The vote with which appends and snapshots are answered.
    higher_vote: Option<Vote>,
    heartbeat_delay: Duration,
    /// The number of append streams so far. A link counts as a new one.
    streams: u64,
    /// The number of the stream that carried the last request, counting from 1.
    last_used_stream: u64,
    /// The files of each snapshot installed, with their bytes.
    installed: Vec<Vec<(String, Vec<u8>)>>,
}

impl MockRaft {
    fn handle_append(&self, request: &AppendEntriesRequest<Config>) -> StreamAppendResult<Config> {
        if let Some(vote) = self.0.lock().higher_vote {
            return Err(StreamAppendError::HigherVote(vote));
        }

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

impl RaftHandle for MockRaft {
    async fn append(&self, request: AppendEntriesRequest<Config>) -> RaftResult<AppendReply> {
        let delay = self.0.lock().heartbeat_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }

        let result = self.handle_append(&request);
        Ok(result.map_err(AppendError::from).into())
    }

    fn stream_append(
        &self,
        input: BoxStream<AppendEntriesRequest<Config>>,
    ) -> BoxStream<RaftResult<StreamAppendResult<Config>>> {
        let this = self.clone();
        self.0.lock().streams += 1;
        let number = self.0.lock().streams;

        Box::pin(stream::unfold(Some(input), move |input| {
            let this = this.clone();
            async move {
                let mut input = input?;
                let answer = this.handle_append(&input.next().await?);
                this.0.lock().last_used_stream = number;
                let more = answer.is_ok();
                Some((Ok(answer), more.then_some(input)))
            }
        }))
    }

    async fn vote(&self, request: VoteRequest<Config>) -> RaftResult<VoteResponse<Config>> {
        Ok(VoteResponse::new(
            request.vote,
            request.last_log_id,
            self.0.lock().grant,
        ))
    }

    async fn pre_vote(&self, request: VoteRequest<Config>) -> RaftResult<VoteResponse<Config>> {
        Ok(VoteResponse::new(request.vote, Some(id(77)), true))
    }

    async fn transfer(
        &self,
        request: TransferLeaderRequest<Config>,
    ) -> RaftResult<TransferLeaderResponse<Config>> {
        Ok(Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: None,
        }))
    }

    async fn install(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> RaftResult<SnapshotResponse<Config>> {
        let path = snapshot.snapshot.keep();
        let files = crate::snapshot_stream::list(&path).unwrap().into_iter();
        let files = files.map(|(name, _)| (name.clone(), std::fs::read(path.join(&name)).unwrap()));
        self.0.lock().installed.push(files.collect());
        let vote = self.0.lock().higher_vote.unwrap_or(vote);
        Ok(SnapshotResponse::new(vote))
    }

    async fn read_index(&self) -> Result<LogId, ReadError> {
        Ok(id(55))
    }
}

/// An `Admin` service that implements only `Status`.
struct MockAdmin;

#[tonic::async_trait]
impl Admin for MockAdmin {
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
        Err(Status::unimplemented("not mocked"))
    }

    type BaseStream = BoxStream<Result<proto::SnapshotChunk, Status>>;

    async fn base(&self, _: Request<proto::Empty>) -> Result<Response<Self::BaseStream>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    type EntriesStream = BoxStream<Result<proto::LogEntries, Status>>;

    async fn entries(
        &self,
        _: Request<proto::EntriesRequest>,
    ) -> Result<Response<Self::EntriesStream>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn archived(
        &self,
        _: Request<proto::ArchivedTo>,
    ) -> Result<Response<proto::Noted>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn add_learner(
        &self,
        _: Request<proto::AddRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn promote(
        &self,
        _: Request<proto::PromoteRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn remove(
        &self,
        _: Request<proto::NodeRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn transfer(
        &self,
        _: Request<proto::NodeRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn replace(
        &self,
        _: Request<proto::ReplaceRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn digest(
        &self,
        _: Request<proto::DigestRequest>,
    ) -> Result<Response<proto::DigestReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn snapshot(
        &self,
        _: Request<proto::Empty>,
    ) -> Result<Response<proto::SnapshotReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn log_status(
        &self,
        _: Request<proto::Empty>,
    ) -> Result<Response<proto::LogStatusReply>, Status> {
        Err(Status::unimplemented("not mocked"))
    }
}

/// A listening node 2, and the certificate authority for its callers.
pub(crate) struct Fixture {
    /// Has the files of the certificate authority, whose cluster is `c`.
    pub dir: TempDir,
    authority: Authority,
    addr: String,
    raft: MockRaft,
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

/// Creates a lease whose own length exceeds the election timeout that followers report, so that
/// tests can see the reported timeout shorten it.
fn lease(node_id: NodeId) -> Arc<Lease> {
    let [claimed, promised] = [60, 50].map(Duration::from_secs);
    Lease::new(
        node_id,
        Duration::from_secs(1),
        claimed,
        promised,
        Clock::system(),
    )
}

impl Fixture {
    pub(crate) async fn start() -> Self {
        Self::start_gated(VoteGate::open).await
    }

    async fn start_gated(gate: impl FnOnce(Clock) -> VoteGate) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "CA").unwrap();
        // Use a dedicated loopback address, so that no other test takes the port during a restart.
        let tcp = TcpListener::bind("127.0.0.8:0").await.unwrap();
        let addr = tcp.local_addr().unwrap().to_string();

        let gate_clock = Manual::new(1, 1);
        let gate = gate(Clock::new(gate_clock.clone()));
        let raft = MockRaft::default();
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

        let serving = listener::serve_with_hints(
            Box::new(TlsListen { tcp, credentials }),
            service,
            MockAdmin,
            Default::default(),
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

    fn peers(&self, node_id: NodeId) -> Arc<Peers> {
        Peers::new(Arc::new(TlsDial {
            credentials: Self::node(&self.dir, &self.authority, node_id),
            time: Duration::from_secs(5),
        }))
        .unwrap()
    }

    /// The network and lease of node 1.
    fn factory(&self) -> (Factory, Arc<Lease>) {
        let lease = lease(1);
        (Factory::new(1, false, self.peers(1), lease.clone()), lease)
    }

    pub(crate) fn member(&self) -> Member {
        Member {
            peer_addr: self.addr.clone(),
            data: true,
            ..Member::default()
        }
    }

    /// Creates a second `Peer` service for node 2, with the same mock Raft and lease.
    fn service(&self) -> Service<MockRaft> {
        let gate = VoteGate::open(Clock::system());
        let incoming = self.dir.path().join("again");
        Service::new(self.raft.clone(), self.lease.clone(), gate, incoming).unwrap()
    }

    /// Runs `service` as node 2 at `addr`, until the returned sender is dropped.
    async fn serve(&self, addr: &str, service: Service<MockRaft>) -> (Member, watch::Sender<bool>) {
        let (socket, member) = self.listen(addr).await;
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(listener::serve_with_hints(
            socket,
            service,
            MockAdmin,
            Default::default(),
            mpsc::channel(1).0,
            stopped,
        ));
        (member, stop)
    }

    /// Like [`Fixture::serve`], but as a release that has no append links.
    async fn serve_without_links(&self, addr: &str) -> (Member, watch::Sender<bool>) {
        let (socket, member) = self.listen(addr).await;
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(listener::serve(
            socket,
            Arc::new(self.service()),
            MockAdmin,
            (listener::OptionalServices::default(), None),
            mpsc::channel(1).0,
            stopped,
        ));
        (member, stop)
    }

    async fn listen(&self, addr: &str) -> (Box<TlsListen>, Member) {
        let tcp = TcpListener::bind(addr).await.unwrap();
        let member = Member {
            peer_addr: tcp.local_addr().unwrap().to_string(),
            ..self.member()
        };
        let credentials = Self::node(&self.dir, &self.authority, 2);
        (Box::new(TlsListen { tcp, credentials }), member)
    }

    async fn client(&self) -> (Client, Arc<Lease>) {
        let (mut factory, lease) = self.factory();
        (factory.new_client(2, &self.member()).await, lease)
    }

    /// A client of `member`, whose heartbeats time out after about `lease_length`.
    async fn client_with_lease(&self, member: &Member, lease_length: Duration) -> Client {
        let lease = Lease::new(
            1,
            lease_length / 3,
            lease_length,
            lease_length,
            Clock::system(),
        );
        let mut factory = Factory::new(1, false, self.peers(1), lease);
        factory.new_client(2, member).await
    }

    fn raw_client(&self, node_id: NodeId) -> PeerClient<Channel> {
        self.peers(node_id).client(2, &self.addr, Lane::Log)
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
    RPCOption::new(TIMEOUT)
}

#[tokio::test]
async fn appends_are_answered_in_order_and_feed_the_lease() {
    let fixture = Fixture::start().await;
    let (mut client, lease) = fixture.client().await;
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
async fn a_heartbeat_that_is_slower_than_its_interval_renews_the_lease() {
    let interval = Duration::from_millis(10);
    let fixture = Fixture::start().await;
    fixture.raft.0.lock().heartbeat_delay = 10 * interval;
    let (mut client, lease) = fixture.client().await;
    lease.begin(2, &group());

    let reply = client.append_entries(request(1, &[]), RPCOption::new(interval));
    reply.await.unwrap().unwrap();
    assert!(lease.valid());
}

#[tokio::test]
async fn a_heartbeat_times_out_once_it_cannot_renew_the_lease() {
    let length = Duration::from_millis(100);
    let fixture = Fixture::start().await;
    fixture.raft.0.lock().heartbeat_delay = TIMEOUT;
    let mut client = fixture.client_with_lease(&fixture.member(), length).await;

    let reply = client.append_entries(request(1, &[]), RPCOption::new(length / 10));
    assert!(matches!(reply.await, Err(RPCError::Timeout(_))));
}

#[tokio::test]
async fn requests_do_not_wait_for_answers() {
    let fixture = Fixture::start().await;
    let (mut client, _) = fixture.client().await;

    // Send each request only after the previous one was answered, without closing the input.
    // Replies must therefore arrive while the stream is open.
    let (more, input) = mpsc::channel(4);
    let input = tokio_stream::wrappers::ReceiverStream::new(input);
    let mut answers = client.stream_append(input, option()).await.unwrap();
    for index in 1..4 {
        more.send(request(index, &[1])).await.unwrap();
        let answer = tokio::time::timeout(TIMEOUT, answers.next())
            .await
            .expect("no answer");
        assert_eq!(answer.unwrap().unwrap().unwrap(), Some(id(index)));
    }

    drop(more);
    assert!(
        tokio::time::timeout(TIMEOUT, answers.next())
            .await
            .expect("no end")
            .is_none()
    );
}

#[tokio::test]
async fn dropping_the_replies_cancels_a_request_that_waits_for_the_window() {
    let fixture = Fixture::start().await;
    // On a link, requests are taken only while the replies are read.
    let (member, _stop) = fixture.serve_without_links("127.0.0.1:0").await;
    let mut client = fixture.client_with_lease(&member, TIMEOUT).await;

    let (more, input) = mpsc::channel(1);
    let input = tokio_stream::wrappers::ReceiverStream::new(input);
    let answers = client.stream_append(input, option()).await.unwrap();
    for index in 0..=limits::APPEND_INFLIGHT as u64 {
        more.send(request(index + 1, &[1])).await.unwrap();
    }
    drop(answers);
    tokio::time::timeout(TIMEOUT, more.closed())
        .await
        .expect("it waits for ever");
}

#[tokio::test]
async fn a_conflict_ends_the_stream_and_is_no_acknowledgement() {
    let fixture = Fixture::start().await;
    fixture.raft.0.lock().conflict_at = Some(2);
    let (mut client, lease) = fixture.client().await;
    lease.begin(2, &group());

    let requests = stream::iter([request(2, &[1]), request(3, &[1])]);
    let answers: Vec<_> = client
        .stream_append(requests, option())
        .await
        .unwrap()
        .collect()
        .await;
    assert_eq!(answers.len(), 1);
    assert!(matches!(answers[0], Ok(Err(AppendError::Conflict { log_id, .. })) if log_id == id(2)));

    let answer = client
        .append_entries(request(2, &[1]), option())
        .await
        .unwrap();
    assert!(matches!(answer, Err(AppendError::Conflict { .. })));
    assert!(!lease.valid());

    fixture.raft.0.lock().conflict_at = None;
    assert!(
        client
            .append_entries(request(2, &[1]), option())
            .await
            .unwrap()
            .is_ok()
    );
    assert!(lease.valid());
}

#[tokio::test]
async fn a_heartbeat_is_a_request_of_its_own() {
    let fixture = Fixture::start().await;
    let (mut factory, lease) = fixture.factory();
    lease.begin(2, &group());
    let mut client = factory.new_heartbeat_client(2, &fixture.member()).await;
    let answers = client
        .stream_append(stream::iter([request(5, &[])]), option())
        .await
        .unwrap();
    let answers: Vec<_> = answers.collect().await;
    assert!(matches!(answers[..], [Ok(Ok(Some(at)))] if at == id(4)));
    assert!(lease.valid() && lease.remaining_ms() <= 45_000);
}

#[tokio::test]
async fn a_leader_that_asks_for_no_promise_gets_the_longest() {
    for (asks, is_streamed, expected_s) in [
        (true, false, 30),
        (true, true, 6),
        (false, false, 50),
        (false, true, 50),
    ] {
        let fixture = Fixture::start().await;
        let clock = Clock::new(Manual::new(1, 1));
        let [heartbeat, timeout] = [1, 50].map(Duration::from_secs);
        let lease = Lease::new(2, heartbeat, timeout, timeout, clock);
        let fixture = Fixture { lease, ..fixture };
        let (member, _stop) = fixture.serve_without_links("127.0.0.1:0").await;

        let append = request(1, &[]);
        let frame = Frame {
            body: wire::encode_append(&append),
        };
        let mut client = fixture
            .client_with_lease(&member, Duration::from_secs(30))
            .await;
        let mut old_client = fixture.peers(1).client(2, &member.peer_addr, Lane::Log);
        match (asks, is_streamed) {
            (true, false) => client
                .append_entries(append, option())
                .await
                .map(drop)
                .unwrap(),
            (true, true) => {
                let replies = client.stream_append(stream::iter([append]), option()).await;
                assert_eq!(replies.unwrap().count().await, 1);
            }
            (false, false) => old_client.append_once(frame).await.map(drop).unwrap(),
            (false, true) => {
                let replies = old_client.append(stream::iter([frame])).await;
                assert_eq!(replies.unwrap().into_inner().count().await, 1);
            }
        }

        let promised = fixture.lease.promise.remaining().await;
        assert_eq!(promised.as_secs(), expected_s, "{asks} {is_streamed}");
    }
}

#[tokio::test]
async fn a_leader_whose_lease_has_lapsed_still_says_that_it_leads() {
    let fixture = Fixture::start().await;
    let is_leading = async || {
        let reply = fixture.raw_client(1).extent(ExtentRequest::default()).await;
        reply.unwrap().metadata().contains_key(LEADING_KEY)
    };

    fixture.lease.begin(2, &group());
    assert!(!fixture.lease.valid() && is_leading().await);
    fixture.lease.revoke();
    assert!(!is_leading().await);
}

#[tokio::test]
async fn votes_are_answered_and_a_grant_revokes_the_lease() {
    let fixture = Fixture::start().await;
    let (mut client, _) = fixture.client().await;
    fixture.lease.begin(2, &group());
    fixture.lease.acknowledged(
        1,
        2,
        Message::PlainHeartbeat,
        fixture.lease.send_time(),
        50_000,
    );
    assert!(fixture.lease.valid(), "node 2 leads");

    let vote_request = VoteRequest::new(Vote::new(3, 1), Some(id(9)));
    let answer = client.vote(vote_request.clone(), option()).await.unwrap();
    assert!(!answer.vote_granted && answer.last_log_id == Some(id(9)));
    assert!(fixture.lease.valid(), "a refusal changes nothing");
    assert!(
        client
            .pre_vote(vote_request.clone(), option())
            .await
            .unwrap()
            .vote_granted
    );
    assert!(fixture.lease.valid(), "a pre-vote changes nothing");

    fixture.raft.0.lock().grant = true;
    assert!(
        client
            .vote(vote_request, option())
            .await
            .unwrap()
            .vote_granted
    );
    assert!(
        !fixture.lease.valid(),
        "it granted: the other may lead by now"
    );
}

#[tokio::test]
async fn a_message_of_a_newer_leader_ends_the_lease() {
    let fixture = Fixture::start().await;
    for streamed in [false, true] {
        let (mut client, _) = fixture.client().await;
        let term = if streamed { 4 } else { 2 };
        fixture.lease.begin(term, &group());
        fixture.lease.acknowledged(
            1,
            term,
            Message::PlainHeartbeat,
            fixture.lease.send_time(),
            50_000,
        );
        assert!(fixture.lease.valid());

        let mut append = request(1, &[1]);
        append.vote = Vote::new_committed(term + 1, 1);
        if streamed {
            let answers = client
                .stream_append(stream::iter([append]), option())
                .await
                .unwrap();
            assert_eq!(answers.count().await, 1);
        } else {
            client
                .append_entries(append, option())
                .await
                .unwrap()
                .unwrap();
        }
        assert!(!fixture.lease.valid());
    }
}

#[tokio::test]
async fn a_node_that_is_not_admitted_takes_neither_votes_nor_entries() {
    let gate = VoteGate::unadmitted(Clock::system());
    let fixture = Fixture::start_gated(|_| gate.clone()).await;
    fixture.raft.0.lock().grant = true;
    let (mut client, _) = fixture.client().await;

    let vote_request = VoteRequest::new(Vote::new(3, 1), None);
    assert!(client.vote(vote_request.clone(), option()).await.is_err());
    assert!(
        client
            .pre_vote(vote_request.clone(), option())
            .await
            .is_err()
    );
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

    gate.admit();
    assert!(
        client
            .vote(vote_request, option())
            .await
            .unwrap()
            .vote_granted
    );
    assert!(client.append_entries(append(), option()).await.is_ok());
}

#[tokio::test]
async fn votes_and_heartbeats_reveal_a_lost_log_but_not_a_new_one() {
    let gate = VoteGate::unadmitted(Clock::system());
    let fixture = Fixture::start_gated(|_| gate.clone()).await;
    let (mut factory, lease) = fixture.factory();
    let mut client = factory.new_heartbeat_client(2, &fixture.member()).await;

    assert!(
        client
            .append_entries(request(0, &[]), option())
            .await
            .is_err()
    );
    assert_eq!(gate.remembered_by(), None, "a new learner");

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
    let vote_request = VoteRequest::new(Vote::new(3, 1), None);
    assert!(client.pre_vote(vote_request, option()).await.is_err());
    assert_eq!(gate.remembered_by(), Some(1), "a voter that is asked");
}

#[tokio::test]
async fn a_restarted_voter_grants_nothing_for_a_while() {
    let closed = |clock| VoteGate::closed_for(clock, Duration::from_millis(450));
    let fixture = Fixture::start_gated(closed).await;
    fixture.raft.0.lock().grant = true;
    let (mut client, _) = fixture.client().await;
    let vote_request = VoteRequest::new(Vote::new(3, 1), None);

    for _ in 0..2 {
        assert!(client.vote(vote_request.clone(), option()).await.is_err());
        assert!(
            client
                .pre_vote(vote_request.clone(), option())
                .await
                .is_err()
        );
        fixture.gate_clock.advance(225);
    }
    assert!(
        client
            .append_entries(request(1, &[1]), option())
            .await
            .is_ok(),
        "it follows at once"
    );

    fixture.gate_clock.advance(1);
    assert!(
        client
            .pre_vote(vote_request.clone(), option())
            .await
            .unwrap()
            .vote_granted
    );
    assert!(
        client
            .vote(vote_request, option())
            .await
            .unwrap()
            .vote_granted
    );
}

#[tokio::test]
async fn a_transfer_revokes_the_lease_before_it_is_sent() {
    let fixture = Fixture::start().await;
    let (mut client, lease) = fixture.client().await;
    lease.begin(2, &group());
    client
        .append_entries(request(1, &[1]), option())
        .await
        .unwrap()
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
        .unwrap()
        .unwrap();
    assert!(!lease.valid(), "for the rest of the term");
}

#[tokio::test]
async fn a_read_index_is_asked_of_the_leader() {
    let fixture = Fixture::start().await;
    let (factory, _) = fixture.factory();
    assert_eq!(
        factory
            .read_index(2, &fixture.member(), TIMEOUT)
            .await
            .unwrap(),
        id(55)
    );
}

#[tokio::test]
async fn each_certificate_authorizes_only_its_own_service() {
    let fixture = Fixture::start().await;
    // A node may vote in its own name, but not in another node's.
    let mut client = fixture.raw_client(1);
    let frame = |node| proto::Frame {
        body: wire::encode_vote(&VoteRequest::new(Vote::new(3, node), None)),
    };
    assert!(client.vote(frame(1)).await.is_ok());
    assert_eq!(
        client.vote(frame(3)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        client.pre_vote(frame(3)).await.unwrap_err().code(),
        Code::PermissionDenied
    );

    let append = proto::Frame {
        body: wire::encode_append(&request(1, &[1])),
    };
    let third = fixture.raw_client(3).append_once(append.clone()).await;
    assert_eq!(third.unwrap_err().code(), Code::PermissionDenied);
    let mut answers = fixture
        .raw_client(3)
        .append(stream::iter([append]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        answers.message().await.unwrap_err().code(),
        Code::PermissionDenied
    );

    // A malformed message is rejected.
    let garbage = client
        .append_once(proto::Frame {
            body: Bytes::from_static(b"\x01\x01..."),
        })
        .await;
    assert_eq!(garbage.unwrap_err().code(), Code::InvalidArgument);

    // An admin certificate may call the Admin service, but not the Peer service.
    let admin = fixture.admin().await;
    let status = AdminClient::new(admin.clone())
        .status(proto::Empty {})
        .await;
    assert_eq!(status.unwrap().into_inner().id, 2);
    let refused = PeerClient::new(admin).vote(frame(1)).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);

    let peers = fixture.peers(1);
    let relay = peers.open_relay(2, &fixture.addr).await;
    assert!(relay.is_ok());
    // A node rejects a caller that presents the node's own identity.
    let itself = fixture.raw_client(2).vote(frame(2)).await;
    assert!(itself.is_err());
}

#[tokio::test]
async fn a_node_at_the_admin_service_is_refused() {
    let fixture = Fixture::start().await;
    let node = Fixture::node(&fixture.dir, &fixture.authority, 1);
    let channel = fixture.channel(node).await;
    let refused = AdminClient::new(channel).status(proto::Empty {}).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_relay_is_a_byte_stream_with_an_identity() {
    let mut fixture = Fixture::start().await;
    let mut outgoing = fixture.peers(1).open_relay(2, &fixture.addr).await.unwrap();
    let mut incoming = tokio::time::timeout(TIMEOUT, fixture.relays.recv())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(incoming.from, pontoon_net::tls::Identity::Node(1));
    outgoing.write_all(b"hello").await.unwrap();
    let mut got = [0; 5];
    incoming.stream.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"hello");
    // The handshake fails if another node is at that address.
    assert!(fixture.peers(1).open_relay(3, &fixture.addr).await.is_err());
}

#[tokio::test]
async fn a_restarted_peer_is_reached_at_once() {
    let mut fixture = Fixture::start().await;
    let (mut client, _) = fixture.client().await;
    client
        .append_entries(request(1, &[1]), option())
        .await
        .unwrap()
        .unwrap();

    fixture.stop.send(true).unwrap();
    tokio::time::timeout(TIMEOUT, &mut fixture.served)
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

    let (_, _stop) = fixture.serve(&fixture.addr, fixture.service()).await;
    let restarted_at = Instant::now();
    let mut pauses = client.backoff().unwrap();
    let mut paused = Duration::ZERO;
    while client
        .append_entries(request(1, &[1]), option())
        .await
        .is_err()
    {
        let pause = pauses.next().unwrap();
        paused += pause;
        tokio::time::sleep(pause).await;
        assert!(restarted_at.elapsed() < TIMEOUT, "never reached again");
    }
    // Unlike the elapsed time, the sum of the pauses does not grow on a busy machine.
    assert!(paused < Duration::from_secs(2), "{paused:?}");
}

#[tokio::test]
async fn a_request_to_an_unreachable_peer_fails_quickly() {
    let fixture = Fixture::start().await;
    let (mut factory, _) = fixture.factory();
    // Use a dedicated loopback address, so that no other test takes the closed port.
    let closed = TcpListener::bind("127.0.0.4:0").await.unwrap();
    let nobody = Member {
        peer_addr: closed.local_addr().unwrap().to_string(),
        ..fixture.member()
    };
    drop(closed);
    let mut client = factory.new_client(2, &nobody).await;

    let started = Instant::now();
    let vote_request = VoteRequest::new(Vote::new(3, 1), None);
    let answer = client.vote(vote_request, option()).await;
    assert!(
        matches!(answer, Err(openraft::error::RPCError::Unreachable(_))),
        "{answer:?}"
    );
    assert!(started.elapsed() < TIMEOUT / 2);

    // Raft does not back off when a stream fails to open, so the client must.
    let started = Instant::now();
    for _ in 0..5 {
        let opened = client
            .stream_append(stream::iter([request(1, &[1])]), option())
            .await;
        assert!(opened.is_err());
    }
    assert!(
        started.elapsed() >= Duration::from_millis(100),
        "failed streams were retried without a delay: {:?}",
        started.elapsed()
    );

    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mute = Member {
        peer_addr: silent.local_addr().unwrap().to_string(),
        ..fixture.member()
    };
    let soon = Duration::from_millis(40);
    let mut client = fixture.client_with_lease(&mute, soon).await;
    let answer = client
        .append_entries(request(1, &[1]), RPCOption::new(soon))
        .await;
    assert!(
        matches!(answer, Err(openraft::error::RPCError::Timeout(_))),
        "{answer:?}"
    );
}

#[tokio::test]
async fn a_membership_counts_before_it_is_sent() {
    let fixture = Fixture::start().await;
    let (mut client, lease) = fixture.client().await;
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
