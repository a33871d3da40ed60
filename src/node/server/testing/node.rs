//! A node for tests of whole connections, which run over in-memory streams.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use pontoon_engine::Engine;
use pontoon_engine::command::Settings;
use pontoon_keyspace::types::Seed;
use pontoon_net::transport::Stream;

use crate::conn::Conn;
use crate::{Clients, ClusterView, Options, Peer, Server, Session};
use crate::{Dial, forward};

/// The channel on which a test answers a read index request.
type ReadIndexSender = oneshot::Sender<Result<u64, String>>;

/// A stand-in for the primary. It passes each read index request to the test, which answers it.
struct FakePrimary(mpsc::UnboundedSender<ReadIndexSender>);

impl Dial for FakePrimary {
    fn dial(&self, _: u64) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        Box::pin(async { Err(std::io::Error::other("no other node here")) })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        let (tx, rx) = oneshot::channel();
        let _ = self.0.send(tx);
        Box::pin(async { rx.await.unwrap_or_else(|_| Err("gone".into())) })
    }
}

/// A node whose commits, lease and view of the cluster the test controls.
pub(crate) struct TestNode {
    pub server: Arc<Server>,
    pub engine: Arc<Engine>,
    pub lease: Arc<AtomicBool>,
    /// Connections that a test keeps open.
    pub callers: Mutex<Vec<BufReader<DuplexStream>>>,
    read_index_requests: Mutex<mpsc::UnboundedReceiver<ReadIndexSender>>,
    pub view: watch::Sender<ClusterView>,
}

impl TestNode {
    pub(crate) fn new(linearizable: bool) -> TestNode {
        let (sender, read_index_requests) = mpsc::unbounded_channel();
        TestNode::build(
            linearizable,
            ClusterView::default(),
            Arc::new(FakePrimary(sender)),
            read_index_requests,
        )
    }

    /// Node 2, a standby that reaches the primary, node 1, through `relay`.
    pub(crate) fn standby(relay: Arc<dyn Dial>) -> TestNode {
        TestNode::member(2, relay)
    }

    /// Creates a member of a cluster whose primary is node 1. It reaches the others through
    /// `relay`.
    pub(crate) fn member(node_id: u64, relay: Arc<dyn Dial>) -> TestNode {
        let view = ClusterView {
            node_id,
            ..ClusterView::default()
        };
        let node = TestNode::build(true, view, relay, mpsc::unbounded_channel().1);
        node.set_primary(1);
        node
    }

    /// Updates this node's view of the primary.
    pub(crate) fn set_primary(&self, id: u64) {
        let leader = Some(Peer {
            id,
            ..Peer::default()
        });
        self.view.send_modify(|view| view.leader = leader);
    }

    fn build(
        linearizable: bool,
        view: ClusterView,
        relay: Arc<dyn Dial>,
        read_index_requests: mpsc::UnboundedReceiver<ReadIndexSender>,
    ) -> TestNode {
        let clients = Clients::new(view.node_id.max(1));
        let seed = Seed::new(1, 2);
        let engine = Engine::new(
            pontoon_keyspace::Keyspace::new(16, seed),
            Settings::default(),
        );
        let empty = pontoon_keyspace::Keyspace::new(16, seed);
        engine.lock().reset(empty, Default::default(), (0, 0));

        let lease = Arc::new(AtomicBool::new(true));
        let held = lease.clone();
        engine.set_lease(move || held.load(Ordering::SeqCst));

        let (view_out, view) = watch::channel(view);
        let options = Options {
            password: Vec::new(),
            restricted: Default::default(),
            maxclients: 10,
            redirect: false,
            staleness_ms: 1000,
            linearizable,
            port: 0,
            scripting: true,
            functions: true,
            proxy_key: None,
            certificates: Vec::new(),
        };

        let server = Server::new(engine.clone(), options, clients, view, relay);
        TestNode {
            server: Arc::new(server),
            engine,
            lease,
            callers: Mutex::default(),
            read_index_requests: Mutex::new(read_index_requests),
            view: view_out,
        }
    }

    /// Makes this node the primary of a term. Returns the entry that opens its epoch.
    pub(crate) fn lead(&self, term: u64, index: u64) -> Bytes {
        let open = self.engine.lock().open_epoch(term);
        self.apply(index, &open);
        assert!(self.engine.leading());
        open
    }

    pub(crate) fn apply(&self, index: u64, payload: &Bytes) {
        self.engine.lock().apply(index, 1, payload).unwrap();
    }

    pub(crate) fn client(&self) -> BufReader<DuplexStream> {
        self.connect(self.session()).0
    }

    /// Creates a session that has logged in, and is not connected yet.
    pub(crate) fn session(&self) -> Session {
        let clients = &self.server.clients;
        let client = clients.add("test".into(), "test".into(), -1, 10).unwrap();
        let mut session = Session::new(client);
        session.login.authenticated = true;
        session
    }

    /// Returns the client's end of a connection with this session, and the task that serves it.
    pub(crate) fn connect(&self, session: Session) -> (BufReader<DuplexStream>, JoinHandle<()>) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let conn = Conn::open(far, self.server.clone(), session);
        (BufReader::new(near), tokio::task::spawn_local(conn.run()))
    }

    /// Waits until this many commands were run.
    pub(crate) async fn wait_for_commands(&self, commands: u64) {
        while self.server.counters.commands.load(Ordering::SeqCst) < commands {
            tokio::task::yield_now().await;
        }
    }

    pub(crate) async fn proposal(&self) -> Bytes {
        loop {
            if let Some(mut proposal) = self.engine.lock().take_proposal() {
                return proposal.payloads.remove(0);
            }
            tokio::task::yield_now().await;
        }
    }

    pub(crate) async fn read_index_request(&self) -> ReadIndexSender {
        loop {
            if let Ok(answer) = self.read_index_requests.lock().try_recv() {
                return answer;
            }
            tokio::task::yield_now().await;
        }
    }
}

pub(crate) async fn line(client: &mut BufReader<DuplexStream>) -> String {
    let mut line = String::new();
    client.read_line(&mut line).await.unwrap();
    line.trim_end().to_string()
}

pub(crate) async fn send(client: &mut BufReader<DuplexStream>, text: &str) {
    client.write_all(text.as_bytes()).await.unwrap();
}

/// Runs a test with a timeout, on a runtime whose connections are local tasks.
pub(crate) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async {
        tokio::time::timeout(Duration::from_secs(20), test)
            .await
            .expect("the test ends in time");
    });
}

/// A dialer that connects to the given server in this process, whichever node is requested.
pub(crate) struct DirectDial(pub Arc<Server>);

impl Dial for DirectDial {
    fn dial(&self, _: u64) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::task::spawn_local(forward::accept(self.0.clone(), Box::new(far)));
        Box::pin(async { Ok(Box::new(near) as Stream) })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        Box::pin(async { Ok(self.0.engine.lock().applied.0) })
    }
}
