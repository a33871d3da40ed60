//! The gateway's listeners and its worker threads.
//!
//! One thread accepts connections and distributes them to one worker per core. Each worker has its
//! own single-threaded runtime, so a connection's data never moves between threads. `connection`
//! serves each one, and `table` closes those of a failed node. All endpoints share the workers, the
//! table and the connection limit.

mod connection;
mod table;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use pontoon_admin_client::topology::Topology;
use pontoon_net::tls::proxy::Key;

use self::connection::serve;
use self::table::{Table, close_lost_connections};
use super::guests::{self, Shard, Targets};
use super::handoff::Handoff;
use super::routing::Endpoint;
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
    workers: Arc<Workers>,
    tasks: JoinSet<()>,
}

/// An accepted connection and the endpoint at which it arrived, as sent to a worker thread.
type Accepted = (std::net::TcpStream, Endpoint);

/// The queues of the worker threads, which exit when this is dropped.
struct Workers {
    queues: Vec<mpsc::Sender<Accepted>>,
    /// A round-robin counter that spreads connections over the workers.
    turn: AtomicUsize,
    state: Arc<State>,
}

struct State {
    topology: watch::Receiver<Topology>,
    options: Options,
    /// The number of open connections, including those that wait for a node.
    connections: AtomicUsize,
    /// A round-robin counter that spreads connections to the replica endpoint over the standbys.
    turn: AtomicUsize,
    table: Mutex<Table>,
    handoff: Option<Handoff>,
    other_shards: Targets,
    /// Set when the gateway is dropped, so that connections whose sockets were handed off to a node
    /// are left open.
    stopping: AtomicBool,
}

impl Gateway {
    /// Listens at `options.listen` and routes connections according to `topology`. A second
    /// listener at `replica` routes to the standbys.
    ///
    /// # Errors
    /// Fails if an address cannot be bound or a worker thread cannot be started. A bind error
    /// includes the address.
    pub fn start(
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
            other_shards: Targets::default(),
            stopping: AtomicBool::new(false),
        });
        let queues = (0..threads).map(|n| spawn_worker(n, state.clone()));
        let workers = Arc::new(Workers {
            queues: queues.collect::<io::Result<_>>()?,
            turn: AtomicUsize::new(0),
            state: state.clone(),
        });

        let mut tasks = JoinSet::new();
        if let Some(replica) = replica {
            tasks.spawn(accept(replica, Endpoint::Replica, workers.clone()));
        }
        tasks.spawn(accept(listener, Endpoint::Primary, workers.clone()));
        tasks.spawn(close_lost_connections(state.clone()));

        Ok(Gateway {
            addr,
            replica_addr,
            state,
            workers,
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
    #[cfg(test)]
    pub(crate) fn connections(&self) -> usize {
        self.state.connections.load(Ordering::Relaxed)
    }
}

/// Lets a gateway spread clients over the shards in `directory`, and accept those of shard 0. That
/// file need not exist yet. This has no effect without a cluster ID and a key for PROXY headers.
pub fn join_shards(gateway: &mut Gateway, directory: PathBuf) {
    let state = gateway.state.clone();
    let (Some(cluster), Some(key)) = (&state.options.cluster, &state.options.proxy_key) else {
        return;
    };
    let shard = Shard {
        cluster: cluster.clone(),
        directory,
        topology: state.topology.clone(),
        proxy_key: key.clone(),
    };

    if let Some(listener) = guests::listen(cluster) {
        let state = state.clone();
        let has_room =
            move || state.connections.load(Ordering::Relaxed) < state.options.connections_max;
        let workers = gateway.workers.clone();
        let admit = move |stream| {
            let workers = workers.clone();
            async move { workers.admit(stream, Endpoint::Guest).await }
        };
        gateway
            .tasks
            .spawn(shard.clone().receive_guests(listener, has_room, admit));
    }

    gateway.tasks.spawn(async move {
        // The clients that reconnect to the service URI get a shard that has a primary.
        let on_outage = |has_other_shards| {
            let mut table = state.table.lock();
            table.close_endpoint(Endpoint::Guest);
            if has_other_shards {
                table.close_endpoint(Endpoint::Primary);
            }
        };
        shard.follow_shards(&state.other_shards, on_outage).await;
    });
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.state.stopping.store(true, Ordering::Relaxed);
        // The workers exit when the tasks have dropped their queues too.
        self.tasks.abort_all();
        self.state.table.lock().close_all();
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

async fn accept(listener: tokio::net::TcpListener, endpoint: Endpoint, workers: Arc<Workers>) {
    loop {
        match listener
            .accept()
            .await
            .and_then(|(stream, _)| stream.into_std())
        {
            Ok(stream) => workers.admit(stream, endpoint).await,
            Err(error) => {
                // If the process is out of file descriptors or memory, the connection stays in the
                // backlog, so a retry without a pause would spin.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

impl Workers {
    /// Gives a new connection to a worker, or closes it at the connection limit.
    async fn admit(&self, stream: std::net::TcpStream, endpoint: Endpoint) {
        let max = self.state.options.connections_max;
        if self.state.connections.load(Ordering::Relaxed) >= max {
            return tracing::warn!(max, "connection limit reached; closed a new connection");
        }

        self.state.connections.fetch_add(1, Ordering::Relaxed);
        let next = self.turn.fetch_add(1, Ordering::Relaxed) % self.queues.len();
        let _ = self.queues[next].send((stream, endpoint)).await;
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
