//! Read-only hash commands.

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use pontoon_resp::ReplyBuffer;

use super::LiveHash;
use crate::command::random::{self, Count};
use crate::command::scratch::ScratchVec;
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Lookups, scan};

pub(super) const HGET: ReadCommand = command! {
    name: "hget",
    summary: "Reads one field of a hash.",
    arguments: "key field",
    arity: 3,
    group: Hash,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO | ACCESS)],
    run: read!(hget),
};

pub(super) fn hget(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let hash = ctx.live_hash(args[1])?;
    out.bulk_or_null(hash.and_then(|h| h.get(args[2])));
    Ok(())
}

pub(super) const HMGET: ReadCommand = command! {
    name: "hmget",
    summary: "Reads several fields of a hash.",
    arguments: "key field...",
    arity: -3,
    group: Hash,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO | ACCESS)],
    run: read!(hmget),
};

pub(super) fn hmget(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let hash = ctx.live_hash(args[1])?;
    out.array(args.len() - 2);
    for field in &args[2..] {
        out.bulk_or_null(hash.and_then(|h| h.get(field)));
    }
    Ok(())
}

pub(super) const HEXISTS: ReadCommand = command! {
    name: "hexists",
    summary: "Checks whether a hash has a field.",
    arguments: "key field",
    arity: 3,
    group: Hash,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO)],
    run: read!(hexists),
};

pub(super) fn hexists(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let hash = ctx.live_hash(args[1])?;
    out.int(hash.is_some_and(|h| h.get(args[2]).is_some()).into());
    Ok(())
}

pub(super) const HLEN: ReadCommand = command! {
    name: "hlen",
    summary: "Counts the fields of a hash.",
    arguments: "key",
    arity: 2,
    group: Hash,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: HASH,
    needs_values: Never,
    keys: [one(1, RO)],
    run: read!(hlen),
};

pub(super) fn hlen(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let len = match ctx.cold_len(args[1], "hash")? {
        Some(len) => len,
        None => ctx.live_hash(args[1])?.map_or(0, LiveHash::len_bounded),
    };
    out.len_int(len);
    Ok(())
}

pub(super) const HSTRLEN: ReadCommand = command! {
    name: "hstrlen",
    summary: "Returns the length of a hash field's value.",
    arguments: "key field",
    arity: 3,
    group: Hash,
    since: "3.2.0",
    flags: READONLY | FAST,
    categories: HASH,
    keys: [one(1, RO)],
    run: read!(hstrlen),
};

pub(super) fn hstrlen(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let value = ctx.live_hash(args[1])?.and_then(|h| h.get(args[2]));
    out.len_int(value.map_or(0, <[u8]>::len));
    Ok(())
}

pub(super) const HGETALL: ReadCommand = command! {
    name: "hgetall",
    summary: "Reads a whole hash.",
    arguments: "key",
    arity: 2,
    group: Hash,
    since: "2.0.0",
    flags: READONLY,
    categories: HASH,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [one(1, RO | ACCESS)],
    run: read!(hgetall),
};

pub(super) fn hgetall(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let limit = ctx.element_limit();
    let Some(hash) = ctx.live_hash(args[1])? else {
        out.map(0);
        return Ok(());
    };
    limit.check(hash.len_bounded())?;

    out.map(hash.len());
    for (field, value) in hash.pairs() {
        out.bulk(field);
        out.bulk(value);
    }
    Ok(())
}

pub(super) const HKEYS: ReadCommand = command! {
    name: "hkeys",
    summary: "Lists the fields of a hash.",
    arguments: "key",
    arity: 2,
    group: Hash,
    since: "2.0.0",
    flags: READONLY,
    categories: HASH,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [one(1, RO | ACCESS)],
    run: read!(hkeys),
};

pub(super) fn hkeys(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_column(ctx, args, out, |(field, _)| field)
}

pub(super) const HVALS: ReadCommand = command! {
    name: "hvals",
    summary: "Lists the values of a hash.",
    arguments: "key",
    arity: 2,
    group: Hash,
    since: "2.0.0",
    flags: READONLY,
    categories: HASH,
    tips: [NONDETERMINISTIC_OUTPUT_ORDER],
    keys: [one(1, RO | ACCESS)],
    run: read!(hvals),
};

pub(super) fn hvals(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    reply_column(ctx, args, out, |(_, value)| value)
}

fn reply_column(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    select: impl for<'a> Fn((&'a [u8], &'a [u8])) -> &'a [u8],
) -> Result<(), CommandError> {
    let limit = ctx.element_limit();
    let Some(hash) = ctx.live_hash(args[1])? else {
        out.array(0);
        return Ok(());
    };
    limit.check(hash.len_bounded())?;

    out.array(hash.len());
    for pair in hash.pairs() {
        out.bulk(select(pair));
    }
    Ok(())
}

pub(super) const HSCAN: Command = command! {
    name: "hscan",
    summary: "Scans a hash with a cursor.",
    arguments: "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
    arity: -3,
    group: Hash,
    since: "2.8.0",
    flags: READONLY,
    categories: HASH,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: hscan,
};

pub(super) fn hscan(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cursor = scan::CollectionCursor::parse(ctx.ks, args[2])?;
    let Some(hash) = ctx.live_hash(args[1])? else {
        scan::nothing(out);
        return Ok(());
    };

    let (options, names_only) = scan::options_with(args, scan::NOVALUES)?;
    let mut found = ScratchVec::new();
    let next = hash.scan(cursor.position, options.count, |field, value| {
        if options.matches(field) {
            found.push_copy(field, |copy| copy);
            if !names_only {
                found.push_copy(value, |copy| copy);
            }
        }
    });
    let found = found.finish()?;

    scan::reply(out, cursor.next(next), |out| {
        found.iter().for_each(|item| out.bulk(item));
        found.len()
    });
    Ok(())
}

pub(super) const HRANDFIELD: Command = command! {
    name: "hrandfield",
    summary: "Picks random fields from a hash.",
    arguments: "key [count [WITHVALUES]]",
    arity: -2,
    group: Hash,
    since: "6.2.0",
    flags: READONLY,
    categories: HASH,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: hrandfield,
};

pub(super) fn hrandfield(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut rng = SmallRng::from_rng(&mut *ctx.rng);
    if args.len() == 2 {
        let field = ctx.live_hash(args[1])?.and_then(|h| h.random(&mut rng));
        out.bulk_or_null(field.map(|(field, _)| field));
        return Ok(());
    }

    let (count, with_values) = Count::with_option(args, "withvalues")?;
    let Some(hash) = ctx.live_hash(args[1])? else {
        out.array(0);
        return Ok(());
    };

    // RESP3 nests each pair, RESP2 sees one flat array.
    let nested = with_values && out.is_resp3();
    let per_field = if with_values && !nested { 2 } else { 1 };
    let write = |out: &mut ReplyBuffer, field: &[u8], value: &[u8]| {
        if nested {
            out.array(2);
        }
        out.bulk(field);
        if with_values {
            out.bulk(value);
        }
    };

    match count {
        Count::Distinct(count) => {
            let len = hash.len();
            out.array(count.min(len) * per_field);
            random::distinct(
                &mut rng,
                len,
                count,
                hash.pairs(),
                |rng| hash.random(rng),
                |field, value| write(out, field, value),
            );
            Ok(())
        }
        Count::Repeated(count) => {
            out.array(count.saturating_mul(per_field));
            // For many draws, listing the live fields once is cheaper than skipping expired ones
            // each time.
            let listed: Option<Vec<_>> =
                (hash.has_expired() && count > hash.len_bounded()).then(|| hash.pairs().collect());
            random::repeated(out, count, |out| {
                let pair = match &listed {
                    Some(pairs) => pairs.choose(&mut rng).copied(),
                    None => hash.random(&mut rng),
                };
                if let Some((field, value)) = pair {
                    write(out, field, value);
                }
            })
        }
    }
}
