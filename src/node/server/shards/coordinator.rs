//! Runs a plain client's transaction, command or script atomically on several shards.
//!
//! The node of the client's connection is the *coordinator*. It takes the `request`, gives each
//! command a `placement`, and commits all as one `transaction`. A command that needs keys of
//! several shards at once runs by `borrowing` their values, also those that are `undeclared`.
//!
//! Invariants: the coordinator has no state that recovery needs. A request that is refused has
//! changed nothing, and one whose outcome is unknown closes the connection.

mod borrowing;
mod placement;
mod request;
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

use self::borrowing::Found;
use self::placement::Placement;
use self::request::Request;
use self::transaction::Transaction;
use self::undeclared::Strays;
use super::router::{self, Caller, Failure, Procedure, RoutedSession};
use crate::{Session, dispatch};

/// How long a request is tried again after conflicts, and the longest pause between attempts.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const PAUSE_MS_MAX: u64 = 50;

const CONFLICT: CommandError = CommandError::new(
    "TRYAGAIN other transactions have kept the keys locked for 10 seconds; nothing was changed",
);
/// A routed session's reply to an EXEC whose script has strayed. It still watches its keys.
pub(crate) const STRAYED: CommandError =
    CommandError::new("TRYAGAIN the transaction needs keys of other shards");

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
    let started = Instant::now();
    let mut found = Found::new();
    let mut conflicts = 0;

    let error = loop {
        match attempt(caller, request, conflicts, &mut found).await {
            Ok(reply) => return Some(reply),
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
                conflicts += 1;
                tokio::time::sleep(pause(caller.client.id, conflicts)).await;
            }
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

/// Differs among clients, so that those of a deadlock do not meet again.
fn pause(client: u64, conflicts: u64) -> Duration {
    let scattered = xxh3_64_with_seed(&client.to_le_bytes(), conflicts);
    Duration::from_millis(scattered % (5 * conflicts).min(PAUSE_MS_MAX))
}

async fn attempt(
    caller: &Caller,
    request: &Request,
    conflicts: u64,
    found: &mut Found,
) -> Result<BytesMut, Interruption> {
    let map = caller.map();
    if let Some(shard) = request.only_shard(&map) {
        let reply = run_on(caller.session(shard), request).await?;
        if !(request.is_multi() && reply == Caller::error(STRAYED.as_str())) {
            return Ok(reply);
        }
    }
    request.check_can_cross()?;

    let mut transaction = Transaction::new(caller, &map, conflicts, request.caching);
    let result = run_across(&mut transaction, request, found).await;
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
    found: &mut Found,
) -> Result<BytesMut, Interruption> {
    for (shard, session_id) in &request.watchers {
        transaction.check_watch(*shard, *session_id)?;
    }
    let mut placements = Vec::new();
    for command in &request.commands {
        placements.push(Placement::of(transaction, command));
    }

    let watches_own_keys = !request.watch.keys.is_empty();
    if watches_own_keys || placements.iter().any(Placement::takes_steps) {
        lock_all(transaction, request, found);
    }
    if watches_own_keys {
        transaction.flush().await?;
        watch::check_own(transaction.caller, &request.watch).await?;
    }

    let mut answers = Vec::new();
    for (number, placement) in placements.into_iter().enumerate() {
        answers.push(
            placement
                .run(transaction, &request.commands[number], found)
                .await?,
        );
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

/// Has the first steps, which keep the order of the shards, take the locks of all later ones.
fn lock_all(transaction: &mut Transaction<'_>, request: &Request, found: &Found) {
    for command in &request.commands {
        placement::lock(transaction, command);
    }
    for (_, key) in &request.watch.keys {
        transaction.lock(key, Mode::Shared);
    }
    for (key, mode) in found {
        transaction.lock(key, *mode);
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
