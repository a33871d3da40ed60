//! Guards the replication thread's access to the engine.
//!
//! Invariant: the thread gets the engine only while this node is still the primary in the same era,
//! and the source is the same, as when the attempt started. Both change only under the engine lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};

use pontoon_common::memory;
use pontoon_engine::command::CommandError;
use pontoon_engine::command::table::Flags;
use pontoon_engine::{self as engine, EngineState, Guard, Outcome};

use super::{Link, Upstream};
use crate::limits::FOLLOW_EXCESS_PERCENT;
use crate::{Server, dispatch};

/// How long a read of the source, or between two looks at something else, may take.
pub const TICK: Duration = Duration::from_millis(100);
/// How long the source's data waits for memory. Beyond: replication fails, and is retried.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

pub const NO_MEMORY: &str = "not enough free memory for the source's data; use a larger plan";

/// A thread's hold on the service.
#[derive(Clone)]
pub struct Hold {
    pub server: Arc<Server>,
    pub aim: Upstream,
    /// Raised when the thread is to end.
    pub halt: Arc<AtomicBool>,
    /// Its number.
    thread: u64,
    /// In which this node leads.
    era: u64,
}

impl Hold {
    pub fn new(server: Arc<Server>, aim: Upstream, halt: Arc<AtomicBool>) -> Hold {
        Hold {
            thread: server.follow.begin(),
            server,
            aim,
            halt,
            era: 0,
        }
    }

    pub fn halted(&self) -> bool {
        self.halt.load(Relaxed)
    }

    /// An attempt begins.
    pub fn begin(&mut self) {
        self.era = self.server.engine.lock().era();
    }

    /// Notes something of the connection, for those who ask.
    pub fn note(&self, change: impl FnOnce(&mut Link)) {
        self.server.follow.note(self.thread, change);
    }

    /// The engine, once nothing holds clients' writes back: the source's are held back as they are.
    ///
    /// # Errors
    /// When this node leads no more, or the service follows somebody else.
    pub fn engine(&self) -> anyhow::Result<Guard<'_>> {
        loop {
            ensure!(!self.halted(), "halted");
            let engine = &self.server.engine;
            let mut core = engine.lock();
            ensure!(
                core.leading_role()
                    && core.era() == self.era
                    && self.server.follow.aims_at(&self.aim),
                "this node is no longer the primary, or the source has changed"
            );
            core.tick();
            let asleep = self.server.live.asleep();
            let held = asleep.or_else(|| dispatch::held_back(&core, Flags::WRITE));
            if held.is_none() && !engine.pause.active() {
                return Ok(core);
            }
            drop(core);
            thread::park_timeout(TICK);
        }
    }

    /// Makes sure that the service has room for more.
    ///
    /// # Errors
    /// Which it lacks.
    pub fn room(&self, core: &EngineState) -> anyhow::Result<()> {
        let max = core.settings.maxmemory;
        let most = max.saturating_add(max / 100 * FOLLOW_EXCESS_PERCENT);
        ensure!(
            max == 0 || core.memory() <= most,
            "the source's data uses {} bytes here, far more than maxmemory ({max}); raise maxmemory",
            core.memory()
        );
        self.disk()
    }

    /// Waits until `bytes` of memory are free. The engine must not be locked.
    ///
    /// # Errors
    /// After [`MEMORY_TIMEOUT`].
    pub fn wait_for_memory(&self, bytes: usize) -> anyhow::Result<()> {
        let since = std::time::Instant::now();
        while !memory::fits(bytes) {
            ensure!(!self.halted(), "halted");
            ensure!(since.elapsed() < MEMORY_TIMEOUT, NO_MEMORY);
            thread::park_timeout(TICK);
        }
        Ok(())
    }

    /// Makes sure that the disk has room for more.
    ///
    /// # Errors
    /// When it has not.
    pub fn disk(&self) -> anyhow::Result<()> {
        let grows = Flags::WRITE.union(Flags::DENYOOM);
        let none = dispatch::no_room(self.server.disk.for_commands(), grows);
        none.map_or(Ok(()), |fail| Err(failed(fail)))
    }

    /// Waits until a batch is committed.
    ///
    /// # Errors
    /// When this node leads no more before that is known.
    pub fn committed(&self, batch: u64) -> anyhow::Result<()> {
        let engine = &self.server.engine;
        let waker = engine::unparks();
        loop {
            match engine.outcome(self.era, batch) {
                Outcome::Committed => return Ok(()),
                Outcome::Unknown => bail!("this node is no longer the primary"),
                Outcome::Pending => {}
            }
            ensure!(!self.halted(), "halted");
            engine.lock().wait(batch, &waker);
            if engine.outcome(self.era, batch) == Outcome::Pending {
                thread::park_timeout(TICK);
            }
        }
    }
}

pub fn failed(fail: CommandError) -> anyhow::Error {
    anyhow!(fail.as_str().to_string())
}
