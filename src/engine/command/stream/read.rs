//! XREAD and XREADGROUP: read the entries after an ID from several streams, optionally blocking.
//! XREADGROUP CLAIM first delivers the pending entries that have been idle long enough.

use bytes::Bytes;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::stream::Id;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_i64;

use super::pending::{idle, redelivered};
use super::position::advance;
use super::{
    id, no_key_or_group, peek_group, see_consumer, write_entries, write_entry, write_fields,
};
use crate::command::blocking::{Block, Kind, own, timeout_ms};
use crate::command::{Args, CommandError, Ctx, Cursor};

const NO_GROUP_OPTION: CommandError = CommandError::new(
    "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
);
const NO_NOACK_OPTION: CommandError = CommandError::new(
    "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
);
const NO_CLAIM_OPTION: CommandError = CommandError::new(
    "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
);
const INVALID_IDLE: CommandError =
    CommandError::new("ERR min-idle-time is not an integer or out of range");
const NEGATIVE_IDLE: CommandError =
    CommandError::new("ERR min-idle-time must be a positive integer");
const GROUP_MISSING: CommandError = CommandError::new("ERR Missing GROUP option for XREADGROUP");
const LAST_IN_GROUP: CommandError = CommandError::new(
    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
);
const LAST_ENTRY_IN_GROUP: CommandError = CommandError::new(
    "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The + ID would just return an empty result set.",
);
const NEW_WITHOUT_GROUP: CommandError = CommandError::new(
    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
);

/// What stands for `>`: behind the greatest id there is nothing else to ask for.
const NEW: Id = Id::MAX;

/// The arguments of both commands.
struct Request<'a> {
    /// How long to wait where there is nothing, and which argument says so; `None`: not at all.
    block: Option<(u64, usize)>,
    /// Entries of each stream, at most.
    count: usize,
    /// The group and the consumer.
    group: Option<(&'a [u8], &'a [u8])>,
    no_ack: bool,
    /// CLAIM: the minimum idle time in milliseconds.
    claim: Option<u64>,
    keys: Args<'a>,
    /// An id for each key.
    ids: Args<'a>,
}

impl<'a> Request<'a> {
    fn read(args: Args<'a>, grouped: bool) -> Result<Self, CommandError> {
        let mut cur = Cursor::new(args);
        let mut block = None;
        let mut count = usize::MAX;
        let mut group = None;
        let mut no_ack = false;
        let mut claim = None;
        let streams = loop {
            if cur.is_empty() {
                return Err(CommandError::SYNTAX);
            }
            let more = cur.left() - 1;
            if more >= 1 && cur.keyword("block") {
                let at = args.len() - cur.left();
                block = Some((timeout_ms(cur.next()?)?, at));
            } else if more >= 1 && cur.keyword("count") {
                let n = usize::try_from(cur.int()?).unwrap_or(0);
                count = if n == 0 { usize::MAX } else { n };
            } else if more >= 1 && cur.keyword("claim") {
                if !grouped {
                    return Err(NO_CLAIM_OPTION);
                }
                let min_idle = parse_i64(cur.next()?).ok_or(INVALID_IDLE)?;
                claim = Some(u64::try_from(min_idle).map_err(|_| NEGATIVE_IDLE)?);
            } else if more >= 1 && cur.keyword("streams") {
                break cur.rest();
            } else if more >= 2 && cur.keyword("group") {
                if !grouped {
                    return Err(NO_GROUP_OPTION);
                }
                group = Some((cur.next()?, cur.next()?));
            } else if cur.keyword("noack") {
                if !grouped {
                    return Err(NO_NOACK_OPTION);
                }
                no_ack = true;
            } else {
                return Err(CommandError::SYNTAX);
            }
        };
        if streams.len() % 2 != 0 {
            let (name, id) = if grouped {
                ("xreadgroup", '>')
            } else {
                ("xread", '$')
            };
            return Err(CommandError::text(format!(
                "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{id}' must be specified."
            )));
        }
        if grouped && group.is_none() {
            return Err(GROUP_MISSING);
        }
        let (keys, ids) = streams.split_at(streams.len() / 2);
        Ok(Request {
            block,
            count,
            group,
            no_ack,
            claim,
            keys,
            ids,
        })
    }

    /// Behind which id each stream is read. All keys and groups are looked at first.
    fn starts(&self, ctx: &mut Ctx<'_>) -> Result<Vec<Id>, CommandError> {
        let mut starts = Vec::with_capacity(self.keys.len());
        for (key, arg) in self.keys.iter().zip(self.ids) {
            let stream = ctx.stream(key)?;
            if let Some((group, _)) = self.group
                && stream.and_then(|s| s.group(group)).is_none()
            {
                let behind = " in XREADGROUP with GROUP option";
                return Err(no_key_or_group(key, group, behind));
            }
            starts.push(match (*arg, self.group) {
                (b"$", None) => stream.map_or(0, |s| s.header.last),
                (b"$", Some(_)) => return Err(LAST_IN_GROUP),
                (b"+", None) => stream.map_or(0, |s| s.header.last.saturating_sub(1)),
                (b"+", Some(_)) => return Err(LAST_ENTRY_IN_GROUP),
                (b">", None) => return Err(NEW_WITHOUT_GROUP),
                (b">", Some(_)) => NEW,
                (arg, _) => id::exact(arg, 0)?,
            });
        }
        Ok(starts)
    }

    /// The request with ids in the place of `$`, which would mean another one later; `None` where it has none.
    fn settled(&self, args: Args<'_>, starts: &[Id]) -> Option<Vec<Bytes>> {
        let mut args = own(args);
        let first = args.len() - starts.len();
        let mut changed = false;
        for (i, start) in starts.iter().enumerate() {
            if self.ids[i] == b"$" {
                args[first + i] = id::text(*start).into();
                changed = true;
            }
        }
        changed.then_some(args)
    }
}

/// The group and the minimum idle time, if the request is an XREADGROUP with CLAIM.
pub fn claim_of(args: Args<'_>) -> Option<(&[u8], u64)> {
    let request = Request::read(args, true).ok()?;
    Some((request.group?.0, request.claim?))
}

/// XREAD and XREADGROUP.
pub fn read(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    grouped: bool,
) -> Result<(), CommandError> {
    let request = Request::read(args, grouped)?;
    let starts = request.starts(ctx)?;
    let from = out.len();
    let streams = out.deferred();
    let mut served = 0;
    for (key, start) in request.keys.iter().zip(&starts) {
        served += usize::from(match request.group {
            None => plain(ctx, out, key, *start, request.count)?,
            Some((group, consumer)) => of_group(ctx, out, key, group, consumer, *start, &request)?,
        });
    }
    if served > 0 {
        if out.is_resp3() {
            out.end_map(streams, served);
        } else {
            out.end_array(streams, served);
        }
        return Ok(());
    }
    out.truncate(from);
    match request.block {
        None => out.null_array(),
        Some((timeout_ms, timeout_at)) => ctx.block(Block {
            keys: request.keys.iter().map(|key| Box::from(*key)).collect(),
            kind: Kind::Stream,
            timeout_ms,
            timeout_at,
            on_gone: grouped,
            null_array: true,
            args: request.settled(args, &starts),
        }),
    }
    Ok(())
}

/// Begins what is said of one stream.
fn name(out: &mut ReplyBuffer, key: &[u8]) {
    if !out.is_resp3() {
        out.array(2);
    }
    out.bulk(key);
}

/// Writes what a stream has behind an id; says whether that is anything.
fn plain(
    ctx: &mut Ctx<'_>,
    out: &mut ReplyBuffer,
    key: &[u8],
    start: Id,
    count: usize,
) -> Result<bool, CommandError> {
    let Some(stream) = ctx.stream(key)? else {
        return Ok(false);
    };
    if stream.top().is_none_or(|top| top <= start) {
        return Ok(false);
    }
    name(out, key);
    write_entries(out, stream.range(start + 1, Id::MAX).take(count));
    Ok(true)
}

/// Writes what a consumer is given of a stream; says whether it is served with that.
fn of_group(
    ctx: &mut Ctx<'_>,
    out: &mut ReplyBuffer,
    key: &[u8],
    group: &[u8],
    consumer: &[u8],
    start: Id,
    request: &Request<'_>,
) -> Result<bool, CommandError> {
    ctx.stream(key)?;
    if start != NEW {
        see_consumer(ctx, key, group, consumer, false)?;
        name(out, key);
        history(ctx, out, key, group, consumer, start, request.count)?;
        return Ok(true);
    }
    let db = ctx.db;
    let time = ctx.now;
    let (stream, g) = peek_group(ctx, key, group)?;
    let has_new = stream.top().is_some_and(|top| top > g.last);
    let claimable = request.claim.into_iter();
    let claimable = claimable.flat_map(|min_idle| stream.claimable(group, time, min_idle));
    let claimed: Vec<Id> = claimable.take(request.count).collect();
    if claimed.is_empty() && !has_new {
        see_consumer(ctx, key, group, consumer, false)?;
        return Ok(false);
    }
    name(out, key);
    let array = out.deferred();
    // The entries that become pending with this consumer, each with its new delivery count.
    let mut deliveries = Vec::new();
    for id in claimed {
        if let Some((fields, pending)) = stream.get(id).zip(g.pending.get(&id)) {
            write_delivery(out, id, fields, idle(time, pending), pending.count);
            deliveries.push((id, redelivered(pending.count)));
        }
    }
    let mut written = deliveries.len();
    let before = (g.last, g.read);
    let mut position = before;
    let new = has_new.then(|| stream.range(g.last + 1, Id::MAX));
    for (id, fields) in new.into_iter().flatten().take(request.count - written) {
        match request.claim {
            Some(_) => write_delivery(out, id, fields, 0, 0),
            None => write_entry(out, id, fields),
        }
        written += 1;
        position = advance(stream, position, id);
        if !request.no_ack {
            deliveries.push((id, 1));
        }
    }
    out.end_array(array, written);
    see_consumer(ctx, key, group, consumer, !deliveries.is_empty())?;
    if position != before {
        ctx.apply(Mutation::StreamGroup {
            db,
            key,
            group,
            last: position.0,
            read: position.1,
        })?;
    }
    for (id, count) in deliveries {
        ctx.apply(Mutation::StreamPending {
            db,
            key,
            group,
            consumer,
            id,
            time,
            count,
        })?;
    }
    Ok(true)
}

/// Writes an entry as CLAIM returns it: with its idle time and its number of earlier deliveries.
fn write_delivery(out: &mut ReplyBuffer, id: Id, fields: &[u8], idle: i64, count: u64) {
    out.array(4);
    id::write(out, id);
    write_fields(out, fields);
    out.int(idle);
    out.int(count as i64);
}

/// Writes what is pending with a consumer behind an id, and counts it as delivered once more.
fn history(
    ctx: &mut Ctx<'_>,
    out: &mut ReplyBuffer,
    key: &[u8],
    group: &[u8],
    consumer: &[u8],
    start: Id,
    count: usize,
) -> Result<(), CommandError> {
    let (stream, g) = peek_group(ctx, key, group)?;
    let pending = g.consumers.get(consumer).map(|c| &c.pending);
    let pending = pending.into_iter().flat_map(|ids| ids.range(start + 1..));
    let mut again = Vec::new();
    let array = out.deferred();
    let mut n = 0;
    for &id in pending.take(count) {
        n += 1;
        if let Some(fields) = stream.get(id) {
            write_entry(out, id, fields);
            again.push((id, g.pending.get(&id).map_or(0, |p| p.count)));
        } else {
            // It was deleted since, but not acknowledged.
            out.array(2);
            id::write(out, id);
            out.null_array();
        }
    }
    out.end_array(array, n);
    let db = ctx.db;
    let time = ctx.now;
    for (id, count) in again {
        ctx.apply(Mutation::StreamPending {
            db,
            key,
            group,
            consumer,
            id,
            time,
            count: redelivered(count),
        })?;
    }
    Ok(())
}
