//! Parses sorted set ranges (by rank, by score or lexicographic), and converts them to ranges of
//! ranks.
//!
//! Invariants: resolving a range is O(log n) regardless of its size, and the resulting span lies
//! within the set.

use std::ops;

use pontoon_keyspace::types::ZSet;
use pontoon_keyspace::types::zset;
use pontoon_resp::number;

use crate::command::{CommandError, args::int};

/// A range of sorted set members, bounded by rank, by score or lexicographically.
#[derive(Debug, Clone, Copy)]
pub enum Range<'a> {
    /// From one rank to another, both included; negative ones count from the end.
    Rank {
        start: i64,
        stop: i64,
    },
    Score {
        min: Bound<f64>,
        max: Bound<f64>,
    },
    Lex {
        min: LexBound<'a>,
        max: LexBound<'a>,
    },
}

/// One bound of a range.
#[derive(Debug, Clone, Copy)]
pub struct Bound<T> {
    pub at: T,
    /// Whether the bound is exclusive.
    pub open: bool,
}

/// One bound of a lexicographic range.
#[derive(Debug, Clone, Copy)]
pub enum LexBound<'a> {
    /// `-`: before every member.
    Lowest,
    /// `+`: after every member.
    Highest,
    Member(Bound<&'a [u8]>),
}

/// A range of ranks, counted from the lowest member.
pub(crate) type Span = ops::Range<usize>;

impl<'a> Range<'a> {
    /// Parses two ranks, as for ZRANGE.
    pub(crate) fn rank(start: &[u8], stop: &[u8]) -> Result<Self, CommandError> {
        Ok(Range::Rank {
            start: int(start)?,
            stop: int(stop)?,
        })
    }

    /// Parses two scores. A leading `(` makes a bound exclusive.
    pub(crate) fn score(min: &[u8], max: &[u8]) -> Result<Self, CommandError> {
        let bound = |text: &[u8]| {
            let (open, text) = match text {
                [b'(', text @ ..] => (true, text),
                _ => (false, text),
            };
            let at = number::parse_bound(text)?;
            Some(Bound { at, open })
        };
        let both = bound(min).zip(bound(max));
        let (min, max) = both.ok_or(CommandError::MIN_MAX_FLOAT)?;
        Ok(Range::Score { min, max })
    }

    /// Parses two lexicographic bounds: `[member`, `(member`, `-` or `+`.
    pub(crate) fn lex(min: &'a [u8], max: &'a [u8]) -> Result<Self, CommandError> {
        let bound = |text: &'a [u8]| match *text {
            // Redis compares these as C strings, which end at a NUL.
            [b'-'] | [b'-', 0, ..] => Some(LexBound::Lowest),
            [b'+'] | [b'+', 0, ..] => Some(LexBound::Highest),
            [b'(', ref at @ ..] => Some(LexBound::Member(Bound { at, open: true })),
            [b'[', ref at @ ..] => Some(LexBound::Member(Bound { at, open: false })),
            _ => None,
        };
        let both = bound(min).zip(bound(max));
        let (min, max) = both.ok_or(CommandError::MIN_MAX_LEX)?;
        Ok(Range::Lex { min, max })
    }

    /// Returns the ranks of the members of `zset` that lie in this range, counted from the lowest
    /// member. If `rev` is set, the bounds of a `Range::Rank` count from the highest member.
    pub(crate) fn span(&self, zset: &ZSet, rev: bool) -> Span {
        let len = zset.len();
        match *self {
            Range::Rank { start, stop } => {
                let from_end = |rank: i64| if rank < 0 { rank + len as i64 } else { rank };
                let start = from_end(start).max(0);
                let stop = from_end(stop);
                if start > stop || start >= len as i64 {
                    return 0..0;
                }

                let start = start as usize;
                let end = (stop as usize).min(len - 1) + 1;
                if rev {
                    len - end..len - start
                } else {
                    start..end
                }
            }
            Range::Score { min, max } => {
                let start = zset.lower_bound_score(min.at, min.open);
                let end = zset.lower_bound_score(max.at, !max.open);
                start..end.max(start)
            }
            Range::Lex { min, max } => {
                let start = match min {
                    LexBound::Lowest => 0,
                    LexBound::Highest => len,
                    LexBound::Member(bound) => zset.lower_bound_lex(bound.at, bound.open),
                };
                let end = match max {
                    LexBound::Lowest => 0,
                    LexBound::Highest => len,
                    LexBound::Member(bound) => zset.lower_bound_lex(bound.at, !bound.open),
                };
                start..end.max(start)
            }
        }
    }
}

/// Applies `LIMIT offset count` to a range of ranks, starting from its high end if `rev` is set. A
/// negative offset selects nothing, and a negative count selects all remaining members.
pub(crate) fn limit(span: Span, rev: bool, offset: i64, count: i64) -> Span {
    let Ok(skip) = usize::try_from(offset) else {
        return 0..0;
    };
    let skip = skip.min(span.len());
    let left = span.len() - skip;
    let take = usize::try_from(count).map_or(left, |count| count.min(left));
    if rev {
        let end = span.end - skip;
        end - take..end
    } else {
        let start = span.start + skip;
        start..start + take
    }
}

/// Iterates over the members and scores at the ranks in `span`, in descending order if `rev` is
/// set.
pub(crate) fn members(zset: &ZSet, span: Span, rev: bool) -> zset::Range<'_> {
    let first = if rev {
        span.end.saturating_sub(1)
    } else {
        span.start
    };
    zset.range_by_rank(first, span.len(), rev)
}
