//! Runs a search command, or decides that it must wait or continue on another thread.
//!
//! A query first runs under the engine's lock, for at most a millisecond. If that is not enough, or
//! a document is on disk, it is called again as a [`Query`], and its vector searches continue where
//! they were. In a transaction or script, it runs under the lock to its end.
//!
//! Invariant: a reply waits for the commit of every change that could affect it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;
use std::time::{Duration, Instant};

use pontoon_common::fault_injection;
use pontoon_keyspace::indexing;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_module::Error;
use pontoon_resp::ReplyBuffer;
use pontoon_search::{Catalog, Handler, Host, NOT_READY, UNFINISHED, UNKNOWN_INDEX};

use super::database::Database;
use super::query::{FirstAttempt, Query, Start};
use super::queue::Need;
use super::request::Request;
use super::timer::TimeLimits;
use super::{HOLD_MAX, shards};
use crate::command::modules::{to_command_error, to_module_error};
use crate::command::table::{Flags, Properties, Runner, Spec};
use crate::command::{Args, CommandError, Ctx, blocking};
use crate::{EngineState, tiering};

/// Whether [`execute`] runs this command.
#[inline]
pub fn handles(spec: &Spec) -> bool {
    matches!(spec.runner, Some(Runner::Search(_)))
}

/// The client of a search command.
pub struct Caller<'a> {
    pub client: u64,
    /// Enters the client and its database in a context.
    pub identify: &'a dyn Fn(&mut Ctx<'_>),
    /// Returns the waker that makes the client try again.
    pub waker: &'a dyn Fn() -> Waker,
    /// The command is part of a transaction, a script or a replication source's stream.
    pub is_atomic: bool,
    /// The last attempt of this request ended with [`Step::Slow`].
    pub is_slow: bool,
    /// An earlier attempt of this request ended with [`Step::Unfinished`].
    pub is_continued: bool,
    /// The last argument is a round of a command that covers all shards.
    pub is_round: bool,
}

/// What became of a search command. Only `Done` leaves a reply. After `Wait`, `Slow` and
/// `Unfinished`, the client has a place in the queue until [`super::stop_waiting`].
pub enum Step {
    /// The reply must wait for the batch `wait`.
    Done {
        wait: u64,
        result: Result<(), CommandError>,
    },
    /// The index is not ready. The client tries again once [`super::must_wait`] is false. A
    /// transaction or script must be rolled back.
    Wait,
    /// The query is slow, and waits for a thread.
    Slow,
    /// The caller must pass the query to another thread.
    Started(Box<Query>),
    /// The command has made a part of its changes, and continues when it is called again.
    Unfinished,
}

struct Call<'a> {
    caller: &'a Caller<'a>,
    spec: &'a Spec,
    handler: Handler,
    args: Args<'a>,
    slot: u32,
    /// The offset of the command's reply in the reply buffer.
    reply_at: usize,
}

/// Runs a search command.
pub fn execute(
    state: &mut EngineState,
    caller: &Caller<'_>,
    spec: &Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Step {
    let Some(Runner::Search(handler)) = spec.runner else {
        unreachable!("{} is not a search command", spec.full_name);
    };

    state.activate_indexes();
    state.update_indexes();
    let mut ctx = state.ctx(0);
    (caller.identify)(&mut ctx);
    let db = ctx.db;
    let mut call = Call {
        caller,
        spec,
        handler,
        args,
        slot: indexing::slot_of(ctx.ks, ctx.db),
        reply_at: out.len(),
    };

    if caller.is_round {
        if let Err(error) = shards::check_round(state, db, args) {
            return done((0, Err(error)));
        }
        call.handler = pontoon_search::shards::serve;
        // A Redis replica would not understand the round.
        state.record.replace_by_changes();
    }

    let started = Instant::now();
    let step = if caller.is_atomic {
        call.run_atomically(state, out)
    } else if spec.has_property(Properties::QUERY) {
        call.run_query(state, out)
    } else {
        call.run_in_slices(state, out)
    };
    state.indexes.held_for += started.elapsed();
    step
}

fn done((wait, result): (u64, Result<(), Error>)) -> Step {
    let result = result.map_err(to_command_error);
    Step::Done { wait, result }
}

impl Call<'_> {
    fn run_query(&self, state: &mut EngineState, out: &mut ReplyBuffer) -> Step {
        // No time passes during a simulated query, so some clients' queries count as slow there.
        let is_simulated = state.indexes.is_simulated && self.caller.client % 2 == 1;
        if self.caller.is_slow || is_simulated {
            return self.start_slow_query(state, None, out);
        }

        let started = Instant::now();
        let slice = state.indexes.allowance.slice(started);
        let needs_disk = tiering::may_have_cold_keys(state).then(Rc::<Cell<bool>>::default);
        let mut checkpoints = Vec::new();
        let (wait, result) = self.with_request(state, slice, |catalog, request| {
            request.needs_disk.clone_from(&needs_disk);
            request.checkpoints = Some(RefCell::default());
            let result = (self.handler)(catalog, request, self.args, out);
            checkpoints = request.checkpoints.take().unwrap_or_default().into_inner();
            result
        });
        let elapsed = started.elapsed();
        state.indexes.allowance.spend(elapsed);

        let attempt = Some(FirstAttempt {
            took: elapsed,
            checkpoints,
        });
        match result {
            _ if needs_disk.is_some_and(|flag| flag.get()) => {
                self.start_slow_query(state, attempt, out)
            }
            Err(error) if error == NOT_READY => self.wait(state, out),
            Err(_) if elapsed >= slice => self.start_slow_query(state, attempt, out),
            result => done((wait, result)),
        }
    }

    /// Without an `attempt`, the query takes up the one that the queue has kept for it.
    fn start_slow_query(
        &self,
        state: &mut EngineState,
        attempt: Option<FirstAttempt>,
        out: &mut ReplyBuffer,
    ) -> Step {
        out.truncate(self.reply_at);
        let client = self.caller.client;
        let (wait, shared) = self.with_request(state, Duration::ZERO, |catalog, request| {
            let start = Start {
                client,
                slot: self.slot,
                index_id: catalog.state(self.args[1]).ok_or(UNKNOWN_INDEX)?.id,
                now_ms: request.now_ms(),
                hidden_slots: request.hidden_slots(),
                records_use: !request.ctx.no_touch && !request.ctx.standby,
                wait: request.ctx.wait,
            };
            Ok((catalog.share(self.args[1], request)?, start))
        });

        let need = self.need(state);
        let is_building = state
            .indexes
            .state_of(&need)
            .is_some_and(|state| state.is_building);
        let shared = match shared {
            Err(error) if error != NOT_READY => return done((wait, Err(error))),
            Err(_) if is_building => return self.wait(state, out),
            shared => shared,
        };
        if let Err(error) = state
            .indexes
            .queue
            .add_slow(client, need, (self.caller.waker)())
        {
            return done((0, Err(to_module_error(error))));
        }

        let may_start = |(_, start): &(_, Start)| state.indexes.may_start(client, start.index_id);
        let Some((catalog, start)) = shared.ok().filter(may_start) else {
            if let Some(attempt) = attempt {
                state.indexes.queue.keep_attempt(client, attempt);
            }
            return Step::Slow;
        };

        let attempt = attempt.unwrap_or_else(|| state.indexes.queue.take_attempt(client));
        let command = (self.handler, blocking::own(self.args));
        let query = Query::new(state, start, catalog, command, attempt, out.proto());
        super::stop_waiting(state, client);
        Step::Started(Box::new(query))
    }

    /// Runs a command other than a query. Only FT.DROPINDEX DD needs several slices.
    fn run_in_slices(&self, state: &mut EngineState, out: &mut ReplyBuffer) -> Step {
        let deadline = Instant::now() + HOLD_MAX;
        let time_limit = TimeLimits::of(&state.settings).default;
        let mut has_changed = false;
        loop {
            match self.run(state, time_limit, out) {
                (_, Err(error)) if error == UNFINISHED => has_changed = true,
                (_, Err(error)) if error == NOT_READY && has_changed => break,
                (_, Err(error)) if error == NOT_READY => return self.wait(state, out),
                // The indexer takes over from a client that was paused.
                (wait, Err(error)) if error == UNKNOWN_INDEX && self.caller.is_continued => {
                    out.ok();
                    return done((wait, Ok(())));
                }
                outcome => return done(outcome),
            }

            state.update_indexes();
            if Instant::now() >= deadline || state.is_batch_full() {
                break;
            }
        }

        state.record.replace_by_changes();
        self.wait(state, out);
        Step::Unfinished
    }

    fn run_atomically(&self, state: &mut EngineState, out: &mut ReplyBuffer) -> Step {
        let time_limit = TimeLimits::of(&state.settings).default;
        let outcome = self.run(state, time_limit, out);
        if outcome.1 != Err(NOT_READY) {
            return done(outcome);
        }

        // Waiting does not help with work that the request itself has caused, because its rollback
        // would take that work back.
        out.truncate(self.reply_at);
        let must_finish = state.indexes.has_new_work;
        let deadline = Instant::now() + if must_finish { time_limit } else { HOLD_MAX };
        if let Some(indexes) = state.indexes.by_slot.get_mut(&self.slot) {
            let database = Database::in_slot(&state.ks, self.slot);
            let catalog = &mut indexes.catalog;
            while Instant::now() < deadline
                && catalog
                    .state(self.args[1])
                    .is_some_and(|state| !state.is_searchable || state.is_building)
                && if must_finish {
                    catalog.work_in_place(&database, deadline)
                } else {
                    catalog.catch_up(&database, deadline) || catalog.build(&database, deadline)
                }
            {}
        }
        state.after_indexing();

        let is_overdue = must_finish && Instant::now() >= deadline;
        match self.run(state, time_limit, out) {
            (_, Err(error)) if error == NOT_READY && !is_overdue => self.wait(state, out),
            outcome => done(outcome),
        }
    }

    /// Returns what the command needs, given that it could not run.
    fn need(&self, state: &EngineState) -> Need {
        let mut need = Need {
            slot: self.slot,
            name: self.args[1].to_vec(),
            is_built: false,
            is_exclusive: self.caller.is_atomic || self.spec.has(Flags::WRITE),
        };
        need.is_built = self.spec.has_property(Properties::QUERY)
            && state
                .indexes
                .state_of(&need)
                .is_some_and(|state| state.is_searchable);
        need
    }

    fn wait(&self, state: &mut EngineState, out: &mut ReplyBuffer) -> Step {
        out.truncate(self.reply_at);
        let need = self.need(state);
        state
            .indexes
            .queue
            .add_quick(self.caller.client, need, (self.caller.waker)());
        Step::Wait
    }

    /// Calls the command's handler under the lock.
    fn run(
        &self,
        state: &mut EngineState,
        time_limit: Duration,
        out: &mut ReplyBuffer,
    ) -> (u64, Result<(), Error>) {
        self.with_request(state, time_limit, |catalog, request| {
            (self.handler)(catalog, request, self.args, out)
        })
    }

    /// Returns the batch that a reply must wait for, and the result of `work`.
    fn with_request<T>(
        &self,
        state: &mut EngineState,
        time_limit: Duration,
        work: impl FnOnce(&mut Catalog, &mut Request<'_>) -> Result<T, Error>,
    ) -> (u64, Result<T, Error>) {
        let used_bytes = if tiering::is_active(state) {
            tiering::memory_needed(state, state.settings.maxmemory)
        } else {
            state.memory()
        };
        let committed = state.commits.last;
        let cursors = state.indexes.cursors.clone();

        // The context borrows the whole state, so the indexes leave it while the command runs. If
        // the command panics, they stay inactive, and the next search builds them again.
        state.indexes.is_active = false;
        let mut by_slot = std::mem::take(&mut state.indexes.by_slot);
        let mut none = Default::default();
        let indexes = by_slot.get_mut(&self.slot).unwrap_or(&mut none);

        let mut ctx = state.ctx(0);
        (self.caller.identify)(&mut ctx);
        ctx.wait = ctx.gate.database(ctx.db);
        if indexes.last_batch > committed && !fault_injection::is("search-before-commit") {
            ctx.wait = ctx.wait.max(indexes.last_batch);
        }

        let mut request = Request {
            ctx,
            spec: self.spec,
            args: self.args,
            slot: self.slot,
            used_bytes,
            time_limit,
            is_atomic: self.caller.is_atomic,
            cursors: &cursors,
            observed_expiry: false,
            needs_disk: None,
            checkpoints: None,
        };
        let is_supported = request.ctx.require_cluster_version(version::MODULES);
        let result = is_supported
            .map_err(to_module_error)
            .and_then(|()| work(&mut indexes.catalog, &mut request));

        // A key that the reply treats as expired must not return under the next primary's clock.
        // The commit of a batch with the current time ensures that.
        let mut wait = request.ctx.wait;
        if request.observed_expiry && state.is_primary() {
            wait = state.force_proposal();
        }

        state.indexes.by_slot = by_slot;
        state.indexes.is_active = true;
        (wait, result)
    }
}

/// Drops the indexes and aliases of one database, or of all, as a flush does in Redis.
pub fn drop_definitions(ctx: &mut Ctx<'_>, db: Option<u32>) -> Result<(), CommandError> {
    let names = indexing::entry_names(ctx.ks, db);
    names.iter().try_for_each(|name| {
        let table = Table::Indexes as u8;
        ctx.mutate(Mutation::SystemDel { table, name })
    })
}
