//! REPLICAOF: the service acts as a replica of a Redis server.
//!
//! The source is a service setting, so it survives failovers and restarts. The primary connects to
//! it (`follower`), copies its data (`full_sync`), and applies each later change through the engine
//! like a client's command. The replication state is kept in a system table ([`Table::Source`]).
//!
//! Invariants: a change and the offset after it are in the same batch, so each change is applied
//! exactly once, whichever node is the primary. While the service replicates, only the source
//! changes its data: client writes are refused, and keys are neither expired nor evicted locally. A
//! partial copy is never visible.

mod follower;
mod full_sync;
mod guard;
pub mod lease;
mod rewrite;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::thread::Thread;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use pontoon_engine::EngineState;
use pontoon_engine::command::table::{Flags, Spec};
use pontoon_engine::command::{CommandError, Ctx};
use pontoon_keyspace::Keys;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;

use super::Server;
use crate::limits::FOLLOWER_THREADS_MAX;
use follower::Follower;
use guard::Hold;
pub use rewrite::{dropped, has_no_effect, rewrite};

/// The setting that says whom the service follows: host and port.
pub const SETTING: &str = "replicaof";
/// In the source's table: the place in its history that the data are at.
const PLACE: &[u8] = b"place";
/// Likewise, while the data are a part of its copy.
const COPYING: &[u8] = b"copying";
/// Likewise, the changes that could not be applied since the last full copy: see [`Unapplied`].
const UNAPPLIED: &[u8] = b"unapplied";

const MASTER_DOWN: CommandError = CommandError::new(
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
);

/// Whom the service follows.
#[derive(Debug, Clone, Default)]
pub struct Upstream {
    /// Host and port; `None`: nobody.
    pub source: Option<(String, u16)>,
    /// Counts what was asked for: what an earlier one still does is of no account.
    round: u64,
}

/// How far the connection to the source is, in Redis's words.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum State {
    #[default]
    Connect,
    Connecting,
    Handshake,
    Sync,
    Connected,
}

impl State {
    /// As ROLE says it.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The connection to the source, for those who ask.
#[derive(Debug, Clone, Default)]
pub struct Link {
    pub state: State,
    /// When the source was heard last.
    pub heard: Option<Instant>,
    /// Since when it is not connected any more.
    pub down: Option<Instant>,
    /// Bytes of its copy, 0 where that is not known, and how many of them came.
    pub copy: (u64, u64),
    /// Bytes of its history that are applied.
    pub offset: Option<u64>,
    /// The replication id that the offset belongs to.
    pub replication_id: String,
    /// Why the last attempt ended.
    pub error: String,
    /// Which thread it is of.
    thread: u64,
}

/// What a node knows of the Redis that the service follows.
#[derive(Default)]
pub struct Follow {
    aim: watch::Sender<Upstream>,
    link: Mutex<Link>,
    /// Threads that were begun.
    threads: AtomicU64,
    /// Changes of the source that could not be made here.
    pub refused: AtomicU64,
    /// The client that last renewed an import's lease at this node.
    importer: watch::Sender<Option<u64>>,
}

/// The source's changes that could not be applied since the last full copy. The record is
/// replicated, and neither a failover nor CONFIG RESETSTAT clears it.
#[derive(Default)]
pub(crate) struct Unapplied {
    pub count: u64,
    /// The most recent one, with the reason.
    pub last: String,
}

impl Unapplied {
    pub fn read(core: &EngineState) -> Unapplied {
        let parse = |row: &[u8]| {
            let (count, last) = std::str::from_utf8(row).ok()?.split_once(' ')?;
            let count = count.parse().ok()?;
            let last = last.into();
            Some(Unapplied { count, last })
        };
        let row = core.ks.system.get(Table::Source, UNAPPLIED);
        row.and_then(|row| parse(row)).unwrap_or_default()
    }
}

impl Follow {
    /// Takes the setting: `host port`, or nothing. To be called under the engine's lock.
    pub fn set(&self, text: &str) {
        let source = text.rsplit_once(' ');
        let source = source.and_then(|(host, port)| Some((host.to_string(), port.parse().ok()?)));
        self.aim.send_modify(|aim| {
            *self.link.lock() = Link::default();
            aim.source = source;
            aim.round += 1;
        });
    }

    /// Whom the service follows.
    pub fn source(&self) -> Option<(String, u16)> {
        self.aim.borrow().source.clone()
    }

    /// The connection as it is now.
    pub fn link(&self) -> Link {
        self.link.lock().clone()
    }

    /// Whether nothing else was asked for since.
    fn aims_at(&self, aim: &Upstream) -> bool {
        self.aim.borrow().round == aim.round
    }

    /// A thread begins, or none is to go on: what an earlier one notes is of no account.
    fn begin(&self) -> u64 {
        let thread = 1 + self.threads.fetch_add(1, Relaxed);
        *self.link.lock() = Link {
            thread,
            ..Link::default()
        };
        thread
    }

    /// Notes something of a thread's connection, unless another thread has begun, or nothing of it is asked any more.
    fn note(&self, thread: u64, change: impl FnOnce(&mut Link)) {
        let mut link = self.link.lock();
        if link.thread == thread {
            change(&mut link);
        }
    }
}

/// Why a command is refused since the service follows another Redis. `lacks`: flags that it does not have, or, of EXEC, one
/// of the commands that it will run.
pub fn refusal(
    server: &Server,
    core: &EngineState,
    spec: &Spec,
    flags: Flags,
    lacks: Flags,
) -> Option<CommandError> {
    if !core.settings.follows {
        return None;
    }
    if flags.intersects(Flags::WRITE) {
        return Some(CommandError::READONLY);
    }
    if lacks.intersects(Flags::STALE) && stale(server, core) {
        return Some(MASTER_DOWN);
    }
    // Whoever asked for the copy can also end it.
    let ends = matches!(spec.full_name, "replicaof" | "slaveof");
    (lacks.intersects(Flags::LOADING) && !ends && copying(core)).then_some(CommandError::LOADING)
}

/// Whether the data may be old, and replica-serve-stale-data says that nobody is to see them then. A standby's source is
/// its primary.
pub fn stale(server: &Server, core: &EngineState) -> bool {
    let shown = &core.settings.shown;
    core.settings.follows
        && shown
            .get("replica-serve-stale-data")
            .is_some_and(|v| v == "no")
        && core.leading_role()
        && server.follow.link.lock().state != State::Connected
}

/// Why a script may not run; `marks`: what it declares of itself.
pub fn script_refusal(
    server: &Server,
    core: &EngineState,
    marks: Option<pontoon_script::ScriptFlags>,
) -> Option<CommandError> {
    if !core.settings.follows {
        return None;
    }
    let stale = stale(server, core);
    match marks {
        None => stale.then_some(MASTER_DOWN),
        Some(marks) if stale && !marks.allow_stale() => Some(CommandError::new(
            "MASTERDOWN Link with MASTER is down, replica-serve-stale-data is set to 'no' and 'allow-stale' flag is not set on the script.",
        )),
        Some(marks) => (!marks.no_writes()).then_some(CommandError::new(
            "READONLY Can not run script with write flag on readonly replica",
        )),
    }
}

/// Whether the data are a part of the source's copy.
fn copying(core: &EngineState) -> bool {
    core.ks.system.get(Table::Source, COPYING).is_some()
}

/// Removes all that a source has given: its databases and functions.
fn empty(ctx: &mut Ctx<'_>) -> Result<(), CommandError> {
    for db in 0..ctx.ks.databases() {
        if ctx.ks.db_size(db).keys > 0 {
            ctx.apply(Mutation::FlushDb { db })?;
        }
    }
    let libraries = ctx.ks.system.iter(Table::Libraries);
    let libraries: Vec<Vec<u8>> = libraries.map(|(name, _)| name.to_vec()).collect();
    for name in &libraries {
        let table = Table::Libraries as u8;
        ctx.apply(Mutation::SystemDel { table, name })?;
    }
    remove_row(ctx, UNAPPLIED)?;
    forget(ctx)
}

/// Forgets where in the source's history the data are: they are the service's own from now on.
fn forget(ctx: &mut Ctx<'_>) -> Result<(), CommandError> {
    remove_row(ctx, PLACE)?;
    remove_row(ctx, COPYING)
}

fn remove_row(ctx: &mut Ctx<'_>, name: &[u8]) -> Result<(), CommandError> {
    if ctx.ks.system.get(Table::Source, name).is_none() {
        return Ok(());
    }
    let table = Table::Source as u8;
    ctx.apply(Mutation::SystemDel { table, name })
}

/// The service follows nobody any more: its data stay, unless they are a part of a copy.
///
/// # Errors
/// Never, where this node leads.
pub fn end(core: &mut EngineState) -> Result<(), CommandError> {
    let part = copying(core);
    let mut ctx = core.ctx(0);
    if part {
        empty(&mut ctx)
    } else {
        forget(&mut ctx)
    }
}

/// A thread that follows; it ends when this is dropped.
struct Running {
    halt: Arc<AtomicBool>,
    thread: Thread,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.halt.store(true, Relaxed);
        self.thread.unpark();
    }
}

/// Has the source followed whenever this node leads. `folder`: where its copy may lie until it is whole.
pub async fn run(server: Weak<Server>, folder: PathBuf) {
    tokio::spawn(lease::release_on_disconnect(server.clone()));
    let Some((mut aims, mut leads)) = server
        .upgrade()
        .map(|s| (s.follow.aim.subscribe(), s.engine.follow_role()))
    else {
        return;
    };
    // One that was halted may still wait for a name to be resolved or a host to answer.
    let slots = Arc::new(Semaphore::new(FOLLOWER_THREADS_MAX));
    loop {
        let aim = aims.borrow_and_update().clone();
        let leading = *leads.borrow_and_update();
        let mut running = None;
        if leading && aim.source.is_some() {
            let Ok(slot) = slots.clone().acquire_owned().await else {
                return;
            };
            let Some(server) = server.upgrade() else {
                return;
            };
            let halt = Arc::<AtomicBool>::default();
            let hold = Hold::new(server, aim, halt.clone());
            let follower = Follower::new(hold, folder.clone());
            let started = std::thread::Builder::new()
                .name("follower".into())
                .stack_size(pontoon_common::limits::THREAD_STACK_LEN)
                .spawn(move || {
                    follower.run();
                    drop(slot);
                });
            match started {
                Ok(started) => {
                    let thread = started.thread().clone();
                    running = Some(Running { halt, thread });
                }
                Err(e) => tracing::error!(error = %e, "cannot start the replication thread"),
            }
        }
        let changed = tokio::select! {
            changed = aims.changed() => changed,
            changed = leads.changed() => changed,
        };
        drop(running);
        let Some(server) = server.upgrade() else {
            return;
        };
        server.follow.begin();
        if changed.is_err() {
            return;
        }
    }
}
