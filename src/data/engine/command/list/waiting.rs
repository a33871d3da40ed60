//! The blocking list commands: BLPOP, BRPOP, BLMPOP, BLMOVE and BRPOPLPUSH.
//!
//! Each command first tries its non-blocking form. If all of its lists are empty, it blocks the
//! client, and is rerun when one of those keys changes (see `blocked.rs`).

use pontoon_resp::ReplyBuffer;

use super::End;
use super::pop::{Multi, move_one, pop_first, take};
use crate::command::blocking::{Block, Kind, timeout_seconds};
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor};

/// Blocks the client on `keys`. `timeout_at` is the index of the timeout argument.
fn block_on(
    ctx: &mut Ctx<'_>,
    keys: Args<'_>,
    (timeout_ms, timeout_at): (u64, usize),
    null_array: bool,
) {
    ctx.block(Block {
        keys: keys.iter().map(|key| Box::from(*key)).collect(),
        kind: Kind::List,
        timeout_ms,
        timeout_at,
        on_gone: false,
        null_array,
        args: None,
    });
}

pub(super) const BLPOP: Command = command! {
    name: "blpop",
    summary: "Pops the first element of the first non-empty list, blocking until there is one.",
    arguments: "key... timeout",
    arity: -3,
    group: List,
    since: "2.0.0",
    flags: WRITE | BLOCKING,
    categories: LIST,
    routing: FirstExisting,
    keys: [range(1, -2, 1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| bpop(ctx, args, out, End::Left),
};

pub(super) const BRPOP: Command = command! {
    name: "brpop",
    summary: "Pops the last element of the first non-empty list, blocking until there is one.",
    arguments: "key... timeout",
    arity: -3,
    group: List,
    since: "2.0.0",
    flags: WRITE | BLOCKING,
    categories: LIST,
    routing: FirstExisting,
    keys: [range(1, -2, 1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| bpop(ctx, args, out, End::Right),
};

/// BLPOP and BRPOP.
pub(super) fn bpop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    end: End,
) -> Result<(), CommandError> {
    let timeout_ms = timeout_seconds(args[args.len() - 1])?;
    let keys = &args[1..args.len() - 1];

    for key in keys {
        let Some(list) = ctx.list_write(key)? else {
            continue;
        };
        out.array(2);
        out.bulk(key);
        let first = match end {
            End::Left => list.get(0),
            End::Right => list.get(list.len() - 1),
        };
        out.bulk_or_null(first);
        return take(ctx, key, end, 1);
    }

    block_on(ctx, keys, (timeout_ms, args.len() - 1), true);
    Ok(())
}

pub(super) const BLMPOP: Command = command! {
    name: "blmpop",
    summary: "Like LMPOP, but blocks while all the lists are empty.",
    arguments: "timeout numkeys key... (LEFT | RIGHT) [COUNT count]",
    arity: -5,
    group: List,
    since: "7.0.0",
    flags: WRITE | BLOCKING,
    categories: LIST,
    routing: FirstExisting,
    keys: [counted(2, RW | ACCESS | DELETE)],
    run: blmpop,
};

pub(super) fn blmpop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let multi = Multi::parse(Cursor::from(args, 2))?;
    let timeout_ms = timeout_seconds(args[1])?;
    if !pop_first(ctx, &multi, out)? {
        block_on(ctx, multi.keys, (timeout_ms, 1), true);
    }
    Ok(())
}

pub(super) const BLMOVE: Command = command! {
    name: "blmove",
    summary: "Like LMOVE, but blocks while the source list is empty.",
    arguments: "source destination (LEFT | RIGHT) (LEFT | RIGHT) timeout",
    arity: 6,
    group: List,
    since: "6.2.0",
    flags: WRITE | DENYOOM | BLOCKING,
    categories: LIST,
    keys: [one(1, RW | ACCESS | DELETE), one(2, RW | INSERT)],
    run: blmove,
};

pub(super) fn blmove(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let from = End::parse(args[3])?;
    let to = End::parse(args[4])?;
    move_or_wait(ctx, (args[1], from), (args[2], to), (args, 5), out)
}

pub(super) const BRPOPLPUSH: Command = command! {
    name: "brpoplpush",
    summary: "Like RPOPLPUSH, but blocks while the source list is empty. Deprecated: use BLMOVE.",
    arguments: "source destination timeout",
    arity: 4,
    group: List,
    since: "2.2.0",
    flags: WRITE | DENYOOM | BLOCKING | DEPRECATED,
    categories: LIST,
    keys: [one(1, RW | ACCESS | DELETE), one(2, RW | INSERT)],
    run: brpoplpush,
};

pub(super) fn brpoplpush(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let from = (args[1], End::Right);
    let to = (args[2], End::Left);
    move_or_wait(ctx, from, to, (args, 3), out)
}

fn move_or_wait(
    ctx: &mut Ctx<'_>,
    from: (&[u8], End),
    to: (&[u8], End),
    (args, timeout_at): (Args<'_>, usize),
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let timeout_ms = timeout_seconds(args[timeout_at])?;
    match move_one(ctx, from, to)? {
        Some(value) => out.bulk(&value),
        None => block_on(ctx, &[from.0], (timeout_ms, timeout_at), false),
    }
    Ok(())
}
