//! Unions, intersections and differences of sorted sets and sets.
//!
//! Invariant: as in Redis, a member's scores are added in order of input size, smallest set first,
//! so that floating-point sums are rounded identically.

use std::borrow::Cow;
use std::cmp::Reverse;

use hashbrown::HashMap;

use pontoon_keyspace::ValueRef;
use pontoon_keyspace::types::zset::order;
use pontoon_keyspace::types::{Set, View, ZSet};
use pontoon_resp::ReplyBuffer;

use super::{Shape, build, emit};
use crate::command::args::int;
use crate::command::scratch;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor};

/// A set operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Op {
    Union,
    Inter,
    Diff,
}

/// A member of an input set or of the result, with its score.
type Scored<'a> = (Cow<'a, [u8]>, f64);

/// How a member's scores from several sources are combined.
#[derive(Debug, Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// Like `Sum`, but every score counts as 1 before it is weighted.
    Count,
}

/// The parsed arguments of ZUNION, ZINTER, ZDIFF and their variants.
struct Query<'a> {
    keys: Args<'a>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The LIMIT of ZINTERCARD; 0 is unlimited.
    limit: usize,
}

/// The form of the result, which determines the options that a command accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Output {
    Reply,
    Store,
    Count,
}

pub(super) const ZDIFF: Command = command! {
    name: "zdiff",
    summary: "Lists the members of the first sorted set that are in none of the others.",
    arguments: "numkeys key... [WITHSCORES]",
    arity: -3,
    group: SortedSet,
    since: "6.2.0",
    flags: READONLY,
    categories: SORTED_SET,
    keys: [counted(1, RO | ACCESS)],
    run: |ctx, args, out| reply(ctx, args, out, Op::Diff),
};

pub(super) const ZINTER: Command = command! {
    name: "zinter",
    summary: "Lists the members that are in every sorted set.",
    arguments: "numkeys key... [WEIGHTS weight...] [AGGREGATE (SUM | MIN | MAX | COUNT)] \
        [WITHSCORES]",
    arity: -3,
    group: SortedSet,
    since: "6.2.0",
    flags: READONLY,
    categories: SORTED_SET,
    keys: [counted(1, RO | ACCESS)],
    run: |ctx, args, out| reply(ctx, args, out, Op::Inter),
};

pub(super) const ZUNION: Command = command! {
    name: "zunion",
    summary: "Lists the members that are in any of the sorted sets.",
    arguments: "numkeys key... [WEIGHTS weight...] [AGGREGATE (SUM | MIN | MAX | COUNT)] \
        [WITHSCORES]",
    arity: -3,
    group: SortedSet,
    since: "6.2.0",
    flags: READONLY,
    categories: SORTED_SET,
    keys: [counted(1, RO | ACCESS)],
    run: |ctx, args, out| reply(ctx, args, out, Op::Union),
};

pub(super) fn reply(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    op: Op,
) -> Result<(), CommandError> {
    let query = Query::parse(ctx, args, 1, op, Output::Reply)?;
    let result = query.result(ctx, op)?;
    let shape = Shape::scores(query.with_scores, out);
    emit(out, result.len(), result, shape);
    Ok(())
}

pub(super) const ZDIFFSTORE: Command = command! {
    name: "zdiffstore",
    summary: "Like ZDIFF, but stores the result in a key.",
    arguments: "destination numkeys key...",
    arity: -4,
    group: SortedSet,
    since: "6.2.0",
    flags: WRITE | DENYOOM,
    categories: SORTED_SET,
    keys: [one(1, OW | UPDATE), counted(2, RO | ACCESS)],
    run: |ctx, args, out| store(ctx, args, out, Op::Diff),
};

pub(super) const ZINTERSTORE: Command = command! {
    name: "zinterstore",
    summary: "Like ZINTER, but stores the result in a key.",
    arguments: "destination numkeys key... [WEIGHTS weight...] \
        [AGGREGATE (SUM | MIN | MAX | COUNT)]",
    arity: -4,
    group: SortedSet,
    since: "2.0.0",
    flags: WRITE | DENYOOM,
    categories: SORTED_SET,
    keys: [one(1, OW | UPDATE), counted(2, RO | ACCESS)],
    run: |ctx, args, out| store(ctx, args, out, Op::Inter),
};

pub(super) const ZUNIONSTORE: Command = command! {
    name: "zunionstore",
    summary: "Like ZUNION, but stores the result in a key.",
    arguments: "destination numkeys key... [WEIGHTS weight...] \
        [AGGREGATE (SUM | MIN | MAX | COUNT)]",
    arity: -4,
    group: SortedSet,
    since: "2.0.0",
    flags: WRITE | DENYOOM,
    categories: SORTED_SET,
    keys: [one(1, OW | UPDATE), counted(2, RO | ACCESS)],
    run: |ctx, args, out| store(ctx, args, out, Op::Union),
};

pub(super) fn store(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    op: Op,
) -> Result<(), CommandError> {
    let query = Query::parse(ctx, args, 2, op, Output::Store)?;
    let members = query.result(ctx, op)?;
    let borrow = || members.iter().map(|(member, score)| (&**member, *score));
    let result = build(borrow, &ctx.ks.limits)?;
    drop(members);
    let event = match op {
        Op::Union => "zunionstore",
        Op::Inter => "zinterstore",
        Op::Diff => "zdiffstore",
    };
    super::store(ctx, args[1], result, event, out)
}

pub(super) const ZINTERCARD: Command = command! {
    name: "zintercard",
    summary: "Counts the members that are in every sorted set.",
    arguments: "numkeys key... [LIMIT limit]",
    arity: -3,
    group: SortedSet,
    since: "7.0.0",
    flags: READONLY,
    categories: SORTED_SET,
    keys: [counted(1, RO | ACCESS)],
    run: zintercard,
};

pub(crate) fn zintercard(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let query = Query::parse(ctx, args, 1, Op::Inter, Output::Count)?;
    let limit = match query.limit {
        0 => usize::MAX,
        limit => limit,
    };
    let sources = query.sources(ctx, Op::Inter);
    out.len_int(inter(&sources, Aggregate::Sum).take(limit).count());
    Ok(())
}

impl<'a> Query<'a> {
    /// Parses `numkeys key [key ...] [options]` from index `at`, and looks up the keys. As in
    /// Redis, a wrong type is reported before an invalid option.
    fn parse(
        ctx: &mut Ctx<'_>,
        args: Args<'a>,
        at: usize,
        op: Op,
        output: Output,
    ) -> Result<Self, CommandError> {
        let count = int(args[at])?;
        if count < 1 {
            let name = String::from_utf8_lossy(args[0]).to_ascii_lowercase();
            return Err(CommandError::text(format!(
                "ERR at least 1 input key is needed for '{name}' command"
            )));
        }

        let first = at + 1;
        let count = usize::try_from(count)
            .ok()
            .filter(|count| *count <= args.len() - first)
            .ok_or(CommandError::SYNTAX)?;
        let keys = &args[first..first + count];

        scratch::check_sources(count)?;
        for key in keys {
            let entry = ctx.entry(key);
            if entry.is_some_and(|entry| Source::of(entry.value()).is_none()) {
                return Err(CommandError::WRONG_TYPE);
            }
        }

        let mut query = Query {
            keys,
            weights: vec![1.0; count],
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: 0,
        };

        let weighted = op != Op::Diff && output != Output::Count;
        let mut cursor = Cursor::from(args, first + count);
        while !cursor.is_empty() {
            if weighted && cursor.left() > count && cursor.keyword("weights") {
                for weight in &mut query.weights {
                    let float = cursor.float();
                    *weight =
                        float.map_err(|_| CommandError::new("ERR weight value is not a float"))?;
                }
            } else if weighted && cursor.left() >= 2 && cursor.keyword("aggregate") {
                query.aggregate = if cursor.keyword("sum") {
                    Aggregate::Sum
                } else if cursor.keyword("min") {
                    Aggregate::Min
                } else if cursor.keyword("max") {
                    Aggregate::Max
                } else if cursor.keyword("count") {
                    // Older Redis replicas do not support AGGREGATE COUNT, so send the mutations.
                    ctx.propagate_changes();
                    Aggregate::Count
                } else {
                    return Err(CommandError::SYNTAX);
                };
            } else if output == Output::Reply && cursor.keyword("withscores") {
                query.with_scores = true;
            } else if output == Output::Count && cursor.left() >= 2 && cursor.keyword("limit") {
                let limit = usize::try_from(int(cursor.next()?).unwrap_or(-1));
                query.limit =
                    limit.map_err(|_| CommandError::new("ERR LIMIT can't be negative"))?;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(query)
    }

    /// Borrows the input sets that `parse` looked up. For a union or intersection, they are sorted
    /// from smallest to largest.
    fn sources<'c>(&self, ctx: &'c Ctx<'_>, op: Op) -> Vec<Source<'c>> {
        let data = |key| match ctx.peek_entry(ctx.db, key) {
            Some(entry) => Source::of(entry.value()).unwrap_or(Data::Missing),
            None => Data::Missing,
        };
        let mut sources: Vec<Source<'c>> = self
            .keys
            .iter()
            .zip(&self.weights)
            .map(|(key, &weight)| Source {
                data: data(key),
                weight,
                counted: matches!(self.aggregate, Aggregate::Count),
            })
            .collect();

        if op != Op::Diff {
            sources.sort_by_key(Source::len);
        }
        sources
    }

    /// Computes the result of the operation, ordered by score and then by member.
    fn result<'c>(&self, ctx: &'c Ctx<'_>, op: Op) -> Result<Vec<Scored<'c>>, CommandError> {
        let sources = self.sources(ctx, op);
        let mut result: Vec<Scored<'c>> = match op {
            Op::Union => union(&sources, self.aggregate),
            Op::Inter => scratch::collect(inter(&sources, self.aggregate)),
            Op::Diff => diff(sources),
        }?;
        result.sort_unstable_by(|a, b| order(a.1, &a.0, b.1, &b.0));
        Ok(result)
    }
}

/// One input key, with its weight.
struct Source<'a> {
    data: Data<'a>,
    weight: f64,
    /// AGGREGATE COUNT: every member is treated as having a score of 1.
    counted: bool,
}

#[derive(Clone, Copy)]
enum Data<'a> {
    Missing,
    ZSet(&'a ZSet),
    /// The members of a plain set have a score of 1.
    Set(&'a Set),
}

impl<'a> Source<'a> {
    /// Borrows a value as an input. Returns `None` unless it is a set or a sorted set.
    fn of(value: ValueRef<'a>) -> Option<Data<'a>> {
        let zset = value.as_zset().map(Data::ZSet);
        zset.or_else(|| value.as_set().map(Data::Set))
    }

    fn len(&self) -> usize {
        match self.data {
            Data::Missing => 0,
            Data::ZSet(zset) => zset.len(),
            Data::Set(set) => set.len(),
        }
    }

    fn members(&self) -> impl Iterator<Item = Scored<'a>> + use<'a> {
        let (zset, set) = match self.data {
            Data::Missing => (None, None),
            Data::ZSet(zset) => (Some(zset.iter()), None),
            Data::Set(set) => (None, Some(set.iter())),
        };

        let scored = zset.into_iter().flatten();
        let unscored = set.into_iter().flatten().map(|member| {
            let member = match member {
                View::Bytes(bytes) => Cow::Borrowed(bytes),
                View::Int(text) => Cow::Owned(text.as_bytes().to_vec()),
            };
            (member, 1.0)
        });

        let counted = self.counted;
        scored
            .map(move |(member, score)| (Cow::Borrowed(member), if counted { 1.0 } else { score }))
            .chain(unscored)
    }

    fn score(&self, member: &[u8]) -> Option<f64> {
        match self.data {
            Data::Missing => None,
            Data::ZSet(zset) if self.counted => zset.score(member).map(|_| 1.0),
            Data::ZSet(zset) => zset.score(member),
            Data::Set(set) => set.contains(member).then_some(1.0),
        }
    }

    /// Applies the source's weight to a score. NaN (0 × ∞) becomes 0.
    fn weighted(&self, score: f64) -> f64 {
        nan_to_zero(self.weight * score)
    }
}

impl Aggregate {
    fn fold(self, score: &mut f64, other: f64) {
        *score = match self {
            Aggregate::Sum | Aggregate::Count => nan_to_zero(*score + other),
            // As in Redis, comparing leaves the score unchanged if `other` is NaN (0 × ∞).
            Aggregate::Min if other < *score => other,
            Aggregate::Max if other > *score => other,
            Aggregate::Min | Aggregate::Max => *score,
        };
    }
}

fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

fn union<'c>(
    sources: &[Source<'c>],
    aggregate: Aggregate,
) -> Result<Vec<Scored<'c>>, CommandError> {
    let largest = sources.last().map_or(0, Source::len);
    scratch::check_table::<Scored<'_>>(largest)?;

    let mut result: HashMap<Cow<'c, [u8]>, f64> = HashMap::with_capacity(largest);
    for source in sources {
        for (member, score) in source.members() {
            if result.len() == result.capacity() && !result.contains_key(&member) {
                scratch::check_table::<Scored<'_>>(result.len() + 1)?;
            }

            let score = source.weighted(score);
            result
                .entry(member)
                .and_modify(|sum| aggregate.fold(sum, score))
                .or_insert(score);
        }
    }

    scratch::check::<Scored<'_>>(result.len())?;
    Ok(result.into_iter().collect())
}

fn inter<'c>(sources: &[Source<'c>], aggregate: Aggregate) -> impl Iterator<Item = Scored<'c>> {
    let (first, others) = sources.split_first().expect("at least one key");
    first.members().filter_map(move |(member, score)| {
        let mut score = first.weighted(score);
        for other in others {
            let found = other.score(&member)?;
            aggregate.fold(&mut score, found * other.weight);
        }
        Some((member, score))
    })
}

/// Returns the members of the first input set that are in none of the others, with their original
/// scores.
fn diff(mut sources: Vec<Source<'_>>) -> Result<Vec<Scored<'_>>, CommandError> {
    let others = sources.split_off(1);
    let Some(first) = sources.pop() else {
        return Ok(Vec::new());
    };

    // Use the cheaper method: probe the other sources for each member, or remove their members from
    // a copy. The cost of probing is halved, because it stops at the first match.
    let total = first.len() + others.iter().map(Source::len).sum::<usize>();
    if first.len().saturating_mul(others.len() + 1) / 2 <= total {
        let mut others = others;
        others.sort_by_key(|source| Reverse(source.len()));
        let is_unique = |member: &[u8]| others.iter().all(|other| other.score(member).is_none());
        return scratch::collect(first.members().filter(|(m, _)| is_unique(m)));
    }

    scratch::check_table::<Scored<'_>>(first.len())?;
    let mut result: HashMap<_, f64> = first.members().collect();
    for other in &others {
        for (member, _) in other.members() {
            if result.is_empty() {
                return Ok(Vec::new());
            }
            result.remove(&*member);
        }
    }

    scratch::check::<Scored<'_>>(result.len())?;
    Ok(result.into_iter().collect())
}
