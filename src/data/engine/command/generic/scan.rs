//! KEYS, SCAN and RANDOMKEY: commands that search a whole database.

use pontoon_keyspace::KeyRef;
use pontoon_keyspace::shard::is_hidden;
use pontoon_keyspace::types::Small;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::glob;

use crate::command::scan;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx};
use crate::shard::SERVICE_CURSORS;

pub(super) const KEYS: Command = command! {
    name: "keys",
    summary: "Lists all keys that match a pattern, in one reply.",
    arguments: "pattern",
    arity: 2,
    group: Generic,
    since: "1.0.0",
    flags: READONLY,
    categories: DANGEROUS | KEYSPACE,
    routing: AllShards(Join),
    tips: [ALL_SHARDS, NONDETERMINISTIC_OUTPUT_ORDER],
    run: keys,
};

pub(super) fn keys(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let pattern = args[1];
    ctx.look_at_all();
    let db = ctx.db;
    // As in Redis, the pattern `*` matches a key whose name is empty, although `**` does not.
    let all = pattern == b"*";

    let header = out.deferred();
    let mut found = 0;
    if glob::is_literal(pattern) {
        if ctx.peek_key(db, pattern).is_some() && !is_hidden(ctx.ks, pattern) {
            out.bulk(pattern);
            found = 1;
        }
    } else {
        for entry in ctx.ks.keys(db) {
            let key = entry.name();
            if is_live(ctx, entry) && (all || glob::matches(pattern, key)) {
                out.bulk(key);
                found += 1;
            }
        }
    }
    out.end_array(header, found);
    Ok(())
}

fn is_live(ctx: &Ctx<'_>, key: KeyRef<'_>) -> bool {
    !ctx.has_expired(key) && !is_hidden(ctx.ks, key.name())
}

pub(super) const SCAN: Command = command! {
    name: "scan",
    summary: "Scans the keys of a database with a cursor.",
    arguments: "cursor [MATCH pattern] [COUNT count] [TYPE type]",
    arity: -2,
    group: Generic,
    since: "2.8.0",
    flags: READONLY | TOUCHES_ARBITRARY_KEYS,
    categories: KEYSPACE,
    routing: Scan,
    tips: [NONDETERMINISTIC_OUTPUT, REQUEST_SPECIAL, RESPONSE_SPECIAL],
    run: scan,
};

pub(super) fn scan(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // A scan across shards starts again if only one shard remains.
    let cursor = Some(scan::cursor(args[1])?).filter(|cursor| !SERVICE_CURSORS.contains(cursor));
    let cursor = cursor.unwrap_or(0);
    let (options, with_types) = scan::key_options(args)?;

    ctx.look_at_all();
    let db = ctx.db;
    let mut names = Vec::new();
    let mut expired = Vec::new();
    let mut live = 0;
    let next = ctx.ks.scan(db, cursor, options.count, |entry| {
        let key = entry.name();
        if !options.matches(key) || is_hidden(ctx.ks, key) {
            return;
        }
        if ctx.has_expired(entry) {
            expired.push(Small::new(entry.name()));
            return;
        }

        live += 1;
        let name = entry.type_name().as_bytes();
        if options
            .kind
            .is_none_or(|kind| kind.eq_ignore_ascii_case(name))
        {
            names.push(Small::new(entry.name()));
            if with_types {
                names.push(Small::new(name));
            }
        }
    });

    // Redis looks up each key to filter by type, which counts as a hit or miss.
    if options.kind.is_some() {
        ctx.stats.hits += live;
        ctx.stats.misses += expired.len() as u64;
    }

    // As in Redis, the scan deletes the expired keys that it finds.
    for key in expired {
        ctx.prepare(db, key.as_bytes());
    }

    scan::reply(out, next, |out| {
        names.iter().for_each(|name| out.bulk(name.as_bytes()));
        names.len()
    });
    Ok(())
}

/// Number of random keys that RANDOMKEY draws before it may return an expired one. This bounds the
/// loop when expired keys cannot be deleted, as on a standby or during CLIENT PAUSE.
const DRAWS_MAX: usize = 100;

pub(super) const RANDOMKEY: Command = command! {
    name: "randomkey",
    summary: "Picks a random key.",
    arity: 1,
    group: Generic,
    since: "1.0.0",
    flags: READONLY | TOUCHES_ARBITRARY_KEYS,
    categories: KEYSPACE,
    routing: AllShards(Random),
    tips: [ALL_SHARDS, RESPONSE_SPECIAL, NONDETERMINISTIC_OUTPUT],
    run: randomkey,
};

pub(super) fn randomkey(
    ctx: &mut Ctx<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    ctx.look_at_all();
    let db = ctx.db;
    for draw in 0.. {
        let Some(entry) = ctx.ks.random_key(db, ctx.rng) else {
            break;
        };
        let key = Small::new(entry.name());
        let expired = ctx.has_expired(entry);
        let hidden = is_hidden(ctx.ks, &key);

        // The key is hidden, or a hash whose fields have all expired. After `DRAWS_MAX` attempts,
        // leave such keys to background work and return the first live key instead.
        if draw >= DRAWS_MAX && (hidden || expired && !ctx.is_past(entry.expire_at())) {
            let live = ctx.ks.keys(db).find(|e| is_live(ctx, *e));
            out.bulk_or_null(live.map(|e| e.name()));
            return Ok(());
        }
        if hidden {
            continue;
        }

        if expired {
            ctx.prepare(db, key.as_bytes());
        }
        let is_undeletable = expired && ctx.ks.key(db, key.as_bytes()).is_some();
        if !expired || is_undeletable && draw >= DRAWS_MAX {
            out.bulk(key.as_bytes());
            return Ok(());
        }
    }

    out.null();
    Ok(())
}
