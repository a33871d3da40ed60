//! The sorted set commands.
//!
//! Reading order: `range` (which members a command selects), `query` (the ZRANGE family), then
//! `add`, `remove`, `read`, `random` and `algebra`.
//!
//! Invariants: all commands parse their ranges into a [`range::Range`], and format their lists of
//! members with a [`Shape`]. A mutation holds exactly the score that later reads return, including
//! the sign of zero: see [`stored_score`].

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

use pontoon_keyspace::rdb;
use pontoon_keyspace::types::{Limits, ZSet};
use pontoon_resp::ReplyBuffer;

use super::scratch;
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

/// Returns the score that a member has once it is added with `score`.
///
/// Redis turns -0 into 0 in a listpack but not in a skiplist, and clients can see the difference.
/// The score is normalized here, so that the mutation carries its final value.
fn stored_score(zset: Option<&ZSet>, member: &[u8], score: f64, limits: &Limits) -> f64 {
    if score != 0.0 || score.is_sign_positive() {
        return score;
    }

    let len = zset.map_or(0, ZSet::len);
    let is_listpack = zset.is_none_or(|z| z.encoding() == "listpack");
    let fits =
        len < limits.zset_max_listpack_entries && member.len() <= limits.zset_max_listpack_value;
    let exists = zset.is_some_and(|z| z.score(member).is_some());
    if is_listpack && (fits || exists) {
        0.0
    } else {
        score
    }
}

/// Builds the sorted set that a command stores, from distinct members in ascending order.
pub(crate) fn build<'a, I>(members: impl Fn() -> I, limits: &Limits) -> Result<ZSet, CommandError>
where
    I: ExactSizeIterator<Item = (&'a [u8], f64)>,
{
    let lens = members().map(|(member, _)| member.len());
    let (bytes, len_max) = lens.fold((0, 0), |(sum, max), len| (sum + len, len.max(max)));
    scratch::check_collection(members().len(), bytes)?;
    Ok(ZSet::of_sorted(members(), len_max, limits))
}

/// Replaces a key of any type with a sorted set, raises the keyspace notification `event`, and
/// replies with the number of members. If there are none, deletes the key instead.
pub(crate) fn store(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    zset: ZSet,
    event: &'static str,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    out.len_int(zset.len());
    ctx.store_result(key, rdb::Value::ZSet(zset), (notify::ZSET, event))
}
