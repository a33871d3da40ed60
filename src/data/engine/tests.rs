//! Tests of the engine without Raft, which commit, drop or supersede proposals manually.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use pontoon_common::clock::{Manual, Source};
use pontoon_common::limits::TURN_LEN_MAX;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::mutation::codec::PIECE_LEN_MAX;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::types::Seed;

use super::*;
use crate::budget::transactions::run_command;
use crate::command::Settings;

fn engine() -> Arc<Engine> {
    let engine = Engine::new(
        pontoon_keyspace::Keyspace::new(2, Seed::new(1, 2)),
        Settings::default(),
    );
    engine.lock().reset(
        pontoon_keyspace::Keyspace::new(2, Seed::new(1, 2)),
        Default::default(),
        (0, 0),
    );
    engine
}

fn apply(engine: &Engine, index: u64, payload: &Bytes) -> Applied {
    engine.lock().apply(index, 1, payload).expect("applies")
}

/// Returns a leading engine and the entry that opened its epoch, applied at index 1.
pub(crate) fn leader(term: u64) -> (Arc<Engine>, Bytes) {
    let engine = engine();
    let open = engine.lock().open_epoch(term);
    assert!(
        !engine.leading(),
        "nothing is executed before the open entry was applied"
    );
    apply(&engine, 1, &open);
    assert!(engine.leading());
    (engine, open)
}

fn set(engine: &Engine, key: &[u8], value: &[u8]) -> u64 {
    let mut state = engine.lock();
    let mut ctx = state.ctx(0);
    ctx.mutate(Mutation::StrSet {
        db: 0,
        key,
        value,
        expire_at: 0,
    })
    .expect("the engine leads");
    ctx.wait
}

fn get(engine: &Engine, key: &[u8]) -> Option<Vec<u8>> {
    let state = engine.lock();
    state
        .ks
        .entry_ref(0, key)?
        .value()
        .as_str()
        .map(|s| s.as_bytes().to_vec())
}

fn propose(engine: &Engine) -> Proposal {
    engine.lock().take_proposal().expect("something to propose")
}

#[test]
fn a_reply_waits_for_its_batch() {
    let (engine, _) = leader(1);
    let batch = set(&engine, b"k", b"v");
    let era = engine.era();
    assert_eq!(engine.outcome(era, batch), Outcome::Pending);

    let proposal = propose(&engine);
    assert_eq!(
        engine.outcome(era, batch),
        Outcome::Pending,
        "proposed is not committed"
    );

    apply(&engine, 2, &proposal.payloads[0]);
    assert_eq!(engine.outcome(era, batch), Outcome::Committed);
}

#[test]
fn uncommitted_batches_are_rolled_back() {
    let (engine, _) = leader(1);
    set(&engine, b"k", b"old");
    let first = propose(&engine);
    apply(&engine, 2, &first.payloads[0]);
    let digest = engine.lock().ks.digest();

    let era = engine.era();
    let lost = set(&engine, b"k", b"new");
    let _ = propose(&engine);
    set(&engine, b"other", b"x");

    engine.lock().end_epoch();
    assert_eq!(get(&engine, b"k").as_deref(), Some(&b"old"[..]));
    assert_eq!(get(&engine, b"other"), None);
    assert_eq!(engine.lock().ks.digest(), digest);
    assert_eq!(
        engine.outcome(era, lost),
        Outcome::Unknown,
        "the batch may still commit"
    );
    assert_eq!(
        engine.outcome(era, 1),
        Outcome::Committed,
        "an earlier commit is remembered"
    );
}

#[test]
fn a_pause_of_clients_ends_with_the_term() {
    let (engine, _) = leader(1);
    let paused = || {
        let state = engine.lock();
        (state.settings.paused_until, state.settings.pause_all)
    };

    engine.lock().settings.paused_until = 7;
    engine.lock().end_epoch();
    assert_eq!(paused(), (0, false));
    engine.lock().open_epoch(1);
    engine.lock().open_epoch(1);
    assert_eq!(paused(), (7, false), "it is the same primary");
    engine.lock().open_epoch(2);
    assert_eq!(paused(), (0, false));
}

#[test]
fn a_rolled_back_batch_is_reapplied_if_it_commits() {
    let (engine, _) = leader(1);
    set(&engine, b"k", b"v");
    let proposal = propose(&engine);
    engine.lock().end_epoch();
    assert_eq!(get(&engine, b"k"), None);
    apply(&engine, 2, &proposal.payloads[0]);
    assert_eq!(get(&engine, b"k").as_deref(), Some(&b"v"[..]));
}

#[test]
fn entries_of_an_older_epoch_do_not_cancel_an_opening() {
    let (old, open) = leader(1);
    set(&old, b"k", b"v");
    let batch = propose(&old);
    // A restarted node is elected and proposes its epoch before it has replayed its log.
    let engine = engine();
    let own = engine.lock().open_epoch(2);
    apply(&engine, 1, &open);
    apply(&engine, 2, &batch.payloads[0]);
    apply(&engine, 3, &own);
    assert!(engine.leading());
    assert_eq!(get(&engine, b"k").as_deref(), Some(&b"v"[..]));
}

#[test]
fn commits_during_an_opening_do_not_reset_time_to_the_wall_clock() {
    let at = |boot_ms, wall_ms| {
        let keyspace = || pontoon_keyspace::Keyspace::new(1, Seed::new(1, 2));
        let time = Clock::new(Manual::new(boot_ms, wall_ms));
        let engine = Engine::with_clock(keyspace(), Settings::default(), time);
        engine.lock().reset(keyspace(), Default::default(), (0, 0));
        engine
    };
    let before = at(1_000, 1_000_000).lock().open_epoch(1);

    // This node's wall clock is an hour ahead. The time that it got from its peers is slightly
    // behind the log's.
    let engine = at(50_000, 4_600_000);
    *engine.course.lock() = ClockAnchor::at(980_000_000, 50_000_000);
    let own = engine.lock().open_epoch(2);
    apply(&engine, 1, &before);
    apply(&engine, 2, &own);

    assert!(engine.leading());
    assert_eq!(engine.lock().tick(), 1_000_000);
    assert!(
        engine.course.lock().is_recent(50_000_000),
        "a leader knows the cluster time"
    );
}

#[test]
fn an_open_entry_from_another_leader_ends_the_epoch() {
    let (engine, _) = leader(1);
    set(&engine, b"k", b"v");
    let late = propose(&engine);
    let foreign = self::engine().lock().open_epoch(2);
    apply(&engine, 2, &foreign);
    assert!(!engine.leading());
    assert_eq!(get(&engine, b"k"), None);
    apply(&engine, 3, &late.payloads[0]);
    assert_eq!(
        get(&engine, b"k"),
        None,
        "a batch of an ended epoch is skipped"
    );
}

#[test]
fn a_batch_that_lost_a_part_is_skipped_as_a_whole() {
    let (engine, open) = leader(1);
    let large = vec![1u8; PIECE_LEN_MAX - 100];
    for key in [b"a", b"b", b"c"] {
        set(&engine, key, &large);
    }
    let proposal = propose(&engine);
    assert_eq!(proposal.payloads.len(), 3);

    let follower = self::engine();
    apply(&follower, 1, &open);
    for (i, part) in proposal.payloads.iter().enumerate().skip(1) {
        for node in [&engine, &follower] {
            apply(node, 2 + i as u64, part);
        }
    }
    assert!(!engine.leading(), "the leader must end its epoch");
    for node in [&engine, &follower] {
        assert_eq!(node.lock().ks.len(), 0);
    }

    // With all parts present, the batch takes effect at the last one.
    for (i, part) in proposal.payloads.iter().enumerate() {
        let last = i + 1 == proposal.payloads.len();
        assert_eq!(apply(&follower, 10 + i as u64, part).complete, last);
        assert_eq!(follower.lock().ks.len(), if last { 3 } else { 0 });
    }
}

#[test]
fn a_value_larger_than_an_entry_goes_through_the_log_in_parts() {
    let (engine, open) = leader(1);
    let follower = self::engine();
    apply(&follower, 1, &open);

    let mut index = 2;
    for (piece_len, parts) in [(PIECE_LEN_MAX, 5), (1 << 20, 42)] {
        engine.lock().set_piece_len(piece_len);
        let large: Vec<u8> = (0..20u32 << 20).map(|i| (i % 251) as u8).collect();
        for (key, value) in [(&b"before"[..], &b"1"[..]), (b"a", &large), (b"b", &large)] {
            set(&engine, key, value);
        }
        set(&engine, b"b", b"small again");
        let proposal = propose(&engine);
        assert!(proposal.payloads.len() >= parts);

        for part in &proposal.payloads {
            assert!(part.len() <= piece_len + 1024, "{} bytes", part.len());
            apply(&engine, index, part);
            apply(&follower, index, part);
            index += 1;
        }
        assert_eq!(get(&follower, b"a").as_deref(), Some(&large[..]));
        assert_eq!(get(&follower, b"b").as_deref(), Some(&b"small again"[..]));

        set(&engine, b"a", b"");
        let proposal = propose(&engine);
        apply(&engine, index, &proposal.payloads[0]);
        apply(&follower, index, &proposal.payloads[0]);
        index += 1;
    }
    assert!(engine.leading());
}

#[test]
fn a_follower_with_other_data_stops() {
    let (engine, open) = leader(1);
    let follower = self::engine();
    apply(&follower, 1, &open);

    let mut effects = Default::default();
    let stray = Mutation::StrSet {
        db: 0,
        key: b"stray",
        value: b"x",
        expire_at: 0,
    };
    follower
        .lock()
        .ks
        .mutate(&stray, &mut effects)
        .expect("fits");

    set(&engine, b"k", b"v");
    let batch = propose(&engine);
    let stopped = follower.lock().apply(2, 1, &batch.payloads[0]);
    assert!(matches!(stopped, Err(ApplyError::Digest { .. })));
}

/// A clock that advances by five milliseconds each time the boot time is read.
struct SteppingClock(AtomicU64);

impl Source for SteppingClock {
    fn boottime_us(&self) -> u64 {
        self.0.fetch_add(5000, Ordering::SeqCst)
    }

    fn wall_us(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

#[test]
fn slow_cycles_are_reported_to_the_latency_monitor() {
    let keyspace = || pontoon_keyspace::Keyspace::new(1, Seed::new(1, 2));
    let time = Clock::new(Arc::new(SteppingClock(AtomicU64::new(1 << 50))));
    let engine = Engine::with_clock(keyspace(), Settings::default(), time);
    engine.lock().reset(keyspace(), Default::default(), (0, 0));
    let open = engine.lock().open_epoch(1);
    apply(&engine, 1, &open);

    let seen: Arc<Mutex<Vec<&str>>> = Arc::default();
    let recorded = seen.clone();
    let mut state = engine.lock();
    state.set_latency_sink(Box::new(move |event, ms| {
        assert!(ms >= 5, "{ms}");
        recorded.lock().push(event);
    }));

    state.expire_due();
    assert!(seen.lock().is_empty(), "the monitor is off");

    state.settings.latency_monitor_ms = 5;
    state.expire_due();
    state.settings.latency_monitor_ms = 1_000_000;
    state.expire_due();
    state.settings.latency_monitor_ms = 5;
    state.settings.maxmemory = 1;
    state.make_room();
    assert_eq!(*seen.lock(), ["expire-cycle", "eviction-cycle"]);
}

#[test]
fn a_batch_emptied_by_rollback_is_still_proposed() {
    let (engine, _) = leader(1);
    let mark = engine.lock().savepoint();
    let batch = set(&engine, b"k", b"v");
    engine.lock().rollback(mark);
    assert_eq!(
        engine.lock().last_uncommitted_batch(),
        Some(batch),
        "replies wait for it"
    );
    let proposal = engine.lock().take_proposal().expect("it is proposed");
    apply(&engine, 2, &proposal.payloads[0]);
    assert_eq!(engine.lock().last_uncommitted_batch(), None);
}

/// Writes the cluster version to the system table.
fn set_cluster_version(engine: &Engine, entry: &[u8]) {
    let table = Table::ClusterVersion as u8;
    let name = version::NAME;
    let value = entry;
    let put = Mutation::SystemPut { table, name, value };
    engine.lock().ctx(0).mutate(put).expect("the engine leads");
}

#[test]
fn small_but_expensive_entries_are_detected() {
    let (engine, open) = leader(1);
    let follower = self::engine();
    assert!(follower.lock().is_expensive(1000, &open));
    apply(&follower, 1, &open);

    let mut index = 1;
    let mut is_much = |m: Mutation<'_>| {
        engine.lock().ctx(0).mutate(m).expect("the engine leads");
        let proposal = propose(&engine);
        let payload = &proposal.payloads[0];
        let is_much = follower.lock().is_expensive(1000, payload);
        assert!(
            !engine.lock().is_expensive(0, payload),
            "the leader has already executed it"
        );
        index += 1;
        apply(&engine, index, payload);
        apply(&follower, index, payload);
        is_much
    };

    let db = 0;
    let key = &b"k"[..];
    let range = |offset| Mutation::StrRange {
        db,
        key,
        offset,
        bytes: b"v",
    };
    assert!(!is_much(range(500)));

    let copy = |to| Mutation::Copy {
        db,
        key,
        to_db: 0,
        to,
    };
    assert!(!is_much(copy(b"small")));
    assert!(is_much(range(9000)));
    assert!(is_much(copy(b"large")));

    let key = &b"list"[..];
    for _ in 0..10 {
        assert!(!is_much(Mutation::ListPush {
            db,
            key,
            front: true,
            value: b"v",
        }));
    }
    for (count, much) in [(1, false), (8, true)] {
        let front = true;
        let pop = Mutation::ListPop {
            db,
            key,
            front,
            count,
        };
        assert_eq!(is_much(pop), much);
    }

    assert!(is_much(Mutation::FlushDb { db }));
    let (other, _) = leader(2);
    set(&other, b"k", b"v");
    let foreign = propose(&other);
    assert!(engine.lock().is_expensive(1000, &foreign.payloads[0]));
}

#[test]
fn a_mutation_newer_than_the_cluster_version_is_refused() {
    let (engine, _) = leader(1);
    // Even `StrSet` is too new for cluster version 0.
    set_cluster_version(&engine, b"0 0.0.1");
    let mut state = engine.lock();
    state.settings.known = vec![(1, 1), (2, 0), (3, 1)];

    let mark = state.savepoint();
    let key = &b"k"[..];
    let value = &b"v"[..];
    let set = Mutation::StrSet {
        db: 0,
        key,
        value,
        expire_at: 0,
    };

    let (result, is_refused) = run_command(&mut state, false, |state| state.ctx(0).mutate(set));
    let refused = result.expect_err("the version is too old");
    assert!(refused.is_vocabulary());
    assert!(is_refused && !run_command(&mut state, false, |_| ()).1);
    assert!(refused.as_str().contains("upgrade node 2,"), "{refused:?}");
    assert!(state.ks.is_empty() && state.bytes_since(&mark) == 0);
    drop(state);

    set_cluster_version(&engine, b"1 0.1.0");
    engine
        .lock()
        .ctx(0)
        .mutate(set)
        .expect("the version is supported");
}

#[test]
fn a_node_stops_at_a_version_that_it_does_not_know() {
    let (engine, open) = leader(1);
    let follower = self::engine();
    apply(&follower, 1, &open);
    set_cluster_version(&engine, b"9 2.0.0");
    let batch = propose(&engine);
    let stopped = follower.lock().apply(2, 1, &batch.payloads[0]);
    assert!(matches!(stopped, Err(ApplyError::Vocabulary(_))));
}

/// A standby needs access times to choose eviction victims after it is promoted.
#[test]
fn a_standby_notes_when_keys_were_written() {
    let keyspace = || pontoon_keyspace::Keyspace::new(1, Seed::new(1, 2));
    let time = Manual::new(1_000, 1_000_000_000);
    let clock = Clock::new(time.clone());
    let engine = Engine::with_clock(keyspace(), Settings::default(), clock);
    engine.lock().reset(keyspace(), Default::default(), (0, 0));
    let open = engine.lock().open_epoch(1);
    apply(&engine, 1, &open);

    let standby = self::engine();
    standby.lock().settings.eviction.policy = Policy::AllKeysLru;
    apply(&standby, 1, &open);

    for (index, key, value) in [(2, b"a", b"1"), (3, b"b", b"1"), (4, b"a", b"2")] {
        time.advance(60_000);
        set(&engine, key, value);
        let batch = propose(&engine);
        apply(&engine, index, &batch.payloads[0]);
        apply(&standby, index, &batch.payloads[0]);
    }

    let mut state = standby.lock();
    let EngineState {
        ks,
        settings,
        sequence,
        rng,
        ..
    } = &mut *state;
    let victim = ks.victim(&settings.eviction, sequence.time_ms, rng);
    assert_eq!(victim, Some((0, b"b".to_vec())));
}

#[test]
fn expiry_waits_while_the_pending_batch_is_full() {
    let (engine, _) = leader(1);
    let set = Mutation::StrSet {
        db: 0,
        key: b"k",
        value: b"v",
        expire_at: 1,
    };
    engine.lock().ctx(0).mutate(set).expect("the engine leads");
    engine.lock().publish(Event::Publish {
        channel: Bytes::new(),
        payload: vec![0; TURN_LEN_MAX].into(),
        sharded: false,
    });

    engine.lock().expire_due();
    assert!(get(&engine, b"k").is_some());

    let proposal = propose(&engine);
    apply(&engine, 2, &proposal.payloads[0]);
    engine.lock().expire_due();
    assert!(get(&engine, b"k").is_none());
}

#[test]
fn begin_loading_returns_the_old_data() {
    let (engine, _) = leader(1);
    set(&engine, b"lost", b"v");
    let proposal = propose(&engine);
    apply(&engine, 2, &proposal.payloads[0]);
    let old = engine.lock().begin_loading();
    assert_eq!((old.len(), engine.lock().ks.len()), (1, 0));
}

/// A read waits in `Engine::loaded` while a standby installs a snapshot.
#[tokio::test]
async fn readers_are_woken_when_loading_ends() {
    let engine = engine();
    drop(engine.lock().begin_loading());
    let reader = engine.clone();
    let reads = tokio::spawn(async move { reader.loaded().await });
    tokio::task::yield_now().await;
    assert!(!reads.is_finished());
    let ks = pontoon_keyspace::Keyspace::new(2, Seed::new(1, 2));
    engine.lock().reset(ks, Default::default(), (0, 0));
    let woken = tokio::time::timeout(Duration::from_secs(10), reads).await;
    woken.expect("it is woken").expect("the task finishes");
}

#[tokio::test]
async fn ending_a_past_epoch_does_not_end_the_current_one() {
    let (engine, _) = leader(1);
    let era = engine.era();
    engine.end_epoch().await;
    let open = engine.lock().open_epoch(2);
    engine.end_epoch_of(era).await;
    apply(&engine, 2, &open);
    engine.end_epoch_of(era).await;
    assert!(engine.leading());
    engine.end_epoch_of(engine.era()).await;
    assert!(!engine.leading());
}

/// A slow rollback must not stall Raft's tasks, which share the runtime.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_during_a_rollback() {
    let (engine, _) = leader(1);
    let (ran, other) = std::sync::mpsc::channel();
    let other = Mutex::new(other);
    // This callback runs inside `end_epoch`, and blocks the rollback until the other task has run.
    engine.lock().set_event_sink(Box::new(move |_| {
        let ran = other.lock().recv_timeout(Duration::from_secs(10));
        ran.expect("another task runs meanwhile");
    }));
    let ending = tokio::spawn(async move { engine.end_epoch().await });
    tokio::spawn(async move { ran.send(()) });
    ending.await.expect("the task finishes");
}

/// Returns a leader with a 10 ms round trip to its followers, so that several batches can be in
/// flight.
fn distant_leader() -> Arc<Engine> {
    let (engine, _) = leader(1);
    engine.lock().set_round_trip(Duration::from_millis(10));
    engine
}

#[test]
fn overlapping_batches_commit_in_order_and_the_rest_is_undone() {
    let engine = distant_leader();
    let proposals = [b"1", b"2", b"3"].map(|value| {
        set(&engine, b"k", value);
        propose(&engine)
    });
    let outcomes = || proposals.each_ref().map(|p| engine.outcome(p.era, p.batch));

    let digest = apply(&engine, 2, &proposals[0].payloads[0]).digest;
    assert_eq!(
        outcomes(),
        [Outcome::Committed, Outcome::Pending, Outcome::Pending]
    );

    engine.lock().end_epoch();
    assert_eq!(
        outcomes(),
        [Outcome::Committed, Outcome::Unknown, Outcome::Unknown]
    );
    assert_eq!(get(&engine, b"k").as_deref(), Some(&b"1"[..]));
    assert_eq!(engine.lock().ks.digest(), digest);
}

#[test]
fn messages_keep_their_order_across_overlapping_batches_without_a_lease() {
    let engine = distant_leader();
    let (send, delivered) = std::sync::mpsc::channel();
    engine.lock().set_event_sink(Box::new(move |events| {
        for event in events {
            if let Event::Publish { payload, .. } = event {
                send.send(payload).unwrap();
            }
        }
    }));

    let publish = |text: &'static str| {
        let mut state = engine.lock();
        state.publish(Event::Publish {
            channel: "news".into(),
            payload: text.into(),
            sharded: false,
        });
        state.schedule_events();
    };

    set(&engine, b"k", b"1");
    let first = propose(&engine);
    publish("between the batches");
    set(&engine, b"k", b"2");
    publish("in the second");
    let second = propose(&engine);

    apply(&engine, 2, &first.payloads[0]);
    assert_eq!(delivered.try_iter().count(), 0);
    apply(&engine, 3, &second.payloads[0]);
    let delivered: Vec<_> = delivered.try_iter().collect();
    assert_eq!(delivered, ["between the batches", "in the second"]);
}

#[test]
fn a_mass_expiry_adds_a_limited_number_of_deletions_to_each_batch() {
    use std::task::Context;

    use crate::limits::SWEEP_PER_BATCH_MAX;

    let (engine, _) = leader(1);
    for number in 0..3 * SWEEP_PER_BATCH_MAX {
        let expired = Mutation::StrSet {
            db: 0,
            key: &number.to_be_bytes(),
            value: b"v",
            expire_at: 1,
        };
        engine.lock().ctx(0).mutate(expired).unwrap();
    }
    apply(&engine, 2, &propose(&engine).payloads[0]);

    let mut sweep = std::pin::pin!(sweeper::sweep(&engine, || true));
    let mut pending_after_many_polls = || {
        for _ in 0..100 {
            let mut cx = Context::from_waker(Waker::noop());
            assert!(sweep.as_mut().poll(&mut cx).is_pending());
        }
        engine.lock().pending_changes()
    };
    assert_eq!(pending_after_many_polls(), SWEEP_PER_BATCH_MAX);

    // Each write by a client earns the next batch one more deletion.
    apply(&engine, 3, &propose(&engine).payloads[0]);
    (0..400).for_each(|_| _ = set(&engine, b"k", b"v"));
    assert_eq!(pending_after_many_polls(), SWEEP_PER_BATCH_MAX + 2 * 400);

    let holds = lock_times::by_cause(&engine.lock());
    let (_, expiry) = holds.iter().find(|(name, _)| *name == "expiry").unwrap();
    assert_eq!(expiry.count(), 22, "each slice has 200 keys");
}
