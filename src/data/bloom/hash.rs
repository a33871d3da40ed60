//! Maps an item to its bits, by double hashing with MurmurHash64A.
//!
//! Invariant: the mapping is part of the stored format. A different one needs a new hash scheme.

/// The seed with which the bitmap in Redis's BF.SCANDUMP documentation is reproduced.
const SEED: u64 = 0xc6a4_a793_5bd1_e995;

#[derive(Clone, Copy)]
pub(crate) struct ItemHash {
    start: u64,
    step: u64,
}

impl ItemHash {
    pub(crate) fn of(item: &[u8]) -> ItemHash {
        let start = murmur64a(item, SEED);
        let step = murmur64a(item, start);
        ItemHash { start, step }
    }

    /// Returns the item's `count` positions in a bitmap, each as a byte index and a mask.
    pub(crate) fn probes(self, count: u64, bits: u64) -> impl Iterator<Item = (usize, u8)> {
        (0..count).map(move |index| {
            let bit = self.start.wrapping_add(index.wrapping_mul(self.step)) % bits;
            ((bit / 8) as usize, 1 << (bit % 8))
        })
    }
}

/// Austin Appleby's MurmurHash2 for 64 bits, reading words in little-endian order.
#[inline]
pub fn murmur64a(data: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;

    let mut hash = seed ^ (data.len() as u64).wrapping_mul(FACTOR);
    let (words, tail) = data.as_chunks();
    for word in words {
        let mut word = u64::from_le_bytes(*word);
        word = word.wrapping_mul(FACTOR);
        word ^= word >> SHIFT;
        word = word.wrapping_mul(FACTOR);
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }

    if !tail.is_empty() {
        let mut word = [0; 8];
        word[..tail.len()].copy_from_slice(tail);
        hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(FACTOR);
    }

    hash ^= hash >> SHIFT;
    hash = hash.wrapping_mul(FACTOR);
    hash ^ (hash >> SHIFT)
}
