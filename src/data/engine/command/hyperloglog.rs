//! The HyperLogLog commands: approximate counts of distinct elements in at most 12 KiB.
//!
//! A HyperLogLog is a string in Redis's own format, so values can be exchanged byte for byte.
//!
//! Invariant: a key's value is validated before use. Even for a corrupt or forged value, a command
//! replies with an error or a number and never panics.

mod debug;
mod dense;
mod estimate;
mod hash;
mod sketch;
mod sparse;
mod union;

use std::ops::Range;

use smallvec::SmallVec;

use pontoon_keyspace::types::View;
use pontoon_resp::ReplyBuffer;

use super::settings::notify;
use super::string::bytes_of;
use super::table::{Command, command};
use super::{Args, CommandError, Ctx};
use sketch::{Encoding, Sketch};
use union::Union;

pub(crate) const COMMANDS: &[Command] =
    &[PFADD, PFCOUNT, debug::PFDEBUG, PFMERGE, debug::PFSELFTEST];

/// Changed bytes that are at most this many bytes apart are written by a single mutation.
const GAP_MAX: usize = 256;
/// The size of the blocks that are compared to find changed bytes.
const DIFF_BLOCK_LEN: usize = 256;

const PFADD: Command = command! {
    name: "pfadd",
    summary: "Records elements in a HyperLogLog.",
    arguments: "key [element...]",
    arity: -2,
    group: Hyperloglog,
    since: "2.8.9",
    flags: WRITE | DENYOOM | FAST,
    categories: HYPERLOGLOG,
    keys: [one(1, RW | INSERT)],
    run: pfadd,
};

/// PFADD key [element ...]. Replies with 1 if the estimate may have changed.
fn pfadd(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = args[1];
    let bytes_max = ctx.settings.hll_sparse_bytes_max;
    let string = bytes_of(ctx.find_write(key))?;

    // Fast path: most elements increase no register, in which case the value need not be copied.
    let mut updates = args[2..]
        .iter()
        .map(|element| hash::register_and_run(element))
        .peekable();
    if let Some(bytes) = string
        && sketch::check(&bytes)? == Encoding::Dense
    {
        let is_redundant =
            |&(register, run): &(usize, u8)| run <= dense::get(sketch::registers(&bytes), register);
        while updates.next_if(is_redundant).is_some() {}
        if updates.peek().is_none() {
            out.int(0);
            return Ok(());
        }
    }

    let mut sketch = load(string)?;
    let mut changed = string.is_none();
    for (register, run) in updates {
        changed |= sketch.raise(register, run, bytes_max)?;
    }

    if changed {
        sketch.invalidate_count();
        write(ctx, key, &sketch)?;
        ctx.notify(notify::STRING, "pfadd", key);
    }
    out.int(i64::from(changed));
    Ok(())
}

const PFCOUNT: Command = command! {
    name: "pfcount",
    summary: "Estimates the number of distinct elements in HyperLogLogs.",
    arguments: "key...",
    arity: -2,
    group: Hyperloglog,
    since: "2.8.9",
    flags: READONLY | MAY_REPLICATE,
    categories: HYPERLOGLOG,
    keys: [
        with_notes(
            range(1, -1, 1, RW | ACCESS),
            "RW because the cached count within the key may be renewed",
        ),
    ],
    run: pfcount,
};

/// PFCOUNT key [key ...]. For a single key, the count is cached in the HyperLogLog's header. For
/// several keys, the count of their union is computed each time.
fn pfcount(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 2 {
        out.int(union_of(ctx, &args[1..])?.estimate() as i64);
        return Ok(());
    }

    let Some(bytes) = bytes_of(ctx.find(args[1]))? else {
        out.int(0);
        return Ok(());
    };
    sketch::check(&bytes)?;

    let count = match sketch::cached_count(&bytes) {
        Some(count) => count,
        None => {
            let count = sketch::count(&bytes)?;
            // A standby cannot write, so it does not cache the count.
            if !ctx.standby {
                ctx.set_range(args[1], sketch::COUNT_OFFSET, &count.to_le_bytes())?;
            }
            count
        }
    };
    out.int(count as i64);
    Ok(())
}

const PFMERGE: Command = command! {
    name: "pfmerge",
    summary: "Merges several HyperLogLogs into one.",
    arguments: "destkey [sourcekey...]",
    arity: -2,
    group: Hyperloglog,
    since: "2.8.9",
    flags: WRITE | DENYOOM,
    categories: HYPERLOGLOG,
    keys: [one(1, RW | ACCESS | INSERT), range(2, -1, 1, RO | ACCESS)],
    run: pfmerge,
};

/// PFMERGE destination [key ...]. Stores the union of the destination and the source keys in the
/// destination.
fn pfmerge(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = args[1];
    let union = union_of(ctx, &args[1..])?;

    let bytes_max = ctx.settings.hll_sparse_bytes_max;
    let mut sketch = load(bytes_of(ctx.find_write(key))?)?;
    if union.has_dense_source {
        sketch.make_dense()?;
    }
    sketch.raise_to(&union, bytes_max)?;
    sketch.invalidate_count();

    write(ctx, key, &sketch)?;
    ctx.notify(notify::STRING, "pfadd", key);
    out.ok();
    Ok(())
}

fn union_of(ctx: &mut Ctx<'_>, keys: Args<'_>) -> Result<Union, CommandError> {
    let mut union = Union::new();
    for key in keys {
        if let Some(bytes) = bytes_of(ctx.find(key))? {
            union.add(&bytes)?;
        }
    }
    Ok(union)
}

/// Copies a key's HyperLogLog so that it can be modified. A missing key has an empty one.
fn load(string: Option<View<'_>>) -> Result<Sketch, CommandError> {
    string.map_or_else(|| Ok(Sketch::empty()), |string| Sketch::load(&string))
}

/// Writes the changed bytes of a HyperLogLog. At least one byte is written, so that the key's
/// watchers are always notified.
fn write(ctx: &mut Ctx<'_>, key: &[u8], new: &Sketch) -> Result<(), CommandError> {
    let stored = ctx.peek_key(ctx.db, key);
    let old = stored.and_then(|stored| stored.string());
    let old = old.as_deref().unwrap_or_default();
    let new = new.bytes();
    if new.len() < old.len() {
        // The value shrank because sparse opcodes were merged. A range write cannot shorten a
        // string, so replace the whole value.
        let expire_at = stored.map_or(0, |stored| stored.expire_at());
        return ctx.set_string(key, new, expire_at);
    }

    let mut ranges = changed_ranges(old, new);
    if ranges.is_empty() {
        ranges.push(sketch::COUNT_OFFSET..sketch::COUNT_OFFSET + 1);
    }
    for range in ranges {
        ctx.set_range(key, range.start, &new[range])?;
    }
    Ok(())
}

/// Returns the ranges in which `new` differs from `old`, which is no longer.
fn changed_ranges(old: &[u8], new: &[u8]) -> SmallVec<Range<usize>, 4> {
    let mut ranges = SmallVec::<Range<usize>, 4>::new();
    let differs = |at: &usize| old.get(*at) != new.get(*at);
    for start in (0..new.len()).step_by(DIFF_BLOCK_LEN) {
        let mut block = start..new.len().min(start + DIFF_BLOCK_LEN);
        if old.get(block.clone()) == new.get(block.clone()) {
            continue;
        }

        let first = block.find(differs).unwrap_or(start);
        let end = block.rfind(differs).unwrap_or(first) + 1;
        match ranges.last_mut() {
            Some(last) if first - last.end <= GAP_MAX => last.end = end,
            _ => ranges.push(first..end),
        }
    }
    ranges
}
