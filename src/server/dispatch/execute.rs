//! Runs a command that passed dispatch, and records its statistics. The command may come from a
//! client, a transaction, a script or a replication source.
//!
//! Invariant: a command that turns out to be too large or too slow is rolled back completely before
//! any reply or notification is sent.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use pontoon_common::limits::BATCH_LEN_MAX;
use pontoon_common::memory;
use pontoon_engine::command::blocking::{self, Block, BlockedReply, ReplySlot, Waiter};
use pontoon_engine::command::table::{CommandId, Flags, Spec};
use pontoon_engine::command::{self, Args, CommandError};
use pontoon_engine::{EngineState, budget};
use pontoon_resp::ReplyBuffer;

use super::{Blocked, DispatchResult, Exec, out_of_reach, tally};
use crate::clients::footprint::indexed_bytes;
use crate::commands::commandlog;
use crate::{Server, Session, authorize, commands, monitor, wait};

/// How often a read is tried again while the store has the memory that its reply needs.
const REPLY_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a command that passed all gates.
pub fn execute(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    let from = out.len();
    // What runs within a transaction or a script is not what the client sent last. All that a source tells is.
    if !session.in_exec || session.source {
        session.last_command = spec.full_name;
    }
    let args_len = args.iter().map(|a| a.len()).sum();
    session.memory.args = args_len;
    let db = session.db;
    let started = match session.asleep.take() {
        Some((began, _)) if spec.id == CommandId::Debug => began,
        // Within a pipeline the clock is read once a request.
        _ => session.begins.take().unwrap_or_else(Instant::now),
    };
    let errors = out.error_count();
    let mark = core.mark();
    let stats = core.stats.clone();
    // What EXEC and scripts run is recorded by itself, in between.
    let record = core.begin_record();
    let nested = session.in_exec;
    // Discard a refusal from outside any command, such as one met while serving a blocked client.
    core.take_version_refused();
    let exempt = budget::exempt(spec);
    let mut run = |core: &mut EngineState| handle(server, core, session, spec, args, out);
    let mut ran = if nested {
        run(core)
    } else {
        core.within_budget(run)
    };
    if exempt.is_some() && memory::crosses_step(from, out.len()) {
        session.client.footprint.spare();
    }
    drop(exempt);

    let version_refused = core.take_version_refused();
    let overflow = CommandError::of_overflow(out);
    // A transaction or script is refused as a whole if one of its writes does not fit in memory.
    let refused = ran.result == Err(CommandError::NO_MEMORY);
    let out_of_memory = if nested {
        core.out_of_memory |= refused && spec.has(Flags::WRITE);
        refused
    } else {
        std::mem::take(&mut core.out_of_memory) || refused
    };
    if std::mem::take(&mut session.overran) {
        // What encloses it learns of it, too.
        session.overran = session.in_exec;
        core.rollback(mark);
        core.stats = stats;
        out.truncate(from);
        return DispatchResult::Long;
    }
    if overflow == Some(CommandError::NO_MEMORY_FOR_REPLY)
        && !nested
        && spec.has(Flags::READONLY)
        && memory::store_is_busy()
    {
        // A rollback also invalidates every client's cache, so only where a key has expired.
        if core.bytes_since(&mark) > 0 {
            core.rollback(mark);
        }
        core.stats = stats;
        out.truncate(from);
        let until = Instant::now() + REPLY_RETRY_INTERVAL;
        return DispatchResult::Held { until };
    }
    let counts = session.counts();
    let too_much = if core.bytes_since(&mark) > BATCH_LEN_MAX {
        Some(CommandError::TOO_MUCH)
    } else if out_of_memory {
        session.db = db;
        Some(CommandError::NO_MEMORY)
    } else {
        overflow
    };
    if let Some(fail) = too_much {
        core.rollback(mark);
        out.truncate(from);
        if counts {
            server.stats.error(fail.as_str().as_bytes());
        }
        out.error(fail.as_str());
        ran.wait = 0;
    } else if let Err(fail) = &ran.result {
        if version_refused {
            core.rollback(mark);
            ran.wait = 0;
        }
        if counts {
            server.stats.error(fail.as_str().as_bytes());
        }
        out.truncate(from);
        out.error(fail.as_str());
    }
    if let Some(begun) = &record {
        core.record_done(begun, spec, args, db, &out.as_slice()[from..]);
    }
    let failed = ran.result.is_err();
    let mut wait = ran.wait;
    let blocked = ran
        .pending
        .and_then(|pending| reply_later(server, core, session, spec, args, out, (*pending, wait)));
    if !session.in_exec {
        core.end_unit(!spec.has(Flags::TOUCHES_ARBITRARY_KEYS));
        core.serve_blocked();
        if core.events_since(&mark) {
            wait = wait.max(core.settle_events());
        }
    }
    let ended = Instant::now();
    session.ended = Some(ended);
    let took = ended.saturating_duration_since(started);
    let own_errors = spec.id != CommandId::Exec && out.error_count() != errors;
    // What waits is counted when it has run: see `served`.
    if blocked.is_none() && counts {
        tally::count(server, spec.id, took, failed || own_errors);
        note_slow(server, core, session, spec, args, took);
        let reply_len = out.len().saturating_sub(from);
        commandlog::note_large(server, session, spec, args, args_len, reply_len);
    }
    if counts && server.monitors.watched() {
        show(server, session, spec, args);
    }
    session.progress.step();
    blocked.map_or(DispatchResult::Replied { wait }, DispatchResult::Blocked)
}

/// What a handler left besides the reply in `out`.
struct Ran {
    /// The batch that the reply waits for.
    wait: u64,
    result: Result<(), CommandError>,
    /// Boxed, because it is large and rare, and every command's result is copied.
    pending: Option<Box<Pending>>,
}

/// What a command that wrote no reply waits for.
enum Pending {
    Keys(Block),
    Standbys(wait::WaitTarget),
    /// A task, which puts the reply here.
    Task(Arc<ReplySlot>),
}

impl Ran {
    fn new(wait: u64, result: Result<(), CommandError>) -> Ran {
        Ran {
            wait,
            result,
            pending: None,
        }
    }
}

/// Has a command's handler run it.
fn handle(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Ran {
    if let Some(fail) = out_of_reach(server, session, spec, args) {
        return Ran::new(0, Err(fail));
    }
    if let Some(handler) = command::handler(spec.id) {
        let mut ctx = core.ctx(session.db);
        ctx.client = session.client.id;
        ctx.no_touch = session.no_touch;
        ctx.user = session.identity.rules();
        ctx.script = session.in_script;
        ctx.source = session.source;
        let result = handler(&mut ctx, args, out);
        let wait = ctx.wait;
        let pending = ctx.block.map(|block| Box::new(Pending::Keys(block)));
        if pending.is_some() && !session.in_exec && !memory::fits_scratch(indexed_bytes(args)) {
            return Ran::new(wait, Err(CommandError::NO_MEMORY));
        }
        if session.tracking.on {
            remember(core, session, spec, args);
        }
        // Where Redis saves at all, it does so as soon as all is gone.
        let shown = &core.settings.shown;
        if spec.id == CommandId::Flushall
            && result.is_ok()
            && shown.get("save").is_some_and(|save| !save.is_empty())
        {
            core.saved();
        }
        return Ran {
            wait,
            result,
            pending,
        };
    }
    if let Some(handler) = commands::handler(spec.id) {
        // The command may read or reset the statistics.
        tally::publish(server);
        let mut exec = Exec {
            server,
            core,
            session,
            wait: 0,
            parcel: None,
            acks: None,
        };
        let result = handler(&mut exec, args, out);
        let standbys = exec.acks.map(Pending::Standbys);
        return Ran {
            pending: standbys.or(exec.parcel.map(Pending::Task)).map(Box::new),
            ..Ran::new(exec.wait, result)
        };
    }
    let text = format!("ERR the command '{}' is not supported", spec.full_name);
    Ran::new(0, Err(CommandError::text(text)))
}

/// The client may cache what it has read.
fn remember(core: &mut EngineState, session: &Session, spec: &Spec, args: Args<'_>) {
    let id = session.client.id;
    let caching = session.tracking.caching;
    core.tracking.read(id, caching, spec, args);
    core.tracking.bound(&mut core.rng);
}

/// Where the reply of a command that waits will be; `None`: it is in `out`.
#[cold]
fn reply_later(
    server: &Server,
    core: &mut EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    (pending, wait): (Pending, u64),
) -> Option<Blocked> {
    match pending {
        // Within a transaction nothing is waited for.
        Pending::Keys(block) if session.in_exec => {
            block.write_empty(out);
            None
        }
        Pending::Keys(block) => Some(stand_in_line(core, session, spec, args, out, (block, wait))),
        Pending::Standbys(wanted) => {
            let blocked = stand_in_line(core, session, spec, args, out, (wanted.block(), 0));
            let reply_slot = blocked.parcel.clone();
            server.acks.add(session.client.id, reply_slot, wanted);
            Some(blocked)
        }
        Pending::Task(parcel) => Some(Blocked {
            parcel,
            command: spec.id,
            timeout_ms: 0,
        }),
    }
}

/// Lets a session stand in line with the command that found nothing. `wait`: the batch that what it saw waits for.
fn stand_in_line(
    core: &mut EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
    out: &ReplyBuffer,
    (mut block, wait): (Block, u64),
) -> Blocked {
    let blocked = Blocked {
        parcel: Arc::default(),
        command: spec.id,
        timeout_ms: block.timeout_ms,
    };
    session.client.footprint.blocked.set(indexed_bytes(args));
    core.blocking.add(Waiter {
        client: session.client.id,
        command: spec.id,
        wait: if block.args.is_some() { wait } else { 0 },
        args: block.args.take().unwrap_or_else(|| blocking::own(args)),
        db: session.db,
        proto: out.proto(),
        no_touch: session.no_touch,
        caching: session.tracking.caching,
        user: session.identity.user().clone(),
        block,
        gone: session.client.killed.clone(),
        parcel: blocked.parcel.clone(),
    });
    blocked
}

/// Counts a command that waited, with what came of it: whoever changed its key ran it, or its wait ended.
pub fn served(
    server: &Server,
    core: &EngineState,
    session: &Session,
    command: CommandId,
    delivery: &BlockedReply,
) {
    let error = delivery.reply.strip_prefix(b"-");
    if let Some(error) = error {
        server.stats.error(error.trim_ascii_end());
        server.counters.errors.fetch_add(1, Relaxed);
    }
    let spec = command.spec();
    let took = delivery.ran.as_ref().map_or(Duration::ZERO, |r| r.took);
    let Some(ran) = &delivery.ran else {
        return tally::count(server, spec.id, took, error.is_some());
    };
    let args: SmallVec<[&[u8]; 8]> = ran.args.iter().map(|a| &a[..]).collect();
    if let Some(denied) = ran.denied {
        server.counters.calls.of(spec.id)[3].fetch_add(1, Relaxed);
        authorize::note_denied(server, core, session, spec, &args, denied);
    } else {
        tally::count(server, spec.id, took, error.is_some());
        note_slow(server, core, session, spec, &args, took);
        let args_len = args.iter().map(|a| a.len()).sum();
        commandlog::note_large(server, session, spec, &args, args_len, delivery.reply.len());
    }
}

/// Notes a command in the slow log and the latency monitor where it took long enough.
fn note_slow(
    server: &Server,
    core: &EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
    took: Duration,
) {
    let micros = took.as_micros() as u64;
    let ms = took.as_millis() as u64;
    let threshold = core.settings.latency_monitor_ms;
    if threshold > 0 && ms >= threshold {
        let event = if spec.has(Flags::FAST) {
            "fast-command"
        } else {
            "command"
        };
        server.stats.event(event, ms, wall_us() / 1_000_000);
    }
    let slow = core.settings.slowlog_slower_than_us;
    if slow >= 0 && micros as i64 >= slow {
        let max = core.settings.slowlog_len_max;
        commandlog::record(&server.slowlog, max, session, spec, args, micros);
    }
}

/// Shows a command to the clients that monitor.
fn show(server: &Server, session: &Session, spec: &Spec, args: Args<'_>) {
    if spec.has(Flags::SKIP_MONITOR.union(Flags::ADMIN)) {
        return;
    }
    let hidden = monitor::redacted(spec.full_name, args);
    let shown = hidden.as_deref().unwrap_or(args);
    let by = if session.in_script {
        "lua"
    } else {
        &session.client.addr
    };
    // With the database that it leaves: SELECT shows the new one.
    server.monitors.tell(wall_us(), session.db, by, shown);
}

/// Microseconds since 1970, for what is shown to people.
pub fn wall_us() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_micros() as u64)
}
