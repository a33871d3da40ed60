//! LZF, the string compression of RDB: literal runs and back references of up to 8 KiB.
//!
//! A control byte `n` below 32 is followed by `n + 1` literal bytes. Any other holds a length in
//! its upper three bits (7 means that another length byte follows) and the upper five bits of a
//! distance, whose lower eight bits follow. It copies length + 2 bytes from distance + 1 bytes
//! back.

use super::Error;

const LITERALS_MAX: usize = 32;
const DISTANCE_MAX: usize = 8192;
const MATCH_MAX: usize = 264;
/// The most output for one byte of input: a back reference takes three bytes.
const EXPANSION_MAX: usize = MATCH_MAX / 3;
/// After this many positions without a match, the search skips one more byte at each step, so that
/// it passes quickly over data that cannot be compressed.
const MISSES_PER_SKIP: usize = 32;
const SKIP_MAX: usize = 31;

/// Decompresses to exactly `len` bytes.
pub(crate) fn decompress(input: &[u8], len: usize) -> Result<Vec<u8>, Error> {
    const INVALID_LZF: Error = Error::Corrupt("invalid compressed string");
    let mut out: Vec<u8> = Vec::with_capacity(len.min(input.len() * EXPANSION_MAX));
    let mut rest = input;

    while let Some((&control, after)) = rest.split_first() {
        let control = usize::from(control);
        rest = after;
        if control < LITERALS_MAX {
            let (run, after) = rest.split_at_checked(control + 1).ok_or(INVALID_LZF)?;
            if out.len() + run.len() > len {
                return Err(INVALID_LZF);
            }
            out.extend_from_slice(run);
            rest = after;
            continue;
        }

        let mut next = || {
            let (&byte, after) = rest.split_first().ok_or(INVALID_LZF)?;
            rest = after;
            Ok::<_, Error>(usize::from(byte))
        };
        let mut count = (control >> 5) + 2;
        if count == 9 {
            count += next()?;
        }
        let distance = ((control & 0x1f) << 8 | next()?) + 1;
        let from = out.len().checked_sub(distance).ok_or(INVALID_LZF)?;
        if out.len() + count > len {
            return Err(INVALID_LZF);
        }

        // If the source overlaps the bytes being written, each copy doubles the repeated part.
        let end = out.len() + count;
        while out.len() < end {
            let step = (end - out.len()).min(out.len() - from);
            out.extend_from_within(from..from + step);
        }
    }

    if out.len() == len {
        Ok(out)
    } else {
        Err(INVALID_LZF)
    }
}

/// Appends `input` in compressed form. Returns false, and appends nothing, if that would take more
/// than `max` bytes.
pub(crate) fn compress(input: &[u8], max: usize, out: &mut Vec<u8>) -> bool {
    // Clearing a full-size hash table would cost more than compressing a short string.
    let start = out.len();
    let end_max = start.saturating_add(max);
    let fits = match input.len() {
        ..=128 => compress_with::<256>(input, end_max, out),
        129..=1024 => compress_with::<1024>(input, end_max, out),
        _ => compress_with::<8192>(input, end_max, out),
    };
    if !fits {
        out.truncate(start);
    }
    fits
}

/// Compresses with a hash table of `SLOTS` slots, unless `out` would grow beyond `end_max` bytes.
fn compress_with<const SLOTS: usize>(input: &[u8], end_max: usize, out: &mut Vec<u8>) -> bool {
    // The low bits of the last position of each trigram. A wrong candidate fails the comparison.
    let mut seen = [0u16; SLOTS];
    let trigram = |at: usize| Some(u32::from_le_bytes(*input.get(at..)?.first_chunk()?) << 8);
    let mut at = 0;
    let mut literals_from = 0;
    let mut misses = 0;

    while let Some(current) = trigram(at) {
        let hash = current.wrapping_mul(2_654_435_761) >> (u32::BITS - SLOTS.ilog2());
        let last = std::mem::replace(&mut seen[hash as usize], at as u16);
        let distance = usize::from((at as u16).wrapping_sub(last));
        if !(1..=DISTANCE_MAX).contains(&distance) || trigram(at - distance) != Some(current) {
            misses += 1;
            at += 1 + (misses / MISSES_PER_SKIP).min(SKIP_MAX);
            continue;
        }

        let ahead = &input[at..input.len().min(at + MATCH_MAX)];
        let count = common_prefix_len(&input[at - distance..], ahead);
        put_literals(out, &input[literals_from..at]);
        let length = count - 2;
        out.push((length.min(7) << 5 | (distance - 1) >> 8) as u8);
        if length >= 7 {
            out.push((length - 7) as u8);
        }
        out.push((distance - 1) as u8);

        at += count;
        literals_from = at;
        misses = 0;
        if out.len() > end_max {
            return false;
        }
    }

    let literals = &input[literals_from..];
    let fits = out.len() + literals.len() + literals.len().div_ceil(LITERALS_MAX) <= end_max;
    if fits {
        put_literals(out, literals);
    }
    fits
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let whole = 8 * words.take_while(|(a, b)| a == b).count();
    let bytes = a[whole..].iter().zip(&b[whole..]);
    whole + bytes.take_while(|(a, b)| a == b).count()
}

fn put_literals(out: &mut Vec<u8>, bytes: &[u8]) {
    for run in bytes.chunks(LITERALS_MAX) {
        out.push((run.len() - 1) as u8);
        out.extend_from_slice(run);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_round_trips() {
        let mut random = 1u32;
        let mut next = |below: u32| {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (random >> 16) % below
        };

        for symbols in [1, 2, 5, 256] {
            for len in [
                0, 1, 2, 3, 4, 31, 32, 33, 100, 264, 265, 266, 10_000, 70_000,
            ] {
                let text: Vec<u8> = (0..len).map(|_| next(symbols) as u8).collect();
                let mut packed = Vec::new();
                assert!(compress(&text, usize::MAX, &mut packed));
                assert_eq!(decompress(&packed, text.len()).unwrap(), text);
                assert!(decompress(&packed, text.len() + 1).is_err());
                if symbols == 1 && len >= 100 {
                    assert!(packed.len() < len as usize / 15);
                    let mut out = vec![7];
                    assert!(!compress(&text, packed.len() - 1, &mut out));
                    assert_eq!(out, [7]);
                }
            }
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        // A reference before the start, truncated literals, a truncated reference, and more output
        // than was declared.
        for (bytes, len) in [
            (&[0x20, 0][..], 3),
            (&[5, 1, 2], 6),
            (&[0, 1, 0xe0], 10),
            (&[0, 7, 0xe0, 0xff, 0], 20),
        ] {
            assert!(decompress(bytes, len).is_err());
        }
        assert_eq!(decompress(&[0, 7, 0xe0, 0, 0], 10).unwrap(), [7; 10]);
    }
}
