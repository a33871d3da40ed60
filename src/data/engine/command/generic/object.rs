//! OBJECT: a key's metadata.

use pontoon_keyspace::{Entry, KeyRef, ValueRef, evict};
use pontoon_resp::ReplyBuffer;

use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor, help};

/// Looks up a key. Counts a hit or miss, but records no access and raises no `keymiss` event.
fn inspect<'a>(ctx: &'a mut Ctx<'_>, key: &[u8]) -> Option<KeyRef<'a>> {
    let db = ctx.db;
    ctx.prepare(db, key);
    let found = ctx.peek_key(db, key).is_some();
    if found {
        ctx.stats.hits += 1;
    } else {
        ctx.stats.misses += 1;
    }
    ctx.peek_key(db, key)
}

pub(super) const OBJECT: Command = command! {
    name: "object",
    summary: "Reports how a value is stored.",
    arity: -2,
    group: Generic,
    since: "2.2.3",
};

pub(super) const OBJECT_ENCODING: Command = command! {
    name: "object|encoding",
    summary: "Shows how a value is encoded in memory.",
    arguments: "key",
    arity: 3,
    group: Generic,
    since: "2.2.3",
    flags: READONLY,
    categories: KEYSPACE,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(2, RO)],
    run: encoding,
};

pub(super) fn encoding(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    match inspect(ctx, args[2]) {
        Some(key) => out.bulk(key.with_entry(|e| e.value().encoding()).as_bytes()),
        None => out.null(),
    }
    Ok(())
}

const NO_LFU: CommandError = CommandError::new(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.",
);
const LFU: CommandError = CommandError::new(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.",
);

pub(super) const OBJECT_FREQ: Command = command! {
    name: "object|freq",
    summary: "Estimates how often a key is used.",
    arguments: "key",
    arity: 3,
    group: Generic,
    since: "4.0.0",
    flags: READONLY,
    categories: KEYSPACE,
    needs_values: Never,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(2, RO)],
    run: freq,
};

pub(super) fn freq(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let now = ctx.now;
    let settings = ctx.settings.eviction;
    match inspect(ctx, args[2]).map(|e| e.access()) {
        None => out.null(),
        Some(_) if !settings.policy.is_lfu() => return Err(NO_LFU),
        Some(access) => out.int(evict::frequency(ctx.ks, access, now, &settings).into()),
    }
    Ok(())
}

pub(super) const OBJECT_IDLETIME: Command = command! {
    name: "object|idletime",
    summary: "Returns the seconds since a key was last used.",
    arguments: "key",
    arity: 3,
    group: Generic,
    since: "2.2.3",
    flags: READONLY,
    categories: KEYSPACE,
    needs_values: Never,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(2, RO)],
    run: idletime,
};

pub(super) fn idletime(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let now = ctx.now;
    let settings = ctx.settings.eviction;
    match inspect(ctx, args[2]).map(|e| e.access()) {
        None => out.null(),
        Some(_) if settings.policy.is_lfu() => return Err(LFU),
        Some(access) => out.int(evict::idle_seconds(access, now) as i64),
    }
    Ok(())
}

pub(super) const OBJECT_REFCOUNT: Command = command! {
    name: "object|refcount",
    summary: "Shows a value's reference count.",
    arguments: "key",
    arity: 3,
    group: Generic,
    since: "2.2.3",
    flags: READONLY,
    categories: KEYSPACE,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(2, RO)],
    run: refcount,
};

/// OBJECT REFCOUNT. Pontoon does not share values, but imitates Redis: small integers report the
/// maximum count, unless maxmemory is set and the eviction policy tracks accesses.
pub(super) fn refcount(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let shares = ctx.settings.maxmemory == 0 || !evict::ranks_by_use(ctx.settings.eviction.policy);
    // A string that was modified in place loses the `int` encoding, even if it is numeric.
    let small = |e: &Entry| match e.value() {
        ValueRef::Str(s) if s.encoding() == "int" => {
            s.as_int().is_some_and(|i| (0..10_000).contains(&i))
        }
        _ => false,
    };

    match inspect(ctx, args[2]) {
        None => out.null(),
        Some(key) if shares && key.with_entry(small) => out.int(i32::MAX.into()),
        Some(_) => out.int(1),
    }
    Ok(())
}

pub(super) const MEMORY_USAGE: Command = command! {
    name: "memory|usage",
    summary: "Estimates the bytes used by a key and its value.",
    arguments: "key [SAMPLES count]",
    arity: -3,
    group: Server,
    since: "4.0.0",
    flags: READONLY,
    needs_values: Never,
    keys: [one(2, RO)],
    run: memory_usage,
};

/// MEMORY USAGE. The SAMPLES option is validated and ignored, because sizes are maintained
/// incrementally.
pub(super) fn memory_usage(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut options = Cursor::from(args, 3);
    while !options.is_empty() {
        if options.left() < 2 || !options.keyword("samples") || options.int()? < 0 {
            return Err(CommandError::SYNTAX);
        }
    }

    let db = ctx.db;
    ctx.prepare(db, args[2]);
    match ctx.peek_key(db, args[2]) {
        Some(e) => out.int(e.bytes() as i64),
        None => out.null(),
    }
    Ok(())
}

pub(super) const OBJECT_HELP: Command = command! {
    name: "object|help",
    summary: "Lists the subcommands of OBJECT.",
    arity: 2,
    group: Generic,
    since: "6.2.0",
    flags: LOADING | STALE,
    categories: KEYSPACE,
    run: help,
};

pub(super) fn help(
    _: &mut Ctx<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    help::reply(
        out,
        "OBJECT",
        &[
            ("ENCODING <key>", "Show how the value is encoded in memory."),
            (
                "FREQ <key>",
                "Show the key's access counter (LFU and S3-FIFO policies only).",
            ),
            (
                "IDLETIME <key>",
                "Show the seconds since the key was last used.",
            ),
            ("REFCOUNT <key>", "Show the value's reference count."),
        ],
    );
    Ok(())
}
