//! Hash commands that change fields.

use pontoon_keyspace::ValueRef;
use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::{self, LongDouble};

use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, args as arg};

/// The effect of a write on a field's expiry.
#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Clear,
    Keep,
}

/// Sets a hash field, and returns whether the field is new. Call [`Ctx::hash_for_update`] first.
pub(super) fn set_field(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    field: &[u8],
    value: &[u8],
    expiry: Expiry,
) -> Result<bool, CommandError> {
    let db = ctx.db;
    let current = ctx.field(key, field);
    let at = match (expiry, current) {
        (Expiry::Keep, Some((_, at))) => at,
        _ => 0,
    };

    let new = current.is_none();
    let is_unchanged = current == Some((value, at));
    if is_unchanged {
        ctx.touched(db, key);
        return Ok(false);
    }

    ctx.mutate(Mutation::HashSet {
        db,
        key,
        field,
        value,
    })?;
    if at != 0 {
        ctx.mutate(Mutation::HashExpire { db, key, field, at })?;
    }
    Ok(new)
}

/// Returns a field's value and expiry time, unless that time is at or before `until`.
fn live_field<'a>(hash: Option<ValueRef<'a>>, field: &[u8], until: u64) -> Option<(&'a [u8], u64)> {
    let found = hash?.as_hash()?.get_with_expiry(field);
    found.filter(|(_, at)| !(1..=until).contains(at))
}

/// Deletes a field unless it is missing or has expired. Returns whether it did.
pub(super) fn delete_field(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    field: &[u8],
) -> Result<bool, CommandError> {
    let db = ctx.db;
    let exists = ctx.field(key, field).is_some();
    if exists {
        ctx.mutate(Mutation::HashDel { db, key, field })?;
    }
    Ok(exists)
}

/// Raises the keyspace notification `event` after fields were deleted, and also `del` if no field
/// remains.
pub(super) fn notify_fields_deleted(ctx: &mut Ctx<'_>, key: &[u8], event: &'static str) {
    ctx.notify(notify::HASH, event, key);
    match ctx.ks.key(ctx.db, key) {
        None => ctx.notify(notify::GENERIC, "del", key),
        // Only expired fields are left, so let `prepare` delete the key.
        Some(stored) if ctx.has_expired(stored) => ctx.prepare(ctx.db, key),
        Some(_) => {}
    }
}

fn notify_write(ctx: &mut Ctx<'_>, key: &[u8], event: &'static str) {
    ctx.notify(notify::HASH, event, key);
}

pub(super) const HSET: Command = command! {
    name: "hset",
    summary: "Writes fields of a hash.",
    arguments: "key (field value)...",
    arity: -4,
    group: Hash,
    since: "2.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hset,
};

pub(super) fn hset(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let new = set_fields(ctx, args, "hset")?;
    out.int(new);
    Ok(())
}

pub(super) const HMSET: Command = command! {
    name: "hmset",
    summary: "Writes fields of a hash. Deprecated: use HSET.",
    arguments: "key (field value)...",
    arity: -4,
    group: Hash,
    since: "2.0.0",
    flags: WRITE | DENYOOM | FAST | DEPRECATED,
    categories: HASH,
    keys: [one(1, RW | UPDATE)],
    run: hmset,
};

pub(super) fn hmset(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    set_fields(ctx, args, "hmset")?;
    out.ok();
    Ok(())
}

fn set_fields(ctx: &mut Ctx<'_>, args: Args<'_>, name: &str) -> Result<i64, CommandError> {
    let (pairs, rest) = args[2..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(CommandError::arity(name));
    }
    let key = args[1];
    ctx.hash_for_update(key, pairs.iter().map(|[field, _]| *field))?;
    let db = ctx.db;
    let until = ctx.expired_until();
    let mut new = 0;
    let mut has_unchanged = false;
    ctx.mutate_elements(key, pairs, |hash, &[field, value]| {
        let current = live_field(hash, field, until);
        new += i64::from(current.is_none());
        let is_unchanged = current == Some((value, 0));
        has_unchanged |= is_unchanged;
        (!is_unchanged).then_some(Mutation::HashSet {
            db,
            key,
            field,
            value,
        })
    })?;

    if has_unchanged {
        ctx.touched(db, key);
    }
    notify_write(ctx, key, "hset");
    Ok(new)
}

pub(super) const HSETNX: Command = command! {
    name: "hsetnx",
    summary: "Writes a field of a hash unless the field exists.",
    arguments: "key field value",
    arity: 4,
    group: Hash,
    since: "2.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: HASH,
    keys: [one(1, RW | INSERT)],
    run: hsetnx,
};

pub(super) fn hsetnx(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let field = args[2];
    let value = args[3];
    ctx.hash_for_update(key, [field])?;
    if ctx.field(key, field).is_some() {
        out.int(0);
        return Ok(());
    }

    set_field(ctx, key, field, value, Expiry::Clear)?;
    notify_write(ctx, key, "hset");
    out.int(1);
    Ok(())
}

pub(super) const HINCRBY: Command = command! {
    name: "hincrby",
    summary: "Adds an integer to a field of a hash.",
    arguments: "key field increment",
    arity: 4,
    group: Hash,
    since: "2.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: HASH,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: hincrby,
};

pub(super) fn hincrby(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let field = args[2];
    let increment = arg::int(args[3])?;

    ctx.hash_for_update(key, [field])?;
    let current = match ctx.field(key, field) {
        Some((value, _)) => {
            number::parse_i64(value).ok_or(CommandError::new("ERR hash value is not an integer"))?
        }
        None => 0,
    };
    let value = current
        .checked_add(increment)
        .ok_or(CommandError::OVERFLOW)?;

    set_field(ctx, key, field, &number::format_i64(value), Expiry::Keep)?;
    notify_write(ctx, key, "hincrby");
    out.int(value);
    Ok(())
}

pub(super) const HINCRBYFLOAT: Command = command! {
    name: "hincrbyfloat",
    summary: "Adds a floating-point number to a field of a hash.",
    arguments: "key field increment:double",
    arity: 4,
    group: Hash,
    since: "2.6.0",
    flags: WRITE | DENYOOM | FAST,
    categories: HASH,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: hincrbyfloat,
};

pub(super) fn hincrbyfloat(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let field = args[2];
    let increment = LongDouble::parse(args[3]).ok_or(CommandError::NOT_FLOAT)?;
    if increment.is_infinite() {
        return Err(CommandError::new("ERR value is NaN or Infinity"));
    }

    ctx.hash_for_update(key, [field])?;
    let current = match ctx.field(key, field) {
        Some((value, _)) => {
            LongDouble::parse(value).ok_or(CommandError::new("ERR hash value is not a float"))?
        }
        None => LongDouble::ZERO,
    };
    let value = current + increment;
    if value.is_nan() || value.is_infinite() {
        return Err(CommandError::NAN_OR_INF);
    }

    let text = value.to_human();
    // Redis replicas normally receive HINCRBYFLOAT as an HSET, which would clear the field's
    // expiry. Send them the mutations instead.
    if ctx.record.on && ctx.field(key, field).is_some_and(|(_, at)| at != 0) {
        ctx.propagate_changes();
    }
    set_field(ctx, key, field, text.as_bytes(), Expiry::Keep)?;
    notify_write(ctx, key, "hincrbyfloat");
    out.bulk(text.as_bytes());
    Ok(())
}

pub(super) const HDEL: Command = command! {
    name: "hdel",
    summary: "Deletes fields from a hash.",
    arguments: "key field...",
    arity: -3,
    group: Hash,
    since: "2.0.0",
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | DELETE)],
    run: hdel,
};

pub(super) fn hdel(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    ctx.hash_write(key)?;
    let db = ctx.db;
    let until = ctx.expired_until();
    let mut deleted = 0;
    ctx.mutate_elements(key, &args[2..], |hash, field| {
        live_field(hash, field, until)?;
        deleted += 1;
        Some(Mutation::HashDel { db, key, field })
    })?;

    if deleted > 0 {
        notify_fields_deleted(ctx, key, "hdel");
    }
    out.int(deleted);
    Ok(())
}
