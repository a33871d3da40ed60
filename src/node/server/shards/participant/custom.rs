//! The operations of a step with which a command borrows the values of other shards.
//! `coordinator::borrowing` sends them, and [`pontoon_engine::borrow`] handles the data.
//!
//! Invariant: a run that has reached a foreign key without its value changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use pontoon_engine::borrow::{self, MALFORMED, Share, TOO_LARGE, WEIGHT_MAX};
use pontoon_engine::command::generic::destination_database;
use pontoon_engine::command::table::{self, Flags};
use pontoon_engine::command::{Args, CommandError, tracking};
use pontoon_engine::transactions::tentative;
use pontoon_keyspace::mutation::codec::{get_bytes, get_u64, put_bytes, put_u64};
use pontoon_keyspace::shard::Ownership;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_u64;

use super::calls::{self, ScriptCall};
use super::wire::Op;
use crate::dispatch::{self, Exec};
use crate::shards::coordinator::undeclared::Loan;

/// `LEND key...` replies with a [`Lent`].
pub(crate) const LEND: &[u8] = b"LEND";
/// `WEIGH key...` replies with a [`Lent`] without values.
pub(crate) const WEIGH: &[u8] = b"WEIGH";
/// `OUTLINE member key...` replies with a [`Lent`] without weight.
pub(crate) const OUTLINE: &[u8] = b"OUTLINE";
/// `TRACK key...` counts the keys as read, for client-side caching.
pub(crate) const TRACK: &[u8] = b"TRACK";
/// `RUN borrowed-keys values command...` keeps this shard's changes, and replies with an
/// [`Outcome`].
pub(crate) const RUN: &[u8] = b"RUN";
/// `TRY command...` replies as the command does, and keeps no change.
pub(crate) const TRY: &[u8] = b"TRY";
/// `TOOK microseconds command...` offers a script that has run at the coordinator to the slow log.
pub(crate) const TOOK: &[u8] = b"TOOK";
/// `APPLY share` makes the changes that another shard's run has produced.
const APPLY: &[u8] = b"APPLY";
/// Like [`APPLY`], for changes that need memory.
const GROW: &[u8] = b"GROW";

/// The values that a shard lends; see [`borrow::lend`].
pub(crate) struct Lent<'a> {
    pub weight: usize,
    pub values: &'a [u8],
}

impl<'a> Lent<'a> {
    fn write(weight: usize, values: &[u8], out: &mut ReplyBuffer) {
        let mut header = Vec::new();
        put_u64(&mut header, weight as u64);
        out.raw(&header);
        out.raw(values);
    }

    pub(crate) fn decode(mut values: &'a [u8]) -> Option<Lent<'a>> {
        let weight = get_u64(&mut values).ok()? as usize;
        Some(Lent { weight, values })
    }
}

pub(crate) enum Outcome {
    Done {
        reply: Bytes,
        /// The operations that carry the changes to the other shards.
        operations: Vec<(u16, Vec<Bytes>)>,
    },
    /// The command must run again with these keys, which include those of its own shard.
    Needs(Vec<Bytes>),
}

impl Outcome {
    fn encode(&self) -> Vec<u8> {
        match self {
            Outcome::Needs(keys) => [vec![0], pack(keys)].concat(),
            Outcome::Done { reply, operations } => {
                let mut out = vec![1];
                put_bytes(&mut out, reply);
                for (shard, words) in operations {
                    put_u64(&mut out, u64::from(*shard));
                    put_bytes(&mut out, &pack(words));
                }
                out
            }
        }
    }

    pub(crate) fn decode(encoded: &Bytes) -> Option<Outcome> {
        let words = |packed: &[u8]| -> Option<Vec<Bytes>> {
            let words = unpack(packed)?.into_iter();
            Some(words.map(|word| encoded.slice_ref(word)).collect())
        };
        let (tag, mut rest) = encoded.split_first()?;
        if *tag == 0 {
            return words(rest).map(Outcome::Needs);
        }

        let reply = Bytes::copy_from_slice(get_bytes(&mut rest).ok()?);
        let mut operations = Vec::new();
        while !rest.is_empty() {
            let shard = u16::try_from(get_u64(&mut rest).ok()?).ok()?;
            operations.push((shard, words(get_bytes(&mut rest).ok()?)?));
        }
        Some(Outcome::Done { reply, operations })
    }
}

/// Makes one word of many.
pub(crate) fn pack<'a>(words: impl IntoIterator<Item = &'a Bytes>) -> Vec<u8> {
    let mut out = Vec::new();
    words.into_iter().for_each(|word| put_bytes(&mut out, word));
    out
}

fn unpack(mut packed: &[u8]) -> Option<Vec<&[u8]>> {
    let mut words = Vec::new();
    while !packed.is_empty() {
        words.push(get_bytes(&mut packed).ok()?);
    }
    Some(words)
}

/// The command that an operation runs, if any.
pub(crate) fn command<'a, 'b>(words: &'a [&'b [u8]]) -> Option<&'a [&'b [u8]]> {
    match words {
        [RUN, _, _, command @ ..] | [TRY, command @ ..] if !command.is_empty() => Some(command),
        _ => None,
    }
}

/// The database from which a command that runs in `db` borrows. COPY runs where its source is, so
/// it borrows only its destination.
pub(crate) fn database_of_loan(spec: &table::Spec, args: Args<'_>, db: u32) -> u32 {
    destination_database(spec, args).unwrap_or(db)
}

/// The flags that an operation is checked against.
pub(crate) fn flags(words: Args<'_>) -> Flags {
    match words {
        [APPLY, ..] => Flags::WRITE,
        [GROW, ..] => Flags::WRITE.union(Flags::DENYOOM),
        _ => command(words)
            .and_then(|args| table::resolve(args).ok())
            .map_or(Flags::READONLY, |spec| spec.flags),
    }
}

/// Runs an operation within a step.
pub(crate) fn run(
    exec: &mut Exec<'_>,
    op: &Op<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let words = &op.words[..];
    match words {
        [LEND, keys @ ..] => {
            let mut ctx = exec.core.ctx(exec.session.db);
            let (weight, values) = borrow::lend(&mut ctx, keys);
            exec.wait = exec.wait.max(ctx.wait);
            Lent::write(weight, values.bytes(), out);
        }
        [WEIGH, keys @ ..] => {
            let weights = keys
                .iter()
                .map(|key| borrow::weight_of(&exec.core.ks, op.db, key));
            Lent::write(weights.sum(), &[], out);
        }
        [OUTLINE, member, keys @ ..] => {
            let mut ctx = exec.core.ctx(exec.session.db);
            Lent::write(0, borrow::outline(&mut ctx, keys, member).bytes(), out);
            exec.wait = exec.wait.max(ctx.wait);
        }
        [TRACK, ..] => {
            // The operation has its keys where this command does.
            let spec = table::by_full_name(b"exists").expect("the command is declared");
            let id = exec.session.client.id;
            let caching = exec.session.tracking.caching;
            tracking::track_reads(&mut exec.core.tracking, id, caching, spec, words);
            exec.core.tracking.bound(&mut exec.core.rng);
        }
        [RUN, keys, values, args @ ..] => {
            let keys = unpack(keys).ok_or(MALFORMED)?;
            let reply = ReplyBuffer::new(out.proto()).budgeted();
            out.raw(&run_with_values(exec, &keys, values, (args, op.call), reply)?.encode());
        }
        [TRY, args @ ..] => {
            let spec = resolve(args)?;
            let mark = tentative::begin(exec.core);
            calls::run(exec, op.call, spec, args, out);
            tentative::end(exec.core, mark);
        }
        [TOOK, micros, args @ ..] => {
            let elapsed = Duration::from_micros(parse_u64(micros).ok_or(MALFORMED)?);
            dispatch::log_if_slow(
                exec.server,
                exec.core,
                exec.session,
                resolve(args)?,
                args,
                elapsed,
            );
        }
        [APPLY | GROW, share] => {
            let share = Share::decode(&exec.core.ks, share).ok_or(MALFORMED)?;
            share.apply(exec.core)?;
        }
        _ => return Err(MALFORMED),
    }
    Ok(())
}

fn resolve(args: Args<'_>) -> Result<&'static table::Spec, CommandError> {
    let spec = args.first().and_then(|_| table::resolve(args).ok());
    spec.filter(|spec| spec.accepts(args.len()))
        .ok_or(MALFORMED)
}

fn run_with_values(
    exec: &mut Exec<'_>,
    keys: Args<'_>,
    values: &[u8],
    (args, call): (Args<'_>, Option<ScriptCall>),
    mut reply: ReplyBuffer,
) -> Result<Outcome, CommandError> {
    let own = Ownership::of(&exec.core.ks.system)
        .cloned()
        .ok_or(MALFORMED)?;
    let db = database_of_loan(resolve(args)?, args, exec.session.db);
    exec.session.execution.loan = Some(Box::new(Loan::new(own.clone(), db, keys)));

    let mark = tentative::begin(exec.core);
    let installed = borrow::install(exec.core, db, keys, values);
    let shares = installed.and_then(|()| run_and_divide(exec, &own, args, call, &mut reply));
    tentative::end(exec.core, mark);

    let loan = exec.session.execution.loan.take().ok_or(MALFORMED)?;
    if !loan.is_sufficient() {
        // The missing values may be why the script was slow.
        exec.abort = None;
        return loan.into_needed_keys().map(Outcome::Needs);
    }

    // What the request itself contains has traveled already.
    let mut room = WEIGHT_MAX + args.iter().map(|arg| 2 * arg.len() + 32).sum::<usize>();
    let mut operations = Vec::new();
    for (shard, share) in shares? {
        if shard == own.number {
            share.apply(exec.core)?;
            continue;
        }

        let encoded = share.encode(&exec.core.ks);
        room = room.checked_sub(encoded.len()).ok_or(TOO_LARGE)?;
        // If this shard is full too, the command has passed Redis's rules for a full server.
        let needs_memory = share.adds_data() && !exec.session.execution.is_memory_full;
        let name = if needs_memory { GROW } else { APPLY };
        operations.push((shard, vec![Bytes::from_static(name), encoded.into()]));
    }

    let reply = reply.take().freeze();
    Ok(Outcome::Done { reply, operations })
}

/// Runs a command on the installed values. Returns no changes if it must run again.
fn run_and_divide(
    exec: &mut Exec<'_>,
    own: &Ownership,
    args: Args<'_>,
    call: Option<ScriptCall>,
    reply: &mut ReplyBuffer,
) -> Result<BTreeMap<u16, Share>, CommandError> {
    let spec = resolve(args)?;
    let has_values = |exec: &Exec<'_>| {
        let loan = exec.session.execution.loan.as_deref();
        loan.is_some_and(Loan::is_sufficient)
    };

    let mark = tentative::begin(exec.core);
    let noted = match &mut exec.session.execution.loan {
        Some(loan) => loan.note_patterns(exec.core, spec, args),
        None => Ok(()),
    };
    if noted.is_ok() && has_values(exec) {
        calls::run(exec, call, spec, args, reply);
    }
    let changes = tentative::end(exec.core, mark);
    noted?;

    if exec.abort.is_some() || !has_values(exec) {
        return Ok(BTreeMap::new());
    }
    borrow::divide(exec.core, own, changes)
}
