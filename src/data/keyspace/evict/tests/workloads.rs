//! Tests S3-FIFO, the eviction hints for standbys and the hit-ratio estimator, by running seeded
//! workloads on real keyspaces.

use pontoon_common::limits::MEMORY_BASE;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::evict::estimator::SAMPLE_KEYS_MAX;
use crate::evict::hints::{self, Cursor};
use crate::evict::*;
use crate::mutation::Mutation;
use crate::types::Seed;
use crate::{Effects, Keyspace};

const MIB: u64 = 1 << 20;
const RANKED_POLICIES: [&str; 3] = ["allkeys-lru", "allkeys-lfu", "allkeys-s3fifo"];

/// Simulates a primary with a cache-aside application, which writes a key after each miss.
struct Cache {
    keyspace: Keyspace,
    standby: Option<(Keyspace, Cursor)>,
    settings: Settings,
    maxmemory: u64,
    ttl_ms: u64,
    now_ms: u64,
    rng: SmallRng,
}

impl Cache {
    fn new(policy: &str, maxmemory: u64) -> Cache {
        let mut cache = Cache {
            keyspace: Keyspace::new(2, Seed::new(1, 2)),
            standby: None,
            settings: Settings::default(),
            maxmemory,
            ttl_ms: 0,
            now_ms: 1_000_000_000_000,
            rng: SmallRng::seed_from_u64(7),
        };
        cache.select(policy);
        cache
    }

    fn select(&mut self, policy: &str) {
        select(&mut self.keyspace, &mut self.settings, policy);
        maintain(&mut self.keyspace, &self.settings, self.maxmemory, true);
        while is_filling_estimator(&self.keyspace) {
            fill_estimator(&mut self.keyspace, || false);
        }
    }

    fn apply(&mut self, mutation: Mutation<'_>) {
        let standby = self.standby.iter_mut().map(|(keyspace, _)| keyspace);
        for keyspace in standby.chain([&mut self.keyspace]) {
            let mut effects = Effects {
                access: initial_access(self.now_ms, &self.settings),
                ..Effects::default()
            };
            set_time(keyspace, self.now_ms);
            keyspace.mutate(&mutation, &mut effects).unwrap();
        }
    }

    fn word(&self, number: u32) -> Option<u32> {
        Some(self.keyspace.key(1, &number.to_le_bytes())?.access())
    }

    /// Advances the clock by a millisecond and requests a key. Returns whether it was a hit.
    fn request(&mut self, number: u32) -> bool {
        self.now_ms += 1;
        let now = self.now_ms;
        for (db, key) in self.keyspace.due(now, usize::MAX) {
            self.apply(Mutation::Del { db, key: &key });
        }
        if now.is_multiple_of(50) {
            self.send_hints();
        }

        let key = &number.to_le_bytes();
        let found = self.word(number);
        let position = self.keyspace.position(1, self.keyspace.seed.hash(key), key);
        record_read(&mut self.keyspace, (1, key), position, now);
        if let Some(word) = found {
            let id = (1, self.keyspace.seed.hash(key));
            let word = record_use(
                &mut self.keyspace,
                id,
                word,
                now,
                &self.settings,
                &mut self.rng,
            );
            self.keyspace.update_access(1, key, |access| *access = word);
            return true;
        }

        while MEMORY_BASE + self.keyspace.bytes() + ghost_bytes(&self.keyspace) > self.maxmemory {
            let (db, key) = self
                .keyspace
                .victim(&self.settings, now, &mut self.rng)
                .unwrap();
            self.apply(Mutation::Del { db, key: &key });
        }
        self.apply(Mutation::StrSet {
            db: 1,
            key,
            value: &[0; 900][..[20, 60, 100, 200, 900][number as usize % 5]],
            expire_at: if self.ttl_ms == 0 {
                0
            } else {
                now + self.ttl_ms
            },
        });
        false
    }

    fn delete(&mut self, number: u32) {
        let key = &number.to_le_bytes();
        match self.word(number) {
            Some(_) => self.apply(Mutation::Del { db: 1, key }),
            None => record_absent_delete(&mut self.keyspace, 1, key),
        }
    }

    fn hit_ratio(&mut self, keys: impl IntoIterator<Item = u32>) -> f64 {
        let hits: Vec<bool> = keys.into_iter().map(|key| self.request(key)).collect();
        hits.iter().filter(|hit| **hit).count() as f64 / hits.len() as f64
    }

    /// Creates a standby as it would be after a restart: it has all keys, but no record of how
    /// recently or how often they were used.
    fn start_standby(&mut self) {
        let mut keyspace = Keyspace::new(2, self.keyspace.seed);
        for key in self.keyspace.keys(1) {
            let set = Mutation::StrSet {
                db: 1,
                key: key.name(),
                value: &vec![0; key.string().unwrap().len()],
                expire_at: key.expire_at(),
            };
            keyspace.mutate(&set, &mut Effects::default()).unwrap();
        }
        inherit(&mut keyspace, &self.keyspace);
        self.standby = Some((keyspace, Cursor::default()));
    }

    fn send_hints(&mut self) -> usize {
        let Some((standby, cursor)) = &mut self.standby else {
            return 0;
        };
        let batch = hints::collect(&mut self.keyspace, cursor);
        hints::apply(standby, &batch);
        batch.hints.len()
    }

    fn fail_over(&mut self) {
        self.keyspace = self.standby.take().unwrap().0;
        maintain(&mut self.keyspace, &self.settings, self.maxmemory, true);
        while is_filling_estimator(&self.keyspace) {
            fill_estimator(&mut self.keyspace, || false);
        }
    }
}

/// Requests for 50,000 keys, whose popularity follows Zipf's law with an exponent of 0.875.
fn skewed(seed: u64, requests: usize) -> impl Iterator<Item = u32> {
    let mut rng = SmallRng::seed_from_u64(seed);
    (0..requests).map(move |_| (rng.random_range(0.25..1.0_f64).powi(8) * 50_000.0) as u32)
}

#[test]
fn s3fifo_misses_less_than_lru_and_lfu_in_the_same_memory() {
    let [lru, lfu, s3fifo] =
        RANKED_POLICIES.map(|policy| 1.0 - Cache::new(policy, MIB).hit_ratio(skewed(1, 80_000)));
    assert!(s3fifo < 0.92 * lru && s3fifo < lfu, "{lru} {lfu} {s3fifo}");
}

#[test]
fn hot_keys_survive_a_scan_after_a_switch_from_any_policy() {
    for policy in RANKED_POLICIES {
        let mut cache = Cache::new(policy, MIB);
        cache.hit_ratio(0..3000);
        cache.select("ALLKEYS-S3FIFO");
        assert_eq!(
            policy_name(&cache.keyspace, &cache.settings),
            "allkeys-s3fifo"
        );

        cache.hit_ratio((0..500).cycle().take(2000));
        cache.hit_ratio(10_000..20_000);
        assert!(cache.hit_ratio(0..500) > 0.99, "{policy}");
    }
}

#[test]
fn volatile_s3fifo_keeps_keys_without_a_ttl() {
    let mut cache = Cache::new("volatile-s3fifo", MIB);
    cache.hit_ratio(0..500);
    cache.ttl_ms = 1_000_000;
    cache.hit_ratio(500..8000);
    assert_eq!(cache.hit_ratio(0..500), 1.0);
}

#[test]
fn ghosts_keep_the_count_and_take_memory_only_in_a_full_cache() {
    let mut cache = Cache::new("allkeys-s3fifo", MIB);
    cache.hit_ratio(0..1000);
    assert_eq!(ghost_bytes(&cache.keyspace), 0);

    cache.hit_ratio(skewed(1, 10_000));
    assert!((1..cache.keyspace.bytes() * 3 / 100).contains(&ghost_bytes(&cache.keyspace)));
    cache.delete(1);
    cache.request(1);
    assert_eq!(cache.word(1).map(s3fifo::count), Some(15));

    cache.apply(Mutation::FlushDb { db: 1 });
    assert_eq!(ghost_bytes(&cache.keyspace), 0);
}

#[test]
fn s3fifo_keeps_its_order_when_the_clock_wraps_or_is_set_back() {
    let mut s3fifo = S3Fifo::default();
    let mut word_at = |clock| {
        s3fifo.adopt(hints::Tuning {
            clock,
            ..s3fifo.tuning()
        });
        s3fifo.word(0)
    };
    let words = [u32::MAX - 3, 2, 9].map(&mut word_at);
    word_at(5);

    let [old, recent, ahead] = words.map(|word| s3fifo.idleness(word));
    assert!(old > recent && recent > ahead);
}

#[test]
fn a_failover_to_a_restarted_standby_keeps_the_hit_ratio() {
    for policy in RANKED_POLICIES {
        let [steady, promoted] = [false, true].map(|fail_over| {
            let mut cache = Cache::new(policy, MIB);
            cache.hit_ratio(skewed(1, 15_000));
            cache.start_standby();
            cache.hit_ratio(skewed(2, 520));
            if fail_over {
                cache.fail_over();
            }
            cache.hit_ratio(100_000..100_500);
            cache.hit_ratio(skewed(3, 3000))
        });
        assert!(steady - promoted < 0.015, "{policy}: {steady} {promoted}");
    }
}

#[test]
fn a_standby_that_missed_hints_catches_up_and_then_receives_none() {
    let mut cache = Cache::new("allkeys-s3fifo", 64 * MIB);
    cache.hit_ratio(0..20_000);
    cache.start_standby();
    cache.send_hints();

    let disconnected = cache.standby.take();
    cache.hit_ratio(0..20_000);
    cache.standby = disconnected;
    let batches: Vec<usize> = (0..30).map(|_| cache.send_hints()).collect();
    assert!(batches.iter().all(|len| *len < 6500), "{batches:?}");
    assert_eq!(batches.last(), Some(&0));

    let words = |cache: &Cache| (0..20_000).map(|key| cache.word(key)).collect::<Vec<_>>();
    let expected = words(&cache);
    cache.fail_over();
    assert!(words(&cache) == expected);
}

#[test]
fn the_estimate_matches_real_caches_of_half_and_twice_the_size() {
    // Each case is a policy, maxmemory, the TTL in milliseconds, and the number of requests between
    // two deletions.
    for (policy, maxmemory, ttl_ms, per_deletion) in [
        ("allkeys-s3fifo", 3 * MIB, 0, 1000),
        ("allkeys-lru", 3 * MIB / 2, 0, 5),
        ("allkeys-lfu", 2 * MIB, 0, 1000),
        ("allkeys-random", 2 * MIB, 0, 1000),
        ("volatile-s3fifo", 3 * MIB / 2, 8000, 20),
        ("volatile-ttl", 3 * MIB / 2, 10_000, 1000),
        ("allkeys-lru", 6 * MIB, 0, 1000),
    ] {
        let [half, current, double] = [maxmemory / 2, maxmemory, maxmemory * 2].map(|maxmemory| {
            let mut cache = Cache::new(policy, maxmemory);
            cache.ttl_ms = ttl_ms;
            let mut requests = skewed(1, 48_000);
            for deleted in skewed(2, 48_000 / per_deletion) {
                cache.hit_ratio(requests.by_ref().take(per_deletion));
                cache.delete(deleted);
            }

            let caches = &cache.keyspace.usage.estimator.as_ref().unwrap().caches;
            assert!(caches.iter().all(|cache| cache.len() <= SAMPLE_KEYS_MAX));
            estimate(&cache.keyspace)
        });

        assert_eq!(current.lookups, 48_000);
        for (estimated, real) in [(current.hits_half, half), (current.hits_double, double)] {
            let error = estimated.abs_diff(real.hits_current) as f64 / 48_000.0;
            assert!(error < 0.02, "{policy}: {current:?} {real:?}");
        }
    }
}

#[test]
fn the_estimate_starts_from_the_existing_keys_and_needs_eviction() {
    let mut cache = Cache::new("noeviction", 64 * MIB);
    cache.hit_ratio(0..20_000);
    assert_eq!(estimate(&cache.keyspace), Estimate::default());

    cache.select("allkeys-lru");
    assert_eq!(estimate(&cache.keyspace).recent, None);
    cache.hit_ratio(0..20_000);
    assert_eq!(estimate(&cache.keyspace).recent, Some([1.0, 1.0]));

    cache.apply(Mutation::FlushDb { db: 1 });
    reset_estimate(&mut cache.keyspace);
    cache.hit_ratio(0..20_000);
    assert_eq!(estimate(&cache.keyspace).recent, Some([0.0, 0.0]));
}
