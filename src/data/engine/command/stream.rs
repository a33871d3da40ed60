//! The stream commands.
//!
//! Reading order: `id` (parsing and formatting IDs), `add` (adding and trimming), `delete`,
//! `range`, `read` (XREAD and XREADGROUP), `group`, `pending` (delivered but unacknowledged
//! entries), `release` (XNACK), `position` (how many entries a group has read), `info`.
//!
//! Invariants: an entry's fields are stored as alternating length-prefixed names and values, the
//! same encoding as in `Mutation::StreamAdd`. Every change to a consumer group, including its
//! timestamps, is a mutation. A consumer's last-seen time therefore survives a failover, unlike in
//! Redis.

mod add;
mod delete;
mod group;
mod id;
mod info;
mod pending;
mod position;
mod range;
mod read;
mod release;
#[cfg(test)]
mod tests;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::get_bytes;
use pontoon_keyspace::types::Stream;
use pontoon_keyspace::types::stream::{Group, Id};
use pontoon_resp::ReplyBuffer;

use super::settings::notify;
use super::table::{Command, ReadCommand};
use super::{CommandError, Ctx, quoted};
pub(super) use read::{parse_group, read_demands, read_layout};

pub(crate) const COMMANDS: &[Command] = &[
    pending::XACK,
    delete::XACKDEL,
    add::XADD,
    pending::XAUTOCLAIM,
    pending::XCLAIM,
    delete::XDEL,
    delete::XDELEX,
    group::XGROUP,
    group::XGROUP_CREATE,
    group::XGROUP_CREATECONSUMER,
    group::XGROUP_DELCONSUMER,
    group::XGROUP_DESTROY,
    group::XGROUP_HELP,
    group::XGROUP_SETID,
    info::XINFO,
    info::XINFO_CONSUMERS,
    info::XINFO_GROUPS,
    info::XINFO_HELP,
    info::XINFO_STREAM,
    release::XNACK,
    pending::XPENDING,
    read::XREAD,
    read::XREADGROUP,
    add::XSETID,
    add::XTRIM,
];

pub(crate) const READS: &[ReadCommand] = &[range::XLEN, range::XRANGE, range::XREVRANGE];

/// Decodes an entry into alternating field names and values.
fn items(mut fields: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    std::iter::from_fn(move || get_bytes(&mut fields).ok())
}

/// Writes an entry to the reply: its ID, then its field names and values.
fn write_entry(out: &mut ReplyBuffer, id: Id, fields: &[u8]) {
    out.array(2);
    id::write(out, id);
    write_fields(out, fields);
}

fn write_fields(out: &mut ReplyBuffer, fields: &[u8]) {
    out.array(items(fields).count());
    for item in items(fields) {
        out.bulk(item);
    }
}

/// Writes entries as one array, and returns their number.
fn write_entries<'a>(
    out: &mut ReplyBuffer,
    entries: impl Iterator<Item = (Id, &'a [u8])>,
) -> usize {
    let array = out.deferred();
    let mut count = 0;
    for (id, fields) in entries {
        write_entry(out, id, fields);
        count += 1;
    }
    out.end_array(array, count);
    count
}

/// The NOGROUP error for a missing key or group, followed by `suffix`.
fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> CommandError {
    let key = quoted(key);
    let group = quoted(group);
    CommandError::text(format!(
        "NOGROUP No such key '{key}' or consumer group '{group}'{suffix}"
    ))
}

/// Builds the error `NOGROUP No such consumer group 'group' for key name 'key'`.
fn no_group(key: &[u8], group: &[u8]) -> CommandError {
    let key = quoted(key);
    let group = quoted(group);
    CommandError::text(format!(
        "NOGROUP No such consumer group '{group}' for key name '{key}'"
    ))
}

/// Borrows a stream that was already looked up, and one of its groups.
fn peek_group<'a>(
    ctx: &'a Ctx<'_>,
    key: &[u8],
    group: &[u8],
) -> Result<(&'a Stream, &'a Group), CommandError> {
    let stream = ctx.peek_stream(key)?.ok_or(CommandError::NO_KEY)?;
    let group = stream.group(group).ok_or_else(|| no_group(key, group))?;
    Ok((stream, group))
}

/// Sets a consumer's `seen-time` to now and, if `active` is set, also its `active-time` (see
/// XINFO). Creates the consumer if it is missing. The group must exist.
fn touch_consumer(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    group: &[u8],
    consumer: &[u8],
    active: bool,
) -> Result<(), CommandError> {
    let existing = peek_group(ctx, key, group)?.1.consumers.get(consumer);
    let previous = existing.map(|c| (c.seen, c.active));
    let now = ctx.now;
    let active = match previous {
        _ if active => Some(now),
        Some((_, active)) => active,
        None => None,
    };
    if previous == Some((now, active)) {
        return Ok(());
    }

    ctx.mutate(Mutation::StreamConsumer {
        db: ctx.db,
        key,
        group,
        consumer,
        seen: now,
        active,
    })?;
    if previous.is_none() {
        ctx.notify(notify::STREAM, "xgroup-createconsumer", key);
    }
    Ok(())
}
