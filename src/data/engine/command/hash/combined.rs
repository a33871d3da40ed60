//! HGETEX, HSETEX and HGETDEL, which read or write fields and also expire or delete them.
//!
//! Invariant: an invalid request, or one that needs a newer cluster version, changes nothing.

use pontoon_resp::ReplyBuffer;

use super::expire::Change;
use super::fields::{self, NUMFIELDS};
use super::write::{Expiry, delete_field, notify_fields_deleted, set_field};
use crate::command::settings::notify;
use crate::command::string::expiry::ExpiryOption;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor};

/// Converts an expiry option to the change that it makes to a field's expiry, if any.
fn change_of(
    ctx: &mut Ctx<'_>,
    expiry_option: ExpiryOption<'_>,
    name: &str,
) -> Result<Option<Change>, CommandError> {
    match expiry_option {
        ExpiryOption::Unspecified | ExpiryOption::Keep => Ok(None),
        ExpiryOption::Persist => Ok(Some(Change::Persist)),
        ExpiryOption::Until(unit, arg) => {
            let at = fields::time(unit, arg, ctx, name)?;
            Change::to(ctx, at).map(Some)
        }
    }
}

pub(super) const HGETDEL: Command = command! {
    name: "hgetdel",
    summary: "Reads fields of a hash and deletes them.",
    arguments: "key FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "8.0.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: hgetdel,
};

pub(super) fn hgetdel(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let fields = fields::counted(&args[3..], 1, NUMFIELDS)?;
    ctx.hash_write(key)?;
    ctx.propagate_changes();

    out.array(fields.len());
    let mut deleted = false;
    for field in fields {
        out.bulk_or_null(ctx.field(key, field).map(|(value, _)| value));
        deleted |= delete_field(ctx, key, field)?;
    }

    if deleted {
        notify_fields_deleted(ctx, key, "hdel");
    }
    Ok(())
}

pub(super) const HGETEX: Command = command! {
    name: "hgetex",
    summary: "Reads fields of a hash and changes their expiry.",
    arguments: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds \
        | PXAT unix-time-milliseconds | PERSIST] FIELDS (numfields field...)",
    arity: -5,
    group: Hash,
    since: "8.0.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: HASH,
    keys: [
        with_notes(
            one(1, RW | ACCESS | UPDATE),
            "RW and UPDATE because it may change when the fields expire",
        ),
    ],
    run: hgetex,
};

pub(super) fn hgetex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let (options, list) = fields::split(&args[2..])?;
    let mut options = Cursor::from(options, 0);
    let mut expiry_option = ExpiryOption::Unspecified;
    while expiry_option.take_for_get(&mut options)? {}
    options.end()?;
    let fields = fields::counted(list, 1, NUMFIELDS)?;

    ctx.hash(key)?;
    let change = change_of(ctx, expiry_option, "hgetex")?;

    out.array(fields.len());
    let mut changed = false;
    for field in fields {
        let found = ctx.field(key, field);
        out.bulk_or_null(found.map(|(value, _)| value));
        if let (Some(change), Some((_, current))) = (change, found) {
            changed |= change.apply(ctx, key, field, current)? > 0;
        }
    }

    if let Some(change) = change.filter(|_| changed) {
        change.notify(ctx, key);
    }
    Ok(())
}

/// The options of HSETEX.
struct SetOptions<'a> {
    /// Whether the key must exist (XX) or must not (NX).
    key_exists: Option<bool>,
    /// Whether all fields must exist (FXX) or none may (FNX).
    fields_exist: Option<bool>,
    expiry_option: ExpiryOption<'a>,
}

impl<'a> SetOptions<'a> {
    fn parse(options: Args<'a>) -> Result<Self, CommandError> {
        let mut options = Cursor::from(options, 0);
        let mut key_exists = None;
        let mut fields_exist = None;
        let mut expiry_option = ExpiryOption::Unspecified;
        while !options.is_empty() {
            let (condition, exists) = if expiry_option.take_for_set(&mut options)? {
                continue;
            } else if options.keyword("nx") {
                (&mut key_exists, false)
            } else if options.keyword("xx") {
                (&mut key_exists, true)
            } else if options.keyword("fnx") {
                (&mut fields_exist, false)
            } else if options.keyword("fxx") {
                (&mut fields_exist, true)
            } else {
                return Err(CommandError::SYNTAX);
            };

            if condition.replace(exists) == Some(!exists) {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(SetOptions {
            key_exists,
            fields_exist,
            expiry_option,
        })
    }
}

pub(super) const HSETEX: Command = command! {
    name: "hsetex",
    summary: "Writes fields of a hash, optionally with an expiry or a condition.",
    arguments: "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds \
        | PXAT unix-time-milliseconds | KEEPTTL] FIELDS (numfields (field value)...)",
    arity: -6,
    group: Hash,
    since: "8.0.0",
    cluster_version: 2,
    flags: WRITE | DENYOOM | FAST,
    categories: HASH,
    keys: [one(1, RW | INSERT)],
    run: hsetex,
};

pub(super) fn hsetex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let (options, list) = fields::split(&args[2..])?;
    let options = SetOptions::parse(options)?;
    let (pairs, _) = fields::counted(list, 2, NUMFIELDS)?.as_chunks::<2>();
    let fields = || pairs.iter().map(|[field, _]| *field);

    let exists = ctx.hash_for_update(key, fields())?;
    if options.key_exists == Some(!exists) {
        out.int(0);
        return Ok(());
    }

    let change = change_of(ctx, options.expiry_option, "hsetex")?;
    if let Some(wanted) = options.fields_exist
        && fields().any(|field| ctx.field(key, field).is_some() != wanted)
    {
        out.int(0);
        return Ok(());
    }

    ctx.propagate_changes();
    let expiry = match options.expiry_option {
        ExpiryOption::Keep => Expiry::Keep,
        _ => Expiry::Clear,
    };
    for [field, value] in pairs {
        set_field(ctx, key, field, value, expiry)?;
    }
    ctx.notify(notify::HASH, "hset", key);

    // Set the expiry times in a second pass, so that Redis replicas get one HSET and one
    // HPEXPIREAT.
    if let Some(change) = change {
        for field in fields() {
            if let Some((_, current)) = ctx.field(key, field) {
                change.apply(ctx, key, field, current)?;
            }
        }
        if matches!(change, Change::Delete) {
            ctx.notify(notify::HASH, "hexpire", key);
        }
        change.notify(ctx, key);
    }

    out.int(1);
    Ok(())
}
