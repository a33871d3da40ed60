//! Reading entries by their ids: XRANGE, XREVRANGE, XLEN.

use pontoon_resp::ReplyBuffer;

use super::{id, write_entries};
use crate::command::table::{ReadCommand, command, read};
use crate::command::{Args, CommandError, Cursor, Lookups};

pub(super) const XLEN: ReadCommand = command! {
    name: "xlen",
    summary: "Counts the entries of a stream.",
    arguments: "key",
    arity: 2,
    group: Stream,
    since: "5.0.0",
    flags: READONLY | FAST,
    categories: STREAM,
    keys: [one(1, RO)],
    run: read!(xlen),
};

pub(super) fn xlen(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    out.len_int(ctx.stream(args[1])?.map_or(0, |s| s.len()));
    Ok(())
}

pub(super) const XRANGE: ReadCommand = command! {
    name: "xrange",
    summary: "Reads the stream entries between two IDs.",
    arguments: "key start:string end:string [COUNT count]",
    arity: -4,
    group: Stream,
    since: "5.0.0",
    flags: READONLY,
    categories: STREAM,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| range(ctx, args, out, false)),
};

pub(super) const XREVRANGE: ReadCommand = command! {
    name: "xrevrange",
    summary: "Reads the stream entries between two IDs, newest first.",
    arguments: "key end:string start:string [COUNT count]",
    arity: -4,
    group: Stream,
    since: "5.0.0",
    flags: READONLY,
    categories: STREAM,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| range(ctx, args, out, true)),
};

/// Handles XRANGE or, if `reverse` is set, XREVRANGE, whose end ID precedes its start ID.
pub(super) fn range(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    reverse: bool,
) -> Result<(), CommandError> {
    let (first, last) = if reverse { (3, 2) } else { (2, 3) };
    let from = id::start(args[first])?;
    let to = id::end(args[last])?;

    let mut options = Cursor::from(args, 4);
    let mut count = usize::MAX;
    while !options.is_empty() {
        if options.left() < 2 || !options.keyword("count") {
            return Err(CommandError::SYNTAX);
        }
        count = usize::try_from(options.int()?).unwrap_or(0);
    }

    let limit = ctx.element_limit();
    let Some(stream) = ctx.stream(args[1])? else {
        out.array(0);
        return Ok(());
    };
    if count == 0 {
        out.null_array();
        return Ok(());
    }
    limit.check(count.min(stream.len()))?;

    let entries = stream.range(from, to);
    if reverse {
        write_entries(out, entries.rev().take(count));
    } else {
        write_entries(out, entries.take(count));
    }
    Ok(())
}
