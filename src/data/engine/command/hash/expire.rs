//! The HEXPIRE and HTTL command families, and HPERSIST.
//!
//! Relative times are converted using the cluster time, so the log and Redis replicas get only
//! absolute times. Setting an expiry time in the past deletes the field, except during an import.

use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_resp::ReplyBuffer;

use super::fields::{self, NUMFIELDS};
use super::write::notify_fields_deleted;
use crate::command::generic::expire::ExpireCondition;
use crate::command::settings::notify;
use crate::command::string::expiry::Unit;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx};

// The reply codes for each field.
const MISSING: i64 = -2;
const NO_EXPIRY: i64 = -1;
const CONDITION_NOT_MET: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

/// A change to the expiry of hash fields.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Persist,
    ExpireAt(u64),
    /// Delete the field, because the requested expiry time has already passed.
    Delete,
}

impl Change {
    /// Returns `ExpireAt(at)`, or `Delete` if `at` has already passed. Fails if the cluster version
    /// is below 2, which introduced field expiry.
    pub(super) fn to(ctx: &mut Ctx<'_>, at: u64) -> Result<Change, CommandError> {
        ctx.require_cluster_version(version::FIELD_EXPIRY)?;
        Ok(if at == 0 || ctx.is_past(at) {
            Change::Delete
        } else {
            Change::ExpireAt(at)
        })
    }

    /// Applies the change to a field whose expiry time is `current` (0 if none). Returns the reply
    /// code for that field.
    pub(super) fn apply(
        self,
        ctx: &mut Ctx<'_>,
        key: &[u8],
        field: &[u8],
        current: u64,
    ) -> Result<i64, CommandError> {
        let db = ctx.db;
        ctx.propagate_changes();
        let at = match self {
            Change::Persist if current == 0 => return Ok(NO_EXPIRY),
            Change::Persist => 0,
            Change::ExpireAt(at) => at,
            Change::Delete => {
                ctx.mutate(Mutation::HashDel { db, key, field })?;
                ctx.record.expired_fields += 1;
                return Ok(DELETED);
            }
        };

        if at == current {
            ctx.touched(db, key);
        } else {
            ctx.mutate(Mutation::HashExpire { db, key, field, at })?;
        }
        Ok(CHANGED)
    }

    /// Raises the keyspace notification for this change. Call it once per command, if any field
    /// changed.
    pub(super) fn notify(self, ctx: &mut Ctx<'_>, key: &[u8]) {
        match self {
            Change::Persist => ctx.notify(notify::HASH, "hpersist", key),
            Change::ExpireAt(_) => ctx.notify(notify::HASH, "hexpire", key),
            Change::Delete => notify_fields_deleted(ctx, key, "hexpired"),
        }
    }

    /// Applies the change to each of `fields` for which `allows(current expiry time)` is true, and
    /// replies with one code per field.
    fn apply_to_all(
        self,
        ctx: &mut Ctx<'_>,
        key: &[u8],
        fields: Args<'_>,
        allows: impl Fn(u64) -> bool,
        out: &mut ReplyBuffer,
    ) -> Result<(), CommandError> {
        ctx.hash_write(key)?;

        out.array(fields.len());
        let mut changed = false;
        for field in fields {
            let reply = match ctx.field(key, field).map(|(_, at)| at) {
                None => MISSING,
                Some(current) if !allows(current) => CONDITION_NOT_MET,
                Some(current) => self.apply(ctx, key, field, current)?,
            };
            changed |= reply >= CHANGED;
            out.int(reply);
        }

        if changed {
            self.notify(ctx, key);
        }
        Ok(())
    }
}

fn set_expiry(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    unit: Unit,
    name: &str,
) -> Result<(), CommandError> {
    let (options, list) = fields::split(&args[3..])?;
    let condition = ExpireCondition::parse(options)?;
    let fields = fields::counted(list, 1, NUMFIELDS)?;
    let at = fields::time(unit, args[2], ctx, name)?;
    let allows = |current| condition.allows(current, at as i64);
    Change::to(ctx, at)?.apply_to_all(ctx, args[1], fields, allows, out)
}

pub(super) const HEXPIRE: Command = command! {
    name: "hexpire",
    summary: "Makes hash fields expire after a number of seconds.",
    arguments: "key seconds [NX | XX | GT | LT] FIELDS (numfields field...)",
    arity: -6,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hexpire,
};

pub(super) fn hexpire(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_expiry(ctx, args, out, Unit::Ex, "hexpire")
}

pub(super) const HPEXPIRE: Command = command! {
    name: "hpexpire",
    summary: "Makes hash fields expire after a number of milliseconds.",
    arguments: "key milliseconds [NX | XX | GT | LT] FIELDS (numfields field...)",
    arity: -6,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hpexpire,
};

pub(super) fn hpexpire(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_expiry(ctx, args, out, Unit::Px, "hpexpire")
}

pub(super) const HEXPIREAT: Command = command! {
    name: "hexpireat",
    summary: "Makes hash fields expire at a Unix time in seconds.",
    arguments: "key unix-time-seconds [NX | XX | GT | LT] FIELDS (numfields field...)",
    arity: -6,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hexpireat,
};

pub(super) fn hexpireat(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_expiry(ctx, args, out, Unit::ExAt, "hexpireat")
}

pub(super) const HPEXPIREAT: Command = command! {
    name: "hpexpireat",
    summary: "Makes hash fields expire at a Unix time in milliseconds.",
    arguments: "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS (numfields field...)",
    arity: -6,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hpexpireat,
};

pub(super) fn hpexpireat(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_expiry(ctx, args, out, Unit::PxAt, "hpexpireat")
}

pub(super) const HPERSIST: Command = command! {
    name: "hpersist",
    summary: "Removes the expiry of hash fields.",
    arguments: "key FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hpersist,
};

pub(super) fn hpersist(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // Valkey does not check the word FIELDS here, nor in HTTL and HGETDEL.
    let fields = fields::counted(&args[3..], 1, NUMFIELDS)?;
    Change::Persist.apply_to_all(ctx, args[1], fields, |_| true, out)
}

/// Replies with `convert(expire_at, now)` for each field. Both are in cluster time.
fn reply_expiries(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    convert: impl Fn(u64, u64) -> u64,
) -> Result<(), CommandError> {
    let fields = fields::counted(&args[3..], 1, CommandError::SYNTAX)?;
    let offset = ctx.clock_offset();
    let now = offset.to_cluster(ctx.now);
    let hash = ctx.live_hash(args[1])?;

    out.array(fields.len());
    for field in fields {
        out.int(match hash.and_then(|h| h.expiry(field)) {
            None => MISSING,
            Some(0) => NO_EXPIRY,
            Some(at) => i64::try_from(convert(offset.to_cluster(at), now)).unwrap_or(i64::MAX),
        });
    }
    Ok(())
}

fn nearest_second(ms: u64) -> u64 {
    ms.saturating_add(500) / 1000
}

pub(super) const HTTL: Command = command! {
    name: "httl",
    summary: "Returns the remaining time to live of hash fields in seconds.",
    arguments: "key FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO | ACCESS)],
    run: httl,
};

pub(super) fn httl(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiries(ctx, args, out, |at, now| {
        nearest_second(at.saturating_sub(now))
    })
}

pub(super) const HPTTL: Command = command! {
    name: "hpttl",
    summary: "Returns the remaining time to live of hash fields in milliseconds.",
    arguments: "key FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO | ACCESS)],
    run: hpttl,
};

pub(super) fn hpttl(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiries(ctx, args, out, |at, now| at.saturating_sub(now))
}

pub(super) const HEXPIRETIME: Command = command! {
    name: "hexpiretime",
    summary: "Returns when hash fields expire, as Unix times in seconds.",
    arguments: "key FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO | ACCESS)],
    run: hexpiretime,
};

pub(super) fn hexpiretime(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiries(ctx, args, out, |at, _| nearest_second(at))
}

pub(super) const HPEXPIRETIME: Command = command! {
    name: "hpexpiretime",
    summary: "Returns when hash fields expire, as Unix times in milliseconds.",
    arguments: "key FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "7.4.0",
    cluster_version: 2,
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO | ACCESS)],
    run: hpexpiretime,
};

pub(super) fn hpexpiretime(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_expiries(ctx, args, out, |at, _| at)
}
