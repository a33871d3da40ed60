//! Accepting clients: TLS handshakes and admission, on the threads that then serve the connections.

pub mod loading;
mod shard_sessions;
mod unix;

use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsAcceptor};

use pontoon_common::limits::{CLIENTS_RESERVED, HANDSHAKE_SECONDS_MAX, THREAD_STACK_LEN};
use pontoon_common::memory::pressure;
use pontoon_common::rlimit::client_files;
use pontoon_net::guests::OFFERS_PORT;
use pontoon_net::region_link;
use pontoon_net::socket::{Metered, Registration, tune};
use pontoon_net::tls::Identity;
use pontoon_net::tls::proxy;
use pontoon_net::transport::Relayed;
use pontoon_net::transport::Stream;

pub use self::shard_sessions::shard_receiver;
use super::conn::Conn;
use super::forward;
use super::handoff::GatewayPermit;
use super::{ClusterView, Server, Session};
use crate::clients::MAX_CLIENTS_ERROR;
use crate::clients::footprint::CONNECTION_BYTES;
use crate::endpoints::Endpoints;
use crate::limits::HANDSHAKES_MAX;
use crate::logins::certificates::{self, Handshake, Policy};
use crate::shards::guests;
use crate::stats::tally;
use crate::{dropin, http, memory_guard};
pub use unix::accept_unix;

/// How long a refused client has to read the reason.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Counts an open client socket toward the open file limit until it is dropped.
pub type ConnectionPermit = OwnedSemaphorePermit;

/// A non-blocking socket that belongs to no runtime yet, so that the thread which serves it can
/// register it with its own.
type Socket = std::net::TcpStream;

/// Work for a thread that serves connections.
pub enum Job {
    /// A TLS client. It has a gateway permit if a gateway passed its socket here.
    Client(
        Socket,
        SocketAddr,
        (ConnectionPermit, Option<GatewayPermit>),
    ),
    Plain(Socket, SocketAddr, ConnectionPermit),
    Relayed(Box<Relayed>),
    /// A background task; see [`Pool::run`].
    Task(Pin<Box<dyn Future<Output = ()> + Send>>),
    /// A simulated client, or one of a Unix socket.
    Piped(Stream, SocketAddr),
    /// A client that has connected while a drop-in server was loading.
    Early(Box<loading::EarlyClient>, ConnectionPermit),
}

/// The threads that serve connections. Each has a runtime of its own; a connection stays on one.
#[derive(Clone)]
pub struct Pool {
    threads: Arc<Vec<Worker>>,
    /// The number of threads that get new connections while the node has standbys or is one, and
    /// that get those of clients on this machine.
    replicated_threads: usize,
    view: watch::Receiver<ClusterView>,
    /// Limits the number of open client sockets.
    sockets: Arc<Semaphore>,
    /// The thread that waits for the disk; see [`PoolThread::try_block`].
    blocked: Arc<Mutex<Option<usize>>>,
    is_simulated: bool,
}

/// The handle of one thread of the pool.
struct Worker {
    jobs: mpsc::UnboundedSender<(Job, Option<Load>)>,
    load: Load,
    /// Whether the thread was ever given a link from another shard, which has many clients.
    has_links: AtomicBool,
}

/// Each connection holds a clone of its thread's `Load`, whose reference count is thus their
/// number.
type Load = Arc<()>;

impl Worker {
    fn new(jobs: mpsc::UnboundedSender<(Job, Option<Load>)>) -> Worker {
        let load = Load::default();
        Worker {
            jobs,
            load,
            has_links: AtomicBool::new(false),
        }
    }
}

/// Creates a semaphore with one permit per client socket that fits in the open file limit, less the
/// descriptors reserved for the node. Sockets need a limit because anyone can open one, and a node
/// without free descriptors cannot write its log.
fn sockets() -> Arc<Semaphore> {
    let files = usize::try_from(client_files().max(CLIENTS_RESERVED)).unwrap_or(usize::MAX);
    Arc::new(Semaphore::new(files.min(Semaphore::MAX_PERMITS)))
}

impl Pool {
    fn of(workers: Vec<Worker>, server: &Server) -> Pool {
        Pool {
            replicated_threads: workers.len(),
            threads: Arc::new(workers),
            view: server.view.clone(),
            sockets: sockets(),
            blocked: Arc::default(),
            is_simulated: false,
        }
    }

    /// Creates a pool for simulations, which runs on the caller's `LocalSet` instead of threads and
    /// does not use TLS.
    pub fn local(server: Arc<Server>) -> Pool {
        let (tx, rx) = mpsc::unbounded_channel();
        let mut pool = Pool::of(vec![Worker::new(tx)], &server);
        pool.is_simulated = true;
        tokio::task::spawn_local(run_worker(rx, server, None));
        pool
    }

    /// Returns a permit for one more client socket, or `None` at the limit.
    pub(crate) fn reserve_connection(&self) -> Option<ConnectionPermit> {
        self.sockets.clone().try_acquire_owned().ok()
    }

    /// Like [`Pool::reserve_connection`], but waits until a permit is free.
    async fn acquire_permit(&self) -> Option<ConnectionPermit> {
        let free = self.reserve_connection();
        if free.is_some() {
            return free;
        }
        tracing::warn!("open file limit for clients reached; new connections wait");
        self.sockets.clone().acquire_owned().await.ok()
    }

    /// Runs a task on the first thread, between its clients' requests.
    pub fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _ = self.threads[0].jobs.send((Job::Task(Box::pin(task)), None));
    }

    /// Accepts clients on a listener until the task is dropped.
    pub async fn accept(self, listener: TcpListener, plain: bool) {
        while let Some(permit) = self.acquire_permit().await {
            match accept(&listener).await {
                Ok((tcp, addr)) if plain => assign(&self, Job::Plain(tcp, addr, permit)),
                Ok((tcp, addr)) => assign(&self, Job::Client(tcp, addr, (permit, None))),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot accept a client");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }
}

async fn accept(listener: &TcpListener) -> std::io::Result<(Socket, SocketAddr)> {
    let (tcp, addr) = listener.accept().await?;
    Ok((tcp.into_std()?, addr))
}

/// Starts the threads of a pool. Without `tls`, the threads serve only unencrypted clients.
pub fn start_pool(
    threads: usize,
    server: &Arc<Server>,
    tls: Option<TlsAcceptor>,
) -> std::io::Result<Pool> {
    let mut workers = Vec::new();
    for i in 0..threads.max(1) {
        // The channel can be unbounded: it carries connections, whose number is already limited
        // by the permits for sockets and forwarded sessions.
        let (tx, rx) = mpsc::unbounded_channel();
        let server = server.clone();
        let tls = tls.clone();
        let counted_by = Arc::downgrade(&server);
        let publish_counts = move || {
            if let Some(server) = counted_by.upgrade() {
                tally::publish_own(&server);
            }
        };
        // The runtime's blocking threads run the slow queries of its connections.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("queries")
            .thread_stack_size(THREAD_STACK_LEN)
            .on_thread_park(publish_counts)
            .enable_all()
            .build()?;
        std::thread::Builder::new()
            .name(format!("clients-{i}"))
            .stack_size(THREAD_STACK_LEN)
            .spawn(move || {
                tally::defer_on_this_thread();
                let local = tokio::task::LocalSet::new();
                local.block_on(&runtime, run_worker(rx, server, tls));
            })?;
        workers.push(Worker::new(tx));
    }
    Ok(Pool::of(workers, server))
}

/// Assigns new connections to only the first `threads` threads while other work needs the remaining
/// cores: replication to other data nodes, or the client itself, if it runs on this machine.
pub fn limit_while_replicated(pool: &mut Pool, threads: usize) {
    pool.replicated_threads = threads.clamp(1, pool.threads.len());
}

/// Assigns a connection to the thread that has the fewest.
/// A thread that waits for the disk comes last.
pub fn assign(pool: &Pool, job: Job) {
    let addr = match &job {
        Job::Client(_, addr, _) | Job::Plain(_, addr, _) | Job::Piped(_, addr) => Some(*addr),
        Job::Relayed(relayed) => Some(relayed.addr),
        Job::Early(client, _) => Some(client.addr()),
        Job::Task(_) => None,
    };
    assign_from(pool, job, addr);
}

/// Like [`assign`], for a connection whose other end has this address.
pub(crate) fn assign_from(pool: &Pool, job: Job, addr: Option<SocketAddr>) {
    let is_replicated = pool.view.borrow().members.len() > 1;
    let threads = if is_replicated {
        &pool.threads[..pool.replicated_threads]
    } else {
        &pool.threads[..]
    };

    let is_local = addr.is_some_and(|addr| addr.ip().to_canonical().is_loopback());
    let competes_with_client = |i: usize| is_local && i >= pool.replicated_threads;

    // Keep the lock, so that the chosen thread cannot block before the connection counts.
    let blocked = pool.blocked.lock();
    let rank = |&i: &usize| {
        let connections = Arc::strong_count(&threads[i].load);
        (*blocked == Some(i), competes_with_client(i), connections)
    };
    if let Some(i) = (0..threads.len()).min_by_key(rank) {
        let thread = &threads[i];
        thread
            .has_links
            .fetch_or(matches!(job, Job::Task(_)), Relaxed);
        let _ = thread.jobs.send((job, Some(thread.load.clone())));
    }
}

/// Runs a task on each thread, between its clients' requests.
pub fn run_on_each_thread(
    pool: &Pool,
    mut task: impl FnMut(PoolThread) -> Pin<Box<dyn Future<Output = ()> + Send>>,
) {
    for (index, worker) in pool.threads.iter().enumerate() {
        let _ = worker
            .jobs
            .send((Job::Task(task(PoolThread::of(pool, index))), None));
    }
}

/// One thread of a pool, for a task that runs on it. It does not keep the pool running.
pub struct PoolThread {
    index: usize,
    threads: Weak<Vec<Worker>>,
    blocked: Arc<Mutex<Option<usize>>>,
    is_simulated: bool,
}

impl PoolThread {
    fn of(pool: &Pool, index: usize) -> PoolThread {
        PoolThread {
            index,
            threads: Arc::downgrade(&pool.threads),
            blocked: pool.blocked.clone(),
            is_simulated: pool.is_simulated,
        }
    }

    /// Calls `write`, which may hang with the disk, if that delays no other client: the thread has
    /// one connection, which waits for the write (`is_awaited`), and new ones can go elsewhere.
    pub fn try_block(&self, is_awaited: bool, write: &mut dyn FnMut()) {
        // A simulated call takes no time.
        if self.is_simulated {
            return write();
        }
        let Some(threads) = self.threads.upgrade().filter(|_| is_awaited) else {
            return;
        };

        {
            let mut blocked = self.blocked.lock();
            let own = &threads[self.index];
            let has_one_client = Arc::strong_count(&own.load) == 2 && !own.has_links.load(Relaxed);
            if !has_one_client || threads.len() == 1 || blocked.is_some() {
                return;
            }
            *blocked = Some(self.index);
        }
        write();
        *self.blocked.lock() = None;
    }
}

/// Serves jobs until every sender has been dropped.
async fn run_worker(
    mut jobs: mpsc::UnboundedReceiver<(Job, Option<Load>)>,
    server: Arc<Server>,
    tls: Option<TlsAcceptor>,
) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some((job, load)) = jobs.recv().await {
        // Refuse a connection before its TLS handshake if memory is short, because the handshake
        // takes memory too. Each task holds a clone of `handshakes`, so its reference count is the
        // number of connections on this thread.
        pressure::note_growth(CONNECTION_BYTES);
        if matches!(job, Job::Client(..) | Job::Plain(..))
            && pressure::headroom() < pressure::CRITICAL
            && memory_guard::are_many(Arc::strong_count(&handshakes))
        {
            server.counters.rejected.fetch_add(1, Relaxed);
            continue;
        }

        let server = server.clone();
        let tls = tls.clone();
        let handshakes = handshakes.clone();
        tokio::task::spawn_local(async move {
            serve(job, server, tls, handshakes).await;
            drop(load);
        });
    }
}

/// Serves a job. A connection keeps its permits until the kernel has delivered its last reply.
///
/// The futures are boxed, because this one is copied several times and would be as large as the
/// largest.
async fn serve(
    job: Job,
    server: Arc<Server>,
    tls: Option<TlsAcceptor>,
    handshakes: Arc<Semaphore>,
) {
    match job {
        Job::Task(task) => task.await,
        Job::Piped(mut stream, addr) => {
            if !is_moved(stream.rehome()) {
                return;
            }
            let origin = Origin::piped(addr, dropin::unix_address(&server).unwrap_or_default());
            Box::pin(admit(stream, origin, server)).await;
        }
        Job::Early(client, _permit) => {
            let sockets = Registration::open();
            sockets.scope(Box::pin(client.resume(server))).await;
            sockets.close().await;
        }
        Job::Relayed(relayed) => {
            let Relayed {
                stream,
                slot: _permit,
                from,
                addr,
            } = *relayed;
            let sockets = Registration::open();
            sockets
                .scope(Box::pin(serve_peer(stream, from, addr, server)))
                .await;
            sockets.close().await;
        }
        Job::Plain(tcp, addr, _permit) => {
            let sockets = Registration::open();
            sockets
                .scope(Box::pin(serve_plain(tcp, addr, server)))
                .await;
            sockets.close().await;
        }
        Job::Client(tcp, addr, permits) => {
            let Some(tls) = tls else {
                return;
            };
            let sockets = Registration::open();
            let is_guest = permits.1.as_ref().is_some_and(GatewayPermit::is_guest);
            sockets
                .scope(Box::pin(serve_tls(
                    tcp,
                    addr,
                    is_guest,
                    server,
                    tls,
                    &handshakes,
                )))
                .await;
            sockets.close().await;
        }
    }
}

/// Returns whether a socket was moved to the calling thread, and logs the error otherwise.
pub(crate) fn is_moved(rehomed: std::io::Result<()>) -> bool {
    rehomed.inspect_err(warn_unmoved).is_ok()
}

fn warn_unmoved(error: &std::io::Error) {
    tracing::warn!(%error, "connection dropped: cannot move its socket to an I/O thread");
}

/// Serves a session from the peer port.
async fn serve_peer(mut stream: Stream, from: Identity, addr: SocketAddr, server: Arc<Server>) {
    if !is_moved(stream.rehome()) {
        return;
    }

    match from {
        Identity::Node(_) => forward::accept(server, stream).await,
        Identity::Admin => forward::serve_admin(server, stream, addr).await,
        // The peer port does not accept sessions from gateways.
        Identity::Gateway => {}
    }
}

/// How a client has connected.
struct Origin {
    addr: SocketAddr,
    laddr: String,
    fd: i32,
    tls_version: Option<rustls::ProtocolVersion>,
    handshake: Option<Handshake>,
    is_replica_endpoint: bool,
    is_guest: bool,
    greeting: Option<Box<loading::Greeting>>,
}

impl Origin {
    /// The origin of a client that has no TCP socket of its own.
    pub(crate) fn piped(addr: SocketAddr, laddr: String) -> Origin {
        Origin {
            addr,
            laddr,
            fd: -1,
            tls_version: None,
            handshake: None,
            is_replica_endpoint: false,
            is_guest: false,
            greeting: None,
        }
    }

    fn of(tcp: &TcpStream, addr: SocketAddr) -> Origin {
        Origin {
            addr,
            laddr: tcp.local_addr().map(|a| a.to_string()).unwrap_or_default(),
            fd: tcp.as_raw_fd(),
            tls_version: None,
            handshake: None,
            is_replica_endpoint: false,
            is_guest: false,
            greeting: None,
        }
    }
}

/// Registers a socket with the calling thread's runtime.
fn register(socket: Socket) -> Option<TcpStream> {
    TcpStream::from_std(socket).inspect_err(warn_unmoved).ok()
}

async fn serve_plain(socket: Socket, addr: SocketAddr, server: Arc<Server>) {
    let Some(tcp) = register(socket) else {
        return;
    };
    if !server.allows_address(addr.ip()) {
        return tracing::debug!(%addr, "connection refused: not on the allow-list");
    }

    let origin = Origin::of(&tcp, addr);
    let _ = tune(&tcp, server.live.keepalive_s.load(Relaxed));
    admit(Metered::new(tcp), origin, server).await;
}

async fn serve_tls(
    socket: Socket,
    mut addr: SocketAddr,
    is_guest: bool,
    server: Arc<Server>,
    tls: TlsAcceptor,
    handshakes: &Semaphore,
) {
    let Some(mut tcp) = register(socket) else {
        return;
    };
    let timeout = Duration::from_secs(HANDSHAKE_SECONDS_MAX);

    // A gateway first sends the client's address, which the allow-list check needs.
    let mut port = tcp.local_addr().map_or(0, |local| local.port());
    if let Some(key) = &server.options.proxy_key {
        match tokio::time::timeout(timeout, proxy::read(key, &mut tcp)).await {
            Ok(Ok(Some(header))) if header.destination_port == OFFERS_PORT => {
                return guests::send_offers(&server, tcp).await;
            }
            Ok(Ok(Some(header))) => {
                addr = header.client;
                port = header.destination_port;
            }
            Ok(Ok(None)) => {}
            Ok(Err(e)) => {
                return tracing::warn!(%addr, error = %e, "connection closed: bad PROXY header");
            }
            Err(_) => return,
        }
    }
    if !server.allows_address(addr.ip()) {
        return tracing::debug!(%addr, "connection refused: not on the allow-list");
    }

    let mut origin = Origin::of(&tcp, addr);
    let _ = tune(&tcp, server.live.keepalive_s.load(Relaxed));

    // A client that sends nothing must not occupy a handshake permit.
    if !matches!(
        tokio::time::timeout(timeout, starts_tls_handshake(&tcp)).await,
        Ok(true)
    ) {
        return tracing::debug!(%addr, "connection closed: no TLS handshake");
    }
    let Ok(permit) = handshakes.acquire().await else {
        return;
    };
    let policy = server.live.logins.certificates.load_full();
    let handshake = accept_tls(tcp, addr, &server, &tls, &policy);
    let handshake = tokio::time::timeout(timeout, handshake).await;
    drop(permit);

    match handshake {
        Ok(Ok(None)) => {}
        Ok(Ok(Some(stream))) => {
            let (_, session) = stream.get_ref();
            origin.tls_version = session.protocol_version();
            origin.handshake = Some(Handshake {
                mode: policy.mode,
                chain: session.peer_certificates().unwrap_or_default().into(),
            });
            drop(policy);
            origin.is_guest = is_guest || guests::is_guest_port(&server, port);
            origin.is_replica_endpoint = Endpoints::known_to(&server, origin.is_guest)
                .is_replica(port, session.server_name());
            admit(stream, origin, server).await;
        }
        Ok(Err(e)) => tracing::debug!("TLS handshake with {addr} failed: {e}"),
        Err(_) => {
            tracing::debug!("TLS handshake with {addr} timed out after {HANDSHAKE_SECONDS_MAX} s")
        }
    }
}

/// Performs a client's handshake. Returns `None` if the connection is another region's link.
async fn accept_tls(
    tcp: TcpStream,
    addr: SocketAddr,
    server: &Arc<Server>,
    tls: &TlsAcceptor,
    policy: &Arc<Policy>,
) -> std::io::Result<Option<TlsStream<Metered<TcpStream>>>> {
    let start = LazyConfigAcceptor::new(Default::default(), tcp).await?;
    let protocols = start.client_hello().alpn();
    if protocols.is_some_and(|names| names.eq([region_link::ALPN])) {
        if let Some(receive) = server.region.receiver.get() {
            receive(start, Box::pin(server.clone().until_disallowed(addr.ip())));
        }
        return Ok(None);
    }

    let tls = server.live.tls.restricted_acceptor().unwrap_or(tls);
    let config = certificates::handshake_config(server, policy, tls.config());
    let config = config.map_err(std::io::Error::other)?;
    let start = StartHandshake::from_parts(start.accepted, Metered::new(start.io));
    start.into_stream(config).await.map(Some)
}

/// The TLS record type of a handshake, which is the first byte that a TLS client sends.
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// Waits for the client's first byte, and returns whether it starts a TLS handshake. Other clients
/// are closed without a TLS alert, which they would misread as a reply.
async fn starts_tls_handshake(tcp: &TcpStream) -> bool {
    let mut first = [0];
    matches!(tcp.peek(&mut first).await, Ok(1)) && first[0] == TLS_HANDSHAKE_RECORD
}

/// Sends `reply` and closes the connection. Closing it with unread requests would reset it, and the
/// client might not see the reply.
pub(crate) async fn refuse<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin>(
    mut stream: S,
    reply: &[u8],
) {
    let exchange = async {
        stream.write_all(reply).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(REFUSAL_TIMEOUT, exchange).await;
}

async fn admit<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin>(
    mut stream: S,
    origin: Origin,
    server: Arc<Server>,
) {
    let addr = origin.addr;
    // A stopping member has closed its ports, but not its Unix socket.
    if server.presence.is_stopping() && dropin::is_member(&server) {
        return;
    }
    if dropin::is_protected_from(&server, addr.ip()) {
        server.counters.rejected.fetch_add(1, Relaxed);
        return Box::pin(refuse(stream, dropin::DENIED)).await;
    }

    server.counters.connections.fetch_add(1, Relaxed);
    let max = memory_guard::client_limit(&server);
    let name = match addr {
        unix::ADDRESS => origin.laddr.clone(),
        _ => addr.to_string(),
    };
    let Some(client) = server.clients.add(name, origin.laddr, origin.fd, max) else {
        server.counters.rejected.fetch_add(1, Relaxed);
        if server.live.serves_http() && Box::pin(http::refuse_excess_client(&mut stream)).await {
            return;
        }
        let _ = stream.write_all(MAX_CLIENTS_ERROR).await;
        let _ = stream.shutdown().await;
        return;
    };

    // The allow-list may have changed during the handshake. The client is registered by now, so
    // later changes apply to it too.
    if !server.allows_address(addr.ip()) {
        server.clients.remove(client.id);
        return tracing::debug!(%addr, "connection refused: no longer on the allow-list");
    }
    if let Some(version) = origin.tls_version
        && !server
            .live
            .tls
            .admit(&client, version, server.engine.era() == 0)
    {
        server.clients.remove(client.id);
        return tracing::debug!(%addr, ?version, "tls-protocols does not allow this version");
    }

    client
        .uses_replica_endpoint
        .store(origin.is_replica_endpoint, Relaxed);
    client.is_guest.store(origin.is_guest, Relaxed);
    let mut session = Session::new(client);
    session.readonly = crate::endpoints::starts_readonly(&server, &session.client);
    // Use the server's copy of the users: waiting for the engine lock would stall this whole
    // thread.
    let is_open = || server.users.load().open();
    // While the data loads, the client is authenticated by the node's configuration alone. Record
    // that before setting `authenticated`, so that `users_changed` sees the record if the service's
    // users arrive between these two lines.
    server.set_early_login(&session.client, is_open() && server.engine.era() == 0);
    session.login.authenticated = is_open();

    if let Some(handshake) = origin.handshake
        && !Box::pin(certificates::admit(&server, &mut session, handshake)).await
    {
        server.clients.remove(session.client.id);
        return tracing::debug!(%addr, "connection refused by the settings for certificates");
    }
    let mut greeting = origin.greeting;
    let input = greeting.as_mut().map(|greeting| greeting.take_held());
    if let Some(greeting) = greeting
        && !greeting.restore(&server, &mut session)
    {
        server.clients.remove(session.client.id);
        return tracing::debug!(%addr, "connection closed: the loaded users refuse its login");
    }
    Conn::open(stream, server, session)
        .with_input(input.unwrap_or_default())
        .run_any_protocol()
        .await;
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use pontoon_net::tls::ca::Authority;
    use pontoon_net::tls::client::Certificate;
    use pontoon_net::tls::files::Pair;

    use super::*;
    use crate::testing::{TestNode, run, server};

    #[test]
    fn plain_clients_are_served_up_to_maxclients() {
        run(async {
            let server = server(|o| o.maxclients = 1);
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = listener.local_addr().unwrap();
            tokio::task::spawn_local(Pool::local(server).accept(listener, true));

            let mut first = TcpStream::connect(addr).await.unwrap();
            first.write_all(b"PING\r\n").await.unwrap();
            let mut pong = [0; 7];
            first.read_exact(&mut pong).await.unwrap();
            assert_eq!(&pong, b"+PONG\r\n");

            let mut next = TcpStream::connect(addr).await.unwrap();
            let mut reply = Vec::new();
            next.read_to_end(&mut reply).await.unwrap();
            assert_eq!(reply, MAX_CLIENTS_ERROR);
        });
    }

    #[test]
    fn a_thread_blocks_only_for_its_one_client_and_gets_no_other_meanwhile() {
        let node = TestNode::new(false);
        let (senders, queues): (Vec<_>, Vec<_>) = (0..2).map(|_| mpsc::unbounded_channel()).unzip();
        let pool = Pool::of(senders.into_iter().map(Worker::new).collect(), &node.server);
        let connect = || {
            let stream = Box::new(tokio::io::duplex(1).0);
            assign(
                &pool,
                Job::Piped(stream, SocketAddr::from(([127, 0, 0, 1], 1))),
            );
        };
        let first = PoolThread::of(&pool, 0);

        connect();
        first.try_block(false, &mut || panic!("its client may want to read"));
        first.try_block(true, &mut || (0..3).for_each(|_| connect()));
        assert_eq!((queues[0].len(), queues[1].len()), (1, 3));

        connect();
        first.try_block(true, &mut || panic!("it has a second client"));
    }

    #[test]
    fn a_connection_goes_to_the_least_loaded_thread_that_replication_does_not_need() {
        let node = TestNode::new(false);
        let (senders, mut queues): (Vec<_>, Vec<_>) =
            (0..2).map(|_| mpsc::unbounded_channel()).unzip();
        let mut pool = Pool::of(senders.into_iter().map(Worker::new).collect(), &node.server);
        limit_while_replicated(&mut pool, 1);
        let assign = |count| (0..count).for_each(|_| assign(&pool, Job::Task(Box::pin(async {}))));

        assign(3);
        assert_eq!((queues[0].len(), queues[1].len()), (2, 1));
        drop(queues[0].try_recv());
        assign(1);
        assert_eq!((queues[0].len(), queues[1].len()), (2, 1));

        node.view
            .send_modify(|view| view.members.resize(2, Default::default()));
        assign(2);
        assert_eq!((queues[0].len(), queues[1].len()), (4, 1));
    }

    #[test]
    fn a_client_on_this_machine_leaves_the_spare_thread_its_core() {
        let node = TestNode::new(false);
        let (senders, queues): (Vec<_>, Vec<_>) = (0..2).map(|_| mpsc::unbounded_channel()).unzip();
        let mut pool = Pool::of(senders.into_iter().map(Worker::new).collect(), &node.server);
        limit_while_replicated(&mut pool, 1);
        let connect_from = |ip: [u8; 4]| {
            let stream = Box::new(tokio::io::duplex(1).0);
            assign(&pool, Job::Piped(stream, SocketAddr::from((ip, 1))));
            (queues[0].len(), queues[1].len())
        };

        assert_eq!(connect_from([127, 0, 0, 1]), (1, 0));
        assert_eq!(connect_from([127, 0, 0, 1]), (2, 0));
        assert_eq!(connect_from([192, 0, 2, 1]), (2, 1));
    }

    #[test]
    fn clients_beyond_the_file_limit_wait() {
        run(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = listener.local_addr().unwrap();
            let mut pool = Pool::local(server(|_| {}));
            pool.sockets = Arc::new(Semaphore::new(1));
            tokio::task::spawn_local(pool.accept(listener, true));

            let mut first = TcpStream::connect(addr).await.unwrap();
            let mut next = TcpStream::connect(addr).await.unwrap();
            next.write_all(b"PING\r\n").await.unwrap();

            let mut pong = [0; 7];
            for _ in 0..20 {
                first.write_all(b"PING\r\n").await.unwrap();
                first.read_exact(&mut pong).await.unwrap();
            }
            let early = futures_util::FutureExt::now_or_never(next.read(&mut pong));
            assert!(early.is_none(), "{early:?}");

            drop(first);
            next.read_exact(&mut pong).await.unwrap();
            assert_eq!(&pong, b"+PONG\r\n");
        });
    }

    #[test]
    fn a_client_that_sends_nothing_takes_no_handshake_permit() {
        run(async {
            let dir = tempfile::tempdir().unwrap();
            let ca = Authority::create(dir.path(), "test").unwrap();
            let issued = ca.issue_server(&["localhost".to_string()]).unwrap();
            let (cert, key) = issued.write(dir.path(), "server").unwrap();
            let certificate = Certificate::open(Pair { cert, key }).unwrap();
            let tls = TlsAcceptor::from(certificate.server_config().unwrap());

            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let at = listener.local_addr().unwrap();
            let mut client = TcpStream::connect(at).await.unwrap();
            let (tcp, addr) = listener.accept().await.unwrap();
            let permit = sockets().try_acquire_owned().unwrap();
            let job = Job::Client(tcp.into_std().unwrap(), addr, (permit, None));

            let handshakes = Arc::new(Semaphore::new(1));
            let served = serve(job, server(|_| {}), Some(tls), handshakes.clone());
            tokio::task::spawn_local(served);
            tokio::task::yield_now().await;
            assert_eq!(handshakes.available_permits(), 1);

            client.write_all(&[TLS_HANDSHAKE_RECORD]).await.unwrap();
            while handshakes.available_permits() > 0 {
                tokio::task::yield_now().await;
            }
        });
    }
}
