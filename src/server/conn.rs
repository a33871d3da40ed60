//! One client connection: reads requests, runs them, and sends each reply after its commit,
//! or earlier if the connection is asynchronous (`early_replies`).

mod buffer_limits;
mod busy;
mod early_replies;
mod execute;
mod forwarding;
mod intake;
mod prefetch;
mod stall;

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use pontoon_common::memory::pressure;
use pontoon_engine::command::blocking::{BlockedReply, ReplySlot, UnservedRequest};
use pontoon_engine::command::table::CommandId;
use pontoon_net::transport::Stream;
use pontoon_resp::{Parser, Proto};

use super::dispatch;
use super::pending_replies::PendingReplies;
use super::scripts::worker;
use super::session::{Multi, ReplyMode};
use super::{Server, Session, forward, staleness};
use crate::limits::REPLY_BACKLOG_MAX;
pub(crate) use buffer_limits::shrink_if_empty;
use early_replies::EarlyReplies;
use intake::{Admission, Backlog, Intake};

/// Rounds of reading and running before other connections of the thread get their turn.
const ROUNDS_MAX: usize = 8;
const READ_LEN: usize = 64 * 1024;

thread_local! {
    /// Reading goes through one buffer a thread: an idle connection owns none.
    static SCRATCH: std::cell::RefCell<Vec<u8>> = std::cell::RefCell::new(vec![0; READ_LEN]);
}

/// Why `drive` returned.
enum Event {
    Closed,
    /// The next request in the buffer needs something first.
    Needs(Need),
}

/// What a request needs that this node does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The primary, and this node is not it.
    Primary,
    /// The primary, or this node where that is not there.
    PrimaryOrHere,
    /// The primary, if it is reachable, for an idle session that had one before.
    Rejoin,
    /// The node that relays the session here: it can serve what follows.
    Relay,
    /// The primary's word on how far this standby must be.
    ReadIndex,
}

/// A connection's state.
pub struct Conn<S> {
    stream: S,
    server: Arc<Server>,
    session: Session,
    parser: Parser,
    input: BytesMut,
    intake: Intake,
    held: PendingReplies,
    early: EarlyReplies,
    /// The rest of a large pushed message, which is copied to `held` piece by piece.
    pushing: Bytes,
    eof: bool,
    /// Requests were read that can run only once the client has read replies.
    behind: bool,
    /// Nobody has looked at what is in the buffer: the engine was not to be had.
    unseen: bool,
    flushing: bool,
    /// The last request waits for a key.
    blocked: Option<Waiting>,
    /// It did, and is the next one in the buffer again: its leader led no more.
    again: Option<Again>,
    /// The next request is run by the thread of long scripts, which has the session; and its length.
    long: Option<(oneshot::Receiver<worker::Done>, usize)>,
    /// The engine is yet to be told what replies wait for.
    untold: bool,
    /// Commands that waited and are answered, and are yet to be counted.
    uncounted: Vec<(CommandId, BlockedReply)>,
    /// The next request is held back until then; see `dispatch::Step::Held`.
    paused: Option<Instant>,
    /// Counted among the blocked clients.
    counted: bool,
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
    /// When a connection that waits for the log is released; see `stall`.
    stall: Option<Pin<Box<tokio::time::Sleep>>>,
    /// When the client was last heard or answered, but for what `active` says.
    active_at: Instant,
    /// It was heard or answered, and the clock not yet asked when.
    active: bool,
    /// The request in the buffer was found to need something first.
    stuck: Option<Need>,
    /// This much of the buffer was there before the primary was asked for the read index that follows.
    asked: (usize, u64),
    /// Bytes that were read in all.
    taken: u64,
    /// Tells the node that relays this session what becomes of it.
    teller: Option<forward::StateSender>,
    /// Bytes were sent since it was told last.
    unnoted: bool,
    forwarding: forwarding::State,
}

/// A request that waits, and until when.
struct Waiting {
    parcel: Arc<ReplySlot>,
    command: CommandId,
    deadline: Option<Pin<Box<tokio::time::Sleep>>>,
}

/// A request that waits on, at the front of the buffer.
struct Again {
    request: UnservedRequest,
    until: Option<tokio::time::Instant>,
    /// Its bytes there. A node that relays the session has it as taken.
    len: usize,
}

impl Conn<forward::Framed> {
    /// A session that another node relays to this one. `takes_back`: see [`relay::Preamble`].
    pub fn relayed(
        stream: Stream,
        server: Arc<Server>,
        session: Session,
        takes_back: bool,
    ) -> Self {
        let (stream, teller) = forward::Framed::new(stream, takes_back);
        let mut conn = Conn::new(stream, server, session);
        conn.teller = Some(teller);
        conn
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    pub fn new(stream: S, server: Arc<Server>, session: Session) -> Self {
        let proto = if session.client.resp3() {
            Proto::Resp3
        } else {
            Proto::Resp2
        };
        Conn {
            stream,
            server,
            session,
            parser: Parser::new(),
            input: BytesMut::new(),
            intake: Intake::default(),
            held: PendingReplies::new(proto),
            early: EarlyReplies::default(),
            pushing: Bytes::new(),
            eof: false,
            behind: false,
            unseen: false,
            flushing: false,
            blocked: None,
            again: None,
            long: None,
            untold: false,
            uncounted: Vec::new(),
            paused: None,
            counted: false,
            timer: None,
            stall: None,
            active_at: Instant::now(),
            active: false,
            stuck: None,
            asked: (0, 0),
            taken: 0,
            teller: None,
            unnoted: false,
            forwarding: forwarding::State::default(),
        }
    }

    /// Serves the client until it leaves.
    pub async fn run(mut self) {
        loop {
            match poll_fn(|cx| self.next_event(cx)).await {
                Event::Closed => break,
                Event::Needs(Need::ReadIndex) => {
                    self.stuck = None;
                    // A request that arrives from here on may follow a write that the answer does not cover.
                    let asked = self.input.len();
                    match staleness::ask(&self.server).await {
                        Ok(index) => self.asked = (asked, index),
                        Err(why) => self.refuse_next(&format!(
                            "STALE this standby cannot confirm with the primary that its data is recent enough: {why}"
                        )),
                    }
                }
                Event::Needs(need) => {
                    if !self.commit_early_replies().await || !self.reach_primary(need).await {
                        break;
                    }
                }
            }
        }
        if let Some((done, _)) = self.long.take()
            && let Ok(done) = done.await
        {
            self.session = done.session;
        }
        if self.blocked.is_some() {
            let id = self.session.client.id;
            self.server.engine.locked().await.blocking.remove(id);
        }
        if self.session.tracking.on {
            self.session
                .track(&mut *self.server.engine.locked().await, None);
        }
        self.session.unsubscribe_all(&self.server.hub);
        self.server.monitors.remove(self.session.client.id);
        if self.session.replica {
            let mut core = self.server.engine.locked().await;
            self.server
                .replicas
                .remove(&mut core, self.session.client.id);
        }
        self.count_blocked(false);
        self.server.clients.remove(self.session.client.id);
        if self.session.client.killed() {
            // Closing waits for the client, which may have been evicted for these buffers.
            self.input = BytesMut::new();
            self.held = PendingReplies::new(self.held.out.proto());
            self.session.multi = None;
            self.session.unwatch();
            self.intake.release();
        }
        self.close().await;
    }

    /// So much of the buffer is answered, or waits.
    fn consume(&mut self, len: usize) {
        self.input.advance(len);
        self.asked.0 = self.asked.0.saturating_sub(len);
        if len > 0 {
            self.again = None;
            self.release_input(len);
        }
    }

    /// What the next request needs was not had in time: it is refused, so that the client learns of it. MULTI never is, as in
    /// Redis: what a client has sent behind it must not run without it. Its EXEC is.
    fn refuse_next(&mut self, error: &str) {
        let authenticated = self.session.authenticated || self.server.users.load().open();
        let request = match self.parser.next(&self.input, authenticated) {
            Ok(Some(request)) => request,
            Ok(None) => return,
            // Whoever reads it next finds its fault again.
            Err(_) => return self.parser.restart(),
        };
        let consumed = request.consumed;
        let bytes = request.unquoted.unwrap_or(&self.input[..]);
        let is = |name: &[u8]| {
            let first = request.args.first().map(|a| &bytes[a.range()]);
            first.is_some_and(|a| a.eq_ignore_ascii_case(name))
        };
        let begins = is(b"multi");
        let ends = is(b"exec") || is(b"discard");
        let from = self.held.out.len();
        match &mut self.session.multi {
            None if begins => {
                self.session.multi = Some(Multi {
                    aborted: true,
                    ..Multi::default()
                });
                self.held.out.ok();
            }
            Some(_) if ends => {
                self.session.multi = None;
                self.session.unwatch();
                self.held.out.error(error);
            }
            Some(multi) => {
                multi.aborted = true;
                self.held.out.error(error);
            }
            None => self.held.out.error(error),
        }
        dispatch::suppress_reply(&mut self.session, &mut self.held.out, from);
        self.consume(consumed);
        self.held.mark(0, 0);
    }

    fn drive(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        for _ in 0..ROUNDS_MAX {
            if self.session.client.killed() {
                return Poll::Ready(Event::Closed);
            }
            if self.held.is_cut() {
                // Where the client does not read what is left, it can be disconnected still.
                self.session.client.wake_at_end(cx.waker());
                // As when a primary's process dies, which every driver knows: an error of ours it would take for an answer.
                return self.write(cx).map(|_| Event::Closed);
            }
            if self.server.engine.holds_up(cx.waker()) {
                return Poll::Pending;
            }
            // While the memory guard makes room, replies are still sent, because that frees memory.
            let lacks_memory = pressure::is_paused(cx.waker());
            let mut progress = !lacks_memory && self.push_messages(cx);
            if self.pushing.is_empty() {
                progress |= self.unblock(cx);
                progress |= self.long_done(cx);
            }
            if self.untold {
                self.tell(cx);
            }
            let full = self.held.len() >= REPLY_BACKLOG_MAX;
            if full {
                self.session.client.wake_at_end(cx.waker());
            }
            let engine = &self.server.engine;
            if !self.held.is_empty() || self.early.is_exposed() {
                // What became of a reply's batch may not be told while a script has the engine.
                engine.long.holds(cx.waker());
            }
            self.held.release(|era, batch| engine.outcome(era, batch));
            if self.saw_undone_writes() {
                return Poll::Ready(Event::Closed);
            }
            if self.held.is_cut() {
                continue;
            }
            let deferred = self.held.defers();
            match self.write(cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(_)) => return Poll::Ready(Event::Closed),
                Poll::Pending => {}
            }
            if lacks_memory {
                self.session.client.wake_at_end(cx.waker());
                return Poll::Pending;
            }
            progress |= full && self.held.len() < REPLY_BACKLOG_MAX;
            progress |= deferred && !self.held.defers();
            // Nothing may be written into the middle of a message.
            match (self.pushing.is_empty(), progress) {
                (true, _) => {}
                (false, true) => continue,
                (false, false) => return self.rest(cx),
            }
            let gone = self.eof && self.blocked.is_some();
            let behind = (self.behind || self.unseen) && !self.input.is_empty();
            // A client that asked for the copy alone is closed once that has been sent.
            let copying = self.session.copy_alone && self.blocked.is_some();
            let ends =
                self.session.closing && !copying || self.eof && self.long.is_none() && !behind;
            if ends && self.held.is_empty() && !self.flushing || gone {
                return Poll::Ready(Event::Closed);
            }
            let waits = self.blocked.is_some() || self.long.is_some();
            if self.session.tied() && !waits && !self.server.engine.leading() {
                // Nothing would reach it here any more.
                self.stuck = Some(Need::Primary);
            }
            if let Some(need) = self.stuck
                && self.held.is_empty()
                && !self.flushing
            {
                // Another node would take the rest of a refused request for commands.
                return Poll::Ready(if self.intake.is_discarding() {
                    Event::Closed
                } else {
                    Event::Needs(need)
                });
            }
            // Nothing runs before the client has read its replies, or while the log is behind.
            let crowded = !self.input.is_empty() && self.server.engine.crowded.holds(cx.waker());
            let unread = self.stuck.is_some() || self.held.len() >= self.backlog_max() || crowded;
            if !self.session.closing {
                if !unread && !self.input.is_empty() && !waits {
                    let ran = self.execute(cx);
                    progress |= ran || std::mem::take(&mut self.behind);
                    if self.stuck.is_some() {
                        continue;
                    }
                    // The other ready connections execute before this one writes. Each phase then
                    // finds its code in the cache, and a client is woken once for several replies.
                    if ran {
                        break;
                    }
                }
                // Who waits is read from to notice that it left, and as much as it has pipelined: many a driver sends all its
                // requests before it reads the first reply.
                let held_up = self.paused.is_some() || self.unseen;
                let waits = held_up || self.blocked.is_some() || self.long.is_some();
                let room = !waits && !unread || self.input.len() < self.pipeline_len_max();
                let backlog = if waits || self.stuck.is_some() {
                    Backlog::Command
                } else if self.held.len() >= self.backlog_max() {
                    Backlog::Replies
                } else if crowded {
                    Backlog::Log
                } else {
                    Backlog::None
                };
                let admission = if !progress && !self.eof && room {
                    self.admit(cx, backlog)
                } else {
                    Admission::Wait
                };
                if admission == Admission::Close {
                    return Poll::Ready(Event::Closed);
                }
                if admission == Admission::Read {
                    match self.read(cx) {
                        Poll::Ready(Ok(len)) => {
                            self.eof = len == 0;
                            self.received(len);
                            if unread {
                                self.behind = true;
                                self.session.memory.input = self.input.len();
                                self.session.show();
                            }
                            progress = true;
                        }
                        Poll::Ready(Err(_)) => return Poll::Ready(Event::Closed),
                        Poll::Pending => self.intake.stalled(cx, self.input.len()),
                    }
                }
            }
            if !progress {
                return self.rest(cx);
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Moves pushed messages behind the replies that are on their way. Returns whether it did.
    fn push_messages(&mut self, cx: &mut Context<'_>) -> bool {
        let mut pushed = false;
        // What does not fit stays where its bound is: a client that does not read is disconnected there.
        while self.held.len() < REPLY_BACKLOG_MAX {
            if self.pushing.is_empty() {
                let Some(message) = self.session.client.receive(cx.waker()) else {
                    break;
                };
                // Who waited was served before it was told of the commit of what served it.
                self.unblock(cx);
                self.long_done(cx);
                self.pushing = message;
            }
            // All subscribers share the message; each copies one piece of it at a time.
            let len = self.pushing.len().min(REPLY_BACKLOG_MAX);
            self.held.out.raw(&self.pushing[..len]);
            self.held.mark(0, 0);
            self.pushing.advance(len);
            if self.pushing.is_empty() {
                self.pushing = Bytes::new();
            }
            pushed = true;
        }
        pushed
    }

    /// Nothing is to be done now: comes back when a pause ends, and closes a client that was idle too long.
    fn rest(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        let mut deadline = self.paused;
        let timeout = self.server.live.timeout_s.load(Relaxed);
        let waits =
            self.session.subscriptions() > 0 || self.blocked.is_some() || self.long.is_some();
        let exempt = waits || self.session.monitor || self.session.replica;
        // Replies that may leave, and do not, the client leaves unread.
        let commits = self.held.ready.is_empty() && !self.held.is_empty();
        if !commits && std::mem::take(&mut self.active) {
            self.active_at = Instant::now();
        }
        if timeout > 0 && !exempt && deadline.is_none() && !commits {
            let idle_until = self.active_at + Duration::from_secs(timeout);
            if idle_until <= Instant::now() {
                return Poll::Ready(Event::Closed);
            }
            deadline = Some(idle_until);
        }
        if let Some(until) = self.login_until().filter(|_| self.paused.is_none()) {
            if until <= Instant::now() {
                return Poll::Ready(Event::Closed);
            }
            deadline = Some(deadline.map_or(until, |idle| idle.min(until)));
        }
        let Some(deadline) = deadline else {
            self.timer = None;
            return Poll::Pending;
        };
        let deadline = tokio::time::Instant::from_std(deadline);
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        if timer.as_mut().poll(cx).is_ready() {
            self.timer = None;
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Counts the client among those that wait, or no longer.
    fn count_blocked(&mut self, blocked: bool) {
        if self.counted != blocked {
            self.counted = blocked;
            self.session.client.about.lock().blocked = blocked;
            if blocked {
                self.server.counters.blocked.fetch_add(1, Relaxed);
            } else {
                self.server.counters.blocked.fetch_sub(1, Relaxed);
            }
        }
    }

    fn write(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        while !self.held.ready.is_empty() {
            match Pin::new(&mut self.stream).poll_write(cx, &self.held.ready) {
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()));
                }
                Poll::Ready(Ok(n)) => {
                    // As in Redis: who was answered after a long wait is not idle.
                    self.active = true;
                    self.stall = None;
                    self.server.counters.writes.fetch_add(1, Relaxed);
                    self.held.ready.advance(n);
                    if self.held.ready.is_empty() {
                        self.held.sent();
                        // What is shown of a large reply is what the client may be evicted for.
                        if self.session.memory.output > READ_LEN {
                            self.session.memory.output = self.held.len();
                            self.session.show();
                        }
                    }
                    self.unnoted = true;
                    let counters = &self.server.counters;
                    counters.bytes_out.fetch_add(n as u64, Relaxed);
                    if self.session.replica {
                        counters.replica_bytes.fetch_add(n as u64, Relaxed);
                    }
                    self.flushing = true;
                }
                Poll::Ready(Err(e)) => return Poll::Ready(Err(e)),
                Poll::Pending => return Poll::Pending,
            }
        }
        self.note();
        if self.flushing {
            match Pin::new(&mut self.stream).poll_flush(cx) {
                Poll::Ready(Ok(())) => self.flushing = false,
                other => return other,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn read(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<usize>> {
        SCRATCH.with_borrow_mut(|scratch| {
            let mut buf = ReadBuf::new(scratch);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buf) {
                Poll::Ready(Ok(())) => {
                    let filled = buf.filled();
                    self.server
                        .counters
                        .bytes_in
                        .fetch_add(filled.len() as u64, Relaxed);
                    self.server.counters.reads.fetch_add(1, Relaxed);
                    self.active = true;
                    self.taken += filled.len() as u64;
                    self.input.extend_from_slice(filled);
                    Poll::Ready(Ok(filled.len()))
                }
                // A half-close without TLS's close_notify: pending replies are still delivered.
                Poll::Ready(Err(e)) if e.kind() == std::io::ErrorKind::UnexpectedEof => {
                    Poll::Ready(Ok(0))
                }
                Poll::Ready(Err(e)) => Poll::Ready(Err(e)),
                Poll::Pending => Poll::Pending,
            }
        })
    }

    /// Looks whether a request that waits has its reply, or its time is over. Says whether it waits no more.
    fn unblock(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(waiting) = &mut self.blocked else {
            return false;
        };
        let mut delivery = waiting.parcel.take(cx.waker());
        let late = |sleep: &mut Pin<Box<tokio::time::Sleep>>| sleep.as_mut().poll(cx).is_ready();
        if delivery.is_none() && waiting.deadline.as_mut().is_some_and(late) {
            let Some(mut core) = self.server.engine.try_lock() else {
                if !self.server.engine.long.holds(cx.waker()) {
                    cx.waker().wake_by_ref();
                }
                return false;
            };
            self.server.end_wait(&mut core, self.session.client.id);
            // In the parcel now in any case: from here, or from who served it in this very moment.
            delivery = waiting.parcel.take(cx.waker());
        }
        let Some(mut delivery) = delivery else {
            return false;
        };
        let command = waiting.command;
        let until = waiting.deadline.as_ref().map(|sleep| sleep.deadline());
        self.blocked = None;
        self.session.client.footprint.blocked.set(0);
        if let Some(request) = delivery.unserved.take().filter(|_| self.may_wait_on()) {
            let len = 0;
            self.wait_on(Again {
                request,
                until,
                len,
            });
            self.count_blocked(false);
            return true;
        }
        match self.session.reply {
            // An error is read again when it is counted.
            ReplyMode::On if delivery.reply.starts_with(b"-") => self.held.out.raw(&delivery.reply),
            ReplyMode::On => self.held.out.adopt(std::mem::take(&mut delivery.reply)),
            // This was the one.
            ReplyMode::Skip => self.session.reply = ReplyMode::On,
            _ => {}
        }
        // Only a command that waited for a key may reply early, unlike WAIT and MIGRATE.
        let may_leave_early =
            self.early.was_async() && pontoon_engine::command::handler(command).is_some();
        self.held
            .mark_as(delivery.era, delivery.wait, may_leave_early);
        self.uncounted.push((command, delivery));
        self.tell(cx);
        self.count_blocked(false);
        true
    }

    /// Tells the engine what replies wait for, so that this task is woken; and counts who waited, which takes the engine, too:
    /// who is served by a long script is answered while that still has it.
    fn tell(&mut self, cx: &mut Context<'_>) {
        self.untold = false;
        let Some(mut core) = self.server.engine.try_lock() else {
            self.untold = true;
            if !self.server.engine.long.holds(cx.waker()) {
                cx.waker().wake_by_ref();
            }
            return;
        };
        for (command, delivery) in std::mem::take(&mut self.uncounted) {
            dispatch::served(&self.server, &core, &self.session, command, &delivery);
        }
        self.early
            .release(&self.server, &mut core, &mut self.session, &mut self.held);
        for batch in self.held.waits_for(core.era()) {
            core.wait(batch, cx.waker());
        }
    }
}
