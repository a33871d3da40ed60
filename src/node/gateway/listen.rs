//! The gateway's listeners, its worker threads and the life cycle of a connection.
//!
//! One thread accepts connections and distributes them to one worker per core. Each worker has its
//! own single-threaded runtime, so a connection's data never moves between threads. A table indexes
//! the connections by node, so that all connections to a failed node can be closed at once. The
//! service endpoint and the replica endpoint share the workers, the table and the connection limit.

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

use super::handoff::{Closed, Handoff};
use super::proxy;
use super::routing::{self, CutOff, Endpoint};
use crate::limits;

/// The configuration of a gateway.
#[derive(Debug, Clone)]
pub struct Options {
    /// The address to which clients connect.
    pub listen: SocketAddr,
    /// How long a new connection may wait for a primary before the gateway closes it.
    pub wait: Duration,
    /// The connection limit. Further connections are closed immediately.
    pub connections_max: usize,
    /// The number of worker threads. 0 = one per core.
    pub threads: usize,
    /// Lets other gateway processes listen on the same address. The kernel distributes the
    /// connections among them.
    pub shared: bool,
    /// If set, each proxied connection starts with a PROXY header that is signed with this key and
    /// gives the node the client's address.
    pub proxy_key: Option<Key>,
    /// The cluster ID. If set, sockets are handed off to the cluster's nodes on this machine.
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

/// A running gateway. Dropping it closes the listeners and all proxied connections.
pub struct Gateway {
    addr: SocketAddr,
    replica_addr: Option<SocketAddr>,
    state: Arc<State>,
    tasks: JoinSet<()>,
}

/// An accepted connection and the endpoint at which it arrived, as sent to a worker thread.
type Accepted = (std::net::TcpStream, Endpoint);

struct State {
    topology: watch::Receiver<Topology>,
    options: Options,
    /// The number of open connections, including those that wait for a node.
    connections: AtomicUsize,
    /// A round-robin counter that spreads connections to the replica endpoint over the standbys.
    turn: AtomicUsize,
    table: Mutex<Table>,
    handoff: Option<Handoff>,
    /// Set when the gateway is dropped, so that connections whose sockets were handed off to a node
    /// are left open.
    stopping: AtomicBool,
}

/// The abort handles of the routed connections, by node and endpoint.
#[derive(Default)]
struct Table {
    next: u64,
    by_node: HashMap<(u64, Endpoint), HashMap<u64, AbortHandle>>,
}

impl Gateway {
    /// Listens at `options.listen` and routes connections according to `topology`.
    ///
    /// # Errors
    /// Fails if the address cannot be bound or a worker thread cannot be started.
    pub fn start(options: Options, topology: watch::Receiver<Topology>) -> io::Result<Gateway> {
        Gateway::start_with_replica(options, None, topology)
    }

    /// Like [`Gateway::start`], with a second listener at `replica` that routes to the standbys.
    ///
    /// # Errors
    /// Fails if an address cannot be bound or a worker thread cannot be started. A bind error
    /// includes the address.
    pub fn start_with_replica(
        options: Options,
        replica: Option<SocketAddr>,
        topology: watch::Receiver<Topology>,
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
            topology,
            handoff: options.cluster.clone().map(Handoff::new),
            options,
            connections: AtomicUsize::new(0),
            turn: AtomicUsize::new(0),
            table: Mutex::default(),
            stopping: AtomicBool::new(false),
        });
        let workers = (0..threads)
            .map(|n| spawn_worker(n, state.clone()))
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
        tasks.spawn(close_lost_connections(state.clone()));

        Ok(Gateway {
            addr,
            replica_addr,
            state,
            tasks,
        })
    }

    /// Returns the bound address of the replica endpoint, if there is one. If port 0 was requested,
    /// the address has the port that the kernel chose.
    #[must_use]
    pub fn replica_addr(&self) -> Option<SocketAddr> {
        self.replica_addr
    }

    /// Returns the bound address of the service endpoint. If port 0 was requested, the address has
    /// the port that the kernel chose.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The number of open connections, including those that wait for a primary.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::Relaxed)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.state.stopping.store(true, Ordering::Relaxed);
        // The workers exit when the accept tasks have dropped their senders.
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
                // If the process is out of file descriptors or memory, the connection stays in the
                // backlog, so a retry without a pause would spin.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };

        if state.connections.load(Ordering::Relaxed) >= state.options.connections_max {
            tracing::warn!(
                max = state.options.connections_max,
                "connection limit reached; closed a new connection"
            );
            continue;
        }
        let Ok(stream) = stream.into_std() else {
            continue;
        };

        state.connections.fetch_add(1, Ordering::Relaxed);
        next = (next + 1) % workers.len();
        if workers[next].send((stream, endpoint)).await.is_err() {
            return;
        }
    }
}

/// Starts a worker thread, which exits when all senders have been dropped.
fn spawn_worker(number: usize, state: Arc<State>) -> io::Result<mpsc::Sender<Accepted>> {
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
                        let _count_guard = CountGuard(state.clone());
                        if let Err(reason) = serve(stream, endpoint, &state).await {
                            tracing::debug!(%reason, "connection closed");
                        }
                    });
                }
            });
        })?;
    Ok(sender)
}

/// Decrements the connection count when dropped, which also covers an aborted task.
struct CountGuard(Arc<State>);

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How a client is served by a node.
enum Route {
    /// The socket was handed off to the node.
    HandedOff(Closed),
    /// The gateway copies data to and from this connection to the node.
    Proxied(TcpStream),
}

/// Routes a client to a node, and returns when the connection closes.
async fn serve(
    client: std::net::TcpStream,
    endpoint: Endpoint,
    state: &Arc<State>,
) -> io::Result<()> {
    let mut client = TcpStream::from_std(client)?;
    tune(&client, limits::PEER_SILENCE_SECONDS)?;

    let routing = tokio::time::timeout(state.options.wait, route_client(state, endpoint, &client));
    let (node, route) = tokio::select! {
        routed = routing => routed.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a primary")
        })?,
        // A client that disconnects while it waits must not count against the limit.
        () = wait_for_disconnect(&client) => return Err(io::ErrorKind::ConnectionAborted.into()),
    };

    let (handle, registration) = AbortHandle::new_pair();
    let _entry = TableEntry::new(state, (node, endpoint), handle);
    // If the node failed (see `Topology::lost`) before this connection was added to the table,
    // `close_lost_connections` has missed the connection. Check for that here.
    let is_lost = {
        let topology = state.topology.borrow();
        !topology
            .lost(std::iter::once(node), Instant::now())
            .is_empty()
    };
    let lost = || io::Error::new(io::ErrorKind::ConnectionReset, "the node is unreachable");

    match route {
        Route::HandedOff(closed) => {
            // Deregister the socket from tokio, so that the client's requests do not wake this
            // thread.
            let client = client.into_std()?;
            if !is_lost && Abortable::new(closed, registration).await.is_ok()
                || state.stopping.load(Ordering::Relaxed)
            {
                return Ok(());
            }

            // Shut the socket down. Closing our descriptor would not disconnect the client, because
            // the node has its own descriptor.
            client.shutdown(std::net::Shutdown::Both)?;
            Err(lost())
        }
        Route::Proxied(_) if is_lost => Err(lost()),
        Route::Proxied(mut upstream) => {
            tune(&upstream, limits::PEER_SILENCE_SECONDS)?;
            if let Some(key) = &state.options.proxy_key {
                let from = client.peer_addr()?;
                let to = upstream.peer_addr()?;
                // The node checks the header's timestamp against its own clock. Use that clock, or
                // a node with clock skew would reject every client.
                let node_time_ms = state.topology.borrow().wall_ms(node, Instant::now());
                let header = match node_time_ms {
                    Some(now_ms) => key.header_at(from, to, now_ms),
                    None => key.header(from, to),
                };
                upstream.write_all(&header).await?;
            }

            Abortable::new(proxy::proxy(&mut client, &mut upstream), registration)
                .await
                .unwrap_or_else(|_| Err(lost()))
        }
    }
}

/// Connects a client to a node that can serve `endpoint`, and returns the node's ID and the route.
/// Retries indefinitely, so the caller must apply a timeout.
async fn route_client(state: &State, endpoint: Endpoint, client: &TcpStream) -> (u64, Route) {
    let mut topology = state.topology.clone();
    let turn = match endpoint {
        Endpoint::Primary => 0,
        Endpoint::Replica => state.turn.fetch_add(1, Ordering::Relaxed),
    };

    loop {
        let targets = routing::targets(
            &topology.borrow_and_update(),
            endpoint,
            turn,
            Instant::now(),
        );
        for (id, addr) in targets {
            if let Some(handoff) = &state.handoff
                && let Some(closed) = handoff.hand_off(id, client).await
            {
                return (id, Route::HandedOff(closed));
            }

            match tokio::time::timeout(limits::GATEWAY_CONNECT_MAX, TcpStream::connect(&addr)).await
            {
                Ok(Ok(stream)) => return (id, Route::Proxied(stream)),
                Ok(Err(error)) => {
                    tracing::debug!(node = id, addr, %error, "cannot connect to the node")
                }
                Err(_) => {
                    tracing::debug!(node = id, addr, "connection to the node timed out")
                }
            }
        }

        // Retry when the topology changes, or after a short pause.
        let pause = Duration::from_millis(50);
        if let Ok(Err(_)) = tokio::time::timeout(pause, topology.changed()).await {
            tokio::time::sleep(pause).await;
        }
    }
}

/// Returns when the client disconnects without having sent any data.
async fn wait_for_disconnect(client: &TcpStream) {
    let mut byte = [0; 1];
    loop {
        match client.peek(&mut byte).await {
            Ok(0) | Err(_) => return,
            // `peek` cannot see a disconnect behind unread data. The proxy or the node detects the
            // disconnect later.
            Ok(_) => std::future::pending().await,
        }
    }
}

/// Keeps a connection in the [`Table`] until dropped.
struct TableEntry<'a> {
    state: &'a State,
    key: (u64, Endpoint),
    number: u64,
}

impl<'a> TableEntry<'a> {
    fn new(state: &'a State, key: (u64, Endpoint), handle: AbortHandle) -> TableEntry<'a> {
        let mut table = state.table.lock();
        table.next += 1;
        let number = table.next;
        table.by_node.entry(key).or_default().insert(number, handle);
        TableEntry { state, key, number }
    }
}

impl Drop for TableEntry<'_> {
    fn drop(&mut self) {
        let mut table = self.state.table.lock();
        if let Some(handles) = table.by_node.get_mut(&self.key) {
            handles.remove(&self.number);
            if handles.is_empty() {
                table.by_node.remove(&self.key);
            }
        }
    }
}

/// Closes all connections to lost nodes: those that are unreachable, are no longer members, or
/// still act as the primary of an older term. Also closes the replica endpoint's connections to
/// nodes that are cut off from the primary.
///
/// The check runs whenever the topology changes, and also periodically, to notice timeouts.
async fn close_lost_connections(state: Arc<State>) {
    let mut topology = state.topology.clone();
    let mut cut_off = CutOff::default();
    loop {
        let now = Instant::now();
        let recheck_soon = {
            let topology = topology.borrow_and_update();
            let mut table = state.table.lock();
            let lost = topology.lost(table.by_node.keys().map(|(id, _)| *id), now);
            let replicas = table
                .by_node
                .keys()
                .filter(|(_, endpoint)| *endpoint == Endpoint::Replica);
            let stale = cut_off.update(&topology, replicas.map(|(id, _)| *id), now);

            table.by_node.retain(|&(node, endpoint), handles| {
                let connections = handles.len();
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
                handles.values().for_each(AbortHandle::abort);
                false
            });

            // A node other than the primary can time out without any change of the topology, so
            // check again soon if such a node has connections.
            let primary = topology.primary.map(|(id, _)| id);
            table.by_node.keys().any(|(id, _)| Some(*id) != primary)
        };

        let pause = if recheck_soon { GRACE / 4 } else { SILENCE };
        if let Ok(Err(_)) = tokio::time::timeout(pause, topology.changed()).await {
            return;
        }
    }
}
