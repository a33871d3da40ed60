//! Set commands that work on the named members, or on all members of one set.

use pontoon_keyspace::ValueRef;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::Set;
use pontoon_resp::ReplyBuffer;

use crate::command::scratch::ScratchVec;
use crate::command::settings::notify;
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Lookups, scan};

fn contains(ctx: &Ctx<'_>, key: &[u8], member: &[u8]) -> Result<bool, CommandError> {
    Ok(ctx.peek_set(key)?.is_some_and(|set| set.contains(member)))
}

fn is_member(set: Option<ValueRef<'_>>, member: &[u8]) -> bool {
    set.and_then(ValueRef::as_set)
        .is_some_and(|set| set.contains(member))
}

/// Adds members to a set that was already looked up. Returns how many are new.
fn add(ctx: &mut Ctx<'_>, key: &[u8], members: Args<'_>) -> Result<i64, CommandError> {
    let db = ctx.db;
    let mut added = 0;
    ctx.mutate_elements(key, members, |set, member| {
        let is_new = !is_member(set, member);
        added += i64::from(is_new);
        is_new.then_some(Mutation::SetAdd { db, key, member })
    })?;
    Ok(added)
}

/// Removes members from a set that was already looked up. Returns how many existed.
fn remove(ctx: &mut Ctx<'_>, key: &[u8], members: Args<'_>) -> Result<i64, CommandError> {
    let db = ctx.db;
    let mut removed = 0;
    ctx.mutate_elements(key, members, |set, member| {
        let exists = is_member(set, member);
        removed += i64::from(exists);
        exists.then_some(Mutation::SetDel { db, key, member })
    })?;
    Ok(removed)
}

/// Raises the keyspace notification `event` after members were removed, and also `del` if the set
/// is now empty.
pub(super) fn notify_removed(ctx: &mut Ctx<'_>, key: &[u8], event: &'static str) {
    ctx.notify(notify::SET, event, key);
    if ctx.peek_entry(ctx.db, key).is_none() {
        ctx.notify(notify::GENERIC, "del", key);
    }
}

pub(super) const SADD: Command = command! {
    name: "sadd",
    summary: "Adds members to a set.",
    arguments: "key member...",
    arity: -3,
    group: Set,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: SET,
    properties: OFTEN_REDUNDANT,
    keys: [one(1, RW | INSERT)],
    run: sadd,
};

pub(super) fn sadd(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    ctx.set_write(key)?;
    let added = add(ctx, key, &args[2..])?;

    if added > 0 {
        ctx.notify(notify::SET, "sadd", key);
    }
    out.int(added);
    Ok(())
}

pub(super) const SREM: Command = command! {
    name: "srem",
    summary: "Removes members from a set.",
    arguments: "key member...",
    arity: -3,
    group: Set,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: SET,
    keys: [one(1, RW | DELETE)],
    run: srem,
};

pub(super) fn srem(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    ctx.set_write(key)?;
    let count = remove(ctx, key, &args[2..])?;

    if count > 0 {
        notify_removed(ctx, key, "srem");
    }
    out.int(count);
    Ok(())
}

pub(super) const SMOVE: Command = command! {
    name: "smove",
    summary: "Moves a member between two sets.",
    arguments: "source destination member",
    arity: 4,
    group: Set,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: SET,
    properties: KEEPS_MEMORY,
    keys: [one(1, RW | ACCESS | DELETE), one(2, RW | INSERT)],
    run: smove,
};

pub(super) fn smove(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let from = args[1];
    let to = args[2];
    let member = args[3];
    ctx.entry_write(from);
    ctx.entry_write(to);

    // The destination's type is checked only if the source exists.
    if ctx.peek_set(from)?.is_none() {
        out.int(0);
        return Ok(());
    }
    ctx.peek_set(to)?;
    if from == to || !contains(ctx, from, member)? {
        out.int(contains(ctx, from, member)?.into());
        return Ok(());
    }

    remove(ctx, from, &[member])?;
    notify_removed(ctx, from, "srem");
    if add(ctx, to, &[member])? > 0 {
        ctx.notify(notify::SET, "sadd", to);
    }
    out.int(1);
    Ok(())
}

pub(super) const SCARD: ReadCommand = command! {
    name: "scard",
    summary: "Counts the members of a set.",
    arguments: "key",
    arity: 2,
    group: Set,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: SET,
    needs_values: Never,
    keys: [one(1, RO)],
    run: read!(scard),
};

pub(super) fn scard(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let len = match ctx.cold_len(args[1], "set")? {
        Some(len) => len,
        None => ctx.set(args[1])?.map_or(0, Set::len),
    };
    out.len_int(len);
    Ok(())
}

pub(super) const SISMEMBER: ReadCommand = command! {
    name: "sismember",
    summary: "Checks whether a set contains a member.",
    arguments: "key member",
    arity: 3,
    group: Set,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: SET,
    keys: [one(1, RO)],
    run: read!(sismember),
};

pub(super) fn sismember(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let set = ctx.set(args[1])?;
    out.int(set.is_some_and(|s| s.contains(args[2])).into());
    Ok(())
}

pub(super) const SMISMEMBER: ReadCommand = command! {
    name: "smismember",
    summary: "Checks which of several members a set contains.",
    arguments: "key member...",
    arity: -3,
    group: Set,
    since: "6.2.0",
    flags: READONLY | FAST,
    categories: SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(smismember),
};

pub(super) fn smismember(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let set = ctx.set(args[1])?;
    out.array(args.len() - 2);
    for member in &args[2..] {
        out.int(set.is_some_and(|s| s.contains(member)).into());
    }
    Ok(())
}

pub(super) const SMEMBERS: ReadCommand = command! {
    name: "smembers",
    summary: "Lists all members of a set.",
    arguments: "key",
    arity: 2,
    group: Set,
    since: "1.0.0",
    flags: READONLY,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [one(1, RO | ACCESS)],
    run: read!(smembers),
};

pub(super) fn smembers(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let limit = ctx.element_limit();
    let Some(set) = ctx.set(args[1])? else {
        out.set(0);
        return Ok(());
    };
    limit.check(set.len())?;

    out.set(set.len());
    set.iter().for_each(|member| out.bulk(&member));
    Ok(())
}

pub(super) const SSCAN: Command = command! {
    name: "sscan",
    summary: "Scans a set with a cursor.",
    arguments: "key cursor [MATCH pattern] [COUNT count]",
    arity: -3,
    group: Set,
    since: "2.8.0",
    flags: READONLY,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: sscan,
};

pub(super) fn sscan(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cursor = scan::CollectionCursor::parse(ctx.ks, args[2])?;
    let Some(set) = ctx.set(args[1])? else {
        scan::nothing(out);
        return Ok(());
    };

    let options = scan::options(args)?;
    let mut found = ScratchVec::new();
    let next = set.scan(cursor.position, options.count, |member| {
        if options.matches(member) {
            found.push_copy(member, |copy| copy);
        }
    });
    let found = found.finish()?;

    scan::reply(out, cursor.next(next), |out| {
        found.iter().for_each(|member| out.bulk(member));
        found.len()
    });
    Ok(())
}
