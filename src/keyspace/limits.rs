//! The limits of this crate, each with what happens when it is reached.

/// Keys looked at for one eviction, whatever maxmemory-samples says: more would hold up clients and choose no better.
pub const EVICT_SAMPLES_MAX: usize = 64;
/// Keys that were nearly evicted and are looked at again for the next eviction, as many as in Redis.
pub const EVICT_REMEMBERED_MAX: usize = 16;
