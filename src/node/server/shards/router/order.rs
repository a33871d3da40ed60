//! Decides when a request of a pipeline must wait until the earlier ones are answered.
//!
//! Invariants:
//! - The requests for one slot run in the client's order.
//! - The pending requests that may publish messages are all on one shard.
//! - With `ordered-writes`, a write starts only after the client's earlier writes on other shards
//!   have been acknowledged.

use smallvec::SmallVec;

use pontoon_common::fault_injection;
use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Control, Flags, Properties, Spec};
use pontoon_keyspace::shard::Ownership;

use super::{Router, Target};
use crate::Session;
use crate::dispatch::slots;
use crate::pending_replies::PendingReplies;
use crate::shards::scripts::each_command;

/// The number and the bytes of requests after which a connection waits for all their replies.
const PENDING_MAX: usize = 1024;
const PENDING_BYTES_MAX: usize = 1 << 20;

impl Router {
    #[inline]
    pub(crate) fn is_draining(&self) -> bool {
        self.must_drain || self.awaits_writes
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= PENDING_MAX || self.pending_bytes >= PENDING_BYTES_MAX
    }

    /// Whether a request is a local one that [`Router::must_wait`] need not examine.
    #[inline]
    pub(crate) fn is_independent(&self, target: Target) -> bool {
        let cannot_overtake = self.pending.is_empty() || self.may_forward && !self.has_own_part;
        cannot_overtake && self.is_local(target) && !self.is_draining()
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

        if self.server.live.orders_writes()
            && let shards @ 1.. = self.written_shards(session, spec, args)
        {
            let stays_on_one_shard = shards == self.last_written && shards.is_power_of_two();
            self.awaits_writes = replies.has_held() && !stays_on_one_shard;
            if !self.awaits_writes {
                self.last_written = shards;
            }
        }
        self.awaits_writes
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

    /// Returns one bit for each shard that a request may write to.
    fn written_shards(&self, session: &Session, spec: &Spec, args: Args<'_>) -> u16 {
        match &session.multi {
            None => self.written_by_command(spec, args),
            Some(_) if spec.control != Control::Exec => 0,
            Some(multi) => multi.queue.iter().fold(0, |shards, command| {
                let args: SmallVec<[&[u8]; 16]> = command.iter().map(|arg| &arg[..]).collect();
                let spec = table::resolve(&args);
                shards | spec.map_or(0, |spec| self.written_by_command(spec, &args))
            }),
        }
    }

    fn written_by_command(&self, spec: &Spec, args: Args<'_>) -> u16 {
        let may_write = Flags::WRITE.union(Flags::NO_MANDATORY_KEYS);
        if !spec.has(may_write) || spec.has(Flags::READONLY) {
            return 0;
        }

        let bits = slots::of_keys(spec, args).map(|slot| 1_u16 << self.map.owner(slot));
        bits.reduce(|shards, bit| shards | bit).unwrap_or(u16::MAX)
    }
}
