//! SETBIT and GETBIT, which access a single bit.

use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::super::settings::notify;
use super::super::string::bytes_of;
use super::super::{Args, CommandError, Ctx};
use crate::command::table::{Command, command};

pub(super) const SETBIT: Command = command! {
    name: "setbit",
    summary: "Writes one bit of a string.",
    arguments: "key offset value:integer",
    arity: 4,
    group: Bitmap,
    since: "2.2.0",
    flags: WRITE | DENYOOM,
    categories: BITMAP,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: setbit,
};

/// SETBIT key offset bit. Replies with the previous bit.
pub(super) fn setbit(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let offset = offset(ctx, args[2])?;
    let new_bit = match number::parse_i64(args[3]) {
        Some(0) => false,
        Some(1) => true,
        _ => return Err(CommandError::BIT_VALUE),
    };

    let (at, mask) = locate_bit(offset);
    let byte = bytes_of(ctx.find_write(key))?.and_then(|string| string.get(at).copied());
    let old_bit = byte.is_some_and(|byte| byte & mask != 0);
    // Writing beyond the end extends the string, even if the bit is 0.
    if byte.is_none() || old_bit != new_bit {
        let kept = byte.unwrap_or(0) & !mask;
        ctx.set_range(key, at, &[if new_bit { kept | mask } else { kept }])?;
        ctx.notify(notify::STRING, "setbit", key);
    }

    out.int(i64::from(old_bit));
    Ok(())
}

pub(super) const GETBIT: Command = command! {
    name: "getbit",
    summary: "Reads one bit of a string.",
    arguments: "key offset",
    arity: 3,
    group: Bitmap,
    since: "2.2.0",
    flags: READONLY | FAST,
    categories: BITMAP,
    keys: [one(1, RO | ACCESS)],
    run: getbit,
};

pub(super) fn getbit(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (at, mask) = locate_bit(offset(ctx, args[2])?);
    let byte = bytes_of(ctx.find(args[1]))?.and_then(|string| string.get(at).copied());
    out.int(i64::from(byte.is_some_and(|byte| byte & mask != 0)));
    Ok(())
}

/// Parses a bit offset, which must lie within the maximum string length.
pub(super) fn offset(ctx: &Ctx<'_>, arg: &[u8]) -> Result<u64, CommandError> {
    check_offset(ctx, number::parse_i64(arg))
}

/// Parses a bit offset, or a field index such as `#3`, which is multiplied by `bits`.
pub(crate) fn field_offset(ctx: &Ctx<'_>, arg: &[u8], bits: u32) -> Result<u64, CommandError> {
    match arg.strip_prefix(b"#") {
        None => offset(ctx, arg),
        Some(arg) => check_offset(
            ctx,
            number::parse_i64(arg).and_then(|n| n.checked_mul(i64::from(bits))),
        ),
    }
}

fn check_offset(ctx: &Ctx<'_>, offset: Option<i64>) -> Result<u64, CommandError> {
    offset
        .and_then(|offset| u64::try_from(offset).ok())
        .filter(|offset| offset >> 3 < ctx.settings.bulk_len_max)
        .ok_or(CommandError::BIT_OFFSET)
}

/// Returns the byte index and the mask of a bit.
fn locate_bit(offset: u64) -> (usize, u8) {
    ((offset >> 3) as usize, 0x80 >> (offset & 7))
}
