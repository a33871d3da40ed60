//! Writes all data as an RDB file, for the saves of `pontoon server`.
//!
//! Invariant: the file has every write that this server had acknowledged when the save started,
//! except for asynchronous writes that its group cannot commit.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use pontoon_common::background;
use pontoon_engine::{EngineState, clock, saves};
use pontoon_keyspace::rdb::Dialect;
use pontoon_keyspace::rdb::target::{Loader, Target};

use super::dump::{Dump, Format, Output};
use super::memory;
use super::scratch::Scratch;
use super::throttle::Throttle;
use crate::Server;
use crate::limits::REPLICA_SORT_MAX;

/// How long a member's save waits for the other members. Docker allows a stop only ten seconds.
const GROUP_COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a save that waits for its checkpoint checks the disk.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The auxiliary field in which a save names the server that came before Pontoon, such as
/// `valkey 80`. That server must also be able to load the saves after a restore of this one.
pub const EARLIER_SERVER_FIELD: &str = "pontoon-earlier-server";

/// The auxiliary field in which the save of a member names its group.
pub const GROUP_FIELD: &str = "pontoon-group";

pub(super) fn format_earlier_server(loader: Loader) -> String {
    let family = if loader.is_valkey { "valkey" } else { "redis" };
    format!("{family} {}", loader.version)
}

/// Parses the value of [`EARLIER_SERVER_FIELD`].
pub fn parse_earlier_server(value: &[u8]) -> Option<Loader> {
    let (family, version) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    Some(Loader {
        version: version.parse().ok()?,
        is_valkey: family == "valkey",
    })
}

/// Writes a checkpoint of the store, and blocks until that is done or `is_cancelled` is set. A
/// save in the `background` yields to clients, and fails before it fills the disk. `has_snapshot`
/// is called once no further write can be in the file.
///
/// # Errors
/// Fails if earlier writes cannot be committed, or the checkpoint or `out` fails.
pub fn write_checkpoint(
    server: &Server,
    (loader, fields): (Loader, Vec<(&'static str, String)>),
    out: &mut dyn Write,
    in_background: bool,
    (has_snapshot, is_cancelled): (&dyn Fn(), &AtomicBool),
) -> io::Result<()> {
    wait_for_commit(server)?;
    let source = server.replicas.source()?;
    let scratch = Arc::new(server.replicas.scratch(server)?);
    scratch.check_not_full()?;

    let (done, result) = mpsc::channel();
    let mut core = server.engine.lock();
    if crate::replicaof::restore::order(&core).is_some() {
        return Err(io::Error::other("a restore has not finished"));
    }
    // The store may still write to the directory after this save has given up.
    let kept_scratch = scratch.clone();
    let done = Box::new(move |made| {
        drop(kept_scratch);
        let _ = done.send(made);
    });
    source.checkpoints.begin(&scratch.checkpoint(), done);
    saves::reset_changes(&mut core);
    report_saved_indexes(&core);
    let mut format = Format {
        earlier_server: Some(loader),
        fields,
        target: Dialect::default().into(),
        compress: true,
        now_ms: clock::cluster_ms(&core),
        limits: core.ks.limits,
    };
    drop(core);
    has_snapshot();

    // On a full disk, the store waits until there is room.
    loop {
        match result.recv_timeout(POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => scratch.check_not_full()?,
            made => break made.map_err(io::Error::other)?.map(drop)?,
        }
    }

    if in_background {
        background::lower_priority(background::NICENESS);
    }
    let commands = server.counters.commands.load(Relaxed);
    let mut output = SaveOutput {
        out,
        server,
        scratch: &scratch,
        throttle: in_background.then(|| Throttle::new(Instant::now(), commands)),
        is_cancelled,
    };

    let checkpoint = source.checkpoints.open(&scratch.checkpoint())?;
    let dump = Dump::survey(&*checkpoint, &scratch, REPLICA_SORT_MAX, &mut output)?;
    format.target = Target::oldest(dump.features, loader);
    dump.write(&format, &mut output).map(drop)
}

/// A member without a majority cannot commit, so it saves the committed data, as a standby does.
fn wait_for_commit(server: &Server) -> io::Result<()> {
    if server.view.borrow().members.len() <= 1 {
        let is_committed = saves::wait_for_executed_writes(&server.engine);
        let error = || io::Error::other("the last writes could not be committed");
        return is_committed.then_some(()).ok_or_else(error);
    }

    if !saves::wait_at_most(&server.engine, GROUP_COMMIT_TIMEOUT) {
        tracing::warn!("the group has not committed the last writes, so this save lacks them");
    }
    Ok(())
}

/// Writes the data in memory. This takes long, so `core` should be a child process's copy.
///
/// # Errors
/// Fails if `out` fails.
pub fn write_memory(core: &EngineState, loader: Loader, out: &mut dyn Write) -> io::Result<()> {
    let target = Target::oldest(memory::features_of(core, None), loader);
    memory::write(core, None, (target, Some(loader)), out).map(drop)
}

/// Warns that other servers ignore the search indexes in a save, the first time that there are any.
/// Call it before the fork for [`write_memory`], because a child cannot log.
pub fn report_saved_indexes(core: &EngineState) {
    static IS_REPORTED: AtomicBool = AtomicBool::new(false);
    if memory::has_indexes(core) && !IS_REPORTED.swap(true, Relaxed) {
        tracing::warn!(
            "only Pontoon loads the search indexes in the saved files; if Redis or Valkey starts on \
             them, create the indexes again with FT.CREATE"
        );
    }
}

struct SaveOutput<'a> {
    out: &'a mut dyn Write,
    server: &'a Server,
    scratch: &'a Scratch,
    throttle: Option<Throttle>,
    is_cancelled: &'a AtomicBool,
}

impl Write for SaveOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Output for SaveOutput<'_> {
    fn step(&mut self) -> io::Result<()> {
        if self.is_cancelled.load(Relaxed) {
            return Err(io::Error::other("the server is stopping"));
        }

        if let Some(throttle) = &mut self.throttle
            && throttle.is_turn_over()
        {
            throttle.pause(self.server.counters.commands.load(Relaxed));
            if self.scratch.check_space().is_err() {
                return Err(io::Error::other("the disk is nearly full"));
            }
        }
        Ok(())
    }
}
