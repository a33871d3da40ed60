//! Tests of the order in which each policy evicts keys.

mod workloads;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::*;
use crate::Effects;
use crate::mutation::Mutation;
use crate::types::Seed;

const NOW: u64 = 1_000_000_000_000;

fn put(keyspace: &mut Keyspace, db: u32, key: &str, expire_at: u64, access: u32) {
    let mut effects = Effects {
        access,
        ..Effects::default()
    };
    let set = Mutation::StrSet {
        db,
        key: key.as_bytes(),
        value: b"v",
        expire_at,
    };
    keyspace
        .mutate(&set, &mut effects)
        .expect("the mutation applies");
}

/// Evicts up to `count` keys, and returns their names in eviction order.
fn evict(keyspace: &mut Keyspace, policy: Policy, count: usize) -> Vec<String> {
    let settings = Settings {
        policy,
        ..Settings::default()
    };
    let mut rng = SmallRng::seed_from_u64(7);
    let mut evicted = Vec::new();

    while evicted.len() < count
        && let Some((db, key)) = keyspace.victim(&settings, NOW, &mut rng)
    {
        let del = Mutation::Del { db, key: &key };
        keyspace
            .mutate(&del, &mut Effects::default())
            .expect("the key exists");
        evicted.push(String::from_utf8(key).expect("text"));
    }
    evicted
}

/// The sample covers all five keys, so the eviction order is exact.
#[test]
fn each_policy_has_its_order() {
    // Name, database, idle seconds, LFU counter, and TTL in seconds.
    let keys = [
        ("a", 0, 10, 9, 0),
        ("b", 1, 50, 7, 100),
        ("c", 0, 30, 1, 200),
        ("d", 1, 20, 3, 0),
        ("e", 0, 40, 5, 300),
    ];

    for (name, policy) in Policy::NAMES {
        let settings = Settings {
            policy,
            ..Settings::default()
        };
        let mut keyspace = Keyspace::new(2, Seed::new(1, 2));
        for (key, db, idle, used, ttl) in keys {
            let access = if policy.is_lfu() {
                initial_access(NOW, &settings) & !0xff | used
            } else {
                lru_clock(NOW - 1000 * idle)
            };
            let expire_at = if ttl == 0 { 0 } else { NOW + 1000 * ttl };
            put(&mut keyspace, db, key, expire_at, access);
        }

        let mut evicted = evict(&mut keyspace, policy, usize::MAX);
        if name.ends_with("random") {
            evicted.sort();
        }

        let order = match policy {
            Policy::NoEviction => "",
            Policy::AllKeysLru | Policy::AllKeysLrm => "becda",
            Policy::AllKeysLfu => "cdeba",
            Policy::AllKeysRandom => "abcde",
            Policy::VolatileLru | Policy::VolatileLrm => "bec",
            Policy::VolatileLfu => "ceb",
            Policy::VolatileRandom => "bce",
            Policy::VolatileTtl => "bce",
        };
        assert_eq!(evicted.concat(), order, "{name}");
    }
}

/// Each eviction samples five of a thousand keys. The eviction pool keeps good candidates from
/// earlier samples; without it, about twenty of the 500 most recently used keys would be evicted.
#[test]
fn sampled_lru_evicts_idle_keys() {
    let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
    for idle in 0..1000 {
        let access = lru_clock(NOW - 1000 * idle);
        put(&mut keyspace, 0, &idle.to_string(), 0, access);
    }

    let evicted = evict(&mut keyspace, Policy::AllKeysLru, 300);
    let is_recent = |key: &&String| key.parse::<u64>().expect("a number") < 500;
    let wrong = evicted.iter().filter(is_recent).count();
    assert!(wrong <= 5, "{wrong} of {evicted:?}");
}

#[test]
fn a_key_used_after_entering_the_pool_is_spared() {
    let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
    for (key, idle) in [("a", 30), ("b", 20), ("c", 10)] {
        put(&mut keyspace, 0, key, 0, lru_clock(NOW - 1000 * idle));
    }

    assert_eq!(evict(&mut keyspace, Policy::AllKeysLru, 1), ["a"]);
    keyspace.update_access(0, b"b", |access| *access = lru_clock(NOW));
    assert_eq!(evict(&mut keyspace, Policy::AllKeysLru, 2), ["c", "b"]);
}

/// A key that expires much later than the rest must not be chosen more often because of that gap.
#[test]
fn a_distant_expiry_time_does_not_bias_sampling() {
    let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
    for i in 0..4000 {
        put(&mut keyspace, 0, &format!("stays:{i}"), 0, 0);
    }
    for i in 0..40 {
        let access = lru_clock(NOW - 60_000);
        put(
            &mut keyspace,
            0,
            &format!("goes:{i}"),
            NOW + 1000 + i,
            access,
        );
    }
    let far = NOW + 1_000_000_000_000;
    put(&mut keyspace, 0, "used", far, lru_clock(NOW));

    let evicted = evict(&mut keyspace, Policy::VolatileLru, 30);
    assert!(
        evicted.iter().all(|key| key.starts_with("goes:")),
        "{evicted:?}"
    );
}
