//! The limits of this crate, each with what happens when it is reached.

/// The cap on `maxmemory-samples`. Sampling more keys per eviction would delay clients without
/// improving the choice.
pub const EVICT_SAMPLES_MAX: usize = 64;
/// Candidates that are kept for the next eviction, as many as in Redis.
pub const EVICT_REMEMBERED_MAX: usize = 16;
/// Buckets of a hash that a bounded count of its due fields reads: about 30,000 fields.
pub const DUE_COUNT_BUCKETS_MAX: usize = 512;
