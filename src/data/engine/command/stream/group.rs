//! XGROUP: creates, changes and deletes consumer groups and their consumers.

use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use super::{id, no_group, peek_group, touch_consumer};
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor, help as help_reply};

const NO_STREAM: CommandError = CommandError::new(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);
const BUSY_GROUP: CommandError = CommandError::new("BUSYGROUP Consumer Group name already exists");
const NEGATIVE_READ: CommandError =
    CommandError::new("ERR value for ENTRIESREAD must be positive or -1");

/// Parses the options of XGROUP CREATE and SETID. Returns whether MKSTREAM was given, and the value
/// of ENTRIESREAD.
fn parse_options(args: Args<'_>, create: bool) -> Result<(bool, Option<u64>), CommandError> {
    let mut options = Cursor::from(args, 5);
    let mut mkstream = false;
    let mut read = None;
    while !options.is_empty() {
        if create && options.keyword("mkstream") {
            mkstream = true;
        } else if options.left() > 1 && options.keyword("entriesread") {
            read = match options.int()? {
                -1 => None,
                n => Some(u64::try_from(n).map_err(|_| NEGATIVE_READ)?),
            };
        } else {
            return Err(CommandError::subcommand(args));
        }
    }
    Ok((mkstream, read))
}

/// Looks up the stream, and fails if it or the group is missing.
fn require_group(ctx: &mut Ctx<'_>, args: Args<'_>) -> Result<(), CommandError> {
    let key = args[2];
    let group = args[3];
    let stream = ctx.stream_write(key)?.ok_or(NO_STREAM)?;
    match stream.group(group) {
        Some(_) => Ok(()),
        None => Err(no_group(key, group)),
    }
}

pub(super) const XGROUP: Command = command! {
    name: "xgroup",
    summary: "Manages the consumer groups of a stream.",
    arity: -2,
    group: Stream,
    since: "5.0.0",
};

pub(super) const XGROUP_CREATE: Command = command! {
    name: "xgroup|create",
    summary: "Adds a consumer group to a stream.",
    arguments: "key group (id | $) [MKSTREAM] [ENTRIESREAD entries-read]",
    arity: -5,
    group: Stream,
    since: "5.0.0",
    flags: WRITE | DENYOOM,
    categories: STREAM,
    keys: [one(2, RW | INSERT)],
    run: create,
};

pub(super) fn create(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let db = ctx.db;
    let key = args[2];
    let group = args[3];
    let (mkstream, read) = parse_options(args, true)?;

    let existing = ctx.stream_write(key)?;
    if existing.is_none() && !mkstream {
        return Err(NO_STREAM);
    }
    if args.len() > 8 {
        return Err(CommandError::subcommand(args));
    }

    let last = match args[4] {
        b"$" => existing.map_or(0, |stream| stream.header.last),
        arg => id::parse(arg, 0)?,
    };
    if existing.is_some_and(|stream| stream.group(group).is_some()) {
        return Err(BUSY_GROUP);
    }

    if existing.is_none() {
        ctx.mutate(Mutation::StreamSet {
            db,
            key,
            last: 0,
            max_deleted: 0,
            added: 0,
        })?;
        ctx.touched(db, key);
    }
    ctx.mutate(Mutation::StreamGroup {
        db,
        key,
        group,
        last,
        read,
    })?;

    ctx.notify(notify::STREAM, "xgroup-create", key);
    out.ok();
    Ok(())
}

pub(super) const XGROUP_SETID: Command = command! {
    name: "xgroup|setid",
    summary: "Sets the ID after which a consumer group reads.",
    arguments: "key group (id | $) [ENTRIESREAD entries-read]",
    arity: -5,
    group: Stream,
    since: "5.0.0",
    flags: WRITE,
    categories: STREAM,
    properties: KEEPS_MEMORY,
    keys: [one(2, RW | UPDATE)],
    run: setid,
};

pub(super) fn setid(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[2];
    let group = args[3];
    let (_, read) = parse_options(args, false)?;
    require_group(ctx, args)?;
    if !matches!(args.len(), 5 | 7) {
        return Err(CommandError::subcommand(args));
    }

    let last = match args[4] {
        b"$" => peek_group(ctx, key, group)?.0.header.last,
        arg => id::parse_bound(arg, 0)?,
    };

    ctx.mutate(Mutation::StreamGroup {
        db: ctx.db,
        key,
        group,
        last,
        read,
    })?;
    ctx.notify(notify::STREAM, "xgroup-setid", key);
    out.ok();
    Ok(())
}

pub(super) const XGROUP_DESTROY: Command = command! {
    name: "xgroup|destroy",
    summary: "Deletes a consumer group.",
    arguments: "key group",
    arity: 4,
    group: Stream,
    since: "5.0.0",
    flags: WRITE,
    categories: STREAM,
    keys: [one(2, RW | DELETE)],
    run: destroy,
};

pub(super) fn destroy(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let db = ctx.db;
    let key = args[2];
    let group = args[3];
    let stream = ctx.stream_write(key)?.ok_or(NO_STREAM)?;
    let present = stream.group(group).is_some();
    if present {
        ctx.mutate(Mutation::StreamGroupDel { db, key, group })?;
        ctx.notify(notify::STREAM, "xgroup-destroy", key);
    }
    out.int(present.into());
    Ok(())
}

pub(super) const XGROUP_CREATECONSUMER: Command = command! {
    name: "xgroup|createconsumer",
    summary: "Adds a consumer to a group.",
    arguments: "key group consumer",
    arity: 5,
    group: Stream,
    since: "6.2.0",
    flags: WRITE | DENYOOM,
    categories: STREAM,
    keys: [one(2, RW | INSERT)],
    run: createconsumer,
};

pub(super) fn createconsumer(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[2];
    let group = args[3];
    let name = args[4];
    require_group(ctx, args)?;
    let existing = peek_group(ctx, key, group)?.1.consumers.contains_key(name);
    if !existing {
        touch_consumer(ctx, key, group, name, false)?;
    }
    out.int((!existing).into());
    Ok(())
}

pub(super) const XGROUP_DELCONSUMER: Command = command! {
    name: "xgroup|delconsumer",
    summary: "Removes a consumer and its pending entries from a group.",
    arguments: "key group consumer",
    arity: 5,
    group: Stream,
    since: "5.0.0",
    flags: WRITE,
    categories: STREAM,
    keys: [one(2, RW | DELETE)],
    run: delconsumer,
};

pub(crate) fn delconsumer(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let db = ctx.db;
    let key = args[2];
    let group = args[3];
    let consumer = args[4];
    require_group(ctx, args)?;

    let existing = peek_group(ctx, key, group)?.1.consumers.get(consumer);
    let pending = existing.map(|c| c.pending.len());
    if pending.is_some() {
        ctx.mutate(Mutation::StreamConsumerDel {
            db,
            key,
            group,
            consumer,
        })?;
        ctx.notify(notify::STREAM, "xgroup-delconsumer", key);
    }
    out.len_int(pending.unwrap_or(0));
    Ok(())
}

pub(super) const XGROUP_HELP: Command = command! {
    name: "xgroup|help",
    summary: "Lists the subcommands of XGROUP.",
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
        "XGROUP",
        &[
            (
                "CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD entries_read]",
                "Create a consumer group that reads after the ID. MKSTREAM creates a missing stream.",
            ),
            (
                "CREATECONSUMER <key> <groupname> <consumer>",
                "Add a consumer to a group.",
            ),
            (
                "DELCONSUMER <key> <groupname> <consumer>",
                "Remove a consumer and its pending entries from a group.",
            ),
            ("DESTROY <key> <groupname>", "Delete a consumer group."),
            (
                "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
                "Set the ID after which a group reads.",
            ),
        ],
    );
    Ok(())
}
