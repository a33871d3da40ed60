//! Tests of clients of a standby, with two nodes and a manually replicated log.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::mpsc;

use pontoon_net::transport::{BoxFuture, Stream};

use crate::forward;
use crate::testing::{DirectDial, TestNode, line, run, send};
use crate::{Dial, Server};

/// Makes a node the primary of a term, with batches that commit at once. Returns its log.
pub(super) fn lead_with_autocommit(node: &TestNode, term: u64) -> Rc<RefCell<Vec<Bytes>>> {
    let log = Rc::new(RefCell::new(vec![node.lead(term, 1)]));
    let engine = node.server.engine.clone();
    let written = log.clone();

    tokio::task::spawn_local(async move {
        loop {
            let proposal = engine.lock().take_proposal();
            for payload in proposal.into_iter().flat_map(|p| p.payloads) {
                written.borrow_mut().push(payload.clone());
                let index = written.borrow().len() as u64;
                engine.lock().apply(index, 1, &payload).expect("applies");
            }
            tokio::task::yield_now().await;
        }
    });
    log
}

/// A primary whose batches commit at once, and a standby that applies them in `catch_up`.
struct Pair {
    primary: TestNode,
    standby: TestNode,
    log: Rc<RefCell<Vec<Bytes>>>,
}

impl Pair {
    fn new() -> Pair {
        let primary = TestNode::new(false);
        let log = lead_with_autocommit(&primary, 1);
        let standby = TestNode::standby(Arc::new(DirectDial(primary.server.clone())));
        for node in [&primary, &standby] {
            node.server.listen_to_engine();
        }
        let pair = Pair {
            primary,
            standby,
            log,
        };
        pair.catch_up();
        pair
    }

    /// Applies the missing log entries at the standby.
    fn catch_up(&self) {
        let from = self.standby.server.engine.lock().applied.0;
        for (at, payload) in self.log.borrow().iter().enumerate().skip(from as usize) {
            self.standby.apply(at as u64 + 1, payload);
        }
    }
}

/// Sends a request, and returns all lines received up to the end of its reply, joined by spaces.
async fn ask(client: &mut BufReader<DuplexStream>, request: &str) -> String {
    send(client, &format!("{request}\r\nECHO over\r\n")).await;
    let mut lines = Vec::new();
    loop {
        match line(client).await {
            end if end == "over" => break,
            other => lines.push(other),
        }
    }
    lines.pop();
    lines.join(" ")
}

const INVALIDATE_K: &str = ">2 $10 invalidate *1 $1 k";
const INVALIDATE_ALL: &str = ">2 $10 invalidate _";

#[test]
fn a_forwarded_client_is_listed_at_the_primary() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        assert_eq!(ask(&mut client, "CLIENT SETNAME me").await, "+OK");

        let mut other = pair.primary.client();
        for caller in [&mut client, &mut other] {
            let list = ask(caller, "CLIENT LIST").await;
            assert_eq!(list.matches("name=me ").count(), 1, "{list}");
            assert_eq!(list.matches("id=").count(), 2, "{list}");
        }

        let id = ask(&mut client, "CLIENT ID").await;
        assert_eq!(id, format!(":{}", 2_u64 << 40 | 1));
        assert_eq!(
            ask(&mut other, &format!("CLIENT KILL ID {}", &id[1..])).await,
            ":1"
        );
        assert_eq!(line(&mut client).await, "", "it is disconnected");
    });
}

#[test]
fn readonly_returns_a_session_to_its_standby() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        assert_eq!(ask(&mut client, "SET k old").await, "+OK");
        pair.catch_up();
        assert_eq!(pair.primary.server.clients.len(), 1);

        // The requests pipelined behind READONLY run at the standby too.
        assert_eq!(ask(&mut client, "READONLY\r\nGET k").await, "+OK $3 old");
        while !pair.primary.server.clients.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&mut client, "SELECT 0\r\nGET k").await, "+OK $3 old");
        assert!(pair.primary.server.clients.is_empty());

        // READONLY inside a transaction does not move the session.
        let transaction = "READWRITE\r\nMULTI\r\nSET k new\r\nREADONLY\r\nEXEC";
        assert_eq!(
            ask(&mut client, transaction).await,
            "+OK +OK +QUEUED +QUEUED *2 +OK +OK"
        );
    });
}

#[test]
fn without_a_primary_a_standby_runs_local_commands() {
    run(async {
        let alone = TestNode::standby(TestNode::new(false).server.relay.clone());
        let mut client = alone.client();
        assert_eq!(
            ask(&mut client, "CLIENT SETNAME me\r\nCLIENT GETNAME").await,
            "+OK $2 me"
        );
    });
}

/// A forwarded client gets its invalidations only from the primary, no matter when the standby
/// applies the writes.
#[test]
fn a_forwarded_client_gets_each_invalidation_once() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        let mut writer = pair.primary.client();
        ask(&mut client, "HELLO 3").await;
        assert_eq!(ask(&mut client, "CLIENT TRACKING ON").await, "+OK");

        ask(&mut writer, "SET k 1").await;
        assert_eq!(ask(&mut client, "GET k").await, "$1 1");
        pair.catch_up();
        assert_eq!(
            ask(&mut client, "PING").await,
            "+PONG",
            "the client has already read that change"
        );

        ask(&mut writer, "SET k 2").await;
        assert_eq!(
            ask(&mut client, "PING").await,
            format!("{INVALIDATE_K} +PONG")
        );
        pair.catch_up();
        assert_eq!(ask(&mut client, "GET k").await, "$1 2");
    });
}

#[test]
fn tracking_redirects_work_between_forwarded_clients() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        let mut other = pair.standby.client();
        ask(&mut other, "HELLO 3").await;
        let id = ask(&mut other, "CLIENT ID").await;
        let redirect = format!("CLIENT TRACKING ON REDIRECT {}", &id[1..]);
        assert_eq!(ask(&mut client, &redirect).await, "+OK");
        ask(&mut client, "GET k").await;
        ask(&mut pair.primary.client(), "SET k 1").await;
        assert_eq!(
            ask(&mut other, "PING").await,
            format!("{INVALIDATE_K} +PONG")
        );
    });
}

/// Tracked keys do not move with a session, so each move invalidates the client's whole cache.
#[test]
fn moving_a_session_invalidates_its_cache() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        let mut writer = pair.primary.client();
        ask(&mut client, "HELLO 3").await;
        assert_eq!(
            ask(&mut client, "READONLY\r\nCLIENT TRACKING ON\r\nGET k").await,
            "+OK +OK _"
        );

        ask(&mut writer, "SET k 1").await;
        assert_eq!(
            ask(&mut client, "PING").await,
            "+PONG",
            "not applied here yet"
        );
        pair.catch_up();
        assert_eq!(
            ask(&mut client, "GET k").await,
            format!("{INVALIDATE_K} $1 1")
        );

        assert_eq!(
            ask(&mut client, "SET other 1").await,
            format!("{INVALIDATE_ALL} +OK")
        );
        assert_eq!(ask(&mut client, "GET k").await, "$1 1");

        assert_eq!(
            ask(&mut client, "READONLY").await,
            format!("+OK {INVALIDATE_ALL}")
        );
        ask(&mut writer, "SET k 2").await;
        assert_eq!(ask(&mut client, "PING").await, "+PONG");
    });
}

/// Connects the nodes of this process by id. A missing node accepts connections and never reads.
pub(super) struct Network {
    nodes: Mutex<BTreeMap<u64, Arc<Server>>>,
    hung: Mutex<Vec<DuplexStream>>,
    connections: AtomicUsize,
    /// Links are dialed by tasks that cannot spawn the local task of a connection.
    accepted: mpsc::UnboundedSender<(Arc<Server>, DuplexStream)>,
}

impl Default for Network {
    fn default() -> Network {
        let (accepted, mut incoming) = mpsc::unbounded_channel();
        tokio::task::spawn_local(async move {
            while let Some((server, stream)) = incoming.recv().await {
                tokio::task::spawn_local(forward::accept(server, Box::new(stream)));
            }
        });

        Network {
            nodes: Mutex::default(),
            hung: Mutex::default(),
            connections: AtomicUsize::new(0),
            accepted,
        }
    }
}

impl Dial for Network {
    fn dial(
        &self,
        node: u64,
    ) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        self.connections.fetch_add(1, Relaxed);
        let (near, far) = tokio::io::duplex(1 << 10);
        match self.nodes.lock().get(&node) {
            Some(server) => drop(self.accepted.send((server.clone(), far))),
            None => self.hung.lock().push(far),
        }
        Box::pin(async { Ok(Box::new(near) as Stream) })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        Box::pin(async { Err("nobody asks".into()) })
    }
}

/// Creates nodes 1 to 3, with node 1 as the primary.
pub(super) fn three_nodes() -> (Arc<Network>, [TestNode; 3]) {
    let network = Arc::new(Network::default());
    let nodes = [1, 2, 3].map(|id| TestNode::member(id, network.clone()));
    for (id, node) in (1..).zip(&nodes) {
        network.nodes.lock().insert(id, node.server.clone());
    }
    lead_with_autocommit(&nodes[0], 1);
    (network, nodes)
}

async fn wait_for_blocked(node: &TestNode, clients: usize) {
    while node.server.engine.lock().blocking.len() != clients {
        tokio::task::yield_now().await;
    }
}

/// Makes node 2 the primary, and notifies all nodes.
pub(super) fn switch_over(nodes: &[TestNode; 3]) {
    nodes[0].server.engine.lock().end_epoch();
    lead_with_autocommit(&nodes[1], 2);
    nodes.iter().for_each(|node| node.set_primary(2));
}

#[test]
fn blocked_clients_are_served_by_the_next_primary() {
    run(async {
        let (_network, nodes) = three_nodes();
        let mut clients = [&nodes[0], &nodes[2]].map(TestNode::client);
        for client in &mut clients {
            send(client, "BLPOP k 0\r\nLLEN k\r\n").await;
        }
        wait_for_blocked(&nodes[0], 2).await;

        switch_over(&nodes);
        wait_for_blocked(&nodes[1], 2).await;

        let mut producer = nodes[1].client();
        for (at, client) in clients.iter_mut().enumerate() {
            // Send half a request while blocked. It must be joined with its other half later.
            send(client, "PI").await;
            assert_eq!(ask(&mut producer, &format!("LLEN k{at}")).await, ":0");
        }

        assert_eq!(ask(&mut producer, "RPUSH k a b c").await, ":3");
        let mut got = Vec::new();
        for client in &mut clients {
            for expected in ["*2", "$1", "k", "$1"] {
                assert_eq!(line(client).await, expected);
            }
            got.push(line(client).await);
            assert_eq!(line(client).await, ":1");
            send(client, "NG\r\n").await;
            assert_eq!(line(client).await, "+PONG");
        }
        got.sort();
        assert_eq!(got, ["a", "b"]);
    });
}

#[test]
fn a_capability_follows_its_client_to_the_next_primary() {
    run(async {
        let (_network, nodes) = three_nodes();
        let mut clients = [&nodes[0], &nodes[2]].map(TestNode::client);
        for client in &mut clients {
            assert_eq!(ask(client, "CLIENT CAPA REDIRECT").await, "+OK");
            send(client, "BLPOP k 0\r\n").await;
        }

        wait_for_blocked(&nodes[0], 2).await;
        switch_over(&nodes);
        wait_for_blocked(&nodes[1], 2).await;
        let list = ask(&mut nodes[1].client(), "CLIENT LIST CAPA r").await;
        assert_eq!(list.matches("id=").count(), 2, "{list}");
    });
}

#[test]
fn a_client_that_leaves_during_a_failover_pops_nothing() {
    run(async {
        let (_network, nodes) = three_nodes();
        let mut client = nodes[0].client();
        send(&mut client, "BLPOP k 0\r\n").await;
        wait_for_blocked(&nodes[0], 1).await;

        // The node sees the failover and the disconnect together, as after a pause.
        nodes[0].server.engine.lock().end_epoch();
        drop(client);
        lead_with_autocommit(&nodes[1], 2);
        let mut producer = nodes[1].client();
        assert_eq!(ask(&mut producer, "RPUSH k a").await, ":1");

        nodes.iter().for_each(|node| node.set_primary(2));
        while !nodes[0].server.clients.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&mut producer, "LLEN k").await, ":1");
    });
}

/// XREAD resolved `$` to the ID of an uncommitted stream entry. The failover rolls that entry back,
/// so the read cannot resume at the next primary.
#[test]
fn a_read_blocked_after_an_undone_entry_gets_an_error() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut writer = node.client();
        let mut reader = node.client();
        send(&mut writer, "XADD s 5 f v\r\n").await;
        node.wait_for_commands(1).await;
        send(&mut reader, "XREAD BLOCK 0 STREAMS s $\r\n").await;
        wait_for_blocked(&node, 1).await;

        node.server.engine.lock().end_epoch();
        assert!(line(&mut reader).await.starts_with("-UNBLOCKED"));
        assert_eq!(line(&mut writer).await, "", "it is disconnected");
    });
}

#[test]
fn a_subscriber_is_resumed_only_if_its_user_exists() {
    run(async {
        let (network, nodes) = three_nodes();
        let server = &nodes[0].server;
        let channel = Bytes::from_static(b"__redis__:invalidate");
        let preamble = |user: &str| forward::Preamble {
            authenticated: true,
            user: user.into(),
            names: [vec![channel.clone()], Vec::new(), Vec::new()],
            ..forward::Preamble::default()
        };

        let mut deleted = network.dial(1).await.unwrap();
        deleted.write_all(&preamble("gone").encode()).await.unwrap();
        deleted.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(server.hub.subscribers(&channel, false), 0);

        let mut existing = network.dial(1).await.unwrap();
        existing
            .write_all(&preamble("default").encode())
            .await
            .unwrap();
        // Invalidations may have been missed during the move, so all keys are invalidated.
        let mut message = [0; 49];
        existing.read_exact(&mut message).await.unwrap();
        let text = String::from_utf8_lossy(&message);
        assert!(text.contains("__redis__:invalidate"), "{text}");
        let clients = server.clients.list();
        assert_eq!(clients[0].about.lock().all_subscriptions(), 1);
    });
}

/// The standby must notice the failover even while its write to the hung primary is blocked on full
/// buffers.
#[test]
fn a_write_to_a_hung_former_primary_closes_the_connection() {
    run(async {
        let (network, nodes) = three_nodes();
        network.nodes.lock().remove(&1);
        let mut client = nodes[2].client();
        send(&mut client, &format!("SET k {}\r\n", "v".repeat(1 << 14))).await;
        while network.hung.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        nodes[2].set_primary(2);
        assert_eq!(line(&mut client).await, "", "its outcome is not known");
    });
}

#[test]
fn a_read_that_a_deposed_primary_cannot_confirm_is_run_again() {
    run(async {
        let network = Arc::new(Network::default());
        let nodes = [1, 2, 3].map(|id| TestNode::member(id, network.clone()));
        for (id, node) in (1..).zip(&nodes) {
            network.nodes.lock().insert(id, node.server.clone());
        }

        // Nothing commits here, so the read waits for the write.
        nodes[0].lead(1, 1);
        let mut writer = nodes[2].client();
        let mut reader = nodes[2].client();
        send(&mut writer, "INCR k\r\n").await;
        nodes[0].wait_for_commands(1).await;
        send(&mut reader, "EXISTS k\r\n").await;
        nodes[0].wait_for_commands(2).await;

        switch_over(&nodes);
        assert_eq!(line(&mut writer).await, "", "it is disconnected");
        assert_eq!(line(&mut reader).await, ":0");
    });
}

#[test]
fn a_read_that_no_primary_survives_is_not_repeated_for_ever() {
    run(async {
        let (network, nodes) = three_nodes();
        network.nodes.lock().remove(&1);
        let mut client = nodes[2].client();
        send(&mut client, "GET k\r\n").await;
        let mut attempts = 0;
        while !nodes[2].server.clients.is_empty() {
            attempts += network.hung.lock().drain(..).count();
            tokio::task::yield_now().await;
        }
        assert_eq!((attempts, line(&mut client).await), (4, String::new()));
    });
}

#[test]
fn a_forwarded_client_that_leaves_between_two_primaries_pops_nothing() {
    run(async {
        let (_network, nodes) = three_nodes();
        let mut client = nodes[2].client();
        send(&mut client, "BLPOP k 0\r\n").await;
        wait_for_blocked(&nodes[0], 1).await;

        // The standby gets the request back, but does not know the new primary yet.
        nodes[2].view.send_modify(|view| view.leader = None);
        nodes[0].server.engine.lock().end_epoch();
        lead_with_autocommit(&nodes[1], 2);
        nodes[0].set_primary(2);
        while nodes[2].server.counters.returned.load(Relaxed) == 0 {
            tokio::task::yield_now().await;
        }

        drop(client);
        let mut producer = nodes[1].client();
        assert_eq!(ask(&mut producer, "RPUSH k a").await, ":1");
        nodes[2].set_primary(2);
        while !nodes[2].server.clients.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&mut producer, "LLEN k").await, ":1");
    });
}

#[test]
fn a_session_whose_user_was_deleted_on_its_way_is_closed_without_a_reply() {
    run(async {
        let (network, _nodes) = three_nodes();
        let preamble = forward::Preamble {
            authenticated: true,
            user: "deleted".into(),
            ..forward::Preamble::default()
        };

        let mut stream = network.dial(1).await.unwrap();
        stream.write_all(&preamble.encode()).await.unwrap();
        stream.write_all(b"GET k\r\n").await.unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, "");
    });
}

#[test]
fn without_a_new_primary_only_a_new_session_gets_an_error() {
    run(async {
        let (_network, nodes) = three_nodes();
        let mut clients = [&nodes[0], &nodes[2]].map(TestNode::client);
        for client in &mut clients {
            send(client, "BLPOP k 0\r\n").await;
        }
        wait_for_blocked(&nodes[0], 2).await;

        nodes[0].server.engine.lock().end_epoch();
        let mut new = nodes[0].client();
        send(&mut new, "GET k\r\n").await;
        assert!(line(&mut new).await.starts_with("-CLUSTERDOWN"));
        for client in &mut clients {
            assert_eq!(line(client).await, "", "it is disconnected");
        }
    });
}

/// Makes node 3 forward its sessions over links.
fn linked_standby(direct: Arc<dyn Dial>) -> TestNode {
    TestNode::member(3, Arc::new(forward::Links::new(direct)))
}

#[test]
fn all_sessions_share_one_link_to_each_primary() {
    run(async {
        let (network, [first, second, _]) = three_nodes();
        let nodes = [first, second, linked_standby(network.clone())];
        let mut clients = [&nodes[2]; 8].map(TestNode::client);
        for client in &mut clients {
            send(client, "BLPOP k 0\r\n").await;
        }
        wait_for_blocked(&nodes[0], 8).await;
        assert_eq!(network.connections.load(Relaxed), 1);

        switch_over(&nodes);
        wait_for_blocked(&nodes[1], 8).await;
        let mut producer = nodes[2].client();
        assert_eq!(ask(&mut producer, "RPUSH k a a a a a a a a").await, ":8");
        for client in &mut clients {
            assert_eq!(ask(client, "LLEN k").await, "*2 $1 k $1 a :0");
        }

        // Node 1 has no links here, and dials the new primary before it hands a session back.
        assert_eq!(network.connections.load(Relaxed), 2 + 8);
    });
}

/// Closes the first connection, as a node that is stopping does.
struct ClosesOnce {
    network: Arc<Network>,
    greetings: AtomicUsize,
}

impl Dial for ClosesOnce {
    fn dial(&self, node: u64) -> BoxFuture<'_, std::io::Result<Stream>> {
        Box::pin(async move {
            if self.greetings.swap(1, Relaxed) == 0 {
                return Ok(Box::new(tokio::io::duplex(1).0) as Stream);
            }
            self.network.dial(node).await
        })
    }

    fn read_index(&self) -> BoxFuture<'_, Result<u64, String>> {
        self.network.read_index()
    }
}

#[test]
fn a_link_that_was_refused_is_opened_again() {
    run(async {
        let (network, _nodes) = three_nodes();
        let standby = linked_standby(Arc::new(ClosesOnce {
            network: network.clone(),
            greetings: AtomicUsize::new(0),
        }));

        let relay = &standby.server.relay;
        assert!(relay.dial(1).await.is_err());
        for _ in 0..3 {
            assert!(relay.dial(1).await.is_ok());
        }
        assert_eq!(network.connections.load(Relaxed), 1);
    });
}
