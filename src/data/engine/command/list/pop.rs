//! LPOP, RPOP, LMPOP, LMOVE and RPOPLPUSH, and the steps that their blocking forms share: [`take`],
//! [`move_one`] and [`pop_first`].

use pontoon_keyspace::types::List;
use pontoon_resp::ReplyBuffer;

use super::{End, drop_elements, notify_removed, push_elements};
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor, args};

/// Pops `count` elements and raises the notifications. The list must have at least that many.
pub(crate) fn take(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    end: End,
    count: usize,
) -> Result<(), CommandError> {
    drop_elements(ctx, key, end, count)?;
    notify_removed(ctx, end.pop_event(), key);
    Ok(())
}

/// Replies with the next `count` elements from one end, in the order in which they are popped.
fn reply_popped(list: &List, end: End, count: usize, out: &mut ReplyBuffer) {
    out.array(count);
    match end {
        End::Left => list.iter().take(count).for_each(|v| out.bulk(v)),
        End::Right => {
            let from_last = list.iter_back_from(list.len() - 1);
            from_last.take(count).for_each(|v| out.bulk(v));
        }
    }
}

pub(super) const LPOP: Command = command! {
    name: "lpop",
    summary: "Pops elements from the head of a list.",
    arguments: "key [count]",
    arity: -2,
    group: List,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: LIST,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| pop(ctx, args, End::Left, out),
};

pub(super) const RPOP: Command = command! {
    name: "rpop",
    summary: "Pops elements from the tail of a list.",
    arguments: "key [count]",
    arity: -2,
    group: List,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: LIST,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: |ctx, args, out| pop(ctx, args, End::Right, out),
};

/// LPOP and RPOP.
fn pop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    end: End,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if args.len() > 3 {
        return Err(CommandError::arity(match end {
            End::Left => "lpop",
            End::Right => "rpop",
        }));
    }
    let count = match args.get(2) {
        Some(arg) => Some(args::int_from(arg, 0, CommandError::OUT_OF_RANGE_POSITIVE)? as usize),
        None => None,
    };

    let key = args[1];
    let taken = match (ctx.list_write(key)?, count) {
        (None, None) => {
            out.null();
            return Ok(());
        }
        (None, Some(_)) => {
            out.null_array();
            return Ok(());
        }
        (Some(list), None) => {
            out.bulk_or_null(at_end(list, end));
            1
        }
        (Some(list), Some(count)) => {
            let count = count.min(list.len());
            reply_popped(list, end, count, out);
            count
        }
    };

    if taken > 0 {
        take(ctx, key, end, taken)?;
    }
    Ok(())
}

fn at_end(list: &List, end: End) -> Option<&[u8]> {
    match end {
        End::Left => list.get(0),
        End::Right => list.get(list.len().checked_sub(1)?),
    }
}

/// The arguments of LMPOP and BLMPOP.
pub(crate) struct Multi<'a> {
    pub keys: Args<'a>,
    pub end: End,
    /// The maximum number of elements to pop, at least 1.
    pub count: usize,
}

impl<'a> Multi<'a> {
    /// Reads `numkeys key… LEFT|RIGHT [COUNT count]`.
    pub(crate) fn parse(mut args: Cursor<'a>) -> Result<Self, CommandError> {
        let no_keys = CommandError::new("ERR numkeys should be greater than 0");
        let numkeys = args::int_from(args.next()?, 1, no_keys)? as usize;
        let rest = args.rest();
        if numkeys >= rest.len() {
            return Err(CommandError::SYNTAX);
        }
        let end = End::parse(rest[numkeys])?;

        let mut options = Cursor::from(rest, numkeys + 1);
        let mut count = None;
        while !options.is_empty() {
            if count.is_some() || options.left() < 2 || !options.keyword("count") {
                return Err(CommandError::SYNTAX);
            }
            let invalid_count = CommandError::new("ERR count should be greater than 0");
            count = Some(args::int_from(options.next()?, 1, invalid_count)? as usize);
        }

        Ok(Multi {
            keys: &rest[..numkeys],
            end,
            count: count.unwrap_or(1),
        })
    }
}

/// Pops from the first list that exists, and replies with its key and the elements. Returns false,
/// without replying, if none exists.
pub(crate) fn pop_first(
    ctx: &mut Ctx<'_>,
    multi: &Multi<'_>,
    out: &mut ReplyBuffer,
) -> Result<bool, CommandError> {
    for key in multi.keys {
        let Some(list) = ctx.list_write(key)? else {
            continue;
        };
        let count = multi.count.min(list.len());
        out.array(2);
        out.bulk(key);
        reply_popped(list, multi.end, count, out);
        take(ctx, key, multi.end, count)?;
        return Ok(true);
    }
    Ok(false)
}

pub(super) const LMPOP: Command = command! {
    name: "lmpop",
    summary: "Pops elements from the first non-empty list.",
    arguments: "numkeys key... (LEFT | RIGHT) [COUNT count]",
    arity: -4,
    group: List,
    since: "7.0.0",
    flags: WRITE,
    categories: LIST,
    routing: FirstExisting,
    keys: [counted(1, RW | ACCESS | DELETE)],
    run: lmpop,
};

fn lmpop(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let multi = Multi::parse(Cursor::new(args))?;
    if !pop_first(ctx, &multi, out)? {
        out.null_array();
    }
    Ok(())
}

/// Moves an element between the ends of two lists, which may be the same, and returns it. If the
/// source is missing, returns `None` without looking up the destination.
pub(crate) fn move_one(
    ctx: &mut Ctx<'_>,
    (from, from_end): (&[u8], End),
    (to, to_end): (&[u8], End),
) -> Result<Option<Box<[u8]>>, CommandError> {
    let Some(list) = ctx.list_write(from)? else {
        return Ok(None);
    };
    let len = list.len();
    let Some(value) = at_end(list, from_end).map(Box::<[u8]>::from) else {
        return Ok(None);
    };

    ctx.list_write(to)?;
    if from == to && (from_end == to_end || len == 1) {
        // The list is unchanged, but Redis still counts this as a write.
        ctx.touched(ctx.db, to);
    } else {
        drop_elements(ctx, from, from_end, 1)?;
        push_elements(ctx, to, to_end, &[&value])?;
        ctx.moved();
    }

    ctx.notify(notify::LIST, to_end.push_event(), to);
    notify_removed(ctx, from_end.pop_event(), from);
    Ok(Some(value))
}

fn reply_moved(
    ctx: &mut Ctx<'_>,
    from: (&[u8], End),
    to: (&[u8], End),
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let value = move_one(ctx, from, to)?;
    out.bulk_or_null(value.as_deref());
    Ok(())
}

pub(super) const LMOVE: Command = command! {
    name: "lmove",
    summary: "Moves an element from one end of a list to one end of another.",
    arguments: "source destination (LEFT | RIGHT) (LEFT | RIGHT)",
    arity: 5,
    group: List,
    since: "6.2.0",
    flags: WRITE | DENYOOM,
    categories: LIST,
    keys: [one(1, RW | ACCESS | DELETE), one(2, RW | INSERT)],
    run: lmove,
};

fn lmove(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let from = End::parse(args[3])?;
    let to = End::parse(args[4])?;
    reply_moved(ctx, (args[1], from), (args[2], to), out)
}

pub(super) const RPOPLPUSH: Command = command! {
    name: "rpoplpush",
    summary: "Moves the last element of one list to the head of another. Deprecated: use LMOVE.",
    arguments: "source destination",
    arity: 3,
    group: List,
    since: "1.2.0",
    flags: WRITE | DENYOOM | DEPRECATED,
    categories: LIST,
    keys: [one(1, RW | ACCESS | DELETE), one(2, RW | INSERT)],
    run: rpoplpush,
};

fn rpoplpush(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply_moved(ctx, (args[1], End::Right), (args[2], End::Left), out)
}
