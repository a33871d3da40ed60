//! Commands that write whole values: SET and its older forms, GETSET, MSET, MSETNX and MSETEX.
//!
//! As in Redis, an expiry in the past is stored as given, and the key is deleted at its next
//! lookup.

use pontoon_resp::ReplyBuffer;

use super::super::args::int_between;
use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx, Cursor};
use super::compare::Comparison;
use super::expiry::{Lifetime, Unit};
use super::get::reply_value;

/// On what condition a value is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum When<'a> {
    Always,
    /// NX: the key must be absent.
    Absent,
    /// XX: the key must be present.
    Present,
    /// IFEQ and its relatives.
    Compares(Comparison<'a>),
}

impl When<'_> {
    /// Takes NX or XX if it is next; says whether it was. Either may be repeated.
    fn take_presence(&mut self, cursor: &mut Cursor<'_>) -> Result<bool, CommandError> {
        let when = if cursor.keyword("NX") {
            When::Absent
        } else if cursor.keyword("XX") {
            When::Present
        } else {
            return Ok(false);
        };
        if *self != When::Always && *self != when {
            return Err(CommandError::SYNTAX);
        }
        *self = when;
        Ok(true)
    }
}

/// SET and its forms, with their arguments told apart.
struct Set<'a> {
    /// Named by errors.
    command: &'static str,
    key: &'a [u8],
    value: &'a [u8],
    when: When<'a>,
    lifetime: Lifetime<'a>,
    /// Reply the value that was there.
    get: bool,
}

impl<'a> Set<'a> {
    fn new(command: &'static str, key: &'a [u8], value: &'a [u8]) -> Self {
        Set {
            command,
            key,
            value,
            when: When::Always,
            lifetime: Lifetime::Unsaid,
            get: false,
        }
    }

    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut set = Set::new("set", args[1], args[2]);
        let mut cursor = Cursor::from(args, 3);
        while !cursor.is_empty() {
            if set.when.take_presence(&mut cursor)? || set.lifetime.take_for_set(&mut cursor)? {
                continue;
            }
            if cursor.keyword("GET") {
                set.get = true;
            } else if set.when == When::Always
                && let Some(comparison) = Comparison::take(&mut cursor)?
            {
                set.when = When::Compares(comparison);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(set)
    }

    /// Sets the value where the condition holds; says whether it did. Replies only what GET asks for.
    fn run(&self, ctx: &mut Ctx<'_>, out: &mut ReplyBuffer) -> Result<bool, CommandError> {
        let until = self.lifetime.resolve(ctx.now, self.command)?;
        if self.get {
            reply_value(ctx, self.key, out)?;
        }
        let was = ctx.find_write(self.key).map(|stored| stored.expire_at());
        match self.when {
            When::Absent if was.is_some() => return Ok(false),
            When::Present if was.is_none() => return Ok(false),
            When::Compares(comparison) => {
                let entry = ctx.peek(ctx.db, self.key);
                let value = entry.map(|e| e.value.as_str().ok_or(CommandError::WRONG_TYPE));
                if !comparison.holds(value.transpose()?)? {
                    return Ok(false);
                }
                ctx.propagate_changes();
            }
            _ => {}
        }
        let expire_at = match self.lifetime {
            Lifetime::Keep => was,
            _ => until,
        };
        ctx.set_string(self.key, self.value, expire_at.unwrap_or(0))?;
        ctx.notify(notify::STRING, "set", self.key);
        if until.is_some() {
            ctx.notify(notify::GENERIC, "expire", self.key);
        }
        Ok(true)
    }
}

/// SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX seconds | PX ms | EXAT time | PXAT time | KEEPTTL]
pub fn set(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = Set::parse(args)?;
    let done = set.run(ctx, out)?;
    match (set.get, done) {
        (true, _) => {}
        (false, true) => out.ok(),
        (false, false) => out.null(),
    }
    Ok(())
}

/// SETNX key value
pub fn setnx(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut set = Set::new("setnx", args[1], args[2]);
    set.when = When::Absent;
    let done = set.run(ctx, out)?;
    out.int(i64::from(done));
    Ok(())
}

/// SETEX key seconds value
pub fn setex(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    set_for(ctx, args, "setex", Unit::Ex, out)
}

/// PSETEX key milliseconds value
pub fn psetex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_for(ctx, args, "psetex", Unit::Px, out)
}

fn set_for(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    command: &'static str,
    unit: Unit,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut set = Set::new(command, args[1], args[3]);
    set.lifetime = Lifetime::Until(unit, args[2]);
    set.run(ctx, out)?;
    out.ok();
    Ok(())
}

/// GETSET key value
pub fn getset(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut set = Set::new("getset", args[1], args[2]);
    set.get = true;
    set.run(ctx, out)?;
    Ok(())
}

/// MSET key value [key value ...]
pub fn mset(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let pairs = pairs("mset", args)?;
    set_all(ctx, pairs)?;
    out.ok();
    Ok(())
}

/// MSETNX key value [key value ...]: all of them, or none where one key is present.
pub fn msetnx(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let pairs = pairs("msetnx", args)?;
    for pair in pairs.chunks_exact(2) {
        if ctx.find_write(pair[0]).is_some() {
            out.int(0);
            return Ok(());
        }
    }
    set_all(ctx, pairs)?;
    out.int(1);
    Ok(())
}

/// MSETEX numkeys key value [key value ...] [NX | XX]
/// [EX seconds | PX ms | EXAT time | PXAT time | KEEPTTL]: all of the keys, or none.
pub fn msetex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let count = int_between(args[1], 1, i64::from(i32::MAX))
        .map_err(|_| CommandError::new("ERR invalid numkeys value or out of range"))?;
    let end = 2 + 2 * count as usize;
    let pairs = args.get(2..end).ok_or(CommandError::SYNTAX)?;
    let mut when = When::Always;
    let mut lifetime = Lifetime::Unsaid;
    let mut cursor = Cursor::from(args, end);
    while !cursor.is_empty() {
        if !when.take_presence(&mut cursor)? && !lifetime.take_for_set(&mut cursor)? {
            return Err(CommandError::SYNTAX);
        }
    }
    // An invalid expiry is reported even if the condition fails.
    lifetime.resolve(ctx.now, "msetex")?;
    let fails = |pair: &[&[u8]]| ctx.find_write(pair[0]).is_some() != (when == When::Present);
    if when != When::Always && pairs.chunks_exact(2).any(fails) {
        out.int(0);
        return Ok(());
    }
    ctx.propagate_changes();
    for pair in pairs.chunks_exact(2) {
        let mut set = Set::new("msetex", pair[0], pair[1]);
        set.lifetime = lifetime;
        set.run(ctx, out)?;
    }
    out.int(1);
    Ok(())
}

fn pairs<'a>(command: &str, args: Args<'a>) -> Result<Args<'a>, CommandError> {
    if args.len().is_multiple_of(2) {
        return Err(CommandError::arity(command));
    }
    Ok(&args[1..])
}

fn set_all(ctx: &mut Ctx<'_>, pairs: Args<'_>) -> Result<(), CommandError> {
    for pair in pairs.chunks_exact(2) {
        ctx.find_write(pair[0]);
        ctx.set_string(pair[0], pair[1], 0)?;
        ctx.notify(notify::STRING, "set", pair[0]);
    }
    Ok(())
}
