//! LINSERT, LREM, LSET, LTRIM.

use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::types::List;
use pontoon_resp::ReplyBuffer;

use super::{End, drop_elements, index, notify_removed, push_elements, resolve_range};
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, args};

pub(super) const LINSERT: Command = command! {
    name: "linsert",
    summary: "Inserts a list element before or after another.",
    arguments: "key (BEFORE | AFTER) pivot element",
    arity: 5,
    group: List,
    since: "2.2.0",
    flags: WRITE | DENYOOM,
    categories: LIST,
    keys: [one(1, RW | INSERT)],
    run: linsert,
};

pub(crate) fn linsert(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let after = args::is(args[2], "after");
    if !after && !args::is(args[2], "before") {
        return Err(CommandError::SYNTAX);
    }

    let Some(list) = ctx.list_write(args[1])? else {
        out.int(0);
        return Ok(());
    };
    let len = list.len();
    let Some(pivot) = list.iter().position(|element| element == args[3]) else {
        out.int(-1);
        return Ok(());
    };

    ctx.mutate(Mutation::ListInsert {
        db: ctx.db,
        key: args[1],
        index: pivot as u64 + u64::from(after),
        value: args[4],
    })?;
    ctx.notify(notify::LIST, "linsert", args[1]);
    out.len_int(len + 1);
    Ok(())
}

pub(super) const LSET: Command = command! {
    name: "lset",
    summary: "Replaces the list element at an index.",
    arguments: "key index element",
    arity: 4,
    group: List,
    since: "1.0.0",
    flags: WRITE | DENYOOM,
    categories: LIST,
    keys: [one(1, RW | UPDATE)],
    run: lset,
};

pub(crate) fn lset(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let Some(list) = ctx.list_write(args[1])? else {
        return Err(CommandError::NO_KEY);
    };
    let index = index(args::int(args[2])?, list.len()).ok_or(CommandError::INDEX)?;
    ctx.mutate(Mutation::ListSet {
        db: ctx.db,
        key: args[1],
        index: index as u64,
        value: args[3],
    })?;
    ctx.notify(notify::LIST, "lset", args[1]);
    out.ok();
    Ok(())
}

pub(super) const LTRIM: Command = command! {
    name: "ltrim",
    summary: "Trims a list to the elements between two indexes.",
    arguments: "key start stop",
    arity: 4,
    group: List,
    since: "1.0.0",
    flags: WRITE,
    categories: LIST,
    keys: [one(1, RW | DELETE)],
    run: ltrim,
};

pub(super) fn ltrim(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let start = args::int(args[2])?;
    let stop = args::int(args[3])?;
    let key = args[1];

    if let Some(list) = ctx.list_write(key)? {
        let len = list.len();
        let (first, kept) = resolve_range(start, stop, len);
        if kept == len {
            // Nothing is removed, but Redis still counts the LTRIM as a write.
            ctx.touched(ctx.db, key);
        } else if kept == 0 {
            drop_elements(ctx, key, End::Left, len)?;
        } else {
            drop_elements(ctx, key, End::Left, first)?;
            drop_elements(ctx, key, End::Right, len - first - kept)?;
        }
        notify_removed(ctx, "ltrim", key);
    }
    out.ok();
    Ok(())
}

pub(super) const LREM: Command = command! {
    name: "lrem",
    summary: "Removes the list elements that equal a value.",
    arguments: "key count element",
    arity: 4,
    group: List,
    since: "1.0.0",
    flags: WRITE,
    categories: LIST,
    keys: [one(1, RW | DELETE)],
    run: lrem,
};

pub(super) fn lrem(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let count = args::int(args[2])?;
    let key = args[1];
    let Some(list) = ctx.list_write(key)? else {
        out.int(0);
        return Ok(());
    };
    let len = list.len();
    let indexes = find_matches(list, args[3], count);
    if !indexes.is_empty() {
        remove(ctx, key, len, &indexes)?;
        notify_removed(ctx, "lrem", key);
    }
    out.len_int(indexes.len());
    Ok(())
}

/// Returns the indexes that LREM removes, in ascending order: the first `count` matches, the last
/// ones if `count` is negative, or all if it is 0.
fn find_matches(list: &List, value: &[u8], count: i64) -> Vec<usize> {
    let max = match usize::try_from(count.unsigned_abs()) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(max) => max,
    };
    if count >= 0 {
        let hits = list.iter().enumerate().filter(|(_, v)| *v == value);
        return hits.map(|(i, _)| i).take(max).collect();
    }

    let last = list.len() - 1;
    let hits = list.iter_back_from(last).enumerate();
    let hits = hits.filter(|(_, v)| *v == value).take(max);
    let mut indexes: Vec<usize> = hits.map(|(i, _)| last - i).collect();
    indexes.reverse();
    indexes
}

/// The cost of popping an element and pushing it back, as a multiple of the cost of shifting it by
/// one position. Pushing it back costs more because the element is written to the log again.
const MOVES_PER_REWRITE: usize = 4;

/// Removes the list elements at `indexes`, which are in ascending order. Those at either end of the
/// list are popped.
///
/// Before cluster version 3, each removal from the middle rewrites the shorter side of the list in
/// the store. If that would take quadratic time, this function instead pops from one end through
/// the furthest index, and pushes back the elements that must stay.
fn remove(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    len: usize,
    indexes: &[usize],
) -> Result<(), CommandError> {
    let tail = indexes.iter().rev().zip((0..len).rev());
    let tail = tail.take_while(|(position, i)| **position == *i).count();
    drop_elements(ctx, key, End::Right, tail)?;
    let len = len - tail;
    let indexes = &indexes[..indexes.len() - tail];

    let head = indexes.iter().zip(0..).take_while(|(p, i)| **p == *i);
    let head = head.count();
    drop_elements(ctx, key, End::Left, head)?;
    let len = len - head;
    let indexes = &indexes[head..];

    let (Some(first), Some(last)) = (indexes.first(), indexes.last()) else {
        return Ok(());
    };
    // Neither end of the remaining list is a match, so popping up to the furthest match cannot
    // empty the list and delete the key.
    let first = first - head;
    let last = last - head;
    let front = last + 1;
    let back = len - first;
    let moves: usize = indexes
        .iter()
        .map(|p| (p - head).min(len - (p - head)))
        .sum();

    let leaves_holes = ctx.ks.system.cluster_version() >= version::PARTIAL_WRITES;
    if leaves_holes || moves <= MOVES_PER_REWRITE * 2 * front.min(back) {
        for position in indexes.iter().rev() {
            ctx.mutate(Mutation::ListRemove {
                db: ctx.db,
                key,
                index: (position - head) as u64,
            })?;
        }
        return Ok(());
    }

    let (end, taken) = if front < back {
        (End::Left, 0..front)
    } else {
        (End::Right, first..len)
    };
    let Some(list) = ctx.list_write(key)? else {
        return Ok(());
    };
    let mut removed = indexes.iter().map(|p| p - head).peekable();
    let elements = taken.clone().zip(list.iter_from(taken.start));
    let kept = elements.filter(|(i, _)| removed.next_if_eq(i).is_none());
    let mut kept: Vec<Box<[u8]>> = kept.map(|(_, v)| v.into()).collect();
    if end == End::Left {
        kept.reverse();
    }

    drop_elements(ctx, key, end, taken.len())?;
    for value in &kept {
        push_elements(ctx, key, end, &[value])?;
    }
    Ok(())
}
