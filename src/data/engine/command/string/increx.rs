//! INCREX: increments a counter with optional bounds and an expiry, as used by rate limiters.
//!
//! Invariant: an increment that the bounds reject changes nothing, not even the expiry.

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::Str;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::{self, LongDouble};

use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx, Cursor};
use super::expiry::{ExpiryOption, Unit};
use crate::command::table::{Command, command};

/// The kind of number that a counter holds.
trait Number: Copy + PartialOrd {
    const ZERO: Self;
    /// The name of the keyspace notification that an increment raises.
    const EVENT: &'static str;
    /// Completes the error "... is not ..." for an argument that does not parse.
    const INVALID: &'static str;
    /// The error if SATURATE clamps the counter by an amount that this type cannot represent.
    const UNREPRESENTABLE: CommandError;

    /// Returns the default LBOUND and UBOUND: the type's minimum and maximum.
    fn range() -> (Self, Self);
    fn parse(text: &[u8]) -> Option<Self>;
    fn from_value(value: &Str) -> Result<Self, CommandError>;
    /// Adds `other`, or returns `None` on overflow.
    fn plus(self, other: Self) -> Option<Self>;
    /// Subtracts `other`, or returns `None` on overflow.
    fn minus(self, other: Self) -> Option<Self>;
    fn store(self, ctx: &mut Ctx<'_>, key: &[u8], expire_at: u64) -> Result<(), CommandError>;
    fn reply(self, out: &mut ReplyBuffer);

    /// Parses an argument. `name` identifies it in the error.
    fn parse_argument(text: &[u8], name: &str) -> Result<Self, CommandError> {
        Self::parse(text)
            .ok_or_else(|| CommandError::text(format!("ERR {name} is not {}", Self::INVALID)))
    }
}

impl Number for i64 {
    const ZERO: Self = 0;
    const EVENT: &'static str = "incrby";
    const INVALID: &'static str = "an integer or out of range";
    const UNREPRESENTABLE: CommandError = CommandError::new("ERR applied increment would overflow");

    fn range() -> (Self, Self) {
        (i64::MIN, i64::MAX)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        number::parse_i64(text)
    }

    fn from_value(value: &Str) -> Result<Self, CommandError> {
        value.as_int().ok_or(CommandError::NOT_INTEGER)
    }

    fn plus(self, other: Self) -> Option<Self> {
        self.checked_add(other)
    }

    fn minus(self, other: Self) -> Option<Self> {
        self.checked_sub(other)
    }

    fn store(self, ctx: &mut Ctx<'_>, key: &[u8], expire_at: u64) -> Result<(), CommandError> {
        ctx.set_string(key, &number::format_i64(self), expire_at)
    }

    fn reply(self, out: &mut ReplyBuffer) {
        out.int(self);
    }
}

impl Number for LongDouble {
    const ZERO: Self = LongDouble::ZERO;
    const EVENT: &'static str = "incrbyfloat";
    const INVALID: &'static str = "a valid float";
    const UNREPRESENTABLE: CommandError =
        CommandError::new("ERR applied increment would be Infinity");

    fn range() -> (Self, Self) {
        let largest = LongDouble::largest();
        (LongDouble::ZERO - largest, largest)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        LongDouble::parse(text)
    }

    fn from_value(value: &Str) -> Result<Self, CommandError> {
        let value = LongDouble::parse(&value.as_bytes()).ok_or(CommandError::NOT_FLOAT)?;
        finite(value).ok_or(CommandError::new("ERR value cannot be Infinity"))
    }

    fn plus(self, other: Self) -> Option<Self> {
        finite(self + other)
    }

    fn minus(self, other: Self) -> Option<Self> {
        finite(self - other)
    }

    fn store(self, ctx: &mut Ctx<'_>, key: &[u8], expire_at: u64) -> Result<(), CommandError> {
        ctx.set_string(key, self.to_human().as_bytes(), expire_at)
    }

    fn reply(self, out: &mut ReplyBuffer) {
        out.human_double(self);
    }
}

fn finite(value: LongDouble) -> Option<LongDouble> {
    (!value.is_infinite()).then_some(value)
}

enum Increment {
    Integer(i64),
    Float(LongDouble),
}

/// The options other than the increment. The bounds stay text until the increment's type is known.
struct Options<'a> {
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturate: bool,
    expiry_option: ExpiryOption<'a>,
    /// ENX: a key that already has an expiry keeps it.
    keeps_expiry: bool,
}

/// Reads the options. Unlike SET's, none may be repeated.
fn parse(args: Args<'_>) -> Result<(Increment, Options<'_>), CommandError> {
    let mut increment = None;
    let mut options = Options {
        lower: None,
        upper: None,
        saturate: false,
        expiry_option: ExpiryOption::Unspecified,
        keeps_expiry: false,
    };

    let mut cursor = Cursor::from(args, 2);
    while !cursor.is_empty() {
        let has_no_expiry = options.expiry_option == ExpiryOption::Unspecified;
        let may_keep = !options.keeps_expiry && options.expiry_option != ExpiryOption::Persist;
        if increment.is_none() && cursor.keyword("BYINT") {
            let by = i64::parse_argument(cursor.next()?, "Increment")?;
            increment = Some(Increment::Integer(by));
        } else if increment.is_none() && cursor.keyword("BYFLOAT") {
            let by = finite(LongDouble::parse_argument(cursor.next()?, "Increment")?).ok_or(
                CommandError::new("ERR BYFLOAT increment cannot be Infinity"),
            )?;
            increment = Some(Increment::Float(by));
        } else if options.lower.is_none() && cursor.keyword("LBOUND") {
            options.lower = Some(cursor.next()?);
        } else if options.upper.is_none() && cursor.keyword("UBOUND") {
            options.upper = Some(cursor.next()?);
        } else if !options.saturate && cursor.keyword("SATURATE") {
            options.saturate = true;
        } else if may_keep && cursor.keyword("ENX") {
            options.keeps_expiry = true;
        } else if has_no_expiry && may_keep && cursor.keyword("PERSIST") {
            options.expiry_option = ExpiryOption::Persist;
        } else if has_no_expiry && let Some(unit) = Unit::take(&mut cursor) {
            options.expiry_option = ExpiryOption::Until(unit, cursor.next()?);
        } else {
            return Err(CommandError::SYNTAX);
        }
    }
    Ok((increment.unwrap_or(Increment::Integer(1)), options))
}

pub(super) const INCREX: Command = command! {
    name: "increx",
    summary: "Adds to a numeric value within bounds, and optionally changes its expiry.",
    arguments: "key [BYFLOAT float:double | BYINT integer:integer] [SATURATE] [LBOUND lowerbound] \
        [UBOUND upperbound] [EX seconds | PX milliseconds | EXAT unix-time-seconds \
        | PXAT unix-time-milliseconds | PERSIST] [ENX]",
    arity: -2,
    group: String,
    since: "8.8.0",
    cluster_version: 2,
    flags: WRITE | DENYOOM | FAST,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: increx,
};

/// INCREX key [BYINT n | BYFLOAT n] [SATURATE] [LBOUND n] [UBOUND n]
/// [EX seconds | PX ms | EXAT time | PXAT time | PERSIST] [ENX]
///
/// Replies with the counter's value and the increment that was applied.
pub(super) fn increx(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    match parse(args)? {
        (Increment::Integer(by), options) => add(ctx, args[1], by, &options, out),
        (Increment::Float(by), options) => add(ctx, args[1], by, &options, out),
    }
}

fn add<N: Number>(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    by: N,
    options: &Options<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let bound = |text: Option<&[u8]>, name: &str, default: N| {
        text.map_or(Ok(default), |text| N::parse_argument(text, name))
    };
    let (min, max) = N::range();
    let lower = bound(options.lower, "LBOUND", min)?;
    let upper = bound(options.upper, "UBOUND", max)?;
    if lower > upper {
        return Err(CommandError::new("ERR LBOUND can't be greater than UBOUND"));
    }

    let new_expiry = options.expiry_option.resolve(ctx, "increx")?;
    if options.keeps_expiry && new_expiry.is_none() {
        return Err(CommandError::new("ERR ENX flag requires an expiration"));
    }

    let (old, old_expiry) = match ctx.entry_write(key) {
        None => (N::ZERO, None),
        Some(entry) => {
            let value = entry.value().as_str().ok_or(CommandError::WRONG_TYPE)?;
            (N::from_value(value)?, Some(entry.expire_at))
        }
    };

    let new = match old.plus(by) {
        Some(sum) if lower <= sum && sum <= upper => Some(sum),
        _ if !options.saturate => None,
        Some(sum) => Some(if sum < lower { lower } else { upper }),
        None => Some(if by < N::ZERO { lower } else { upper }),
    };
    let (value, applied) = match new {
        None => (old, N::ZERO),
        Some(new) => {
            let applied = new.minus(old).ok_or(N::UNREPRESENTABLE)?;
            write(ctx, key, new, old_expiry, new_expiry, options)?;
            (new, applied)
        }
    };

    out.array(2);
    value.reply(out);
    applied.reply(out);
    Ok(())
}

/// Stores the counter and its expiry. `old_expiry` is the key's current expiry time (0 for none),
/// or `None` if the key is missing. `new_expiry` is the time that the request gives, if any.
fn write<N: Number>(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    value: N,
    old_expiry: Option<u64>,
    new_expiry: Option<u64>,
    options: &Options<'_>,
) -> Result<(), CommandError> {
    let current = old_expiry.unwrap_or(0);
    let (expire_at, event) = match new_expiry {
        Some(_) if options.keeps_expiry && current != 0 => (current, None),
        Some(at) => (at, Some("expire")),
        None if options.expiry_option == ExpiryOption::Persist && current != 0 => {
            (0, Some("persist"))
        }
        None => (current, None),
    };

    ctx.propagate_changes();
    if event.is_some() && ctx.is_past(expire_at) {
        if old_expiry.is_some() {
            ctx.mutate(Mutation::Del { db: ctx.db, key })?;
            ctx.notify(notify::GENERIC, "del", key);
        }
        return Ok(());
    }

    value.store(ctx, key, expire_at)?;
    ctx.notify(notify::STRING, N::EVENT, key);
    if let Some(event) = event {
        ctx.notify(notify::GENERIC, event, key);
    }
    Ok(())
}
