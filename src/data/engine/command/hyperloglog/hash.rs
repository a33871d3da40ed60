//! Hashes an element with MurmurHash64A: 14 bits select a register and the rest give its value.
//!
//! Invariant: the result is the same as in Redis, so that HyperLogLogs from both can be merged.

use pontoon_bloom::murmur64a;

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
