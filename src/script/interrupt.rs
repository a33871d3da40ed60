//! Interrupts the running script at its deadline or when it is killed.
//!
//! Invariant: no native function runs for long without checking here. Functions whose work depends
//! on the script's data report it with [`spend`], and the interpreter checks between instructions.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use pontoon_common::memory::STEP;

use crate::error::{self, Result};
use crate::limits::SCRIPT_STRING_MAX;
use crate::lua::Lua;
use crate::memory;

const KILLED: &str = "Script killed by user with SCRIPT KILL...";
/// Bytes or items that native functions process between two checks.
const STEPS: usize = 16 * 1024;
/// Spending this much forces a check. For work whose size is unknown.
pub const FORCE_CHECK: usize = STEPS;
/// Instructions between two checks.
const INSTRUCTIONS: u16 = 1000;
/// The same once two checks were `SLOW_GAP` apart. One instruction can join two large strings.
const SLOW_INSTRUCTIONS: u16 = 20;
const SLOW_GAP: Duration = Duration::from_millis(5);

/// Decides when the running script must stop.
pub struct Watch {
    kill: Arc<AtomicBool>,
    /// The deadline, and the error for missing it. `None` between runs.
    deadline: Cell<Option<(Instant, &'static str)>>,
    /// The error with which the script is being stopped.
    stopping: Cell<Option<&'static str>>,
    checked_at: Cell<Instant>,
    interval: Cell<u16>,
    spent: Cell<usize>,
}

impl Watch {
    /// Scripts stop soon after `kill` is raised.
    pub fn new(kill: Arc<AtomicBool>) -> Watch {
        Watch {
            kill,
            deadline: Cell::new(None),
            stopping: Cell::new(None),
            checked_at: Cell::new(Instant::now()),
            interval: Cell::new(INSTRUCTIONS),
            spent: Cell::new(0),
        }
    }

    /// Starts a run, which fails with `late` after `until`.
    pub fn start(&self, until: Instant, late: &'static str) {
        self.finish();
        self.deadline.set(Some((until, late)));
        self.checked_at.set(Instant::now());
    }

    /// Discards a kill that was meant for an earlier run.
    pub fn clear_kill(&self) {
        self.kill.store(false, Relaxed);
    }

    /// Ends a run. Returns the error with which it was stopped, if it was.
    pub fn finish(&self) -> Option<&'static str> {
        self.deadline.set(None);
        self.interval.set(INSTRUCTIONS);
        self.stopping.take()
    }

    /// The number of instructions until the next check.
    pub fn interval(&self) -> u16 {
        self.interval.get()
    }

    pub fn between_instructions(&self) -> Result<()> {
        let now = Instant::now();
        if now.duration_since(self.checked_at.replace(now)) > SLOW_GAP {
            self.interval.set(SLOW_INSTRUCTIONS);
        }
        self.check(now)
    }

    fn check(&self, now: Instant) -> Result<()> {
        let why = match (self.stopping.get(), self.deadline.get()) {
            (Some(why), _) => why,
            (_, Some(_)) if self.kill.load(Relaxed) => KILLED,
            (_, Some((until, late))) if now >= until => late,
            _ => return Ok(()),
        };
        self.stopping.set(Some(why));
        // If the script catches the error, its next instruction raises it again.
        self.interval.set(1);
        Err(error::table(why))
    }
}

/// Reports work on `steps` bytes or items. Fails if the script must stop.
#[inline]
pub fn spend(lua: &Lua, steps: usize) -> Result<()> {
    let watch = &lua.context().watch;
    watch.spent.set(watch.spent.get().saturating_add(steps));
    if watch.spent.get() < STEPS {
        return Ok(());
    }
    watch.spent.set(0);
    watch.check(Instant::now())
}

/// Fails if a library may not make a string of that many bytes.
#[inline]
pub fn may_hold(bytes: usize) -> Result<()> {
    // The string is built outside Lua and then copied into it, where it would not fit either.
    if bytes > SCRIPT_STRING_MAX || bytes > STEP && bytes > memory::limit(0) {
        return Err(error::out_of_memory());
    }
    Ok(())
}
