//! The secret seed of the hash functions.
//!
//! Invariant: the seed is chosen once per service and replicated, so every node hashes identically
//! and a cursor from one node is valid on another.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

/// Key of SipHash-1-3. Unknown to clients, so that they cannot choose keys that collide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seed {
    pub k0: u64,
    pub k1: u64,
}

impl Seed {
    pub const fn new(k0: u64, k1: u64) -> Self {
        Self { k0, k1 }
    }

    /// The 64-bit hash of `bytes`, the same on every node and platform.
    pub fn hash(&self, bytes: &[u8]) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.k0, self.k1);
        hasher.write(bytes);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::Seed;

    #[test]
    fn the_hash_function_is_stable() {
        // A change to the hash function would invalidate cursors during an upgrade.
        let seed = Seed::new(1, 2);
        assert_eq!(seed.hash(b"pontoon"), seed.hash(b"pontoon"));
        assert_ne!(seed.hash(b"pontoon"), Seed::new(1, 3).hash(b"pontoon"));
        // SipHash-1-3 with the reference key 00..0f, over 00..0e.
        let seed = Seed::new(0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908);
        let input: Vec<u8> = (0..15).collect();
        assert_eq!(seed.hash(&input), 0xd320_d86d_2a51_9956);
    }
}
