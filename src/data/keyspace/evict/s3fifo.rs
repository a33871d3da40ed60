//! Approximates the S3-FIFO eviction policy by sampling. The only state per stored key is its
//! 32-bit access word.
//!
//! S3-FIFO evicts new keys quickly unless they are reused, keeps the others longer the more they
//! are used, and remembers evicted keys as *ghosts*. This implementation has no queues. It ranks
//! each key by its idle time, divided by a lifetime that grows with the number of times that the
//! key was reused. How steeply the lifetime grows is adapted to which evicted keys are created
//! again.
//!
//! A logical clock counts time in accesses, so the order does not depend on the request rate. A
//! burst of accesses to a key within one tick of that clock counts once.
//!
//! Invariant: an access word consists of the `TAG` bit, 23 bits for the tick of the last access,
//! and 8 bits for the reuse count. The other policies use only 24 bits, so their words are
//! recognized after a change of policy.

const TAG: u32 = 1 << 31;
const CLOCK_MASK: u32 = (1 << 23) - 1;
const COUNT_MAX: u32 = 15;
/// The speed of the logical clock: in a cache of N keys, it ticks this many times per N accesses.
const TICKS_PER_PASS: u32 = 16;
/// Maximum number of ticks by which a key's last access may be ahead of the logical clock and still
/// count as recent. A new primary can set the clock back.
const CLOCK_SKEW_MAX: u32 = 1 << 16;

/// The initial and the maximum value of `S3Fifo::exponent`, which sets how strongly reuse protects
/// a key from eviction. A key with `n` reuses may be idle `2 * (n + 1)^exponent` times as long as a
/// key that was never reused.
const EXPONENT_START: f32 = 1.75;
const EXPONENT_MAX: f32 = 2.5;
/// How fast the exponent adapts. When a recently evicted key is created again, the exponent changes
/// by at most this value divided by the length of `S3Fifo::watched`.
const LEARNING_RATE: f32 = 2.0;
/// Maximum number of recently evicted keys that are tracked to see whether they are created again.
const WATCHED_MAX: usize = 512;

const GHOSTS_PER_KEY: usize = 3;
/// Bytes of data required for each ghost (the record of a removed key). A ghost takes two bytes, so
/// the ghost table is sized at no more than 2% of the data.
const DATA_BYTES_PER_GHOST: u64 = 100;
const GHOSTS_MAX: usize = 32 << 20;
/// Number of evictions between two calls of [`S3Fifo::tune`].
const TUNING_INTERVAL: u32 = 64;

/// The state that a standby needs, besides the access words, to take over from the primary.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tuning {
    pub clock: u32,
    pub exponent: f32,
    pub ghosts: u32,
}

pub(crate) struct S3Fifo {
    clock: u32,
    tick_len: usize,
    accesses_in_tick: usize,
    exponent: f32,
    /// For each reuse count, the factor by which a key's idle time is multiplied to rank it. This
    /// is the reciprocal of the key's relative lifetime.
    aging: [f32; COUNT_MAX as usize + 1],
    /// The history of removed keys, indexed by hash. Each item (a *ghost*) holds a key's
    /// fingerprint and reuse count. On a collision, the newer ghost overwrites the older.
    ghosts: Vec<u16>,
    /// The fingerprints and reuse counts of a sample of recently evicted keys, used to adapt
    /// `exponent`. Keys are hashed to `watch_span` slots, of which only the first `WATCHED_MAX` are
    /// stored.
    watched: Vec<u16>,
    watch_span: usize,
    /// The fraction of recently evicted keys that had been reused at least once, as a moving
    /// average.
    reused_share: f32,
    evictions: u32,
}

impl Default for S3Fifo {
    fn default() -> Self {
        S3Fifo {
            clock: 0,
            tick_len: 1,
            accesses_in_tick: 0,
            exponent: EXPONENT_START,
            aging: aging_rates(EXPONENT_START),
            ghosts: Vec::new(),
            watched: Vec::new(),
            watch_span: 0,
            reused_share: 0.0,
            evictions: 0,
        }
    }
}

/// Returns the number of times that a key was reused, from its access word. Returns 0 if another
/// policy wrote the word.
#[inline]
pub(super) fn count(word: u32) -> u32 {
    if word & TAG == 0 { 0 } else { word & COUNT_MAX }
}

impl S3Fifo {
    /// Returns the access word of a key that is accessed now and has been reused `count` times.
    #[inline]
    pub(super) fn word(&self, count: u32) -> u32 {
        TAG | self.clock << 8 | count.min(COUNT_MAX)
    }

    #[inline]
    pub(super) fn word_after_use(&self, word: u32) -> u32 {
        let is_reuse = word >> 8 != self.word(0) >> 8;
        self.word(count(word) + u32::from(is_reuse))
    }

    /// Ranks a key by its access word. The key with the highest value is evicted first.
    #[inline]
    pub(crate) fn idleness(&self, word: u32) -> u32 {
        if word & TAG == 0 {
            // The key has not been used since S3-FIFO was selected, so it still has an LRU or LFU
            // word. Evict such keys first, starting with the lowest word, which is the oldest.
            return !word;
        }
        let skewed_age = (self.clock + CLOCK_SKEW_MAX).wrapping_sub(word >> 8) & CLOCK_MASK;
        let age = skewed_age.saturating_sub(CLOCK_SKEW_MAX) as f32 + 0.5;

        // The bit patterns of positive floats sort in the same order as their values.
        (age * self.aging[count(word) as usize]).to_bits()
    }

    /// Counts an access toward the logical clock. Returns true if the caller should now call
    /// [`S3Fifo::set_keys`].
    #[inline]
    pub(super) fn advance(&mut self) -> bool {
        self.accesses_in_tick += 1;
        if self.accesses_in_tick < self.tick_len {
            return false;
        }
        self.accesses_in_tick = 0;
        self.clock = (self.clock + 1) & CLOCK_MASK;
        self.clock.is_multiple_of(TICKS_PER_PASS)
    }

    /// Sets the number of accesses per clock tick, in proportion to the number of keys.
    pub(crate) fn set_keys(&mut self, keys: usize) {
        self.tick_len = keys / TICKS_PER_PASS as usize;
    }

    /// Counts an eviction. Returns true if the caller should now call [`S3Fifo::tune`].
    pub(crate) fn count_eviction(&mut self) -> bool {
        self.evictions = self.evictions.wrapping_add(1);
        self.evictions % TUNING_INTERVAL == 1
    }

    /// Updates the aging rates, and sizes the tables of removed keys for a full cache that has
    /// `keys` evictable keys and `bytes` of data.
    pub(super) fn tune(&mut self, keys: usize, bytes: u64) {
        self.aging = aging_rates(self.exponent);

        // Resizing discards the history of removed keys, so resize only if the size is far off.
        let affordable = (bytes / DATA_BYTES_PER_GHOST) as usize;
        let wanted = (keys * GHOSTS_PER_KEY).min(affordable).min(GHOSTS_MAX);
        let resize = !(wanted * 2 / 3..=wanted * 3 / 2).contains(&self.ghosts.len());
        if resize {
            self.ghosts = vec![0; wanted];
        }
        if resize || self.watched.is_empty() {
            self.watch_span = keys / 4;
            self.watched = vec![0; self.watch_span.min(WATCHED_MAX)];
        }
    }

    /// Frees the tables of removed keys. The next eviction allocates them again.
    pub(super) fn forget(&mut self) {
        self.ghosts = Vec::new();
        self.watched = Vec::new();
        self.evictions = 0;
    }

    #[inline]
    pub(super) fn ghost_bytes(&self) -> u64 {
        size_of_val(self.ghosts.as_slice()) as u64
    }

    /// Remembers a removed key's reuse count (as a *ghost*), in case the key is created again. This
    /// includes deleted and expired keys, because their removal does not make them less popular.
    pub(super) fn removed(&mut self, id: u64, word: u32, evicted: bool) {
        let ghost = fingerprint(id) | count(word) as u16;
        let index = slot(id, self.ghosts.len());
        if let Some(place) = self.ghosts.get_mut(index) {
            *place = ghost;
        }

        if evicted && let Some(place) = self.watched.get_mut(slot(id, self.watch_span)) {
            *place = ghost;
            let reused = f32::from(count(word) > 0);
            self.reused_share += (reused - self.reused_share) / self.watched.len() as f32;
        }
    }

    /// Returns the access word for a newly created key. A key that was removed recently continues
    /// with its previous reuse count, plus one.
    pub(super) fn admit(&mut self, id: u64) -> u32 {
        // Adapt the exponent. If evicted keys that had been reused are created again more often
        // than other evicted keys, they were evicted too early and need a longer lifetime.
        if let Some(count) = take_ghost(&mut self.watched, self.watch_span, id) {
            let surprise = f32::from(count > 0) - self.reused_share;
            let step = LEARNING_RATE * surprise / self.watched.len() as f32;
            self.exponent = (self.exponent + step).clamp(0.0, EXPONENT_MAX);
        }

        let span = self.ghosts.len();
        let count = take_ghost(&mut self.ghosts, span, id);
        self.word(count.map_or(0, |count| count + 1))
    }

    pub(super) fn tuning(&self) -> Tuning {
        Tuning {
            clock: self.clock,
            exponent: self.exponent,
            ghosts: self.ghosts.len() as u32,
        }
    }

    pub(super) fn adopt(&mut self, tuning: Tuning) {
        self.clock = tuning.clock & CLOCK_MASK;
        if (0.0..=EXPONENT_MAX).contains(&tuning.exponent) {
            self.exponent = tuning.exponent;
            self.aging = aging_rates(tuning.exponent);
        }

        let ghosts = (tuning.ghosts as usize).min(GHOSTS_MAX);
        if ghosts != self.ghosts.len() {
            self.ghosts = vec![0; ghosts];
        }
    }
}

fn aging_rates(exponent: f32) -> [f32; COUNT_MAX as usize + 1] {
    std::array::from_fn(|count| match count {
        0 => 1.0,
        _ => 0.5 * (count as f32 + 1.0).powf(-exponent),
    })
}

/// Maps a key's ID to a table index below `span`. Like [`fingerprint`], it ignores the top bits of
/// the ID, which are not random among the keys that the estimator samples.
fn slot(id: u64, span: usize) -> usize {
    (u64::from(id as u32).wrapping_mul(span as u64) >> 32) as usize
}

/// Returns a 12-bit fingerprint of a key's ID, shifted to leave four bits for the reuse count. It
/// is never 0, which marks an empty slot.
fn fingerprint(id: u64) -> u16 {
    ((id >> 32) as u16 & 0xfff).max(1) << 4
}

/// Looks up a key in a table of removed keys. If it is found, clears its slot and returns its reuse
/// count.
fn take_ghost(table: &mut [u16], span: usize, id: u64) -> Option<u32> {
    let ghost = table.get_mut(slot(id, span))?;
    let matches = *ghost & !(COUNT_MAX as u16) == fingerprint(id);
    matches.then(|| u32::from(std::mem::take(ghost)) & COUNT_MAX)
}
