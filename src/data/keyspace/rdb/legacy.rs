//! Compact encodings older than listpacks: ziplists, zipmaps, and intsets (which are still in use).
//!
//! Invariant: the iterators validate their input as they read it, and yield an error if it is
//! malformed.

use super::Error;
use super::listpack::le_int;
use crate::types::View;

const END: u8 = 0xff;
const INVALID_ZIPLIST: Error = Error::Corrupt("invalid ziplist");
const INVALID_ZIPMAP: Error = Error::Corrupt("invalid zipmap");
const INVALID_INTSET: Error = Error::Corrupt("invalid intset");

/// Reads `len` bytes and advances `rest`. Returns `error` if there are fewer.
fn take<'a>(rest: &mut &'a [u8], len: usize, error: Error) -> Result<&'a [u8], Error> {
    let (taken, left) = rest.split_at_checked(len).ok_or(error)?;
    *rest = left;
    Ok(taken)
}

/// The entries of a ziplist.
pub(crate) fn ziplist(blob: &[u8]) -> Result<impl Iterator<Item = Result<View<'_>, Error>>, Error> {
    let (head, body) = blob.split_first_chunk::<10>().ok_or(INVALID_ZIPLIST)?;
    let (&end, mut rest) = body.split_last().ok_or(INVALID_ZIPLIST)?;
    if le_int(&head[..4]) as u32 as usize != blob.len() || end != END {
        return Err(INVALID_ZIPLIST);
    }

    let count = u16::from_le_bytes([head[8], head[9]]);
    let mut read = 0u64;
    let mut failed = false;
    Ok(std::iter::from_fn(move || {
        if failed {
            return None;
        }

        let entry = if rest.is_empty() {
            let complete = count == u16::MAX || u64::from(count) == read;
            (!complete).then_some(Err(INVALID_ZIPLIST))
        } else {
            read += 1;
            Some(read_ziplist_entry(&mut rest))
        };
        failed = !matches!(entry, Some(Ok(_)));
        entry
    }))
}

/// Reads one entry, which consists of the previous entry's length, an encoding byte and the data.
fn read_ziplist_entry<'a>(rest: &mut &'a [u8]) -> Result<View<'a>, Error> {
    if take(rest, 1, INVALID_ZIPLIST)?[0] >= 254 {
        take(rest, 4, INVALID_ZIPLIST)?;
    }

    let encoding = take(rest, 1, INVALID_ZIPLIST)?[0];
    let low = usize::from(encoding & 0x3f);
    let len = match encoding {
        0..0x40 => low,
        0x40..0x80 => low << 8 | usize::from(take(rest, 1, INVALID_ZIPLIST)?[0]),
        0x80 => {
            let bytes = take(rest, 4, INVALID_ZIPLIST)?;
            bytes.iter().fold(0, |n, &b| n << 8 | usize::from(b))
        }
        0xc0 => return Ok(View::int(le_int(take(rest, 2, INVALID_ZIPLIST)?))),
        0xd0 => return Ok(View::int(le_int(take(rest, 4, INVALID_ZIPLIST)?))),
        0xe0 => return Ok(View::int(le_int(take(rest, 8, INVALID_ZIPLIST)?))),
        0xf0 => return Ok(View::int(le_int(take(rest, 3, INVALID_ZIPLIST)?))),
        0xfe => return Ok(View::int(le_int(take(rest, 1, INVALID_ZIPLIST)?))),
        0xf1..=0xfd => return Ok(View::int(i64::from(encoding & 0x0f) - 1)),
        _ => return Err(INVALID_ZIPLIST),
    };
    take(rest, len, INVALID_ZIPLIST).map(View::Bytes)
}

/// Iterates over a zipmap, yielding fields and values alternately.
pub(crate) fn zipmap(blob: &[u8]) -> Result<impl Iterator<Item = Result<View<'_>, Error>>, Error> {
    // Skip the first byte, a count of pairs that is valid only up to 253.
    let (_, mut rest) = blob.split_first().ok_or(INVALID_ZIPMAP)?;
    let mut is_value = false;
    let mut failed = false;
    Ok(std::iter::from_fn(move || {
        if failed || rest == [END] && !is_value {
            return None;
        }
        let entry = read_zipmap_entry(&mut rest, is_value);
        is_value = !is_value;
        failed = entry.is_err();
        Some(entry.map(View::Bytes))
    }))
}

fn read_zipmap_entry<'a>(rest: &mut &'a [u8], is_value: bool) -> Result<&'a [u8], Error> {
    let len = match take(rest, 1, INVALID_ZIPMAP)?[0] {
        254 => le_int(take(rest, 4, INVALID_ZIPMAP)?) as u32 as usize,
        END => return Err(INVALID_ZIPMAP),
        len => len.into(),
    };
    let unused = if is_value {
        take(rest, 1, INVALID_ZIPMAP)?[0]
    } else {
        0
    };

    let bytes = take(rest, len, INVALID_ZIPMAP)?;
    take(rest, unused.into(), INVALID_ZIPMAP)?;
    Ok(bytes)
}

/// Iterates over the integers of an intset, and checks that they are in ascending order.
pub(crate) fn intset(blob: &[u8]) -> Result<impl Iterator<Item = Result<View<'_>, Error>>, Error> {
    let (head, body) = blob.split_first_chunk::<8>().ok_or(INVALID_INTSET)?;
    let width = le_int(&head[..4]) as usize;
    let count = le_int(&head[4..]) as u32 as usize;
    if ![2, 4, 8].contains(&width) || body.len() != count.saturating_mul(width) {
        return Err(INVALID_INTSET);
    }

    let mut previous = None;
    Ok(body.chunks_exact(width).map(move |bytes| {
        let int = le_int(bytes);
        if previous
            .replace(int)
            .is_some_and(|previous| previous >= int)
        {
            return Err(INVALID_INTSET);
        }
        Ok(View::int(int))
    }))
}

/// Encodes ascending integers as an intset of the smallest width that holds them all.
pub(crate) fn put_intset(ints: &[i64]) -> Vec<u8> {
    let within = |min: i64, max: i64| ints.iter().all(|int| (min..=max).contains(int));
    let width = if within(i16::MIN.into(), i16::MAX.into()) {
        2
    } else if within(i32::MIN.into(), i32::MAX.into()) {
        4
    } else {
        8
    };

    let mut blob = Vec::with_capacity(8 + ints.len() * width);
    blob.extend_from_slice(&(width as u32).to_le_bytes());
    blob.extend_from_slice(&(ints.len() as u32).to_le_bytes());
    for int in ints {
        blob.extend_from_slice(&int.to_le_bytes()[..width]);
    }
    blob
}
