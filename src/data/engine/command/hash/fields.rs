//! The arguments that the field expiry commands share: `FIELDS numfields field...` and times.
//!
//! Invariant: if a request has several invalid arguments, the error reported is the one that Valkey
//! reports.

use crate::command::args::{int, is};
use crate::command::string::expiry::Unit;
use crate::command::{Args, CommandError, Ctx};

pub(super) const NUMFIELDS: CommandError = CommandError::new(
    "ERR numfields should be greater than 0 and match the provided number of fields",
);

/// Splits arguments at the FIELDS keyword. Returns the options before it, and `numfields field...`
/// after it.
pub(super) fn split(args: Args<'_>) -> Result<(Args<'_>, Args<'_>), CommandError> {
    let candidates = &args[..args.len().saturating_sub(1)];
    let at = candidates.iter().position(|arg| is(arg, "fields"));
    let at = at.ok_or(NUMFIELDS)?;
    Ok((&args[..at], &args[at + 1..]))
}

/// Validates `numfields item...` and returns the items. Fails with `mismatch` unless the count is
/// positive and there are `width` items per field.
pub(super) fn counted(
    list: Args<'_>,
    width: i64,
    mismatch: CommandError,
) -> Result<Args<'_>, CommandError> {
    let count = int(list[0])?;
    let items = &list[1..];
    if count <= 0 || count.checked_mul(width) != Some(items.len() as i64) {
        return Err(mismatch);
    }
    Ok(items)
}

/// Parses an expiry argument into an internal time. Unlike SET, these commands accept 0.
pub(super) fn time(
    unit: Unit,
    arg: &[u8],
    ctx: &Ctx<'_>,
    command: &str,
) -> Result<u64, CommandError> {
    match int(arg)? {
        0 if unit.is_absolute() => Ok(0),
        0 => Ok(ctx.now),
        _ => unit.resolve(arg, ctx, command),
    }
}
