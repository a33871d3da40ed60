//! SPOP and SRANDMEMBER. SPOP logs the members that it chose, so every node removes the same ones.

use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::{Set, Small, View};
use pontoon_resp::ReplyBuffer;

use super::members::notify_removed;
use crate::command::random::{self, Count};
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, args as arg};

/// The number of members that SPOP copies and removes at a time.
const POP_STEP: usize = 512;

fn choose<'a>(set: &'a Set, rng: &mut SmallRng, count: usize, mut take: impl FnMut(View<'a>)) {
    random::distinct(
        rng,
        set.len(),
        count,
        set.iter().map(|member| (member, ())),
        |rng| set.random(rng).map(|member| (member, ())),
        |member, ()| take(member),
    );
}

pub(super) const SRANDMEMBER: Command = command! {
    name: "srandmember",
    summary: "Picks random members from a set.",
    arguments: "key [count]",
    arity: -2,
    group: Set,
    since: "1.0.0",
    flags: READONLY,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: srandmember,
};

pub(super) fn srandmember(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut rng = SmallRng::from_rng(&mut *ctx.rng);
    match args.len() {
        2 => {
            match ctx.set(args[1])?.and_then(|set| set.random(&mut rng)) {
                Some(member) => out.bulk(&member),
                None => out.null(),
            }
            return Ok(());
        }
        3 => {}
        _ => return Err(CommandError::SYNTAX),
    }

    let count = Count::parse(args[2])?;
    let Some(set) = ctx.set(args[1])? else {
        out.array(0);
        return Ok(());
    };

    match count {
        Count::Distinct(count) => {
            out.array(count.min(set.len()));
            choose(set, &mut rng, count, |member| out.bulk(&member));
            Ok(())
        }
        Count::Repeated(count) => {
            out.array(count);
            random::repeated(out, count, |out| {
                if let Some(member) = set.random(&mut rng) {
                    out.bulk(&member);
                }
            })
        }
    }
}

pub(super) const SPOP: Command = command! {
    name: "spop",
    summary: "Pops random members from a set.",
    arguments: "key [count]",
    arity: -2,
    group: Set,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: SET,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RW | ACCESS | DELETE)],
    run: spop,
};

pub(super) fn spop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut rng = SmallRng::from_rng(&mut *ctx.rng);
    let db = ctx.db;
    let key = args[1];
    let count = match args.len() {
        2 => None,
        3 => Some(
            arg::int(args[2])
                .ok()
                .and_then(|count| usize::try_from(count).ok())
                .ok_or(CommandError::OUT_OF_RANGE_POSITIVE)?,
        ),
        _ => return Err(CommandError::SYNTAX),
    };

    let set = ctx.set_write(key)?;
    let Some(count) = count else {
        let Some(member) = set.and_then(|set| set.random(&mut rng)) else {
            out.null();
            return Ok(());
        };
        let member = member.to_boxed();
        ctx.mutate(Mutation::SetDel {
            db,
            key,
            member: &member,
        })?;
        notify_removed(ctx, key, "spop");
        out.bulk(&member);
        return Ok(());
    };

    let Some(set) = set.filter(|_| count > 0) else {
        out.set(0);
        return Ok(());
    };
    out.set(count.min(set.len()));
    if count >= set.len() {
        set.iter().for_each(|member| out.bulk(&member));
        ctx.mutate(Mutation::Del { db, key })?;
        ctx.notify(notify::SET, "spop", key);
        ctx.notify(notify::GENERIC, "del", key);
        return Ok(());
    }

    let mut chosen = Vec::new();
    for done in (0..count).step_by(POP_STEP) {
        if let Some(set) = ctx.peek_set(key)? {
            choose(set, &mut rng, POP_STEP.min(count - done), |member| {
                out.bulk(&member);
                chosen.push(Small::new(&member));
            });
        }
        ctx.mutate_elements(key, &chosen, |_, member| {
            Some(Mutation::SetDel { db, key, member })
        })?;
        chosen.clear();
    }

    ctx.notify(notify::SET, "spop", key);
    Ok(())
}
