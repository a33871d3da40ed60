//! ZRANDMEMBER.

use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_resp::ReplyBuffer;

use super::{Shape, emit, range};
use crate::command::random::{self, Count};
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx};

pub(super) const ZRANDMEMBER: Command = command! {
    name: "zrandmember",
    summary: "Picks random members from a sorted set.",
    arguments: "key [count [WITHSCORES]]",
    arity: -2,
    group: SortedSet,
    since: "6.2.0",
    flags: READONLY,
    categories: SORTED_SET,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: zrandmember,
};

pub(super) fn zrandmember(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // Use a separate generator, because the sorted set borrows the context.
    let mut rng = SmallRng::from_rng(&mut *ctx.rng);
    if args.len() == 2 {
        let member = ctx.zset(args[1])?.and_then(|zset| zset.random(&mut rng));
        out.bulk_or_null(member.map(|(member, _)| member));
        return Ok(());
    }

    let (count, with_scores) = Count::with_option(args, "withscores")?;
    let Some(zset) = ctx.zset(args[1])? else {
        out.array(0);
        return Ok(());
    };

    let len = zset.len();
    let shape = Shape::scores(with_scores, out);
    match count {
        // Redis returns a whole set in descending order.
        Count::Distinct(count) if count >= len => {
            emit(out, len, range::members(zset, 0..len, true), shape);
        }
        // Redis returns a sample of a small set in ascending order.
        Count::Distinct(count) => {
            shape.begin(out, count);
            random::distinct(
                &mut rng,
                len,
                count,
                zset.iter(),
                |rng| zset.random(rng),
                |member, score| shape.member(out, member, score),
            );
        }
        Count::Repeated(count) => {
            shape.begin(out, count);
            random::repeated(out, count, |out| {
                if let Some((member, score)) = zset.random(&mut rng) {
                    shape.member(out, member, score);
                }
            })?;
        }
    }
    Ok(())
}
