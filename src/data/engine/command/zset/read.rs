//! Read-only commands that take no range: ZCARD, ZSCORE, ZMSCORE, ZRANK, ZREVRANK and ZSCAN.

use pontoon_keyspace::types::ZSet;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use crate::command::args::is;
use crate::command::scratch::ScratchVec;
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Lookups, scan};

pub(super) const ZCARD: ReadCommand = command! {
    name: "zcard",
    summary: "Counts the members of a sorted set.",
    arguments: "key",
    arity: 2,
    group: SortedSet,
    since: "1.2.0",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    needs_values: Never,
    keys: [one(1, RO)],
    run: read!(zcard),
};

pub(super) fn zcard(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let len = match ctx.cold_len(args[1], "zset")? {
        Some(len) => len,
        None => ctx.zset(args[1])?.map_or(0, ZSet::len),
    };
    out.len_int(len);
    Ok(())
}

pub(super) const ZSCORE: ReadCommand = command! {
    name: "zscore",
    summary: "Returns a member's score.",
    arguments: "key member",
    arity: 3,
    group: SortedSet,
    since: "1.2.0",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(zscore),
};

pub(crate) fn zscore(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let zset = ctx.zset(args[1])?;
    score(zset, args[2], out);
    Ok(())
}

pub(super) const ZMSCORE: ReadCommand = command! {
    name: "zmscore",
    summary: "Returns the scores of several members.",
    arguments: "key member...",
    arity: -3,
    group: SortedSet,
    since: "6.2.0",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(zmscore),
};

pub(crate) fn zmscore(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let zset = ctx.zset(args[1])?;
    let members = &args[2..];
    out.array(members.len());
    members.iter().for_each(|member| score(zset, member, out));
    Ok(())
}

fn score(zset: Option<&ZSet>, member: &[u8], out: &mut ReplyBuffer) {
    match zset.and_then(|zset| zset.score(member)) {
        Some(score) => out.double(score),
        None => out.null(),
    }
}

pub(super) const ZRANK: ReadCommand = command! {
    name: "zrank",
    summary: "Returns a member's rank, counted from the lowest score.",
    arguments: "key member [WITHSCORE]",
    arity: -3,
    group: SortedSet,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| rank(ctx, args, out, false)),
};

pub(super) const ZREVRANK: ReadCommand = command! {
    name: "zrevrank",
    summary: "Returns a member's rank, counted from the highest score.",
    arguments: "key member [WITHSCORE]",
    arity: -3,
    group: SortedSet,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| rank(ctx, args, out, true)),
};

pub(super) fn rank(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    rev: bool,
) -> Result<(), CommandError> {
    let with_score = match args {
        [_, _, _] => false,
        [_, _, _, option] if is(option, "withscore") => true,
        [_, _, _, _] => return Err(CommandError::SYNTAX),
        _ => return Err(CommandError::arity(if rev { "zrevrank" } else { "zrank" })),
    };

    let zset = ctx.zset(args[1])?;
    let found = zset.and_then(|zset| {
        let rank = zset.rank(args[2])?;
        let rank = if rev { zset.len() - 1 - rank } else { rank };
        Some((rank, zset.score(args[2])?))
    });

    match found {
        Some((rank, score)) if with_score => {
            out.array(2);
            out.len_int(rank);
            out.double(score);
        }
        Some((rank, _)) => out.len_int(rank),
        None if with_score => out.null_array(),
        None => out.null(),
    }
    Ok(())
}

pub(super) const ZSCAN: Command = command! {
    name: "zscan",
    summary: "Scans a sorted set with a cursor.",
    arguments: "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
    arity: -3,
    group: SortedSet,
    since: "2.8.0",
    flags: READONLY,
    categories: SORTED_SET,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: zscan,
};

pub(super) fn zscan(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cursor = scan::CollectionCursor::parse(ctx.ks, args[2])?;
    let Some(zset) = ctx.zset(args[1])? else {
        scan::nothing(out);
        return Ok(());
    };

    let (options, no_scores) = scan::options_with(args, scan::NOSCORES)?;
    // ZSCAN returns scores as bulk strings in both RESP2 and RESP3. Redis formats them differently
    // for a skiplist than for a listpack.
    let is_skiplist = zset.encoding() == "skiplist";
    let mut found = ScratchVec::new();
    let next = zset.scan(cursor.position, options.count, |member, score| {
        if options.matches(member) {
            found.push_copy(member, |copy| (copy, score));
        }
    });
    let found = found.finish()?;

    scan::reply(out, cursor.next(next), |out| {
        for (member, score) in &found {
            out.bulk(member);
            if no_scores {
                continue;
            }
            if is_skiplist {
                out.bulk(&number::format_significant(*score));
            } else {
                out.bulk_double(*score);
            }
        }
        found.len() * if no_scores { 1 } else { 2 }
    });
    Ok(())
}
