//! DEL, UNLINK, EXISTS, TOUCH, TYPE.

use pontoon_keyspace::evict;
use pontoon_resp::ReplyBuffer;

use crate::command::settings::notify;
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Lookups};

pub(super) const DEL: Command = command! {
    name: "del",
    summary: "Deletes keys.",
    arguments: "key...",
    arity: -2,
    group: Generic,
    since: "1.0.0",
    flags: WRITE,
    categories: KEYSPACE,
    routing: Split(Sum),
    tips: [MULTI_SHARD, AGG_SUM],
    keys: [range(1, -1, 1, RM | DELETE)],
    run: del,
};

pub(super) const UNLINK: Command = command! {
    name: "unlink",
    summary: "Deletes keys and frees their memory in the background.",
    arguments: "key...",
    arity: -2,
    group: Generic,
    since: "4.0.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    routing: Split(Sum),
    tips: [MULTI_SHARD, AGG_SUM],
    keys: [range(1, -1, 1, RM | DELETE)],
    run: del,
};

/// Handles both DEL and UNLINK. Either command frees large values in the background.
pub(super) fn del(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut deleted = 0;
    for key in &args[1..] {
        ctx.prepare(ctx.db, key);
        if ctx.peek_key(ctx.db, key).is_some() {
            ctx.delete(key)?;
            ctx.notify(notify::GENERIC, "del", key);
            deleted += 1;
        } else {
            evict::record_absent_delete(ctx.ks, ctx.db, key);
        }
    }
    out.int(deleted);
    Ok(())
}

pub(super) const EXISTS: ReadCommand = command! {
    name: "exists",
    summary: "Counts how many of the given keys exist.",
    arguments: "key...",
    arity: -2,
    group: Generic,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    routing: Split(Sum),
    needs_values: Never,
    tips: [MULTI_SHARD, AGG_SUM],
    keys: [range(1, -1, 1, RO)],
    run: read!(exists),
};

pub(super) fn exists(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut found = 0;
    for key in &args[1..] {
        found += i64::from(ctx.find_untouched(key).is_some());
    }
    out.int(found);
    Ok(())
}

pub(super) const TOUCH: Command = command! {
    name: "touch",
    summary: "Updates the last access time of keys.",
    arguments: "key...",
    arity: -2,
    group: Generic,
    since: "3.2.1",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    routing: Split(Sum),
    needs_values: Never,
    tips: [MULTI_SHARD, AGG_SUM],
    keys: [range(1, -1, 1, RO)],
    run: touch,
};

pub(super) fn touch(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // TOUCH records the access even under CLIENT NO-TOUCH.
    let no_touch = std::mem::replace(&mut ctx.no_touch, false);
    let mut found = 0;
    for key in &args[1..] {
        found += i64::from(ctx.find(key).is_some());
    }
    ctx.no_touch = no_touch;
    out.int(found);
    Ok(())
}

pub(super) const TYPE: ReadCommand = command! {
    name: "type",
    summary: "Returns the data type of a key's value.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    needs_values: Never,
    keys: [one(1, RO)],
    run: read!(key_type),
};

pub(super) fn key_type(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let name = ctx
        .find_untouched(args[1])
        .map_or("none", |e| e.type_name());
    out.simple(name);
    Ok(())
}
