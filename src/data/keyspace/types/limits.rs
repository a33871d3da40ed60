//! The settings that a data structure needs when it is modified.

use super::Seed;

/// The thresholds between encodings, named as in CONFIG (see "ADVANCED CONFIG" in redis.conf), and
/// the seed for hash tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The service's hash seed. A collection copies it when it converts to a hash table.
    pub seed: Seed,
    /// The maximum number of fields in a listpack hash.
    pub hash_max_listpack_entries: usize,
    /// The maximum bytes of a field or value in a listpack hash.
    pub hash_max_listpack_value: usize,
    /// The maximum number of members in an intset.
    pub set_max_intset_entries: usize,
    /// The maximum number of members in a listpack set.
    pub set_max_listpack_entries: usize,
    /// The maximum bytes of a member in a listpack set.
    pub set_max_listpack_value: usize,
    /// The maximum number of members in a listpack sorted set.
    pub zset_max_listpack_entries: usize,
    /// The maximum bytes of a member in a listpack sorted set.
    pub zset_max_listpack_value: usize,
    /// The size limit of a listpack list. A positive value is a number of elements, and -1 to -5
    /// mean 4, 8, 16, 32 or 64 KiB.
    pub list_max_listpack_size: i64,
    /// The maximum number of entries added to one chunk of a stream. 0 leaves only the built-in
    /// limit.
    pub stream_node_max_entries: usize,
    /// The maximum bytes of fields in one chunk of a stream. 0 leaves only the built-in limit.
    pub stream_node_max_bytes: usize,
}

impl Limits {
    /// Returns the default limits, with the given hash seed.
    pub(crate) const fn new(seed: Seed) -> Self {
        Self {
            seed,
            hash_max_listpack_entries: 128,
            hash_max_listpack_value: 64,
            set_max_intset_entries: 512,
            set_max_listpack_entries: 128,
            set_max_listpack_value: 64,
            zset_max_listpack_entries: 128,
            zset_max_listpack_value: 64,
            list_max_listpack_size: -2,
            stream_node_max_entries: 100,
            stream_node_max_bytes: 4096,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::new(Seed::default())
    }
}
