//! Pairs two engines, and passes the log of one to the other.

use std::sync::Arc;

use bytes::Bytes;

use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::region::Position;
use pontoon_keyspace::system::Table;

use super::mirror::{self, Assembler};
use super::*;
use crate::Engine;
use crate::tests::leader;

const LINK: u64 = 77;

/// A single node and its log, whose first entry has the index 1.
struct Service {
    engine: Arc<Engine>,
    log: Vec<Bytes>,
}

impl Service {
    fn new() -> Service {
        let (engine, open) = leader(1);
        let log = vec![open];
        Service { engine, log }
    }

    fn set(&self, key: &[u8], value: &[u8]) -> bool {
        let set = Mutation::StrSet {
            db: 0,
            key,
            value,
            expire_at: 0,
        };
        self.engine.lock().ctx(0).mutate(set).is_ok()
    }

    fn has(&self, key: &[u8]) -> bool {
        self.engine.lock().ks.key(0, key).is_some()
    }

    fn commit(&mut self) {
        let mut state = self.engine.lock();
        for payload in state.take_proposal().map_or(Vec::new(), |p| p.payloads) {
            let index = self.log.len() as u64 + 1;
            state.apply(index, 1, &payload).unwrap();
            self.log.push(payload);
        }
    }

    /// Applies the entries of `log` after `position`, one at a time.
    fn follow_from(&mut self, position: Position, log: &[Bytes]) -> Result<(), mirror::Error> {
        let skipped = position.index as usize;
        let mut assembler = Assembler::after(position);
        for (index, payload) in (1..).zip(log).skip(skipped) {
            let batches = Vec::from_iter(assembler.push((1, index), Some(payload))?);
            mirror::apply(&mut self.engine.lock(), &batches, assembler.position(), 0)?;
        }
        self.commit();
        Ok(())
    }

    fn follow(&mut self, log: &[Bytes]) -> Result<(), mirror::Error> {
        let following = Following::of(&self.engine.lock().ks.system).cloned();
        self.follow_from(following.unwrap().position, log)
    }

    /// Holds the rest of `log`, as a shard does. Returns the times of its batches.
    fn hold(&mut self, log: &[Bytes]) -> Vec<u64> {
        let mut state = self.engine.lock();
        let position = Following::of(&state.ks.system).unwrap().position.clone();
        let skipped = position.index as usize;
        let mut assembler = Assembler::after(position);

        let entries = (1..).zip(log).skip(skipped);
        let pushed = entries.map(|(index, payload)| assembler.push((1, index), Some(payload)));
        let batches: Vec<_> = pushed.filter_map(Result::unwrap).collect();
        held::hold(&mut state, &batches, assembler.position(), 0);
        batches.iter().map(|batch| batch.content.time_ms).collect()
    }

    fn release(&mut self, due_ms: u64) {
        let mut state = self.engine.lock();
        let batches = held::due(&state, due_ms, usize::MAX);
        held::release(&mut state, &batches, due_ms).unwrap();
    }

    fn digest(&self) -> u128 {
        self.engine.lock().ks.digest()
    }
}

/// Returns a source, and a standby that has followed it from its first entry.
fn pair() -> (Service, Service) {
    let mut source = Service::new();
    {
        let mut state = source.engine.lock();
        let entry = version::entry(version::REGIONS);
        let raise = Mutation::SystemPut {
            table: Table::ClusterVersion as u8,
            name: version::NAME,
            value: entry.as_bytes(),
        };
        state.ctx(0).mutate(raise).unwrap();
        roles::attach(&mut state, LINK, "a", version::REGIONS, None).unwrap();
    }
    source.commit();

    let mut standby = Service::new();
    let following = Following::at_stage(Stage::Follows);
    roles::store_following(&mut standby.engine.lock(), Some(&following));
    standby.follow(&source.log).unwrap();
    (source, standby)
}

#[test]
fn a_batch_of_several_entries_takes_effect_only_with_its_last() {
    let (mut source, mut standby) = pair();
    source.engine.lock().set_piece_len(100);
    assert!(source.set(b"first", b"1") && source.set(b"second", &[7; 500]));
    source.commit();

    let (_, all_but_last) = source.log.split_last().unwrap();
    standby.follow(all_but_last).unwrap();
    assert!(!standby.has(b"first"));

    standby.follow(&source.log).unwrap();
    assert!(standby.has(b"first") && standby.has(b"second"));
    assert_eq!(standby.digest(), source.digest());
    assert!(!standby.set(b"own", b"1"));
}

#[test]
fn a_batch_that_leads_to_other_data_changes_nothing() {
    let (_, mut standby) = pair();
    let before = standby.digest();
    let (mut other, _) = pair();
    let stray = Mutation::StrSet {
        db: 1,
        key: b"stray",
        value: b"",
        expire_at: 0,
    };
    let mut effects = pontoon_keyspace::Effects::default();
    other.engine.lock().ks.mutate(&stray, &mut effects).unwrap();
    other.set(b"key", b"1");
    other.commit();

    let refused = standby.follow(&other.log);
    assert!(matches!(refused, Err(mirror::Error::Diverged(3))));
    assert_eq!(standby.digest(), before);
}

#[test]
fn a_promotion_keeps_only_the_held_batches_that_were_released() {
    let (mut source, mut standby) = pair();
    for key in [b"early", b"later"] {
        source.engine.lock().now_ms += 100;
        assert!(source.set(key, b"1"));
        source.commit();
    }

    let before = standby.digest();
    let times = standby.hold(&source.log);
    standby.release(times[0] - 1);
    assert_eq!(standby.digest(), before);
    let progress = held::progress(&standby.engine.lock());
    assert_eq!(progress.received_ms, times[1] - 1);

    standby.release(times[0]);
    roles::promote_by_force(&mut standby.engine.lock(), "b");
    assert!(standby.has(b"early") && !standby.has(b"later"));
    assert!(!held::exist(&standby.engine.lock()));
}

#[test]
fn a_handover_swaps_the_roles_without_a_copy() {
    let (mut old, mut new) = pair();
    let token = roles::request_handover(&mut new.engine.lock()).unwrap();
    assert!(old.set(b"last", b"1"));
    assert!(roles::hand_over(&mut old.engine.lock(), token, 1));
    assert!(!old.set(b"late", b"1"));
    old.commit();
    assert!(!roles::holds_handover(&new.engine.lock()));

    new.follow(&old.log).unwrap();
    assert!(roles::holds_handover(&new.engine.lock()));
    roles::complete_handover(&mut new.engine.lock(), "b");
    assert!(new.has(b"last") && new.set(b"next", b"1"));
    new.commit();

    let pairing = Pairing::of(&new.engine.lock().ks.system).cloned().unwrap();
    old.follow_from(pairing.start.unwrap(), &new.log).unwrap();
    assert_eq!(old.digest(), new.digest());
    assert_eq!(role(&old.engine.lock()), Role::Standby(Stage::Follows));
}

#[test]
fn a_handover_to_a_copy_of_the_standby_does_not_promote_it() {
    let (mut source, mut standby) = pair();
    let token = roles::request_handover(&mut standby.engine.lock()).unwrap();
    roles::hand_over(&mut source.engine.lock(), token ^ 1, 1);
    source.commit();

    standby.follow(&source.log).unwrap();
    assert!(!roles::holds_handover(&standby.engine.lock()));
}

#[test]
fn a_later_generation_stops_writes_until_a_forced_promotion_outranks_it() {
    let (source, _) = pair();
    observe_generation(&mut source.engine.lock(), LINK + 1, 9);
    observe_generation(&mut source.engine.lock(), LINK, 1);
    assert!(source.set(b"key", b"1"));

    observe_generation(&mut source.engine.lock(), LINK, 2);
    observe_generation(&mut source.engine.lock(), LINK, 0);
    assert!(!source.set(b"key", b"2"));

    roles::promote_by_force(&mut source.engine.lock(), "a");
    assert!(source.set(b"key", b"3"));
    assert_eq!(status(&source.engine.lock()).generation, 3);
}
