//! Read-only commands that take no range: ZCARD, ZSCORE, ZMSCORE, ZRANK, ZREVRANK and ZSCAN.

use pontoon_keyspace::types::ZSet;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use crate::command::args::is;
use crate::command::scratch::ScratchVec;
use crate::command::{Args, CommandError, Ctx, scan};

/// ZCARD key
pub(super) fn zcard(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    out.len_int(ctx.zset(args[1])?.map_or(0, ZSet::len));
    Ok(())
}

/// ZSCORE key member
pub(crate) fn zscore(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let zset = ctx.zset(args[1])?;
    score(zset, args[2], out);
    Ok(())
}

/// ZMSCORE key member [member ...]
pub(crate) fn zmscore(
    ctx: &mut Ctx<'_>,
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

/// ZRANK and ZREVRANK key member [WITHSCORE]
pub(super) fn rank(
    ctx: &mut Ctx<'_>,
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

/// ZSCAN key cursor [MATCH pattern] [COUNT count] [NOSCORES]
pub(super) fn zscan(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cursor = scan::cursor(args[2])?;
    let Some(zset) = ctx.zset(args[1])? else {
        scan::nothing(out);
        return Ok(());
    };

    let (options, no_scores) = scan::options_with(args, scan::NOSCORES)?;
    // ZSCAN returns scores as bulk strings in both RESP2 and RESP3. Redis formats them differently
    // for a skiplist than for a listpack.
    let is_skiplist = zset.encoding() == "skiplist";
    let mut found = ScratchVec::new();
    let next = zset.scan(cursor, options.count, |member, score| {
        if options.matches(member) {
            found.push_copy(member, |copy| (copy, score));
        }
    });
    let found = found.finish()?;

    scan::reply(out, next, |out| {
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
