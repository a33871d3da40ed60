//! Dispatch: the checks that every request passes, in Redis's order. `execute` runs the requests
//! that pass.

mod execute;
mod tally;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;

pub use execute::{execute, served, wall_us};
pub(crate) use tally::Tally;

use pontoon_common::disk_space::Space;
use pontoon_common::limits::QUEUED_BYTES_MAX;
use pontoon_common::memory::{self, pressure};
use pontoon_engine::budget;
use pontoon_engine::command::acl::Denied;
use pontoon_engine::command::args::is;
use pontoon_engine::command::batch::Event;
use pontoon_engine::command::blocking::ReplySlot;
use pontoon_engine::command::table::{self, CommandId, Flags, Spec, Unknown};
use pontoon_engine::command::tracking::Invalidation;
use pontoon_engine::command::{self, Args, CommandError};
use pontoon_engine::{EngineState, Role, durability};
use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::slot;
use pontoon_resp::{Proto, ReplyBuffer};

use super::session::{Multi, Progress, ReplyMode};
use super::{Server, Session, authorize, commands, invalidation, replicaof, scripts, wait};
use crate::limits::QUEUED_COMMANDS_MAX;

/// What is to become of the connection after a command.
#[derive(Debug, Clone)]
pub enum DispatchResult {
    /// The reply is in `out`; it waits for this batch (0: for none).
    Replied { wait: u64 },
    /// Only the primary can answer this: nothing was done.
    NeedsPrimary,
    /// It is for the primary, as all of the session is; this node answers it where that cannot be reached: nothing was done.
    WantsPrimary,
    /// The command waits for a key: the client stands in line, and its reply will be in the parcel.
    Blocked(Blocked),
    /// Nothing was done: the command may run at that time, or earlier where the pause is ended.
    Held { until: Instant },
    /// The primary must be asked first how far this standby has to be: nothing was done.
    NeedsReadIndex,
    /// A script of it takes long: nothing was done, and the command is for the thread of long scripts.
    Long,
}

/// A session's side of a command that waits.
#[derive(Debug, Clone)]
pub struct Blocked {
    pub parcel: Arc<ReplySlot>,
    pub command: CommandId,
    /// Milliseconds; 0: for ever.
    pub timeout_ms: u64,
}

/// The world of a command about the connection or the server.
pub struct Exec<'a> {
    pub server: &'a Server,
    pub core: &'a mut EngineState,
    pub session: &'a mut Session,
    /// The batch that the reply waits for.
    pub wait: u64,
    /// The command wrote no reply: it will be here once a task is done with it.
    pub parcel: Option<Arc<ReplySlot>>,
    /// What of the standbys the command, which then has written no reply, waits for.
    pub acks: Option<wait::WaitTarget>,
}

/// The error of a write while the disk is full.
const DISK_FULL: CommandError =
    CommandError::new("MISCONF the disk is full; writes are refused until disk space is freed");

/// How often a write is tried again while the cgroup has no memory for it.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A user or setting of up to this many bytes is accepted however little memory is free.
const SMALL_ENTRY_LEN: usize = 4096;

impl Exec<'_> {
    /// Changes a table beside the databases; the reply waits for it.
    pub fn change_system(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        if self.server.disk.for_commands() == Space::Full {
            return Err(DISK_FULL);
        }
        // Users do not count toward maxmemory, and each can have a megabyte of rules.
        if let Mutation::SystemPut { value, .. } = mutation
            && value.len() > SMALL_ENTRY_LEN
            && pressure::is_low()
        {
            return Err(CommandError::NO_MEMORY);
        }

        let mut ctx = self.core.ctx(0);
        ctx.apply(mutation)?;
        self.wait = self.wait.max(ctx.wait);
        durability::require_commit(self.core);
        Ok(())
    }

    /// Whether this node executes writes.
    pub fn leading(&self) -> bool {
        matches!(self.core.role, Role::Leading { .. })
    }
}

/// A handler of `server/commands`.
pub type Handler = fn(&mut Exec<'_>, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;

/// Runs one request of a session.
pub fn run(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    let from = out.len();
    let errors = out.error_count();
    let mut step = gates(server, core, session, args, out);
    match step {
        DispatchResult::Long => {
            session.progress.again();
            session.errors_counted = 0;
        }
        // It is tried again here.
        DispatchResult::Held { .. } | DispatchResult::NeedsReadIndex => {}
        _ => session.progress = Progress::default(),
    }
    let ahead = std::mem::take(&mut session.told_ahead);
    if session.tracking.caching
        && matches!(
            step,
            DispatchResult::Replied { .. } | DispatchResult::Blocked(_)
        )
    {
        // CLIENT CACHING is about the next command, be it refused, or about the transaction.
        let spec = table::resolve(args);
        let of_client = spec.is_ok_and(|spec| spec.full_name.starts_with("client|"));
        session.tracking.caching = session.multi.is_some() || of_client;
    }
    if let DispatchResult::Replied { wait } = &mut step {
        // Whether it was allowed is part of every reply.
        *wait = (*wait).max(core.gate.system());
        session.memory.args = 0;
        // Of a transaction each counts; what a script's error counted where it arose is not counted again.
        let counted = std::mem::take(&mut session.errors_counted);
        let more = (out.error_count() - errors).saturating_sub(counted);
        if more > 0 {
            server.counters.errors.fetch_add(more, Relaxed);
        }
        // Confirmations of subscriptions are pushed: they come through whatever CLIENT REPLY says.
        let pushed = || session.last_command.ends_with("subscribe");
        match session.reply {
            ReplyMode::On => {}
            ReplyMode::Off | ReplyMode::Skip if pushed() && out.error_count() == errors => {
                if session.reply == ReplyMode::Skip {
                    session.reply = ReplyMode::On;
                }
            }
            ReplyMode::Off => out.truncate(from),
            ReplyMode::SkipNext => session.reply = ReplyMode::Skip,
            ReplyMode::Skip => {
                session.reply = ReplyMode::On;
                out.truncate(from);
            }
        }
        if !ahead.is_empty() {
            let reply = out.as_slice()[from..].to_vec();
            out.truncate(from);
            ahead
                .iter()
                .for_each(|key| out.raw(&invalidation::forget(key)));
            out.raw(&reply);
            // Nobody is told of an eviction that is not committed.
            *wait = (*wait).max(core.unsettled().unwrap_or(0));
        }
    } else if !ahead.is_empty() {
        core.publish(Event::Invalidate(Invalidation {
            keys: Some(ahead),
            to: vec![(session.client.id, 0)],
        }));
    }
    step
}

const NO_AUTH: CommandError = CommandError::new("NOAUTH Authentication required.");
const NOT_IN_MULTI: CommandError =
    CommandError::new("ERR Command not allowed inside a transaction");
const NO_REPLICAS: CommandError =
    CommandError::new("NOREPLICAS Not enough good replicas to write.");
/// To who reads the replication stream, or monitors.
const STREAM_ONLY: CommandError = CommandError::new("ERR Replica can't interact with the keyspace");
const REPLIED: DispatchResult = DispatchResult::Replied { wait: 0 };

/// What was written from `from` on is a reply, which CLIENT REPLY may keep back.
pub fn suppress_reply(session: &mut Session, out: &mut ReplyBuffer, from: usize) {
    match session.reply {
        ReplyMode::On => return,
        ReplyMode::Skip => session.reply = ReplyMode::On,
        ReplyMode::Off | ReplyMode::SkipNext => {}
    }
    out.truncate(from);
}

/// Refuses a command before it runs: the transaction that it is part of will not be executed.
pub fn refuse(
    server: &Server,
    session: &mut Session,
    spec: Option<&Spec>,
    out: &mut ReplyBuffer,
    fail: &CommandError,
) -> DispatchResult {
    if let Some(spec) = spec {
        server.counters.calls.of(spec.id)[3].fetch_add(1, Relaxed);
    }
    // As Redis answers it, within MULTI or not.
    if spec.is_some_and(|spec| spec.full_name == "exec") {
        session.multi = None;
        session.unwatch();
        let why = fail.as_str();
        let why = why.strip_prefix("ERR ").unwrap_or(why);
        let text = format!("EXECABORT Transaction discarded because of: {why}");
        server.stats.error(text.as_bytes());
        out.error(&text);
        return REPLIED;
    }
    server.stats.error(fail.as_str().as_bytes());
    if let Some(multi) = &mut session.multi {
        multi.aborted = true;
    }
    out.error(fail.as_str());
    REPLIED
}

/// The flags of a command: of EXEC, those of what it will run; of what calls a script, what the script declares.
fn flags_of(
    server: &Server,
    core: &EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Flags {
    match &session.multi {
        Some(multi) if spec.full_name == "exec" => spec.flags.union(multi.flags),
        _ if spec.has(Flags::NO_MANDATORY_KEYS) => scripts::flags_of(server, core, spec, args),
        _ => spec.flags,
    }
}

fn gates(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    let needs_auth = !session.authenticated && !core.users.open();
    let spec = match table::resolve(args) {
        Ok(spec) => spec,
        Err(unknown) => return refuse_unknown(server, session, out, unknown, args),
    };
    if !spec.accepts(args.len()) {
        return refuse(
            server,
            session,
            Some(spec),
            out,
            &CommandError::text(table::wrong_arity(spec)),
        );
    }
    if needs_auth && !spec.has(Flags::NO_AUTH) {
        return refuse(server, session, Some(spec), out, &NO_AUTH);
    }
    if session.multi.is_some() && spec.has(Flags::NO_MULTI) {
        return refuse(server, session, Some(spec), out, &NOT_IN_MULTI);
    }
    if let Some(fail) = restricted(server, core, session, spec, args) {
        return refuse(server, session, Some(spec), out, &fail);
    }
    // What a standby passes on, the primary checks: it knows the rules of now.
    let leading = core.leading_role();
    if leading && let Err(denied) = authorize::check(server, core, session, spec, args) {
        let fail = authorize::fail(denied, session, spec);
        return refuse(server, session, Some(spec), out, &fail);
    }
    if core.role == Role::Loading && !spec.has(Flags::LOADING) {
        return refuse(server, session, Some(spec), out, &CommandError::LOADING);
    }
    if server.live.redirects()
        && let Some(fail) = cross_slot(spec, args)
    {
        return refuse(server, session, Some(spec), out, &fail);
    }
    if !leading {
        if let Some(step) = at_standby(server, core, session, spec, args, out) {
            return step;
        }
        if let Err(denied) = authorize::check(server, core, session, spec, args) {
            let fail = authorize::fail(denied, session, spec);
            return refuse(server, session, Some(spec), out, &fail);
        }
    }
    let transaction_word = matches!(
        spec.id,
        CommandId::Exec
            | CommandId::Discard
            | CommandId::Multi
            | CommandId::Watch
            | CommandId::Quit
            | CommandId::Reset
    );
    let flags = flags_of(server, core, session, spec, args);
    if let Some(until) = server.live.asleep() {
        return DispatchResult::Held { until };
    }
    // Whatever the command: the one before may have grown beyond the bound. What is queued takes memory too.
    let queues = session.multi.is_some() && !transaction_word;
    let grows = queues && !budget::frees_memory(spec) || flags.intersects(Flags::DENYOOM);
    let mut fits = !leading || core.make_room();
    if leading && fits && pressure::is_exhausted() {
        if grows && pressure::may_recover() {
            let until = Instant::now() + MEMORY_RETRY_INTERVAL;
            return DispatchResult::Held { until };
        }
        fits = false;
    }
    session.full = !fits;
    if session.tracking.on && out.proto() == Proto::Resp3 {
        session.told_ahead = core.tracking.take_own(session.client.id);
    }
    if !fits && grows {
        return refuse(server, session, Some(spec), out, &CommandError::OOM);
    }
    if let Some(fail) = no_room(server.disk.for_commands(), flags) {
        return refuse(server, session, Some(spec), out, &fail);
    }
    if let Some(fail) = no_replicas(server, core, flags) {
        return refuse(server, session, Some(spec), out, &fail);
    }
    let lacks = match &session.multi {
        Some(multi) if spec.full_name == "exec" => multi.lacks,
        _ => flags.missing(),
    };
    if let Some(fail) = replicaof::refusal(server, core, spec, flags, lacks) {
        return refuse(server, session, Some(spec), out, &fail);
    }
    if session.subscriptions() > 0
        && out.proto() == Proto::Resp2
        && !while_subscribed(spec.full_name)
    {
        let text = format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            spec.full_name
        );
        return refuse(server, session, Some(spec), out, &CommandError::text(text));
    }
    let about_data = Flags::READONLY
        .union(Flags::WRITE)
        .union(Flags::MAY_REPLICATE);
    if (session.replica || session.monitor) && flags.intersects(about_data) {
        return refuse(server, session, Some(spec), out, &STREAM_ONLY);
    }
    // Whatever is refused does not wait for the end of a pause.
    if let Some(until) = held_back(core, flags) {
        return DispatchResult::Held { until };
    }
    if queues {
        return queue(server, session, spec, flags, args, out);
    }
    if let Some(until) = commands::debug::falls_asleep(server, session, spec, args) {
        return DispatchResult::Held { until };
    }
    execute(server, core, session, spec, args, out)
}

/// Why a command cannot run for lack of standbys, where min-replicas-to-write asks for some.
pub fn no_replicas(server: &Server, core: &EngineState, flags: Flags) -> Option<CommandError> {
    let wanted = core.settings.replicas_wanted();
    let asked = wanted > 0 && flags.intersects(Flags::WRITE) && !core.settings.follows;
    let too_few = asked && server.followers_reachable() < wanted;
    too_few.then_some(NO_REPLICAS)
}

/// Why a command cannot run for lack of disk.
pub fn no_room(space: Space, flags: Flags) -> Option<CommandError> {
    match space {
        Space::Low if flags.intersects(Flags::DENYOOM) => Some(CommandError::new(
            "MISCONF the disk is nearly full; commands that add data are refused: delete keys to free space",
        )),
        Space::Full if flags.intersects(Flags::WRITE) => Some(DISK_FULL),
        _ => None,
    }
}

/// Until when a command waits for the end of CLIENT PAUSE.
pub fn held_back(core: &EngineState, flags: Flags) -> Option<Instant> {
    let left = core.settings.paused_until.saturating_sub(core.now_ms());
    if left == 0 {
        return None;
    }
    let writes = Flags::WRITE.union(Flags::MAY_REPLICATE);
    let held = core.settings.pause_all || flags.intersects(writes);
    held.then(|| Instant::now() + Duration::from_millis(left))
}

/// In redirect mode clients see a cluster: all keys of a command are in one slot.
fn cross_slot(spec: &Spec, args: Args<'_>) -> Option<CommandError> {
    let keys = table::routed_keys(spec, args);
    let first = slot::of(args[keys.first()?.at]);
    keys.iter()
        .any(|key| slot::of(args[key.at]) != first)
        .then_some(CROSS_SLOT)
}

/// In redirect mode clients reach database 0 alone: none may put keys into another, or that one out of reach.
fn out_of_reach(
    server: &Server,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    let to_other = || {
        let mut pairs = args[3..].windows(2);
        pairs.any(|pair| is(pair[0], "db") && pair[1] != b"0")
    };
    let text = match spec.id {
        CommandId::Move => "ERR MOVE is not allowed in cluster mode",
        CommandId::Swapdb => "ERR SWAPDB is not allowed in cluster mode",
        CommandId::Copy if to_other() => {
            "ERR Copying to another database is not allowed in cluster mode"
        }
        _ => return None,
    };
    // A Redis that the service follows has its own mind.
    (server.live.redirects() && !session.source).then_some(CommandError::new(text))
}

pub const CROSS_SLOT: CommandError =
    CommandError::new("CROSSSLOT Keys in request don't hash to the same slot");

fn queue(
    server: &Server,
    session: &mut Session,
    spec: &Spec,
    flags: Flags,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    let Some(multi) = &mut session.multi else {
        return REPLIED;
    };
    // It will not run: it takes no memory, and what it is does not have EXEC refused for another reason.
    if multi.aborted || session.watch.dirty() {
        out.simple("QUEUED");
        return REPLIED;
    }
    multi.flags = multi.flags.union(flags);
    multi.lacks = multi.lacks.union(flags.missing());
    let before = multi.bytes;
    multi.bytes += args.iter().map(|a| a.len() + 32).sum::<usize>();
    let refusal = if multi.queue.len() >= QUEUED_COMMANDS_MAX || multi.bytes > QUEUED_BYTES_MAX {
        Some(CommandError::new(
            "ERR the transaction is too large; send fewer or smaller commands between MULTI and EXEC",
        ))
    } else {
        // EXEC copies the queue twice: into the keyspace and into the log entry.
        let asks = memory::crosses_step(before, multi.bytes);
        let exempt = budget::exempt(spec).filter(|_| !multi.flags.intersects(Flags::DENYOOM));
        if asks && exempt.is_some() {
            session.client.footprint.spare();
        }
        (asks && !memory::fits(2 * multi.bytes)).then_some(CommandError::NO_MEMORY)
    };
    if let Some(fail) = refusal {
        (multi.queue, multi.bytes) = (Vec::new(), 0);
        return refuse(server, session, Some(spec), out, &fail);
    }
    multi
        .queue
        .push(args.iter().map(|a| Bytes::copy_from_slice(a)).collect());
    out.simple("QUEUED");
    REPLIED
}

/// Whether a session at a standby is the primary's with all that it says: then it finds itself among the service's clients, and
/// is told what it is told there, once. One that reads here, by READONLY, is this node's.
fn is_primarys(server: &Server, session: &Session, spec: &Spec) -> bool {
    let is_here = session.readonly || session.operator || server.live.redirects();
    let view = server.view.borrow();
    let other_leads = view.leader.as_ref().is_some_and(|l| l.id != view.node_id);
    !is_here && other_leads && !commands::is_of_handshake(spec.full_name)
}

/// What a node that does not lead does with a command; `None`: run it here.
fn at_standby(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Option<DispatchResult> {
    if core.role == Role::Loading {
        return None;
    }
    if commands::is_local(spec.full_name) {
        let alone = std::mem::take(&mut session.alone);
        if !alone && is_primarys(server, session, spec) {
            return Some(DispatchResult::WantsPrimary);
        }
        // A user that was made, or given a password, a moment ago may not be known here yet.
        core.refresh_users();
        let stale = session.read_index.is_none_or(|i| core.applied.0 < i);
        let wrong = commands::connection::credentials(spec.full_name, args)
            .is_some_and(|(user, password)| core.users.login(user, password).is_none());
        return (wrong && stale).then_some(DispatchResult::NeedsReadIndex);
    }
    // Where another client is told, only the primary can reach it.
    let redirects = session.tracking.redirects;
    let reads = !redirects
        && spec.has(Flags::READONLY)
        && !spec.has(Flags::BLOCKING)
        && command::handler(spec.id).is_some();
    if session.readonly && reads && session.multi.is_none() {
        if server.options.linearizable {
            // Looked at again here: the data may have been loaded anew from an earlier point since.
            if session.read_index.is_none_or(|i| core.applied.0 < i) {
                return Some(DispatchResult::NeedsReadIndex);
            }
            core.tick();
            return None;
        }
        let age = server.freshness.age_ms(core.applied.0);
        let allowed = server.options.staleness_ms;
        if age > allowed && session.read_index.is_none_or(|i| core.applied.0 < i) {
            return Some(DispatchResult::NeedsReadIndex);
        }
        if age > allowed / 2 {
            server.freshness.want();
        }
        core.tick();
        return None;
    }
    if !server.live.redirects() {
        return Some(DispatchResult::NeedsPrimary);
    }
    let view = server.view.borrow();
    match &view.leader {
        Some(leader) if leader.id != view.node_id => {
            let slot = table::routed_keys(spec, args)
                .first()
                .map_or(0, |key| slot::of(args[key.at]));
            // As Redis writes it, an IPv6 address without its brackets.
            let text = format!("MOVED {slot} {}", leader.announced.replace(['[', ']'], ""));
            drop(view);
            Some(refuse(
                server,
                session,
                Some(spec),
                out,
                &CommandError::text(text),
            ))
        }
        _ => Some(DispatchResult::NeedsPrimary),
    }
}

/// Policy: the restricted list. In redirect mode the subcommands of CLUSTER and COMMAND that only read are allowed.
/// A refusal is noted.
pub fn restricted(
    server: &Server,
    core: &EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    if session.operator || !is_restricted(server, spec) {
        return None;
    }
    session.last_command = spec.full_name;
    authorize::note_denied(server, core, session, spec, args, Denied::COMMAND);
    Some(authorize::fail(Denied::COMMAND, session, spec))
}

/// Whether policy refuses a command to everybody.
pub fn is_restricted(server: &Server, spec: &Spec) -> bool {
    let top = spec.container.map_or(spec, |id| id.spec());
    let closed = match top.id {
        CommandId::Script
        | CommandId::Eval
        | CommandId::EvalRo
        | CommandId::Evalsha
        | CommandId::EvalshaRo => !server.live.scripting.load(Relaxed),
        CommandId::Function | CommandId::Fcall | CommandId::FcallRo => {
            !server.live.functions.load(Relaxed)
        }
        _ => false,
    };
    if closed {
        return true;
    }
    if !server.live.restricted.has(spec) {
        return false;
    }
    // Without redirects every subcommand of CLUSTER refuses by itself, with the text of a
    // stand-alone Redis. Clients probe for that text, and treat NOPERM as fatal.
    if top.full_name == "cluster" && !server.live.redirects() {
        return false;
    }
    let reads = top.full_name == "command" || commands::cluster::reads_only(spec.full_name);
    !(server.live.redirects() && reads)
}

fn while_subscribed(name: &str) -> bool {
    matches!(
        name,
        "subscribe"
            | "unsubscribe"
            | "psubscribe"
            | "punsubscribe"
            | "ssubscribe"
            | "sunsubscribe"
            | "ping"
            | "quit"
            | "reset"
    )
}

fn refuse_unknown(
    server: &Server,
    session: &mut Session,
    out: &mut ReplyBuffer,
    unknown: Unknown,
    args: Args<'_>,
) -> DispatchResult {
    // An HTTP request that a browser was made to send: what lies behind it are somebody else's commands.
    if is(args[0], "post") || is(args[0], "host:") {
        tracing::debug!(
            addr = session.client.addr,
            "client closed: it sent an HTTP request"
        );
        session.closing = true;
        return REPLIED;
    }
    let text = unknown.message(args);
    server.stats.error(&text);
    if let Some(multi) = &mut session.multi {
        multi.aborted = true;
    }
    out.error_bytes(&text);
    REPLIED
}

/// Begins a transaction.
pub fn multi(session: &mut Session) {
    session.multi = Some(Multi::default());
}
