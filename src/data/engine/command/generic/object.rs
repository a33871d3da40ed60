//! OBJECT: a key's metadata.

use pontoon_keyspace::{EntryRef, ValueRef, evict};
use pontoon_resp::ReplyBuffer;

use crate::command::{Args, CommandError, Ctx, Cursor, help};

/// Looks up a key. Counts a hit or miss, but records no access and raises no `keymiss` event.
fn inspect<'a>(ctx: &'a mut Ctx<'_>, key: &[u8]) -> Option<EntryRef<'a>> {
    let db = ctx.db;
    ctx.prepare(db, key);
    let found = ctx.peek_entry(db, key).is_some();
    if found {
        ctx.stats.hits += 1;
    } else {
        ctx.stats.misses += 1;
    }
    ctx.peek_entry(db, key)
}

pub(super) fn encoding(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    match inspect(ctx, args[2]) {
        Some(e) => out.bulk(e.value().encoding().as_bytes()),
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

/// OBJECT REFCOUNT. Pontoon does not share values, but imitates Redis: small integers report the
/// maximum count, unless maxmemory is set and the eviction policy tracks accesses.
pub(super) fn refcount(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let shares = ctx.settings.maxmemory == 0 || !evict::ranks_by_use(ctx.settings.eviction.policy);
    // A string that was modified in place loses the `int` encoding, even if it is numeric.
    let small = |e: EntryRef<'_>| match e.value() {
        ValueRef::Str(s) if s.encoding() == "int" => {
            s.as_int().is_some_and(|i| (0..10_000).contains(&i))
        }
        _ => false,
    };

    match inspect(ctx, args[2]) {
        None => out.null(),
        Some(e) if shares && small(e) => out.int(i32::MAX.into()),
        Some(_) => out.int(1),
    }
    Ok(())
}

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
