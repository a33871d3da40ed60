//! DBSIZE, FLUSHDB, FLUSHALL, SWAPDB.

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::shard::Hidden;
use pontoon_resp::ReplyBuffer;

use crate::command::args as arg;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx};
use crate::indexes;

pub(super) const DBSIZE: Command = command! {
    name: "dbsize",
    summary: "Counts the keys in the selected database.",
    arity: 1,
    group: Server,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: KEYSPACE,
    routing: AllShards(Sum),
    tips: [ALL_SHARDS, AGG_SUM],
    run: dbsize,
};

pub(super) fn dbsize(
    ctx: &mut Ctx<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    ctx.look_at_all();
    out.len_int(Hidden::of(&ctx.ks.system).visible_keys(ctx.ks, ctx.db));
    Ok(())
}

/// Validates the optional ASYNC or SYNC argument. Both behave the same: memory is always freed in
/// the background.
fn check_flush_mode(args: Args<'_>) -> Result<(), CommandError> {
    match args {
        [_] => Ok(()),
        [_, word] if arg::is(word, "async") || arg::is(word, "sync") => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}

fn flush(ctx: &mut Ctx<'_>, db: u32) -> Result<(), CommandError> {
    crate::shard::before_flush(ctx, db)?;
    if ctx.ks.db_size(db).keys == 0 {
        return Ok(());
    }
    ctx.mutate(Mutation::FlushDb { db })
}

pub(super) const FLUSHDB: Command = command! {
    name: "flushdb",
    summary: "Deletes the keys of the selected database.",
    arguments: "[ASYNC | SYNC]",
    arity: -1,
    group: Server,
    since: "1.0.0",
    flags: WRITE,
    categories: DANGEROUS | KEYSPACE,
    properties: FLUSHES,
    routing: AllShards(First),
    tips: [ALL_SHARDS, ALL_SUCCEEDED],
    run: flushdb,
};

pub(super) fn flushdb(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    check_flush_mode(args)?;
    ctx.look_at_all();
    // As in Redis, client caches are invalidated even if the database is empty.
    ctx.tracking.touch_all();
    let db = ctx.db;
    indexes::drop_definitions(ctx, Some(db))?;
    flush(ctx, db)?;
    out.ok();
    Ok(())
}

pub(super) const FLUSHALL: Command = command! {
    name: "flushall",
    summary: "Deletes the keys of all databases.",
    arguments: "[ASYNC | SYNC]",
    arity: -1,
    group: Server,
    since: "1.0.0",
    flags: WRITE,
    categories: DANGEROUS | KEYSPACE,
    properties: FLUSHES,
    routing: AllShards(First),
    tips: [ALL_SHARDS, ALL_SUCCEEDED],
    run: flushall,
};

pub(super) fn flushall(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    check_flush_mode(args)?;
    ctx.look_at_all();
    ctx.tracking.touch_all();
    indexes::drop_definitions(ctx, None)?;
    for db in 0..ctx.ks.databases() {
        // Database 0 stands for the empty ones in the checks that precede a flush.
        if db == 0 || ctx.ks.db_size(db).keys > 0 {
            flush(ctx, db)?;
        }
    }
    out.ok();
    Ok(())
}

pub(super) const SWAPDB: Command = command! {
    name: "swapdb",
    summary: "Exchanges the contents of two databases.",
    arguments: "index1 index2",
    arity: 3,
    group: Server,
    since: "4.0.0",
    flags: WRITE | FAST,
    categories: DANGEROUS | KEYSPACE,
    properties: KEEPS_MEMORY,
    routing: SlotUnless(|_| Some("ERR SWAPDB is not allowed in cluster mode")),
    run: swapdb,
};

pub(super) fn swapdb(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let number = |arg: &[u8], message| {
        let number = pontoon_resp::number::parse_i64(arg).ok_or(CommandError::new(message))?;
        i32::try_from(number).map_err(|_| CommandError::new(message))
    };
    let a = number(args[1], "ERR invalid first DB index")?;
    let b = number(args[2], "ERR invalid second DB index")?;

    let check_index = |n: i32| {
        u32::try_from(n)
            .ok()
            .filter(|&n| n < ctx.ks.selectable())
            .ok_or(CommandError::DB_INDEX)
    };
    let a = check_index(a)?;
    let b = check_index(b)?;

    ctx.look_at_all();
    if a != b {
        ctx.mutate(Mutation::SwapDb { a, b })?;
    }
    out.ok();
    Ok(())
}
