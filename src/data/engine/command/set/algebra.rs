//! Intersections, unions and differences of sets, returned or stored.
//!
//! Invariant: the input sets are never copied. The STORE commands build their result before they
//! replace the destination, because the destination may also be an input.

use pontoon_keyspace::rdb;
use pontoon_keyspace::types::{Set, View};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use crate::command::scratch::{self, ScratchVec};
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor, args as arg};

/// A set operation.
#[derive(Clone, Copy)]
enum Op {
    Inter,
    Union,
    Diff,
}

impl Op {
    /// Visits each member of the result once, until `take` returns false. A missing key is an empty
    /// set.
    fn visit<'a>(
        self,
        sets: &[Option<&'a Set>],
        take: impl FnMut(View<'a>) -> bool,
    ) -> Result<(), CommandError> {
        match self {
            Op::Inter => inter(sets, take),
            Op::Union => union(sets, take)?,
            Op::Diff => diff(sets, take)?,
        }
        Ok(())
    }
}

fn visit_while<'a>(
    members: impl Iterator<Item = View<'a>>,
    mut take: impl FnMut(View<'a>) -> bool,
) {
    for member in members {
        if !take(member) {
            return;
        }
    }
}

/// Visits the members of the intersection, by iterating over the smallest set and probing the
/// others.
fn inter<'a>(sets: &[Option<&'a Set>], take: impl FnMut(View<'a>) -> bool) {
    let Some(mut sets) = sets.iter().copied().collect::<Option<Vec<_>>>() else {
        return;
    };
    sets.sort_by_key(|set| set.len());
    if let Some((smallest, others)) = sets.split_first() {
        let members = smallest.iter();
        visit_while(
            members.filter(|m| others.iter().all(|set| set.contains(m))),
            take,
        );
    }
}

fn union<'a>(
    sets: &[Option<&'a Set>],
    mut take: impl FnMut(View<'a>) -> bool,
) -> Result<(), CommandError> {
    let sets: Vec<&Set> = sets.iter().copied().flatten().collect();
    let Some((first, others)) = sets.split_first() else {
        return Ok(());
    };
    if !first.iter().all(&mut take) {
        return Ok(());
    }

    // `seen` detects duplicates. It omits the members of the first set, which is probed directly,
    // and those of the last set, which no later set can repeat.
    let mut seen = hashbrown::HashSet::new();
    for (i, set) in others.iter().enumerate() {
        for member in set.iter().filter(|member| !first.contains(member)) {
            if seen.contains(&member) {
                continue;
            }
            if i + 1 < others.len() {
                if seen.len() == seen.capacity() {
                    scratch::check_table::<View<'_>>(seen.len() + 1)?;
                }
                seen.insert(member);
            }
            if !take(member) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Visits the members of the first set that are in no other set. Uses the cheaper of two methods:
/// probing the other sets for each member, or removing their members from a copy of the first set.
fn diff<'a>(
    sets: &[Option<&'a Set>],
    take: impl FnMut(View<'a>) -> bool,
) -> Result<(), CommandError> {
    let Some((Some(first), others)) = sets.split_first() else {
        return Ok(());
    };
    let mut others: Vec<&Set> = others.iter().copied().flatten().collect();
    if others.iter().any(|set| std::ptr::eq(*set, *first)) {
        return Ok(());
    }

    let probe_cost = first.len().saturating_mul(others.len() + 1) / 2;
    let removal_cost = others
        .iter()
        .fold(first.len(), |sum, set| sum.saturating_add(set.len()));
    if probe_cost <= removal_cost {
        // Probe the largest set first, because it is the most likely to match.
        others.sort_by_key(|set| std::cmp::Reverse(set.len()));
        let members = first.iter();
        visit_while(
            members.filter(|m| !others.iter().any(|set| set.contains(m))),
            take,
        );
        return Ok(());
    }

    scratch::check_table::<View<'_>>(first.len())?;
    let mut remaining: hashbrown::HashSet<View<'_>> = first.iter().collect();
    for member in others.into_iter().flat_map(Set::iter) {
        remaining.remove(&member);
    }
    // Return the members in the first set's order, as the probing method does.
    visit_while(first.iter().filter(|m| remaining.contains(m)), take);
    Ok(())
}

/// Looks up all keys, and then borrows their sets together.
fn lookup_sources<'a>(
    ctx: &'a mut Ctx<'_>,
    keys: Args<'_>,
) -> Result<Vec<Option<&'a Set>>, CommandError> {
    scratch::check_sources(keys.len())?;
    for key in keys {
        ctx.set(key)?;
    }
    let ctx = &*ctx;
    keys.iter().map(|key| ctx.peek_set(key)).collect()
}

/// Sorts the buffered integers and moves them to the reply.
fn flush_integers(ints: &mut Vec<i64>, out: &mut ReplyBuffer) {
    ints.sort_unstable();
    ints.drain(..).for_each(|int| out.bulk_int(int));
}

fn reply(
    ctx: &mut Ctx<'_>,
    op: Op,
    keys: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let ints_max = ctx.ks.limits.set_max_intset_entries;
    let sets = lookup_sources(ctx, keys)?;

    let header = out.deferred();
    let mut count = 0;
    // Redis builds a union or difference as an intset, which is sorted, until it reaches the first
    // non-integer member. To match its order, buffer the leading integers and sort them.
    let mut ints = Vec::new();
    let mut in_integer_prefix = !matches!(op, Op::Inter);
    op.visit(&sets, |member| {
        count += 1;
        if in_integer_prefix {
            if let Some(int) = number::parse_i64(&member)
                && ints.len() < ints_max
            {
                ints.push(int);
                return true;
            }
            in_integer_prefix = false;
            flush_integers(&mut ints, out);
        }
        out.bulk(&member);
        true
    })?;

    flush_integers(&mut ints, out);
    out.end_set(header, count);
    Ok(())
}

fn store(
    ctx: &mut Ctx<'_>,
    op: Op,
    event: &'static str,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let limits = ctx.ks.limits;
    let mut members = ScratchVec::new();
    op.visit(&lookup_sources(ctx, &args[2..])?, |member| {
        members.push(member)
    })?;
    let members = members.finish()?;
    scratch::check_collection(members.len(), members.iter().map(|m| m.len()).sum())?;
    let result = Set::of_distinct(&members, &limits);
    drop(members);

    out.len_int(result.len());
    ctx.store_result(args[1], rdb::Value::Set(result), (notify::SET, event))?;
    Ok(())
}

pub(super) const SINTER: Command = command! {
    name: "sinter",
    summary: "Lists the members that are in every set.",
    arguments: "key...",
    arity: -2,
    group: Set,
    since: "1.0.0",
    flags: READONLY,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [range(1, -1, 1, RO | ACCESS)],
    run: sinter,
};

pub(super) fn sinter(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply(ctx, Op::Inter, &args[1..], out)
}

pub(super) const SUNION: Command = command! {
    name: "sunion",
    summary: "Lists the members that are in any of the sets.",
    arguments: "key...",
    arity: -2,
    group: Set,
    since: "1.0.0",
    flags: READONLY,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [range(1, -1, 1, RO | ACCESS)],
    run: sunion,
};

pub(super) fn sunion(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply(ctx, Op::Union, &args[1..], out)
}

pub(super) const SDIFF: Command = command! {
    name: "sdiff",
    summary: "Lists the members of the first set that are in none of the others.",
    arguments: "key...",
    arity: -2,
    group: Set,
    since: "1.0.0",
    flags: READONLY,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [range(1, -1, 1, RO | ACCESS)],
    run: sdiff,
};

pub(super) fn sdiff(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply(ctx, Op::Diff, &args[1..], out)
}

pub(super) const SINTERSTORE: Command = command! {
    name: "sinterstore",
    summary: "Like SINTER, but stores the result in a key.",
    arguments: "destination key...",
    arity: -3,
    group: Set,
    since: "1.0.0",
    flags: WRITE | DENYOOM,
    categories: SET,
    keys: [one(1, RW | UPDATE), range(2, -1, 1, RO | ACCESS)],
    run: sinterstore,
};

pub(super) fn sinterstore(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    store(ctx, Op::Inter, "sinterstore", args, out)
}

pub(super) const SUNIONSTORE: Command = command! {
    name: "sunionstore",
    summary: "Like SUNION, but stores the result in a key.",
    arguments: "destination key...",
    arity: -3,
    group: Set,
    since: "1.0.0",
    flags: WRITE | DENYOOM,
    categories: SET,
    keys: [one(1, OW | UPDATE), range(2, -1, 1, RO | ACCESS)],
    run: sunionstore,
};

pub(super) fn sunionstore(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    store(ctx, Op::Union, "sunionstore", args, out)
}

pub(super) const SDIFFSTORE: Command = command! {
    name: "sdiffstore",
    summary: "Like SDIFF, but stores the result in a key.",
    arguments: "destination key...",
    arity: -3,
    group: Set,
    since: "1.0.0",
    flags: WRITE | DENYOOM,
    categories: SET,
    keys: [one(1, OW | UPDATE), range(2, -1, 1, RO | ACCESS)],
    run: sdiffstore,
};

pub(super) fn sdiffstore(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    store(ctx, Op::Diff, "sdiffstore", args, out)
}

pub(super) const SINTERCARD: Command = command! {
    name: "sintercard",
    summary: "Counts the members that are in every set.",
    arguments: "numkeys key... [LIMIT limit]",
    arity: -3,
    group: Set,
    since: "7.0.0",
    flags: READONLY,
    categories: SET,
    keys: [counted(1, RO | ACCESS)],
    run: sintercard,
};

pub(super) fn sintercard(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key_count = arg::int(args[1])
        .ok()
        .filter(|&n| n > 0)
        .ok_or(CommandError::new("ERR numkeys should be greater than 0"))?;
    let key_count = usize::try_from(key_count)
        .ok()
        .filter(|&n| n <= args.len() - 2)
        .ok_or(CommandError::new(
            "ERR Number of keys can't be greater than number of args",
        ))?;

    let mut limit = 0;
    let mut options = Cursor::from(args, 2 + key_count);
    while !options.is_empty() {
        if !options.keyword("limit") {
            return Err(CommandError::SYNTAX);
        }
        limit = arg::int(options.next()?)
            .ok()
            .and_then(|n| usize::try_from(n).ok())
            .ok_or(CommandError::new("ERR LIMIT can't be negative"))?;
    }

    let mut count = 0;
    inter(&lookup_sources(ctx, &args[2..2 + key_count])?, |_| {
        count += 1;
        limit == 0 || count < limit
    });
    out.len_int(count);
    Ok(())
}
