//! ZADD and ZINCRBY. GEOADD also uses this code to add its members.

use smallvec::SmallVec;

use pontoon_keyspace::ValueRef;
use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use super::stored_score;
use crate::command::args::float;
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor};

/// The options of ZADD.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    /// Only add new members.
    pub nx: bool,
    /// Only update existing members.
    pub xx: bool,
    /// Update a score only if it increases.
    pub gt: bool,
    /// Update a score only if it decreases.
    pub lt: bool,
    /// The reply counts changed members too.
    pub ch: bool,
    /// Add to the existing score, and reply with the result.
    pub incr: bool,
}

pub(super) const ZADD: Command = command! {
    name: "zadd",
    summary: "Adds members to a sorted set, or changes their scores.",
    arguments: "key [NX | XX] [GT | LT] [CH] [INCR] (score member)...",
    arity: -4,
    group: SortedSet,
    since: "1.2.0",
    flags: WRITE | DENYOOM | FAST,
    categories: SORTED_SET,
    keys: [one(1, RW | UPDATE)],
    run: zadd,
};

fn zadd(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    parse_and_add(ctx, args, Options::default(), out)
}

pub(super) const ZINCRBY: Command = command! {
    name: "zincrby",
    summary: "Adds a number to the score of a member.",
    arguments: "key increment member",
    arity: 4,
    group: SortedSet,
    since: "1.2.0",
    flags: WRITE | DENYOOM | FAST,
    categories: SORTED_SET,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: zincrby,
};

fn zincrby(ctx: &mut Ctx<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Redis parses ZADD's options here too, so "nx" gives a syntax error rather than a float error.
    let options = Options {
        incr: true,
        ..Options::default()
    };
    parse_and_add(ctx, args, options, out)
}

fn parse_and_add(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    mut options: Options,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut cursor = Cursor::from(args, 2);
    loop {
        if options.take(&mut cursor) {
            continue;
        }
        if cursor.keyword("incr") {
            options.incr = true;
        } else if cursor.keyword("gt") {
            options.gt = true;
        } else if cursor.keyword("lt") {
            options.lt = true;
        } else {
            break;
        }
    }

    let rest = cursor.rest();
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }
    options.check(rest.len() / 2)?;

    let pairs = rest
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| Ok((float(pair[0])?, pair[1])))
        .collect::<Result<SmallVec<(f64, &[u8]), 4>, CommandError>>()?;
    add(ctx, args[1], options, &pairs, out)
}

impl Options {
    /// Consumes NX, XX or CH, the options shared with GEOADD. Returns whether one was next.
    pub(crate) fn take(&mut self, cursor: &mut Cursor<'_>) -> bool {
        for (word, option) in [
            ("nx", &mut self.nx),
            ("xx", &mut self.xx),
            ("ch", &mut self.ch),
        ] {
            if cursor.keyword(word) {
                *option = true;
                return true;
            }
        }
        false
    }

    /// Rejects conflicting options, and INCR with more than one member.
    fn check(&self, members: usize) -> Result<(), CommandError> {
        if self.nx && self.xx {
            return Err(CommandError::new(
                "ERR XX and NX options at the same time are not compatible",
            ));
        }
        if (self.nx && (self.gt || self.lt)) || (self.gt && self.lt) {
            return Err(CommandError::new(
                "ERR GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        if self.incr && members > 1 {
            return Err(CommandError::new(
                "ERR INCR option supports a single increment-element pair",
            ));
        }
        Ok(())
    }

    /// A member's new score, or `None` if the options prevent the write.
    fn new_score(&self, old: Option<f64>, score: f64) -> Result<Option<f64>, CommandError> {
        let Some(old) = old else {
            return Ok((!self.xx).then_some(score));
        };
        if self.nx {
            return Ok(None);
        }

        let new = if self.incr { old + score } else { score };
        if new.is_nan() {
            return Err(CommandError::SCORE_NAN);
        }
        let refused = (self.lt && new >= old) || (self.gt && new <= old);
        Ok((!refused).then_some(new))
    }
}

/// Adds members, or changes their scores, and replies as ZADD does. If `options.incr` is set,
/// `pairs` must have exactly one element.
pub(crate) fn add(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: Options,
    pairs: &[(f64, &[u8])],
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut added = 0;
    let mut updated = 0;
    let mut result = None;

    let db = ctx.db;
    let limits = ctx.ks.limits;
    let mut failure = Ok(());

    ctx.zset_write(key)?;
    ctx.mutate_elements(key, pairs, |zset, &(score, member)| {
        let zset = zset.and_then(ValueRef::as_zset);
        let old = zset.and_then(|zset| zset.score(member));
        // Only INCR can fail, which has a single member.
        let new = options.new_score(old, score);
        let new = new.map_err(|error| failure = Err(error)).ok()??;

        result = Some(new);
        match old {
            Some(old) if old == new => return None,
            Some(_) => updated += 1,
            None => added += 1,
        }
        Some(Mutation::ZSetAdd {
            db,
            key,
            member,
            score: stored_score(zset, member, new, &limits),
        })
    })?;
    failure?;

    match result {
        Some(score) if options.incr => out.double(score),
        None if options.incr => out.null(),
        _ => out.len_int(if options.ch { added + updated } else { added }),
    }
    if added + updated > 0 {
        let event = if options.incr { "zincr" } else { "zadd" };
        ctx.notify(notify::ZSET, event, key);
    }
    Ok(())
}
