//! Hashes an element with MurmurHash64A: 14 bits select a register and the rest give its value.
//!
//! Invariant: the result is the same as in Redis, so that HyperLogLogs from both can be merged.

use super::sketch::REGISTERS;

/// The hash seed that Redis uses for HyperLogLog elements.
const SEED: u64 = 0xadc8_3b19;
/// Number of hash bits that select a register.
const INDEX_BITS: u32 = REGISTERS.trailing_zeros();
/// The largest register value that a hash can produce.
pub(crate) const RUN_MAX: u8 = (64 - INDEX_BITS + 1) as u8;

/// Returns an element's register and its run length, from 1 to [`RUN_MAX`]: the position of the
/// lowest set bit in the rest of the hash.
pub(crate) fn register_and_run(element: &[u8]) -> (usize, u8) {
    let hash = murmur64a(element, SEED);
    let register = hash as usize % REGISTERS;
    let rest = hash >> INDEX_BITS;
    (register, (rest.trailing_zeros() as u8 + 1).min(RUN_MAX))
}

/// Austin Appleby's MurmurHash2 for 64 bits, reading words in little-endian order.
fn murmur64a(data: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;

    let mut hash = seed ^ (data.len() as u64).wrapping_mul(FACTOR);
    let mut words = data.chunks_exact(8);
    for word in words.by_ref() {
        let mut word = u64::from_le_bytes(word.try_into().expect("a chunk of eight bytes"));
        word = word.wrapping_mul(FACTOR);
        word ^= word >> SHIFT;
        word = word.wrapping_mul(FACTOR);
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }

    let tail = words.remainder();
    if !tail.is_empty() {
        let mut word = [0; 8];
        word[..tail.len()].copy_from_slice(tail);
        hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(FACTOR);
    }

    hash ^= hash >> SHIFT;
    hash = hash.wrapping_mul(FACTOR);
    hash ^ (hash >> SHIFT)
}
