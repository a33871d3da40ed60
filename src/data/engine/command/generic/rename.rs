//! RENAME, RENAMENX, COPY and MOVE. Each logs one mutation that names the keys, not their contents,
//! unless the slot of one key is being moved to another shard.

use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use crate::command::args as arg;
use crate::command::settings::notify;
use crate::command::table::{Command, Spec, command};
use crate::command::{Args, CommandError, Ctx, Cursor};
use crate::{borrow, shard};

pub(super) const RENAME: Command = command! {
    name: "rename",
    summary: "Renames a key, overwriting any key with the new name.",
    arguments: "key newkey",
    arity: 3,
    group: Generic,
    since: "1.0.0",
    flags: WRITE,
    categories: KEYSPACE,
    properties: KEEPS_MEMORY,
    keys: [one(1, RW | ACCESS | DELETE), one(2, OW | UPDATE)],
    run: rename,
};

pub(super) fn rename(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    rename_key(ctx, args[1], args[2], false)?;
    out.ok();
    Ok(())
}

pub(super) const RENAMENX: Command = command! {
    name: "renamenx",
    summary: "Renames a key unless the new name exists.",
    arguments: "key newkey",
    arity: 3,
    group: Generic,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    properties: KEEPS_MEMORY,
    keys: [one(1, RW | ACCESS | DELETE), one(2, OW | INSERT)],
    run: renamenx,
};

pub(super) fn renamenx(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let done = rename_key(ctx, args[1], args[2], true)?;
    out.int(done.into());
    Ok(())
}

fn rename_key(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    to: &[u8],
    only_new: bool,
) -> Result<bool, CommandError> {
    let db = ctx.db;
    ctx.entry_write(key).ok_or(CommandError::NO_KEY)?;
    if key == to {
        return Ok(!only_new);
    }

    ctx.prepare(db, to);
    if only_new && ctx.peek_key(db, to).is_some() {
        return Ok(false);
    }

    borrow::transfer(
        ctx,
        Mutation::Rename {
            db,
            key,
            to_db: db,
            to,
        },
    )?;
    ctx.notify(notify::GENERIC, "rename_from", key);
    ctx.notify(notify::GENERIC, "rename_to", to);
    Ok(true)
}

pub(super) const COPY: Command = command! {
    name: "copy",
    summary: "Copies a value to another key.",
    arguments: "source destination [DB destination-db] [REPLACE]",
    arity: -3,
    group: Generic,
    since: "6.2.0",
    flags: WRITE | DENYOOM,
    categories: KEYSPACE,
    keys: [one(1, RO | ACCESS), one(2, OW | UPDATE)],
    run: copy,
};

pub(super) fn copy(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let db = ctx.db;
    let key = args[1];
    let to = args[2];
    let mut to_db = db;
    let mut replace = false;
    let mut options = Cursor::from(args, 3);
    while !options.is_empty() {
        if options.keyword("replace") {
            replace = true;
        } else if options.left() >= 2 && options.keyword("db") {
            to_db = arg::database(options.next()?, ctx.ks.selectable())?;
        } else {
            return Err(CommandError::SYNTAX);
        }
    }
    shard::check_database(ctx.ks, to_db)?;
    if db == to_db && key == to {
        return Err(CommandError::SAME_OBJECT);
    }

    if ctx.entry(key).is_none() {
        out.int(0);
        return Ok(());
    }
    ctx.prepare(to_db, to);
    if ctx.peek_key(to_db, to).is_some() && !replace {
        out.int(0);
        return Ok(());
    }

    borrow::transfer(ctx, Mutation::Copy { db, key, to_db, to })?;
    ctx.notify_in(notify::GENERIC, "copy_to", to_db, to);
    out.int(1);
    Ok(())
}

pub(super) const MOVE: Command = command! {
    name: "move",
    summary: "Moves a key to a different database.",
    arguments: "key db",
    arity: 3,
    group: Generic,
    since: "1.0.0",
    flags: WRITE | FAST,
    categories: KEYSPACE,
    properties: KEEPS_MEMORY,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: move_key,
};

pub(super) fn move_key(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let db = ctx.db;
    let key = args[1];
    let to_db = arg::database(args[2], ctx.ks.selectable())?;
    shard::check_database(ctx.ks, to_db)?;
    if db == to_db {
        return Err(CommandError::SAME_OBJECT);
    }

    if ctx.entry_write(key).is_none() {
        out.int(0);
        return Ok(());
    }
    ctx.prepare(to_db, key);
    if ctx.peek_key(to_db, key).is_some() {
        out.int(0);
        return Ok(());
    }

    let to = key;
    ctx.mutate(Mutation::Rename { db, key, to_db, to })?;
    ctx.notify(notify::GENERIC, "move_from", key);
    ctx.notify_in(notify::GENERIC, "move_to", to_db, key);
    out.int(1);
    Ok(())
}

/// The database that a MOVE or COPY names for its destination. It need not exist.
pub fn destination_database(spec: &Spec, args: Args<'_>) -> Option<u32> {
    let number = match (spec.full_name, args) {
        ("move", [_, _, number]) => number,
        ("copy", [_, _, _, options @ ..]) => {
            &options.windows(2).rfind(|pair| arg::is(pair[0], "db"))?[1]
        }
        _ => return None,
    };
    arg::database(number, u32::MAX).ok()
}
