//! The limits of this crate, each with what happens when it is reached.

/// The cap on `maxmemory-samples`. Sampling more keys per eviction would delay clients without
/// improving the choice.
pub(crate) const EVICT_SAMPLES_MAX: usize = 64;
/// Maximum number of sampled candidates that are kept for later evictions. It equals the size of
/// Redis's eviction pool.
pub(crate) const EVICT_REMEMBERED_MAX: usize = 16;
/// Maximum number of buckets (about 30,000 fields) that `Hash::count_due_bounded` reads to count a
/// hash's expired fields. At the limit, it returns the count so far.
pub(crate) const DUE_COUNT_BUCKETS_MAX: usize = 512;
