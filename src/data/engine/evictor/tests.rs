//! Eviction and expiry on a machine so slow that every slice is over as soon as it starts.

use std::sync::Arc;
use std::time::Duration;

use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::mutation::version;

use super::*;
use crate::{Engine, slices};

const KEYS: u32 = 500;

fn set(state: &mut EngineState, number: u32, len: usize, expire_at: u64) {
    let mutation = Mutation::StrSet {
        db: 0,
        key: &number.to_be_bytes(),
        value: &vec![1; len],
        expire_at,
    };
    state.ctx(0).mutate(mutation).unwrap();
}

fn full_cache(value_len: usize, expire_at: u64) -> Arc<Engine> {
    let (engine, _) = crate::tests::leader(1);
    let mut state = engine.lock();
    state.ks.set_cluster_version(version::COMPACT_LAYOUT);
    slices::limit_time(&mut state, Duration::ZERO);
    (0..KEYS).for_each(|number| set(&mut state, number, value_len, expire_at));

    state.settings.eviction.policy = Policy::AllKeysRandom;
    state.settings.maxmemory = state.memory();
    assert!(state.make_room());
    drop(state);
    engine
}

#[test]
fn a_lower_limit_is_reached_in_slices() {
    let engine = full_cache(100, 0);
    let mut state = engine.lock();
    state.settings.maxmemory -= 20_000;

    assert!(state.make_room());
    assert_eq!(state.stats.evicted, 1);
    assert!(state.evict_more());
    assert_eq!(state.stats.evicted, 2);

    while state.evict_more() {}
    assert!(state.memory() <= state.settings.maxmemory);
}

#[test]
fn writes_are_neither_refused_nor_faster_than_eviction() {
    for (old_len, new_len) in [(100, 5000), (20_000, 3 << 20)] {
        let engine = full_cache(old_len, 0);
        let mut state = engine.lock();
        let max = state.settings.maxmemory;

        for number in KEYS..KEYS + 4 {
            set(&mut state, number, new_len, 0);
            assert!(state.make_room());
            assert!(state.memory() <= max + max / TOLERATED_SHARE);
        }
    }
}

#[test]
fn an_excess_does_not_grow_while_it_is_evicted() {
    let engine = full_cache(100, 0);
    let mut state = engine.lock();
    state.settings.maxmemory -= 40_000;

    for number in KEYS..KEYS + 4 {
        let before = state.memory();
        set(&mut state, number, 2000, 0);
        assert!(state.make_room());
        assert!(state.memory() <= before);
    }
}

#[test]
fn each_slice_expires_a_key() {
    let engine = full_cache(1, 1);
    let mut state = engine.lock();
    for left in (0..KEYS as usize).rev() {
        assert!(state.expire_due());
        assert_eq!(state.ks.len(), left);
    }
    assert!(!state.expire_due());
}

#[test]
fn a_new_estimator_is_filled_in_slices() {
    let engine = full_cache(1, 0);
    let mut state = engine.lock();
    maintain(&mut state);
    assert!(evict::is_filling_estimator(&state.ks));

    (1..KEYS).for_each(|_| maintain(&mut state));
    assert!(!evict::is_filling_estimator(&state.ks));
}
