//! Commands that remove members: ZREM, ZREMRANGEBY*, ZPOPMIN, ZPOPMAX and ZMPOP.

use smallvec::SmallVec;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::rdb;
use pontoon_keyspace::types::{Small, ZSet};
use pontoon_resp::ReplyBuffer;

use super::query::By;
use super::range::Span;
use super::{Member, Shape, emit, range};
use crate::command::args::{int, is};
use crate::command::scratch;
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor};

/// Approximate number of bytes of members that a range removal copies and removes at a time.
const REMOVE_STEP_BYTES: usize = 32 * 1024;
/// Minimum number of removed members for which the sorted set may be rebuilt from the remaining
/// members, instead of removing members one by one.
const BULK_REMOVAL_MIN: usize = 64;
/// A sorted set is rebuilt only if at most this many members are kept for every two that are
/// removed. Building a member is faster than removing one, but it needs memory and is logged.
const KEPT_PER_TWO_REMOVED_MAX: usize = 3;

/// An end of a sorted set, from which members are popped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Min,
    Max,
}

impl End {
    fn event(self) -> &'static str {
        match self {
            End::Min => "zpopmin",
            End::Max => "zpopmax",
        }
    }
}

pub(super) const ZREM: Command = command! {
    name: "zrem",
    summary: "Removes members from a sorted set.",
    arguments: "key member...",
    arity: -3,
    group: SortedSet,
    since: "1.2.0",
    flags: WRITE | FAST,
    categories: SORTED_SET,
    keys: [one(1, RW | DELETE)],
    run: zrem,
};

fn zrem(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = args[1];
    ctx.zset_write(key)?;
    let mut removed = 0;
    let db = ctx.db;
    ctx.mutate_elements(key, &args[2..], |zset, member| {
        zset?.as_zset()?.score(member)?;
        removed += 1;
        Some(Mutation::ZSetDel { db, key, member })
    })?;

    notify_removed(ctx, key, removed, "zrem");
    out.len_int(removed);
    Ok(())
}

pub(super) const ZREMRANGEBYLEX: Command = command! {
    name: "zremrangebylex",
    summary: "Removes the members within a lexicographic range, if all scores are equal.",
    arguments: "key min max",
    arity: 4,
    group: SortedSet,
    since: "2.8.9",
    flags: WRITE,
    categories: SORTED_SET,
    keys: [one(1, RW | DELETE)],
    run: |ctx, args, out| range(ctx, args, out, By::Lex, "zremrangebylex"),
};

pub(super) const ZREMRANGEBYRANK: Command = command! {
    name: "zremrangebyrank",
    summary: "Removes the members within a rank range.",
    arguments: "key start stop",
    arity: 4,
    group: SortedSet,
    since: "2.0.0",
    flags: WRITE,
    categories: SORTED_SET,
    keys: [one(1, RW | DELETE)],
    run: |ctx, args, out| range(ctx, args, out, By::Rank, "zremrangebyrank"),
};

pub(super) const ZREMRANGEBYSCORE: Command = command! {
    name: "zremrangebyscore",
    summary: "Removes the members within a score range.",
    arguments: "key min:double max:double",
    arity: 4,
    group: SortedSet,
    since: "1.2.0",
    flags: WRITE,
    categories: SORTED_SET,
    keys: [one(1, RW | DELETE)],
    run: |ctx, args, out| range(ctx, args, out, By::Score, "zremrangebyscore"),
};

fn range(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    by: By,
    event: &'static str,
) -> Result<(), CommandError> {
    let key = args[1];
    let range = by.range(args[2], args[3])?;
    let span = ctx
        .zset_write(key)?
        .map_or(0..0, |zset| range.span(zset, false));

    out.len_int(span.len());
    remove_span(ctx, key, span, event)
}

pub(super) const ZPOPMAX: Command = command! {
    name: "zpopmax",
    summary: "Pops the members with the highest scores.",
    arguments: "key [count]",
    arity: -2,
    group: SortedSet,
    since: "5.0.0",
    flags: WRITE | FAST,
    categories: SORTED_SET,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| zpop(ctx, args, out, End::Max),
};

pub(super) const ZPOPMIN: Command = command! {
    name: "zpopmin",
    summary: "Pops the members with the lowest scores.",
    arguments: "key [count]",
    arity: -2,
    group: SortedSet,
    since: "5.0.0",
    flags: WRITE | FAST,
    categories: SORTED_SET,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| zpop(ctx, args, out, End::Min),
};

fn zpop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    end: End,
) -> Result<(), CommandError> {
    let count = match args {
        [_, _] => None,
        [_, _, count] => {
            let count = int(count).ok().and_then(|count| u64::try_from(count).ok());
            Some(count.ok_or(CommandError::OUT_OF_RANGE_POSITIVE)?)
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let Some(zset) = ctx.zset_write(args[1])? else {
        out.array(0);
        return Ok(());
    };

    let shape = count.map_or(Shape::Flat, |_| Shape::scores(true, out));
    let span = outermost(zset, end, count.unwrap_or(1));
    emit(
        out,
        span.len(),
        range::members(zset, span.clone(), end == End::Max),
        shape,
    );
    remove_span(ctx, args[1], span, end.event())
}

pub(super) const ZMPOP: Command = command! {
    name: "zmpop",
    summary: "Pops the lowest- or highest-scored members of the first non-empty sorted set.",
    arguments: "numkeys key... (MIN | MAX) [COUNT count]",
    arity: -4,
    group: SortedSet,
    since: "7.0.0",
    flags: WRITE,
    categories: SORTED_SET,
    routing: FirstExisting,
    keys: [counted(1, RW | ACCESS | DELETE)],
    run: zmpop,
};

fn zmpop(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (keys, end, count) = mpop_arguments(args, 1)?;
    if !pop_first(ctx, keys, end, count, out)? {
        out.null_array();
    }
    Ok(())
}

/// Pops from the first sorted set that exists, and replies with its key and the members. Returns
/// false, without replying, if none exists.
pub(crate) fn pop_first(
    ctx: &mut Ctx<'_>,
    keys: Args<'_>,
    end: End,
    count: u64,
    out: &mut ReplyBuffer,
) -> Result<bool, CommandError> {
    for key in keys {
        if let Some(zset) = ctx.zset_write(key)? {
            let span = outermost(zset, end, count);
            let members = range::members(zset, span.clone(), end == End::Max);
            out.array(2);
            out.bulk(key);
            emit(out, span.len(), members, Shape::Pairs);

            remove_span(ctx, key, span, end.event())?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Parses the arguments of ZMPOP or BZMPOP, starting at index `at`:
/// `numkeys key [key ...] MIN|MAX [COUNT count]`.
pub(crate) fn mpop_arguments(
    args: Args<'_>,
    at: usize,
) -> Result<(Args<'_>, End, u64), CommandError> {
    let at_least_one = |arg: &[u8], message| {
        let number = int(arg).ok().filter(|number| *number > 0);
        number
            .map(i64::unsigned_abs)
            .ok_or(CommandError::new(message))
    };

    let keys = at_least_one(args[at], "ERR numkeys should be greater than 0")?;
    let first = at + 1;
    let left = (args.len() - first) as u64;
    if keys >= left {
        return Err(CommandError::SYNTAX);
    }
    let keys = &args[first..first + keys as usize];

    let mut cursor = Cursor::from(args, first + keys.len());
    let end = if cursor.keyword("min") {
        End::Min
    } else if cursor.keyword("max") {
        End::Max
    } else {
        return Err(CommandError::SYNTAX);
    };

    let count = match cursor.rest() {
        [] => 1,
        [option, count, rest @ ..] if is(option, "count") => {
            let count = at_least_one(count, "ERR count should be greater than 0")?;
            if !rest.is_empty() {
                return Err(CommandError::SYNTAX);
            }
            count
        }
        _ => return Err(CommandError::SYNTAX),
    };
    Ok((keys, end, count))
}

/// Pops up to `count` members, starting with the lowest or highest score as `end` selects. Returns
/// no members if the key is missing.
pub(crate) fn pop(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    end: End,
    count: u64,
) -> Result<Vec<Member>, CommandError> {
    let Some(zset) = ctx.zset_write(key)? else {
        return Ok(Vec::new());
    };

    let span = outermost(zset, end, count);
    let members = scratch::scored_copies(range::members(zset, span.clone(), end == End::Max))?;
    remove_span(ctx, key, span, end.event())?;
    Ok(members)
}

fn outermost(zset: &ZSet, end: End, count: u64) -> Span {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    range::limit(0..zset.len(), end == End::Max, 0, count)
}

/// Removes the members with these ranks, and sends the notifications.
fn remove_span(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    mut span: Span,
    event: &'static str,
) -> Result<(), CommandError> {
    let count = span.len();
    if count >= BULK_REMOVAL_MIN {
        span.end -= remove_in_bulk(ctx, key, span.clone())?;
    }

    let db = ctx.db;
    let mut step = SmallVec::<Small, 2>::new();
    while !span.is_empty()
        && let Some(zset) = ctx.peek_zset(key)?
    {
        let mut bytes = 0;
        for (member, _) in range::members(zset, span.clone(), false) {
            step.push(Small::new(member));
            bytes += size_of::<Small>() + member.len();
            if bytes >= REMOVE_STEP_BYTES {
                break;
            }
        }

        span.end -= step.len();
        ctx.mutate_elements(key, &step, |_, member| {
            Some(Mutation::ZSetDel { db, key, member })
        })?;
        step.clear();
    }

    notify_removed(ctx, key, count, event);
    Ok(())
}

/// Removes a large range of ranks by deleting the key and adding back the other members, if those
/// are not many more. Returns the number of members removed, which may be 0. They are the last ones of
/// `span`; the caller must remove the rest.
fn remove_in_bulk(ctx: &mut Ctx<'_>, key: &[u8], mut span: Span) -> Result<usize, CommandError> {
    let db = ctx.db;
    let Some(zset) = ctx.peek_zset(key)? else {
        return Ok(0);
    };

    let len = zset.len();
    if span.len() < len {
        // Keep enough members that the rebuilt set is still a skiplist. The caller then removes
        // those extra members one by one.
        let skiplist_min = ctx.ks.limits.zset_max_listpack_entries.saturating_add(1);
        span.start += skiplist_min
            .saturating_sub(len - span.len())
            .min(span.len());
    }
    let kept_len = len - span.len();
    if 2 * kept_len > KEPT_PER_TWO_REMOVED_MAX * span.len() {
        return Ok(0);
    }

    let kept = || {
        let before = range::members(zset, 0..span.start, false);
        let mut both = before.chain(range::members(zset, span.end..len, false));
        (0..kept_len).map(move |_| both.next().expect("the ranges have this many members"))
    };
    // Removing members one by one needs no memory.
    let Ok(kept) = super::build(kept, &ctx.ks.limits) else {
        return Ok(0);
    };
    let at = ctx.peek_entry(db, key).map_or(0, |entry| entry.expire_at);
    let changes = ctx.turn.count + span.len() as u64;

    ctx.mutate(Mutation::Del { db, key })?;
    if kept_len > 0 {
        ctx.put_value(key, rdb::Value::ZSet(kept), 0)?;
        if at != 0 {
            ctx.mutate(Mutation::Expire { db, key, at })?;
        }
    }

    // Redis counts one change for each removed member.
    ctx.turn.count = changes;
    Ok(span.len())
}

/// Raises the keyspace notification `event` if members were removed, and also `del` if the sorted
/// set is now empty.
fn notify_removed(ctx: &mut Ctx<'_>, key: &[u8], removed: usize, event: &'static str) {
    if removed == 0 {
        return;
    }
    ctx.notify(notify::ZSET, event, key);
    if ctx.peek_entry(ctx.db, key).is_none() {
        ctx.notify(notify::GENERIC, "del", key);
    }
}
