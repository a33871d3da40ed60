//! XINFO: information about a stream, its groups and their consumers.

use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::types::Stream;
use pontoon_keyspace::types::stream::{Consumer, Group, Id, Pending};
use pontoon_resp::ReplyBuffer;

use super::position::lag;
use super::{id, no_group, write_entries, write_entry};
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, args as arguments, help as help_reply};

fn write_label(out: &mut ReplyBuffer, label: &str) {
    out.bulk(label.as_bytes());
}

fn int_or_null(out: &mut ReplyBuffer, value: Option<i64>) {
    match value {
        Some(value) => out.int(value),
        None => out.null(),
    }
}

pub(super) const XINFO: Command = command! {
    name: "xinfo",
    summary: "Reports on a stream, its groups and their consumers.",
    arity: -2,
    group: Stream,
    since: "5.0.0",
};

pub(super) const XINFO_STREAM: Command = command! {
    name: "xinfo|stream",
    summary: "Describes a stream; FULL adds its entries, groups and consumers.",
    arguments: "key [FULL [COUNT count]]",
    arity: -3,
    group: Stream,
    since: "5.0.0",
    flags: READONLY,
    categories: STREAM,
    keys: [one(2, RO | ACCESS)],
    run: stream,
};

pub(super) fn stream(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let offset = ctx.clock_offset();
    let stream = ctx.stream(args[2])?.ok_or(CommandError::NO_KEY)?;
    let count = match args[3..] {
        [] => None,
        [full] if arguments::is(full, "full") => Some(FULL_COUNT),
        [full, count, n] if arguments::is(full, "full") && arguments::is(count, "count") => {
            let n = usize::try_from(arguments::int(n)?).unwrap_or(FULL_COUNT);
            Some(if n == 0 { usize::MAX } else { n })
        }
        _ => return Err(CommandError::subcommand(args)),
    };

    out.map(if count.is_some() { 9 } else { 10 });
    let header = stream.header;
    write_label(out, "length");
    out.len_int(stream.len());
    // Redis reports the size of its radix tree here. Pontoon keeps its chunks of entries in a
    // B-tree, so both figures are derived from the number of chunks.
    write_label(out, "radix-tree-keys");
    out.len_int(stream.chunks());
    write_label(out, "radix-tree-nodes");
    out.len_int(stream.chunks() + 1);
    write_label(out, "last-generated-id");
    id::write(out, header.last);
    write_label(out, "max-deleted-entry-id");
    id::write(out, header.max_deleted);
    write_label(out, "entries-added");
    out.int(header.added as i64);
    write_label(out, "recorded-first-entry-id");
    id::write(out, stream.first().unwrap_or(0));

    match count {
        None => {
            write_label(out, "groups");
            out.len_int(stream.group_count());
            write_label(out, "first-entry");
            entry_or_null(out, stream.iter().next());
            write_label(out, "last-entry");
            entry_or_null(out, stream.iter().next_back());
        }
        Some(count) => {
            write_label(out, "entries");
            write_entries(out, stream.iter().take(count));
            write_label(out, "groups");
            out.array(stream.group_count());
            for (name, group) in stream.groups() {
                write_full_group(out, stream, name, group, count, offset);
            }
        }
    }
    Ok(())
}

/// The default COUNT of XINFO STREAM FULL, for entries and for each list of pending entries.
const FULL_COUNT: usize = 10;

fn entry_or_null(out: &mut ReplyBuffer, entry: Option<(Id, &[u8])>) {
    match entry {
        Some((id, fields)) => write_entry(out, id, fields),
        None => out.null(),
    }
}

fn write_full_group(
    out: &mut ReplyBuffer,
    stream: &Stream,
    name: &[u8],
    group: &Group,
    count: usize,
    offset: ClockOffset,
) {
    out.map(7);
    write_label(out, "name");
    out.bulk(name);
    write_label(out, "last-delivered-id");
    id::write(out, group.last);
    write_label(out, "entries-read");
    int_or_null(out, group.read.map(|read| read as i64));
    write_label(out, "lag");
    int_or_null(out, lag(stream, group));

    write_label(out, "pel-count");
    out.len_int(group.pending.len());
    write_label(out, "pending");
    out.array(group.pending.len().min(count));
    for (id, pending) in group.pending.iter().take(count) {
        out.array(4);
        id::write(out, *id);
        out.bulk(&pending.consumer);
        write_delivery(out, pending, offset);
    }

    write_label(out, "consumers");
    out.array(group.consumers.len());
    for (name, consumer) in &group.consumers {
        write_full_consumer(out, group, name, consumer, count, offset);
    }
}

fn write_full_consumer(
    out: &mut ReplyBuffer,
    group: &Group,
    name: &[u8],
    consumer: &Consumer,
    count: usize,
    offset: ClockOffset,
) {
    out.map(5);
    write_label(out, "name");
    out.bulk(name);
    write_label(out, "seen-time");
    out.int(offset.to_cluster(consumer.seen) as i64);
    write_label(out, "active-time");
    out.int(
        consumer
            .active
            .map_or(-1, |at| offset.to_cluster(at) as i64),
    );

    write_label(out, "pel-count");
    out.len_int(consumer.pending.len());
    write_label(out, "pending");
    let ids = consumer.pending.iter().take(count);
    let pending = ids.filter_map(|id| Some((*id, group.pending.get(id)?)));
    out.array(pending.clone().count());
    for (id, pending) in pending {
        out.array(3);
        id::write(out, id);
        write_delivery(out, pending, offset);
    }
}

fn write_delivery(out: &mut ReplyBuffer, pending: &Pending, offset: ClockOffset) {
    out.int(offset.to_cluster(pending.time) as i64);
    out.int(pending.count as i64);
}

pub(super) const XINFO_GROUPS: Command = command! {
    name: "xinfo|groups",
    summary: "Lists the consumer groups of a stream.",
    arguments: "key",
    arity: 3,
    group: Stream,
    since: "5.0.0",
    flags: READONLY,
    categories: STREAM,
    keys: [one(2, RO | ACCESS)],
    run: groups,
};

pub(super) fn groups(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let stream = ctx.stream(args[2])?.ok_or(CommandError::NO_KEY)?;
    out.array(stream.group_count());
    for (name, group) in stream.groups() {
        out.map(6);
        write_label(out, "name");
        out.bulk(name);
        write_label(out, "consumers");
        out.len_int(group.consumers.len());
        write_label(out, "pending");
        out.len_int(group.pending.len());
        write_label(out, "last-delivered-id");
        id::write(out, group.last);
        write_label(out, "entries-read");
        int_or_null(out, group.read.map(|read| read as i64));
        write_label(out, "lag");
        int_or_null(out, lag(stream, group));
    }
    Ok(())
}

pub(super) const XINFO_CONSUMERS: Command = command! {
    name: "xinfo|consumers",
    summary: "Lists the consumers of a group.",
    arguments: "key group",
    arity: 4,
    group: Stream,
    since: "5.0.0",
    flags: READONLY,
    categories: STREAM,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(2, RO | ACCESS)],
    run: consumers,
};

pub(super) fn consumers(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let now = ctx.now;
    let key = args[2];
    let name = args[3];
    let stream = ctx.stream(key)?.ok_or(CommandError::NO_KEY)?;
    let group = stream.group(name).ok_or_else(|| no_group(key, name))?;

    out.array(group.consumers.len());
    for (name, consumer) in &group.consumers {
        out.map(4);
        write_label(out, "name");
        out.bulk(name);
        write_label(out, "pending");
        out.len_int(consumer.pending.len());
        write_label(out, "idle");
        out.int(now.saturating_sub(consumer.seen) as i64);
        write_label(out, "inactive");
        // RESTORE can set an active time in the future, so the subtraction wraps, as in Redis.
        out.int(consumer.active.map_or(-1, |at| now.wrapping_sub(at) as i64));
    }
    Ok(())
}

pub(super) const XINFO_HELP: Command = command! {
    name: "xinfo|help",
    summary: "Lists the subcommands of XINFO.",
    arity: 2,
    group: Stream,
    since: "5.0.0",
    flags: LOADING | STALE,
    categories: STREAM,
    run: help,
};

pub(super) fn help(
    _: &mut Ctx<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    help_reply::reply(
        out,
        "XINFO",
        &[
            (
                "CONSUMERS <key> <groupname>",
                "List the consumers of a group with their idle times.",
            ),
            ("GROUPS <key>", "List the consumer groups of a stream."),
            ("STREAM <key> [FULL [COUNT <count>]]", "Describe a stream."),
        ],
    );
    Ok(())
}
