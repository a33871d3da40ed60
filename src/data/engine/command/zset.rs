//! The sorted set commands.
//!
//! Reading order: `range` (which members a command selects), `query` (the ZRANGE family), then
//! `add`, `remove`, `read`, `random` and `algebra`.
//!
//! Invariants: all commands parse their ranges into a [`range::Range`], and format their lists of
//! members with a [`Shape`]. A mutation holds exactly the score that later reads return, including
//! the sign of zero: see [`put`].

pub(crate) mod add;
mod algebra;
mod query;
mod random;
pub mod range;
mod read;
pub(crate) mod remove;
#[cfg(test)]
mod tests;
mod waiting;

use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use super::settings::notify;
use super::table::{Command, ReadCommand};
use super::{CommandError, Ctx};

pub(crate) const COMMANDS: &[Command] = &[
    waiting::BZMPOP,
    waiting::BZPOPMAX,
    waiting::BZPOPMIN,
    add::ZADD,
    algebra::ZDIFF,
    algebra::ZDIFFSTORE,
    add::ZINCRBY,
    algebra::ZINTER,
    algebra::ZINTERCARD,
    algebra::ZINTERSTORE,
    remove::ZMPOP,
    remove::ZPOPMAX,
    remove::ZPOPMIN,
    random::ZRANDMEMBER,
    query::ZRANGESTORE,
    remove::ZREM,
    remove::ZREMRANGEBYLEX,
    remove::ZREMRANGEBYRANK,
    remove::ZREMRANGEBYSCORE,
    read::ZSCAN,
    algebra::ZUNION,
    algebra::ZUNIONSTORE,
];

pub(crate) const READS: &[ReadCommand] = &[
    read::ZCARD,
    query::ZCOUNT,
    query::ZLEXCOUNT,
    read::ZMSCORE,
    query::ZRANGE,
    query::ZRANGEBYLEX,
    query::ZRANGEBYSCORE,
    read::ZRANK,
    query::ZREVRANGE,
    query::ZREVRANGEBYLEX,
    query::ZREVRANGEBYSCORE,
    read::ZREVRANK,
    read::ZSCORE,
];

/// An owned copy of a member, with its score.
pub type Member = (Box<[u8]>, f64);

/// The layout of members in a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Members without their scores.
    Members,
    /// One flat array of alternating members and scores.
    Flat,
    /// A two-element array of member and score for each member.
    Pairs,
}

impl Shape {
    /// The layout for most commands: with scores, RESP3 uses pairs and RESP2 a flat array.
    fn scores(with_scores: bool, out: &ReplyBuffer) -> Shape {
        match (with_scores, out.is_resp3()) {
            (false, _) => Shape::Members,
            (true, false) => Shape::Flat,
            (true, true) => Shape::Pairs,
        }
    }

    /// Writes the array header for `len` members.
    fn begin(self, out: &mut ReplyBuffer, len: usize) {
        out.array(if self == Shape::Flat { 2 * len } else { len });
    }

    /// Writes one member in this layout.
    fn member(self, out: &mut ReplyBuffer, member: &[u8], score: f64) {
        if self == Shape::Pairs {
            out.array(2);
        }
        out.bulk(member);
        if self != Shape::Members {
            out.double(score);
        }
    }
}

/// Writes exactly `len` members as one array.
fn emit<M: AsRef<[u8]>>(
    out: &mut ReplyBuffer,
    len: usize,
    members: impl IntoIterator<Item = (M, f64)>,
    shape: Shape,
) {
    shape.begin(out, len);
    for (member, score) in members.into_iter().take(len) {
        shape.member(out, member.as_ref(), score);
    }
}

/// Adds a member or changes its score.
///
/// Redis turns -0 into 0 in a listpack but not in a skiplist, and clients can see the difference.
/// The score is normalized here, so that the mutation carries its final value.
fn put(ctx: &mut Ctx<'_>, key: &[u8], member: &[u8], score: f64) -> Result<(), CommandError> {
    let negative_zero = score == 0.0 && score.is_sign_negative();
    let score = if negative_zero && !is_skiplist_with(ctx, key, member)? {
        0.0
    } else {
        score
    };
    ctx.mutate(Mutation::ZSetAdd {
        db: ctx.db,
        key,
        member,
        score,
    })
}

/// Whether the sorted set has the skiplist encoding once it contains `member`.
fn is_skiplist_with(ctx: &Ctx<'_>, key: &[u8], member: &[u8]) -> Result<bool, CommandError> {
    let zset = ctx.peek_zset(key)?;
    let len = zset.map_or(0, |z| z.len());
    let is_listpack = zset.is_none_or(|z| z.encoding() == "listpack");
    let fits = len < ctx.ks.limits.zset_max_listpack_entries
        && member.len() <= ctx.ks.limits.zset_max_listpack_value;
    let exists = zset.is_some_and(|z| z.score(member).is_some());
    Ok(!is_listpack || !(fits || exists))
}

/// Replaces a key of any type with a sorted set of `members`, and raises the keyspace notification
/// `event`. If there are no members, deletes the key instead.
pub(crate) fn replace(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    members: &[Member],
    event: &'static str,
) -> Result<(), CommandError> {
    let deleted = ctx.delete(key)?;
    if members.is_empty() {
        if deleted {
            ctx.notify(notify::GENERIC, "del", key);
        }
        return Ok(());
    }

    // The final encoding determines whether -0 keeps its sign (see `put`).
    let limits = ctx.ks.limits;
    let is_skiplist = members.len() > limits.zset_max_listpack_entries
        || members
            .iter()
            .any(|(m, _)| m.len() > limits.zset_max_listpack_value);

    for (member, score) in members {
        let score = if *score == 0.0 && !is_skiplist {
            0.0
        } else {
            *score
        };
        ctx.mutate(Mutation::ZSetAdd {
            db: ctx.db,
            key,
            member,
            score,
        })?;
    }
    ctx.notify(notify::ZSET, event, key);
    Ok(())
}
