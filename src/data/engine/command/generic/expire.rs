//! The EXPIRE and TTL command families, and PERSIST.
//!
//! All times are converted to internal time here, so the log holds no relative ones.

use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use crate::command::args as arg;
use crate::command::settings::notify;
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Lookups, quoted};

/// The condition under which an expiry time is set: NX, XX, GT or LT.
#[derive(Default)]
pub(crate) struct ExpireCondition {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl ExpireCondition {
    pub(crate) fn parse(options: Args<'_>) -> Result<ExpireCondition, CommandError> {
        let mut condition = ExpireCondition::default();
        for option in options {
            let flag = match &option.to_ascii_lowercase()[..] {
                b"nx" => &mut condition.nx,
                b"xx" => &mut condition.xx,
                b"gt" => &mut condition.gt,
                b"lt" => &mut condition.lt,
                _ => {
                    let shown = quoted(option);
                    return Err(CommandError::text(format!(
                        "ERR Unsupported option {shown}"
                    )));
                }
            };
            *flag = true;
        }

        if condition.nx && (condition.xx || condition.gt || condition.lt) {
            return Err(CommandError::new(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if condition.gt && condition.lt {
            return Err(CommandError::new(
                "ERR GT and LT options at the same time are not compatible",
            ));
        }
        Ok(condition)
    }

    /// Whether the expiry time may change from `current` (0 for none) to `at`.
    pub(crate) fn allows(&self, current: u64, at: i64) -> bool {
        let current = (current != 0).then_some(current as i64);
        !(self.nx && current.is_some()
            || self.xx && current.is_none()
            // No expiry counts as later than any time.
            || self.gt && current.is_none_or(|current| at <= current)
            || self.lt && current.is_some_and(|current| at >= current))
    }
}

/// Sets a key's expiry time to the cluster time `base_ms` plus the time argument multiplied by
/// `unit_ms`.
fn set_expiry(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    base_ms: u64,
    unit_ms: i64,
) -> Result<(), CommandError> {
    let key = args[1];
    let condition = ExpireCondition::parse(&args[3..])?;
    let invalid = || CommandError::expire_time(&String::from_utf8_lossy(args[0]));
    let at = arg::int(args[2])?
        .checked_mul(unit_ms)
        .ok_or_else(invalid)?;
    let at = at.checked_add(base_ms as i64).ok_or_else(invalid)?;
    let at = u64::try_from(at).map_or(at, |at| ctx.clock_offset().to_internal(at) as i64);

    let db = ctx.db;
    let Some(current) = ctx.entry_write(key).map(|e| e.expire_at) else {
        out.int(0);
        return Ok(());
    };
    if !condition.allows(current, at) {
        out.int(0);
        return Ok(());
    }

    match u64::try_from(at)
        .ok()
        .filter(|&at| at > 0 && !ctx.is_past(at))
    {
        Some(at) => {
            if at == current {
                ctx.touched(db, key);
            } else {
                ctx.mutate(Mutation::Expire { db, key, at })?;
            }
            ctx.notify(notify::GENERIC, "expire", key);
        }
        // The time has already passed.
        None => {
            ctx.delete(key)?;
            ctx.notify(notify::GENERIC, "del", key);
        }
    }

    out.int(1);
    Ok(())
}

pub(super) const EXPIRE: Command = command! {
    name: "expire",
    summary: "Makes a key expire after a number of seconds.",
    arguments: "key seconds [NX | XX | GT | LT]",
    arity: -3,
    group: Generic,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    keys: [one(1, RW | UPDATE)],
    run: expire,
};

pub(super) fn expire(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let now = ctx.clock_offset().to_cluster(ctx.now);
    set_expiry(ctx, args, out, now, 1000)
}

pub(super) const PEXPIRE: Command = command! {
    name: "pexpire",
    summary: "Makes a key expire after a number of milliseconds.",
    arguments: "key milliseconds [NX | XX | GT | LT]",
    arity: -3,
    group: Generic,
    since: "2.6.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    keys: [one(1, RW | UPDATE)],
    run: pexpire,
};

pub(super) fn pexpire(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let now = ctx.clock_offset().to_cluster(ctx.now);
    set_expiry(ctx, args, out, now, 1)
}

pub(super) const EXPIREAT: Command = command! {
    name: "expireat",
    summary: "Makes a key expire at a Unix time in seconds.",
    arguments: "key unix-time-seconds [NX | XX | GT | LT]",
    arity: -3,
    group: Generic,
    since: "1.2.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    keys: [one(1, RW | UPDATE)],
    run: expireat,
};

pub(super) fn expireat(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_expiry(ctx, args, out, 0, 1000)
}

pub(super) const PEXPIREAT: Command = command! {
    name: "pexpireat",
    summary: "Makes a key expire at a Unix time in milliseconds.",
    arguments: "key unix-time-milliseconds [NX | XX | GT | LT]",
    arity: -3,
    group: Generic,
    since: "2.6.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    keys: [one(1, RW | UPDATE)],
    run: pexpireat,
};

pub(super) fn pexpireat(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_expiry(ctx, args, out, 0, 1)
}

/// Replies with -2 for a missing key, -1 for a key without expiry, and otherwise with
/// `convert(expire_at, now)`, both in cluster time.
fn reply_expiry(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    convert: impl Fn(u64, u64) -> u64,
) -> Result<(), CommandError> {
    let at = ctx.find_untouched(args[1]).map(|e| e.expire_at());
    let offset = ctx.clock_offset();
    out.int(match at {
        None => -2,
        Some(0) => -1,
        Some(at) => convert(offset.to_cluster(at), offset.to_cluster(ctx.now())) as i64,
    });
    Ok(())
}

pub(super) const TTL: ReadCommand = command! {
    name: "ttl",
    summary: "Returns a key's remaining time to live in seconds.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    needs_values: Never,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: read!(ttl),
};

pub(super) fn ttl(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiry(ctx, args, out, |at, now| {
        (at.saturating_sub(now) + 500) / 1000
    })
}

pub(super) const PTTL: ReadCommand = command! {
    name: "pttl",
    summary: "Returns a key's remaining time to live in milliseconds.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "2.6.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    needs_values: Never,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: read!(pttl),
};

pub(super) fn pttl(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiry(ctx, args, out, |at, now| at.saturating_sub(now))
}

pub(super) const EXPIRETIME: ReadCommand = command! {
    name: "expiretime",
    summary: "Returns when a key expires, as a Unix time in seconds.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "7.0.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    needs_values: Never,
    keys: [one(1, RO | ACCESS)],
    run: read!(expiretime),
};

pub(super) fn expiretime(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiry(ctx, args, out, |at, _| (at + 500) / 1000)
}

pub(super) const PEXPIRETIME: ReadCommand = command! {
    name: "pexpiretime",
    summary: "Returns when a key expires, as a Unix time in milliseconds.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "7.0.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    needs_values: Never,
    keys: [one(1, RO | ACCESS)],
    run: read!(pexpiretime),
};

pub(super) fn pexpiretime(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiry(ctx, args, out, |at, _| at)
}

pub(super) const PERSIST: Command = command! {
    name: "persist",
    summary: "Removes a key's expiry.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "2.2.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    keys: [one(1, RW | UPDATE)],
    run: persist,
};

pub(super) fn persist(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let db = ctx.db;
    let key = args[1];
    let expires = ctx.entry_write(key).is_some_and(|e| e.expire_at != 0);
    if expires {
        ctx.mutate(Mutation::Expire { db, key, at: 0 })?;
        ctx.notify(notify::GENERIC, "persist", key);
    }
    out.int(expires.into());
    Ok(())
}
