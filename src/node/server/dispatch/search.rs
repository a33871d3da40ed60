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
use pontoon_engine::indexes::{self, Caller, Query, RETRY_INTERVAL, Step};
use pontoon_resp::ReplyBuffer;

use super::execute::identify;
use super::{Delay, DispatchResult, Request, Stop, postpone};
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

impl Request<'_> {
    /// Postpones a search whose turn has not come, and a write while indexing is far behind. A
    /// search that has waited for too long is refused.
    #[inline]
    pub(super) fn await_indexes(&mut self, flags: Flags) -> Result<(), Stop> {
        let progress = &self.session.attempts.search;
        if let Some(since) = progress.waiting_since {
            let client = self.session.client.id;
            let must_wait = indexes::must_wait(self.core, client);
            if must_wait || progress.is_slow {
                check_wait(self.core, client, since.elapsed())?;
            }
            if must_wait {
                return Err(Stop::Retry(postponed()));
            }
        }

        let is_delayed = indexes::has_large_backlog(self.core)
            && must_delay_write(self.core, self.session, flags, self.args);
        let until = is_delayed.then(|| Instant::now() + WRITE_RETRY_INTERVAL);
        postpone(Delay::IndexBacklog, until)
    }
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

/// Whether a command is a round of a search on all shards, and so has one more argument. A router
/// sends a search command in no other form; see `shards::search`.
pub(crate) fn is_round(session: &Session, spec: &Spec) -> bool {
    indexes::handles(spec) && session.client.is_routed() && !session.execution.is_nested
}

/// What the dispatcher must do after a search command.
pub(super) enum Outcome {
    Done {
        wait: u64,
        result: Result<(), CommandError>,
    },
    /// The reply will arrive in this slot.
    Running(Arc<ReplySlot>),
    /// The command is called again later. Unless it is nested, the changes that it has made stand.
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
        is_atomic: session.execution.is_nested,
        is_slow: session.attempts.search.is_slow,
        is_continued: session.attempts.search.is_continued,
        is_round: is_round(session, spec),
    };
    let step = indexes::execute(core, &caller, spec, args, out);

    let progress = &mut session.attempts.search;
    match step {
        Step::Done { wait, result } => return Outcome::Done { wait, result },
        Step::Started(query) => return Outcome::Running(spawn(server, core, *query)),
        // Replication stops at this error, and retries the command later.
        Step::Wait if session.replication.is_source => {
            return Outcome::Done {
                wait: 0,
                result: Err(NOT_READY),
            };
        }
        Step::Wait => {}
        Step::Slow => progress.is_slow = true,
        Step::Unfinished => {
            progress.is_continued = true;
            progress.waiting_since = None;
        }
    }

    progress.waiting_since.get_or_insert_with(Instant::now);
    if !session.execution.is_nested && !progress.is_slow {
        wake_if_ready(core, session);
    }
    Outcome::Again
}

/// Makes the client try again at once, if its search has nothing to wait for.
pub(super) fn wake_if_ready(core: &mut EngineState, session: &Session) {
    if !indexes::must_wait(core, session.client.id) {
        session.client.wake();
    }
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
pub(super) fn postponed() -> DispatchResult {
    DispatchResult::Postponed {
        until: Instant::now() + RETRY_INTERVAL,
        cause: Delay::Search,
    }
}

/// Gives up a request's place in the queue, unless the request will try again.
#[inline]
pub(super) fn leave_queue(core: &mut EngineState, session: &Session, result: &DispatchResult) {
    if session.attempts.search.is_waiting()
        && !matches!(
            result,
            DispatchResult::Postponed { .. } | DispatchResult::NeedsWorker
        )
    {
        indexes::stop_waiting(core, session.client.id);
    }
}
