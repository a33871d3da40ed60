//! Checks and answers the requests of a coordinator; see `shards::participant`.
//!
//! Invariants: a step passes the checks of an EXEC, and its reply waits for the commit of all that
//! it has read, in either durability mode. No check can refuse the end of a part.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use pontoon_engine::command::table::{self, Flags};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::region::{self, visibility};
use pontoon_engine::shard::MOVING;
use pontoon_engine::transactions::parts::{self, Part};
use pontoon_engine::transactions::queue::Purpose;
use pontoon_engine::transactions::{self, LOCKED, LOST, Receipt};
use pontoon_engine::{EngineState, Role, clock};
use pontoon_keyspace::locks::KeySet;
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::shard::{Ownership, Phase};
use pontoon_keyspace::transactions::{Stamp, Ticket};
use pontoon_resp::{ReplyBuffer, slot};

use crate::commands::transaction;
use crate::dispatch::{
    Abort, Delay, DispatchResult, Exec, REPLIED, Request, Stop, check_disk_space, count_errors,
    lent_memory, paused_until, postpone, refuse, refuse_with,
};
use crate::session::Blocked;
use crate::shards::listing;
use crate::shards::participant::wire::{self, Clock, Reading, Step, Then};
use crate::shards::participant::{self, Output};
use crate::{Server, Session};

/// How long a step waits for a move of slots or an export, and how often it is tried meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(6);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

// Like LOCKED and LOST, these become replies that only the coordinator sees.
const PAUSED: CommandError = CommandError::new("PAUSED");
const STALE: CommandError = CommandError::new("STALE");

/// Answers a request for which [`participant::is_request`] holds.
pub(super) fn serve(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    if !matches!(core.role, Role::Leading { .. }) {
        return DispatchResult::NeedsPrimary;
    }

    let mut request = Request {
        server,
        core,
        session,
        spec: table::by_full_name(b"exec").expect("the command is declared"),
        args,
        proto: out.proto(),
    };
    let result = request.serve_part(out);
    participant::check_replicas(server, core);

    let error = match result {
        Ok(result) | Err(Stop::Retry(result)) => return result,
        Err(Stop::Refuse(error)) => error,
    };
    participant::abandon(server, core, session);
    if error == LOCKED {
        out.raw(wire::LOCKED);
    } else if error == LOST {
        out.raw(wire::LOST);
    } else if error == PAUSED {
        out.raw(wire::PAUSED);
    } else if error == STALE {
        out.raw(wire::STALE);
    } else {
        return refuse(server, session, None, out, &error);
    }
    REPLIED
}

fn replied_after(wait: u64) -> DispatchResult {
    DispatchResult::Replied {
        wait,
        requires_commit: true,
        is_out_of_memory: false,
    }
}

impl Request<'_> {
    fn serve_part(&mut self, out: &mut ReplyBuffer) -> Result<DispatchResult, Stop> {
        let request = wire::Request::decode(self.args).ok_or(CommandError::SYNTAX)?;
        match (request, self.session.part) {
            (wire::Request::Step(step), _) => return self.serve_step(&step, out),
            (wire::Request::AwaitUnpause, _) => {
                participant::abandon(self.server, self.core, self.session);
                postpone(Delay::ClientPause, paused_until(self.core, Flags::WRITE))?;
            }
            (wire::Request::Finish(decision), Some(ticket)) => {
                parts::finish(self.core, ticket, decision.stamp)?
            }
            (wire::Request::Abort, Some(ticket)) => parts::abort(self.core, ticket),
            (wire::Request::Finish(_) | wire::Request::Abort, None) => {}
            // As after any read, the connection then confirms that this node was the primary.
            (wire::Request::Release, ticket) => {
                if !ticket.is_some_and(|ticket| parts::release(self.core, ticket)) {
                    return Err(LOST.into());
                }
            }
        }

        self.session.part = None;
        out.raw(wire::OK);
        Ok(replied_after(0))
    }

    fn serve_step(
        &mut self,
        step: &Step<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<DispatchResult, Stop> {
        if step.is_first {
            participant::abandon(self.server, self.core, self.session);
        }
        let keys = step.keys(self.session);
        self.check_step(step, &keys)?;

        let mut part = match self.session.part {
            Some(ticket) => Part::resume(self.core, ticket).ok_or(LOST)?,
            None if step.is_first => Part::new(self.core, self.session.client.id),
            None => return Err(LOST.into()),
        };

        let mut wait = 0;
        match self.run_step(step, &mut part, keys, &mut wait) {
            Ok(Some(output)) => self.conclude_step(step, part, output, wait, out),
            Ok(None) => {
                part.end(self.core);
                out.raw(wire::WATCH_FAILED);
                Ok(replied_after(wait))
            }
            Err(Stop::Retry(result)) => {
                if !step.is_first {
                    part.hold(self.core);
                }
                Ok(result)
            }
            Err(refusal) => {
                part.end(self.core);
                Err(refusal)
            }
        }
    }

    /// Delays a client's write until this shard has started its checkpoint for an export.
    #[inline]
    pub(super) fn await_export(&self, flags: Flags, queues: bool) -> Result<(), Stop> {
        let writes = !queues && flags.intersects(Flags::WRITE.union(Flags::MAY_REPLICATE));
        if writes && self.server.replicas.holds.delays_writes() {
            let until = Instant::now().into_std() + RETRY_INTERVAL;
            return postpone(Delay::Slot, Some(until));
        }
        Ok(())
    }

    fn check_step(&mut self, step: &Step<'_>, keys: &KeySet) -> Result<(), Stop> {
        if self.core.ks.system.cluster_version() < version::TRANSACTIONS {
            return Err(wire::TOO_OLD.into());
        }

        let flags = step.flags(self.server, self.core);
        // The coordinator waits for the end of a pause without locks, so that reads go on.
        if paused_until(self.core, flags).is_some() {
            return Err(PAUSED.into());
        }
        self.await_slots_of_step(step, keys)?;
        if flags.intersects(Flags::NO_MANDATORY_KEYS) {
            self.await_prerequisites(Ok(()))?;
        }

        // An intent or a decision needs the log even if this part only reads.
        if matches!(step.then, Then::Prepare { .. }) || decides_for_others(step) {
            refuse_with(check_disk_space(
                self.server.disk.for_commands(),
                Flags::WRITE,
            ))?;
        }
        self.check_admission(flags, false)?;
        self.await_cold_values(flags)
    }

    /// Succeeds if the coordinator has this shard's map, and nothing needs the slots to stand still.
    fn await_slots_of_step(&mut self, step: &Step<'_>, keys: &KeySet) -> Result<(), Stop> {
        let version = self.session.client.routed_by.load(Relaxed);
        let own = Ownership::of(&self.core.ks.system).filter(|own| own.map.version <= version);
        let Some((shards, own)) = self.server.sharding.get().zip(own) else {
            return Err(Stop::Retry(DispatchResult::Misrouted));
        };

        // An export waits for the intents of the other shards, so those must not wait for it.
        let is_exporting = self.server.replicas.holds.delays_writes();
        if is_exporting && decides_for_others(step) {
            return Err(LOCKED.into());
        }

        let is_slowed = shards.moves.slows_writes()
            && step.is_first
            && keys.iter().any(|(key, _)| own.map.is_moving(slot::of(key)));
        let has_map = shards.serves_by(self.core, own) && own.map.version == version;
        if has_map && own.phase != Phase::Frozen && !is_slowed && !is_exporting {
            return Ok(());
        }

        let now = Instant::now().into_std();
        if now - *self.session.attempts.slot_wait_start.get_or_insert(now) > WAIT_MAX {
            return Err(MOVING.into());
        }
        postpone(Delay::Slot, Some(now + RETRY_INTERVAL))
    }

    /// Adds a step to `part`, and raises `wait` to the batch on which its reads depend. Returns
    /// `None` if a watched key has changed.
    fn run_step(
        &mut self,
        step: &Step<'_>,
        part: &mut Part,
        keys: KeySet,
        wait: &mut u64,
    ) -> Result<Option<Output>, Stop> {
        let limit = Duration::from_millis(step.wait_ms);
        let purpose = match step.then {
            _ if !step.is_first => Purpose::Use,
            Then::Commit { .. } => Purpose::Decide,
            Then::Hold | Then::Prepare { .. } => Purpose::Lock,
        };
        // The queue remembers the keys of earlier attempts, which may conflict with the part's own.
        if self.session.attempts.lock_wait_start.is_some() {
            part.unlock(self.core);
        }
        let new_keys = part.claim(self.core, &keys);
        self.await_keys(&new_keys, purpose, limit)?;

        let named = step.qualified_keys(self.session);
        *wait = part.look_up(self.core, &named);
        if step.checks_watch && transaction::has_watch_failed(self.core, &self.session.watch) {
            return Ok(None);
        }

        let reading = apply_clock(self.core, step.clock, part, &named, !new_keys.is_empty())?;

        let mut output = Output::default();
        let mut abort = None;
        let db = self.session.db;
        self.session.execution.is_nested = true;
        let intents = intents_to_preview(self.core, step, &keys);
        let draft = visibility::preview(self.core, &intents, |core| {
            part.run(core, keys, step.declares_all_keys(), |core| {
                let mut exec = Exec::new(self.server, core, self.session);
                let result = step.run(&mut exec, self.proto, &mut output);
                *wait = exec.wait.max(*wait);
                abort = exec.abort;
                result
            })
        });
        self.session.execution.is_nested = false;
        self.session.db = db;
        self.core.tick();

        let lacks_memory = abort == Some(Abort::OutOfMemory)
            || draft
                .as_ref()
                .is_err_and(|error| *error == CommandError::NO_MEMORY);
        if lacks_memory && lent_memory::recall_for(&mut self.session.attempts) {
            return Err(Stop::Retry(lent_memory::postponed()));
        }

        let mut draft = match abort {
            None => draft?,
            Some(Abort::SlowScript) => return Err(Stop::Retry(DispatchResult::NeedsWorker)),
            Some(Abort::OutOfMemory) => return Err(CommandError::NO_MEMORY.into()),
            Some(_) => return Err(LOST.into()),
        };
        let is_too_old = self.core.ks.system.cluster_version() < version::REMOTE_CALLS;
        if is_too_old && draft.keys.has_prefix_lock() {
            return Err(listing::TOO_OLD.into());
        }
        let found_keys = part.claim(self.core, &draft.keys);
        self.await_keys(&found_keys, purpose, limit)?;

        if output.has_custom_changes {
            draft.commands = None;
        }
        part.accept(self.core, draft)?;
        count_errors(self.server, self.session, output.errors);
        output.replies.bulk(&reading.encode());
        Ok(Some(output))
    }

    /// Holds, prepares or commits a part, and replies.
    fn conclude_step(
        &mut self,
        step: &Step<'_>,
        part: Part,
        mut output: Output,
        wait: u64,
        out: &mut ReplyBuffer,
    ) -> Result<DispatchResult, Stop> {
        let shard = Ownership::of(&self.core.ks.system).map_or(0, |own| own.number);
        let mut reply = ReplyBuffer::new(self.proto);
        // The reading and both halves of the receipt accompany the replies of the operations.
        reply.array(step.ops.len() + 3);
        reply.bulk(&wire::receipt_head(shard, part.has_changes(), part.ticket));
        reply.adopt(output.replies.take());

        let has_intent = matches!(step.then, Then::Prepare { .. }) && part.has_changes();
        self.session.part = Some(part.ticket);
        let batch = match &step.then {
            Then::Hold => {
                part.hold(self.core);
                0
            }
            Then::Prepare { decider } => part.prepare(self.core, *decider)?,
            Then::Commit { prepared } => {
                self.session.part = None;
                part.commit(self.core, prepared)?
            }
        };

        if has_intent || decides_for_others(step) {
            return Ok(DispatchResult::Blocked(Blocked {
                reply_slot: transactions::reply_with_stamp(self.core, reply.take()),
                command: self.spec.id,
                timeout_ms: 0,
                requires_commit: false,
            }));
        }

        // No shard depends on this one's log, so the stamp need not name an entry.
        let stamp = if region::is_standby(self.core) {
            Receipt::REVOCABLE
        } else {
            Stamp::default()
        };
        out.adopt(reply.take());
        out.raw(&transactions::stamp_reply(stamp));
        Ok(replied_after(wait.max(batch)))
    }
}

/// Gives `part` its transaction's time, unless it is too late to add locks at that time. The step
/// has `named` these keys.
fn apply_clock(
    core: &EngineState,
    clock: Clock,
    part: &mut Part,
    named: &[(u32, &[u8])],
    adds_locks: bool,
) -> Result<Reading, CommandError> {
    let is_needed = adds_locks || clock.time_ms == 0;
    let locked_ms = if is_needed {
        clock::cluster_ms(core)
    } else {
        0
    };
    if locked_ms > clock.time_ms && locked_ms >= clock.valid_until_ms {
        return Err(STALE);
    }

    part.set_time(core, clock.time_ms);
    Ok(Reading {
        locked_ms,
        next_expiry_ms: part.next_expiry_ms(core, named),
    })
}

/// The intents that a step must see at a standby region. The step has declared `keys`.
fn intents_to_preview(core: &EngineState, step: &Step<'_>, keys: &KeySet) -> BTreeSet<Ticket> {
    if !visibility::has_previews(core) {
        return BTreeSet::new();
    }

    let keys = step
        .declares_all_keys()
        .then(|| Vec::from_iter(keys.iter()));
    visibility::intents_to_preview(core, keys.as_deref())
}

fn decides_for_others(step: &Step<'_>) -> bool {
    matches!(&step.then, Then::Commit { prepared } if prepared.iter().any(|part| part.has_changes))
}
