//! Field expiry in an engine whose clock and commits the test controls.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Waker};

use bytes::Bytes;
use expect_test::expect;
use parking_lot::Mutex;

use pontoon_common::clock::{Clock, Manual};
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::types::Seed;
use pontoon_resp::{Proto, ReplyBuffer, parse_value};

use super::*;
use crate::command::batch::Event;
use crate::command::testing::render;
use crate::command::{Settings, handler_of, table};

const START_MS: u64 = 1_000_000;
const SLICE: usize = EXPIRE_FIELDS_PER_SLICE_MAX;

/// A primary and a standby.
struct Pair {
    primary: Arc<Engine>,
    standby: Arc<Engine>,
    clock: Arc<Manual>,
    /// The committed commands for Redis replicas.
    stream: Arc<Mutex<Vec<String>>>,
}

impl Pair {
    fn new() -> Pair {
        let keyspace = || {
            let mut ks = pontoon_keyspace::Keyspace::new(2, Seed::new(1, 2));
            ks.set_cluster_version(version::supported());
            ks
        };
        let engine = |clock| {
            let engine = Engine::with_clock(keyspace(), Settings::default(), Clock::new(clock));
            engine.lock().reset(keyspace(), Default::default(), (0, 0));
            engine
        };

        let clock = Manual::new(0, START_MS);
        let pair = Pair {
            primary: engine(clock.clone()),
            // The standby's clock never advances.
            standby: engine(Manual::new(0, START_MS)),
            clock,
            stream: Arc::default(),
        };

        let open = pair.primary.lock().open_epoch(1);
        pair.apply(&open);

        let stream = pair.stream.clone();
        let mut state = pair.primary.lock();
        state.record.on = true;
        state.set_event_sink(Box::new(move |events| {
            for event in events {
                if let Event::Propagate(unit) = event {
                    for words in crate::command::testing::requests_of(&unit) {
                        let line = String::from_utf8(words.join(&b' ')).unwrap();
                        stream.lock().push(line);
                    }
                }
            }
        }));
        drop(state);
        pair
    }

    fn apply(&self, payload: &Bytes) {
        for engine in [&self.primary, &self.standby] {
            let mut state = engine.lock();
            let index = state.applied.0 + 1;
            state.apply(index, 1, payload).expect("applies");
        }
    }

    fn commit(&self) {
        self.primary.lock().force_proposal();
        let proposal = self.primary.lock().take_proposal().expect("a batch");
        proposal.payloads.iter().for_each(|part| self.apply(part));
    }

    /// Writes `count` fields that expire in 10 ms.
    fn fill(&self, key: &str, count: usize) {
        let pairs: String = (0..count).map(|n| format!(" f{n} v")).collect();
        run(
            &self.primary,
            &format!("hsetex {key} px 10 fields {count}{pairs}"),
        );
    }
}

/// Runs a command; returns its reply and the batch that the reply waits for.
fn run(engine: &Engine, line: &str) -> (String, u64) {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let spec = table::resolve(&args).expect("a command");
    let mut state = engine.lock();
    state.tick();
    let mark = state.begin_record();

    let mut out = ReplyBuffer::new(Proto::Resp2);
    let mut ctx = state.ctx(0);
    handler_of(spec).expect("a data command")(&mut ctx, &args, &mut out).expect(line);
    let wait = ctx.wait;

    if let Some(mark) = mark {
        crate::propagate::record_command(&mut state, &mark, spec, &args, 0, out.as_slice());
    }
    state.propagate_recorded(true);
    let (reply, _) = parse_value(out.as_slice()).unwrap().expect("a reply");
    (render(&reply), wait)
}

#[test]
fn background_expiry_deletes_one_slice_per_commit() {
    let pair = Pair::new();
    run(&pair.primary, "hset large live 1");
    pair.fill("large", 2 * SLICE);
    (0..SLICE + 1).for_each(|n| pair.fill(&format!("small{n}"), 1));
    pair.commit();
    pair.clock.advance(10);

    let mut task = pin!(pair.primary.expire_fields(|| true));
    let mut cx = Context::from_waker(Waker::noop());
    for slices in 1..=3 {
        assert!(task.as_mut().poll(&mut cx).is_pending());
        assert!(task.as_mut().poll(&mut cx).is_pending());
        assert_eq!(
            pair.primary.lock().expired_fields(),
            (slices * SLICE) as u64
        );
        pair.commit();
    }

    assert!(task.as_mut().poll(&mut cx).is_ready());
    pair.commit();
    let standby = pair.standby.lock();
    assert_eq!((standby.ks.len(), standby.ks.expiring_hashes(0)), (1, 0));
}

#[test]
fn short_slices_do_not_reduce_the_deletions_per_commit() {
    let pair = Pair::new();
    (0..SLICE + 1).for_each(|n| pair.fill(&format!("small{n}"), 1));
    pair.commit();
    pair.clock.advance(10);
    crate::slices::limit_time(&mut pair.primary.lock(), std::time::Duration::ZERO);

    let mut task = pin!(pair.primary.expire_fields(|| true));
    let mut cx = Context::from_waker(Waker::noop());
    assert!(task.as_mut().poll(&mut cx).is_pending());
    assert_eq!(pair.primary.lock().expired_fields(), 1);

    for _ in 0..2 * SLICE {
        assert!(task.as_mut().poll(&mut cx).is_pending());
    }
    assert_eq!(pair.primary.lock().expired_fields(), SLICE as u64);
}

/// Deletes the expired fields, in as many slices as that takes, and returns their number.
fn expire_due_fields(state: &mut EngineState) -> usize {
    let mut total = 0;
    loop {
        state.slices.renew();
        let (deleted, has_more) = state.expire_slice_of_fields(EXPIRE_FIELDS_PER_SLICE_MAX);
        total += deleted;
        if !has_more {
            return total;
        }
    }
}

#[test]
fn background_expiry_can_be_suspended() {
    let suspensions: [fn(&mut Settings); 3] = [
        |settings| settings.active_expire = false,
        |settings| settings.paused_until = u64::MAX,
        |settings| settings.follows = true,
    ];
    for suspend in suspensions {
        let pair = Pair::new();
        pair.fill("h", 3);
        pair.clock.advance(10);
        let mut state = pair.primary.lock();
        suspend(&mut state.settings);
        assert_eq!(expire_due_fields(&mut state), 0);
        state.settings = Settings::default();
        assert_eq!(expire_due_fields(&mut state), 3);
    }
}

#[test]
fn a_field_that_a_reply_hid_does_not_return_after_a_failover() {
    let pair = Pair::new();
    run(&pair.primary, "hset h live 1");
    pair.fill("h", 100);
    pair.commit();
    pair.clock.advance(10);

    let batch = pair.primary.lock().batch();
    assert_eq!(run(&pair.primary, "hlen h"), ("1".into(), batch));
    assert_eq!(run(&pair.standby, "hlen h").0, "101");

    pair.commit();
    assert_eq!(run(&pair.standby, "hlen h").0, "1");

    let open = pair.standby.lock().open_epoch(2);
    pair.apply(&open);
    assert_eq!(run(&pair.standby, "hlen h").0, "1");
}

#[test]
fn only_a_field_that_expires_during_a_watch_is_a_change() {
    for deleted in [false, true] {
        let pair = Pair::new();
        run(&pair.primary, "hset h live 1");
        pair.fill("h", 3);

        let before = Arc::default();
        let after = Arc::default();
        pair.primary.lock().watch(0, b"h", &before);

        pair.clock.advance(10);
        let mut state = pair.primary.lock();
        state.tick();
        state.watch(0, b"h", &after);
        if deleted {
            assert_eq!(expire_due_fields(&mut state), 3);
        }

        let aborts = |dirty: &Arc<AtomicBool>| {
            dirty.load(Relaxed) || state.expired_since_watch(0, b"h", dirty)
        };
        assert!(aborts(&before) && !aborts(&after), "deleted: {deleted}");
    }
}

#[test]
fn redis_replicas_get_absolute_times_and_deletions() {
    let pair = Pair::new();
    for line in [
        "hsetex h fnx px 10 fields 3 a 1 b 2 c 3",
        "hexpire h 5 xx gt fields 3 b c missing",
        "hgetex h persist fields 1 c",
        "hincrbyfloat h b 0.5",
        "hpexpireat h 9000000000000000 fields 1 b",
        "hsetex other px 10 fields 1 a 1",
    ] {
        run(&pair.primary, line);
    }

    pair.clock.advance(10);
    for line in [
        "hincrby h a 1",
        "hgetdel h fields 2 a z",
        "hexpire h 0 fields 1 c",
    ] {
        run(&pair.primary, line);
    }
    expire_due_fields(&mut pair.primary.lock());
    pair.commit();

    expect![[r#"
        MULTI
        SELECT 0
        HSET h a 1 b 2 c 3
        HPEXPIREAT h 1000010 FIELDS 3 a b c
        EXEC
        HPEXPIREAT h 1005000 FIELDS 2 b c
        HPERSIST h FIELDS 1 c
        MULTI
        HSET h b 2.5
        HPEXPIREAT h 1005000 FIELDS 1 b
        EXEC
        HPEXPIREAT h 70368744177663 FIELDS 1 b
        MULTI
        HSET other a 1
        HPEXPIREAT other 1000010 FIELDS 1 a
        EXEC
        MULTI
        HDEL h a
        hincrby h a 1
        EXEC
        HDEL h a
        HDEL h c
        UNLINK other
    "#]]
    .assert_eq(&(pair.stream.lock().join("\n") + "\n"));
}
