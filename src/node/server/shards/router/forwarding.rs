//! The router's fast path. A data command for one slot of another shard is forwarded as the client
//! has encoded it, without dispatch, an allocation or the engine's lock. The owner checks it.
//!
//! Invariant: requests are forwarded only after dispatch has routed one for this session, and only
//! until the session, the users, the write mode or the map changes.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Buf;

use pontoon_engine::EngineState;
use pontoon_engine::command::table::{self, Flags, Routing, Spec};
use pontoon_engine::command::{self, Args, acl};
use pontoon_resp::slot;

use super::plan::Plan;
use super::upstream::Answer;
use super::{Pending, Planned, Router, Work};
use crate::Session;
use crate::clients::footprint::shrink_if_empty;
use crate::pending_replies::PendingReplies;
use crate::session::{Attempts, ReplyMode};
use crate::shards::speaks_cluster;

/// The command and the slot of a request that can take the fast path.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub(super) spec: &'static Spec,
    pub slot: u16,
}

/// A pending request whose bytes are in [`Router::forwarded`].
#[derive(Clone, Copy)]
pub(super) struct Forwarded {
    slot: u16,
    is_repeatable: bool,
    /// The request's offset in the connection's input, until it is sent.
    at: usize,
    /// The session that owes the reply, once the request is sent.
    upstream: u64,
}

impl Router {
    /// Opens the fast path, unless the session has a state that affects its next data command.
    pub(super) fn allow_forwarding(&mut self, session: &Session) {
        let is_ordinary = session.multi.is_none()
            && session.reply == ReplyMode::On
            && session.subscriptions.count() == 0
            && !(session.monitor || session.replication.is_replica);

        // A cluster client has a router only for its searches, and is redirected for keys.
        self.may_forward = is_ordinary && !speaks_cluster(&self.server, session);
        self.policy_version = self.server.live.policy_version.load(Relaxed);
        self.rules = session.login.identity.rules();
    }

    /// Closes the fast path if the node's state has changed. Each turn starts with this.
    pub(crate) fn review_forwarding(&mut self) {
        let live = &self.server.live;
        self.may_forward &= self.policy_version == live.policy_version.load(Relaxed)
            && self.map.version >= self.shards.moves.committed_version()
            && self.server.shards().is_some()
            && !live.redirects()
            && self.server.engine.leading();
    }

    /// Closes the fast path unless the router has the map by which local requests run.
    pub(crate) fn review_map(&mut self, core: &EngineState) {
        self.may_forward &= self.ownership(core).is_some();
    }

    /// Returns `None` unless the request is a permitted, non-blocking data command for one slot.
    #[inline]
    pub(crate) fn target_of(&self, args: Args<'_>) -> Option<Target> {
        let spec = table::by_name(args.first()?)?;
        let live = &self.server.live;
        let is_simple = command::handler_of(spec).is_some()
            && matches!(spec.routing, Routing::Slot | Routing::Split(_))
            && !spec.has(Flags::BLOCKING.union(Flags::PUBSUB));

        // The owner would refuse these too, but the client looks for them in this node's ACL LOG.
        // Only `pontoon server`, which has no shards, limits users to databases.
        let is_denied = |user: &acl::User| acl::check_request(user, spec, args, 0).is_err();
        if !is_simple
            || live.restricted.contains(spec)
            || self.rules.as_deref().is_some_and(is_denied)
        {
            return None;
        }

        let keys = table::routed_keys(spec, args);
        let mut slots = keys.iter().map(|key| slot::of(args[key.at]));
        let slot = slots.next()?;
        slots
            .all(|other| other == slot)
            .then_some(Target { spec, slot })
    }

    #[inline]
    pub(crate) fn may_forward(&self) -> bool {
        self.may_forward
    }

    #[inline]
    pub(crate) fn is_local(&self, target: Target) -> bool {
        self.map.owner(target.slot) == self.shards.number
    }

    /// Queues the request at `range` of the connection's input, if it can be forwarded now. Call
    /// [`Router::send_forwarded`] before that input changes, or the router does anything else.
    #[inline]
    pub(crate) fn forward(
        &mut self,
        session: &mut Session,
        replies: &PendingReplies,
        target: Target,
        range: Range<usize>,
    ) -> bool {
        let shard = self.map.owner(target.slot);
        if !self.may_forward
            || session.db != self.db
            || shard == self.shards.number
            || self.is_draining()
            || self.is_full()
            || self.shards.peer(shard).is_unavailable()
            || !self.admit_target(target, replies)
        {
            return false;
        }

        let forwarded = Forwarded {
            slot: target.slot,
            is_repeatable: target.spec.has(Flags::READONLY),
            at: range.start,
            upstream: 0,
        };
        self.unsent += 1;
        self.pending_bytes += range.len();
        self.pending.push_back(Pending {
            work: Work::Forwarded(forwarded),
            is_silent: false,
            is_blocking: false,
            len: range.len(),
        });

        session.last_command = target.spec.full_name;
        session.attempts = Attempts::default();
        true
    }

    /// Copies the queued requests from the connection's `input` to their sessions.
    pub(crate) fn send_forwarded(&mut self, input: &[u8]) {
        if self.unsent == 0 {
            return;
        }

        let first = self.pending.len() - std::mem::take(&mut self.unsent);
        let mut sessions = self.sessions.lock();
        for request in self.pending.range_mut(first..) {
            let Work::Forwarded(forwarded) = &mut request.work else {
                unreachable!("forwarded requests are sent before another is queued");
            };
            let bytes = &input[forwarded.at..][..request.len];
            self.forwarded.extend_from_slice(bytes);

            let upstream = sessions.current(self.map.owner(forwarded.slot));
            upstream.send(bytes, forwarded.is_repeatable);
            forwarded.upstream = upstream.id;
        }
    }

    /// Passes on the reply to the oldest request, and returns whether it has one. Otherwise the
    /// request becomes a planned one, which deals with the end of its session.
    #[inline]
    pub(super) fn poll_forwarded(
        &mut self,
        forwarded: Forwarded,
        session: &Session,
        replies: &mut PendingReplies,
        cx: &mut Context<'_>,
    ) -> Poll<bool> {
        let mut sessions = self.sessions.lock();
        let upstream = sessions.get(forwarded.upstream);
        let upstream = upstream.expect("a session stays while it owes an answer");
        let answer = ready!(upstream.poll_answer(&mut 0, &session.client, cx));

        let request = &mut self.pending[0];
        if let Answer::Reply(len) = answer {
            replies.complete_routed(&mut upstream.input, len);
            upstream.count_answer();
        } else {
            let bytes = self.forwarded[..request.len].to_vec();
            let plan = Plan::of_encoded(forwarded.slot, bytes, forwarded.is_repeatable);
            let mut parts = plan.parts(&self.map);
            parts[0].shard = upstream.shard;
            parts[0].upstream = Some(upstream.id);
            request.work = Work::Planned(Box::new(Planned { plan, parts }));
        }

        self.forwarded.advance(request.len);
        shrink_if_empty(&mut self.forwarded);
        Poll::Ready(matches!(answer, Answer::Reply(_)))
    }
}
