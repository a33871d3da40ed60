//! Tests of the protocol with one engine for each shard, whose batches are committed by hand.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Wake, Waker};

use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::locks::{KeySet, Mode};
use pontoon_keyspace::types::Seed;
use pontoon_keyspace::{Effects, Keyspace, Sequence};

use super::parts::Part;
use super::queue::{Admission, Claim, Purpose};
use super::*;
use crate::command::batch::Event;
use crate::command::settings::notify;
use crate::command::{Settings, handler_of, table};

const DECIDER: u16 = 1;

fn standby() -> EngineState {
    let keyspace = || Keyspace::new(1, Seed::new(1, 2));
    let clock = pontoon_common::clock::Clock::system();
    let mut state = EngineState::new(keyspace(), Settings::default(), clock);
    state.reset(keyspace(), Sequence::default(), (0, 0));
    state
}

fn apply(state: &mut EngineState, entry: &bytes::Bytes) {
    state.apply(state.applied.0 + 1, 1, entry).expect("applies");
}

/// Undoes what is uncommitted, and starts an epoch. Returns its first entry.
fn elect(state: &mut EngineState) -> bytes::Bytes {
    let open = state.open_epoch(1);
    apply(state, &open);
    open
}

fn primary() -> EngineState {
    let mut state = standby();
    elect(&mut state);
    state
}

fn commit(state: &mut EngineState) -> bytes::Bytes {
    state.force_proposal();
    let entry = state.take_proposal().expect("forced").payloads.remove(0);
    apply(state, &entry);
    entry
}

fn run(state: &mut EngineState, command: &str) -> Result<String, CommandError> {
    let args: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
    run_args(state, &args)
}

fn run_args(state: &mut EngineState, args: &[&[u8]]) -> Result<String, CommandError> {
    let handler = table::resolve(args)
        .ok()
        .and_then(handler_of)
        .expect("a data command");
    let mut out = ReplyBuffer::new(Proto::Resp2);
    handler(&mut state.ctx(0), args, &mut out)?;
    Ok(String::from_utf8_lossy(out.as_slice()).trim().into())
}

/// Adds a command on the key `k` to a part, and returns its reply.
fn step(state: &mut EngineState, part: &mut Part, command: &str) -> String {
    let mut keys = KeySet::default();
    keys.insert(b"k", Mode::Shared);

    let mut reply = String::new();
    let draft = part.run(state, keys, true, |state| {
        run(state, command).map(|text| reply = text)
    });
    part.accept(state, draft.expect("runs")).expect("accepted");
    reply
}

fn prepare(state: &mut EngineState, command: &str) -> Receipt {
    let mut part = Part::new(state, 1);
    step(state, &mut part, command);
    let receipt = Receipt {
        shard: 0,
        has_changes: part.has_changes(),
        ticket: part.ticket,
        stamp: Stamp::default(),
    };
    part.prepare(state, DECIDER).expect("prepared");
    receipt
}

fn decide(decider: &mut EngineState, prepared: Receipt) -> Result<u64, CommandError> {
    Part::new(decider, 1).commit(decider, &[prepared])
}

fn recover(state: &mut EngineState, decider: &mut EngineState) {
    let in_doubt: Vec<_> = parts::in_doubt(state).collect();
    for (_, ticket) in in_doubt {
        let answer = decisions::inquire(decider, 0, state.sequence.epoch, ticket);
        commit(decider);
        let decision = answer.expect("answered").then_some(last_step(decider));
        parts::resolve(state, ticket, decision).expect("resolved");
    }
}

fn admit(state: &mut EngineState, client: u64, mode: Mode, purpose: Purpose) -> Admission {
    let keys = &[(&b"k"[..], mode)];
    queue::admit(
        state,
        &Claim {
            client,
            keys,
            purpose,
        },
        || Waker::noop().clone(),
    )
}

#[test]
fn only_the_part_sees_its_changes_until_it_is_finished() {
    let state = &mut primary();
    state.settings.notify = notify::KEYSPACE | notify::LIST | notify::NEW;
    let dirty = Arc::default();
    state.watch(0, b"k", &dirty);

    let mut part = Part::new(state, 1);
    let ticket = part.ticket;
    assert_eq!(step(state, &mut part, "rpush k a"), ":1");
    assert_eq!(step(state, &mut part, "rpush k b"), ":2");
    assert_eq!(state.last_uncommitted_batch(), None);

    part.prepare(state, DECIDER).expect("prepared");
    assert!(state.ks.is_empty() && state.pending.events.is_empty() && !dirty.load(Relaxed));
    assert!(bytes(state) > 0);

    for _ in 0..2 {
        parts::finish(state, ticket, Stamp::default()).expect("finished");
    }
    assert_eq!(run(state, "llen k"), Ok(":2".into()));
    assert_eq!(state.pending.events.len(), 3);
    assert!(dirty.load(Relaxed));
    assert_eq!(statistics(state), Statistics::default());
}

#[test]
fn a_new_primary_follows_the_decider() {
    for is_decided in [true, false] {
        let state = &mut primary();
        let decider = &mut primary();
        let receipt = prepare(state, "rpush k a");
        commit(state);
        if is_decided {
            decide(decider, receipt).expect("commits");
            parts::finish(state, receipt.ticket, Stamp::default()).expect("finished");
        }

        elect(state);
        assert_eq!(
            admit(state, 2, Mode::Shared, Purpose::Use),
            Admission::Queued
        );
        recover(state, decider);
        assert_eq!(
            admit(state, 2, Mode::Shared, Purpose::Use),
            Admission::Granted
        );
        assert_eq!(
            run(state, "llen k"),
            Ok(format!(":{}", u8::from(is_decided)))
        );

        if !is_decided {
            elect(decider);
            assert_eq!(decide(decider, receipt), Err(LOST));
            assert!(decide(decider, prepare(state, "rpush k b")).is_ok());
        }
    }
}

#[test]
fn readers_share_an_intent_and_are_fenced_together() {
    let state = &mut primary();
    let decider = &mut primary();
    run(state, "sadd k a").expect("runs");
    prepare(state, "sadd k a");
    commit(state);

    let second = prepare(state, "sadd k a");
    assert!(!second.has_changes);
    assert_eq!(state.last_uncommitted_batch(), None);

    elect(state);
    assert_eq!(
        admit(state, 2, Mode::Shared, Purpose::Use),
        Admission::Granted
    );
    assert_eq!(run(state, "del k"), Err(LOCKED));

    recover(state, decider);
    assert_eq!(run(state, "del k"), Ok(":1".into()));
    assert_eq!(decide(decider, second), Err(LOST));
}

#[test]
fn a_locked_key_is_not_expired_evicted_or_flushed() {
    let state = &mut primary();
    run(state, "set k v ex 100").expect("runs");
    let receipt = prepare(state, "get k");

    state.settings.maxmemory = 1;
    state.settings.eviction.policy = Policy::AllKeysRandom;
    assert!(!state.make_room());
    assert_eq!(run(state, "flushall"), Err(LOCKED));

    state.now_ms += 200_000;
    state.expire_due();
    assert_eq!(state.ks.len(), 1);
    assert_eq!(
        admit(state, 2, Mode::Shared, Purpose::Use),
        Admission::Queued
    );

    parts::abort(state, receipt.ticket);
    state.expire_due();
    assert!(state.ks.is_empty());
}

#[test]
fn new_parts_wait_behind_a_writer_or_a_flush() {
    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Relaxed);
        }
    }

    let key = [(&b"k"[..], Mode::Exclusive)];
    for (keys, purpose) in [(&key[..], Purpose::Use), (&key[..0], Purpose::Flush)] {
        let state = &mut primary();
        let reader = prepare(state, "get k");
        let woken = Arc::new(Flag(AtomicBool::new(false)));
        let claim = Claim {
            client: 2,
            keys,
            purpose,
        };
        assert_eq!(
            queue::admit(state, &claim, || woken.clone().into()),
            Admission::Queued
        );
        assert_eq!(
            admit(state, 3, Mode::Shared, Purpose::Lock),
            Admission::Queued
        );

        parts::abort(state, reader.ticket);
        state.wake.drain(..).for_each(Waker::wake);
        assert!(woken.0.load(Relaxed));
        assert_eq!(
            admit(state, 3, Mode::Shared, Purpose::Lock),
            Admission::Queued
        );
        assert_eq!(
            queue::admit(state, &claim, || woken.clone().into()),
            Admission::Granted
        );

        queue::leave(state, 2);
        assert_eq!(
            admit(state, 3, Mode::Shared, Purpose::Lock),
            Admission::Granted
        );
    }
}

#[test]
fn nobody_waits_for_an_unavailable_decider() {
    let state = &mut primary();
    prepare(state, "set k v");
    queue::maintain(state, vec![DECIDER]);
    assert_eq!(
        admit(state, 2, Mode::Shared, Purpose::Use),
        Admission::Stalled(DECIDER)
    );
}

#[test]
fn a_standby_waits_only_for_the_intents_before_its_read() {
    let state = &mut standby();
    let other = &mut standby();
    apply(other, &elect(state));

    let first = prepare(state, "set k 1");
    apply(other, &commit(state));
    assert_eq!(
        admit(other, 2, Mode::Shared, Purpose::Use),
        Admission::Queued
    );

    parts::finish(state, first.ticket, Stamp::default()).expect("finished");
    prepare(state, "set k 2");
    apply(other, &commit(state));
    assert_eq!(
        admit(other, 2, Mode::Shared, Purpose::Use),
        Admission::Granted
    );
    assert_eq!(
        admit(other, 3, Mode::Shared, Purpose::Use),
        Admission::Queued
    );
}

#[test]
fn a_decision_is_not_logged_before_its_intent() {
    let decider = &mut primary();
    let mut receipt = prepare(&mut primary(), "set k v");
    receipt.stamp = Stamp {
        time_ms: decider.tick() + SKEW_MAX_MS,
        index: 7,
    };

    decide(decider, receipt).expect("commits");
    commit(decider);
    assert!(last_step(decider).time_ms >= receipt.stamp.time_ms);
    assert!(dependencies(&decider.ks.system).eq([(0, receipt.stamp)]));
}

#[test]
fn a_restore_shifts_the_expiry_times_of_intents() {
    let state = &mut primary();
    let receipt = prepare(state, "set k v pxat 9000000000000");
    state
        .ks
        .shift_expiry(5, (0, 1), &mut Effects::default())
        .expect("shifted");
    commit(state);

    elect(state);
    parts::finish(state, receipt.ticket, Stamp::default()).expect("finished");
    assert_eq!(
        state.ks.key(0, b"k").map(|key| key.expire_at()),
        Some(9_000_000_000_005)
    );
}

#[test]
fn redis_replicas_get_the_changes_of_a_part_without_commands() {
    let state = &mut primary();
    let replica = &mut primary();
    for (change, last_command, read) in [
        ("rpush k a b c d", "RPUSH", "lrange k 0 -1"),
        ("lpop k 2", "LPOP", "lrange k 0 -1"),
        ("pexpireat k 9000000000000", "PEXPIREAT", "pexpiretime k"),
        ("linsert k before d x", "RESTORE", "lrange k 0 -1"),
        ("rename k l", "RESTORE", "pexpiretime l"),
        ("sadd k a b", "SADD", "scard k"),
        ("spop k", "SREM", "smembers k"),
    ] {
        state.record.on = false;
        let receipt = prepare(state, change);
        state.record.on = true;
        parts::finish(state, receipt.ticket, Stamp::default()).expect("finished");

        let Some(Event::Propagate(unit)) = state.pending.events.pop() else {
            panic!("{change} is not propagated");
        };
        let mut requests = crate::command::testing::requests_of(&unit);
        requests.retain(|words| !matches!(&words[0][..], b"SELECT" | b"MULTI" | b"EXEC"));
        assert_eq!(requests[requests.len() - 1][0], last_command.as_bytes());
        for words in &requests {
            let args: Vec<&[u8]> = words.iter().map(|word| &word[..]).collect();
            run_args(replica, &args).expect("runs");
        }
        assert_eq!(run(replica, read), run(state, read), "{change}");
    }
    assert!(!parts::take_stream_gap(state));
}

#[test]
fn the_unused_intent_of_readers_does_not_block_a_recovered_change() {
    let state = &mut primary();
    let reader = prepare(state, "get k");
    parts::finish(state, reader.ticket, Stamp::default()).expect("finished");
    let writer = prepare(state, "rpush k a");
    commit(state);

    elect(state);
    assert_eq!(parts::in_doubt(state).count(), 2);
    parts::finish(state, writer.ticket, Stamp::default()).expect("finished");
    assert_eq!(run(state, "llen k"), Ok(":1".into()));
}
