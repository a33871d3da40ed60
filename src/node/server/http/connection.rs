//! One HTTP connection: its stages, their timeouts, and when it closes.
//!
//! Invariants: a connection has one session, and closes soon after that ends. A request that has
//! started is interrupted rather than dropped, so that it still gets a response.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep, sleep_until};

use pontoon_common::limits::HTTP_IDLE_MAX;
use pontoon_net::socket::Account;

use super::failure::Failure;
use super::login::Login;
use super::pipe::Pipe;
use super::socket::Socket;
use super::{ClientStream, Phase, refuse, request};
use crate::clients::Client;
use crate::hooks::ConnectionLoop;
use crate::limits::{HTTP_HEAD_LEN_MAX, HTTP_RECEIVE_TIMEOUT, HTTP_REPLY_TIMEOUT};
use crate::shards::guests;
use crate::{Server, Session, forward};

/// Estimated bytes of a new connection's buffers in hyper, and of its second task.
const FIXED_BYTES: usize = 24 * 1024;
/// Estimated bytes by which large messages can grow the buffers of hyper and the pipe for good.
const RETAINED_BYTES_MAX: usize = 96 * 1024;
/// The bytes of a response that the kernel holds for a client that reads slowly.
const UNSENT_BYTES_MAX: u32 = 128 * 1024;
/// How often a waiting request checks that its primary has a majority.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request waits at a primary without a majority.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same with shards, whose gateways close such a primary's connections after three seconds.
const SHARD_OUTAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client that has connected to a standby stays before it is told to reconnect.
const STANDBY_STAY: Duration = Duration::from_secs(1);

/// What a connection waits for, in the order of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Idle,
    Headers,
    Login,
    Body,
    /// The session has the request's commands.
    Replies,
    /// The response has started, and more replies follow.
    Streaming,
    /// hyper has the whole response.
    Flushing,
}

pub(super) struct Connection {
    pub server: Arc<Server>,
    pub client: Arc<Client>,
    pub pipe: RefCell<Pipe>,
    pub login: RefCell<Option<Login>>,
    /// The session may no longer be that of the user which its certificate names.
    pub has_sent_auth: Cell<bool>,
    pub phase: Cell<Phase>,
    /// The current request must fail instead of waiting any longer.
    pub is_interrupted: Cell<bool>,
    pub responses: Cell<u64>,
    has_session: Cell<bool>,
    stage: Cell<Stage>,
    entered_at: Cell<Instant>,
    deadline: Cell<Instant>,
    /// When the waiting request last saw no outage.
    available_at: Cell<Instant>,
    leaves_standby_at: Instant,
    retained_bytes: Cell<usize>,
}

/// Serves a client that has sent `first_bytes` of an HTTP request, and releases its session.
pub(crate) async fn serve(
    mut stream: &mut dyn ClientStream,
    first_bytes: Bytes,
    server: Arc<Server>,
    mut session: Session,
) {
    // Reads run at the primary, so that they see the writes of the client's other connections.
    session.readonly = false;
    session.client.uses_replica_endpoint.store(false, Relaxed);

    let (pipe, session_end) = Pipe::open();
    let connection = Rc::new(Connection::new(
        server.clone(),
        session.client.clone(),
        pipe,
    ));
    let account = Account::current().unwrap_or_default();
    // The memory guard would reset a connection with a large queue, and the SDK repeat its request.
    account.limit_unsent(UNSENT_BYTES_MAX);
    let running = account.scope(server.run_session(session_end, session));
    let mut session_task = tokio::task::spawn_local(running);

    serve_requests(stream, first_bytes, &connection, &mut session_task).await;
    if connection.stage() == Stage::Headers && connection.deadline.get() <= Instant::now() {
        refuse(stream, &Failure::TooSlow).await;
    }

    // Closing the pipe ends the session.
    drop(connection);
    // The unread body of a refused request would reset the connection, and discard the response.
    forward::close(&mut stream).await;
    if !session_task.is_finished() {
        let _ = session_task.await;
    }
}

async fn serve_requests(
    stream: &mut dyn ClientStream,
    first_bytes: Bytes,
    connection: &Rc<Connection>,
    session_task: &mut JoinHandle<()>,
) {
    let socket = TokioIo::new(Socket {
        stream,
        first_bytes,
        connection,
        was_full: false,
    });
    let service = service_fn(|request| request::answer(connection, request));
    let mut builder = Builder::new();
    builder
        .header_read_timeout(None)
        .max_header_size(HTTP_HEAD_LEN_MAX)
        .max_buf_size(2 * HTTP_HEAD_LEN_MAX);

    let mut http = pin!(builder.serve_connection(socket, service));
    let mut phases = pin!(connection.follow_phase());
    let mut timer = pin!(sleep_until(connection.deadline.get()));
    poll_fn(|cx| {
        let _ = phases.as_mut().poll(cx);
        if connection.has_session.get() && Pin::new(&mut *session_task).poll(cx).is_ready() {
            connection.note_session_end();
        }
        // An error concerns only this client, and hyper has answered it if that is possible.
        if http.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        connection.poll_close(timer.as_mut(), cx)
    })
    .await;
}

impl Connection {
    fn new(server: Arc<Server>, client: Arc<Client>, pipe: Pipe) -> Connection {
        let now = Instant::now();
        let is_primary = server.engine.leading();
        client.footprint.http.set(FIXED_BYTES);
        Connection {
            server,
            client,
            pipe: RefCell::new(pipe),
            login: RefCell::default(),
            has_sent_auth: Cell::new(false),
            phase: Cell::default(),
            is_interrupted: Cell::new(false),
            responses: Cell::new(0),
            has_session: Cell::new(true),
            stage: Cell::new(Stage::Headers),
            entered_at: Cell::new(now),
            deadline: Cell::new(now + HTTP_RECEIVE_TIMEOUT),
            available_at: Cell::new(now),
            leaves_standby_at: if is_primary { now } else { now + STANDBY_STAY },
            retained_bytes: Cell::new(0),
        }
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage.get()
    }

    /// Starts a stage and its timeout.
    pub(super) fn enter(&self, stage: Stage) {
        let timeout = match stage {
            Stage::Headers | Stage::Body => HTTP_RECEIVE_TIMEOUT,
            Stage::Login | Stage::Replies => CHECK_INTERVAL,
            Stage::Idle | Stage::Streaming | Stage::Flushing => HTTP_IDLE_MAX,
        };

        let now = Instant::now();
        self.stage.set(stage);
        self.entered_at.set(now);
        self.available_at.set(now);
        self.deadline.set(now + timeout);
        self.is_interrupted.set(false);
    }

    pub(super) fn extend_deadline(&self, time: Duration) {
        self.deadline.set(self.deadline.get() + time);
    }

    /// Counts the connection's buffers, and `bytes` of its request or response, as client memory.
    pub(super) fn count_memory(&self, bytes: usize) {
        let bytes = bytes + self.pipe.borrow().bytes();
        let retained = bytes.clamp(self.retained_bytes.get(), RETAINED_BYTES_MAX);
        self.retained_bytes.set(retained);
        self.client
            .footprint
            .http
            .set(FIXED_BYTES + retained + bytes);
    }

    /// Whether the session can take commands.
    pub(super) fn is_session_ready(&self) -> bool {
        self.has_session.get()
            && !self.client.killed()
            && !self.pipe.borrow().is_busy()
            && self.phase.get() < Phase::Stopped
    }

    pub(super) fn takes_requests(&self) -> bool {
        self.is_session_ready() && self.phase.get() < Phase::Closing
    }

    /// Whether the client should use a new connection for its next request. A former primary is
    /// often removed next, upon which the gateway closes its connections without a warning.
    pub(super) fn should_reconnect(&self) -> bool {
        !self.has_session.get()
            || self.phase.get() >= Phase::Draining
            || !self.server.engine.leading() && Instant::now() >= self.leaves_standby_at
            || guests::dismissal(&self.server, &self.client).is_some()
    }

    /// Counts an unknown outcome, and ends the session so that no waiting command starts later.
    pub(super) fn abandon_request(&self) {
        self.client.kill();
        self.server
            .http_clients
            .unknown_outcomes
            .fetch_add(1, Relaxed);
    }

    pub(super) fn note_read(&self) {
        if self.stage() == Stage::Idle {
            self.enter(Stage::Headers);
        }
    }

    pub(super) fn note_written(&self) {
        if self.has_session.get() && matches!(self.stage(), Stage::Streaming | Stage::Flushing) {
            self.deadline.set(Instant::now() + HTTP_IDLE_MAX);
        }
    }

    pub(super) fn note_flushed(&self) {
        if self.stage() == Stage::Flushing {
            // The last write has started the idle timeout.
            self.stage.set(Stage::Idle);
            self.count_memory(0);
        }
    }

    /// Leaves little time to read the last response, whose memory no longer counts for a client.
    fn note_session_end(&self) {
        self.has_session.set(false);
        let latest = Instant::now() + HTTP_RECEIVE_TIMEOUT;
        self.deadline.set(self.deadline.get().min(latest));
    }

    /// Keeps `phase` current, and never returns.
    async fn follow_phase(&self) {
        let mut phases = self.server.http_clients.phase.subscribe();
        loop {
            self.phase.set(*phases.borrow_and_update());
            if phases.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    /// Becomes ready when the connection must close, and interrupts a request that cannot finish.
    fn poll_close(&self, timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<()> {
        let is_overdue = self.poll_deadline(timer, cx).is_ready();
        let is_over = is_overdue
            || match self.stage() {
                Stage::Idle | Stage::Headers => !self.takes_requests(),
                Stage::Body => !self.is_session_ready(),
                Stage::Login | Stage::Replies => self.phase.get() == Phase::Stopped,
                Stage::Streaming | Stage::Flushing => false,
            };
        if !is_over {
            return Poll::Pending;
        }
        if !matches!(self.stage(), Stage::Login | Stage::Body | Stage::Replies) {
            return Poll::Ready(());
        }

        if !self.is_interrupted.replace(true) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Becomes ready when the stage has timed out. The timer is postponed only after it has fired,
    /// so most requests leave it alone.
    fn poll_deadline(&self, mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<()> {
        if self.deadline.get() < timer.deadline() {
            timer.as_mut().reset(self.deadline.get());
        }
        loop {
            ready!(timer.as_mut().poll(cx));
            let now = Instant::now();
            if self.deadline.get() <= now {
                if !self.may_wait_longer(now) {
                    return Poll::Ready(());
                }
                self.deadline.set(now + CHECK_INTERVAL);
            }
            timer.as_mut().reset(self.deadline.get());
        }
    }

    fn may_wait_longer(&self, now: Instant) -> bool {
        if !matches!(self.stage(), Stage::Login | Stage::Replies) {
            return false;
        }

        let engine = &self.server.engine;
        if !engine.leading() || engine.lease_valid() {
            self.available_at.set(now);
        }
        let outage_timeout = match self.server.shards() {
            Some(_) => SHARD_OUTAGE_TIMEOUT,
            None => OUTAGE_TIMEOUT,
        };
        now - self.available_at.get() < outage_timeout
            && now - self.entered_at.get() < HTTP_REPLY_TIMEOUT
    }
}
