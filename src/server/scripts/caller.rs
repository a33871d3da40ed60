//! One run of a script or function, and the commands that it calls.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use pontoon_common::memory::{Freeing, STEP, pressure};
use pontoon_engine::budget::frees_memory;
use pontoon_engine::command::acl::Denied;
use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{self, CommandId, Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::slot;
use pontoon_resp::{Proto, ReplyBuffer};
use pontoon_script::{Ended, Host, Run, Script, ScriptFlags};

use crate::dispatch::{self, DispatchResult, Exec, wall_us};
use crate::limits::{SCRIPT_CALL_REPLY_MAX, SCRIPT_INLINE_MAX};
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
const DEPOSED: CommandError = CommandError::new(
    "ERR the script was stopped because this node is no longer the primary; nothing was changed",
);
const KILLED: CommandError = CommandError::new("ERR Script killed by user with SCRIPT KILL...");

/// Replies up to this many bytes are copied to the script, which costs less than a new buffer.
const SMALL_REPLY_LEN: usize = 1024;

/// What is to run.
pub struct Plan<'a> {
    /// The SHA-1 of a script, the name of a function.
    pub name: &'a str,
    pub script: Script,
    /// What it declares; `None`: nothing, as scripts did before Redis 7.
    pub marks: Option<ScriptFlags>,
    pub function: bool,
    /// Called by EVAL_RO, EVALSHA_RO or FCALL_RO.
    pub read_only: bool,
    /// The command that calls it: name, script, number of keys, keys, arguments.
    pub command: Args<'a>,
    pub keys: usize,
}

/// The number of keys in a command that calls a script.
///
/// # Errors
/// It is negative, or there are fewer arguments. `parse` says what it is, or that it is no number.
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

/// Shows a command that calls a script to those who monitor: ahead of what the script calls, and whatever comes of it.
pub fn announce(x: &mut Exec<'_>, command: Args<'_>) {
    let monitors = &x.server.monitors;
    let session = &mut *x.session;
    if session.progress.is_new() && monitors.watched() {
        monitors.tell(wall_us(), session.db, &session.client.addr, command);
    }
    session.progress.step();
}

/// Runs a script within the command that called it.
///
/// # Errors
/// It may not run here or now. What it raised itself is its reply.
pub fn run(x: &mut Exec<'_>, plan: &Plan<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Room is made before a request alone: what a transaction has just written is there for its scripts.
    let full = x.session.full;
    if !x.session.source
        && let Some(fail) = replicaof::script_refusal(x.server, x.core, plan.marks)
    {
        return Err(fail);
    }
    if let Some(marks) = plan.marks {
        if marks.no_cluster() && x.server.live.redirects() {
            return Err(NO_CLUSTER);
        }
        if plan.read_only && !marks.no_writes() {
            return Err(WRITES_IN_RO);
        }
        if full && !marks.runs_when_full() {
            return Err(OOM_FLAG);
        }
    }
    // Starting it here would most likely waste `SCRIPT_INLINE_MAX` again.
    if x.session.patient.is_none() && plan.script.take_slow() {
        x.session.overran = true;
        return Ok(());
    }
    let server = x.server;
    let started = Instant::now();
    let before = x.core.mark();
    let db = x.session.db;
    let last_command = x.session.last_command;
    let in_exec = x.session.in_exec;
    let memory = x.session.memory.args;
    server.engine.begin_script(x.session.patient.is_some());
    let until = match x.session.patient {
        Some(until) => {
            server.scripts.begin(plan.name, plan.command, plan.function);
            until
        }
        None => started + SCRIPT_INLINE_MAX,
    };
    x.session.in_exec = true;
    x.session.in_script = true;
    let cross_slot = plan.marks.is_none_or(ScriptFlags::cross_slot);
    let mut host = Caller {
        read_only: plan.read_only || plan.marks.is_some_and(ScriptFlags::no_writes),
        full: full && !plan.marks.is_some_and(ScriptFlags::allow_oom),
        wrote: false,
        popped_bytes: 0,
        exempt: None,
        out: None,
        slot: (server.live.redirects() && !cross_slot).then(|| {
            let first = plan.command.get(3).filter(|_| plan.keys > 0);
            first.map(|key| slot::of(key))
        }),
        x,
    };
    let from = out.len();
    let errors = out.error_count();
    let machine = server.scripts.machine.lock();
    let (keys, args) = plan.command[3..].split_at(plan.keys);
    let run = Run {
        name: plan.name,
        keys,
        args,
        function: plan.function,
        until,
    };
    let ended = machine
        .as_ref()
        .map(|m| m.vm.run(&plan.script, &run, &mut host, out));
    drop(host);
    let held = machine.as_ref().map_or(0, |m| m.vm.memory());
    pressure::note_growth(held.saturating_sub(server.scripts.memory.load(Relaxed)));
    let is_overgrown = machine.as_ref().is_some_and(|m| m.is_overgrown());
    drop(machine);
    x.session.in_exec = in_exec;
    x.session.in_script = false;
    x.session.db = db;
    x.session.last_command = last_command;
    x.session.memory.args = memory;
    let patient = x.session.patient.is_some();
    if patient {
        server.scripts.end();
        if started.elapsed() > SCRIPT_INLINE_MAX {
            plan.script.note_slow();
        }
    }
    if is_overgrown {
        server.scripts.forget_machine();
    }
    match ended {
        Some(Ended::OutOfTime) if patient => {
            x.core.rollback(before);
            return Err(TOO_LONG);
        }
        Some(Ended::OutOfTime) => x.session.overran = true,
        // Half of it must not be proposed before the epoch's end takes it back.
        Some(Ended::Failed { .. }) if server.engine.scripts_ended() => {
            x.core.rollback(before);
            return Err(DEPOSED);
        }
        Some(Ended::Failed { text, counted }) => {
            if !counted && x.session.counts() {
                server.stats.error(&text);
            }
            x.session.errors_counted += u64::from(counted);
            out.error_bytes(&text);
        }
        Some(Ended::Replied { counted }) => {
            let reply = &out.as_slice()[from..];
            if reply.first() == Some(&b'-') {
                x.session.errors_counted += u64::from(counted);
                if !counted && x.session.counts() {
                    server.stats.error(&reply[1..]);
                }
            } else {
                // What is within another reply comes from redis.pcall.
                x.session.errors_counted += out.error_count() - errors;
            }
        }
        None => return Err(CommandError::new("ERR cannot start Lua")),
    }
    Ok(())
}

/// What a script reaches: the commands, as its client may run them.
struct Caller<'a, 'b> {
    x: &'a mut Exec<'b>,
    read_only: bool,
    /// Memory was full when the script began, and it may not grow the data.
    full: bool,
    /// It has called a command that writes: from here on it is not refused for what may change by itself.
    wrote: bool,
    /// Bytes of the replies of commands that free memory.
    popped_bytes: usize,
    /// Lets the script return those replies. Never held while a command runs.
    exempt: Option<Freeing>,
    /// All keys must be of one slot: the one that is known, if one is.
    slot: Option<Option<u16>>,
    /// The empty buffer of the last command's reply.
    out: Option<ReplyBuffer>,
}

impl Caller<'_, '_> {
    /// Whether policy and the rules of the script's user allow a command; a refusal is counted and noted.
    fn allowed(&mut self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        let Exec {
            server,
            core,
            session,
            ..
        } = &mut *self.x;
        if dispatch::is_restricted(server, spec) {
            authorize::note_denied(server, core, session, spec, args, Denied::COMMAND);
            return Err(Denied::COMMAND);
        }
        authorize::check(server, core, session, spec, args)
    }

    /// Why a command is not run.
    fn refused(&mut self, spec: &'static Spec, args: Args<'_>) -> Result<(), CommandError> {
        let server = self.x.server;
        let debug = || {
            let harmless = args
                .get(1)
                .is_some_and(|a| is(a, "protocol") || is(a, "sleep"));
            spec.full_name == "debug" && harmless && server.live.debug_in_scripts.load(Relaxed)
        };
        // WAITAOF has Redis 7.2's flags in the table, but later servers let scripts call it.
        if spec.has(Flags::NOSCRIPT) && spec.id != CommandId::Waitaof && !debug() {
            return Err(CommandError::new(
                "ERR This Redis command is not allowed from script",
            ));
        }
        let stale = !spec.has(Flags::STALE) && replicaof::stale(server, self.x.core);
        if stale && !self.x.session.source {
            return Err(CommandError::new(
                "ERR Can not execute the command on a stale replica",
            ));
        }
        if let Err(denied) = self.allowed(spec, args) {
            let user = self.x.session.identity.user();
            return Err(CommandError::text(format!(
                "ERR ACL failure in script: {}",
                denied.message(user, spec)
            )));
        }
        if self.read_only && spec.has(Flags::WRITE.union(Flags::MAY_REPLICATE)) {
            return Err(CommandError::new(
                "ERR Write commands are not allowed from read-only scripts.",
            ));
        }
        if !self.wrote {
            let follows = self.x.core.settings.follows && !self.x.session.source;
            if follows && spec.has(Flags::WRITE) {
                return Err(CommandError::READONLY);
            }
            if let Some(fail) = dispatch::no_room(server.disk.for_commands(), spec.flags) {
                return Err(fail);
            }
            if let Some(fail) = dispatch::no_replicas(server, self.x.core, spec.flags) {
                return Err(fail);
            }
            if self.full && spec.has(Flags::DENYOOM) {
                return Err(CommandError::OOM);
            }
        }
        if spec.has(Flags::WRITE) && !self.wrote {
            if !server.scripts.writes() {
                return Err(KILLED);
            }
            self.wrote = true;
        }
        if server.live.redirects() && !self.x.session.source {
            self.in_one_slot(spec, args)?;
        }
        Ok(())
    }

    /// Refuses a command whose keys are in several slots, or in another than those before where the script keeps to one.
    fn in_one_slot(&mut self, spec: &Spec, args: Args<'_>) -> Result<(), CommandError> {
        let keys = table::routed_keys(spec, args);
        let mut slots = keys.iter().map(|key| slot::of(args[key.at]));
        let Some(first) = slots.next() else {
            return Ok(());
        };
        if slots.any(|slot| slot != first) {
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
        let counts = self.x.session.counts();
        let resolved = match table::resolve(args) {
            Ok(spec) if spec.accepts(args.len()) => self.refused(spec, args).map(|()| spec),
            Ok(_) => Err(CommandError::new(
                "ERR Wrong number of args calling Redis command from script",
            )),
            Err(_) => Err(CommandError::new(
                "ERR Unknown Redis command called from script",
            )),
        };
        match resolved {
            Ok(spec) => {
                let Exec {
                    server,
                    core,
                    session,
                    wait,
                    ..
                } = &mut *self.x;
                let step = dispatch::execute(server, core, session, spec, args, &mut out);
                if let DispatchResult::Replied { wait: waits } = step {
                    *wait = (*wait).max(waits);
                }
                if frees_memory(spec) {
                    self.popped_bytes += out.len();
                }
            }
            Err(fail) => {
                let server = self.x.server;
                if counts {
                    server.stats.error(fail.as_str().as_bytes());
                    if let Ok(spec) = table::resolve(args) {
                        server.counters.calls.of(spec.id)[3].fetch_add(1, Relaxed);
                    }
                }
                self.x.session.progress.step();
                out.error(fail.as_str());
            }
        }

        if self.popped_bytes >= STEP {
            self.exempt = Some(Freeing::begin());
            self.x.session.client.footprint.spare();
        }

        if out.error_count() > 0 && counts {
            self.x.server.counters.errors.fetch_add(1, Relaxed);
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
        } = &mut *self.x;
        core.refresh_users();
        let allowed = session.identity.check(&core.users, spec, args).is_ok();
        Some(allowed && !dispatch::is_restricted(server, spec))
    }
}
