//! Counting and finding bits: BITCOUNT and BITPOS.

use std::ops::Range;

use pulp::Arch;

use pontoon_resp::ReplyBuffer;

use super::super::args::{int, is};
use super::super::string::byte_range;
use super::super::{Args, CommandError, Ctx};
use crate::command::table::{Command, command};

pub(super) const BITCOUNT: Command = command! {
    name: "bitcount",
    summary: "Counts the bits that are 1 in a string.",
    arguments: "key [start end [BYTE | BIT]]",
    arity: -2,
    group: Bitmap,
    since: "2.6.0",
    flags: READONLY,
    categories: BITMAP,
    keys: [one(1, RO | ACCESS)],
    run: bitcount,
};

pub(super) fn bitcount(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // As in Redis, a missing key returns 0 even if the range is invalid.
    let Some(string) = ctx.string(args[1])? else {
        out.int(0);
        return Ok(());
    };

    let bytes = string.as_bytes();
    let range = match args.len() {
        2 => Some(0..bytes.len() * 8),
        4 | 5 => {
            let start = int(args[2])?;
            let end = int(args[3])?;
            if start < 0 && end < 0 && start > end {
                None
            } else {
                bit_range(start, Some(end), args.get(4), bytes.len())?
            }
        }
        _ => return Err(CommandError::SYNTAX),
    };

    out.int(range.map_or(0, |range| count(&bytes, range)) as i64);
    Ok(())
}

pub(super) const BITPOS: Command = command! {
    name: "bitpos",
    summary: "Finds the first bit that is 0, or the first that is 1.",
    arguments: "key bit [start [end [BYTE | BIT]]]",
    arity: -3,
    group: Bitmap,
    since: "2.8.7",
    flags: READONLY,
    categories: BITMAP,
    keys: [one(1, RO | ACCESS)],
    run: bitpos,
};

pub(super) fn bitpos(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let bit = match int(args[2])? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::BIT_ARGUMENT),
    };
    let Some(string) = ctx.string(args[1])? else {
        out.int(if bit { -1 } else { 0 });
        return Ok(());
    };

    let bytes = string.as_bytes();
    // As in Redis, the unit is validated before the end index.
    let unit = args.get(5);
    let (start, end) = match args.len() {
        3 => (0, None),
        4 => (int(args[3])?, None),
        5 | 6 => {
            let start = int(args[3])?;
            is_bit_unit(unit)?;
            (start, Some(int(args[4])?))
        }
        _ => return Err(CommandError::SYNTAX),
    };

    let range = bit_range(start, end, unit, bytes.len())?;
    let found = match &range {
        None => None,
        Some(range) => find(&bytes, range.clone(), bit)
            // Without an end index, the string is treated as padded with zeros.
            .or((!bit && end.is_none()).then_some(range.end)),
    };
    out.int(found.map_or(-1, |at| at as i64));
    Ok(())
}

/// Whether the optional unit argument is BIT rather than BYTE.
fn is_bit_unit(unit: Option<&&[u8]>) -> Result<bool, CommandError> {
    match unit {
        None => Ok(false),
        Some(unit) if is(unit, "BIT") => Ok(true),
        Some(unit) if is(unit, "BYTE") => Ok(false),
        Some(_) => Err(CommandError::SYNTAX),
    }
}

/// Converts range arguments to bit offsets, or `None` if the range is empty. `end` defaults to the
/// end of the string.
fn bit_range(
    start: i64,
    end: Option<i64>,
    unit: Option<&&[u8]>,
    len: usize,
) -> Result<Option<Range<usize>>, CommandError> {
    let end = end.unwrap_or(-1);
    Ok(if is_bit_unit(unit)? {
        byte_range(start, end, len * 8)
    } else {
        byte_range(start, end, len).map(|range| range.start * 8..range.end * 8)
    })
}

/// Splits a bit range into its masked first byte, the whole bytes between, and its masked last
/// byte.
fn split(bytes: &[u8], range: Range<usize>) -> (u8, &[u8], u8) {
    let first = range.start / 8;
    let last = (range.end - 1) / 8;
    let head = 0xff >> (range.start % 8);
    let tail = 0xff << (7 - (range.end - 1) % 8);
    if first == last {
        (bytes[first] & head & tail, &[], 0)
    } else {
        (
            bytes[first] & head,
            &bytes[first + 1..last],
            bytes[last] & tail,
        )
    }
}

/// Counts the set bits in a range.
fn count(bytes: &[u8], range: Range<usize>) -> u64 {
    if range.is_empty() {
        return 0;
    }
    let (head, middle, tail) = split(bytes, range);
    let (words, rest) = middle.as_chunks::<8>();
    let whole = Arch::new().dispatch(
        #[inline(always)]
        || {
            let mut sum = 0;
            for word in words {
                sum += u64::from(u64::from_ne_bytes(*word).count_ones());
            }
            sum
        },
    );
    let rest: u32 = rest.iter().map(|b| b.count_ones()).sum();
    whole + u64::from(rest + head.count_ones() + tail.count_ones())
}

/// Finds the first bit equal to `bit` in a non-empty range.
fn find(bytes: &[u8], range: Range<usize>, bit: bool) -> Option<usize> {
    let first = range.start / 8;
    let last = (range.end - 1) / 8;
    // When searching for a 0, invert the bytes and search for a 1.
    let normalize = |byte: u8| if bit { byte } else { !byte };
    let no_match = [normalize(0); 128];

    let search_byte = |at: usize| {
        let head_mask = if at == first {
            0xff >> (range.start % 8)
        } else {
            0xff
        };
        let tail_mask = if at == last {
            0xffu8 << (7 - (range.end - 1) % 8)
        } else {
            0xff
        };
        let byte = normalize(bytes[at]) & head_mask & tail_mask;
        (byte != 0).then(|| at * 8 + byte.leading_zeros() as usize)
    };

    let middle = || {
        let inner = bytes.get(first + 1..last)?;
        // Skip whole blocks first, because the match may be far away.
        let blocks = inner.as_chunks::<128>().0.iter();
        let skipped = 128 * blocks.take_while(|&&block| block == no_match).count();
        let at = inner[skipped..].iter().position(|&b| normalize(b) != 0)?;
        search_byte(first + 1 + skipped + at)
    };

    search_byte(first)
        .or_else(middle)
        .or_else(|| search_byte(last))
}
