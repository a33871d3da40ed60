//! Commands that write whole values: SET and its older forms, GETSET, MSET, MSETNX and MSETEX.
//!
//! As in Redis, an expiry in the past is stored as given, and the key is deleted at its next
//! lookup.

use pontoon_keyspace::hints::{GROUP_LEN, Hints};
use pontoon_resp::ReplyBuffer;

use super::super::args::{int_between, is};
use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx, Cursor};
use super::compare::Comparison;
use super::expiry::{ExpiryOption, Unit};
use super::get::reply_value;
use crate::command::table::{Command, Key, Keys, command, key};

/// The condition under which SET writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition<'a> {
    Always,
    /// NX: the key must be absent.
    Absent,
    /// XX: the key must be present.
    Present,
    /// IFEQ, IFNE, IFDEQ or IFDNE.
    Compares(Comparison<'a>),
}

impl Condition<'_> {
    /// Consumes NX or XX if it is next, and returns whether it was. Either may be repeated.
    fn take_presence(&mut self, cursor: &mut Cursor<'_>) -> Result<bool, CommandError> {
        let condition = if cursor.keyword("NX") {
            Condition::Absent
        } else if cursor.keyword("XX") {
            Condition::Present
        } else {
            return Ok(false);
        };

        if *self != Condition::Always && *self != condition {
            return Err(CommandError::SYNTAX);
        }
        *self = condition;
        Ok(true)
    }
}

/// The parsed arguments of SET or one of its variants.
struct SetRequest<'a> {
    /// The command's name, for error messages.
    command: &'static str,
    key: &'a [u8],
    value: &'a [u8],
    condition: Condition<'a>,
    expiry_option: ExpiryOption<'a>,
    /// GET: reply with the previous value.
    get: bool,
}

impl<'a> SetRequest<'a> {
    fn new(command: &'static str, key: &'a [u8], value: &'a [u8]) -> Self {
        SetRequest {
            command,
            key,
            value,
            condition: Condition::Always,
            expiry_option: ExpiryOption::Unspecified,
            get: false,
        }
    }

    #[inline(always)]
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut set = SetRequest::new("set", args[1], args[2]);
        let mut cursor = Cursor::from(args, 3);
        while !cursor.is_empty() {
            if set.condition.take_presence(&mut cursor)?
                || set.expiry_option.take_for_set(&mut cursor)?
            {
                continue;
            }
            if cursor.keyword("GET") {
                set.get = true;
            } else if set.condition == Condition::Always
                && let Some(comparison) = Comparison::take(&mut cursor)?
            {
                set.condition = Condition::Compares(comparison);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(set)
    }

    /// Sets the value if the condition holds, and returns whether it did. Writes a reply only for
    /// the GET option.
    fn run(&self, ctx: &mut Ctx<'_>, out: &mut ReplyBuffer) -> Result<bool, CommandError> {
        let new_expiry = self.expiry_option.resolve(ctx, self.command)?;
        if self.get {
            reply_value(ctx, self.key, out)?;
        }

        let old_expiry = ctx.find_write(self.key).map(|stored| stored.expire_at());
        match self.condition {
            Condition::Absent if old_expiry.is_some() => return Ok(false),
            Condition::Present if old_expiry.is_none() => return Ok(false),
            Condition::Compares(comparison) => {
                let entry = ctx.peek_entry(ctx.db, self.key);
                let value = entry.map(|e| e.value().as_str().ok_or(CommandError::WRONG_TYPE));
                if !comparison.holds(value.transpose()?)? {
                    return Ok(false);
                }
                ctx.propagate_changes();
            }
            _ => {}
        }

        let expire_at = match self.expiry_option {
            ExpiryOption::Keep => old_expiry,
            _ => new_expiry,
        };
        ctx.set_string(self.key, self.value, expire_at.unwrap_or(0))?;
        ctx.notify(notify::STRING, "set", self.key);
        if new_expiry.is_some() {
            ctx.notify(notify::GENERIC, "expire", self.key);
        }
        Ok(true)
    }
}

pub(super) const SET: Command = command! {
    name: "set",
    summary: "Writes a string, optionally with an expiry or a condition.",
    arguments: "key value \
        [NX | XX | IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest:integer \
        | IFDNE ifdne-digest:integer] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds \
        | PXAT unix-time-milliseconds | KEEPTTL]",
    arity: -3,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM,
    categories: STRING,
    needs_values: AlsoIf(compares_value),
    keys: [
        with_notes(
            one(1, RW | ACCESS | UPDATE | VARIABLE_FLAGS),
            "RW and ACCESS because of the optional GET",
        ),
    ],
    find_keys: set_keys,
    run: set,
};

pub(super) fn set(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let set = SetRequest::parse(args)?;
    let is_set = set.run(ctx, out)?;
    match (set.get, is_set) {
        (true, _) => {}
        (false, true) => out.ok(),
        (false, false) => out.null(),
    }
    Ok(())
}

/// SET reads its key only with the GET option.
fn set_keys(args: Args<'_>, keys: &mut Keys) {
    let flags = if args.iter().skip(3).any(|arg| is(arg, "get")) {
        key::RW | key::ACCESS | key::UPDATE
    } else {
        key::OW | key::UPDATE
    };
    keys.push(Key { at: 1, flags });
}

pub(super) const SETNX: Command = command! {
    name: "setnx",
    summary: "Writes a string unless the key exists. Deprecated: use SET with NX.",
    arguments: "key value",
    arity: 3,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST | DEPRECATED,
    categories: STRING,
    keys: [one(1, OW | INSERT)],
    run: setnx,
};

pub(super) fn setnx(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut set = SetRequest::new("setnx", args[1], args[2]);
    set.condition = Condition::Absent;
    let is_set = set.run(ctx, out)?;
    out.int(i64::from(is_set));
    Ok(())
}

pub(super) const SETEX: Command = command! {
    name: "setex",
    summary: "Writes a string that expires after a number of seconds. Deprecated: use SET with EX.",
    arguments: "key seconds value",
    arity: 4,
    group: String,
    since: "2.0.0",
    flags: WRITE | DENYOOM | DEPRECATED,
    categories: STRING,
    keys: [one(1, OW | UPDATE)],
    run: setex,
};

pub(super) fn setex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_with_ttl(ctx, args, "setex", Unit::Ex, out)
}

pub(super) const PSETEX: Command = command! {
    name: "psetex",
    summary: "Writes a string that expires after a number of milliseconds. Deprecated: use SET \
        with PX.",
    arguments: "key milliseconds value",
    arity: 4,
    group: String,
    since: "2.6.0",
    flags: WRITE | DENYOOM | DEPRECATED,
    categories: STRING,
    keys: [one(1, OW | UPDATE)],
    run: psetex,
};

pub(super) fn psetex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_with_ttl(ctx, args, "psetex", Unit::Px, out)
}

fn set_with_ttl(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    command: &'static str,
    unit: Unit,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut set = SetRequest::new(command, args[1], args[3]);
    set.expiry_option = ExpiryOption::Until(unit, args[2]);
    set.run(ctx, out)?;
    out.ok();
    Ok(())
}

pub(super) const GETSET: Command = command! {
    name: "getset",
    summary: "Replaces a string and returns the old value. Deprecated: use SET with GET.",
    arguments: "key value",
    arity: 3,
    group: String,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST | DEPRECATED,
    categories: STRING,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: getset,
};

pub(super) fn getset(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut set = SetRequest::new("getset", args[1], args[2]);
    set.get = true;
    set.run(ctx, out)?;
    Ok(())
}

pub(super) const MSET: Command = command! {
    name: "mset",
    summary: "Writes several strings.",
    arguments: "(key value)...",
    arity: -3,
    group: String,
    since: "1.0.1",
    flags: WRITE | DENYOOM,
    categories: STRING,
    routing: Split(First),
    tips: [MULTI_SHARD, ALL_SUCCEEDED],
    keys: [range(1, -1, 2, OW | UPDATE)],
    run: mset,
};

pub(super) fn mset(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let pairs = pairs("mset", args)?;
    set_all(ctx, pairs)?;
    out.ok();
    Ok(())
}

pub(super) const MSETNX: Command = command! {
    name: "msetnx",
    summary: "Writes several strings, but only if none of the keys exists.",
    arguments: "(key value)...",
    arity: -3,
    group: String,
    since: "1.0.1",
    flags: WRITE | DENYOOM,
    categories: STRING,
    keys: [range(1, -1, 2, OW | INSERT)],
    run: msetnx,
};

/// MSETNX key value [key value ...]. Sets no key if any of them exists.
pub(crate) fn msetnx(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let pairs = pairs("msetnx", args)?;
    for pair in pairs.as_chunks::<2>().0 {
        if ctx.find_write(pair[0]).is_some() {
            out.int(0);
            return Ok(());
        }
    }

    set_all(ctx, pairs)?;
    out.int(1);
    Ok(())
}

pub(super) const MSETEX: Command = command! {
    name: "msetex",
    summary: "Writes several strings, optionally with one expiry or a condition.",
    arguments: "numkeys (key value)... [NX | XX] \
        [EX seconds | PX milliseconds | EXAT unix-time-seconds \
        | PXAT unix-time-milliseconds | KEEPTTL]",
    arity: -4,
    group: String,
    since: "8.4.0",
    cluster_version: 2,
    flags: WRITE | DENYOOM,
    categories: STRING,
    tips: [MULTI_SHARD, ALL_SUCCEEDED],
    keys: [counted_every(1, 2, OW | UPDATE)],
    run: msetex,
};

/// MSETEX numkeys key value [key value ...] [NX | XX]
/// [EX seconds | PX ms | EXAT time | PXAT time | KEEPTTL]. Sets either all of the keys or none.
pub(super) fn msetex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let count = int_between(args[1], 1, i64::from(i32::MAX))
        .map_err(|_| CommandError::new("ERR invalid numkeys value or out of range"))?;
    let end = 2 + 2 * count as usize;
    let pairs = args.get(2..end).ok_or(CommandError::SYNTAX)?;

    let mut condition = Condition::Always;
    let mut expiry_option = ExpiryOption::Unspecified;
    let mut cursor = Cursor::from(args, end);
    while !cursor.is_empty() {
        if !condition.take_presence(&mut cursor)? && !expiry_option.take_for_set(&mut cursor)? {
            return Err(CommandError::SYNTAX);
        }
    }

    // An invalid expiry is reported even if the condition fails.
    expiry_option.resolve(ctx, "msetex")?;
    let fails =
        |[key, _]: &[&[u8]; 2]| ctx.find_write(key).is_some() != (condition == Condition::Present);
    if condition != Condition::Always && pairs.as_chunks::<2>().0.iter().any(fails) {
        out.int(0);
        return Ok(());
    }

    ctx.propagate_changes();
    for pair in pairs.as_chunks::<2>().0 {
        let mut set = SetRequest::new("msetex", pair[0], pair[1]);
        set.expiry_option = expiry_option;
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
    let mut hints = Hints::default();
    for group in pairs.chunks(2 * GROUP_LEN) {
        hints.prefetch(ctx.ks, ctx.db, group.iter().copied().step_by(2));
        for pair in group.as_chunks::<2>().0 {
            hints.use_next(ctx.ks, pair[0]);
            ctx.find_write(pair[0]);
            ctx.set_string(pair[0], pair[1], 0)?;
            ctx.notify(notify::STRING, "set", pair[0]);
        }
    }
    Ok(())
}

/// Whether a SET has a condition on the old value.
fn compares_value(args: Args<'_>) -> bool {
    const CONDITIONS: [&str; 4] = ["ifeq", "ifne", "ifdeq", "ifdne"];
    let is_condition = |arg: &&[u8]| CONDITIONS.iter().any(|condition| is(arg, condition));
    args[3..].iter().any(is_condition)
}
