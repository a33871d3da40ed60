//! ZRANGE and its older forms, ZRANGESTORE, ZCOUNT and ZLEXCOUNT.

use pontoon_keyspace::types::ZSet;
use pontoon_resp::ReplyBuffer;

use super::range::{self, Range};
use super::{Shape, build, emit, store};
use crate::command::table::{Command, ReadCommand, command, read};
use crate::command::{Args, CommandError, Ctx, Cursor, Lookups};

/// The kind of a range's bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Rank,
    Score,
    Lex,
}

impl By {
    /// Parses a lower and an upper bound of this kind.
    pub(crate) fn range<'a>(self, min: &'a [u8], max: &'a [u8]) -> Result<Range<'a>, CommandError> {
        match self {
            By::Rank => Range::rank(min, max),
            By::Score => Range::score(min, max),
            By::Lex => Range::lex(min, max),
        }
    }
}

/// The parsed arguments of ZRANGE or one of its variants.
struct Query<'a> {
    key: &'a [u8],
    range: Range<'a>,
    rev: bool,
    with_scores: bool,
    offset: i64,
    count: i64,
}

impl<'a> Query<'a> {
    /// Parses `key min max [options]` from index `at`. BYSCORE, BYLEX and REV are accepted only if
    /// `by` or `rev` is `None`, and WITHSCORES only if `store` is false.
    fn parse(
        args: Args<'a>,
        at: usize,
        mut by: Option<By>,
        mut rev: Option<bool>,
        store: bool,
    ) -> Result<Self, CommandError> {
        let mut with_scores = false;
        let mut offset = 0;
        let mut count = -1;
        let mut cursor = Cursor::from(args, at + 3);
        while !cursor.is_empty() {
            if !store && cursor.keyword("withscores") {
                with_scores = true;
            } else if cursor.left() > 2 && cursor.keyword("limit") {
                offset = cursor.int()?;
                count = cursor.int()?;
            } else if rev.is_none() && cursor.keyword("rev") {
                rev = Some(true);
            } else if by.is_none() && cursor.keyword("bylex") {
                by = Some(By::Lex);
            } else if by.is_none() && cursor.keyword("byscore") {
                by = Some(By::Score);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }

        let by = by.unwrap_or(By::Rank);
        let rev = rev.unwrap_or(false);
        if count != -1 && by == By::Rank {
            return Err(CommandError::new(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == By::Lex {
            return Err(CommandError::new(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }

        let (min, max) = match by {
            By::Score | By::Lex if rev => (args[at + 2], args[at + 1]),
            _ => (args[at + 1], args[at + 2]),
        };
        // As in Redis, a rank range accepts LIMIT with a count of -1, and ignores its offset.
        if by == By::Rank {
            offset = 0;
        }

        Ok(Query {
            key: args[at],
            range: by.range(min, max)?,
            rev,
            with_scores,
            offset,
            count,
        })
    }

    fn reply(&self, ctx: &mut dyn Lookups, out: &mut ReplyBuffer) -> Result<(), CommandError> {
        let limit = ctx.element_limit();
        let Some(zset) = ctx.zset(self.key)? else {
            out.array(0);
            return Ok(());
        };
        let span = self.range.span(zset, self.rev);
        let span = range::limit(span, self.rev, self.offset, self.count);
        let shape = Shape::scores(self.with_scores, out);
        let len = span.len();
        limit.check(len)?;

        emit(out, len, range::members(zset, span, self.rev), shape);
        Ok(())
    }
}

pub(super) const ZRANGE: ReadCommand = command! {
    name: "zrange",
    summary: "Lists the members within a rank, score or lexicographic range.",
    arguments: "key start:string stop:string [BYSCORE | BYLEX] [REV] [LIMIT (offset count)] \
        [WITHSCORES]",
    arity: -4,
    group: SortedSet,
    since: "1.2.0",
    flags: READONLY,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(zrange),
};

pub(super) fn zrange(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    Query::parse(args, 1, None, None, false)?.reply(ctx, out)
}

pub(super) const ZRANGEBYLEX: ReadCommand = command! {
    name: "zrangebylex",
    summary: "Lists the members within a lexicographic range. Deprecated: use ZRANGE with BYLEX.",
    arguments: "key min max [LIMIT (offset count)]",
    arity: -4,
    group: SortedSet,
    since: "2.8.9",
    flags: READONLY | DEPRECATED,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| legacy_range(ctx, args, out, By::Lex, false)),
};

pub(super) const ZRANGEBYSCORE: ReadCommand = command! {
    name: "zrangebyscore",
    summary: "Lists the members within a score range. Deprecated: use ZRANGE with BYSCORE.",
    arguments: "key min:double max:double [WITHSCORES] [LIMIT (offset count)]",
    arity: -4,
    group: SortedSet,
    since: "1.0.5",
    flags: READONLY | DEPRECATED,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| legacy_range(ctx, args, out, By::Score, false)),
};

pub(super) const ZREVRANGE: ReadCommand = command! {
    name: "zrevrange",
    summary: "Lists members from the highest score down. Deprecated: use ZRANGE with REV.",
    arguments: "key start stop [WITHSCORES]",
    arity: -4,
    group: SortedSet,
    since: "1.2.0",
    flags: READONLY | DEPRECATED,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| legacy_range(ctx, args, out, By::Rank, true)),
};

pub(super) const ZREVRANGEBYLEX: ReadCommand = command! {
    name: "zrevrangebylex",
    summary: "Lists a lexicographic range in reverse. Deprecated: use ZRANGE with REV and BYLEX.",
    arguments: "key max min [LIMIT (offset count)]",
    arity: -4,
    group: SortedSet,
    since: "2.8.9",
    flags: READONLY | DEPRECATED,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| legacy_range(ctx, args, out, By::Lex, true)),
};

pub(super) const ZREVRANGEBYSCORE: ReadCommand = command! {
    name: "zrevrangebyscore",
    summary: "Lists a score range in reverse. Deprecated: use ZRANGE with REV and BYSCORE.",
    arguments: "key max:double min:double [WITHSCORES] [LIMIT (offset count)]",
    arity: -4,
    group: SortedSet,
    since: "2.2.0",
    flags: READONLY | DEPRECATED,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(|ctx, args, out| legacy_range(ctx, args, out, By::Score, true)),
};

/// Handles the older range commands, such as ZREVRANGEBYSCORE, whose names determine `by` and
/// `rev`.
pub(crate) fn legacy_range(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    by: By,
    rev: bool,
) -> Result<(), CommandError> {
    Query::parse(args, 1, Some(by), Some(rev), false)?.reply(ctx, out)
}

pub(super) const ZRANGESTORE: Command = command! {
    name: "zrangestore",
    summary: "Like ZRANGE, but stores the result in a key.",
    arguments: "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT (offset count)]",
    arity: -5,
    group: SortedSet,
    since: "6.2.0",
    flags: WRITE | DENYOOM,
    categories: SORTED_SET,
    keys: [one(1, OW | UPDATE), one(2, RO | ACCESS)],
    run: zrangestore,
};

pub(crate) fn zrangestore(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let query = Query::parse(args, 2, None, None, true)?;
    let limits = ctx.ks.limits;
    let result = match ctx.zset(query.key)? {
        None => ZSet::new(),
        Some(zset) => {
            let span = query.range.span(zset, query.rev);
            let span = range::limit(span, query.rev, query.offset, query.count);
            build(|| range::members(zset, span.clone(), false), &limits)?
        }
    };
    store(ctx, args[1], result, "zrangestore", out)
}

pub(super) const ZCOUNT: ReadCommand = command! {
    name: "zcount",
    summary: "Counts the members within a score range.",
    arguments: "key min:double max:double",
    arity: 4,
    group: SortedSet,
    since: "2.0.0",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(zcount),
};

pub(crate) fn zcount(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    count(ctx, args, out, By::Score)
}

pub(super) const ZLEXCOUNT: ReadCommand = command! {
    name: "zlexcount",
    summary: "Counts the members within a lexicographic range, if all scores are equal.",
    arguments: "key min max",
    arity: 4,
    group: SortedSet,
    since: "2.8.9",
    flags: READONLY | FAST,
    categories: SORTED_SET,
    keys: [one(1, RO | ACCESS)],
    run: read!(zlexcount),
};

pub(crate) fn zlexcount(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    count(ctx, args, out, By::Lex)
}

fn count(
    ctx: &mut dyn Lookups,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    by: By,
) -> Result<(), CommandError> {
    let range = by.range(args[2], args[3])?;
    let zset = ctx.zset(args[1])?;
    out.len_int(zset.map_or(0, |zset| range.span(zset, false).len()));
    Ok(())
}
