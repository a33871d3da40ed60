//! Dispatch: the checks that every request passes, in Redis's order. `execute` runs the requests
//! that pass.

mod execute;
mod index_wait;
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
use pontoon_engine::command::ctx::DataAccess;
use pontoon_engine::command::table::{self, CommandId, Flags, Properties, Spec, Unknown};
use pontoon_engine::command::tracking::Invalidation;
use pontoon_engine::command::{self, Args, CommandError};
use pontoon_engine::{EngineState, Role, durability, indexes};
use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::slot;
use pontoon_resp::{Proto, ReplyBuffer};

use super::session::{Multi, Progress, ReplyMode};
use super::{Server, Session, authorize, commands, invalidation, replicaof, scripts, wait};
use crate::limits::QUEUED_COMMANDS_MAX;

/// The outcome of dispatching a request.
#[derive(Debug, Clone)]
pub enum DispatchResult {
    /// The reply has been written to the reply buffer. It may be sent once batch number `wait` is
    /// committed, or at once if `wait` is 0.
    Replied { wait: u64 },
    /// Not executed: only the primary can run the command.
    NeedsPrimary,
    /// Not executed: the command should run at the primary, but can run here if that is
    /// unreachable.
    WantsPrimary,
    /// The command has blocked. Its reply will arrive in the reply slot.
    Blocked(Blocked),
    /// Not executed, because of CLIENT PAUSE, DEBUG SLEEP, an unfinished index or a temporary lack
    /// of memory. The connection retries the command at `until`, or earlier if it is woken.
    Held { until: Instant },
    /// Not executed: this standby first needs a read index from the primary.
    NeedsReadIndex,
    /// Rolled back: the command has a slow script, and must restart on the worker thread.
    Long,
}

/// The connection's handle on a blocked command.
#[derive(Debug, Clone)]
pub struct Blocked {
    /// The slot in which the reply arrives.
    pub parcel: Arc<ReplySlot>,
    pub command: CommandId,
    /// 0 means no timeout.
    pub timeout_ms: u64,
}

/// The execution context of connection and server commands.
pub struct Exec<'a> {
    pub server: &'a Server,
    pub core: &'a mut EngineState,
    pub session: &'a mut Session,
    /// The number of the batch that must commit before the reply is sent, or 0 for none.
    pub wait: u64,
    /// A handler sets this instead of writing a reply, if a background task will deliver the reply
    /// to this slot later.
    pub parcel: Option<Arc<ReplySlot>>,
    /// WAIT and WAITAOF set this instead of writing a reply, if they must block until more standbys
    /// have acknowledged the writes.
    pub acks: Option<wait::WaitTarget>,
}

/// The error of a write while the disk is full.
pub(crate) const DISK_FULL: CommandError =
    CommandError::new("MISCONF the disk is full; writes are refused until disk space is freed");

/// How often a write is tried again while the cgroup has no memory for it.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum size in bytes of a stored ACL user or setting that is still accepted while memory is
/// low.
const SMALL_ENTRY_LEN: usize = 4096;

impl Exec<'_> {
    /// Changes a system table, and makes the reply wait for the commit.
    pub(crate) fn mutate_system(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        if self.server.disk.for_commands() == Space::Full {
            return Err(DISK_FULL);
        }
        // Refuse a large entry while memory is low: ACL users do not count toward maxmemory, and
        // each can have a megabyte of rules.
        if let Mutation::SystemPut { value, .. } = mutation
            && value.len() > SMALL_ENTRY_LEN
            && pressure::is_low()
        {
            return Err(CommandError::NO_MEMORY);
        }

        let mut ctx = self.core.ctx(0);
        ctx.mutate(mutation)?;
        self.wait = self.wait.max(ctx.wait);
        durability::require_commit(self.core);
        Ok(())
    }

    /// Whether this node is the primary and is ready to execute writes.
    pub fn leading(&self) -> bool {
        matches!(self.core.role, Role::Leading { .. })
    }
}

/// The handler of a connection or server command; see the `commands` module.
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
    let names_changed = session.names_changed;
    let mut result = check_and_execute(server, core, session, args, out);
    if session.names_changed != names_changed && session.last_command == "exec" {
        // Rolling back a transaction discards its events, but not its subscription changes.
        server.hub.repeat_marker(core);
    }

    match result {
        DispatchResult::Long => {
            session.progress.again();
            session.errors_counted = 0;
        }
        // The request will be retried, so keep the count of its commands that have already run.
        DispatchResult::Held { .. } | DispatchResult::NeedsReadIndex => {}
        _ => session.progress = Progress::default(),
    }

    let evicted_keys = std::mem::take(&mut session.told_ahead);
    if session.tracking.caching
        && matches!(
            result,
            DispatchResult::Replied { .. } | DispatchResult::Blocked(_)
        )
    {
        // CLIENT CACHING applies to the next command, even a rejected one, or to a whole
        // transaction.
        let spec = table::resolve(args);
        let is_client_command = spec.is_ok_and(|spec| spec.full_name.starts_with("client|"));
        session.tracking.caching = session.multi.is_some() || is_client_command;
    }

    if let DispatchResult::Replied { wait } = &mut result {
        // Every reply depends on the ACL rules, so it waits for uncommitted changes to them.
        *wait = (*wait).max(core.gate.system());
        session.memory.args = 0;

        // Count every error in the reply, except those that a script has counted already.
        let counted = std::mem::take(&mut session.errors_counted);
        let uncounted = (out.error_count() - errors).saturating_sub(counted);
        if uncounted > 0 {
            server.counters.errors.fetch_add(uncounted, Relaxed);
        }

        // Subscription confirmations are pushed messages, which CLIENT REPLY does not suppress.
        let is_push = || session.last_command.ends_with("subscribe");
        match session.reply {
            ReplyMode::On => {}
            ReplyMode::Off | ReplyMode::Skip if is_push() && out.error_count() == errors => {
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

        if !evicted_keys.is_empty() {
            let reply = out.as_slice()[from..].to_vec();
            out.truncate(from);
            evicted_keys
                .iter()
                .for_each(|key| out.raw(&invalidation::forget(key)));
            out.raw(&reply);
            // An eviction must not be revealed before it is committed.
            *wait = (*wait).max(core.unsettled().unwrap_or(0));
        }
    } else if !evicted_keys.is_empty() {
        core.publish(Event::Invalidate(Invalidation {
            keys: Some(evicted_keys),
            to: vec![(session.client.id, 0)],
        }));
    }
    result
}

const NO_AUTH: CommandError = CommandError::new("NOAUTH Authentication required.");
const NOT_IN_MULTI: CommandError =
    CommandError::new("ERR Command not allowed inside a transaction");
const NO_REPLICAS: CommandError =
    CommandError::new("NOREPLICAS Not enough good replicas to write.");
/// The error for a data command from a replica or a monitor.
const STREAM_ONLY: CommandError = CommandError::new("ERR Replica can't interact with the keyspace");
const REPLIED: DispatchResult = DispatchResult::Replied { wait: 0 };

/// Discards the reply that starts at offset `from`, if CLIENT REPLY says so.
pub fn suppress_reply(session: &mut Session, out: &mut ReplyBuffer, from: usize) {
    match session.reply {
        ReplyMode::On => return,
        ReplyMode::Skip => session.reply = ReplyMode::On,
        ReplyMode::Off | ReplyMode::SkipNext => {}
    }
    out.truncate(from);
}

/// Rejects a command before it runs, and aborts the open transaction, if any.
pub fn refuse(
    server: &Server,
    session: &mut Session,
    spec: Option<&Spec>,
    out: &mut ReplyBuffer,
    error: &CommandError,
) -> DispatchResult {
    if let Some(spec) = spec {
        server.counters.calls.count_rejected(spec);
    }

    // Redis answers a rejected EXEC with EXECABORT, even outside MULTI.
    if spec.is_some_and(|spec| spec.full_name == "exec") {
        session.multi = None;
        session.unwatch();
        let reason = error.as_str();
        let reason = reason.strip_prefix("ERR ").unwrap_or(reason);
        let text = format!("EXECABORT Transaction discarded because of: {reason}");
        server.stats.error(text.as_bytes());
        out.error(&text);
        return REPLIED;
    }

    server.stats.error(error.as_str().as_bytes());
    if let Some(multi) = &mut session.multi {
        multi.aborted = true;
    }
    out.error(error.as_str());
    REPLIED
}

/// Returns the command flags to check a request against. For EXEC they include the flags of all
/// queued commands. For a script or function call they are derived from the flags that it declares.
fn effective_flags(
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

/// Applies every check to a request, and then queues or executes it.
fn check_and_execute(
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
    if let Some(error) = restricted(server, core, session, spec, args) {
        return refuse(server, session, Some(spec), out, &error);
    }

    // A standby leaves the ACL check of forwarded requests to the primary, which has the latest
    // rules.
    let leading = core.leading_role();
    if leading && let Err(denied) = authorize::check(server, core, session, spec, args) {
        let error = authorize::fail(denied, session, spec);
        return refuse(server, session, Some(spec), out, &error);
    }

    if core.role == Role::Loading && !spec.has(Flags::LOADING) {
        return refuse(server, session, Some(spec), out, &CommandError::LOADING);
    }
    if server.live.redirects()
        && let Some(error) = check_cross_slot(spec, args)
    {
        return refuse(server, session, Some(spec), out, &error);
    }

    if !leading {
        if let Some(result) = route_at_standby(server, core, session, spec, args, out) {
            return result;
        }
        if let Err(denied) = authorize::check(server, core, session, spec, args) {
            let error = authorize::fail(denied, session, spec);
            return refuse(server, session, Some(spec), out, &error);
        }
    }

    let controls_transaction = spec.has_property(Properties::NEVER_QUEUED);
    let flags = effective_flags(server, core, session, spec, args);
    if let Some(until) = server.live.asleep() {
        return DispatchResult::Held { until };
    }

    // Evict before every command, because the previous one may have exceeded maxmemory. Queuing a
    // command takes memory too.
    let queues = session.multi.is_some() && !controls_transaction;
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

    if let Some(error) = no_room(server.disk.for_commands(), flags) {
        return refuse(server, session, Some(spec), out, &error);
    }
    if let Some(error) = no_replicas(server, core, flags) {
        return refuse(server, session, Some(spec), out, &error);
    }
    let missing_flags = match &session.multi {
        Some(multi) if spec.full_name == "exec" => multi.lacks,
        _ => flags.missing(),
    };
    if let Some(error) = replicaof::refusal(server, core, spec, flags, missing_flags) {
        return refuse(server, session, Some(spec), out, &error);
    }

    if session.subscriptions() > 0
        && out.proto() == Proto::Resp2
        && !is_allowed_while_subscribed(spec.full_name)
    {
        let text = format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            spec.full_name
        );
        return refuse(server, session, Some(spec), out, &CommandError::text(text));
    }

    let data_flags = Flags::READONLY
        .union(Flags::WRITE)
        .union(Flags::MAY_REPLICATE);
    if (session.replica || session.monitor) && flags.intersects(data_flags) {
        return refuse(server, session, Some(spec), out, &STREAM_ONLY);
    }

    // This check is last, so that a rejected command does not wait for the pause to end.
    if let Some(until) = held_back(core, flags) {
        return DispatchResult::Held { until };
    }

    if queues {
        return queue(server, session, spec, flags, args, out);
    }
    if let Some(until) = commands::debug::falls_asleep(server, session, spec, args) {
        return DispatchResult::Held { until };
    }
    match index_wait::retry_at(core, session, spec, args) {
        Ok(None) => execute(server, core, session, spec, args, out),
        Ok(Some(until)) => DispatchResult::Held { until },
        Err(error) => refuse(server, session, Some(spec), out, &error),
    }
}

/// Returns the error for a write while fewer standbys are reachable than min-replicas-to-write
/// requires.
pub fn no_replicas(server: &Server, core: &EngineState, flags: Flags) -> Option<CommandError> {
    let required = core.settings.replicas_wanted();
    let applies = required > 0 && flags.intersects(Flags::WRITE) && !core.settings.follows;
    let too_few = applies && server.followers_reachable() < required;
    too_few.then_some(NO_REPLICAS)
}

/// Returns the error for a command that cannot run for lack of disk space.
pub fn no_room(space: Space, flags: Flags) -> Option<CommandError> {
    match space {
        Space::Low if flags.intersects(Flags::DENYOOM) => Some(CommandError::new(
            "MISCONF the disk is nearly full; commands that add data are refused: delete keys to free space",
        )),
        Space::Full if flags.intersects(Flags::WRITE) => Some(DISK_FULL),
        _ => None,
    }
}

/// Returns the end of the current CLIENT PAUSE, if the pause applies to a command with these flags.
pub fn held_back(core: &EngineState, flags: Flags) -> Option<Instant> {
    let remaining_ms = core.settings.paused_until.saturating_sub(core.now_ms());
    if remaining_ms == 0 {
        return None;
    }
    let writes = Flags::WRITE.union(Flags::MAY_REPLICATE);
    let held = core.settings.pause_all || flags.intersects(writes);
    held.then(|| Instant::now() + Duration::from_millis(remaining_ms))
}

/// Returns CROSSSLOT if a command's keys are in different hash slots. Redirect mode emulates a
/// Redis cluster, which does not allow that.
fn check_cross_slot(spec: &Spec, args: Args<'_>) -> Option<CommandError> {
    let keys = table::routed_keys(spec, args);
    let first = slot::of(args[keys.first()?.at]);
    keys.iter()
        .any(|key| slot::of(args[key.at]) != first)
        .then_some(CROSS_SLOT)
}

/// Returns an error for MOVE, SWAPDB, or COPY to another database in redirect mode, where clients
/// can reach only database 0.
fn check_cross_database(
    server: &Server,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    let to_other = || {
        let mut pairs = args[3..].windows(2);
        pairs.any(|pair| is(pair[0], "db") && pair[1] != b"0")
    };

    let text = match spec.full_name {
        "move" => "ERR MOVE is not allowed in cluster mode",
        "swapdb" => "ERR SWAPDB is not allowed in cluster mode",
        "copy" if to_other() => "ERR Copying to another database is not allowed in cluster mode",
        _ => return None,
    };
    // The replication source may use any database.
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

    // EXEC is already certain to fail, so reply QUEUED without storing the command. Do not record
    // its flags either, because they could make EXEC fail with a different error, such as OOM.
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
        let checks_budget = memory::crosses_step(before, multi.bytes);
        let exempt = budget::exempt(spec).filter(|_| !multi.flags.intersects(Flags::DENYOOM));
        if checks_budget && exempt.is_some() {
            session.client.footprint.spare();
        }
        (checks_budget && !memory::fits(2 * multi.bytes)).then_some(CommandError::NO_MEMORY)
    };
    if let Some(error) = refusal {
        multi.queue = Vec::new();
        multi.bytes = 0;
        return refuse(server, session, Some(spec), out, &error);
    }

    multi
        .queue
        .push(args.iter().map(|a| Bytes::copy_from_slice(a)).collect());
    out.simple("QUEUED");
    REPLIED
}

/// Whether a standby should forward a command that it could run itself, so that the session appears
/// among the primary's clients and gets its notifications from there. This is false for READONLY
/// and admin sessions, in redirect mode, for handshake commands such as AUTH, and while no other
/// node is known to be the primary.
fn should_forward(server: &Server, session: &Session, spec: &Spec) -> bool {
    let stays_here = session.readonly || session.operator || server.live.redirects();
    let view = server.view.borrow();
    let has_other_primary = view.leader.as_ref().is_some_and(|l| l.id != view.node_id);
    !stays_here && has_other_primary && !spec.has_property(Properties::HANDSHAKE)
}

/// Decides whether a command at a node that is not the primary must be forwarded, be redirected, or
/// wait for a read index. Returns `None` if the command can run on this node now.
fn route_at_standby(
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

    if spec.has_property(Properties::LOCAL) {
        let primary_unreachable = std::mem::take(&mut session.alone);
        if !primary_unreachable && should_forward(server, session, spec) {
            return Some(DispatchResult::WantsPrimary);
        }

        // Before rejecting a login, catch up with the primary: a new user or password may not have
        // been replicated to this node yet.
        core.refresh_users();
        let stale = session.read_index.is_none_or(|i| core.applied.0 < i);
        let login_fails = commands::connection::credentials(spec.full_name, args)
            .is_some_and(|(user, password)| core.users.login(user, password).is_none());
        return (login_fails && stale).then_some(DispatchResult::NeedsReadIndex);
    }

    // A session with CLIENT TRACKING REDIRECT must read at the primary, because the client that
    // receives its invalidations is served there.
    let redirects = session.tracking.redirects;
    let reads = !redirects
        && spec.has(Flags::READONLY)
        && !spec.has(Flags::BLOCKING)
        && (command::handler_of(spec).is_some() || indexes::handles(spec));
    if session.readonly && reads && session.multi.is_none() {
        if server.options.linearizable {
            // Compare the read index with the applied index again: the data may have been reloaded
            // from an earlier point since the read index was applied.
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
            // Redis writes an IPv6 address without brackets.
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

/// Returns a NOPERM error, and records it in ACL LOG, if the configuration denies the command to
/// all users. Admin sessions are exempt.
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

/// Whether the configuration denies a command to all users. Redirect mode always allows COMMAND and
/// the read-only subcommands of CLUSTER.
pub fn is_restricted(server: &Server, spec: &Spec) -> bool {
    let top = spec.container.map_or(spec, |id| id.spec());
    let is_disabled = spec.has_property(Properties::NEEDS_SCRIPTING)
        && !server.live.scripting.load(Relaxed)
        || spec.has_property(Properties::NEEDS_FUNCTIONS) && !server.live.functions.load(Relaxed);
    if is_disabled {
        return true;
    }

    if !server.live.restricted.contains(spec) {
        return false;
    }
    // Outside redirect mode, let CLUSTER through to its handler, which refuses with the error of a
    // standalone Redis. Clients probe for that error, and treat NOPERM as fatal.
    if top.full_name == "cluster" && !server.live.redirects() {
        return false;
    }
    let reads = top.full_name == "command" || commands::cluster::reads_only(spec.full_name);
    !(server.live.redirects() && reads)
}

fn is_allowed_while_subscribed(name: &str) -> bool {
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
    // Close the connection if it looks like HTTP: a web page can make a browser send an HTTP
    // request whose body contains commands.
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
