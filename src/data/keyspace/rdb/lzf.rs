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
const HASH_BITS: u32 = 13;

/// Decompresses to exactly `len` bytes. Memory grows with the actual output, which is at most 88
/// times the input: a back reference of three bytes yields up to 264.
pub(crate) fn decompress(input: &[u8], len: usize) -> Result<Vec<u8>, Error> {
    const INVALID_LZF: Error = Error::Corrupt("invalid compressed string");
    let mut out: Vec<u8> = Vec::with_capacity(len.min(input.len() * 2));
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

        if distance >= count {
            out.extend_from_within(from..from + count);
        } else {
            // The source overlaps the bytes being written, so copy one byte at a time.
            for i in from..from + count {
                out.push(out[i]);
            }
        }
    }

    if out.len() == len {
        Ok(out)
    } else {
        Err(INVALID_LZF)
    }
}

/// Compresses `input`. Returns `None` if the result would exceed `max` bytes.
pub(crate) fn compress(input: &[u8], max: usize) -> Option<Vec<u8>> {
    // Size the hash table to the input: clearing a full-size table would cost more than compressing
    // a short string.
    let bits = (input.len().max(1).ilog2() + 4).min(HASH_BITS);
    let mut seen = vec![u32::MAX; 1 << bits];
    let mut out = Vec::new();
    let mut at = 0;
    let mut literals_from = 0;

    // A match needs three bytes. Positions fit in 32 bits, because no string reaches 4 GiB.
    while at + 3 <= input.len() {
        let trigram = u32::from_le_bytes([input[at], input[at + 1], input[at + 2], 0]);
        let slot = &mut seen[(trigram.wrapping_mul(2_654_435_761) >> (32 - bits)) as usize];
        let candidate = std::mem::replace(slot, at as u32) as usize;
        let is_match = candidate < at
            && at - candidate <= DISTANCE_MAX
            && input[candidate..candidate + 3] == input[at..at + 3];
        if !is_match {
            at += 1;
            continue;
        }

        let same = |(a, b): &(&u8, &u8)| a == b;
        let count = input[candidate..].iter().zip(&input[at..]);
        let count = count.take(MATCH_MAX).take_while(same).count();

        put_literals(&mut out, &input[literals_from..at]);
        let distance = at - candidate - 1;
        let length = count - 2;
        out.push((length.min(7) << 5 | distance >> 8) as u8);
        if length >= 7 {
            out.push((length - 7) as u8);
        }
        out.push(distance as u8);

        at += count;
        literals_from = at;
        if out.len() > max {
            return None;
        }
    }

    put_literals(&mut out, &input[literals_from..]);
    (out.len() <= max).then_some(out)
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
                let packed = compress(&text, usize::MAX).unwrap();
                assert_eq!(decompress(&packed, text.len()).unwrap(), text);
                assert!(decompress(&packed, text.len() + 1).is_err());
                if symbols == 1 && len >= 100 {
                    assert!(packed.len() < len as usize / 15);
                    assert_eq!(compress(&text, packed.len() - 1), None);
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
