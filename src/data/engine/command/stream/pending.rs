//! Delivered but unacknowledged entries: XACK, XPENDING, XCLAIM and XAUTOCLAIM.

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::Stream;
use pontoon_keyspace::types::stream::{Id, Pending};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_i64;

use super::{id, no_key_or_group, peek_group, touch_consumer, write_entry};
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor, args as arguments};

/// Maximum delivery count of a pending entry. XNACK FATAL sets the count to this value, and later
/// deliveries do not increase it.
pub(crate) const DELIVERIES_MAX: u64 = i64::MAX as u64;

/// The delivery count after one more delivery.
pub(crate) fn redelivered(count: u64) -> u64 {
    count.saturating_add(1).min(DELIVERIES_MAX)
}

/// Looks up the stream, and fails if it or the group is missing.
fn require_group(ctx: &mut Ctx<'_>, key: &[u8], group: &[u8]) -> Result<(), CommandError> {
    match ctx.stream(key)?.and_then(|s| s.group(group)) {
        Some(_) => Ok(()),
        None => Err(no_key_or_group(key, group, "")),
    }
}

/// Removes an entry from a group's pending entries.
pub(super) fn acknowledge(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    group: &[u8],
    id: Id,
) -> Result<(), CommandError> {
    let db = ctx.db;
    ctx.mutate(Mutation::StreamAck { db, key, group, id })
}

pub(super) const XACK: Command = command! {
    name: "xack",
    summary: "Acknowledges entries for a consumer group.",
    arguments: "key group id...",
    arity: -4,
    group: Stream,
    since: "5.0.0",
    flags: WRITE | FAST,
    categories: STREAM,
    keys: [one(1, RW | UPDATE)],
    run: xack,
};

pub(super) fn xack(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let group = args[2];
    let stream = ctx.stream(key)?;
    if stream.and_then(|s| s.group(group)).is_none() {
        out.int(0);
        return Ok(());
    }

    let mut acknowledged = 0;
    for id in id::list(&args[3..])? {
        if peek_group(ctx, key, group)?.1.pending.contains_key(&id) {
            acknowledge(ctx, key, group, id)?;
            acknowledged += 1;
        }
    }
    out.int(acknowledged);
    Ok(())
}

/// The arguments of XPENDING's extended form.
struct PendingQuery<'a> {
    min_idle: i64,
    from: Id,
    to: Id,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingQuery<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut first = 3;
        let mut min_idle = 0;
        if arguments::is(args[3], "idle") {
            min_idle = arguments::int(args[4])?;
            if args.len() < 8 {
                return Err(CommandError::SYNTAX);
            }
            first = 5;
        }

        // Parse the count before the IDs, to report errors in the same order as Redis.
        let count = usize::try_from(arguments::int(args[first + 2])?).unwrap_or(0);
        Ok(PendingQuery {
            min_idle,
            from: id::start(args[first])?,
            to: id::end(args[first + 1])?,
            count,
            consumer: args.get(first + 3).copied(),
        })
    }
}

/// Milliseconds since an entry was delivered; 0 if its delivery time is in the future.
pub(super) fn idle(now: u64, pending: &Pending) -> i64 {
    now.saturating_sub(pending.time) as i64
}

/// Whether an entry has been idle for at least `min` milliseconds.
fn is_idle_for(now: u64, pending: &Pending, min: i64) -> bool {
    // RESTORE can set a delivery time in the future, so the subtraction wraps, as in Redis.
    min <= 0 || now.wrapping_sub(pending.time) as i64 >= min
}

/// Whether a pending entry was released by XNACK, and so has no consumer. Such an entry satisfies
/// any minimum idle time.
fn is_released(stream: &Stream, group: &[u8], id: Id, pending: &Pending) -> bool {
    pending.time == 0 && stream.is_released(group, id)
}

pub(super) const XPENDING: Command = command! {
    name: "xpending",
    summary: "Shows the entries delivered to a group but not yet acknowledged.",
    arguments: "key group [[IDLE min-idle-time:integer] start:string end:string count [consumer]]",
    arity: -3,
    group: Stream,
    since: "5.0.0",
    flags: READONLY,
    categories: STREAM,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: xpending,
};

pub(super) fn xpending(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let group = args[2];
    let query = match args.len() {
        3 => None,
        6..=9 => Some(PendingQuery::parse(args)?),
        _ => return Err(CommandError::SYNTAX),
    };

    require_group(ctx, key, group)?;
    let (stream, group_state) = peek_group(ctx, key, group)?;
    let Some(query) = query else {
        out.array(4);
        out.len_int(group_state.pending.len());
        let ends = group_state
            .pending
            .first_key_value()
            .zip(group_state.pending.last_key_value());
        let Some(((&first, _), (&last, _))) = ends else {
            out.null();
            out.null();
            out.null_array();
            return Ok(());
        };
        id::write(out, first);
        id::write(out, last);

        let owners = group_state
            .consumers
            .iter()
            .filter(|(_, c)| !c.pending.is_empty());
        out.array(owners.clone().count());
        for (name, consumer) in owners {
            out.array(2);
            out.bulk(name);
            out.bulk_uint(consumer.pending.len() as u64);
        }
        return Ok(());
    };

    let now = ctx.now;
    let array = out.deferred();
    let mut written = 0;
    let mut write = |id: Id, pending: &Pending| {
        let released = is_released(stream, group, id, pending);
        if written < query.count && (released || is_idle_for(now, pending, query.min_idle)) {
            written += 1;
            out.array(4);
            id::write(out, id);
            out.bulk(&pending.consumer);
            out.int(if released { -1 } else { idle(now, pending) });
            out.int(pending.count as i64);
        }
        written < query.count
    };

    let range = query.from..=query.to.max(query.from);
    if query.from <= query.to && query.count > 0 {
        // `write` returns false once the count is reached, which stops `all`.
        if let Some(name) = query.consumer {
            if let Some(consumer) = group_state.consumers.get(name) {
                let mut ids = consumer.pending.range(range);
                ids.all(|id| group_state.pending.get(id).is_none_or(|p| write(*id, p)));
            }
        } else {
            group_state
                .pending
                .range(range)
                .all(|(id, p)| write(*id, p));
        }
    }
    out.end_array(array, written);
    Ok(())
}

/// The parameters that XCLAIM and XAUTOCLAIM apply to each entry.
struct Claim<'a> {
    key: &'a [u8],
    group: &'a [u8],
    consumer: &'a [u8],
    min_idle: i64,
    /// The delivery time to record.
    time: u64,
    /// RETRYCOUNT: the delivery count to record.
    count: Option<u64>,
    /// FORCE: also claim entries that are not pending.
    force: bool,
    just_id: bool,
}

#[derive(PartialEq, Eq)]
enum ClaimOutcome {
    Claimed,
    Skipped,
    /// The entry had been deleted from the stream, so it was removed from the pending entries.
    Deleted,
}

impl Claim<'_> {
    /// Tries to claim one entry and, if it succeeds, writes the entry to the reply.
    fn claim(
        &self,
        ctx: &mut Ctx<'_>,
        out: &mut ReplyBuffer,
        id: Id,
    ) -> Result<ClaimOutcome, CommandError> {
        let (stream, group) = peek_group(ctx, self.key, self.group)?;
        let pending = group.pending.get(&id);
        let Some(fields) = stream.get(id) else {
            if pending.is_none() {
                return Ok(ClaimOutcome::Skipped);
            }
            acknowledge(ctx, self.key, self.group, id)?;
            return Ok(ClaimOutcome::Deleted);
        };

        let delivered = match pending {
            None if !self.force => return Ok(ClaimOutcome::Skipped),
            // Redis creates the pending entry with a count of 1, and then adds this delivery.
            None => 1,
            Some(p) if is_released(stream, self.group, id, p) => p.count,
            Some(p) if !is_idle_for(ctx.now, p, self.min_idle) => return Ok(ClaimOutcome::Skipped),
            Some(p) => p.count,
        };

        if self.just_id {
            id::write(out, id);
        } else {
            write_entry(out, id, fields);
        }
        let next_count = if self.just_id {
            delivered
        } else {
            redelivered(delivered)
        };

        ctx.mutate(Mutation::StreamPending {
            db: ctx.db,
            key: self.key,
            group: self.group,
            consumer: self.consumer,
            id,
            time: self.time,
            count: self.count.unwrap_or(next_count),
        })?;
        Ok(ClaimOutcome::Claimed)
    }

    /// Creates the consumer if it is missing, because it must exist before it can own entries.
    fn ensure_consumer(&self, ctx: &mut Ctx<'_>) -> Result<(), CommandError> {
        let consumers = &peek_group(ctx, self.key, self.group)?.1.consumers;
        if consumers.contains_key(self.consumer) {
            return Ok(());
        }
        touch_consumer(ctx, self.key, self.group, self.consumer, false)
    }
}

/// Parses an integer. The error names the argument and the command.
fn parse_int_argument(arg: &[u8], argument: &str, command: &str) -> Result<i64, CommandError> {
    parse_i64(arg)
        .ok_or_else(|| CommandError::text(format!("ERR Invalid {argument} argument for {command}")))
}

pub(super) const XCLAIM: Command = command! {
    name: "xclaim",
    summary: "Transfers the given pending entries to a consumer.",
    arguments: "key group consumer min-idle-time id... [IDLE ms] [TIME unix-time-milliseconds] \
        [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
    arity: -6,
    group: Stream,
    since: "5.0.0",
    flags: WRITE | FAST,
    categories: STREAM,
    properties: KEEPS_MEMORY,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RW | UPDATE)],
    run: xclaim,
};

pub(crate) fn xclaim(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let group = args[2];
    let consumer = args[3];
    require_group(ctx, key, group)?;

    let now = ctx.now;
    let number = |arg, argument: &str| parse_int_argument(arg, argument, "XCLAIM");
    let min_idle = number(args[4], "min-idle-time")?;
    // The options start at the first argument that is not an ID.
    let ids = args[5..].iter().map_while(|arg| id::parse(arg, 0).ok());
    let ids: Vec<Id> = ids.collect();

    let mut options = Cursor::from(args, 5 + ids.len());
    let mut claim = Claim {
        key,
        group,
        consumer,
        min_idle,
        time: now,
        count: None,
        force: false,
        just_id: false,
    };
    let mut last_id = 0;

    while let Some(option) = options.peek() {
        let has_value = options.left() > 1;
        if options.keyword("force") {
            claim.force = true;
        } else if options.keyword("justid") {
            claim.just_id = true;
        } else if has_value && options.keyword("idle") {
            let idle = number(options.next()?, "IDLE option")?;
            claim.time = time_or_now(i128::from(now) - i128::from(idle), now);
        } else if has_value && options.keyword("time") {
            let time = u64::try_from(number(options.next()?, "TIME option")?);
            claim.time = time.map_or(now, |time| ctx.clock_offset().to_internal(time).min(now));
        } else if has_value && options.keyword("retrycount") {
            let count = number(options.next()?, "RETRYCOUNT option")?;
            claim.count = u64::try_from(count).ok();
        } else if has_value && options.keyword("lastid") {
            last_id = id::parse(options.next()?, 0)?;
        } else {
            let option = super::quoted(option);
            return Err(CommandError::text(format!(
                "ERR Unrecognized XCLAIM option '{option}'"
            )));
        }
    }

    let group_state = peek_group(ctx, key, group)?.1;
    if last_id > group_state.last {
        let read = group_state.read;
        ctx.mutate(Mutation::StreamGroup {
            db: ctx.db,
            key,
            group,
            last: last_id,
            read,
        })?;
    }

    claim.ensure_consumer(ctx)?;
    let array = out.deferred();
    let mut written = 0;
    for id in ids {
        written += usize::from(claim.claim(ctx, out, id)? == ClaimOutcome::Claimed);
    }
    touch_consumer(ctx, key, group, consumer, written > 0)?;
    out.end_array(array, written);
    Ok(())
}

/// Replaces a negative or future delivery time with `now`, because the client's clock may differ.
fn time_or_now(time: i128, now: u64) -> u64 {
    u64::try_from(time).map_or(now, |time| time.min(now))
}

/// The default and maximum COUNT of XAUTOCLAIM.
const AUTOCLAIM_COUNT_DEFAULT: usize = 100;
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;
/// XAUTOCLAIM examines at most COUNT times this many pending entries.
const SCANNED_PER_CLAIM: usize = 10;

pub(super) const XAUTOCLAIM: Command = command! {
    name: "xautoclaim",
    summary: "Scans for idle pending entries and transfers them to a consumer.",
    arguments: "key group consumer min-idle-time start:string [COUNT count] [JUSTID]",
    arity: -6,
    group: Stream,
    since: "6.2.0",
    flags: WRITE | FAST,
    categories: STREAM,
    properties: KEEPS_MEMORY,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RW | DELETE)],
    run: xautoclaim,
};

pub(crate) fn xautoclaim(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let group = args[2];
    let consumer = args[3];

    // As in Redis, syntax errors are reported before a wrong key type.
    let min_idle = parse_int_argument(args[4], "min-idle-time", "XAUTOCLAIM")?;
    let start = id::start(args[5])?;
    let mut remaining = AUTOCLAIM_COUNT_DEFAULT;
    let mut just_id = false;
    let mut options = Cursor::from(args, 6);
    while !options.is_empty() {
        if options.left() > 1 && options.keyword("count") {
            let otherwise = CommandError::new("ERR COUNT must be > 0");
            let count = arguments::int_from(options.next()?, 1, otherwise.clone())?;
            remaining = match count {
                ..=AUTOCLAIM_COUNT_MAX => count as usize,
                _ => return Err(otherwise),
            };
        } else if options.keyword("justid") {
            just_id = true;
        } else {
            return Err(CommandError::SYNTAX);
        }
    }

    require_group(ctx, key, group)?;
    let claim = Claim {
        key,
        group,
        consumer,
        min_idle,
        time: ctx.now,
        count: None,
        force: false,
        just_id,
    };
    claim.ensure_consumer(ctx)?;

    let mut attempts = remaining.saturating_mul(SCANNED_PER_CLAIM);
    let mut deleted = Vec::new();
    let mut written = 0;
    let mut next = Some(start);
    // Buffer the entries, because the reply starts with the next cursor, which is not known yet.
    let mut claimed = ReplyBuffer::new(out.proto());
    loop {
        let pending = &peek_group(ctx, key, group)?.1.pending;
        let found = next.and_then(|next| pending.range(next..).next());
        next = found.map(|(id, _)| *id);
        let Some(id) = next.filter(|_| attempts > 0 && remaining > 0) else {
            break;
        };
        attempts -= 1;
        next = id.checked_add(1);
        match claim.claim(ctx, &mut claimed, id)? {
            ClaimOutcome::Skipped => continue,
            ClaimOutcome::Claimed => written += 1,
            ClaimOutcome::Deleted => deleted.push(id),
        }
        remaining -= 1;
    }

    touch_consumer(ctx, key, group, consumer, written > 0)?;
    out.array(3);
    id::write(out, next.unwrap_or(0));
    out.array(written);
    out.raw(claimed.as_slice());
    out.array(deleted.len());
    for id in deleted {
        id::write(out, id);
    }
    Ok(())
}
