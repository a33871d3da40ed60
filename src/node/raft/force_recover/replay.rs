//! Applies log entries to the store of a stopped node, and then replaces its rules (users and
//! settings).
//!
//! The node then starts from the store without replaying the log, so outdated users and settings
//! are never in effect, even briefly. All keys must be loaded into memory here, because the store's
//! digest covers them as well as the users and settings.
//!
//! Invariant: entries go through the same state machine as in a running node.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{self, Poll};

use anyhow::{Context, anyhow};
use futures_util::stream;
use openraft::EntryPayload;
use openraft::storage::RaftStateMachine;

use pontoon_engine::command::Settings;
use pontoon_engine::region::restored::{self, Rejoin};
use pontoon_engine::{Engine, thread_waker, tiering};
use pontoon_keyspace::mutation::entry;
use pontoon_keyspace::rules::{Installed, Replacement};
use pontoon_keyspace::types::Seed;
use pontoon_keyspace::{Effects, region};
use pontoon_store::{Position, Store};
use pontoon_wal as wal;

use super::{Continuation, DataCheck};
use crate::state_machine::{OpenOptions, StateMachine};
use crate::types::{Entry, LogId};

const REPLICAOF: &[u8] = b"replicaof";
const REPLICATION_STOPPED: &str =
    "REPLICAOF was turned off, because the source would overwrite the restored data";

/// Why entries are replayed.
pub(super) enum Purpose<'a> {
    /// The service continues, and keeps its role in a pair of regions.
    Recovery,
    /// The data starts a new cluster, if it passes the check. That is a service of its own, unless
    /// it replaces one that is paired with another region.
    Restore {
        continuation: Continuation<'a>,
        check: DataCheck<'a>,
        pair: Option<&'a Rejoin>,
        stops_replication: bool,
    },
}

/// Applies `entries` to the store of `data_dir`, which is at `position`, installs the users and
/// settings in `rules`, and closes the store. Returns the id of the last applied entry, and the
/// users and settings now in effect. Blocks.
///
/// The caller must purge the log up to that entry. The users and settings change without a log
/// entry, so a node that joins later must get a new snapshot instead of the log.
pub(super) fn replay(
    data_dir: &Path,
    (store, position): (Store, Option<Position>),
    databases: u32,
    entries: impl Iterator<Item = anyhow::Result<Entry>>,
    rules: &Replacement,
    purpose: Purpose<'_>,
) -> anyhow::Result<(wal::Id, Installed)> {
    let store = Arc::new(store);
    let empty = pontoon_keyspace::Keyspace::new(databases, Seed::default());
    let engine = Engine::new(empty, Settings::default());
    tiering::options_mut(&mut engine.lock()).is_replaying = true;
    let options = OpenOptions {
        snapshots: data_dir.join("snapshots"),
        databases,
        load_threads: std::thread::available_parallelism().map_or(1, usize::from),
        witness: false,
    };
    let mut machine = options.open(engine.clone(), store.clone(), position)?;
    machine.drop_snapshots_before(u64::MAX)?;

    let mut continuation = match purpose {
        Purpose::Recovery => None,
        Purpose::Restore { continuation, .. } => Some(continuation),
    };
    let mut added = 0;
    for entry in entries {
        let mut entry = entry?;
        if let Some(continuation) = continuation.take_if(|_| is_shift(&entry)) {
            added = apply_continuation(&mut machine, &engine, continuation)?;
        }
        entry.log_id.index += added;
        apply(&mut machine, entry)?;
    }
    if let Some(continuation) = continuation {
        added = apply_continuation(&mut machine, &engine, continuation)?;
    }

    let applied = machine.applied().context("the node has no data")?;
    let last = wal::Id {
        term: applied.leader_id.term,
        index: applied.index,
    };
    // The store's position is before `last` if the entries end in the middle of a multi-entry
    // batch. That incomplete batch never takes effect.
    let position = store.flush_blocking()?.context("the node has no data")?;

    let mut core = engine.lock();
    let mut effects = Effects::default();
    // The rules are compared with a position in the original log, which lacks the added entries.
    let original = wal::Id {
        index: last.index - added,
        ..last
    };
    let mut installed = rules.install(&mut core.ks, &mut effects, original)?;
    if let Purpose::Restore {
        check,
        pair,
        stops_replication,
        ..
    } = purpose
    {
        if stops_replication && installed.rules.settings.remove(REPLICAOF).is_some() {
            let without = Replacement {
                current: Some(installed.rules.clone()),
                ..Replacement::default()
            };
            let stopped = without.install(&mut core.ks, &mut effects, original)?;
            installed.notes.push(REPLICATION_STOPPED.into());
            installed.notes.extend(stopped.notes);
        }
        installed.notes.extend(match pair {
            Some(known) => restored::rejoin(&mut core.ks, &mut effects, known)?,
            None => region::unpair(&mut core.ks, &mut effects),
        });
        check(&core, &mut installed)?;
    }

    let position = Position {
        term: last.term,
        index: last.index,
        digest: core.ks.digest(),
        ..position
    };
    store.submit(effects.rows, position);
    store.close()?;
    Ok((last, installed))
}

fn apply(machine: &mut StateMachine, entry: Entry) -> anyhow::Result<()> {
    let index = entry.log_id.index;
    let applied = block_on(machine.apply(stream::iter([Ok((entry, None))])));
    applied.map_err(|error| anyhow!("cannot apply log entry {index}: {error}"))
}

fn is_shift(entry: &Entry) -> bool {
    let EntryPayload::Normal(payload) = &entry.payload else {
        return false;
    };
    matches!(entry::decode(&payload.0), Ok(entry::Entry::Shift { .. }))
}

/// Applies the entries that `continuation` returns, and counts them.
fn apply_continuation(
    machine: &mut StateMachine,
    engine: &Engine,
    continuation: Continuation<'_>,
) -> anyhow::Result<u64> {
    let last = machine.applied().context("the node has no data")?;
    let mut count = 0;
    loop {
        let Some(payload) = continuation(&engine.lock())? else {
            return Ok(count);
        };

        count += 1;
        let entry = Entry {
            log_id: LogId::new_term_index(last.leader_id.term, last.index + count),
            payload: EntryPayload::Normal(payload),
        };
        apply(machine, entry)?;
    }
}

/// Runs a future without a runtime. Applying an entry waits only for the store.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let waker = thread_waker();
    loop {
        match future.as_mut().poll(&mut task::Context::from_waker(&waker)) {
            Poll::Ready(done) => return done,
            Poll::Pending => std::thread::park(),
        }
    }
}
