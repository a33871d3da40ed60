//! The expiry options of SET and GETEX: EX, PX, EXAT, PXAT, KEEPTTL and PERSIST.
//!
//! Invariant: `resolve` converts every time argument to a positive internal time in milliseconds,
//! which may be in the past.

use super::super::args::int;
use super::super::{CommandError, Ctx, Cursor};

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
    /// Consumes the next argument if it is EX, PX, EXAT or PXAT.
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

    /// Parses an argument in this unit into an internal time. `command` appears in the error.
    pub(crate) fn resolve(
        self,
        arg: &[u8],
        ctx: &Ctx<'_>,
        command: &str,
    ) -> Result<u64, CommandError> {
        let number = int(arg)?;
        let factor = match self {
            Unit::Ex | Unit::ExAt => 1000,
            Unit::Px | Unit::PxAt => 1,
        };
        let offset = ctx.clock_offset();
        let base = if self.is_absolute() {
            0
        } else {
            offset.to_cluster(ctx.now) as i64
        };
        Some(number)
            .filter(|&n| n > 0)
            .and_then(|n| n.checked_mul(factor))
            .and_then(|ms| ms.checked_add(base))
            .map(|at| offset.to_internal(at as u64))
            .ok_or_else(|| CommandError::expire_time(command))
    }
}

/// The expiry option of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryOption<'a> {
    /// No option: SET's value never expires, GETEX changes nothing.
    Unspecified,
    /// KEEPTTL: keep the current expiry.
    Keep,
    /// PERSIST: remove the expiry.
    Persist,
    /// EX, PX, EXAT or PXAT, with its unparsed argument.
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

    /// Consumes the next option if it is `word` or one of EX, PX, EXAT and PXAT, and returns
    /// whether it did. If an option is repeated, the last value wins; two different options are a
    /// syntax error.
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

    /// The expiry time as an internal time, if the option gives one.
    pub(crate) fn resolve(self, ctx: &Ctx<'_>, command: &str) -> Result<Option<u64>, CommandError> {
        match self {
            ExpiryOption::Until(unit, arg) => unit.resolve(arg, ctx, command).map(Some),
            _ => Ok(None),
        }
    }
}
