//! Makes the shards look like one server to a plain client.
//!
//! A connection runs the requests for its own shard as usual. Its router sends the others to
//! *routed sessions* on the shards that own their slots (`sessions`, `upstream`, `links`). Those
//! are ordinary sessions, with the client's user and options. A request takes one of four paths:
//!
//! - Most are passed on unchanged (`forwarding`).
//! - Others are divided into parts whose replies are merged (`plan`, `merge`).
//! - One that needs several steps is answered by a `procedure`.
//! - Consecutive requests that often change their shard run together, as a `batch`.
//!
//! A routed session is tied to one version of the slot map. Once its shard has another, it declines
//! all further requests, and the router sends them again, one at a time, by the new map.
//!
//! Invariants:
//! - Replies keep the order of the requests. For the order in which those run, see `order`.
//! - The parts of a read of all shards run under one map, so they cover each slot exactly once.
//! - No request waits for a shard that is known to be unavailable, and none of its parts is sent.
//! - A write that may have run is never sent again. The client's connection is closed instead.
//! - A session leaves this node only after the shards have committed the writes that it has seen.

mod batch;
mod cork;
mod forwarding;
mod links;
pub(super) mod merge;
mod order;
mod plan;
mod procedure;
pub(crate) mod replies;
mod sessions;
pub(crate) mod split;
mod tracking;
mod upstream;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::acl::User;
use pontoon_engine::command::table::{self, Flags, Properties};
use pontoon_engine::shard::MOVING;
use pontoon_keyspace::shard::{Ownership, SlotMap, has_databases};
use pontoon_resp::Proto;

use self::cork::Cork;
use self::forwarding::Forwarded;
pub(crate) use self::forwarding::Target;
pub(super) use self::links::Links;
use self::plan::{Part, Parts, Plan};
pub(crate) use self::plan::{scan_reply, scan_request};
use self::procedure::Running;
pub(crate) use self::procedure::{Call, Caller, Failure, Procedure, RoutedSession};
use self::sessions::Sessions;
use self::upstream::{Answer, Upstream};
pub(crate) use self::upstream::{Declined, UNSERVED};
use super::{Shards, coordinator, guests};
use crate::clients::Client;
use crate::dispatch::{ProcedureKind, lock_or_retry};
use crate::limits::REPLY_BACKLOG_MAX;
use crate::pending_replies::PendingReplies;
use crate::session::ReplyMode;
use crate::{Server, Session};

/// How long a declined request is sent again, and how often.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The capacity that the queue of pending requests keeps while it is empty.
const IDLE_QUEUE_LEN: usize = 32;

/// A request whose reply the client has not received.
struct Pending {
    work: Work,
    /// CLIENT REPLY suppresses the reply.
    is_silent: bool,
    is_blocking: bool,
    len: usize,
}

enum Work {
    Forwarded(Forwarded),
    Planned(Box<Planned>),
    Procedure(Box<Running>),
}

struct Planned {
    plan: Plan,
    parts: Parts,
}

impl Planned {
    fn bytes(&self) -> usize {
        let bytes = |part: &Part| size_of::<Planned>() + self.plan.request_of(part).len();
        self.parts.iter().map(bytes).sum()
    }

    /// The encoded commands, if their shard has found that they need others too.
    fn referral(&self) -> Option<&[u8]> {
        match &self.plan {
            Plan::Slot { request, .. } if self.parts[0].is_referred => Some(request),
            _ => None,
        }
    }

    /// Answers the remaining parts with an `error`.
    fn fail(&mut self, error: &str) {
        for part in &mut self.parts {
            part.reply.get_or_insert_with(|| merge::error(error));
        }
    }
}

pub(super) fn unavailable(shard: u16) -> String {
    format!("CLUSTERDOWN shard {shard} is unavailable")
}

pub(crate) struct Router {
    server: Arc<Server>,
    shards: Arc<Shards>,
    /// The map by which requests are sent.
    map: Arc<SlotMap>,
    proto: Proto,
    /// The database of the routed sessions.
    db: u32,
    /// Never locked while a procedure is created, polled or dropped.
    sessions: Arc<Mutex<Sessions>>,
    /// The map or the client's state may have changed since the sessions were opened.
    is_opening_stale: bool,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    /// When the oldest request was first declined, and the timer for its next attempt.
    declined_at: Option<Instant>,
    retry_timer: Option<Pin<Box<Sleep>>>,
    cork: Cork,
    tracking: tracking::State,
    batches: batch::State,

    // The state of `order`.
    /// No request may run until the pending ones are answered.
    must_drain: bool,
    /// No request may run until all earlier ones are answered, including the local ones.
    awaits_replies: bool,
    /// The shards of the requests since the client last had none without an answer.
    unanswered: order::ShardSet,
    /// A pending request has a part for this shard, which no local request may overtake.
    has_own_part: bool,
    /// The shard of the pending requests that may publish messages.
    publisher: Option<u16>,

    // The state of `forwarding`.
    may_forward: bool,
    /// `RuntimeConfig::policy_version` when the fast path was opened.
    policy_version: u64,
    /// The user's ACL rules at that time, unless they allow everything.
    rules: Option<Arc<User>>,
    /// The bytes of the pending forwarded requests, in case they are declined.
    forwarded: BytesMut,
    /// The number of the newest requests whose bytes are still in the connection's input.
    unsent: usize,
}

impl Router {
    /// Returns `None` if this node has no slot map.
    pub(crate) fn new(server: &Arc<Server>, core: &EngineState) -> Option<Box<Router>> {
        let shards = server.sharding.get()?;
        let map = Arc::new(Ownership::of(&core.ks.system)?.map.clone());
        let sessions = Sessions::new(server.clone(), shards.clone(), map.clone());

        Some(Box::new(Router {
            server: server.clone(),
            shards: shards.clone(),
            map,
            proto: Proto::Resp2,
            db: 0,
            sessions: Arc::new(Mutex::new(sessions)),
            is_opening_stale: true,
            pending: VecDeque::new(),
            pending_bytes: 0,
            declined_at: None,
            retry_timer: None,
            cork: Cork::default(),
            tracking: tracking::State::default(),
            batches: batch::State::default(),
            must_drain: false,
            awaits_replies: false,
            unanswered: 0,
            has_own_part: false,
            publisher: None,
            may_forward: false,
            policy_version: 0,
            rules: None,
            forwarded: BytesMut::new(),
            unsent: 0,
        }))
    }

    /// Whether a request may wait at another shard for as long as the client likes.
    pub(crate) fn is_blocked(&self) -> bool {
        self.pending
            .front()
            .is_some_and(|request| match &request.work {
                Work::Procedure(running) => running.is_blocked(),
                _ => request.is_blocking,
            })
    }

    /// Makes the shard at which the oldest request is blocked either answer or withdraw it.
    pub(crate) fn end_input(&self, cx: &mut Context<'_>) {
        let mut sessions = self.sessions.lock();
        let upstreams = sessions.upstreams.iter_mut();
        for upstream in upstreams.filter(|upstream| upstream.owes_parts()) {
            upstream.end_input(cx);
        }
    }

    /// Whether the newest request is a blocking one. No other runs until it is answered.
    pub(crate) fn ends_with_blocking(&self) -> bool {
        self.pending
            .back()
            .is_some_and(|request| request.is_blocking)
    }

    /// Whether only a blocking request is pending. It must take nothing for a client that has left.
    pub(crate) fn has_only_blocking(&self) -> bool {
        self.pending.len() == 1 && self.ends_with_blocking()
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether a procedure answers the newest request.
    pub(crate) fn has_procedure(&self) -> bool {
        let newest = self.pending.back();
        newest.is_some_and(|request| matches!(request.work, Work::Procedure(_)))
    }

    /// The memory of the router's buffers.
    pub(crate) fn bytes(&self) -> usize {
        let queue = self.pending.capacity() * size_of::<Pending>();
        let requests = self.pending_bytes.max(self.forwarded.capacity());
        let sessions = self.sessions.lock();
        queue
            + requests
            + sessions
                .upstreams
                .iter()
                .map(Upstream::bytes)
                .sum::<usize>()
    }

    /// Records that the client may change its user, its options or its mode.
    pub(crate) fn note_session_change(&mut self) {
        self.is_opening_stale = true;
        self.may_forward = false;
    }

    /// Sends a request or queues its procedure, and applies its effects on the client's session.
    pub(crate) fn route(
        &mut self,
        core: &mut EngineState,
        session: &mut Session,
        proto: Proto,
        args: Args<'_>,
        kind: Option<ProcedureKind>,
    ) {
        self.proto = proto;
        let is_async = session.is_async(core);
        self.refresh(core, session, is_async);

        let spec = table::resolve(args).expect("dispatch has resolved the request");
        let is_silent = matches!(session.reply, ReplyMode::Off | ReplyMode::Skip);
        let is_blocking =
            spec.has(Flags::BLOCKING) || spec.has_property(Properties::AWAITS_STANDBYS);

        let (len, work) = if let Some(kind) = kind {
            let queued = session.multi.as_ref().map_or(0, |multi| multi.bytes);
            let len = queued + args.iter().map(|arg| arg.len()).sum::<usize>();
            let client = session.client.clone();
            let create = |caller| procedure::start(kind, caller, core, session, spec, args);
            self.must_drain = true;
            (len, Work::Procedure(self.new_procedure(client, create)))
        } else {
            let may_publish = self.shards.may_publish(core, session, spec, args);
            let may_split = !self.server.live.orders_writes();
            let planned = self.send_plan(Plan::of(session, spec, args, may_split), may_publish);
            (planned.bytes(), Work::Planned(planned))
        };

        self.must_drain |= is_blocking;
        self.pending_bytes += len;
        self.pending.push_back(Pending {
            work,
            is_silent,
            is_blocking,
            len,
        });

        session.last_command = spec.full_name;
        session.tracking.caching = false;
        if session.reply == ReplyMode::Skip {
            session.reply = ReplyMode::On;
        }
        self.allow_forwarding(session);
    }

    /// This shard's ownership, if it has the router's map.
    fn ownership<'a>(&self, core: &'a EngineState) -> Option<&'a Ownership> {
        let own = Ownership::of(&core.ks.system).map(Arc::as_ref);
        own.filter(|own| own.map.version == self.map.version)
    }

    fn refresh_map(&mut self, core: &EngineState) {
        self.map = Arc::new(match Ownership::of(&core.ks.system) {
            Some(own) if own.map.version != self.map.version => own.map.clone(),
            // A service that has lost its shards has all slots here.
            None if (self.map.goal, self.map.version) != (1, 1) => SlotMap::even(1, 1),
            _ => return,
        });
        self.note_session_change();
    }

    /// Retires the routed sessions if they have another map, user or options than a new one would.
    fn refresh(&mut self, core: &EngineState, session: &Session, is_async: bool) {
        self.refresh_map(core);

        let mut sessions = self.sessions.lock();
        sessions.is_async = is_async;
        if std::mem::take(&mut self.is_opening_stale) || self.db != session.db {
            self.db = session.db;
            sessions.map = self.map.clone();
            sessions.follow(session, self.proto, has_databases(&core.ks.system));
        }
    }

    /// Like [`Router::refresh`], for a caller that does not hold the engine's lock.
    fn poll_refresh(&mut self, session: &Session, cx: &Context<'_>) -> Poll<()> {
        let server = self.server.clone();
        let Some(core) = lock_or_retry(&server, cx) else {
            return Poll::Pending;
        };
        self.refresh(&core, session, session.client.is_async(&core));
        Poll::Ready(())
    }

    fn send_plan(&mut self, plan: Plan, may_publish: bool) -> Box<Planned> {
        let parts = plan.parts(&self.map);
        if may_publish {
            self.publisher = parts.first().map(|part| part.shard);
        }
        self.must_drain |= plan.is_barrier();

        let mut planned = Box::new(Planned { plan, parts });
        self.send_unanswered(&mut planned);
        planned
    }

    /// Sends the parts that have no reply, or fails them all if one's shard is unavailable.
    fn send_unanswered(&mut self, request: &mut Planned) {
        let mut unanswered = request.parts.iter().filter(|part| part.reply.is_none());
        if let Some(part) = unanswered.find(|part| self.shards.peer(part.shard).is_unavailable()) {
            return request.fail(&unavailable(part.shard));
        }

        for part in request.parts.iter_mut().filter(|part| part.reply.is_none()) {
            self.send(&request.plan, part);
        }
    }

    fn send(&mut self, plan: &Plan, part: &mut Part) {
        let mut sessions = self.sessions.lock();
        let upstream = sessions.current(part.shard);

        part.upstream = Some(upstream.id);
        upstream.send(plan.request_of(part), plan.is_repeatable());
        self.has_own_part |= part.shard == self.shards.number;
    }

    /// Passes the queued bytes of all sessions to their links.
    pub(crate) fn flush(&self, cx: &mut Context<'_>) {
        if self.has_pending() {
            for upstream in &mut self.sessions.lock().upstreams {
                upstream.write(cx);
            }
        }
    }

    /// Exchanges data with other shards, and makes the replies that are next in order ready.
    /// Returns whether there were any. `is_pushing` says that a pushed message is partly written.
    pub(crate) fn collect(
        &mut self,
        session: &mut Session,
        replies: &mut PendingReplies,
        is_pushing: bool,
        cx: &mut Context<'_>,
    ) -> bool {
        let mut has_replies = false;
        while let Some(oldest) = self.pending.front() {
            // A message that overtakes a blocked request must be complete before its reply.
            let is_due = replies.awaits_routed()
                && !(is_pushing && oldest.is_blocking)
                && replies.ready.len() < REPLY_BACKLOG_MAX;
            if self.poll_oldest(session, replies, is_due, cx).is_pending() {
                break;
            }

            replies.release(|era, batch| self.server.engine.outcome(era, batch));
            has_replies = true;
        }

        self.awaits_replies &= replies.has_held();
        self.poll_upstreams(session, cx);
        has_replies
    }

    /// Becomes ready once the oldest request is answered, which it can be only if it `is_due`.
    fn poll_oldest(
        &mut self,
        session: &mut Session,
        replies: &mut PendingReplies,
        is_due: bool,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        match self.pending[0].work {
            // A procedure may hold locks, so it does not wait for a client that reads slowly.
            Work::Procedure(ref running) if running.has_started => {}
            _ if !is_due => return Poll::Pending,
            Work::Forwarded(forwarded) => {
                let is_answered = ready!(self.poll_forwarded(forwarded, session, replies, cx));
                if is_answered && let Some(request) = self.pending.pop_front() {
                    self.finish(request.len);
                    return Poll::Ready(());
                }
            }
            _ => {}
        }

        let Some(mut request) = self.pending.pop_front() else {
            return Poll::Pending;
        };
        let progress = match &mut request.work {
            Work::Planned(planned) => self.poll_parts(planned, request.is_blocking, session, cx),
            Work::Procedure(running) => self.poll_procedure(running, session, cx).map(Some),
            Work::Forwarded(_) => unreachable!("the request is answered or planned by now"),
        };
        if progress.is_pending() || !is_due {
            self.pending.push_front(request);
            return Poll::Pending;
        }

        if let Work::Planned(planned) = &request.work
            && let Some(encoded) = planned.referral()
        {
            let create = |caller| coordinator::take_over(caller, encoded);
            let running = self.new_procedure(session.client.clone(), create);
            request.work = Work::Procedure(running);
            self.pending.push_front(request);
            return self.poll_oldest(session, replies, is_due, cx);
        }

        let reply = match request.work {
            Work::Planned(planned) if progress == Poll::Ready(Some(())) => {
                let Planned { plan, parts } = *planned;
                Some(plan.merge(parts, &self.map, self.proto))
            }
            Work::Procedure(running) => running.finish(session),
            _ => None,
        };
        match reply {
            Some(reply)
                if request.is_blocking
                    && guests::is_released(&self.server, &session.client, &reply) =>
            {
                replies.give_up()
            }
            Some(mut reply) => {
                if self.pending.is_empty() {
                    self.batches.note_reply(reply.len());
                }
                let len = if request.is_silent { 0 } else { reply.len() };
                replies.complete_routed(&mut reply, len);
            }
            // A write may have run. Drivers expect a closed connection then, and no error.
            None => replies.give_up(),
        }
        self.finish(request.len);
        Poll::Ready(())
    }

    /// Accounts for an answered request of `len` bytes, which has left the queue.
    #[inline]
    fn finish(&mut self, len: usize) {
        self.pending_bytes -= len;
        self.declined_at = None;
        if self.pending.is_empty() {
            self.must_drain = false;
            self.has_own_part = false;
            self.publisher = None;
            self.pending.shrink_to(IDLE_QUEUE_LEN);
        }
    }

    /// Becomes ready once every part has a reply or the request is referred to the coordinator, or
    /// with `None` if an outcome is unknown.
    fn poll_parts(
        &mut self,
        request: &mut Planned,
        is_blocking: bool,
        session: &Session,
        cx: &mut Context<'_>,
    ) -> Poll<Option<()>> {
        loop {
            for part in &mut request.parts {
                let mut sessions = self.sessions.lock();
                let Some(upstream) = part.upstream.and_then(|id| sessions.get(id)) else {
                    continue;
                };

                match ready!(upstream.poll_answer(&mut part.skips, &session.client, cx)) {
                    Answer::Reply(len) => part.reply = Some(upstream.input.split_to(len)),
                    Answer::Declined => {
                        self.must_drain = true;
                        part.is_referred = upstream.take_referral();
                        if let Some(unserved) = upstream.unserved.take() {
                            request.plan.resume_with(&unserved);
                        }
                    }
                    Answer::Unknown => return Poll::Ready(None),
                    Answer::Unreachable => {
                        self.must_drain = true;
                        part.reply = Some(Failure::Unavailable(part.shard).reply());
                    }
                }
                upstream.count_answer();
                part.upstream = None;
            }

            if request.referral().is_some() || request.parts.iter().all(|part| part.reply.is_some())
            {
                return Poll::Ready(Some(()));
            }
            ready!(self.poll_retry(request, is_blocking, session, cx));
        }
    }

    /// Sends the declined parts of the oldest request again.
    fn poll_retry(
        &mut self,
        request: &mut Planned,
        is_blocking: bool,
        session: &Session,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if let Some(timer) = &mut self.retry_timer {
            ready!(timer.as_mut().poll(cx));
        }
        let old_map = self.map.clone();
        ready!(self.poll_refresh(session, cx));

        let old_parts = std::mem::take(&mut request.parts);
        request.parts = request.plan.parts_again(old_parts, &old_map, &self.map);
        let is_first = self.declined_at.is_none();
        let declined_at = *self.declined_at.get_or_insert_with(Instant::now);
        // A blocked request is declined at each move of its slot, however long it has waited.
        let has_expired = declined_at.elapsed() > RETRY_TIME_MAX && !is_blocking;

        if has_expired {
            request.fail(MOVING.as_str());
        } else {
            self.send_unanswered(request);
        }
        self.retry_timer = (!is_first).then(|| Box::pin(tokio::time::sleep(RETRY_INTERVAL)));
        Poll::Ready(())
    }

    /// Starts to end the routed sessions that may have acknowledged uncommitted writes.
    pub(crate) fn retire_exposed(&self) {
        self.sessions.lock().retire_exposed();
    }

    /// Ends the routed sessions. Becomes ready with true once their shards have committed all that
    /// they acknowledged, or with false if some of it may be lost.
    pub(crate) fn poll_committed(&self, client: &Client, cx: &mut Context<'_>) -> Poll<bool> {
        debug_assert!(!self.has_pending());
        self.sessions.lock().poll_committed(client, cx)
    }

    fn poll_upstreams(&mut self, session: &Session, cx: &mut Context<'_>) {
        let mut sessions = self.sessions.lock();
        sessions.poll(session, cx);

        // A call can find a session ended before its parts are due. A request in a new session
        // would overtake those.
        let is_stranded = |upstream: &Upstream| !upstream.is_current && upstream.owes_parts();
        self.must_drain |= sessions.upstreams.iter().any(is_stranded);
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        // The client's session may outlive the router, and still have a handle on these.
        self.sessions.lock().upstreams.clear();
    }
}
