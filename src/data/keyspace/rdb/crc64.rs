//! CRC-64/Jones, the checksum of DUMP payloads and RDB files.
//!
//! Polynomial 0xad93d23594c935a9, reflected, initial value 0, no final inversion.

use crc_fast::{CrcAlgorithm, Digest};
use smallvec::SmallVec;

/// The most bytes that [`Checksum`] collects before it adds them to the sum.
const PENDING_LEN_MAX: usize = 2048;

/// Extends the checksum `sum` with more bytes. The initial checksum is 0.
pub fn extend(sum: u64, bytes: &[u8]) -> u64 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc64Redis, sum);
    digest.update(bytes);
    digest.finalize()
}

/// The checksum of input that arrives a few bytes at a time. It collects short pieces, because each
/// call of [`extend`] has a fixed cost.
#[derive(Default)]
pub(super) struct Checksum {
    sum: u64,
    pending: SmallVec<u8, PENDING_LEN_MAX>,
}

impl Checksum {
    #[inline]
    pub(super) fn add(&mut self, bytes: &[u8]) {
        if self.pending.len() + bytes.len() <= PENDING_LEN_MAX {
            return self.pending.extend_from_slice_copy(bytes);
        }

        self.sum = extend(self.value(), bytes);
        self.pending.clear();
    }

    pub(super) fn value(&self) -> u64 {
        extend(self.sum, &self.pending)
    }
}

#[cfg(test)]
mod tests {
    use super::{Checksum, extend};

    #[test]
    fn matches_the_standard_check_value() {
        assert_eq!(extend(0, b"123456789"), 0xe9c6_d914_c4b8_d9ca);
    }

    #[test]
    fn pieces_give_the_sum_of_the_whole() {
        let bytes: Vec<u8> = (0..100u8).map(|i| i.wrapping_mul(37)).collect();
        for cut in 0..bytes.len() {
            let (a, b) = bytes.split_at(cut);
            assert_eq!(extend(extend(0, a), b), extend(0, &bytes));
        }
    }

    #[test]
    fn a_checksum_of_pieces_of_any_length_follows_the_definition() {
        const REFLECTED_POLYNOMIAL: u64 = 0x95ac_9329_ac4b_c9b5;
        let mut checksum = Checksum::default();
        let mut expected = 0u64;

        for len in (0..600).chain([2047, 2048, 70_000, 1]) {
            let piece: Vec<u8> = (0..len).map(|i| (i * 37 + len) as u8).collect();
            for &byte in &piece {
                expected ^= u64::from(byte);
                for _ in 0..8 {
                    expected = (expected >> 1) ^ (REFLECTED_POLYNOMIAL * (expected & 1));
                }
            }

            checksum.add(&piece);
            assert_eq!(checksum.value(), expected, "{len} bytes");
        }
    }
}
