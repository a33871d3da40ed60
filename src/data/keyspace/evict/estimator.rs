//! Estimates the hits at half and at twice maxmemory, by simulating two miniature caches.
//!
//! Only the keys whose hash is below a threshold are simulated, and the capacity of the simulated
//! caches is scaled down by the same fraction. The estimate is the real number of hits plus a
//! correction, extrapolated from the lookups on which a simulated cache and the real cache
//! disagree. A very hot key is a hit in every cache, so it does not matter whether it is sampled.
//!
//! Invariants: a simulated cache holds at most `SAMPLE_KEYS_MAX` keys. No hit counter decreases,
//! and none grows faster than the number of lookups.

use pontoon_common::limits::MEMORY_BASE;

use super::Settings;
use super::miniature::{Miniature, Shape};
use super::usage::key_id;
use crate::types::hash_table::position;
use crate::{KeyRef, Keyspace};

/// Maximum number of keys in a simulated cache. When it is exceeded, the sampling rate is reduced
/// by a quarter.
pub(super) const SAMPLE_KEYS_MAX: usize = 7000;
/// Minimum expected number of sampled keys. With fewer, the estimator is rebuilt with a higher
/// sampling rate, unless it already samples every key.
const SAMPLE_KEYS_MIN: f64 = 256.0;
/// Number of lookups between two updates of the reported hit counters.
const STEP: u64 = 64;
/// Approximate number of sampled lookups that the moving averages of the hit ratios cover.
const RECENT_LOOKUPS: f64 = 10_000.0;
/// Minimum number of sampled lookups before the recent hit ratios are reported.
const RECENT_LOOKUPS_MIN: f64 = 500.0;
/// Bounds the correction to the hit count that is carried over to later updates
/// (`Counts::carried`). The bound equals the correction from this many sampled lookups.
const CARRIED_MAX: f64 = 64.0;
const TTL_SLOTS: usize = 1 << 15;

/// The primary's counts of lookups and hits, and its estimated hits at half and at twice maxmemory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Estimate {
    pub lookups: u64,
    pub hits_half: u64,
    pub hits_current: u64,
    pub hits_double: u64,
    /// The recent hit ratios at half and at twice maxmemory, once there are enough samples.
    pub recent: Option<[f64; 2]>,
}

impl Estimate {
    pub(super) fn new(totals: Totals, recent: Option<[f64; 2]>) -> Estimate {
        Estimate {
            lookups: totals.lookups,
            hits_half: totals.simulated_hits[0],
            hits_current: totals.hits,
            hits_double: totals.simulated_hits[1],
            recent,
        }
    }
}

/// The cumulative lookup and hit counters. They are kept when the [`Estimator`] is replaced.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    lookups: u64,
    hits: u64,
    simulated_hits: [u64; 2],
}

/// The configuration of the real cache.
#[derive(Clone, Copy)]
pub(super) struct Model {
    pub settings: Settings,
    pub s3fifo: bool,
    pub maxmemory: u64,
}

impl Model {
    /// Returns the number of bytes available for keys under `maxmemory`, after the fixed overhead.
    pub(super) fn capacity(maxmemory: u64) -> u64 {
        maxmemory.saturating_sub(MEMORY_BASE)
    }

    fn identity(&self) -> impl PartialEq + use<> {
        let settings = self.settings;
        let lfu = (settings.lfu_log_factor, settings.lfu_decay_minutes);
        let policy = (settings.policy, self.s3fifo, settings.samples);
        (policy, lfu, self.maxmemory)
    }
}

#[derive(Default)]
struct Counts {
    step_lookups: u64,
    step_hits: u64,
    /// For each simulated cache, the extrapolated difference between its hits and the real hits
    /// that has not yet been added to the totals.
    carried: [f64; 2],
    recent_lookups: f64,
    recent_hits: [f64; 2],
}

pub(super) struct Estimator {
    model: Model,
    /// A key is sampled if its hash-derived ID (`key_id`) is at most this value.
    threshold: u64,
    /// The simulated caches, at half and at twice maxmemory.
    pub caches: [Miniature; 2],
    /// The ID of the sampled key that was written last. Consecutive changes of a key usually belong
    /// to one command, so they count as one access.
    last_written: Option<u64>,
    /// The TTL that each sampled key was last written with, indexed by its ID modulo `TTL_SLOTS`.
    /// Keys that collide overwrite each other's TTL.
    written_ttls_ms: Vec<u32>,
    counts: Counts,
    /// The database and the scan cursor of the existing keys that are still to be copied.
    pub uncopied: Option<(u32, u64)>,
}

impl Estimator {
    /// Creates the estimator with empty caches; see [`Estimator::fill`].
    pub(super) fn new(keyspace: &Keyspace, model: Model) -> Estimator {
        let share = (SAMPLE_KEYS_MAX as f64 * 0.45 / keyspace.len().max(1) as f64).min(1.0);
        let threshold = (share * u64::MAX as f64) as u64;
        let caches = [model.maxmemory / 2, model.maxmemory.saturating_mul(2)].map(|maxmemory| {
            let capacity = Model::capacity(maxmemory) as f64 * share;
            Miniature::new(
                model.settings,
                keyspace.usage.s3fifo.as_ref(),
                capacity as u64,
            )
        });
        Estimator {
            model,
            threshold,
            caches,
            last_written: None,
            written_ttls_ms: vec![0; TTL_SLOTS],
            counts: Counts::default(),
            uncopied: Some((0, 0)),
        }
    }

    /// Copies the sampled keys into the simulated caches, as if maxmemory had just been changed. A
    /// scan runs in hash order, so it can stop at the sampling threshold.
    pub(super) fn fill(
        &mut self,
        keyspace: &Keyspace,
        now_ms: u64,
        mut may_continue: impl FnMut() -> bool,
    ) {
        while let Some((db, cursor)) = self.uncopied.take()
            && db < keyspace.databases()
        {
            let cursor = keyspace.scan_while(db, cursor, |key| {
                let hash = keyspace.seed.hash(key.name());
                let id = key_id(db, hash);
                if self.samples(id) {
                    let shape = self.shape(db, key, now_ms);
                    for cache in &mut self.caches {
                        cache.store(id, shape, key.access(), now_ms);
                    }
                    self.limit_sample();
                }
                position(hash) <= position(self.threshold) && may_continue()
            });

            if cursor != 0 && cursor <= position(self.threshold) {
                self.uncopied = Some((db, cursor));
                return;
            }
            self.uncopied = Some((db + 1, 0));
        }
    }

    /// Whether this estimator is still valid for the given configuration and number of keys.
    pub(crate) fn is_valid_for(&self, model: &Model, keys: usize) -> bool {
        let enough = self.threshold == u64::MAX || keys as f64 * self.share() >= SAMPLE_KEYS_MIN;
        enough && model.identity() == self.model.identity()
    }

    #[inline]
    pub(super) fn samples(&self, id: u64) -> bool {
        id <= self.threshold
    }

    fn share(&self) -> f64 {
        self.threshold as f64 / u64::MAX as f64
    }

    fn shape(&self, db: u32, key: KeyRef<'_>, now_ms: u64) -> Shape {
        Shape {
            db,
            bytes: key.bytes(),
            ttl_ms: match key.expire_at() {
                0 => 0,
                at => at.saturating_sub(now_ms).max(1),
            },
        }
    }

    /// Simulates a lookup of a sampled key in both caches. `found` is the real cache's result.
    pub(super) fn read(&mut self, id: u64, db: u32, found: Option<KeyRef<'_>>, now_ms: u64) {
        self.last_written = None;
        let weight = 1.0 / self.share();

        for index in 0..self.caches.len() {
            let hit = self.caches[index].read(id, found.is_some(), now_ms);
            self.counts.carried[index] += weight * (f64::from(hit) - f64::from(found.is_some()));

            // The real cache hit but the simulated one missed. Simulate the write with which the
            // application would have refilled the key, with its full TTL.
            if !hit && let Some(key) = found {
                let mut shape = self.shape(db, key, now_ms);
                if shape.ttl_ms != 0 {
                    let written = self.written_ttls_ms[id as usize % TTL_SLOTS];
                    shape.ttl_ms = shape.ttl_ms.max(written.into());
                }
                self.caches[index].write(id, shape, true, now_ms);
            }
        }
        self.limit_sample();
    }

    /// Simulates a write to a sampled key in both caches. `key` is its state in the real cache
    /// after the write.
    pub(super) fn write(&mut self, id: u64, db: u32, key: KeyRef<'_>, now_ms: u64) {
        let shape = self.shape(db, key, now_ms);
        if shape.ttl_ms != 0 {
            let ttl_ms = u32::try_from(shape.ttl_ms).unwrap_or(u32::MAX);
            self.written_ttls_ms[id as usize % TTL_SLOTS] = ttl_ms;
        }

        let is_access = self.last_written.replace(id) != Some(id);
        for cache in &mut self.caches {
            cache.write(id, shape, is_access, now_ms);
        }
        self.limit_sample();
    }

    pub(super) fn delete(&mut self, id: u64) {
        if self.samples(id) {
            for cache in &mut self.caches {
                cache.delete(id, false);
            }
        }
    }

    pub(super) fn flush(&mut self, db: u32) {
        for cache in &mut self.caches {
            cache.discard(|_, shape| shape.db == db);
        }
    }

    fn limit_sample(&mut self) {
        while self.caches.iter().any(|c| c.len() > SAMPLE_KEYS_MAX) {
            self.threshold = self.threshold / 4 * 3;
            for cache in &mut self.caches {
                cache.capacity = cache.capacity / 4 * 3;
                cache.discard(|id, _| id > self.threshold);
            }
        }
    }

    /// Counts a lookup in the real cache, whether or not the key is sampled.
    #[inline]
    pub(super) fn count(&mut self, hit: bool, totals: &mut Totals) {
        self.counts.step_lookups += 1;
        self.counts.step_hits += u64::from(hit);
        if self.counts.step_lookups == STEP {
            self.finish_step(totals);
        }
    }

    fn finish_step(&mut self, totals: &mut Totals) {
        let carried_max = CARRIED_MAX / self.share();
        let decay = 1.0 - STEP as f64 * self.share() / RECENT_LOOKUPS;
        let counts = &mut self.counts;

        for index in 0..self.caches.len() {
            // One sampled lookup can represent more than `STEP` real ones. Keep this step's hits
            // within `0..=STEP`, and carry the remainder over to later steps.
            let due = counts.step_hits as f64 + counts.carried[index];
            let hits = (due as u64).min(STEP);
            counts.carried[index] = (due - hits as f64).clamp(-carried_max, carried_max);

            totals.simulated_hits[index] += hits;
            counts.recent_hits[index] = counts.recent_hits[index] * decay + hits as f64;
        }

        counts.recent_lookups = counts.recent_lookups * decay + STEP as f64;
        totals.lookups += std::mem::take(&mut counts.step_lookups);
        totals.hits += std::mem::take(&mut counts.step_hits);
    }

    pub(super) fn recent(&self) -> Option<[f64; 2]> {
        let lookups = self.counts.recent_lookups;
        let enough = lookups * self.share() >= RECENT_LOOKUPS_MIN;
        enough.then(|| self.counts.recent_hits.map(|hits| hits / lookups))
    }

    pub(crate) fn reset_counts(&mut self) {
        self.counts = Counts::default();
    }
}
