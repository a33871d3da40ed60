//! One run of a script or function, and the commands that it calls.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use pontoon_common::memory::{Freeing, STEP, pressure};
use pontoon_engine::budget::{frees_memory, transactions};
use pontoon_engine::command::acl::{Denied, denial_message};
use pontoon_engine::command::args::is;
use pontoon_engine::command::batch::Savepoint;
use pontoon_engine::command::table::{self, Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::ext::{EngineExt, EngineStateExt};
use pontoon_keyspace::shard::Ownership;
use pontoon_resp::slot;
use pontoon_resp::{Proto, ReplyBuffer};
use pontoon_script::{Ended, Host, Run, Script, ScriptFlags};

use crate::dispatch::{self, Abort, Exec, slots, wall_us};
use crate::limits::{SCRIPT_CALL_REPLY_MAX, SCRIPT_INLINE_MAX};
use crate::shards::coordinator::undeclared;
use crate::shards::{self, survey};
use crate::{authorize, replicaof};

const OOM_FLAG: CommandError = CommandError::new(
    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
);
const NO_CLUSTER: CommandError =
    CommandError::new("ERR Can not run script on cluster, 'no-cluster' flag is set.");
const WRITES_IN_RO: CommandError =
    CommandError::new("ERR Can not execute a script with write flag using *_ro command.");
const TOO_LONG: CommandError =
    CommandError::new("ERR the script ran too long and was stopped; nothing was changed");
const NOT_PRIMARY: CommandError = CommandError::new(
    "ERR the script was stopped because this node is no longer the primary; nothing was changed",
);
const KILLED: CommandError = CommandError::new("ERR Script killed by user with SCRIPT KILL...");

/// Replies of up to this many bytes are copied to the script, and the reply buffer is reused. For a
/// larger reply, the buffer is moved to the script to avoid the copy.
const SMALL_REPLY_LEN: usize = 1024;

/// A script or function call that is ready to run.
pub struct Plan<'a> {
    /// The script's SHA-1 or the function's name.
    pub name: &'a str,
    pub script: Script,
    /// The declared flags. `None` for a script without a shebang, as before Redis 7.
    pub marks: Option<ScriptFlags>,
    pub function: bool,
    /// Called by EVAL_RO, EVALSHA_RO or FCALL_RO.
    pub read_only: bool,
    /// The calling command: its name, the script, the number of keys, the keys and the arguments.
    pub command: Args<'a>,
    pub keys: usize,
}

/// Returns the number of keys in a command that calls a script.
///
/// # Errors
/// Fails if `parse` rejects the number of keys, or if that number is negative or exceeds the number
/// of remaining arguments.
pub fn number_of_keys(
    args: Args<'_>,
    parse: impl Fn(&[u8]) -> Result<i64, CommandError>,
) -> Result<usize, CommandError> {
    let keys = parse(args[2])?;
    if keys > args.len() as i64 - 3 {
        return Err(CommandError::new(
            "ERR Number of keys can't be greater than number of args",
        ));
    }
    usize::try_from(keys).map_err(|_| CommandError::new("ERR Number of keys can't be negative"))
}

/// Sends an EVAL or FCALL command to the MONITOR clients before it runs. They then see it ahead of
/// the commands that the script calls, and even if it fails.
pub fn feed_monitors(exec: &mut Exec<'_>, command: Args<'_>) {
    let monitors = &exec.server.monitors;
    let session = &mut *exec.session;
    if session.attempts.commands.is_next_new() && monitors.is_active() {
        monitors.broadcast(wall_us(), session.db, &session.client.addr, command);
    }
    session.attempts.commands.increment();
}

/// Runs a script within the command that called it.
///
/// # Errors
/// Fails if the script is not allowed to run, times out, or is stopped by a loss of leadership. An
/// error that the script itself raises is written to `out` instead.
pub fn run(
    exec: &mut Exec<'_>,
    plan: &Plan<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    check_flags(exec, plan)?;

    // If the script was slow last time, send it straight to the worker thread. Starting it on this
    // thread would probably waste `SCRIPT_INLINE_MAX`.
    if exec.session.execution.script_deadline.is_none() && plan.script.take_slow() {
        exec.abort = Some(Abort::SlowScript);
        return Ok(());
    }

    let started = Instant::now();
    let savepoint = exec.core.savepoint();
    let from = out.len();
    let errors = out.error_count();
    let scripts = &exec.server.scripts;

    let on_worker = exec.session.execution.script_deadline.is_some();
    exec.server.engine.begin_script(on_worker);
    if on_worker {
        scripts.begin(plan.name, plan.command, plan.function);
    }
    let until = exec
        .session
        .execution
        .script_deadline
        .unwrap_or(started + SCRIPT_INLINE_MAX);
    let (ended, is_overgrown) = with_script_session(exec, |exec| {
        run_in_vm(Caller::new(exec, plan, savepoint), plan, until, out)
    });

    if on_worker {
        scripts.end();
        if started.elapsed() > SCRIPT_INLINE_MAX {
            plan.script.note_slow();
        }
    }
    if is_overgrown {
        scripts.drop_vm();
    }
    let ended = ended.ok_or(CommandError::new("ERR cannot start Lua"))?;
    finish(exec, ended, savepoint, out, (from, errors))
}

/// Checks the flags that a script declares against the calling command and the node's state.
fn check_flags(exec: &Exec<'_>, plan: &Plan<'_>) -> Result<(), CommandError> {
    if !exec.session.replication.is_source
        && let Some(error) = replicaof::script_refusal(exec.server, exec.core, plan.marks)
    {
        return Err(error);
    }
    let Some(flags) = plan.marks else {
        return Ok(());
    };

    if flags.no_cluster() && slots::is_confined(exec.server, exec.core, exec.session) {
        return Err(NO_CLUSTER);
    }
    if plan.read_only && !flags.no_writes() {
        return Err(WRITES_IN_RO);
    }
    // Reuse the memory check from the start of the request instead of evicting keys again. Evicting
    // now could delete keys that earlier commands of the same transaction wrote.
    if exec.session.execution.is_memory_full && !flags.runs_when_full() {
        return Err(OOM_FLAG);
    }
    Ok(())
}

/// Calls `run` with the session marked as running a script, and then restores the fields that the
/// script's commands change.
fn with_script_session<T>(exec: &mut Exec<'_>, run: impl FnOnce(&mut Exec<'_>) -> T) -> T {
    let db = exec.session.db;
    let last_command = exec.session.last_command;
    let was_nested = exec.session.execution.is_nested;
    let args_bytes = exec.session.buffers.args;

    exec.session.execution.is_nested = true;
    exec.session.execution.in_script = true;
    let result = run(exec);

    exec.session.execution.is_nested = was_nested;
    exec.session.execution.in_script = false;
    exec.session.db = db;
    exec.session.last_command = last_command;
    exec.session.buffers.args = args_bytes;
    result
}

/// Runs the script until at most `until`. Returns how it ended, or `None` if there is no VM, and
/// whether the VM has grown so large that it should be dropped.
fn run_in_vm(
    mut host: Caller<'_, '_>,
    plan: &Plan<'_>,
    until: Instant,
    out: &mut ReplyBuffer,
) -> (Option<Ended>, bool) {
    let scripts = &host.exec.server.scripts;
    let vm_slot = scripts.machine.lock();
    let (keys, args) = plan.command[3..].split_at(plan.keys);
    let run = Run {
        name: plan.name,
        keys,
        args,
        function: plan.function,
        until,
    };
    let ended = vm_slot
        .as_ref()
        .map(|cached| cached.vm.run(&plan.script, &run, &mut host, out));
    drop(host);

    let vm_bytes = vm_slot.as_ref().map_or(0, |cached| cached.vm.memory());
    pressure::note_growth(vm_bytes.saturating_sub(scripts.memory.load(Relaxed)));
    let is_overgrown = vm_slot.as_ref().is_some_and(|cached| cached.is_overgrown());
    (ended, is_overgrown)
}

/// Rolls back a script that was stopped, and counts the errors of one that finished. `from` and
/// `errors` are the reply buffer's length and error count before the script.
fn finish(
    exec: &mut Exec<'_>,
    ended: Ended,
    savepoint: Savepoint,
    out: &mut ReplyBuffer,
    (from, errors): (usize, u64),
) -> Result<(), CommandError> {
    let server = exec.server;
    let on_worker = exec.session.execution.script_deadline.is_some();
    match ended {
        _ if matches!(
            exec.abort,
            Some(Abort::IndexNotReady | Abort::Locked | Abort::Strayed)
        ) => {}
        Ended::OutOfTime if on_worker => {
            exec.core.rollback(savepoint);
            return Err(TOO_LONG);
        }
        Ended::OutOfTime => exec.abort = Some(Abort::SlowScript),
        // The script was stopped because this node is losing leadership. Roll back now, or its
        // partial changes could still be proposed to Raft.
        Ended::Failed { .. } if server.engine.scripts_aborted() => {
            exec.core.rollback(savepoint);
            return Err(NOT_PRIMARY);
        }
        Ended::Failed { text, counted } => {
            if !counted && exec.session.should_count() {
                server.stats.count_error(&text);
            }
            exec.session.execution.errors_counted += u64::from(counted);
            out.error_bytes(&text);
        }
        Ended::Replied { counted } => {
            let reply = &out.as_slice()[from..];
            if reply.first() == Some(&b'-') {
                exec.session.execution.errors_counted += u64::from(counted);
                if !counted && exec.session.should_count() {
                    server.stats.count_error(&reply[1..]);
                }
            } else {
                // Errors nested in a reply come from redis.pcall, which has counted them.
                exec.session.execution.errors_counted += out.error_count() - errors;
            }
        }
    }
    Ok(())
}

/// Runs the commands that a script calls, with its client's permissions.
struct Caller<'a, 'b> {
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
}

impl<'a, 'b> Caller<'a, 'b> {
    fn new(exec: &'a mut Exec<'b>, plan: &Plan<'_>, savepoint: Savepoint) -> Self {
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
            exec,
        }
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
            if let Some(error) = dispatch::check_disk_space(server.disk.for_commands(), spec.flags)
            {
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
        if spec.spans_all_shards()
            && !spec.has_property(table::Properties::AWAITS_STANDBYS)
            && !shards::speaks_cluster(server, self.exec.session)
        {
            if shards::has_slots(server, self.exec.core) {
                return Err(slots::ALL_SHARDS);
            }
            if let Some(survey) = survey::running(server) {
                survey.count_refusal(spec.full_name, slots::ALL_SHARDS.as_str());
            }
        }
        if slots::is_confined(server, self.exec.core, self.exec.session) {
            return self.check_slot(spec, args);
        }
        self.note_foreign_keys(spec, args)
    }

    /// Makes the script run again if a command needs values that this shard does not have.
    fn note_foreign_keys(&mut self, spec: &Spec, args: Args<'_>) -> Result<(), CommandError> {
        let exec = &mut *self.exec;
        if let Some(loan) = &mut exec.session.execution.loan {
            return loan.note_call(exec.core, spec, args);
        }
        let Some(own) = Ownership::of(&exec.core.ks.system) else {
            return Ok(());
        };

        let keys = table::keys(spec, args);
        let is_local = keys.iter().all(|key| own.owns(slot::of(args[key.at])));
        if exec.abort.is_none() && (!is_local || undeclared::has_wide_patterns(spec, args)) {
            exec.abort = Some(Abort::Strayed);
            exec.session.attempts.has_strayed = true;
        }
        Ok(())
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
        let resolved = match table::resolve(args) {
            Ok(spec) if spec.accepts(args.len()) => self.check_command(spec, args).map(|()| spec),
            Ok(_) => Err(CommandError::new(
                "ERR Wrong number of args calling Redis command from script",
            )),
            Err(_) => Err(CommandError::new(
                "ERR Unknown Redis command called from script",
            )),
        };

        match resolved {
            Ok(spec) => {
                if !self.must_restart() {
                    let command_start = self.exec.core.savepoint();
                    self.exec.execute_nested(spec, args, &mut out);
                    transactions::free_temporaries(self.exec.core, &command_start, &self.savepoint);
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
                    if let Ok(spec) = table::resolve(args) {
                        server.counters.calls.count_rejected(spec);
                    }
                }
                self.exec.session.attempts.commands.increment();
                out.error(error.as_str());
            }
        }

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
        let spec = table::resolve(args).ok()?;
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
            .authorize(&core.users, spec, args)
            .is_ok();
        Some(allowed && !dispatch::is_restricted(server, spec))
    }
}
