//! An injectable clock. Code that needs the time receives a [`Clock`], which tests advance
//! manually.
//!
//! *Boot time* never goes back and includes time spent suspended; use it for leases and durations.
//! *Wall time* is what users see. It can jump, so nothing is ordered by it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// The time source of a [`Clock`].
pub trait Source: Send + Sync + 'static {
    /// Microseconds since the machine started, suspension included. Never goes back.
    fn boottime_us(&self) -> u64;
    /// Microseconds since 1970-01-01 UTC.
    fn wall_us(&self) -> u64;
}

/// A handle to a source of time. Cheap to clone.
#[derive(Clone)]
pub struct Clock(Arc<dyn Source>);

impl Clock {
    /// Returns a clock that reads the operating system's boot time and wall time.
    pub fn system() -> Self {
        Self(Arc::new(System))
    }

    /// A clock that reads from `source`.
    pub fn new(source: Arc<dyn Source>) -> Self {
        Self(source)
    }

    /// See [`Source::boottime_us`].
    pub fn boottime_us(&self) -> u64 {
        self.0.boottime_us()
    }

    /// See [`Source::wall_us`].
    pub fn wall_us(&self) -> u64 {
        self.0.wall_us()
    }

    /// Whole milliseconds of [`Clock::boottime_us`].
    pub fn boottime_ms(&self) -> u64 {
        self.boottime_us() / 1000
    }

    /// Whole milliseconds of [`Clock::wall_us`].
    pub fn wall_ms(&self) -> u64 {
        self.wall_us() / 1000
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Clock(boot {} ms, wall {} ms)",
            self.boottime_ms(),
            self.wall_ms()
        )
    }
}

/// The system's wall time in Unix milliseconds, for code that the simulation does not run.
pub fn now_ms() -> u64 {
    System.wall_us() / 1000
}

/// CLOCK_BOOTTIME and the system's real-time clock.
struct System;

impl Source for System {
    fn boottime_us(&self) -> u64 {
        let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        t.tv_sec as u64 * 1_000_000 + t.tv_nsec as u64 / 1000
    }

    fn wall_us(&self) -> u64 {
        // A time before 1970 means that the system clock was never set, so report it as 0.
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |d| d.as_micros() as u64)
    }
}

/// A clock that tests advance explicitly.
#[derive(Debug, Default)]
pub struct Manual {
    boot: AtomicU64,
    wall: AtomicU64,
}

impl Manual {
    pub fn new(boottime_ms: u64, wall_ms: u64) -> Arc<Self> {
        Arc::new(Self {
            boot: boottime_ms.into(),
            wall: wall_ms.into(),
        })
    }

    /// Advances both the boot time and the wall time by `ms` milliseconds.
    pub fn advance(&self, ms: u64) {
        self.boot.fetch_add(ms, Ordering::SeqCst);
        self.wall.fetch_add(ms, Ordering::SeqCst);
    }
}

impl Source for Manual {
    fn boottime_us(&self) -> u64 {
        self.boot.load(Ordering::SeqCst) * 1000
    }

    fn wall_us(&self) -> u64 {
        self.wall.load(Ordering::SeqCst) * 1000
    }
}

/// Returns the kernel's boot ID (see random(4)), which changes at every reboot. Two readings of the
/// boot time are comparable only if they have the same boot ID.
pub fn boot() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_moves_forward() {
        let clock = Clock::system();
        let boot = clock.boottime_ms();
        let wall = clock.wall_ms();
        std::thread::sleep(std::time::Duration::from_millis(3));
        assert!(clock.boottime_ms() > boot);
        assert!(wall > 1_600_000_000_000, "the machine's clock is set");
    }

    #[test]
    fn a_manual_clock_can_be_advanced() {
        let source = Manual::new(10, 100);
        let clock = Clock::new(source.clone());
        source.advance(5);
        assert_eq!((clock.boottime_ms(), clock.wall_ms()), (15, 105));
    }
}
