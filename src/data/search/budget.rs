//! The time and temporary memory that one query may use.
//!
//! Invariant: every loop whose length depends on the data spends from a budget, so a query that
//! exceeds its limits fails soon afterwards and returns nothing.

use std::cell::Cell;

use pontoon_module::{Error, ScratchCheck};

use crate::host::Timer;
use crate::limits::{self, SCRATCH_MAX};

const STEPS_PER_CLOCK_READ: usize = 512;
const BYTES_PER_STEP: usize = 32;
/// The host is asked for memory in pieces of at least this size.
const GRANT_LEN: usize = 1 << 20;

pub(crate) struct Budget {
    timer: Option<Timer>,
    scratch_check: ScratchCheck,
    steps: Cell<usize>,
    reserved: Cell<usize>,
    granted: Cell<usize>,
}

impl Budget {
    pub(crate) fn new(timer: Option<Timer>, scratch_check: ScratchCheck) -> Budget {
        Budget {
            timer,
            scratch_check,
            steps: Cell::new(0),
            reserved: Cell::new(0),
            granted: Cell::new(GRANT_LEN),
        }
    }

    /// A budget for work that must have the same outcome on every node.
    pub(crate) fn untimed() -> Budget {
        Budget::new(None, |_| Ok(()))
    }

    /// Accounts for work. A step takes about as long as one lookup in an index.
    #[inline]
    pub(crate) fn spend(&self, steps: usize) -> Result<(), Error> {
        let steps = self.steps.get() + steps;
        if steps < STEPS_PER_CLOCK_READ {
            self.steps.set(steps);
            return Ok(());
        }

        self.steps.set(0);
        self.check_time()
    }

    pub(crate) fn check_time(&self) -> Result<(), Error> {
        self.timer.as_ref().map_or(Ok(()), |timer| timer())
    }

    /// Accounts for reading or copying bytes.
    pub(crate) fn spend_bytes(&self, bytes: usize) -> Result<(), Error> {
        self.spend(1 + bytes / BYTES_PER_STEP)
    }

    /// Accounts for memory that the query keeps, and for the work of filling it.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), Error> {
        let reserved = self.reserved.get() + bytes;
        limits::check(
            reserved,
            SCRATCH_MAX,
            "bytes of temporary memory for one query",
        )?;
        if reserved > self.granted.get() {
            (self.scratch_check)(bytes + GRANT_LEN)?;
            self.granted.set(reserved + GRANT_LEN);
        }

        self.reserved.set(reserved);
        self.spend_bytes(bytes)
    }

    /// Runs `work`, and then releases the memory that it reserved.
    pub(crate) fn scoped<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let reserved = self.reserved.get();
        let result = work();
        self.reserved.set(reserved);
        result
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.reserved.set(self.reserved.get().saturating_sub(bytes));
    }
}
