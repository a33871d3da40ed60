//! The router's end of one routed session.
//!
//! The session's shard sends ordinary replies. Before it closes the session in good order, it sends
//! one [`Declined`] byte, with which no reply starts. That promises that no unanswered request has
//! run, and that all answered writes are committed. If a request was blocked, [`UNSERVED`] and
//! that request precede the byte.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use pontoon_common::fault_injection;
use pontoon_common::memory::pressure;
use pontoon_net::transport::PeerStream;
use pontoon_resp::put_request;

use super::links::Route;
use super::procedure::Failure;
use super::replies::Scanner;
use crate::clients::Client;
use crate::clients::footprint::shrink_if_empty;
use crate::shards::Shards;
use crate::{Server, forward};

/// The bytes of one read, and of the buffer of a session on this node.
const READ_LEN: usize = 16 * 1024;
/// The estimated memory of an idle session on this side.
const IDLE_BYTES: usize = 1024;

/// Introduces a blocked request in the form in which it must go on: with its remaining timeout, and
/// with the ID that XREAD's `$` stood for.
pub(crate) const UNSERVED: u8 = 2;

/// Why a shard has ended a routed session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Declined {
    OtherMap = 0,
    NotPrimary = 1,
    /// The oldest unanswered request needs other shards too.
    NeedsCoordinator = 3,
}

#[derive(Clone, Copy)]
pub(super) enum Answer {
    /// The reply has this length, and is at the start of [`Upstream::input`].
    Reply(usize),
    /// The request has not run, or may run again.
    Declined,
    /// The request was never sent.
    Unreachable,
    /// A write may have run, or an acknowledged one may be lost.
    Unknown,
}

enum Transport {
    Connecting(JoinHandle<anyhow::Result<(pontoon_net::link::Channel, Arc<Route>)>>),
    Open(Box<dyn PeerStream + Sync>),
    Closed,
    Unreachable,
}

/// Wakes the connection, and records that this session has news. A connection polls all its
/// sessions several times for each pipeline, and few of them do.
struct Signal {
    connection: Waker,
    /// The last read found nothing, and nothing has happened since.
    is_quiet: AtomicBool,
    /// The connection could not use this session's replies yet, so they do not wake it.
    is_muted: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_quiet.store(false, Relaxed);
        if !self.is_muted.load(Relaxed) {
            self.connection.wake_by_ref();
        }
    }
}

type ReplySender = oneshot::Sender<Result<BytesMut, Failure>>;

pub(super) struct Upstream {
    pub id: u64,
    pub shard: u16,
    /// Further requests may be sent here.
    pub is_current: bool,
    /// The shard may have acknowledged writes before their commit.
    pub is_exposed: bool,
    /// The oldest unanswered request, if the shard has returned it as [`UNSERVED`].
    pub unserved: Option<BytesMut>,
    shards: Arc<Shards>,
    pub is_local: bool,
    transport: Transport,
    /// `None` for a session on this node.
    route: Option<Arc<Route>>,
    has_shut_down: bool,
    /// The session is shut down without waiting for its answers.
    is_ending: bool,
    /// The router waits for the answer to the oldest part.
    is_awaited: bool,
    output: BytesMut,
    pub input: BytesMut,
    signal: Option<(Arc<Signal>, Waker)>,
    /// The unanswered calls of procedures. They are older than any unanswered part.
    calls: VecDeque<ReplySender>,
    scanner: Scanner,
    /// The numbers of parts that were sent and answered, and that of the last write among them.
    sent: u64,
    answered: u64,
    last_write: u64,
    /// The number of the part whose answer shows that the session has the client's options.
    catches_up_at: u64,
}

impl Upstream {
    /// Starts to open a session, whose first message is `opening`.
    pub(super) fn open(
        server: &Arc<Server>,
        shards: &Arc<Shards>,
        shard: u16,
        opening: &[u8],
    ) -> Upstream {
        let is_local = shard == shards.number && server.engine.leading();
        let transport = if is_local {
            let (near, far) = tokio::io::duplex(READ_LEN);
            tokio::task::spawn_local(forward::accept_session(server.clone(), Box::new(far)));
            Transport::Open(Box::new(near))
        } else {
            shards.peer(shard).sessions.fetch_add(1, Relaxed);
            Transport::Connecting(tokio::task::spawn_local(shards.clone().open_channel(shard)))
        };

        Upstream {
            id: 1 + shards.links.sessions_opened.fetch_add(1, Relaxed),
            shard,
            is_current: true,
            is_exposed: false,
            unserved: None,
            shards: shards.clone(),
            is_local,
            transport,
            route: None,
            has_shut_down: false,
            is_ending: false,
            is_awaited: false,
            output: BytesMut::from(opening),
            input: BytesMut::new(),
            signal: None,
            calls: VecDeque::new(),
            scanner: Scanner::default(),
            sent: 0,
            answered: 0,
            last_write: 0,
            catches_up_at: 1,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        IDLE_BYTES + self.input.capacity() + self.output.capacity()
    }

    /// Queues one part of a request.
    pub(super) fn send(&mut self, request: &[u8], is_repeatable: bool) {
        self.output.extend_from_slice(request);
        self.sent += 1;
        if !is_repeatable && !fault_injection::is("router-repeats-writes") {
            self.last_write = self.sent;
        }
    }

    /// Queues a command of a procedure.
    pub(super) fn call(&mut self, request: &[u8], sender: ReplySender) {
        debug_assert!(!self.owes_parts());
        if !self.is_local && self.shards.peer(self.shard).is_unavailable() {
            // The commands that follow, such as those after MULTI, must not run without this one.
            self.is_current = false;
            let _ = sender.send(Err(Failure::Unavailable(self.shard)));
            return;
        }

        self.send(request, false);
        self.calls.push_back(sender);
    }

    /// Sends a request whose reply does not matter, if the session can take a call.
    pub(super) fn notify(&mut self, words: &[&[u8]]) -> bool {
        if !self.is_current || self.owes_parts() {
            return false;
        }

        let mut request = Vec::new();
        put_request(&mut request, words);
        self.call(&request, oneshot::channel().0);
        true
    }

    /// Sends a request whose reply matters only to [`Upstream::has_caught_up`].
    pub(super) fn catch_up(&mut self, words: &[&[u8]]) {
        if self.notify(words) {
            self.catches_up_at = self.sent;
        }
    }

    pub(super) fn has_caught_up(&self) -> bool {
        self.answered >= self.catches_up_at
    }

    /// Whether anything but a call is unanswered.
    pub(super) fn owes_parts(&self) -> bool {
        self.sent - self.answered > self.calls.len() as u64
    }

    /// Returns the answer to the oldest part, after discarding `skips` replies. To proceed to the
    /// next, remove a reply from the input and call [`Upstream::count_answer`].
    #[inline]
    pub(super) fn poll_answer(
        &mut self,
        skips: &mut usize,
        client: &Client,
        cx: &mut Context<'_>,
    ) -> Poll<Answer> {
        self.is_awaited = true;
        ready!(self.poll_calls(client, cx));
        let answer = self.poll_oldest(skips, client, cx);
        self.is_awaited = answer.is_pending();
        answer
    }

    /// Decides whether the session's next input wakes the connection. If it `may_push` messages,
    /// that is always so. Call this after polling the session, before the connection sleeps.
    #[inline]
    pub(super) fn mute_unless_awaited(&self, may_push: bool) {
        let is_needed = may_push || self.is_awaited || !self.calls.is_empty() || !self.owes_parts();
        if let Some((signal, _)) = &self.signal {
            signal.is_muted.store(!is_needed, Relaxed);
        }
    }

    #[inline]
    pub(super) fn count_answer(&mut self) {
        self.answered += 1;
        shrink_if_empty(&mut self.input);
    }

    /// Becomes ready once all calls are answered.
    #[inline]
    fn poll_calls(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<()> {
        while !self.calls.is_empty() {
            let result = match ready!(self.poll_oldest(&mut 0, client, cx)) {
                Answer::Reply(len) => Ok(self.input.split_to(len)),
                Answer::Declined => Err(Failure::Declined),
                Answer::Unreachable => Err(Failure::Unavailable(self.shard)),
                Answer::Unknown => Err(Failure::Lost(self.shard)),
            };
            self.count_answer();
            self.unserved = None;

            if let Some(sender) = self.calls.pop_front() {
                let _ = sender.send(result);
            }
        }
        Poll::Ready(())
    }

    fn poll_oldest(
        &mut self,
        skips: &mut usize,
        client: &Client,
        cx: &mut Context<'_>,
    ) -> Poll<Answer> {
        loop {
            // In a pipeline, most replies have arrived together with an earlier one.
            if matches!(self.input.first(), None | Some(&(b'>' | UNSERVED)))
                || !self.output.is_empty()
            {
                ready!(self.poll_start(client, cx));
            }
            match self.reply_len() {
                Some(len) if *skips > 0 => {
                    self.input.advance(len);
                    *skips -= 1;
                }
                Some(len) => return Poll::Ready(Answer::Reply(len)),
                None => match self.ending() {
                    Some(answer) => return Poll::Ready(answer),
                    None => ready!(self.poll_read(cx)),
                },
            }
        }
    }

    /// Does the work that no request waits for. Becomes ready once the session has ended and owes
    /// no answer.
    pub(super) fn poll_end(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<Answer> {
        ready!(self.poll_calls(client, cx));
        ready!(self.poll_start(client, cx));
        if self.answered < self.sent {
            return Poll::Pending;
        }
        // A reply to no request is the shard's refusal of the session.
        Poll::Ready(self.ending().unwrap_or(Answer::Declined))
    }

    /// Sends what is queued, and passes pushed messages to the `client`. Becomes ready once
    /// other input is available, or the session has closed.
    fn poll_start(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.poll_connect(cx));
        self.write(cx);

        loop {
            match self.input.first() {
                Some(b'>') => match self.reply_len() {
                    Some(len) => {
                        let message = self.input.split_to(len).freeze();
                        if let Ok(server) = self.shards.server() {
                            server.pass_on_invalidation(client, message);
                        }
                        shrink_if_empty(&mut self.input);
                        continue;
                    }
                    None if self.is_open() => {}
                    None => self.discard_input(),
                },
                Some(&UNSERVED) => match self.scanner.scan(&self.input[1..]) {
                    Some(len) => {
                        self.input.advance(1);
                        self.unserved = Some(self.input.split_to(len));
                        continue;
                    }
                    None if self.is_open() => {}
                    None => self.discard_input(),
                },
                Some(_) => return Poll::Ready(()),
                None if !self.is_open() => return Poll::Ready(()),
                None => {}
            }
            ready!(self.poll_read(cx));
        }
    }

    /// Drops a message that the end of the session has cut off.
    fn discard_input(&mut self) {
        self.input.clear();
        self.scanner = Scanner::default();
    }

    /// Whether the shard's primary is gone. One that hangs may never close its connection.
    fn is_lost(&self) -> bool {
        let peer = self.shards.peer(self.shard);
        self.route
            .as_ref()
            .is_some_and(|route| peer.has_lost(route.term))
    }

    fn is_open(&self) -> bool {
        matches!(self.transport, Transport::Open(_))
    }

    fn declined(&self) -> Option<Declined> {
        let mut reasons = [
            Declined::OtherMap,
            Declined::NotPrimary,
            Declined::NeedsCoordinator,
        ]
        .into_iter();
        reasons.find(|reason| self.input.first() == Some(&(*reason as u8)))
    }

    /// Whether the request that was just declined needs the coordinator. Later ones do not.
    pub(super) fn take_referral(&mut self) -> bool {
        let is_referred = self.declined() == Some(Declined::NeedsCoordinator);
        if is_referred {
            self.input[0] = Declined::OtherMap as u8;
        }
        is_referred
    }

    /// The length of the reply at the start of the input, if it is complete.
    fn reply_len(&mut self) -> Option<usize> {
        let len = self.scanner.scan(&self.input);
        len.filter(|_| self.declined().is_none())
    }

    /// What has become of the unanswered parts, if the session has ended.
    fn ending(&mut self) -> Option<Answer> {
        let declined = self.declined();
        if let (Some(Declined::NotPrimary), Some(route)) = (declined, &self.route) {
            route.is_retired.store(true, Relaxed);
        }

        let answer = match self.transport {
            _ if declined.is_some() => Answer::Declined,
            Transport::Connecting(_) | Transport::Open(_) => return None,
            Transport::Unreachable => Answer::Unreachable,
            // Even a read is not repeated before a write, whose effect it could see.
            Transport::Closed if self.last_write > self.answered || self.is_exposed => {
                Answer::Unknown
            }
            Transport::Closed => Answer::Declined,
        };
        self.is_current = false;
        Some(answer)
    }

    fn poll_connect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Transport::Connecting(connecting) = &mut self.transport {
            self.transport = match ready!(Pin::new(connecting).poll(cx)) {
                Ok(Ok((channel, route))) => {
                    channel.charge_to_current_task();
                    self.route = Some(route);
                    Transport::Open(Box::new(channel))
                }
                _ => Transport::Unreachable,
            };
        }
        Poll::Ready(())
    }

    /// Shuts the session down behind the queued requests. Their answers can still be read.
    pub(super) fn end_input(&mut self, cx: &mut Context<'_>) {
        self.is_current = false;
        self.is_ending = true;
        self.write(cx);
    }

    /// Writes as much as the shard takes. A failure shows when its last replies have been read.
    pub(super) fn write(&mut self, cx: &mut Context<'_>) {
        let Transport::Open(stream) = &mut self.transport else {
            return;
        };
        while !self.output.is_empty() {
            match Pin::new(&mut *stream).poll_write(cx, &self.output) {
                Poll::Ready(Ok(len @ 1..)) => self.output.advance(len),
                Poll::Ready(_) => self.output.clear(),
                Poll::Pending => return,
            }
            shrink_if_empty(&mut self.output);
        }

        let is_done = self.is_ending || !self.is_current && self.answered == self.sent;
        if is_done && !self.has_shut_down {
            self.has_shut_down = Pin::new(stream).poll_shutdown(cx).is_ready();
        }
    }

    /// Becomes ready once more input has arrived, or the session has closed.
    #[inline]
    fn poll_read(&mut self, cx: &Context<'_>) -> Poll<()> {
        if let Some((signal, _)) = &self.signal
            && signal.is_quiet.load(Relaxed)
            && !self.is_lost()
        {
            return Poll::Pending;
        }
        self.read(cx)
    }

    #[inline(never)]
    fn read(&mut self, cx: &Context<'_>) -> Poll<()> {
        let is_lost = self.is_lost();
        let Transport::Open(stream) = &mut self.transport else {
            return Poll::Ready(());
        };

        // A connection stays in one task, so its waker does not change.
        let (signal, waker) = self.signal.get_or_insert_with(|| {
            let signal = Arc::new(Signal {
                connection: cx.waker().clone(),
                is_quiet: AtomicBool::new(false),
                is_muted: AtomicBool::new(false),
            });
            (signal.clone(), Waker::from(signal))
        });
        signal.is_quiet.store(true, Relaxed);
        signal.is_muted.store(false, Relaxed);

        let mut space = [std::mem::MaybeUninit::uninit(); READ_LEN];
        let mut buffer = ReadBuf::uninit(&mut space);
        match Pin::new(stream).poll_read(&mut Context::from_waker(waker), &mut buffer) {
            Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                pressure::note_growth(buffer.filled().len());
                self.input.extend_from_slice(buffer.filled());
            }
            Poll::Pending if !is_lost => return Poll::Pending,
            _ => self.transport = Transport::Closed,
        }
        signal.is_quiet.store(false, Relaxed);
        Poll::Ready(())
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        if !self.is_local {
            self.shards.peer(self.shard).sessions.fetch_sub(1, Relaxed);
        }
        if let Transport::Connecting(connecting) = &self.transport {
            connecting.abort();
        }
    }
}
