//! Makes the shards look like one server to a plain client.
//!
//! A connection runs the requests for its own shard as usual. Its router divides any other request
//! into parts (`plan`), and sends each to a *routed session* on the shard that owns its slots
//! (`upstream`, `links`). That is an ordinary session, with the client's user and options.
//!
//! A routed session is tied to one version of the slot map. Once its shard has another, it declines
//! all further requests, and the router sends them again, one at a time, by the new map.
//!
//! Invariants:
//! - Replies keep the order of the requests, and the requests for one slot run in that order.
//! - The parts of a read of all shards run under one map, so they cover each slot exactly once.
//! - The pending requests that may publish messages are all on one shard.
//! - No request waits for a shard that is known to be unavailable, and none of its parts is sent.
//! - A write that may have run is never sent again. The client's connection is closed instead.

mod links;
mod merge;
mod plan;
mod replies;
mod upstream;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::{Instant, Sleep};

use pontoon_common::fault_injection;
use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Flags, Properties};
use pontoon_engine::shard::MOVING;
use pontoon_keyspace::shard::{Ownership, SlotMap};
use pontoon_resp::{Proto, ReplyBuffer};

pub(super) use self::links::Links;
use self::plan::{Part, Parts, Plan, Watch};
use self::upstream::{Answer, Upstream};
pub(crate) use self::upstream::{Declined, UNSERVED};
use super::Shards;
use crate::clients::Client;
use crate::dispatch::slots;
use crate::session::ReplyMode;
use crate::{Server, Session, forward, invalidation};

/// The number and the bytes of requests after which a connection waits for all their replies.
const PENDING_MAX: usize = 1024;
const PENDING_BYTES_MAX: usize = 1 << 20;
/// How long a declined request is sent again, and how often.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// A request whose reply the client has not received.
struct Pending {
    plan: Plan,
    parts: Parts,
    /// CLIENT REPLY suppresses the reply.
    is_silent: bool,
    is_blocking: bool,
    len: usize,
}

impl Pending {
    /// Answers the remaining parts with an `error`.
    fn fail(&mut self, error: &str) {
        for part in &mut self.parts {
            part.reply.get_or_insert_with(|| merge::error(error));
        }
    }
}

fn unavailable(shard: u16) -> String {
    format!("CLUSTERDOWN shard {shard} is unavailable")
}

pub(crate) struct Router {
    server: Arc<Server>,
    shards: Arc<Shards>,
    /// The map by which requests are sent.
    map: SlotMap,
    proto: Proto,
    /// The first message of a routed session, and whether the client may have changed its state
    /// since.
    opening: Vec<u8>,
    is_opening_stale: bool,
    upstreams: Vec<Upstream>,
    upstreams_opened: u64,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    /// No request may run until the pending ones are answered.
    must_drain: bool,
    /// A pending request has a part for this shard, which no local request may overtake.
    has_own_part: bool,
    /// The shard of the pending requests that may publish messages.
    publisher: Option<u16>,
    /// The upstream that has all of the client's watched keys.
    watcher: Option<u64>,
    /// When the oldest request was first declined, and the timer for its next attempt.
    declined_at: Option<Instant>,
    retry_timer: Option<Pin<Box<Sleep>>>,
}

/// Whether a plain client has tracking options that would miss the changes on other shards.
pub(super) fn tracks_too_widely(client: &Client) -> bool {
    let about = client.about.lock();
    let is_plain = !client.operator && !client.capa_shards.load(Relaxed);
    is_plain && about.tracking && (about.broadcast || about.redirect > 0)
}

impl Router {
    pub(crate) fn new(server: &Arc<Server>, shards: &Arc<Shards>, map: &SlotMap) -> Router {
        Router {
            server: server.clone(),
            shards: shards.clone(),
            map: map.clone(),
            proto: Proto::Resp2,
            opening: Vec::new(),
            is_opening_stale: true,
            upstreams: Vec::new(),
            upstreams_opened: 0,
            pending: VecDeque::new(),
            pending_bytes: 0,
            must_drain: false,
            has_own_part: false,
            publisher: None,
            watcher: None,
            declined_at: None,
            retry_timer: None,
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.must_drain
    }

    /// Whether a request may wait at another shard for as long as the client likes.
    pub(crate) fn is_blocked(&self) -> bool {
        self.pending
            .front()
            .is_some_and(|request| request.is_blocking)
    }

    /// Whether the newest request is a blocking one. No other runs until it is answered.
    pub(crate) fn ends_with_blocking(&self) -> bool {
        self.pending
            .back()
            .is_some_and(|request| request.is_blocking)
    }

    /// The memory of the router's buffers.
    pub(crate) fn bytes(&self) -> usize {
        self.pending_bytes + self.upstreams.iter().map(Upstream::bytes).sum::<usize>()
    }

    /// Whether the client's next request must wait until the pending ones are answered.
    pub(crate) fn must_drain(
        &mut self,
        core: &EngineState,
        session: &Session,
        args: Args<'_>,
    ) -> bool {
        let Ok(spec) = table::resolve(args) else {
            return self.must_drain;
        };
        // A command without keys may change the session, or depend on the effects of all before it.
        let is_keyless = table::routed_keys(spec, args).is_empty() || spec.has(Flags::PUBSUB);
        self.is_opening_stale |= is_keyless;
        if self.pending.is_empty() || fault_injection::is("router-reorders") {
            return false;
        }

        let own = Ownership::of(&core.ks.system).filter(|own| own.map.version == self.map.version);
        let overtakes = |own: &Arc<Ownership>| {
            self.has_own_part && slots::of_keys(spec, args).all(|slot| own.owns(slot))
        };
        let is_full = self.pending.len() >= PENDING_MAX || self.pending_bytes >= PENDING_BYTES_MAX;
        let reorders_messages = self.publisher.is_some_and(|shard| {
            self.shards.may_publish(core, session, spec, args)
                && slots::of_keys(spec, args).any(|slot| self.map.owner(slot) != shard)
        });
        self.must_drain |= is_keyless || is_full || reorders_messages || own.is_none_or(overtakes);
        self.must_drain
    }

    /// Sends a request, and applies its effects on the client's session.
    pub(crate) fn route(
        &mut self,
        core: &EngineState,
        session: &mut Session,
        proto: Proto,
        args: Args<'_>,
    ) {
        self.proto = proto;
        self.refresh_map(core);
        self.refresh_opening(session);
        let spec = table::resolve(args).expect("dispatch has resolved the request");
        let may_publish = self.shards.may_publish(core, session, spec, args);
        let plan = Plan::of(session, spec, args);
        let mut request = Pending {
            parts: plan.parts(&self.map),
            plan,
            is_silent: matches!(session.reply, ReplyMode::Off | ReplyMode::Skip),
            is_blocking: spec.has(Flags::BLOCKING)
                || spec.has_property(Properties::AWAITS_STANDBYS),
            len: 0,
        };
        request.len = request
            .parts
            .iter()
            .map(|part| size_of::<Pending>() + request.plan.request_of(part).len())
            .sum();

        self.send_unanswered(&mut request, session.is_async(core));
        if may_publish {
            self.publisher = request.parts.first().map(|part| part.shard);
        }
        self.must_drain |= request.is_blocking || request.plan.is_barrier();
        self.pending_bytes += request.len;
        self.pending.push_back(request);

        session.last_command = spec.full_name;
        session.tracking.caching = false;
        if session.reply == ReplyMode::Skip {
            session.reply = ReplyMode::On;
        }
    }

    fn refresh_map(&mut self, core: &EngineState) {
        let map = Ownership::of(&core.ks.system).map(|own| &own.map);
        if map.is_none_or(|map| map.version != self.map.version) {
            // A service that has lost its shards has all slots here.
            self.map = map.cloned().unwrap_or_else(|| SlotMap::even(1, 1));
            self.is_opening_stale = true;
        }
    }

    /// Retires the routed sessions if they have another map, user or options than a new one would.
    fn refresh_opening(&mut self, session: &Session) {
        if !std::mem::take(&mut self.is_opening_stale) {
            return;
        }

        let opening =
            forward::routed_opening(session, self.proto, self.shards.number, self.map.version);
        if opening != self.opening {
            self.opening = opening;
            self.upstreams
                .iter_mut()
                .for_each(|upstream| upstream.is_current = false);
        }
    }

    /// Sends the parts that have no reply, or fails them all if one's shard is unavailable.
    fn send_unanswered(&mut self, request: &mut Pending, is_async: bool) {
        let mut unanswered = request.parts.iter().filter(|part| part.reply.is_none());
        if let Some(part) = unanswered.find(|part| self.shards.peer(part.shard).is_unavailable()) {
            if request.plan.watch() != Watch::None {
                self.watcher = None;
            }
            return request.fail(&unavailable(part.shard));
        }

        for part in request.parts.iter_mut().filter(|part| part.reply.is_none()) {
            self.send(&request.plan, part, is_async);
        }
    }

    fn send(&mut self, plan: &Plan, part: &mut Part, is_async: bool) {
        let is_open = |upstream: &Upstream| upstream.is_current && upstream.shard == part.shard;
        let position = self.upstreams.iter().position(is_open).unwrap_or_else(|| {
            self.upstreams_opened += 1;
            let id = self.upstreams_opened;
            self.upstreams.push(Upstream::open(
                &self.server,
                &self.shards,
                part.shard,
                id,
                &self.opening,
            ));
            self.upstreams.len() - 1
        });
        let upstream = &mut self.upstreams[position];

        match plan.watch() {
            Watch::Starts => self.watcher = Some(upstream.id),
            Watch::Continues if self.watcher != Some(upstream.id) => self.watcher = None,
            // The watched keys were not watched all the time.
            Watch::Decides if self.watcher != Some(upstream.id) => {
                let mut reply = ReplyBuffer::new(self.proto);
                reply.null_array();
                part.reply = Some(reply.take());
                return;
            }
            _ => {}
        }

        part.upstream = Some(upstream.id);
        upstream.is_exposed |= is_async;
        upstream.send(plan.request_of(part), plan.is_repeatable());
        self.has_own_part |= part.shard == self.shards.number;
    }

    /// Returns the reply to the oldest pending request, or `None` if its outcome is unknown.
    pub(crate) fn poll_reply(
        &mut self,
        session: &Session,
        cx: &mut Context<'_>,
    ) -> Poll<Option<BytesMut>> {
        loop {
            let Some(request) = self.pending.front_mut() else {
                return Poll::Pending;
            };
            for part in &mut request.parts {
                let mut upstreams = self.upstreams.iter_mut();
                let Some(upstream) = upstreams.find(|upstream| Some(upstream.id) == part.upstream)
                else {
                    continue;
                };

                match ready!(upstream.poll_answer(&mut part.skips, &session.client, cx)) {
                    Answer::Reply(reply) => part.reply = Some(reply),
                    Answer::Declined => {
                        self.must_drain = true;
                        if let Some(unserved) = upstream.unserved.take() {
                            request.plan.resume_with(&unserved);
                        }
                    }
                    Answer::Unknown => return Poll::Ready(None),
                    Answer::Unreachable => {
                        self.must_drain = true;
                        part.reply = Some(merge::error(&unavailable(part.shard)));
                    }
                }
                part.upstream = None;
            }

            if request.parts.iter().all(|part| part.reply.is_some()) {
                return Poll::Ready(self.finish_oldest());
            }
            ready!(self.poll_retry(session, cx));
        }
    }

    fn finish_oldest(&mut self) -> Option<BytesMut> {
        let request = self.pending.pop_front()?;
        self.pending_bytes -= request.len;
        self.declined_at = None;
        if self.pending.is_empty() {
            self.must_drain = false;
            self.has_own_part = false;
            self.publisher = None;
            self.pending.shrink_to(16);
        }

        let reply = request.plan.merge(request.parts, &self.map, self.proto);
        Some(if request.is_silent {
            BytesMut::new()
        } else {
            reply
        })
    }

    /// Sends the declined parts of the oldest request again.
    fn poll_retry(&mut self, session: &Session, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(timer) = &mut self.retry_timer {
            ready!(timer.as_mut().poll(cx));
        }
        let server = self.server.clone();
        let Some(core) = server.engine.try_lock() else {
            self.retry_timer = Some(Box::pin(tokio::time::sleep(RETRY_INTERVAL)));
            cx.waker().wake_by_ref();
            return Poll::Pending;
        };
        let old_map = self.map.clone();
        self.refresh_map(&core);
        let is_async = session.client.is_async(&core);
        drop(core);
        self.refresh_opening(session);

        let Some(mut request) = self.pending.pop_front() else {
            return Poll::Ready(());
        };
        request.parts = request.plan.parts_again(request.parts, &old_map, &self.map);
        let is_first = self.declined_at.is_none();
        let declined_at = *self.declined_at.get_or_insert_with(Instant::now);
        // A blocked request is declined at each move of its slot, however long it has waited.
        let has_expired = declined_at.elapsed() > RETRY_TIME_MAX && !request.is_blocking;

        if has_expired {
            request.fail(MOVING.as_str());
        } else {
            self.send_unanswered(&mut request, is_async);
        }
        if request.plan.watch() != Watch::None {
            self.watcher = None;
        }
        self.pending.push_front(request);
        self.retry_timer = (!is_first).then(|| Box::pin(tokio::time::sleep(RETRY_INTERVAL)));
        Poll::Ready(())
    }

    /// Sends what is queued, passes on invalidations, and removes the sessions that have ended.
    pub(crate) fn poll_upstreams(&mut self, session: &Session, cx: &mut Context<'_>) {
        let client = &session.client;
        self.upstreams.retain_mut(|upstream| {
            let Poll::Ready(answer) = upstream.poll_end(client, cx) else {
                return true;
            };

            if matches!(answer, Answer::Unknown) {
                // The client has seen writes that may be lost.
                client.kill();
            } else if session.tracking.on && client.proto.load(Relaxed) == 3 {
                client.send(invalidation::flush_message(Proto::Resp3));
            }
            false
        });
    }
}
