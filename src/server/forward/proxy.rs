//! The standby's side of a forwarded session: copies bytes in both directions and tracks which
//! requests have been answered.
//!
//! Invariants: a request that one primary may have run is sent to another only if it is a read
//! (`retry`) or the first primary returned it unserved. Otherwise the connection closes when its
//! primary is lost, as a direct one would. So does a connection that may have seen uncommitted
//! writes. This node never invents a reply.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

use pontoon_common::memory::pressure;
use pontoon_net::transport::Stream;

use super::frames::{Frame, Frames, SessionState};
use super::retry::{self, BlockedRead};
use super::{Capabilities, Preamble};
use crate::Server;
use crate::clients::Client;
use crate::clients::footprint::TLS_BACKLOG_BYTES;
use crate::conn::shrink_if_empty;
use crate::limits::RELAY_TAIL_MAX;

/// How long a former primary may be silent while it owes replies. Beyond: it counts as lost.
const GRACE: Duration = Duration::from_millis(300);

/// Bytes of the connection to the primary: its TLS state, and a buffer for each direction.
const UPSTREAM_BYTES: usize = 22 * 1024;

/// What has become of a relayed session.
pub enum After {
    /// The connection is over.
    Over,
    /// The session is this node's again.
    Back(Box<Returned>),
}

/// A session that came back.
pub struct Returned {
    pub session: Preamble,
    /// Input that no primary has run, or that is safe to run again.
    pub input: BytesMut,
    /// Always false: a session with a request of unknown outcome is closed instead.
    pub unknown: bool,
}

/// Bytes on their way.
pub(super) struct Pipe {
    note: SessionState,
    /// The primary has spoken: it took the session.
    pub(super) taken: bool,
    /// Bytes that were sent to it.
    sent: u64,
    /// The last of them, from what is answered on; not there where they are too many.
    tail: Option<BytesMut>,
    /// Bytes went to the client since the last note: a reply may be half sent.
    pub(super) open: bool,
    /// The client sends no more.
    ended: bool,
    /// The request that is blocked at the primary, if it may be sent again.
    blocked_read: Option<BlockedRead>,
    /// When the primary's last data was passed on; `None` while the client has yet to take it.
    heard_at: Option<Instant>,
}

impl Pipe {
    pub(super) fn new(session: Preamble) -> Pipe {
        Pipe {
            note: SessionState {
                consumed: 0,
                blocked: false,
                stays: false,
                session,
                capabilities: Capabilities::default(),
            },
            taken: false,
            sent: 0,
            tail: Some(BytesMut::new()),
            open: false,
            ended: false,
            blocked_read: None,
            heard_at: Some(Instant::now()),
        }
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.sent += bytes.len() as u64;
        match &mut self.tail {
            Some(tail) if tail.len() + bytes.len() <= RELAY_TAIL_MAX => {
                tail.extend_from_slice(bytes);
            }
            tail => *tail = None,
        }
    }

    pub(super) fn answered(&mut self, consumed: u64, blocked: bool) -> std::io::Result<()> {
        let more = consumed
            .checked_sub(self.note.consumed)
            .filter(|_| consumed <= self.sent);
        let Some(more) = more else {
            return Err(std::io::Error::other(format!(
                "the primary acknowledged {consumed} bytes of input; expected between {} and {}",
                self.note.consumed, self.sent
            )));
        };
        (self.note.consumed, self.note.blocked) = (consumed, blocked);
        self.open = false;
        if more > 0 || !blocked {
            let tail = self.tail.as_ref().filter(|_| blocked);
            self.blocked_read = tail.and_then(|tail| BlockedRead::last_of(&tail[..more as usize]));
        }
        match &mut self.tail {
            Some(tail) => {
                tail.advance(more as usize);
                shrink_if_empty(tail);
            }
            None if consumed == self.sent => self.tail = Some(BytesMut::new()),
            None => {}
        }
        Ok(())
    }

    /// Bytes that forwarding the session takes on this node.
    fn bytes(&self) -> usize {
        let requests = self
            .tail
            .as_ref()
            .map_or(TLS_BACKLOG_BYTES, BytesMut::capacity);
        let replies = self.heard_at.map_or(TLS_BACKLOG_BYTES, |_| 0);
        UPSTREAM_BYTES + requests + replies
    }

    /// Whether nothing is owed to the client.
    pub(super) fn settled(&self) -> bool {
        self.taken && !self.open && !self.note.blocked && self.note.consumed == self.sent
    }

    /// Whether the primary has made no progress with the session.
    fn is_unanswered(&self) -> bool {
        self.note.consumed == 0 && !self.settled()
    }

    /// What becomes of the session without this primary. `handed_back`: the primary confirmed that
    /// it has not run the unanswered input, and returned the blocked request, if there was one.
    pub(super) fn end(self, handed_back: Option<Bytes>) -> After {
        let Some(tail) = self.tail else {
            return After::Over;
        };
        if self.open || self.note.stays || self.ended && self.note.blocked {
            return After::Over;
        }
        let blocked = match (handed_back, self.blocked_read) {
            (Some(request), _) => request,
            _ if self.note.capabilities.exposed => return After::Over,
            _ if !retry::is_repeatable(&tail, self.note.session.multi) => return After::Over,
            (None, Some(read)) => read.request(Instant::now()).into(),
            // A blocking pop may have been served just before the primary was lost.
            (None, None) if self.note.blocked => return After::Over,
            (None, None) => Bytes::new(),
        };
        let mut input = BytesMut::from(blocked);
        input.unsplit(tail);
        After::Back(Box::new(Returned {
            session: self.note.session,
            input,
            unknown: false,
        }))
    }
}

/// Why carrying ended.
enum Ended {
    /// The session was closed by the primary or by this node.
    Session,
    /// The client's connection failed.
    Client,
    /// The primary handed it back, with a request that waits on.
    Back(Bytes),
    /// The primary was lost, or another leads and it answers no more.
    Lost,
}

/// Passes bytes between a client and a primary, until the session ends or the primary is none.
pub async fn carry<C: AsyncRead + AsyncWrite + Unpin>(
    server: &Server,
    client: (&mut C, &Arc<Client>),
    node: u64,
    stream: Stream,
    session: (Preamble, BytesMut),
) -> After {
    forward(server, client, node, stream, session).await.0
}

/// Like [`carry`], and also returns whether the primary was lost before it answered anything.
pub async fn forward<C: AsyncRead + AsyncWrite + Unpin>(
    server: &Server,
    (socket, client): (&mut C, &Arc<Client>),
    node: u64,
    mut stream: Stream,
    (preamble, input): (Preamble, BytesMut),
) -> (After, bool) {
    let (reading, writing) = tokio::io::split(&mut stream);
    let mut first = Capabilities::of(client).encode_with(&preamble);
    first.extend_from_slice(&input);
    let way = Mutex::new(Pipe::new(preamble));
    way.lock().send(&input);
    drop(input);
    let (from, to) = tokio::io::split(socket);
    let ended = {
        let mut carrying = std::pin::pin!(async {
            tokio::select! {
                ended = up(first, from, writing, &way) => ended,
                ended = down(Frames::new(reading), to, &way) => ended,
                () = poll_fn(|cx| {
                    // Who finds nothing there is woken, and nobody else.
                    while client.receive(cx.waker()).is_some() {}
                    if client.killed() { Poll::Ready(()) } else { Poll::Pending }
                }) => Ended::Session,
                () = overtaken(server, node, &way) => Ended::Lost,
            }
        });
        poll_fn(|cx| {
            let ended = carrying.as_mut().poll(cx);
            client.footprint.buffers.set(way.lock().bytes());
            ended
        })
        .await
    };
    let way = way.into_inner();
    way.note.capabilities.grant(client);
    match ended {
        Ended::Session => (After::Over, false),
        Ended::Client => {
            // The primary still runs the requests that it was sent, as it does for a direct client.
            super::close(&mut stream).await;
            (After::Over, false)
        }
        Ended::Back(waits) => (way.end(Some(waits)), false),
        Ended::Lost => {
            let unanswered = way.is_unanswered();
            (way.end(None), unanswered)
        }
    }
}

/// Sends `first`, and then what comes from the client.
async fn up<C: AsyncRead + AsyncWrite + Unpin>(
    first: Vec<u8>,
    mut from: ReadHalf<&mut C>,
    mut to: WriteHalf<&mut Stream>,
    way: &Mutex<Pipe>,
) -> Ended {
    if to.write_all(&first).await.is_err() || to.flush().await.is_err() {
        return std::future::pending().await;
    }
    drop(first);
    let mut buffer = vec![0; 8 * 1024];
    loop {
        let len = match from.read(&mut buffer).await {
            Ok(0) => break,
            Ok(len) => len,
            // A half-close without TLS's close_notify.
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => break,
            Err(_) => return Ended::Client,
        };
        way.lock().send(&buffer[..len]);
        pressure::resumed().await;
        if to.write_all(&buffer[..len]).await.is_err() || to.flush().await.is_err() {
            // What the primary said last may still be on its way: the other direction finds its end.
            return std::future::pending().await;
        }
    }
    way.lock().ended = true;
    // Its last replies come yet.
    let _ = to.shutdown().await;
    std::future::pending().await
}

async fn down<C: AsyncRead + AsyncWrite + Unpin>(
    mut from: Frames<ReadHalf<&mut Stream>>,
    mut to: WriteHalf<&mut C>,
    way: &Mutex<Pipe>,
) -> Ended {
    loop {
        let frame = match from.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ended::Lost,
            Err(e) => {
                tracing::debug!(error = %e, "forwarded session lost its primary");
                return Ended::Lost;
            }
        };
        let said = match frame {
            Frame::Data(bytes) => {
                {
                    let mut way = way.lock();
                    (way.open, way.heard_at) = (true, None);
                }
                pressure::resumed().await;
                if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
                    return Ended::Client;
                }
                way.lock().heard_at = Some(Instant::now());
                Ok(())
            }
            Frame::Session(note) => {
                let mut way = way.lock();
                way.taken = true;
                let said = way.answered(note.consumed, note.blocked);
                way.note = *note;
                said
            }
            Frame::Answered(consumed, blocked) => way.lock().answered(consumed, blocked),
            Frame::Bye => return Ended::Session,
            Frame::Back(waits) => return Ended::Back(waits),
        };
        if let Err(e) = said {
            tracing::warn!(error = %e, "forwarded session closed");
            return Ended::Session;
        }
    }
}

/// Resolves when `node`, which led, has a successor, and owes no answer or does not give it: it may be paused or cut off,
/// and its connection may stay open for ever.
async fn overtaken(server: &Server, node: u64, way: &Mutex<Pipe>) {
    let mut view = server.view.clone();
    let mut since = None;
    loop {
        let led_by = view.borrow_and_update().leader.as_ref().map(|l| l.id);
        if led_by.is_none_or(|id| id == node) {
            since = None;
            if view.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }
        let since = *since.get_or_insert_with(Instant::now);
        let heard_at = way.lock().heard_at;
        let is_silent = heard_at.is_some_and(|at| at.max(since).elapsed() >= GRACE);
        // After a switchover, the former primary reports that its early replies were committed.
        let is_exposed = way.lock().note.capabilities.exposed;
        if is_silent || !is_exposed && way.lock().settled() {
            return;
        }
        tokio::time::sleep(GRACE / 10).await;
    }
}
