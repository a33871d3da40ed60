//! Decides when a request of a pipeline must wait until the earlier ones are answered.
//!
//! Invariants:
//! - The requests for one slot run in the client's order.
//! - The pending requests that may publish messages are all on one shard.
//! - With `ordered-writes`, the unanswered requests are all on one shard. A `batch` counts as one
//!   request. Reads are ordered too, or they could show another client's writes out of order.

use pontoon_common::fault_injection;
use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Control, Flags, Properties, Spec};
use pontoon_keyspace::shard::Ownership;

use super::{Router, Target};
use crate::Session;
use crate::pending_replies::PendingReplies;
use crate::shards::scripts::each_command;
use crate::shards::slots;

/// The number and the bytes of requests after which a connection waits for all their replies.
const PENDING_MAX: usize = 1024;
const PENDING_BYTES_MAX: usize = 1 << 20;

/// Shards, as one bit each.
pub(super) type ShardSet = u16;

impl Router {
    #[inline]
    pub(crate) fn is_draining(&self) -> bool {
        self.must_drain || self.awaits_replies
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= PENDING_MAX || self.pending_bytes >= PENDING_BYTES_MAX
    }

    /// Whether a request is a local one that [`Router::must_wait`] need not examine.
    #[inline]
    pub(crate) fn is_independent(&mut self, target: Target, replies: &PendingReplies) -> bool {
        let cannot_overtake = self.pending.is_empty() || self.may_forward && !self.has_own_part;
        cannot_overtake
            && self.is_local(target)
            && !self.is_draining()
            && self.admit_target(target, replies)
    }

    /// Like [`Router::admit`], for a request that can take the fast path.
    #[inline]
    pub(super) fn admit_target(&mut self, target: Target, replies: &PendingReplies) -> bool {
        self.admit(1 << self.map.owner(target.slot), replies)
    }

    /// Counts a request for `shards` among the unanswered ones, unless it could overtake one.
    #[inline]
    fn admit(&mut self, shards: ShardSet, replies: &PendingReplies) -> bool {
        if !replies.has_held() || self.unanswered == 0 {
            self.unanswered = shards;
            return true;
        }

        let all = self.unanswered | shards;
        let is_admitted = all.is_power_of_two()
            || shards == 0
            || !self.server.live.orders_writes()
            || fault_injection::is("router-reorders");
        if is_admitted {
            self.unanswered = all;
        }
        is_admitted
    }

    /// Whether the client's next request must wait. If so, the router is draining until it may run.
    pub(crate) fn must_wait(
        &mut self,
        core: &EngineState,
        session: &Session,
        replies: &PendingReplies,
        args: Args<'_>,
    ) -> bool {
        let Ok(spec) = table::resolve(args) else {
            return self.must_drain;
        };
        if self.must_drain(core, session, spec, args) {
            return true;
        }

        let shards = self.shards_of_request(session, spec, args);
        self.awaits_replies = !self.admit(shards, replies);
        self.awaits_replies
    }

    fn must_drain(
        &mut self,
        core: &EngineState,
        session: &Session,
        spec: &Spec,
        args: Args<'_>,
    ) -> bool {
        // MULTI and the commands after it only fill the session's queue.
        let is_queued = session.multi.is_some() && !spec.has_property(Properties::NEVER_QUEUED);
        if is_queued || spec.control == Control::Multi {
            self.may_forward = false;
            return self.must_drain;
        }

        // A command without keys may change the session, or depend on the effects of all before it.
        let mut is_keyless = spec.control == Control::Exec && session.is_watching();
        each_command(session, spec, args, |spec, args| {
            is_keyless |= table::routed_keys(spec, args).is_empty() || spec.has(Flags::PUBSUB);
        });
        let slots = slots::of_request(session, spec, args);
        is_keyless |= slots.is_empty();
        if is_keyless {
            self.note_session_change();
        }
        if self.pending.is_empty() {
            self.refresh_map(core);
            return false;
        }
        if fault_injection::is("router-reorders") && !self.has_procedure() {
            return false;
        }

        let overtakes =
            |own: &Ownership| self.has_own_part && slots.iter().all(|slot| own.owns(*slot));
        let reorders_slot = self.ownership(core).is_none_or(overtakes);
        let reorders_messages = self.publisher.is_some_and(|shard| {
            self.shards.may_publish(core, session, spec, args)
                && slots.iter().any(|slot| self.map.owner(*slot) != shard)
        });
        self.must_drain |= is_keyless || self.is_full() || reorders_slot || reorders_messages;
        self.must_drain
    }

    fn shards_of_request(&self, session: &Session, spec: &Spec, args: Args<'_>) -> ShardSet {
        let mut shards = 0;
        if session.multi.is_none() || spec.control == Control::Exec {
            each_command(session, spec, args, |spec, args| {
                shards |= self.shards_of_command(spec, args);
            });
        }
        shards
    }

    fn shards_of_command(&self, spec: &Spec, args: Args<'_>) -> ShardSet {
        // A script without keys can use any.
        let is_unbounded =
            spec.has(Flags::WRITE.union(Flags::NO_MANDATORY_KEYS)) || spec.spans_all_shards();
        let without_keys = if is_unbounded { ShardSet::MAX } else { 0 };
        let bits = slots::of_keys(spec, args).map(|slot| 1_u16 << self.map.owner(slot));
        bits.reduce(|all, bit| all | bit).unwrap_or(without_keys)
    }
}
