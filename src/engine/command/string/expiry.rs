//! The expiry options of SET and GETEX: EX, PX, EXAT, PXAT, KEEPTTL and PERSIST.
//!
//! Invariant: the result is a positive Unix time in milliseconds. It may be in the past.

use super::super::args::int;
use super::super::{CommandError, Cursor};

/// The unit of an expiry argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Seconds from now.
    Ex,
    /// Milliseconds from now.
    Px,
    /// Seconds since 1970.
    ExAt,
    /// Milliseconds since 1970.
    PxAt,
}

impl Unit {
    /// Takes the next argument if it names a unit.
    pub(crate) fn take(cursor: &mut Cursor<'_>) -> Option<Unit> {
        let units = [
            ("EX", Unit::Ex),
            ("PX", Unit::Px),
            ("EXAT", Unit::ExAt),
            ("PXAT", Unit::PxAt),
        ];
        units
            .into_iter()
            .find_map(|(word, unit)| cursor.keyword(word).then_some(unit))
    }

    /// Whether the number is a point in time rather than a duration.
    pub(crate) fn is_absolute(self) -> bool {
        matches!(self, Unit::ExAt | Unit::PxAt)
    }

    /// Parses an argument in this unit into Unix milliseconds. `command` appears in the error.
    pub(crate) fn resolve(self, arg: &[u8], now: u64, command: &str) -> Result<u64, CommandError> {
        let number = int(arg)?;
        let factor = match self {
            Unit::Ex | Unit::ExAt => 1000,
            Unit::Px | Unit::PxAt => 1,
        };
        let base = if self.is_absolute() { 0 } else { now as i64 };
        Some(number)
            .filter(|&n| n > 0)
            .and_then(|n| n.checked_mul(factor))
            .and_then(|ms| ms.checked_add(base))
            .map(|at| at as u64)
            .ok_or_else(|| CommandError::expire_time(command))
    }
}

/// The expiry option of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryOption<'a> {
    /// No option: SET's value never expires, GETEX changes nothing.
    Unspecified,
    /// KEEPTTL.
    Keep,
    /// PERSIST.
    Persist,
    /// A unit and its unparsed argument.
    Until(Unit, &'a [u8]),
}

impl<'a> ExpiryOption<'a> {
    /// Consumes the next option if it is one of SET's expiry options. Returns whether it was.
    pub(crate) fn take_for_set(&mut self, cursor: &mut Cursor<'a>) -> Result<bool, CommandError> {
        self.take(cursor, "KEEPTTL", ExpiryOption::Keep)
    }

    /// Like [`Self::take_for_set`], for the options of GETEX.
    pub(crate) fn take_for_get(&mut self, cursor: &mut Cursor<'a>) -> Result<bool, CommandError> {
        self.take(cursor, "PERSIST", ExpiryOption::Persist)
    }

    /// The same option may be repeated, the last one counts; two different ones are a syntax error.
    fn take(
        &mut self,
        cursor: &mut Cursor<'a>,
        word: &str,
        meaning: ExpiryOption<'a>,
    ) -> Result<bool, CommandError> {
        let parsed = if cursor.keyword(word) {
            meaning
        } else if let Some(unit) = Unit::take(cursor) {
            ExpiryOption::Until(unit, cursor.next()?)
        } else {
            return Ok(false);
        };

        let is_compatible = match (*self, parsed) {
            (ExpiryOption::Unspecified, _) => true,
            (ExpiryOption::Until(previous, _), ExpiryOption::Until(unit, _)) => previous == unit,
            (previous, parsed) => previous == parsed,
        };
        if !is_compatible {
            return Err(CommandError::SYNTAX);
        }
        *self = parsed;
        Ok(true)
    }

    /// The expiry time in Unix milliseconds, if the option gives one.
    pub(crate) fn resolve(self, now: u64, command: &str) -> Result<Option<u64>, CommandError> {
        match self {
            ExpiryOption::Until(unit, arg) => unit.resolve(arg, now, command).map(Some),
            _ => Ok(None),
        }
    }
}
