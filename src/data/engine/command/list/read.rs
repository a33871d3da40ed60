//! LINDEX, LLEN, LPOS, LRANGE.

use pontoon_resp::ReplyBuffer;

use super::{index, resolve_range};
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Cursor, Lookups, args};

pub(super) const LINDEX: ReadCommand = command! {
    name: "lindex",
    summary: "Reads the list element at an index.",
    arguments: "key index",
    arity: 3,
    group: List,
    since: "1.0.0",
    flags: READONLY,
    categories: LIST,
    keys: [one(1, RO | ACCESS)],
    run: read!(lindex),
};

pub(crate) fn lindex(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let Some(list) = ctx.list(args[1])? else {
        out.null();
        return Ok(());
    };
    let at = index(args::int(args[2])?, list.len());
    out.bulk_or_null(at.and_then(|i| list.get(i)));
    Ok(())
}

pub(super) const LLEN: ReadCommand = command! {
    name: "llen",
    summary: "Counts the elements of a list.",
    arguments: "key",
    arity: 2,
    group: List,
    since: "1.0.0",
    flags: READONLY | FAST,
    categories: LIST,
    needs_values: Never,
    keys: [one(1, RO)],
    run: read!(llen),
};

pub(super) fn llen(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let len = match ctx.cold_len(args[1], "list")? {
        Some(len) => len,
        None => ctx.list(args[1])?.map_or(0, |list| list.len()),
    };
    out.len_int(len);
    Ok(())
}

pub(super) const LRANGE: ReadCommand = command! {
    name: "lrange",
    summary: "Reads the list elements between two indexes.",
    arguments: "key start stop",
    arity: 4,
    group: List,
    since: "1.0.0",
    flags: READONLY,
    categories: LIST,
    keys: [one(1, RO | ACCESS)],
    run: read!(lrange),
};

pub(super) fn lrange(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let start = args::int(args[2])?;
    let stop = args::int(args[3])?;
    let limit = ctx.element_limit();
    let Some(list) = ctx.list(args[1])? else {
        out.array(0);
        return Ok(());
    };
    let (first, count) = resolve_range(start, stop, list.len());
    limit.check(count)?;

    out.array(count);
    for value in list.iter_from(first).take(count) {
        out.bulk(value);
    }
    Ok(())
}

/// The options of LPOS.
struct Search {
    /// RANK: the ordinal of the first match to return, counting from 1.
    rank: u64,
    backwards: bool,
    /// COUNT, where 0 means all matches. Without it, the reply is one index rather than an array.
    count: Option<u64>,
    /// MAXLEN: the maximum number of elements to compare.
    len_max: usize,
}

impl Search {
    fn parse(mut args: Cursor<'_>) -> Result<Search, CommandError> {
        let mut rank = 1;
        let mut count = None;
        let mut len_max = 0;
        while !args.is_empty() {
            if args.left() < 2 {
                return Err(CommandError::SYNTAX);
            }
            if args.keyword("rank") {
                rank = args::int_between(args.next()?, -i64::MAX, i64::MAX)?;
                if rank == 0 {
                    return Err(CommandError::new(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                    ));
                }
            } else if args.keyword("count") {
                let negative = CommandError::new("ERR COUNT can't be negative");
                count = Some(args::int_from(args.next()?, 0, negative)? as u64);
            } else if args.keyword("maxlen") {
                let negative = CommandError::new("ERR MAXLEN can't be negative");
                len_max = args::int_from(args.next()?, 0, negative)? as usize;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }

        Ok(Search {
            rank: rank.unsigned_abs(),
            backwards: rank < 0,
            count,
            len_max: if len_max == 0 { usize::MAX } else { len_max },
        })
    }

    /// The positions of the requested matches within `elements`, which are in search order.
    fn indexes<'a>(
        &self,
        elements: impl Iterator<Item = &'a [u8]>,
        wanted: &[u8],
    ) -> impl Iterator<Item = usize> {
        let indexes = elements
            .take(self.len_max)
            .enumerate()
            .filter(move |(_, element)| *element == wanted);
        let count = match self.count {
            None => 1,
            Some(0) => usize::MAX,
            Some(count) => usize::try_from(count).unwrap_or(usize::MAX),
        };
        indexes
            .map(|(i, _)| i)
            .skip(usize::try_from(self.rank - 1).unwrap_or(usize::MAX))
            .take(count)
    }
}

pub(super) const LPOS: Command = command! {
    name: "lpos",
    summary: "Finds the indexes of an element in a list.",
    arguments: "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
    arity: -3,
    group: List,
    since: "6.0.6",
    flags: READONLY,
    categories: LIST,
    keys: [one(1, RO | ACCESS)],
    run: lpos,
};

pub(crate) fn lpos(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let search = Search::parse(Cursor::from(args, 3))?;
    let mut found = Vec::new();
    if let Some(list) = ctx.list(args[1])? {
        let last = list.len() - 1;
        if search.backwards {
            let indexes = search.indexes(list.iter_back_from(last), args[2]);
            found.extend(indexes.map(|i| last - i));
        } else {
            found.extend(search.indexes(list.iter(), args[2]));
        }
    }

    if search.count.is_some() {
        out.array(found.len());
        found.iter().for_each(|&i| out.len_int(i));
    } else {
        match found.first() {
            Some(&i) => out.len_int(i),
            None => out.null(),
        }
    }
    Ok(())
}
