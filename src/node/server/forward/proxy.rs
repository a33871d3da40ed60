//! The standby's side of a forwarded session: copies bytes in both directions and tracks which
//! requests have been answered.
//!
//! Invariants:
//! - An unanswered request is sent to the next primary only if it is safe to repeat (`retry`), or
//!   if the former primary handed it back without running it. Otherwise the connection closes when
//!   its primary is lost, as a direct connection would.
//! - A connection whose client may have seen uncommitted writes also closes when its primary is
//!   lost.
//! - The standby never makes up a reply to a forwarded request.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

use pontoon_common::memory::pressure;
use pontoon_net::transport::Stream;

use super::frames::{Frame, FrameReader, ReadLen, SessionState};
use super::retry::{self, BlockedRead};
use super::{Capabilities, Preamble};
use crate::clients::Client;
use crate::clients::footprint::{TLS_BACKLOG_BYTES, shrink_if_empty};
use crate::limits::UNANSWERED_BYTES_MAX;
use crate::{Server, dropin, presence};

/// How long a former primary with outstanding replies may send nothing before it counts as lost.
const FORMER_PRIMARY_TIMEOUT: Duration = Duration::from_millis(300);

/// Estimated memory of one channel to the primary, in bytes, with a buffer for each direction.
const UPSTREAM_BYTES: usize = 4 * 1024 + 2 * ReadLen::MAX;
/// Estimated bytes that a name in a forwarded session's state takes apart from its text.
const NAME_OVERHEAD: usize = 64;

/// The state of a session after forwarding has stopped.
pub(crate) enum ForwardOutcome {
    /// The connection must be closed.
    Over,
    /// The session continues on this node.
    Back(Box<ReturnedSession>),
}

/// A forwarded session that continues on this node, because its primary handed it back or was lost.
pub(crate) struct ReturnedSession {
    pub session: Preamble,
    /// The requests that this node must run or forward next: those that the former primary handed
    /// back without running them, and unanswered ones that are safe to repeat.
    pub input: BytesMut,
}

/// Tracks which of a forwarded session's requests the primary has answered.
pub(super) struct Pipe {
    state: SessionState,
    /// The size of the names in `state`; see [`names_bytes`].
    names_bytes: usize,
    /// The primary has accepted the session, by sending its first state update.
    pub(super) accepted: bool,
    /// The total bytes sent to the primary.
    sent: u64,
    /// A copy of the unanswered input, for the next primary. `None` from when it exceeds
    /// `UNANSWERED_BYTES_MAX` until all of it has been answered.
    tail: Option<BytesMut>,
    /// At a member of a group, the end of the input while there is no `tail`. It lets the primary
    /// return the session for an INFO that follows a long pipeline.
    recent: Option<BytesMut>,
    /// Bytes went to the client since the last state update, so a reply may be half sent.
    pub(super) mid_reply: bool,
    /// The client has closed its sending side.
    client_closed: bool,
    /// The request that is blocked at the primary, if it may be sent again.
    blocked_read: Option<BlockedRead>,
    /// When data from the primary was last written to the client; `None` while such a write is in
    /// progress.
    heard_at: Option<Instant>,
    /// When input was last sent while all earlier input had been answered.
    asked_at: Instant,
}

impl Pipe {
    pub(super) fn new(session: Preamble) -> Pipe {
        Pipe {
            names_bytes: names_bytes(&session),
            state: SessionState {
                consumed: 0,
                blocked: false,
                stays: false,
                session,
                capabilities: Capabilities::default(),
            },
            accepted: false,
            sent: 0,
            tail: Some(BytesMut::new()),
            recent: None,
            mid_reply: false,
            client_closed: false,
            blocked_read: None,
            heard_at: Some(Instant::now()),
            asked_at: Instant::now(),
        }
    }

    /// Records input that is being sent to the primary.
    pub(super) fn send(&mut self, bytes: &[u8]) {
        if self.state.consumed == self.sent {
            self.asked_at = Instant::now();
        }
        self.sent += bytes.len() as u64;
        match &mut self.tail {
            Some(tail) if tail.len() + bytes.len() <= UNANSWERED_BYTES_MAX => {
                tail.extend_from_slice(bytes);
            }
            tail => {
                let tail = tail.take();
                if let Some(recent) = &mut self.recent {
                    if let Some(tail) = tail {
                        *recent = tail;
                    }
                    recent.extend_from_slice(bytes);
                    recent.advance(recent.len().saturating_sub(UNANSWERED_BYTES_MAX / 2));
                }
            }
        }
    }

    /// Records the primary's report that it has consumed the first `consumed` bytes of input, and
    /// whether the last of those requests is blocked.
    pub(super) fn answered(&mut self, consumed: u64, blocked: bool) -> std::io::Result<()> {
        let newly_consumed = consumed
            .checked_sub(self.state.consumed)
            .filter(|_| consumed <= self.sent);
        let Some(newly_consumed) = newly_consumed else {
            return Err(std::io::Error::other(format!(
                "the primary acknowledged {consumed} bytes of input; expected between {} and {}",
                self.state.consumed, self.sent
            )));
        };

        self.state.consumed = consumed;
        self.state.blocked = blocked;
        self.mid_reply = false;
        if newly_consumed > 0 || !blocked {
            let tail = self.tail.as_ref().filter(|_| blocked);
            self.blocked_read =
                tail.and_then(|tail| BlockedRead::last_of(&tail[..newly_consumed as usize]));
        }

        match &mut self.tail {
            Some(tail) => {
                tail.advance(newly_consumed as usize);
                shrink_if_empty(tail);
            }
            None => {
                let unanswered = (self.sent - consumed) as usize;
                let recent = self.recent.as_deref().unwrap_or_default();
                if let Some(start) = recent.len().checked_sub(unanswered) {
                    self.tail = Some(BytesMut::from(&recent[start..]));
                    self.recent = self.recent.as_ref().map(|_| BytesMut::new());
                }
            }
        }
        debug_assert!(
            self.tail
                .as_ref()
                .is_none_or(|tail| tail.len() as u64 == self.sent - consumed),
            "exactly the unanswered input is kept"
        );
        Ok(())
    }

    /// Estimates the memory that forwarding this session uses on this node, in bytes.
    fn bytes(&self) -> usize {
        let requests = self
            .tail
            .as_ref()
            .map_or(TLS_BACKLOG_BYTES, BytesMut::capacity);
        let replies = self.heard_at.map_or(TLS_BACKLOG_BYTES, |_| 0);
        let recent = self.recent.as_ref().map_or(0, BytesMut::capacity);
        UPSTREAM_BYTES + self.names_bytes + requests + recent + replies
    }

    /// Whether the primary has answered all the input that it has reported as consumed.
    fn is_between_requests(&self) -> bool {
        self.accepted && !self.mid_reply && !self.state.blocked
    }

    /// Whether every request has been answered completely.
    pub(super) fn is_fully_answered(&self) -> bool {
        self.is_between_requests() && self.state.consumed == self.sent
    }

    /// Whether every request has been answered, and no transaction is open.
    fn is_at_rest(&self) -> bool {
        self.is_fully_answered() && !self.state.session.multi
    }

    /// Whether the primary owes no reply: all that it has not answered is, at most, the start of a
    /// request.
    pub(super) fn awaits_no_reply(&self) -> bool {
        let is_incomplete = |tail: &BytesMut| retry::has_no_complete_request(tail);
        self.is_between_requests() && self.tail.as_ref().is_some_and(is_incomplete)
    }

    /// Whether a former primary has left this session waiting for too long since `alive_at`.
    pub(super) fn has_timed_out(&self, alive_at: Instant) -> bool {
        let since = |heard_at: Instant| heard_at.max(self.asked_at).max(alive_at);
        self.heard_at
            .is_some_and(|at| since(at).elapsed() >= FORMER_PRIMARY_TIMEOUT)
    }

    /// Whether the primary has answered none of the session's input. An idle session that the
    /// primary has accepted does not count.
    fn is_unanswered(&self) -> bool {
        self.state.consumed == 0 && !self.is_fully_answered()
    }

    /// Decides whether the session can continue without this primary. `handed_back` is set if the
    /// primary confirmed that it has not run the unanswered input; it holds the blocked request, if
    /// any.
    pub(super) fn end(self, handed_back: Option<Bytes>) -> ForwardOutcome {
        let Some(tail) = self.tail else {
            return ForwardOutcome::Over;
        };
        if self.mid_reply || self.state.stays || self.client_closed && self.state.blocked {
            return ForwardOutcome::Over;
        }

        let blocked = match (handed_back, self.blocked_read) {
            (Some(request), _) => request,
            _ if self.state.capabilities.exposed => return ForwardOutcome::Over,
            _ if !retry::is_repeatable(&tail, self.state.session.multi) => {
                return ForwardOutcome::Over;
            }
            (None, Some(read)) => read.request(Instant::now()).into(),
            // A blocking pop may have been served just before the primary was lost.
            (None, None) if self.state.blocked => return ForwardOutcome::Over,
            (None, None) => Bytes::new(),
        };

        let mut input = BytesMut::from(blocked);
        input.unsplit(tail);
        ForwardOutcome::Back(Box::new(ReturnedSession {
            session: self.state.session,
            input,
        }))
    }
}

/// Estimates the bytes of the subscriptions, tracked prefixes and labels that this node keeps for a
/// forwarded session, in order to restore them at the next primary.
fn names_bytes(session: &Preamble) -> usize {
    let subscriptions = session.names.iter().flatten().map(Bytes::len);
    let prefixes = session
        .tracking
        .iter()
        .flat_map(|options| &options.prefixes);
    let labels = [&session.name, &session.lib_name, &session.lib_ver].map(String::len);

    let lens = subscriptions.chain(prefixes.map(Vec::len));
    lens.map(|len| len + NAME_OVERHEAD).chain(labels).sum()
}

/// Why forwarding stopped.
enum StopReason {
    /// The session was closed by the primary or by this node.
    Session,
    /// The client's connection failed.
    Client,
    /// The primary returned the session, with its blocked request if there is one.
    Back(Bytes),
    /// The connection to the primary failed, or the primary was replaced.
    Lost,
}

/// Copies bytes between a client and the primary until the session ends or the primary is lost.
/// Returns what happens to the session next, and whether the primary was lost before it answered
/// any request.
pub(crate) async fn forward<C: AsyncRead + AsyncWrite + Unpin>(
    server: &Server,
    (socket, client): (&mut C, &Arc<Client>),
    node: u64,
    mut stream: Stream,
    (preamble, input): (Preamble, BytesMut),
) -> (ForwardOutcome, bool) {
    let (reading, writing) = tokio::io::split(&mut stream);
    let is_member = dropin::is_member(server);
    let capabilities = Capabilities {
        answers_for_itself: is_member && client.lease.node.get().is_none(),
        ..Capabilities::of(client)
    };
    let mut first = capabilities.encode_with(&preamble);
    first.extend_from_slice(&input);
    let pipe = Mutex::new(Pipe::new(preamble));
    pipe.lock().recent = is_member.then(BytesMut::new);
    pipe.lock().send(&input);
    drop(input);

    // `presence` wakes all clients when one of these becomes true. A guest may be forwarded to
    // another shard, which does not need this one's primary.
    let is_cut_off = || server.presence.is_isolated() && !client.is_guest.load(Relaxed);
    let is_stopping = || presence::will_dismiss(server, client);
    let is_closing = || presence::dismisses(server, client);
    let is_dismissed = || is_closing() || is_stopping() && pipe.lock().state.blocked;
    let is_finished = || is_closing() && pipe.lock().is_fully_answered();

    let (from, to) = tokio::io::split(socket);
    let reason = {
        let mut forwarding = std::pin::pin!(async {
            tokio::select! {
                // Frames that have arrived count before a timeout does. Input is read last, because a
                // write that is sent to a lost primary costs the client its connection.
                biased;
                reason = copy_replies(FrameReader::new(reading), to, &pipe, is_stopping) => reason,
                () = until(is_finished) => StopReason::Session,
                () = poll_fn(|cx| {
                    // Drain the inbox, because `receive` registers the waker only when it is empty.
                    while client.receive(cx.waker()).is_some() {}
                    if client.killed() { Poll::Ready(()) } else { Poll::Pending }
                }) => StopReason::Session,
                () = primary_replaced(server, node, &pipe) => StopReason::Lost,
                () = until(is_cut_off) => StopReason::Lost,
                reason = copy_requests(first, from, writing, &pipe, is_dismissed) => reason,
            }
        });

        poll_fn(|cx| {
            let reason = forwarding.as_mut().poll(cx);
            client.footprint.buffers.set(pipe.lock().bytes());
            reason
        })
        .await
    };

    let pipe = pipe.into_inner();
    pipe.state.capabilities.grant(client);
    match reason {
        StopReason::Session => (ForwardOutcome::Over, false),
        StopReason::Client => {
            // The primary still runs the requests that it was sent, as it does for a direct client.
            super::close(&mut stream).await;
            (ForwardOutcome::Over, false)
        }
        StopReason::Back(blocked_request) => {
            *server.clients.handed_back_at.lock() = Some(Instant::now());
            (pipe.end(Some(blocked_request)), false)
        }
        StopReason::Lost => {
            let unanswered = pipe.is_unanswered();
            (pipe.end(None), unanswered)
        }
    }
}

/// Resolves once `condition` holds. Whoever changes it must wake the task.
async fn until(condition: impl Fn() -> bool) {
    let poll = || condition().then_some(()).map_or(Poll::Pending, Poll::Ready);
    poll_fn(|_| poll()).await;
}

/// Sends `first` to the primary, and then the client's input until it ends or the client
/// `is_dismissed`. The primary then withdraws a blocked request, and sends the remaining replies.
async fn copy_requests<C: AsyncRead + AsyncWrite + Unpin>(
    first: Vec<u8>,
    mut from: ReadHalf<&mut C>,
    mut to: WriteHalf<&mut Stream>,
    pipe: &Mutex<Pipe>,
    is_dismissed: impl Fn() -> bool,
) -> StopReason {
    if to.write_all(&first).await.is_err() || to.flush().await.is_err() {
        return std::future::pending().await;
    }
    drop(first);

    let mut buffer = Vec::new();
    let mut read_len = ReadLen::default();
    loop {
        buffer.resize(read_len.get(), 0);
        let read = tokio::select! {
            biased;
            () = until(&is_dismissed) => break,
            read = from.read(&mut buffer) => read,
        };
        let len = match read {
            Ok(0) => break,
            Ok(len) => len,
            // The client closed its sending side without a TLS close_notify. Treat that as EOF.
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => break,
            Err(_) => return StopReason::Client,
        };

        read_len.record(len);
        pipe.lock().send(&buffer[..len]);
        pressure::resumed().await;
        if to.write_all(&buffer[..len]).await.is_err() || to.flush().await.is_err() {
            // The primary's last frames may still arrive, so let `copy_replies` detect the failure.
            return std::future::pending().await;
        }
    }

    pipe.lock().client_closed = true;
    // Close only the sending side, so that the primary's remaining replies still arrive.
    let _ = to.shutdown().await;
    std::future::pending().await
}

/// Passes the primary's replies to the client. If this node `is_stopping`, the session ends right
/// behind a reply; see [`presence::drain`].
async fn copy_replies<C: AsyncRead + AsyncWrite + Unpin>(
    mut from: FrameReader<ReadHalf<&mut Stream>>,
    mut to: WriteHalf<&mut C>,
    pipe: &Mutex<Pipe>,
    is_stopping: impl Fn() -> bool,
) -> StopReason {
    loop {
        let frame = match from.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return StopReason::Lost,
            Err(e) => {
                tracing::debug!(error = %e, "forwarded session lost its primary");
                return StopReason::Lost;
            }
        };

        let may_be_last = is_stopping() && pipe.lock().mid_reply;
        let result = match frame {
            Frame::Data(bytes) => {
                {
                    let mut pipe = pipe.lock();
                    pipe.mid_reply = true;
                    pipe.heard_at = None;
                }
                pressure::resumed().await;
                if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
                    return StopReason::Client;
                }
                pipe.lock().heard_at = Some(Instant::now());
                Ok(())
            }
            Frame::Session(state) => {
                let mut pipe = pipe.lock();
                pipe.accepted = true;
                let result = pipe.answered(state.consumed, state.blocked);
                pipe.names_bytes = names_bytes(&state.session);
                pipe.state = *state;
                result
            }
            Frame::Answered(consumed, blocked) => pipe.lock().answered(consumed, blocked),
            Frame::Bye => return StopReason::Session,
            Frame::Back(blocked_request) => return StopReason::Back(blocked_request),
        };

        if let Err(e) = result {
            tracing::warn!(error = %e, "forwarded session closed");
            return StopReason::Session;
        }
        if may_be_last && pipe.lock().is_at_rest() {
            return StopReason::Session;
        }
    }
}

/// Resolves when the primary `node` has been replaced, and either has no replies outstanding or has
/// stopped sending. A paused or partitioned node may never close its connection.
async fn primary_replaced(server: &Server, node: u64, pipe: &Mutex<Pipe>) {
    let mut view = server.view.clone();
    let mut since = None;
    loop {
        let primary = view.borrow_and_update().leader.as_ref().map(|l| l.id);
        if primary.is_none_or(|id| id == node) {
            since = None;
            if view.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }

        let since = *since.get_or_insert_with(Instant::now);
        // A former primary that is still handing back other sessions has not reached this one yet.
        let alive_at = server.clients.handed_back_at.lock().unwrap_or(since);
        let timed_out = pipe.lock().has_timed_out(alive_at.max(since));
        // If the client has seen uncommitted writes, keep waiting until the timeout: after a
        // switchover, the former primary still reports that those writes were committed.
        let is_exposed = pipe.lock().state.capabilities.exposed;
        if timed_out || !is_exposed && pipe.lock().awaits_no_reply() {
            return;
        }
        tokio::time::sleep(FORMER_PRIMARY_TIMEOUT / 10).await;
    }
}
