//! The gateway's listeners, its worker threads and the life cycle of a connection.
//!
//! One thread accepts connections and distributes them to one worker per core. Each worker has its
//! own single-threaded runtime, so a connection's data never moves between threads. A table lists
//! every connection by its node, so that all connections to a lost node can be closed at once.
//! Both listeners share the workers, the table and the connection limit.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{AbortHandle, Abortable};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use pontoon_admin_client::topology::{GRACE, SILENCE, Topology};
use pontoon_net::socket::tune;
use pontoon_net::tls::proxy::Key;

use super::handoff::{Ended, Hands};
use super::proxy;
use super::routing::{self, CutOff, Endpoint};
use crate::limits;

/// How a gateway behaves.
#[derive(Debug, Clone)]
pub struct Options {
    /// Where clients connect.
    pub listen: SocketAddr,
    /// How long a new connection waits for a primary. Then it is closed.
    pub wait: Duration,
    /// The most connections at a time. One more is closed at once.
    pub connections_max: usize,
    /// Threads that move bytes. 0: as many as there are cores.
    pub threads: usize,
    /// Lets other gateway processes listen on the same address; the kernel spreads connections over them.
    pub shared: bool,
    /// With it nodes are told who the clients are.
    pub proxy_key: Option<Key>,
    /// The cluster's id: with it connections are handed to those of its nodes that are on this machine.
    pub cluster: Option<String>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            wait: Duration::from_secs(5),
            connections_max: limits::GATEWAY_CONNECTIONS_MAX,
            threads: 0,
            shared: false,
            proxy_key: None,
            cluster: None,
        }
    }
}

/// A listener that runs. Dropping it ends it and all its connections.
pub struct Gateway {
    addr: SocketAddr,
    replica_addr: Option<SocketAddr>,
    state: Arc<State>,
    tasks: JoinSet<()>,
}

/// A connection on its way to a worker.
type Accepted = (std::net::TcpStream, Endpoint);

struct State {
    view: watch::Receiver<Topology>,
    options: Options,
    /// Connections that exist, waiting ones included.
    count: AtomicUsize,
    /// Counts replica connections, to spread them over the standbys.
    turn: AtomicUsize,
    table: Mutex<Table>,
    hands: Option<Hands>,
    /// The gateway ends, and with it no connection that was handed to a node.
    ending: AtomicBool,
}

/// Which connection goes to which node.
#[derive(Default)]
struct Table {
    next: u64,
    by_node: HashMap<(u64, Endpoint), HashMap<u64, AbortHandle>>,
}

impl Gateway {
    /// Listens at `options.listen` and follows `view`.
    ///
    /// # Errors
    /// When the address cannot be listened on.
    pub fn start(options: Options, view: watch::Receiver<Topology>) -> io::Result<Gateway> {
        Gateway::start_with_replica(options, None, view)
    }

    /// Like [`Gateway::start`], with a second listener at `replica` that leads to the standbys.
    ///
    /// # Errors
    /// When an address cannot be listened on; the error names it.
    pub fn start_with_replica(
        options: Options,
        replica: Option<SocketAddr>,
        view: watch::Receiver<Topology>,
    ) -> io::Result<Gateway> {
        let listen = |addr: SocketAddr| {
            bind(addr, options.shared).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot listen on {addr}: {error}"))
            })
        };
        let listener = listen(options.listen)?;
        let replica = replica.map(listen).transpose()?;
        let addr = listener.local_addr()?;
        let replica_addr = replica.as_ref().map(|l| l.local_addr()).transpose()?;
        let threads = match options.threads {
            0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            n => n,
        };
        let state = Arc::new(State {
            view,
            hands: options.cluster.clone().map(Hands::new),
            options,
            count: AtomicUsize::new(0),
            turn: AtomicUsize::new(0),
            table: Mutex::default(),
            ending: AtomicBool::new(false),
        });
        let workers = (0..threads)
            .map(|n| worker(n, state.clone()))
            .collect::<io::Result<Vec<_>>>()?;
        let mut tasks = JoinSet::new();
        if let Some(replica) = replica {
            tasks.spawn(accept(
                replica,
                Endpoint::Replica,
                workers.clone(),
                state.clone(),
            ));
        }
        tasks.spawn(accept(listener, Endpoint::Primary, workers, state.clone()));
        tasks.spawn(cut(state.clone()));
        Ok(Gateway {
            addr,
            replica_addr,
            state,
            tasks,
        })
    }

    /// The address of the replica endpoint, if there is one, with its port resolved.
    #[must_use]
    pub fn replica_addr(&self) -> Option<SocketAddr> {
        self.replica_addr
    }

    /// The address that is listened on, with its port resolved.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Connections that exist now, those that wait for a primary included.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.state.count.load(Ordering::Relaxed)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.state.ending.store(true, Ordering::Relaxed);
        // The workers end when the accepting tasks have dropped their channels.
        self.tasks.abort_all();
        let mut table = self.state.table.lock();
        table
            .by_node
            .values()
            .flat_map(HashMap::values)
            .for_each(AbortHandle::abort);
        table.by_node.clear();
    }
}

fn bind(addr: SocketAddr, shared: bool) -> io::Result<tokio::net::TcpListener> {
    use socket2::{Domain, Protocol, Socket, Type};
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if shared {
        socket.set_reuse_port(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(limits::ACCEPT_BACKLOG)?;
    tokio::net::TcpListener::from_std(socket.into())
}

async fn accept(
    listener: tokio::net::TcpListener,
    endpoint: Endpoint,
    workers: Vec<mpsc::Sender<Accepted>>,
    state: Arc<State>,
) {
    let mut next = 0;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Out of files or memory: the connection stays in the backlog. Others pass at once.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        if state.count.load(Ordering::Relaxed) >= state.options.connections_max {
            tracing::warn!(
                max = state.options.connections_max,
                "connection limit reached; closed a new connection"
            );
            continue;
        }
        let Ok(stream) = stream.into_std() else {
            continue;
        };
        state.count.fetch_add(1, Ordering::Relaxed);
        next = (next + 1) % workers.len();
        if workers[next].send((stream, endpoint)).await.is_err() {
            return;
        }
    }
}

/// Starts one thread that moves bytes; it ends when the sender is dropped.
fn worker(number: usize, state: Arc<State>) -> io::Result<mpsc::Sender<Accepted>> {
    let (sender, mut inbox) = mpsc::channel::<Accepted>(limits::GATEWAY_HANDOVER);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::Builder::new()
        .name(format!("gateway-{number}"))
        .spawn(move || {
            runtime.block_on(async move {
                while let Some((stream, endpoint)) = inbox.recv().await {
                    let state = state.clone();
                    tokio::spawn(async move {
                        // Counted down also when the task is aborted.
                        let _counted = Counted(state.clone());
                        if let Err(reason) = serve(stream, endpoint, &state).await {
                            tracing::debug!(%reason, "connection closed");
                        }
                    });
                }
            });
        })?;
    Ok(sender)
}

struct Counted(Arc<State>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How a client is served by a node.
enum Route {
    /// The node has its connection.
    Handed(Ended),
    /// The gateway moves its bytes.
    Through(TcpStream),
}

/// One connection, from its acceptance to its end.
async fn serve(
    client: std::net::TcpStream,
    endpoint: Endpoint,
    state: &Arc<State>,
) -> io::Result<()> {
    let mut client = TcpStream::from_std(client)?;
    tune(&client, limits::PEER_SILENCE_SECONDS)?;
    let waited = tokio::time::timeout(state.options.wait, reach(state, endpoint, &client));
    let (node, way) = tokio::select! {
        reached = waited => reached.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a primary")
        })?,
        // A client that gave up waiting does not hold a place.
        () = gone(&client) => return Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let (handle, registration) = AbortHandle::new_pair();
    let _entry = Entry::new(state, (node, endpoint), handle);
    // The view may have changed while the connection was made.
    let is_lost = {
        let view = state.view.borrow();
        !view.lost(std::iter::once(node), Instant::now()).is_empty()
    };
    let lost = || io::Error::new(io::ErrorKind::ConnectionReset, "the node is unreachable");
    match way {
        Route::Handed(ended) => {
            // This thread is not woken for what the client says.
            let client = client.into_std()?;
            if !is_lost && Abortable::new(ended, registration).await.is_ok()
                || state.ending.load(Ordering::Relaxed)
            {
                return Ok(());
            }
            // The node has a descriptor of it still.
            client.shutdown(std::net::Shutdown::Both)?;
            Err(lost())
        }
        Route::Through(_) if is_lost => Err(lost()),
        Route::Through(mut upstream) => {
            tune(&upstream, limits::PEER_SILENCE_SECONDS)?;
            if let Some(key) = &state.options.proxy_key {
                let from = client.peer_addr()?;
                let to = upstream.peer_addr()?;
                // A primary whose clock is wrong would refuse all clients.
                let theirs_ms = state.view.borrow().wall_ms(node, Instant::now());
                let header = match theirs_ms {
                    Some(now_ms) => key.header_at(from, to, now_ms),
                    None => key.header(from, to),
                };
                upstream.write_all(&header).await?;
            }
            Abortable::new(proxy::both(&mut client, &mut upstream), registration)
                .await
                .unwrap_or_else(|_| Err(lost()))
        }
    }
}

/// Connects a client to a node of its endpoint. Waits and retries until the caller gives up.
async fn reach(state: &State, endpoint: Endpoint, client: &TcpStream) -> (u64, Route) {
    let mut view = state.view.clone();
    let turn = match endpoint {
        Endpoint::Primary => 0,
        Endpoint::Replica => state.turn.fetch_add(1, Ordering::Relaxed),
    };
    loop {
        let targets = routing::targets(&view.borrow_and_update(), endpoint, turn, Instant::now());
        for (id, addr) in targets {
            if let Some(hands) = &state.hands
                && let Some(ended) = hands.hand(id, client).await
            {
                return (id, Route::Handed(ended));
            }
            match tokio::time::timeout(limits::GATEWAY_CONNECT_MAX, TcpStream::connect(&addr)).await
            {
                Ok(Ok(stream)) => return (id, Route::Through(stream)),
                Ok(Err(error)) => {
                    tracing::debug!(node = id, addr, %error, "cannot connect to the node")
                }
                Err(_) => {
                    tracing::debug!(node = id, addr, "connection to the node timed out")
                }
            }
        }
        // Either the view changes, or what failed is tried again soon.
        let pause = Duration::from_millis(50);
        if let Ok(Err(_)) = tokio::time::timeout(pause, view.changed()).await {
            tokio::time::sleep(pause).await;
        }
    }
}

/// Ready when the client closed its side before a primary was reached.
async fn gone(client: &TcpStream) {
    let mut byte = [0; 1];
    loop {
        match client.peek(&mut byte).await {
            Ok(0) | Err(_) => return,
            // It has begun its handshake. That it also went away is then seen by the pump.
            Ok(_) => std::future::pending().await,
        }
    }
}

/// A connection's place in the table.
struct Entry<'a> {
    state: &'a State,
    key: (u64, Endpoint),
    number: u64,
}

impl<'a> Entry<'a> {
    fn new(state: &'a State, key: (u64, Endpoint), handle: AbortHandle) -> Entry<'a> {
        let mut table = state.table.lock();
        table.next += 1;
        let number = table.next;
        table.by_node.entry(key).or_default().insert(number, handle);
        Entry { state, key, number }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let mut table = self.state.table.lock();
        if let Some(of_node) = table.by_node.get_mut(&self.key) {
            of_node.remove(&self.number);
            if of_node.is_empty() {
                table.by_node.remove(&self.key);
            }
        }
    }
}

/// Closes the connections to lost nodes, and the replica connections to nodes that are cut off from
/// the primary. Runs whenever the view changes, and when a grace period may have passed.
async fn cut(state: Arc<State>) {
    let mut view = state.view.clone();
    let mut cut_off = CutOff::default();
    loop {
        let now = Instant::now();
        let look_again = {
            let view = view.borrow_and_update();
            let mut table = state.table.lock();
            let lost = view.lost(table.by_node.keys().map(|(id, _)| *id), now);
            let replicas = table
                .by_node
                .keys()
                .filter(|(_, at)| *at == Endpoint::Replica);
            let stale = cut_off.update(&view, replicas.map(|(id, _)| *id), now);
            table.by_node.retain(|&(node, endpoint), of_node| {
                let connections = of_node.len();
                if lost.contains(&node) {
                    tracing::warn!(node, connections, "closing connections to a lost node");
                } else if endpoint == Endpoint::Replica && stale.contains(&node) {
                    tracing::warn!(
                        node,
                        connections,
                        "closing connections to a cut-off standby"
                    );
                } else {
                    return true;
                }
                of_node.values().for_each(AbortHandle::abort);
                false
            });
            // Anyone connected elsewhere than to the primary may yet turn out to be lost.
            let primary = view.primary.map(|(id, _)| id);
            table.by_node.keys().any(|(id, _)| Some(*id) != primary)
        };
        let pause = if look_again { GRACE / 4 } else { SILENCE };
        if let Ok(Err(_)) = tokio::time::timeout(pause, view.changed()).await {
            return;
        }
    }
}
