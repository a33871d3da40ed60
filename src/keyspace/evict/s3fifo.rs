//! Approximates S3-FIFO by sampling, with nothing but the access word of each key.
//!
//! S3-FIFO evicts new keys quickly unless they are reused, keeps the others longer the more they are
//! used, and remembers evicted keys in a ghost queue. Here a key's rank replaces its place in a
//! queue: its idle time, divided by a lifetime that grows with its count of reuses. How steeply the
//! lifetime grows depends on which evicted keys turn out to be needed again.
//!
//! Time is counted in accesses, so the order does not depend on the request rate. A burst of
//! accesses within one tick counts once.
//!
//! Invariant: a word is `TAG`, 23 bits of ticks and 8 bits for the count. The other policies use
//! only 24 bits, so their words are recognized after a change of policy.

const TAG: u32 = 1 << 31;
const CLOCK_MASK: u32 = (1 << 23) - 1;
const COUNT_MAX: u32 = 15;
/// The clock ticks this often during as many accesses as there are keys.
const TICKS_PER_PASS: u32 = 16;
/// A word may be this many ticks ahead of the clock, which a new primary can set back.
const CLOCK_SKEW_MAX: u32 = 1 << 16;

/// A key with `n` reuses may be idle `2 (n + 1)^exponent` times as long as one with none.
const EXPONENT_START: f32 = 1.75;
const EXPONENT_MAX: f32 = 2.5;
/// The most that the exponent changes if every watched victim returns.
const LEARNING_RATE: f32 = 2.0;
/// Recent victims that are watched for their return.
const WATCHED_MAX: usize = 512;

const GHOSTS_PER_KEY: usize = 3;
/// A ghost takes two bytes, so the table is sized at no more than 2% of the data.
const DATA_BYTES_PER_GHOST: u64 = 100;
const GHOSTS_MAX: usize = 32 << 20;
/// Evictions between two updates of the table sizes and the aging rates.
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
    /// The reciprocal of the lifetime, by count.
    aging: [f32; COUNT_MAX as usize + 1],
    /// A fingerprint and the count of removed keys, by hash. A newer ghost overwrites an older one.
    ghosts: Vec<u16>,
    /// The first slots of a notional table of `watch_span` ghosts, which holds only recent victims.
    watched: Vec<u16>,
    watch_span: usize,
    /// The share of recent victims that had been reused.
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

/// The count of reuses in an access word.
#[inline]
pub(super) fn count(word: u32) -> u32 {
    if word & TAG == 0 { 0 } else { word & COUNT_MAX }
}

impl S3Fifo {
    /// The word of a key that is accessed now.
    #[inline]
    pub(super) fn word(&self, count: u32) -> u32 {
        TAG | self.clock << 8 | count.min(COUNT_MAX)
    }

    #[inline]
    pub(super) fn touched(&self, word: u32) -> u32 {
        let is_reuse = word >> 8 != self.word(0) >> 8;
        self.word(count(word) + u32::from(is_reuse))
    }

    /// The key with the highest value is evicted first.
    #[inline]
    pub(crate) fn idleness(&self, word: u32) -> u32 {
        if word & TAG == 0 {
            // Unused since the policy was selected. Under LRU and LFU, a lower word is older.
            return !word;
        }
        let skewed_age = (self.clock + CLOCK_SKEW_MAX).wrapping_sub(word >> 8) & CLOCK_MASK;
        let age = skewed_age.saturating_sub(CLOCK_SKEW_MAX) as f32 + 0.5;

        // Positive floats are ordered like their bits.
        (age * self.aging[count(word) as usize]).to_bits()
    }

    /// Counts an access. Returns whether [`S3Fifo::set_keys`] is due.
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

    /// Scales the clock to the number of keys.
    pub(crate) fn set_keys(&mut self, keys: usize) {
        self.tick_len = keys / TICKS_PER_PASS as usize;
    }

    /// Counts an eviction. Returns whether [`S3Fifo::tune`] is due.
    pub(crate) fn count_eviction(&mut self) -> bool {
        self.evictions = self.evictions.wrapping_add(1);
        self.evictions % TUNING_INTERVAL == 1
    }

    /// Sizes the tables for a full cache with `keys` evictable keys.
    pub(super) fn tune(&mut self, keys: usize, bytes: u64) {
        self.aging = aging_rates(self.exponent);

        // Resizing forgets the ghosts, so small changes are ignored.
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

    /// Frees the tables until the cache is full again.
    pub(super) fn forget(&mut self) {
        self.ghosts = Vec::new();
        self.watched = Vec::new();
        self.evictions = 0;
    }

    #[inline]
    pub(super) fn ghost_bytes(&self) -> u64 {
        size_of_val(self.ghosts.as_slice()) as u64
    }

    /// Records a ghost for a removed key. Deleted and expired keys get one too, because they are as
    /// popular as before.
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

    /// The word of a key that was just created.
    pub(super) fn admit(&mut self, id: u64) -> u32 {
        // If reused victims return more often than the others, they were evicted too early.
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

/// Like the fingerprint, this avoids the top bits of an ID, by which the estimator samples.
fn slot(id: u64, span: usize) -> usize {
    (u64::from(id as u32).wrapping_mul(span as u64) >> 32) as usize
}

/// The upper 12 bits of a ghost. They are never 0, which marks an empty slot.
fn fingerprint(id: u64) -> u16 {
    ((id >> 32) as u16 & 0xfff).max(1) << 4
}

/// Removes a key's ghost, and returns its count.
fn take_ghost(table: &mut [u16], span: usize, id: u64) -> Option<u32> {
    let ghost = table.get_mut(slot(id, span))?;
    let matches = *ghost & !(COUNT_MAX as u16) == fingerprint(id);
    matches.then(|| u32::from(std::mem::take(ghost)) & COUNT_MAX)
}
