//! A server inside the benchmark's process, without persistence, whose connections get their
//! requests from memory. From the connection's event loop on, it runs the code of a real node.
//!
//! Invariant: like a client, a connection gets its next pipeline only after all replies to the last.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use pontoon_engine::Engine;
use pontoon_engine::command::Settings;
use pontoon_engine::volatile::Committer;
use pontoon_keyspace::types::Seed;
use pontoon_net::transport::{BoxFuture, PeerStream, Stream};
use pontoon_server::listener::{self, Job, Pool};
use pontoon_server::{Clients, ClusterView, Dial, Options, Server};

use crate::client::request;
use crate::fill::DataArgs;
use crate::load::Shape;
use crate::poll_until;
use crate::replies::Counter;
use crate::workload::{Random, Requests, key, value_of};

/// How long the connections may take to finish.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) struct InMemory {
    server: Arc<Server>,
    committer: Committer,
    /// The server's view of the cluster ends with this sender.
    _view: watch::Sender<ClusterView>,
}

impl InMemory {
    /// Starts the server, and loads the keys. `memory_mib` is the memory of the node that it models.
    pub(super) async fn start(data: DataArgs, memory_mib: u64) -> anyhow::Result<InMemory> {
        let settings = Settings {
            maxmemory: pontoon_config::maxmemory(memory_mib, pontoon_config::MAXMEMORY_PERCENT),
            ..Settings::default()
        };
        let engine = Engine::new(
            pontoon_keyspace::Keyspace::new(1, Seed::default()),
            settings,
        );
        let (view_sender, view) = watch::channel(ClusterView::default());
        let options = Options {
            password: Vec::new(),
            restricted: Default::default(),
            maxclients: usize::MAX,
            redirect: false,
            staleness_ms: 0,
            linearizable: false,
            port: 0,
            scripting: false,
            functions: false,
            proxy_key: None,
            certificates: Vec::new(),
        };
        let server = Server::new(
            engine.clone(),
            options,
            Clients::new(1),
            view,
            Arc::new(NoPeers),
        );
        let started = InMemory {
            server: Arc::new(server),
            committer: Committer::start(engine, 1)?,
            _view: view_sender,
        };

        progress!("loading {} keys into the server in this process", data.keys);
        let mut numbers = 0..data.keys;
        let write_set = move |out: &mut Vec<u8>| {
            numbers.next().is_some_and(|number| {
                let value = value_of(number, data.value_size as usize);
                out.extend(request(&[b"SET", &key(number), &value]));
                true
            })
        };
        let pool = started.start_threads(1)?;
        finish(&[connect(&pool, 16, write_set)]).await?;
        Ok(started)
    }

    /// Runs a load on this many client threads, and returns the replies per second.
    pub(super) async fn rate(&self, shape: Shape, threads: usize) -> anyhow::Result<f64> {
        let pool = self.start_threads(threads)?;
        let requests = Arc::new(Requests::new(shape.mix, shape.value_size, shape.keys));
        let is_running = Arc::new(AtomicBool::new(true));
        let start_client = |_| {
            let (requests, is_running) = (requests.clone(), is_running.clone());
            let mut random = Random::new(rand::random());
            connect(&pool, shape.pipeline, move |out| {
                is_running.load(Relaxed) && {
                    requests.write(out, &mut random);
                    true
                }
            })
        };
        let clients: Vec<_> = (0..shape.connections.max(threads))
            .map(start_client)
            .collect();

        let replies = || clients.iter().map(|c| c.replies.load(Relaxed)).sum::<u64>();
        tokio::time::sleep(shape.warm_up).await;
        let (started, before) = (Instant::now(), replies());
        tokio::time::sleep(shape.duration).await;
        let rate = (replies() - before) as f64 / started.elapsed().as_secs_f64();

        is_running.store(false, Relaxed);
        finish(&clients).await?;
        Ok(rate)
    }

    /// The threads end when the pool is dropped.
    fn start_threads(&self, threads: usize) -> io::Result<Pool> {
        let pool = listener::start_pool(threads, &self.server, None)?;
        listener::run_on_each_thread(&pool, |_| Box::pin(self.committer.clone().commit_batches()));
        Ok(pool)
    }
}

/// Opens a connection that sends the requests of `write_request` until that returns false.
fn connect(
    pool: &Pool,
    pipeline: u64,
    write_request: impl FnMut(&mut Vec<u8>) -> bool + Send + Unpin + 'static,
) -> Arc<Progress> {
    let progress = Arc::new(Progress::default());
    let client = Client {
        write_request,
        pipeline,
        requests: Vec::new(),
        sent_len: 0,
        unanswered: 0,
        reader: None,
        counter: Counter::default(),
        progress: progress.clone(),
    };
    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    listener::assign(pool, Job::Piped(Box::new(client), addr));
    progress
}

/// Waits until the server has closed the connections, and fails if any got an error.
async fn finish(clients: &[Arc<Progress>]) -> anyhow::Result<()> {
    let are_closed = || clients.iter().all(|client| Arc::strong_count(client) == 1);
    let poll = || async { Ok(are_closed().then_some(())) };
    poll_until("the last replies", FINISH_TIMEOUT, poll).await?;

    let error = clients.iter().find_map(|client| client.error.get());
    ensure!(
        error.is_none(),
        "the server replied: {}",
        error.map_or("", String::as_str)
    );
    Ok(())
}

/// What a connection has received. The alignment keeps the threads off each other's cache lines.
#[derive(Default)]
#[repr(align(128))]
struct Progress {
    replies: AtomicU64,
    error: OnceLock<String>,
}

/// The server's end of a connection. Reading it produces requests, and writing it counts replies.
struct Client<F> {
    write_request: F,
    pipeline: u64,
    /// The current pipeline, of which the server has read `sent_len` bytes.
    requests: Vec<u8>,
    sent_len: usize,
    unanswered: u64,
    /// Woken when the pipeline has been answered.
    reader: Option<Waker>,
    counter: Counter,
    progress: Arc<Progress>,
}

impl<F: FnMut(&mut Vec<u8>) -> bool + Send + Unpin> PeerStream for Client<F> {}

impl<F: FnMut(&mut Vec<u8>) -> bool + Unpin> AsyncRead for Client<F> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let client = self.get_mut();
        if client.sent_len == client.requests.len() {
            if client.unanswered > 0 {
                client.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }

            client.requests.clear();
            client.sent_len = 0;
            while client.unanswered < client.pipeline
                && (client.write_request)(&mut client.requests)
            {
                client.unanswered += 1;
            }
        }

        // An empty pipeline is the end of the stream.
        let unsent = &client.requests[client.sent_len..];
        let len = unsent.len().min(buffer.remaining());
        buffer.put_slice(&unsent[..len]);
        client.sent_len += len;
        Poll::Ready(Ok(()))
    }
}

impl<F: Unpin> AsyncWrite for Client<F> {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let client = self.get_mut();
        let answered = client.counter.feed(bytes).map_err(io::Error::other)?;
        if let Some(error) = client.counter.first_error() {
            let _ = client.progress.error.set(error.to_string());
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        client.progress.replies.fetch_add(answered, Relaxed);
        client.unanswered = client.unanswered.saturating_sub(answered);
        if let Some(reader) = client.reader.take_if(|_| client.unanswered == 0) {
            reader.wake();
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The server is always the primary, so it never dials.
struct NoPeers;

impl Dial for NoPeers {
    fn dial(&self, _: u64) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }

    fn read_index(&self) -> BoxFuture<'_, Result<u64, String>> {
        Box::pin(async { Err("there are no other nodes".into()) })
    }
}
