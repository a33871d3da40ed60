//! Runs a plain client's transaction, command or script atomically on several shards.
//!
//! The node of the client's connection is the *coordinator*. It takes the `request`, gives each
//! command a `placement`, and commits all as one `transaction`. A command that needs keys of
//! several shards at once runs by `borrowing` their values. A `script` sends each of its commands
//! to its keys, also to those that are `undeclared`. A `batch` runs pipelined requests together.
//!
//! Invariants: the coordinator has no state that recovery needs. A request that is refused has
//! changed nothing, and one whose outcome is unknown closes the connection.

pub(super) mod batch;
mod borrowing;
mod history;
mod placement;
mod request;
mod script;
mod time;
mod transaction;
pub(crate) mod undeclared;
pub(crate) mod watch;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use pontoon_engine::EngineState;
use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::locks::Mode;
use pontoon_resp::ReplyBuffer;

use self::history::History;
use self::placement::{Answer, Placement};
use self::request::{Command, Request};
use self::transaction::Transaction;
use self::undeclared::Strays;
use super::participant::wire;
use super::router::{self, Caller, Failure, Procedure, RoutedSession};
use crate::dispatch::STRAYED;
use crate::{Session, dispatch};

/// How long a request is tried again after conflicts, and the longest pause between attempts.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const PAUSE_MS_MAX: u64 = 50;
/// A request with this many keys runs on all its shards before it prepares any. A prepared part
/// waits only two seconds for the others.
const LARGE_REQUEST_KEYS: usize = 4096;

const CONFLICT: CommandError = CommandError::new(
    "TRYAGAIN other transactions have kept the keys locked for 10 seconds; nothing was changed",
);

#[derive(Default)]
pub(crate) struct State {
    /// The requests of this node's clients that have run on several shards.
    pub crossing: AtomicU64,
    pub strays: Strays,
}

/// Why an attempt has no reply. Unless its outcome is unknown, it has changed nothing.
enum Interruption {
    /// A lock was not granted, or was lost.
    Conflict,
    /// A shard has another map or primary.
    Rerouted,
    /// CLIENT PAUSE holds back a step on this shard.
    Paused(u16),
    /// See [`time`].
    Stale,
    /// The [`History`] has changed, so that the next attempt runs a script in another way.
    Repeat,
    WatchFailed,
    Failed(CommandError),
    UnknownOutcome,
}

impl From<CommandError> for Interruption {
    fn from(error: CommandError) -> Interruption {
        Interruption::Failed(error)
    }
}

/// This is right for any call but one that commits a write.
impl From<Failure> for Interruption {
    fn from(failure: Failure) -> Interruption {
        match failure {
            Failure::Declined | Failure::Lost(_) => Interruption::Rerouted,
            Failure::Unavailable(shard) => CommandError::text(router::unavailable(shard)).into(),
        }
    }
}

/// Starts a request that dispatch has left to the coordinator.
pub(crate) fn start(
    caller: Caller,
    core: &mut EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
) -> Procedure {
    let request = Request::take(&caller.server, core, session, spec, args);
    Box::pin(async move { run(&caller, &request).await })
}

/// Takes over the `encoded` commands of a request that one shard could not run alone.
pub(super) fn take_over(caller: Caller, encoded: &[u8]) -> Procedure {
    let request = Request::decode(encoded);
    Box::pin(async move { run(&caller, &request?).await })
}

/// Runs a command as a transaction would, so it never blocks. Returns its reply, or `None` if the
/// outcome is unknown.
pub(super) async fn run_command(caller: &Caller, args: Vec<Bytes>) -> Option<BytesMut> {
    run(caller, &Request::of_command(args)?).await
}

async fn run(caller: &Caller, request: &Request) -> Option<BytesMut> {
    let mut started = Instant::now();
    let mut history = History::default();

    let error = loop {
        match attempt(caller, request, &mut history).await {
            Ok(reply) => {
                request.keep_selection(caller, &reply);
                return Some(reply);
            }
            Err(Interruption::UnknownOutcome) => return None,
            Err(Interruption::Failed(error)) => break error,
            Err(Interruption::WatchFailed) => {
                let mut out = ReplyBuffer::new(caller.proto);
                out.null_array();
                return Some(out.take());
            }
            Err(Interruption::Rerouted) => {
                if let Err(error) = caller.reload_map().await {
                    break error;
                }
            }
            Err(Interruption::Conflict) if started.elapsed() > RETRY_TIME_MAX => break CONFLICT,
            Err(Interruption::Conflict) => {
                history.conflicts += 1;
                tokio::time::sleep(pause(caller.client.id, history.conflicts)).await;
            }
            Err(Interruption::Paused(shard)) => {
                await_unpause(caller.session(shard)).await;
                started = Instant::now();
            }
            Err(Interruption::Stale) => history.stale_attempts += 1,
            Err(Interruption::Repeat) => {}
        }
    };

    let text = if request.is_multi() {
        dispatch::exec_abort(&error)
    } else {
        error.as_str().to_owned()
    };
    dispatch::record_failure(&caller.server, request.spec, &text);
    Some(Caller::error(&text))
}

/// If the session ends instead, the next attempt finds out why.
async fn await_unpause(session: RoutedSession) {
    if let Ok(words) = wire::Request::AwaitUnpause.encode() {
        let _ = session.send(&words).await;
    }
}

/// Differs among clients, so that those of a deadlock do not meet again.
fn pause(client: u64, conflicts: u64) -> Duration {
    let scattered = xxh3_64_with_seed(&client.to_le_bytes(), conflicts);
    Duration::from_millis(scattered % (5 * conflicts).min(PAUSE_MS_MAX))
}

async fn attempt(
    caller: &Caller,
    request: &Request,
    history: &mut History,
) -> Result<BytesMut, Interruption> {
    let map = caller.map();
    if let Some(shard) = request.only_shard(&map) {
        let reply = run_on(caller.session(shard), request).await?;
        if !(request.is_multi() && reply == Caller::error(STRAYED.as_str())) {
            return Ok(reply);
        }
    }
    request.check_can_cross()?;

    let mut transaction = Transaction::new(caller, &map, history, request.caching);
    let result = run_across(&mut transaction, request).await;
    match result {
        Ok(_) if transaction.has_several_parts() => {
            caller.shards.coordinator.crossing.fetch_add(1, Relaxed);
        }
        Ok(_) | Err(Interruption::UnknownOutcome) => {}
        Err(_) => transaction.abort(),
    }
    result
}

/// Runs a request as an ordinary one, which needs no locks and works with any release.
async fn run_on(session: RoutedSession, request: &Request) -> Result<BytesMut, Interruption> {
    match request.watchers.get(&session.shard) {
        Some(id) if *id != session.id => return Err(Interruption::WatchFailed),
        None if request.is_multi() => drop(session.send(&["UNWATCH"])),
        _ => {}
    }

    send_caching(&session, request.caching);
    let call = if request.is_multi() {
        drop(session.send(&["MULTI"]));
        for command in &request.commands {
            drop(session.send(&command.args));
        }
        session.send(&["EXEC"])
    } else {
        session.send(&request.commands[0].args)
    };
    match call.await {
        Err(Failure::Lost(_)) => Err(Interruption::UnknownOutcome),
        reply => Ok(reply?),
    }
}

async fn run_across(
    transaction: &mut Transaction<'_>,
    request: &Request,
) -> Result<BytesMut, Interruption> {
    for (shard, session_id) in &request.watchers {
        transaction.check_watch(*shard, *session_id)?;
    }
    let mut placements = Vec::new();
    for command in &request.commands {
        placements.push(Placement::of(transaction, command));
    }

    let watches_own_keys = !request.watch.keys.is_empty();
    let key_counts = request
        .commands
        .iter()
        .map(|command| command.positions.len());
    let is_large = key_counts.sum::<usize>() >= LARGE_REQUEST_KEYS;
    let locks_first = watches_own_keys
        || is_large
        || transaction.history.stale_attempts > 0
        || request.is_multi() && request.may_read_time();
    if locks_first || placements.iter().any(Placement::takes_steps) {
        lock_all(transaction, request);
    }
    if locks_first {
        transaction.flush().await?;
        transaction.time.fix();
    }
    if watches_own_keys {
        watch::check_own(transaction.caller, &request.watch).await?;
    }

    if let ([Placement::Split(_)], false) = (&placements[..], request.is_multi()) {
        let first_key = request.commands[0].keys().next();
        transaction.counting_shard = first_key.map(|(key, _)| transaction.owner(key));
    }

    let mut answers = Vec::new();
    let mut scripts = 0;
    for (placement, command) in placements.into_iter().zip(&request.commands) {
        if command.denial.is_some() || !undeclared::is_script(command.spec) {
            answers.push(placement.run(transaction, command).await?);
            continue;
        }

        let anchor = anchor_of(transaction, request);
        let reply = script::run(transaction, command, anchor, scripts).await?;
        answers.push(Answer::Known(reply));
        scripts += 1;
    }
    if is_large {
        transaction.flush().await?;
    }
    transaction.commit(request.may_write()).await?;

    let mut out = ReplyBuffer::new(transaction.caller.proto);
    if request.is_multi() {
        out.array(answers.len());
    }
    for answer in answers {
        answer.write(transaction, &mut out);
    }
    Ok(out.take())
}

/// The shard on which a request has first run, if it has. That shard keeps its seed.
fn anchor_of(transaction: &Transaction<'_>, request: &Request) -> u16 {
    let first_key = request.commands.iter().flat_map(Command::keys).next();
    let owner = first_key.map(|(key, _)| transaction.owner(key));
    let watcher = request.watchers.keys().next().copied();
    owner.or(watcher).unwrap_or_else(|| transaction.home())
}

/// Has the first steps, which keep the order of the shards, take the locks of all later ones.
fn lock_all(transaction: &mut Transaction<'_>, request: &Request) {
    for command in &request.commands {
        placement::lock(transaction, command);
    }
    for (_, key) in &request.watch.keys {
        transaction.lock(key, Mode::Shared);
    }
    for (key, mode) in transaction.history.found.clone() {
        transaction.lock(&key, mode);
    }
}

/// Repeats the client's CLIENT CACHING, which applies to the session's next request.
fn send_caching(session: &RoutedSession, caching: Option<bool>) {
    if let Some(is_on) = caching {
        drop(session.send(&["CLIENT", "CACHING", if is_on { "YES" } else { "NO" }]));
    }
}

fn words(args: &[Bytes]) -> Vec<&[u8]> {
    args.iter().map(|arg| &arg[..]).collect()
}
