//! The list commands. The `pop` module has the code shared by the non-blocking pops and their
//! blocking forms in `waiting`.

mod edit;
pub(crate) mod pop;
mod read;
#[cfg(test)]
mod tests;
mod waiting;

use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use super::settings::notify;
use super::table::{Command, ReadCommand, command};
use super::{Args, CommandError, Ctx, args};

pub(crate) const COMMANDS: &[Command] = &[
    waiting::BLMOVE,
    waiting::BLMPOP,
    waiting::BLPOP,
    waiting::BRPOP,
    waiting::BRPOPLPUSH,
    edit::LINSERT,
    pop::LMOVE,
    pop::LMPOP,
    pop::LPOP,
    read::LPOS,
    LPUSH,
    LPUSHX,
    edit::LREM,
    edit::LSET,
    edit::LTRIM,
    pop::RPOP,
    pop::RPOPLPUSH,
    RPUSH,
    RPUSHX,
];

pub(crate) const READS: &[ReadCommand] = &[read::LINDEX, read::LLEN, read::LRANGE];

/// An end of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The head, at index 0.
    Left,
    Right,
}

impl End {
    /// Parses LEFT or RIGHT.
    pub(crate) fn parse(arg: &[u8]) -> Result<End, CommandError> {
        if args::is(arg, "right") {
            Ok(End::Right)
        } else if args::is(arg, "left") {
            Ok(End::Left)
        } else {
            Err(CommandError::SYNTAX)
        }
    }

    fn is_front(self) -> bool {
        self == End::Left
    }

    fn push_event(self) -> &'static str {
        match self {
            End::Left => "lpush",
            End::Right => "rpush",
        }
    }

    fn pop_event(self) -> &'static str {
        match self {
            End::Left => "lpop",
            End::Right => "rpop",
        }
    }
}

const LPUSH: Command = command! {
    name: "lpush",
    summary: "Pushes elements onto the head of a list.",
    arguments: "key element...",
    arity: -3,
    group: List,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: LIST,
    keys: [one(1, RW | INSERT)],
    run: |ctx, args, out| push(ctx, args, End::Left, false, out),
};

const LPUSHX: Command = command! {
    name: "lpushx",
    summary: "Pushes elements onto the head of an existing list.",
    arguments: "key element...",
    arity: -3,
    group: List,
    since: "2.2.0",
    flags: WRITE | DENYOOM | FAST,
    categories: LIST,
    keys: [one(1, RW | INSERT)],
    run: |ctx, args, out| push(ctx, args, End::Left, true, out),
};

const RPUSH: Command = command! {
    name: "rpush",
    summary: "Pushes elements onto the tail of a list.",
    arguments: "key element...",
    arity: -3,
    group: List,
    since: "1.0.0",
    flags: WRITE | DENYOOM | FAST,
    categories: LIST,
    keys: [one(1, RW | INSERT)],
    run: |ctx, args, out| push(ctx, args, End::Right, false, out),
};

const RPUSHX: Command = command! {
    name: "rpushx",
    summary: "Pushes elements onto the tail of an existing list.",
    arguments: "key element...",
    arity: -3,
    group: List,
    since: "2.2.0",
    flags: WRITE | DENYOOM | FAST,
    categories: LIST,
    keys: [one(1, RW | INSERT)],
    run: |ctx, args, out| push(ctx, args, End::Right, true, out),
};

fn push(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    end: End,
    only_present: bool,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let len = match ctx.list_write(key)? {
        None if only_present => {
            out.int(0);
            return Ok(());
        }
        list => list.map_or(0, |list| list.len()),
    };

    push_elements(ctx, key, end, &args[2..])?;
    out.len_int(len + args.len() - 2);
    ctx.notify(notify::LIST, end.push_event(), key);
    Ok(())
}

/// Pushes elements without raising a keyspace notification.
fn push_elements(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    end: End,
    values: &[impl AsRef<[u8]>],
) -> Result<(), CommandError> {
    let db = ctx.db;
    let mut pushes = values.iter().map(|value| Mutation::ListPush {
        db,
        key,
        front: end.is_front(),
        value: value.as_ref(),
    });

    // One mutation needs no look at the list.
    if pushes.len() == 1 {
        return pushes.try_for_each(|push| ctx.mutate(push));
    }
    ctx.mutate_elements(key, pushes, |_, push| Some(push))
}

/// Removes `count` elements from one end without raising a keyspace notification.
fn drop_elements(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    end: End,
    count: usize,
) -> Result<(), CommandError> {
    if count == 0 {
        return Ok(());
    }
    ctx.mutate(Mutation::ListPop {
        db: ctx.db,
        key,
        front: end.is_front(),
        count: count as u64,
    })
}

/// Raises the keyspace notification `event` after elements were removed, and also `del` if the list
/// is now empty.
fn notify_removed(ctx: &mut Ctx<'_>, event: &'static str, key: &[u8]) {
    ctx.notify(notify::LIST, event, key);
    if ctx.ks.key(ctx.db, key).is_none() {
        ctx.notify(notify::GENERIC, "del", key);
    }
}

/// Converts the `start` and `stop` arguments of LRANGE or LTRIM to a first index and a number of
/// elements. Negative indexes count from the end.
fn resolve_range(start: i64, stop: i64, len: usize) -> (usize, usize) {
    let len = len as i64;
    let from_end = |index: i64| if index < 0 { len + index } else { index };
    let start = from_end(start).max(0);
    let stop = from_end(stop).min(len - 1);
    if start > stop || start >= len {
        return (0, 0);
    }
    (start as usize, (stop - start + 1) as usize)
}

/// Resolves an index, which counts from the end if negative. Returns `None` if it is out of range.
fn index(index: i64, len: usize) -> Option<usize> {
    let index = if index < 0 { len as i64 + index } else { index };
    usize::try_from(index).ok().filter(|&i| i < len)
}
