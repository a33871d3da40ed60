//! KEYS, SCAN and RANDOMKEY: commands that search a whole database.

use pontoon_keyspace::Keys;
use pontoon_keyspace::types::Small;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::glob;

use crate::command::scan::{self, ScanArgs};
use crate::command::{Args, CommandError, Ctx, Cursor};

pub(super) fn keys(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let pattern = args[1];
    ctx.look_at_all();
    let db = ctx.db;
    // A star alone also means the empty key, which no other pattern with a star matches.
    let all = pattern == b"*";
    let begun = out.deferred();
    let mut found = 0;
    if glob::is_literal(pattern) {
        if ctx.peek(db, pattern).is_some() {
            out.bulk(pattern);
            found = 1;
        }
    } else {
        for entry in ctx.ks.keys(db) {
            let key = entry.name();
            if !ctx.has_expired(entry) && (all || glob::matches(pattern, key)) {
                out.bulk(key);
                found += 1;
            }
        }
    }
    out.end_array(begun, found);
    Ok(())
}

pub(super) fn scan(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cursor = scan::cursor(args[1])?;
    let options = ScanArgs::parse(Cursor::from(args, 2), true)?;
    ctx.look_at_all();
    let db = ctx.db;
    let mut names = Vec::new();
    let mut expired = Vec::new();
    let mut live = 0;
    let next = ctx.ks.scan(db, cursor, options.count, |entry| {
        let key = entry.name();
        if !options.matches(key) {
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
        }
    });
    // To learn its type Redis looks each key up, and counts that.
    if options.kind.is_some() {
        ctx.stats.hits += live;
        ctx.stats.misses += expired.len() as u64;
    }
    // As in Redis, what is found expired on the way goes.
    for key in expired {
        ctx.prepare(db, key.as_bytes());
    }
    scan::reply(out, next, |out| {
        names.iter().for_each(|name| out.bulk(name.as_bytes()));
        names.len()
    });
    Ok(())
}

/// Keys drawn that may turn out to have expired before an expired one is answered, where none may be
/// deleted: at a standby, and while CLIENT PAUSE holds writes back.
const DRAWS_MAX: usize = 100;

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
        // Hashes whose fields have all expired are left to background expiry.
        if expired && draw >= DRAWS_MAX && !ctx.is_past(entry.expire_at()) {
            let live = ctx.ks.keys(db).find(|e| !ctx.has_expired(*e));
            out.bulk_or_null(live.map(|e| e.name()));
            return Ok(());
        }
        if expired {
            ctx.prepare(db, key.as_bytes());
        }
        let stays = expired && ctx.ks.key(db, key.as_bytes()).is_some();
        if !expired || stays && draw >= DRAWS_MAX {
            out.bulk(key.as_bytes());
            return Ok(());
        }
    }
    out.null();
    Ok(())
}
