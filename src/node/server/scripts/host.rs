//! Checks and runs the commands that a script calls.
//!
//! Invariant: a command passes the same checks whether its script runs on this node, or at the
//! coordinator of a transaction across shards.

use std::sync::atomic::Ordering::Relaxed;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_common::memory::{Freeing, STEP};
use pontoon_engine::budget::{frees_memory, transactions};
use pontoon_engine::command::acl::{Denied, denial_message};
use pontoon_engine::command::args::is;
use pontoon_engine::command::batch::Savepoint;
use pontoon_engine::command::table::{self, Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::shard::Ownership;
use pontoon_resp::slot;
use pontoon_resp::{Proto, ReplyBuffer};
use pontoon_script::{Host, ScriptFlags};

use super::caller::{Plan, with_script_session};
use super::seeds::{self, Seed};
use crate::dispatch::renames::{self, Meaning};
use crate::dispatch::{self, Abort, Exec, locks};
use crate::limits::SCRIPT_CALL_REPLY_MAX;
use crate::shards::coordinator::undeclared;
use crate::shards::participant::wire::{Purpose, ScriptCall};
use crate::shards::{self, listing, slots, survey};
use crate::{authorize, replicaof};

pub(crate) const KILLED: CommandError =
    CommandError::new("ERR Script killed by user with SCRIPT KILL...");

/// Replies of up to this many bytes are copied to the script, and the reply buffer is reused. For a
/// larger reply, the buffer is moved to the script to avoid the copy.
const SMALL_REPLY_LEN: usize = 1024;

/// Answers a command of a script that runs at a coordinator.
pub(crate) fn serve_remote_call(
    exec: &mut Exec<'_>,
    call: ScriptCall,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) {
    with_script_session(exec, |exec| {
        let mut caller = Caller::remote(exec, call);
        if call.purpose == Purpose::Permission {
            return out.int(caller.may(args).unwrap_or(false).into());
        }

        let mut reply = Vec::new();
        caller.call(args, call.is_resp3, &mut reply);
        out.raw(&reply);
    });
}

/// Runs the commands that a script calls, with its client's permissions.
pub(super) struct Caller<'a, 'b> {
    exec: &'a mut Exec<'b>,
    read_only: bool,
    /// Memory was full when the script started, and it lacks the flag allow-oom.
    full: bool,
    /// The state of the pending batch when the script started.
    savepoint: Savepoint,
    /// The script has written. Memory, disk and replica checks no longer apply, so that it can
    /// finish.
    wrote: bool,
    /// The total reply bytes of the script's commands that free memory, such as LPOP.
    popped_bytes: usize,
    /// An exemption from the memory budget, which lets the script return the elements that it has
    /// popped. It is never held while one of the script's commands runs.
    exempt: Option<Freeing>,
    /// `Some` if all keys that the script accesses must be in one hash slot. The inner value is
    /// that slot, once it is known.
    slot: Option<Option<u16>>,
    /// The last command's reply buffer, kept for reuse.
    out: Option<ReplyBuffer>,
    /// With shards, the seed from which the next command draws.
    seed: Option<Seed>,
    /// Why a coordinator has sent the command, if the script runs there.
    remote: Option<Purpose>,
}

impl<'a, 'b> Caller<'a, 'b> {
    pub(super) fn new(
        exec: &'a mut Exec<'b>,
        plan: &Plan<'_>,
        savepoint: Savepoint,
        seed: Option<Seed>,
    ) -> Self {
        let cross_slot = plan.marks.is_none_or(ScriptFlags::cross_slot);
        let is_confined = slots::is_confined(exec.server, exec.core, exec.session);
        let declared = plan
            .command
            .get(3)
            .filter(|_| plan.keys > 0)
            .map(|key| slot::of(key));
        Caller {
            read_only: plan.read_only || plan.marks.is_some_and(ScriptFlags::no_writes),
            full: exec.session.execution.is_memory_full
                && !plan.marks.is_some_and(ScriptFlags::allow_oom),
            savepoint,
            wrote: false,
            popped_bytes: 0,
            exempt: None,
            out: None,
            slot: (is_confined && !cross_slot).then_some(declared),
            seed,
            remote: None,
            exec,
        }
    }

    fn remote(exec: &'a mut Exec<'b>, call: ScriptCall) -> Self {
        Caller {
            read_only: call.is_read_only,
            full: exec.session.execution.is_memory_full && !call.allows_oom,
            savepoint: transactions::command_start(exec.core),
            wrote: call.has_written,
            popped_bytes: 0,
            exempt: None,
            out: None,
            slot: None,
            seed: Some(call.seed),
            remote: Some(call.purpose),
            exec,
        }
    }

    /// Finds the command of a call, and returns it with the call under its original name.
    #[inline]
    fn resolve<'c, 'd>(
        &self,
        args: &'d [&'c [u8]],
        renamed: &'d mut Vec<&'c [u8]>,
    ) -> (Option<&'static Spec>, &'d [&'c [u8]]) {
        let meaning = renames::meaning_for(self.exec.server, self.exec.session, args[0]);
        let args = meaning.translate(args, renamed);
        let spec = table::resolve(args).ok();
        (spec.filter(|_| meaning != Meaning::Hidden), args)
    }

    /// Whether the script will be rolled back, and run again later.
    fn must_restart(&self) -> bool {
        matches!(
            self.exec.abort,
            Some(Abort::IndexNotReady | Abort::Locked | Abort::Strayed)
        )
    }

    /// Checks a command against the restricted list and the user's ACL rules, and logs a denial.
    fn check_permission(&mut self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        let Exec {
            server,
            core,
            session,
            ..
        } = &mut *self.exec;
        if dispatch::is_restricted(server, spec) {
            authorize::log_denied_command(server, core, session, spec, args, Denied::COMMAND);
            return Err(Denied::COMMAND);
        }
        authorize::check(server, core, session, spec, args)
    }

    /// Checks that the script may run a command.
    fn check_command(&mut self, spec: &'static Spec, args: Args<'_>) -> Result<(), CommandError> {
        // The script will be undone, even if it has caught the error.
        if self.exec.abort == Some(Abort::OutOfMemory) {
            return Err(CommandError::NO_MEMORY);
        }

        let server = self.exec.server;
        let debug = || {
            let harmless = args
                .get(1)
                .is_some_and(|a| is(a, "protocol") || is(a, "sleep"));
            spec.full_name == "debug" && harmless && server.live.debug_in_scripts.load(Relaxed)
        };
        // Allow WAITAOF: the command table marks it NOSCRIPT as Redis 7.2 does, but newer servers
        // let scripts call it.
        if spec.has(Flags::NOSCRIPT) && spec.full_name != "waitaof" && !debug() {
            return Err(CommandError::new(
                "ERR This Redis command is not allowed from script",
            ));
        }

        let stale = !spec.has(Flags::STALE) && replicaof::stale(server, self.exec.core);
        if stale && !self.exec.session.replication.is_source {
            return Err(CommandError::new(
                "ERR Can not execute the command on a stale replica",
            ));
        }

        if let Err(denied) = self.check_permission(spec, args) {
            let user = self.exec.session.login.identity.user();
            return Err(CommandError::text(format!(
                "ERR ACL failure in script: {}",
                denial_message(denied, user, spec)
            )));
        }
        if self.read_only && spec.has(Flags::WRITE.union(Flags::MAY_REPLICATE)) {
            return Err(CommandError::new(
                "ERR Write commands are not allowed from read-only scripts.",
            ));
        }

        if !self.wrote {
            let follows = pontoon_engine::region::follows(self.exec.core)
                && !self.exec.session.replication.is_source;
            if follows && spec.has(Flags::WRITE) {
                return Err(CommandError::READONLY);
            }
            // New scripts wait for a switchover from a full disk, so this one was accepted before.
            if let Some(error) = dispatch::check_disk_space(server.disk.for_commands(), spec.flags)
                && !server.engine.pause.has_successor_with_room()
            {
                return Err(error);
            }
            if let Some(error) = crate::dropin::check_files(server, spec, spec.flags) {
                return Err(error);
            }
            if let Some(error) = dispatch::check_min_replicas(server, self.exec.core, spec.flags) {
                return Err(error);
            }
            if self.full && spec.has(Flags::DENYOOM) {
                return Err(CommandError::OOM);
            }
        }

        if spec.has(Flags::WRITE) && !self.wrote {
            if !server.scripts.begin_writing() {
                return Err(KILLED);
            }
            self.wrote = true;
        }
        if self.exec.session.replication.is_source {
            return Ok(());
        }

        // A plain client would take one shard's result for that of the service. WAIT has the same
        // result everywhere, because it counts no standby in a script.
        let is_confined = slots::is_confined(server, self.exec.core, self.exec.session);
        if spec.spans_all_shards()
            && !spec.has_property(table::Properties::AWAITS_STANDBYS)
            && !shards::speaks_cluster(server, self.exec.session)
            && (is_confined || !locks::lists_keys(spec))
        {
            if shards::has_slots(server, self.exec.core) {
                return Err(slots::ALL_SHARDS);
            }
            if let Some(survey) = survey::running(server) {
                survey.count_refusal(spec.full_name, slots::ALL_SHARDS.as_str());
            }
        }
        if is_confined {
            return self.check_slot(spec, args);
        }
        self.note_foreign_keys(spec, args)
    }

    /// Makes the script run again if a command needs values that this shard does not have.
    fn note_foreign_keys(&mut self, spec: &Spec, args: Args<'_>) -> Result<(), CommandError> {
        // The coordinator has already placed a remote command.
        if self.remote.is_some() {
            return Ok(());
        }

        let exec = &mut *self.exec;
        if let Some(loan) = &mut exec.session.execution.loan {
            return loan.note_call(exec.core, spec, args);
        }
        let Some(own) = Ownership::of(&exec.core.ks.system) else {
            return Ok(());
        };

        let keys = table::keys(spec, args);
        let is_local = keys.iter().all(|key| own.owns(slot::of(args[key.at])))
            && !undeclared::has_wide_patterns(spec, args)
            && (!locks::lists_keys(spec)
                || listing::only_shard(&own.map, spec, args) == Some(own.number));
        if exec.abort.is_none() && !is_local {
            exec.abort = Some(Abort::Strayed);
            exec.session.attempts.has_strayed = true;
            seeds::keep_for_coordinator(exec);
        }
        Ok(())
    }

    /// Runs a command that has passed the checks.
    fn execute(&mut self, spec: &'static Spec, args: Args<'_>, out: &mut ReplyBuffer) {
        // The engine's own sequence must go on afterwards, or other clients would repeat draws.
        let seeded = self.seed.map(|seed| SmallRng::seed_from_u64(seed.0));
        let engine_rng = seeded.map(|rng| std::mem::replace(&mut self.exec.core.rng, rng));

        let command_start = transactions::command_start(self.exec.core);
        self.exec.execute_nested(spec, args, out);
        transactions::free_temporaries(self.exec.core, &command_start, &self.savepoint);

        if let Some(rng) = engine_rng {
            self.exec.core.rng = rng;
        }
    }

    /// Rejects a command whose keys are in several hash slots or on another shard. If the script is
    /// limited to one slot, also rejects keys in any other slot.
    fn check_slot(&mut self, spec: &Spec, args: Args<'_>) -> Result<(), CommandError> {
        let keys = table::routed_keys(spec, args);
        let mut slots = keys.iter().map(|key| slot::of(args[key.at]));
        let Some(first) = slots.next() else {
            return Ok(());
        };
        let is_local = Ownership::of(&self.exec.core.ks.system).is_none_or(|own| own.owns(first));
        if !is_local || slots.any(|slot| slot != first) {
            return Err(CommandError::new(
                "ERR Script attempted to access a non local key in a cluster node",
            ));
        }

        if let Some(known) = &mut self.slot
            && *known.get_or_insert(first) != first
        {
            return Err(CommandError::new(
                "ERR Script attempted to access keys that do not hash to the same slot",
            ));
        }
        Ok(())
    }
}

impl Host for Caller<'_, '_> {
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) {
        self.exempt = None;
        let proto = if resp3 { Proto::Resp3 } else { Proto::Resp2 };
        let mut out = self.out.take().unwrap_or_else(|| {
            let out = ReplyBuffer::with_capacity(proto, SMALL_REPLY_LEN);
            out.limited(SCRIPT_CALL_REPLY_MAX).budgeted()
        });
        out.set_proto(proto);

        let should_count = self.exec.session.should_count();
        let mut renamed = Vec::new();
        let (spec, args) = self.resolve(args, &mut renamed);
        let resolved = match spec {
            Some(spec) if spec.accepts(args.len()) => self.check_command(spec, args).map(|()| spec),
            Some(_) => Err(CommandError::new(
                "ERR Wrong number of args calling Redis command from script",
            )),
            None => Err(CommandError::new(
                "ERR Unknown Redis command called from script",
            )),
        };

        match resolved {
            Ok(_) if self.remote == Some(Purpose::Check) => out.ok(),
            Ok(spec) => {
                if !self.must_restart() {
                    self.execute(spec, args, &mut out);
                }
                if self.must_restart() {
                    // This ends the script, unless it catches the error. It runs again later.
                    out.error(dispatch::search::NOT_READY.as_str());
                }
                if frees_memory(spec) {
                    self.popped_bytes += out.len();
                }
            }
            Err(error) => {
                let server = self.exec.server;
                if should_count {
                    server.stats.count_error(error.as_str().as_bytes());
                    if let Some(spec) = spec {
                        server.counters.calls.count_rejected(spec);
                    }
                }
                self.exec.session.attempts.commands.increment();
                out.error(error.as_str());
            }
        }

        self.seed = self.seed.map(Seed::next);
        if self.popped_bytes >= STEP {
            self.exempt = Some(Freeing::begin());
            self.exec.session.client.footprint.spare();
        }

        if out.error_count() > 0 && should_count && !self.must_restart() {
            self.exec.server.counters.errors.fetch_add(1, Relaxed);
        }
        if out.len() > SMALL_REPLY_LEN || out.error_count() > 0 {
            *reply = std::mem::take(out.buffer_mut()).into();
        } else {
            reply.extend_from_slice(out.as_slice());
            out.clear();
            self.out = Some(out);
        }
    }

    fn may(&mut self, args: &[&[u8]]) -> Option<bool> {
        let mut renamed = Vec::new();
        let (spec, args) = self.resolve(args, &mut renamed);
        let spec = spec?;
        let Exec {
            server,
            core,
            session,
            ..
        } = &mut *self.exec;
        core.refresh_users();
        let allowed = session
            .login
            .identity
            .authorize(&core.users, spec, args, session.db)
            .is_ok();
        Some(allowed && !dispatch::is_restricted(server, spec))
    }
}
