//! Tests of append streams that move from gRPC to a link.

use openraft::raft::AppendResult;

use super::*;

/// An open stream of appends to node 2.
struct Appends<'a> {
    requests: mpsc::UnboundedSender<AppendEntriesRequest<Config>>,
    replies: stream::BoxStream<'a, Result<AppendResult<Config>, RPCError<Config>>>,
    last_index: u64,
}

impl<'a> Appends<'a> {
    async fn open(client: &'a mut Client) -> Self {
        let (requests, input) = mpsc::unbounded_channel();
        let input = tokio_stream::wrappers::UnboundedReceiverStream::new(input);
        Appends {
            requests,
            replies: client.stream_append(input, option()).await.unwrap(),
            last_index: 0,
        }
    }

    /// Opens a stream, and keeps it busy until it has moved to a link.
    async fn on_link(client: &'a mut Client, raft: &MockRaft) -> Self {
        let mut appends = Self::open(client).await;
        let grpc_stream = raft.0.lock().streams;
        let started = Instant::now();
        while raft.0.lock().last_used_stream <= grpc_stream {
            appends.replicate(&[1; 8]).await;
            assert!(started.elapsed() < 3 * TIMEOUT, "no link is used");
        }
        appends
    }

    /// Sends one request for each length, and checks that all are acknowledged in order.
    async fn replicate(&mut self, lens: &[usize]) {
        for (index, len) in (self.last_index + 1..).zip(lens) {
            self.requests.send(request(index, &[*len])).unwrap();
        }
        for _ in lens {
            self.last_index += 1;
            let reply = self.replies.next().await.unwrap();
            assert_eq!(reply.unwrap().unwrap(), Some(id(self.last_index)));
        }
    }
}

#[tokio::test]
async fn a_stream_moves_to_a_link_in_order_and_feeds_the_lease() {
    let fixture = Fixture::start().await;
    let (mut client, lease) = fixture.client().await;
    let mut appends = Appends::on_link(&mut client, &fixture.raft).await;

    appends.replicate(&[1, limits::APPEND_LEN, 1]).await;
    lease.begin(2, &group());
    appends.replicate(&[1; 2 * limits::APPEND_INFLIGHT]).await;
    assert!(lease.valid());
    assert!(lease.remaining_ms() <= 45_000, "longer than it promises");

    let last = request(appends.last_index + 1, &[1]);
    appends.requests.send(last).unwrap();
    drop(appends.requests);
    let rest: Vec<_> = appends.replies.collect().await;
    assert!(matches!(rest[..], [Ok(Ok(_))]), "{rest:?}");
}

#[tokio::test]
async fn a_conflict_is_reported_on_a_link() {
    let fixture = Fixture::start().await;
    let (mut client, _) = fixture.client().await;
    let appends = Appends::on_link(&mut client, &fixture.raft).await;

    fixture.raft.0.lock().conflict_at = Some(1);
    appends.requests.send(request(1, &[1])).unwrap();
    let rest: Vec<_> = appends.replies.collect().await;
    assert!(matches!(rest[..], [Ok(Err(AppendError::Conflict { .. }))]));
}

#[tokio::test]
async fn a_link_refuses_an_append_in_the_name_of_another_node() {
    let fixture = Fixture::start().await;
    let (mut client, _) = fixture.client().await;
    let appends = Appends::on_link(&mut client, &fixture.raft).await;

    let mut append = request(1, &[1]);
    append.vote = Vote::new_committed(2, 3);
    appends.requests.send(append).unwrap();
    let rest: Vec<_> = appends.replies.collect().await;
    assert!(matches!(rest[..], [Err(RPCError::Unreachable(_))]));
}

#[tokio::test]
async fn a_link_needs_an_admitted_follower_and_a_node_certificate() {
    let gate = VoteGate::unadmitted(Clock::system());
    let fixture = Fixture::start_gated(|_| gate.clone()).await;
    let node = fixture.peers(1);
    assert!(node.open_append_link(2, &fixture.addr).await.is_err());
    gate.admit();
    assert!(node.open_append_link(2, &fixture.addr).await.is_ok());

    let issued = fixture.authority.issue_admin("c").unwrap();
    let dial = TlsDial {
        credentials: fixture.credentials("admin", &issued),
        time: TIMEOUT,
    };
    let admin = Peers::new(Arc::new(dial)).unwrap();
    assert!(admin.open_append_link(2, &fixture.addr).await.is_err());
}

#[tokio::test]
async fn a_follower_that_is_rolled_back_is_reached_over_grpc() {
    let mut fixture = Fixture::start().await;
    let (mut client, _) = fixture.client().await;
    let Appends {
        requests: _open,
        replies,
        ..
    } = Appends::on_link(&mut client, &fixture.raft).await;

    fixture.stop.send(true).unwrap();
    (&mut fixture.served).await.unwrap().unwrap();
    let rest: Vec<_> = replies.collect().await;
    assert!(matches!(rest[..], [Err(RPCError::Unreachable(_))]));
    let heartbeat = || request(1, &[]);
    assert!(client.append_entries(heartbeat(), option()).await.is_err());

    let (_, _stop) = fixture.serve_without_links(&fixture.addr).await;
    let started = Instant::now();
    while client.append_entries(heartbeat(), option()).await.is_err() {
        assert!(started.elapsed() < TIMEOUT, "never reached again");
    }
    Appends::open(&mut client).await.replicate(&[1, 1]).await;
}
