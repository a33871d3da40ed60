//! Divides the key range into parts of similar size, so that several threads can load it.
//!
//! Each sorted run may span all keys, so file boundaries make poor split points. The split keys
//! ("cuts") are instead found by bisection on RocksDB's size estimates.
//!
//! Invariant: the split keys are strictly ascending. A poor size estimate only makes the parts
//! uneven.

/// The minimum size in bytes of a key range that one thread loads. A smaller range is not worth the
/// cost of opening its iterators.
const PART_BYTES_MIN: u64 = 8 * 1024 * 1024;
const PARTS_MAX: u64 = 32;
/// The maximum length of a split key, in bytes. Keys that share a longer prefix stay in one part.
const CUT_LEN_MAX: usize = 64;

/// Returns the keys at which to split `total` bytes of rows into parts. `bytes_before` estimates
/// the size of the rows that sort before a key.
pub(crate) fn cuts(
    total: u64,
    threads: usize,
    bytes_before: impl Fn(&[u8]) -> u64,
) -> Vec<Vec<u8>> {
    // Use more parts than threads, so that the threads finish at about the same time.
    let parts = (total / PART_BYTES_MIN)
        .min(PARTS_MAX)
        .min(4 * threads as u64);
    let cut = |part| key_at(total / parts * part, total / parts / 8, &bytes_before);
    let mut cuts: Vec<_> = (1..parts).map(cut).collect();
    cuts.sort();
    cuts.dedup();
    cuts
}

/// Searches for a key such that the rows before it total between `offset - tolerance` and `offset`
/// bytes.
fn key_at(offset: u64, tolerance: u64, bytes_before: impl Fn(&[u8]) -> u64) -> Vec<u8> {
    let mut key = Vec::new();
    for at in 0..CUT_LEN_MAX {
        key.push(0);
        for bit in (0..8).rev() {
            key[at] |= 1 << bit;
            match offset.checked_sub(bytes_before(&key)) {
                None => key[at] ^= 1 << bit,
                Some(short) if short <= tolerance => return key,
                Some(_) => {}
            }
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_a_long_common_prefix_are_divided_evenly() {
        let keys: Vec<_> = (0..8000).map(|n| format!("session:{n:012}")).collect();
        let before = |cut: &[u8]| keys.partition_point(|key| key.as_bytes() < cut) as u64;
        let found = cuts(8000 << 20, 2, |cut| before(cut) << 20);
        assert_eq!(found.len(), 7);
        for (part, cut) in (1..).zip(&found) {
            assert!(before(cut).abs_diff(part * 1000) <= 125, "{cut:?}");
        }
    }

    #[test]
    fn a_small_store_is_one_part() {
        assert!(cuts(PART_BYTES_MIN, 8, |_| 0).is_empty());
    }
}
