//! DEL, UNLINK, EXISTS, TOUCH, TYPE.

use pontoon_keyspace::evict;
use pontoon_resp::ReplyBuffer;

use crate::command::settings::notify;
use crate::command::{Args, CommandError, Ctx};

/// Handles both DEL and UNLINK. Either command frees large values in the background.
pub(super) fn del(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut deleted = 0;
    for key in &args[1..] {
        ctx.prepare(ctx.db, key);
        if ctx.peek_key(ctx.db, key).is_some() {
            ctx.delete(key)?;
            ctx.notify(notify::GENERIC, "del", key);
            deleted += 1;
        } else {
            evict::record_absent_delete(ctx.ks, ctx.db, key);
        }
    }
    out.int(deleted);
    Ok(())
}

pub(super) fn exists(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut found = 0;
    for key in &args[1..] {
        found += i64::from(ctx.find_untouched(key).is_some());
    }
    out.int(found);
    Ok(())
}

pub(super) fn touch(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // TOUCH records the access even under CLIENT NO-TOUCH.
    let no_touch = std::mem::replace(&mut ctx.no_touch, false);
    let mut found = 0;
    for key in &args[1..] {
        found += i64::from(ctx.find(key).is_some());
    }
    ctx.no_touch = no_touch;
    out.int(found);
    Ok(())
}

pub(super) fn key_type(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let name = ctx
        .find_untouched(args[1])
        .map_or("none", |e| e.type_name());
    out.simple(name);
    Ok(())
}
