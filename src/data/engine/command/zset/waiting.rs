//! The blocking sorted set commands: BZPOPMIN, BZPOPMAX and BZMPOP.
//!
//! Each command first tries its non-blocking form. If all of its sorted sets are empty, it blocks
//! the client, and is rerun when one of those keys changes (see `blocked.rs`).

use pontoon_resp::ReplyBuffer;

use super::remove::{End, mpop_arguments, pop, pop_first};
use crate::command::blocking::{Block, Kind, timeout_seconds};
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx};

/// Blocks the client on `keys`. `timeout_at` is the index of the timeout argument.
fn block_on(ctx: &mut Ctx<'_>, keys: Args<'_>, timeout_ms: u64, timeout_at: usize) {
    ctx.block(Block {
        keys: keys.iter().map(|key| Box::from(*key)).collect(),
        kind: Kind::ZSet,
        timeout_ms,
        timeout_at,
        on_gone: false,
        null_array: true,
        args: None,
    });
}

pub(super) const BZPOPMAX: Command = command! {
    name: "bzpopmax",
    summary: "Pops the highest-scored member of the first non-empty sorted set, blocking until \
        there is one.",
    arguments: "key... timeout",
    arity: -3,
    group: SortedSet,
    since: "5.0.0",
    flags: WRITE | BLOCKING | FAST,
    categories: SORTED_SET,
    routing: FirstExisting,
    keys: [range(1, -2, 1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| bzpop(ctx, args, out, End::Max),
};

pub(super) const BZPOPMIN: Command = command! {
    name: "bzpopmin",
    summary: "Pops the lowest-scored member of the first non-empty sorted set, blocking until \
        there is one.",
    arguments: "key... timeout",
    arity: -3,
    group: SortedSet,
    since: "5.0.0",
    flags: WRITE | BLOCKING | FAST,
    categories: SORTED_SET,
    routing: FirstExisting,
    keys: [range(1, -2, 1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| bzpop(ctx, args, out, End::Min),
};

pub(super) fn bzpop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    end: End,
) -> Result<(), CommandError> {
    let timeout_ms = timeout_seconds(args[args.len() - 1])?;
    let keys = &args[1..args.len() - 1];

    for key in keys {
        if ctx.zset_write(key)?.is_some() {
            for (member, score) in pop(ctx, key, end, 1)? {
                out.array(3);
                out.bulk(key);
                out.bulk(&member);
                out.double(score);
            }
            return Ok(());
        }
    }

    block_on(ctx, keys, timeout_ms, args.len() - 1);
    Ok(())
}

pub(super) const BZMPOP: Command = command! {
    name: "bzmpop",
    summary: "Like ZMPOP, but blocks while all the sorted sets are empty.",
    arguments: "timeout numkeys key... (MIN | MAX) [COUNT count]",
    arity: -5,
    group: SortedSet,
    since: "7.0.0",
    flags: WRITE | BLOCKING,
    categories: SORTED_SET,
    routing: FirstExisting,
    keys: [counted(2, RW | ACCESS | DELETE)],
    run: bzmpop,
};

pub(super) fn bzmpop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (keys, end, count) = mpop_arguments(args, 2)?;
    let timeout_ms = timeout_seconds(args[1])?;
    if !pop_first(ctx, keys, end, count, out)? {
        block_on(ctx, keys, timeout_ms, 1);
    }
    Ok(())
}
