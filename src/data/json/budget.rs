//! Counts the time and memory that a command uses, and stops it at the limits.

use pontoon_module::{Error, ScratchCheck};

use crate::limits::{REPLY_LEN_MAX, STEPS_MAX};

/// The number of bytes that can be hashed or compared in about one step.
pub(crate) const BYTES_PER_STEP: usize = 16;

/// Buffers below this size are not worth asking the host about.
const UNCHECKED_LEN_MAX: usize = 1 << 20;

/// The check for callers that have no host.
pub(crate) const UNCHECKED: ScratchCheck = |_| Ok(());

/// The evaluation steps that a command has left.
pub(crate) struct Budget {
    steps: usize,
    pub(crate) check: ScratchCheck,
}

impl Budget {
    pub(crate) fn new(check: ScratchCheck) -> Budget {
        Budget {
            steps: STEPS_MAX,
            check,
        }
    }

    #[inline]
    pub(crate) fn spend(&mut self, steps: usize) -> Result<(), Error> {
        self.steps = self.steps.checked_sub(steps).ok_or_else(too_many_steps)?;
        Ok(())
    }
}

#[cold]
fn too_many_steps() -> Error {
    Error::text(format!(
        "ERR the command needs more than {STEPS_MAX} evaluation steps; use a more specific path"
    ))
}

/// Asks for memory if one more item would double a vector of these items.
#[inline]
pub(crate) fn check_growth<T>(items: &[T], check: ScratchCheck) -> Result<(), Error> {
    if size_of_val(items) >= UNCHECKED_LEN_MAX && items.len().is_power_of_two() {
        check(2 * size_of_val(items))?;
    }
    Ok(())
}

/// Follows the size of a growing buffer, and asks the host for memory whenever it has doubled.
pub(crate) struct Meter {
    len: usize,
    granted: usize,
    limit: usize,
    refusal: fn() -> Error,
    check: ScratchCheck,
}

impl Meter {
    pub(crate) fn new(limit: usize, refusal: fn() -> Error, check: ScratchCheck) -> Meter {
        Meter {
            len: 0,
            granted: UNCHECKED_LEN_MAX.min(limit),
            limit,
            refusal,
            check,
        }
    }

    pub(crate) fn for_reply(check: ScratchCheck) -> Meter {
        Meter::new(REPLY_LEN_MAX, reply_too_large, check)
    }

    #[inline]
    pub(crate) fn add(&mut self, len: usize) -> Result<(), Error> {
        self.check_len(self.len + len)
    }

    #[inline]
    pub(crate) fn check_len(&mut self, len: usize) -> Result<(), Error> {
        self.len = len;
        if len <= self.granted {
            Ok(())
        } else {
            self.grow()
        }
    }

    #[cold]
    fn grow(&mut self) -> Result<(), Error> {
        if self.len > self.limit {
            return Err((self.refusal)());
        }
        self.granted = self.limit.min(2 * self.len);
        (self.check)(self.granted)
    }
}

pub(crate) fn reply_too_large() -> Error {
    Error::text(format!(
        "ERR the reply would exceed {} MiB; request fewer values or less indentation",
        REPLY_LEN_MAX >> 20
    ))
}
