//! Interrupts the running script at its deadline or when it is killed.
//!
//! Invariant: a script never runs for long without a check of its deadline and the kill flag. Lua's
//! interpreter checks between instructions. Rust library functions whose running time depends on
//! the script's data must call [`spend`].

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
/// Number of bytes or items that native functions process between two checks of the deadline and
/// the kill flag.
const STEPS: usize = 16 * 1024;
/// Passing this amount to [`spend`] forces a deadline check. Use it for work of unknown size.
pub(crate) const FORCE_CHECK: usize = STEPS;
/// Number of Lua instructions between two deadline checks.
const INSTRUCTIONS: u16 = 1000;
/// Number of Lua instructions between deadline checks, once two checks were more than `SLOW_GAP`
/// apart. A single instruction can be slow, for example if it concatenates large strings.
const SLOW_INSTRUCTIONS: u16 = 20;
const SLOW_GAP: Duration = Duration::from_millis(5);

/// Decides when the running script must stop.
pub(crate) struct Watchdog {
    kill: Arc<AtomicBool>,
    /// The running script's deadline, and the error message to raise when it passes. `None` while
    /// no script is running.
    deadline: Cell<Option<(Instant, &'static str)>>,
    /// The error with which the script is being stopped.
    stopping: Cell<Option<&'static str>>,
    checked_at: Cell<Instant>,
    interval: Cell<u16>,
    spent: Cell<usize>,
}

impl Watchdog {
    /// Creates a watchdog that stops the running script soon after `kill` is set.
    pub(crate) fn new(kill: Arc<AtomicBool>) -> Watchdog {
        Watchdog {
            kill,
            deadline: Cell::new(None),
            stopping: Cell::new(None),
            checked_at: Cell::new(Instant::now()),
            interval: Cell::new(INSTRUCTIONS),
            spent: Cell::new(0),
        }
    }

    /// Arms the watchdog for one script, which fails with the message `timeout_error` if it is
    /// still running at `until`.
    pub(crate) fn start(&self, until: Instant, timeout_error: &'static str) {
        self.finish();
        self.deadline.set(Some((until, timeout_error)));
        self.checked_at.set(Instant::now());
    }

    /// Clears the kill flag, which may be left over from a SCRIPT KILL of an earlier script.
    pub(crate) fn clear_kill(&self) {
        self.kill.store(false, Relaxed);
    }

    /// Ends a script's run. If the script was interrupted, returns the error message.
    pub(crate) fn finish(&self) -> Option<&'static str> {
        self.deadline.set(None);
        self.interval.set(INSTRUCTIONS);
        self.stopping.take()
    }

    /// Returns the number of Lua instructions to run between two deadline checks.
    pub(crate) fn interval(&self) -> u16 {
        self.interval.get()
    }

    pub(crate) fn between_instructions(&self) -> Result<()> {
        let now = Instant::now();
        if now.duration_since(self.checked_at.replace(now)) > SLOW_GAP {
            self.interval.set(SLOW_INSTRUCTIONS);
        }
        self.check(now)
    }

    fn check(&self, now: Instant) -> Result<()> {
        let reason = match (self.stopping.get(), self.deadline.get()) {
            (Some(reason), _) => reason,
            (_, Some(_)) if self.kill.load(Relaxed) => KILLED,
            (_, Some((until, timeout_error))) if now >= until => timeout_error,
            _ => return Ok(()),
        };
        self.stopping.set(Some(reason));
        // If the script catches the error, its next instruction raises it again.
        self.interval.set(1);
        Err(error::table(reason))
    }
}

/// Records that a library function has processed `steps` bytes or items, and periodically checks
/// whether the script was killed or has passed its deadline. If so, fails.
#[inline]
pub(crate) fn spend(lua: &Lua, steps: usize) -> Result<()> {
    let watchdog = &lua.context().watchdog;
    watchdog
        .spent
        .set(watchdog.spent.get().saturating_add(steps));
    if watchdog.spent.get() < STEPS {
        return Ok(());
    }
    watchdog.spent.set(0);
    watchdog.check(Instant::now())
}

/// Fails if a library function may not create a string of this length.
#[inline]
pub(crate) fn check_string_len(bytes: usize) -> Result<()> {
    // The string is built outside Lua's heap, so apply Lua's memory limit before building it.
    if bytes > SCRIPT_STRING_MAX || bytes > STEP && bytes > memory::limit(0) {
        return Err(error::out_of_memory());
    }
    Ok(())
}
