//! Makes a request wait for a search index or a thread, and passes slow queries to their threads.
//!
//! A partial answer would look like lost data, so a search waits while its index is being built or
//! is behind the keys. The connection releases the engine's lock, and tries again when it is woken.
//!
//! Invariant: a transaction or script that must wait is rolled back, and runs again as a whole.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_engine::EngineState;
use pontoon_engine::command::blocking::ReplySlot;
use pontoon_engine::command::table::{Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::ext::EngineStateExt;
use pontoon_engine::indexes::{self, Caller, Query, RETRY_INTERVAL, Step};
use pontoon_resp::ReplyBuffer;

use super::DispatchResult;
use super::execute::identify;
use crate::{Server, Session};

/// How long a request waits for an index to be built, and how long for other queries.
const BUILD_WAIT_MAX: Duration = Duration::from_secs(10);
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(60);
/// How often a write is tried again while large documents wait to be indexed.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The time that a slow query takes in the simulation.
const SIMULATED_DURATION: Duration = Duration::from_millis(10);

pub(crate) const NOT_READY: CommandError = CommandError::new(
    "LOADING the index is still being built; FT.INFO shows the progress as percent_indexed",
);
const BUILD_PAUSED: CommandError = CommandError::new(
    "OOM the node has no memory to finish the index: delete keys, drop an index or choose a larger size",
);
const WAITED_TOO_LONG: CommandError = CommandError::new(
    "TRYAGAIN the search waited for a minute: send fewer at once, or make them more selective",
);

/// What has happened to a request so far. It is reset once the request is accepted.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SearchProgress {
    pub(crate) waiting_since: Option<Instant>,
    is_slow: bool,
    is_continued: bool,
    /// The transaction or script must be rolled back, and then wait.
    must_restart: bool,
}

impl SearchProgress {
    pub(crate) fn is_waiting(self) -> bool {
        self.waiting_since.is_some()
    }

    pub(crate) fn must_restart(self) -> bool {
        self.must_restart
    }
}

/// Returns when to try a request again, or `None` if it can run now.
///
/// # Errors
/// Fails once the request has waited for too long.
#[inline]
pub(super) fn retry_at(
    core: &mut EngineState,
    session: &Session,
    flags: Flags,
    args: Args<'_>,
) -> Result<Option<Instant>, CommandError> {
    if let Some(since) = session.progress.search.waiting_since {
        let client = session.client.id;
        let must_wait = indexes::must_wait(core, client);
        if must_wait || session.progress.search.is_slow {
            check_wait(core, client, since.elapsed())?;
        }
        if must_wait {
            return Ok(Some(Instant::now() + RETRY_INTERVAL));
        }
    }

    let is_delayed =
        indexes::has_large_backlog(core) && must_delay_write(core, session, flags, args);
    Ok(is_delayed.then(|| Instant::now() + WRITE_RETRY_INTERVAL))
}

#[cold]
fn check_wait(core: &EngineState, client: u64, waited: Duration) -> Result<(), CommandError> {
    match waited {
        _ if waited < BUILD_WAIT_MAX => Ok(()),
        _ if indexes::status(core).lacks_memory => Err(BUILD_PAUSED),
        _ if indexes::awaits_build(core, client) => Err(NOT_READY),
        _ if waited < QUEUE_WAIT_MAX => Ok(()),
        _ => Err(WAITED_TOO_LONG),
    }
}

#[cold]
fn must_delay_write(core: &EngineState, session: &Session, flags: Flags, args: Args<'_>) -> bool {
    let queued = session.multi.iter().flat_map(|multi| &multi.queue);
    let queued = queued.flat_map(|command| &command[1..]).map(|arg| &arg[..]);
    let args = args[1..].iter().copied().chain(queued);

    let may_write = flags.intersects(Flags::WRITE.union(Flags::NO_MANDATORY_KEYS));
    may_write && indexes::must_delay_write(core, session.db, args)
}

/// What the dispatcher must do after a search command.
pub(super) enum Outcome {
    Done {
        wait: u64,
        result: Result<(), CommandError>,
    },
    /// The reply will arrive in this slot.
    Running(Arc<ReplySlot>),
    /// The command is called again later. Any changes that it has made stand.
    Again,
}

/// Runs a search command.
pub(super) fn execute(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Outcome {
    let caller = Caller {
        client: session.client.id,
        identify: &|ctx| identify(ctx, session),
        waker: &|| session.client.waker(),
        is_atomic: session.in_exec,
        is_slow: session.progress.search.is_slow,
        is_continued: session.progress.search.is_continued,
    };
    let step = indexes::execute(core, &caller, spec, args, out);

    let progress = &mut session.progress.search;
    match step {
        Step::Done { wait, result } => return Outcome::Done { wait, result },
        Step::Started(query) => return Outcome::Running(spawn(server, core, *query)),
        // Replication stops at this error, and retries the command later.
        Step::Wait if session.source => {
            return Outcome::Done {
                wait: 0,
                result: Err(NOT_READY),
            };
        }
        Step::Wait => {
            progress.must_restart = session.in_exec;
            session.overran = session.in_exec;
        }
        Step::Slow => progress.is_slow = true,
        Step::Unfinished => {
            progress.is_continued = true;
            progress.waiting_since = None;
        }
    }

    progress.waiting_since.get_or_insert_with(Instant::now);
    if !session.in_exec && !progress.is_slow && !indexes::must_wait(core, session.client.id) {
        session.client.wake();
    }
    Outcome::Again
}

fn spawn(server: &Server, core: &mut EngineState, mut query: Query) -> Arc<ReplySlot> {
    // As for any read, see `Conn::confirm_leadership`.
    if core.is_primary() && !server.engine.lease_valid() {
        query.hold_until(core.force_proposal());
    }

    let engine = server.engine.clone();
    let reply_slot = Arc::<ReplySlot>::default();
    let slot = reply_slot.clone();
    let run = move || query.run(&engine, &slot);
    if indexes::is_simulated(core) {
        tokio::spawn(async move {
            tokio::time::sleep(SIMULATED_DURATION).await;
            run();
        });
    } else {
        tokio::task::spawn_blocking(run);
    }
    reply_slot
}

/// The result for a request that has a place in the queue.
pub(super) fn held() -> DispatchResult {
    DispatchResult::Held {
        until: Instant::now() + RETRY_INTERVAL,
    }
}

/// Ends an attempt of a request that has waited, now or earlier.
#[inline]
pub(super) fn conclude(core: &mut EngineState, session: &mut Session, result: &mut DispatchResult) {
    let progress = &mut session.progress.search;
    if progress.waiting_since.is_none() {
        return;
    }

    let client = session.client.id;
    if std::mem::take(&mut progress.must_restart) {
        session.progress.restart();
        session.errors_counted = 0;
        *result = held();
        if !indexes::must_wait(core, client) {
            session.client.wake();
        }
    } else if !matches!(result, DispatchResult::Held { .. } | DispatchResult::Long) {
        indexes::stop_waiting(core, client);
    }
}
