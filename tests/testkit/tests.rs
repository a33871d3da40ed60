//! Tests of the checkers and of fault pacing. The histories have known verdicts: they are written
//! out, or generated from the sequential model, or generated and then corrupted. `PONTOON_SEED`
//! repeats a run.

use std::time::{Duration, Instant};

use crate::linearizability::{Verdict, check};
use crate::model::{NEVER, Op, Operation, Reply, Value, step};
use crate::{order, pace};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

fn value(text: &str) -> Value {
    (!text.is_empty()).then(|| text.as_bytes().to_vec())
}

fn operation(client: usize, call: u64, end: u64, op: Op, reply: Option<Reply>) -> Operation {
    Operation {
        client,
        op,
        reply,
        call,
        end,
    }
}

/// Parses the times `1-2`, or `1-?` for an unknown outcome.
fn span(text: &str) -> (u64, u64) {
    let (call, end) = text.split_once('-').unwrap();
    let end = match end {
        "?" => NEVER,
        end => end.parse().unwrap(),
    };
    (call.parse().unwrap(), end)
}

fn timed<T>(time: &str, item: T) -> order::Timed<T> {
    let (call, end) = span(time);
    order::Timed { item, call, end }
}

/// Parses a comma-separated history. Each operation has a name, its times and an argument:
///
/// - `get 1-2 x` read x, and `get 1-2 -` found no key.
/// - `set 1-2 x` wrote x, and `swap 1-2 x>y` replaced x by y.
/// - `add 1-2 5` added 1 and returned 5.
/// - `append 1-2 x:3` appended x and returned 3.
fn history(text: &str) -> Vec<Operation> {
    let parse = |(client, line): (usize, &str)| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (call, end) = span(words[1]);
        let known = end != NEVER;
        let arg = if words[2] == "-" { "" } else { words[2] };
        let bytes = |text: &str| text.as_bytes().to_vec();

        let (op, reply) = match words[0] {
            "get" => (Op::Get, Reply::Read(value(arg))),
            "set" => (Op::Set(bytes(arg)), Reply::Done),
            "add" => (Op::Add(1), Reply::Number(arg.parse().unwrap_or(0))),
            "append" => {
                let (tail, len) = arg.split_once(':').unwrap();
                (Op::Append(bytes(tail)), Reply::Number(len.parse().unwrap()))
            }
            "swap" => {
                let (from, to) = arg.split_once('>').unwrap();
                let from = value(from);
                let to = bytes(to);
                (Op::Exchange { from, to }, Reply::Done)
            }
            other => panic!("{other}"),
        };
        operation(client, call, end, op, known.then_some(reply))
    };

    text.split(',')
        .map(str::trim)
        .enumerate()
        .map(parse)
        .collect()
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

#[track_caller]
fn assert_linearizable(text: &str) {
    let verdict = check(&history(text), deadline());
    assert!(
        matches!(verdict, Verdict::Linearizable),
        "{text}: {verdict:?}"
    );
}

#[track_caller]
fn assert_violation(text: &str) {
    let verdict = check(&history(text), deadline());
    assert!(
        matches!(verdict, Verdict::Violation(_)),
        "{text}: {verdict:?}"
    );
}

#[test]
fn known_linearizable_histories() {
    assert_linearizable("get 1-2 -");
    assert_linearizable("set 1-2 x, get 3-4 x");
    // Concurrent operations can take effect in either order.
    assert_linearizable("set 1-5 x, get 2-3 -, get 4-6 x");
    assert_linearizable("set 1-9 x, set 2-8 y, get 10-11 x, get 12-13 x");
    assert_linearizable("set 1-9 x, set 2-8 y, get 3-4 x, get 5-6 y");
    // An operation that starts exactly when another ends is concurrent with it.
    assert_linearizable("set 1-3 x, get 3-4 -");
    assert_linearizable("add 1-9 2, add 2-8 1, get 10-11 2");
    assert_linearizable("append 1-2 ab:2, append 3-9 c:4, append 4-8 d:3, get 10-11 abdc");
    assert_linearizable("swap 1-2 >x, swap 3-4 x>y, get 5-6 y");
}

#[test]
fn known_violations() {
    // A stale read.
    assert_violation("set 1-2 x, get 3-4 -");
    assert_violation("set 1-2 x, set 3-4 y, get 5-6 x");
    // A value disappears after it was read.
    assert_violation("set 1-9 x, get 2-3 x, get 4-5 -");
    // Two reads disagree about which of two concurrent writes came last.
    assert_violation("set 1-9 x, set 1-9 y, get 10-11 x, get 12-13 y");
    // A lost increment, and one that counted twice.
    assert_violation("add 1-2 1, add 3-4 1");
    assert_violation("add 1-2 1, add 3-4 3");
    // A lost append.
    assert_violation("append 1-2 ab:2, append 3-4 c:1");
    // Two compare-and-swaps both replace the same old value.
    assert_violation("set 1-2 a, swap 3-9 a>x, swap 4-8 a>y");
    // A value that nobody wrote.
    assert_violation("set 1-2 x, get 3-4 z");
}

#[test]
fn unknown_outcomes_take_effect_late_or_never() {
    assert_linearizable("set 1-? x, get 2-3 -, get 4-5 -");
    assert_linearizable("set 1-? x, get 2-3 -, get 4-5 x");
    assert_linearizable("set 1-? x, set 2-3 y, get 4-5 y, get 6-7 x");
    assert_linearizable("add 1-? 0, add 2-3 2, get 4-5 2");
    assert_linearizable("add 1-? 0, add 2-3 1, get 4-5 2");
    assert_linearizable("swap 1-? a>b, set 2-3 a, get 4-5 a, get 6-7 b");
    // A write takes effect at most once, and not before its call.
    assert_violation("set 1-? x, get 2-3 x, get 4-5 -");
    assert_violation("get 1-2 x, set 3-? x");
    assert_violation("add 1-? 0, add 2-3 1, get 4-5 2, add 6-7 4");
    assert_violation("set 1-? x, get 2-3 x, set 4-5 y, get 6-7 x");
    // A compare-and-swap takes effect only if the key holds the expected value.
    assert_violation("swap 1-? a>b, set 2-3 c, get 4-5 b");
    // A read without a reply cannot cause a violation.
    let mut ops = history("set 1-2 x, get 3-4 x");
    ops.push(operation(9, 0, NEVER, Op::Get, None));
    assert!(matches!(check(&ops, deadline()), Verdict::Linearizable));
}

#[test]
fn a_violation_lists_the_blocked_operations() {
    let Verdict::Violation(v) = check(&history("set 1-2 x, get 3-4 x, get 5-6 -"), deadline())
    else {
        panic!("a stale read was accepted");
    };
    // The write cannot be ordered, because a later read still needs the key to be absent.
    let blocked: Vec<String> = v.blocked.iter().map(Operation::to_string).collect();
    assert_eq!((v.explained, v.held, blocked.len()), (0, None, 2));
    assert!(blocked[0].contains("set x"), "{blocked:?}");
    assert!(blocked[1].contains("get: nothing"), "{blocked:?}");
}

/// Generates a linearizable history by applying each operation to the model between its call and
/// its end. Some writes get an unknown outcome, and about half of those take no effect.
fn generate_history(rng: &mut StdRng, count: usize, clients: usize) -> Vec<Operation> {
    generate_with_final_value(rng, count, clients).0
}

/// Like [`generate_history`], and also returns the final value. Each client has at most one
/// operation in flight.
fn generate_with_final_value(
    rng: &mut StdRng,
    count: usize,
    clients: usize,
) -> (Vec<Operation>, Value) {
    let mut now = 1u64;
    let mut state: Value = None;
    // Each client's operation in flight: its call time, and its reply once it has taken effect.
    let mut open: Vec<Option<(u64, Op, Option<Reply>)>> = vec![None; clients];
    let mut unknown = 0;
    let mut ops: Vec<Operation> = Vec::new();
    let kind = rng.random_range(0..4);

    while ops.len() < count {
        now += rng.random_range(1..4);
        let client = rng.random_range(0..clients);
        match open[client].take() {
            None => {
                let fresh = format!("v{now}").into_bytes();
                let op = match rng.random_range(0..10) {
                    0..4 => Op::Get,
                    _ if kind == 0 => Op::Add(rng.random_range(-1_000_000..1_000_000)),
                    _ if kind == 1 => Op::Append(fresh),
                    // The model requires each list element to end in a space.
                    _ if kind == 2 => Op::Push([&fresh[..], b" "].concat()),
                    4..7 => Op::Set(fresh),
                    _ => Op::Exchange {
                        from: state.clone(),
                        to: fresh,
                    },
                };
                open[client] = Some((now, op, None));
            }
            Some((call, op, None)) => {
                let lost = unknown < 10 && op != Op::Get && rng.random_bool(0.03);
                if lost && rng.random_bool(0.5) {
                    unknown += 1;
                    ops.push(operation(client, call, NEVER, op, None));
                    continue;
                }

                // If the expected value was overwritten, WATCH aborts the exchange.
                let Some(after) = step(&state, &op, None) else {
                    continue;
                };
                let reply = match &op {
                    Op::Get => Reply::Read(state.clone()),
                    Op::Set(_) | Op::Exchange { .. } => Reply::Done,
                    Op::Add(_) => Reply::Number(
                        String::from_utf8_lossy(after.as_deref().unwrap_or_default())
                            .parse()
                            .unwrap(),
                    ),
                    Op::Append(_) => Reply::Number(after.as_ref().map_or(0, Vec::len) as i64),
                    Op::Push(_) => {
                        let value = after.as_deref().unwrap_or_default();
                        let count = value.iter().filter(|b| **b == b' ').count();
                        Reply::Number(count as i64)
                    }
                };

                state = after;
                if lost {
                    unknown += 1;
                    ops.push(operation(client, call, NEVER, op, None));
                } else {
                    open[client] = Some((call, op, Some(reply)));
                }
            }
            Some((call, op, reply)) => ops.push(operation(client, call, now, op, reply)),
        }
    }

    // Complete the operations that took effect and are still in flight.
    for (client, o) in open.into_iter().enumerate() {
        if let Some((call, op, reply @ Some(_))) = o {
            ops.push(operation(client, call, now + 1, op, reply));
        }
    }
    ops.shuffle(rng);
    (ops, state)
}

/// Returns the seed for generated histories. It is fixed by default, because the search is
/// exponential in the worst case and one history in thousands would time out. `PONTOON_SEED=random`
/// chooses a random seed.
fn seed() -> u64 {
    let seed = match std::env::var("PONTOON_SEED").as_deref() {
        Err(_) => 1,
        Ok("random") => rand::random(),
        Ok(given) => given.parse().expect("PONTOON_SEED is a number or `random`"),
    };
    println!("PONTOON_SEED={seed}");
    seed
}

#[test]
fn histories_of_a_real_object_are_accepted() {
    let mut rng = StdRng::seed_from_u64(seed());
    for round in 0..200 {
        let count = rng.random_range(2..500);
        let ops = generate_history(&mut rng, count, 8);
        let verdict = check(&ops, deadline());
        assert!(
            matches!(verdict, Verdict::Linearizable),
            "round {round}: {verdict:?}"
        );
    }
}

#[test]
fn histories_with_one_wrong_reply_are_rejected() {
    let mut rng = StdRng::seed_from_u64(seed());
    for round in 0..200 {
        let count = rng.random_range(20..500);
        let mut ops = generate_history(&mut rng, count, 8);
        let reads: Vec<usize> = (0..ops.len())
            .filter(|&i| matches!(ops[i].reply, Some(Reply::Read(_) | Reply::Number(_))))
            .collect();
        let Some(&i) = reads.get(rng.random_range(0..reads.len().max(1))) else {
            continue;
        };

        // No order can explain a value that was never written, or a number beyond any sum.
        ops[i].reply = match &ops[i].reply {
            Some(Reply::Number(_)) => Some(Reply::Number(1 << 40)),
            _ => Some(Reply::Read(value("never written"))),
        };
        let verdict = check(&ops, deadline());
        assert!(
            matches!(verdict, Verdict::Violation(_)),
            "round {round}: {verdict:?}"
        );
    }
}

/// The checker must detect a read that misses an earlier, completed write, even in a long history.
/// The chaos tests rely on this.
#[test]
fn stale_reads_in_long_histories_are_refused() {
    let mut rng = StdRng::seed_from_u64(seed());
    for round in 0..50 {
        let (mut ops, held) = generate_with_final_value(&mut rng, 450, 8);
        let last = ops.iter().map(|o| o.call).max().unwrap();
        let known_last = ops
            .iter()
            .filter(|o| o.end != NEVER)
            .map(|o| o.end)
            .max()
            .unwrap();
        let t = last.max(known_last);
        let at = |i: u64, op, reply| operation(8, t + 2 * i, t + 2 * i + 1, op, Some(reply));

        // Add two writes of the key's own type, and then a read that misses the second.
        let after = |held: &Value, op: &Op| step(held, op, None).unwrap();
        let [(first, first_reply), (second, second_reply)] =
            if ops.iter().any(|o| matches!(o.op, Op::Add(_))) {
                let number = |v: Value| {
                    Reply::Number(String::from_utf8(v.unwrap()).unwrap().parse().unwrap())
                };
                let first_reply = number(after(&held, &Op::Add(1)));
                let second_reply = number(after(&held, &Op::Add(3)));
                [(Op::Add(1), first_reply), (Op::Add(2), second_reply)]
            } else if ops.iter().any(|o| matches!(o.op, Op::Append(_))) {
                let len = held.as_ref().map_or(0, Vec::len) as i64;
                [
                    (Op::Append(b"old".into()), Reply::Number(len + 3)),
                    (Op::Append(b"new".into()), Reply::Number(len + 6)),
                ]
            } else if ops.iter().any(|o| matches!(o.op, Op::Push(_))) {
                let value = held.as_deref().unwrap_or_default();
                let count = value.iter().filter(|b| **b == b' ').count() as i64;
                [
                    (Op::Push(b"old ".into()), Reply::Number(count + 1)),
                    (Op::Push(b"new ".into()), Reply::Number(count + 2)),
                ]
            } else {
                [
                    (Op::Set(b"old".into()), Reply::Done),
                    (Op::Set(b"new".into()), Reply::Done),
                ]
            };

        let stale = after(&held, &first);
        ops.push(at(1, first, first_reply));
        ops.push(at(2, second, second_reply));
        ops.push(at(3, Op::Get, Reply::Read(stale)));
        let verdict = check(&ops, deadline());
        assert!(
            matches!(verdict, Verdict::Violation(_)),
            "round {round}: {verdict:?}"
        );
    }
}

#[test]
fn the_largest_histories_are_decided_in_time() {
    let mut rng = StdRng::seed_from_u64(seed());
    let mut worst = Duration::ZERO;
    for _ in 0..30 {
        let ops = generate_history(&mut rng, 500, 8);
        let started = Instant::now();
        let verdict = check(&ops, started + Duration::from_secs(10));
        assert!(matches!(verdict, Verdict::Linearizable), "{verdict:?}");
        worst = worst.max(started.elapsed());
    }
    println!(
        "500 operations of 8 clients, 10 unknown: {} ms at worst",
        worst.as_millis()
    );
}

#[test]
fn the_verdict_is_undecided_at_the_deadline() {
    // Concurrent increments with unknown outcomes give 2^60 states, none of which explains the
    // read.
    let mut ops: Vec<Operation> = (0..60)
        .map(|i| operation(i, 1, NEVER, Op::Add(1 << i), None))
        .collect();
    ops.push(operation(60, 2, 3, Op::Get, Some(Reply::Read(value("-1")))));

    let started = Instant::now();
    let verdict = check(&ops, started + Duration::from_millis(200));
    assert!(matches!(verdict, Verdict::Undecided), "{verdict:?}");
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
}

/// Checks a queue history such as `push 1-2 a, push 3-? b, pop 4-5 a, pop 6-? -, left b`.
fn queue(text: &str) -> Vec<String> {
    let mut queue = order::Queue::default();
    for line in text.split(", ") {
        let words: Vec<&str> = line.split_whitespace().collect();
        if words[0] == "left" {
            queue.left.push(words[1].into());
            continue;
        }
        let timed = timed(words[1], words[2].to_string());
        match (words[0], timed.end) {
            ("push", _) => queue.pushed.push(timed),
            (_, NEVER) => queue.unknown_pops.push(timed.call),
            _ => queue.popped.push(timed),
        }
    }
    order::check_queue(&queue)
}

#[test]
fn a_queue_gives_each_element_once_and_in_order() {
    for valid in [
        "push 1-2 a, push 3-4 b, pop 5-6 a, pop 7-8 b",
        "push 1-4 a, push 3-4 b, pop 5-6 b, left a",
        "push 1-2 a, pop 3-? -",
        "push 1-? a, pop 3-4 a",
        "push 1-? a",
        "push 1-2 a, push 3-4 b, pop 5-8 b, pop 6-7 a",
        "push 1-? a, push 3-4 b, pop 5-6 b, left a",
    ] {
        assert_eq!(queue(valid), Vec::<String>::new(), "{valid}");
    }

    for (invalid, message) in [
        ("push 1-2 a, pop 3-4 a, pop 5-6 a", "twice"),
        ("push 1-2 a, pop 3-4 a, left a", "was popped"),
        ("push 1-2 a, pop 3-4 b, left a", "never pushed"),
        ("push 1-2 a, push 3-4 b, pop 5-6 b", "are gone"),
        (
            "push 1-2 a, push 3-4 b, push 5-6 c, pop 7-? -, left c",
            "are gone",
        ),
        // The pop with an unknown outcome was sent too late to explain the loss of `a`.
        ("push 1-2 a, push 3-4 b, pop 5-6 b, pop 7-? -", "are gone"),
        (
            "push 1-2 a, push 3-4 b, pop 5-6 b, pop 7-8 a",
            "popped after it",
        ),
        (
            "push 1-2 a, push 3-4 b, pop 5-6 b, left a",
            "popped after it",
        ),
        (
            "push 1-2 a, push 3-? b, pop 5-6 b, left a",
            "popped after it",
        ),
    ] {
        assert!(
            queue(invalid).concat().contains(message),
            "{invalid}: {:?}",
            queue(invalid)
        );
    }
}

/// Checks a stream history. `add 1-2 a 7` returned the ID 0-7, `add 1-? a` has an unknown outcome,
/// and `held a 7` is an entry of the final stream.
fn stream(text: &str) -> Vec<String> {
    let mut stream = order::Stream::default();
    for line in text.split(", ") {
        let words: Vec<&str> = line.split_whitespace().collect();
        let id = |i: usize| Some((0, words.get(i)?.parse().unwrap()));
        if words[0] == "held" {
            stream.held.push((id(2).unwrap(), words[1].into()));
            continue;
        }
        let added = timed(words[1], (words[2].to_string(), id(3)));
        stream.added.push(added);
    }
    order::check_stream(&stream)
}

#[test]
fn a_stream_has_each_entry_once_and_in_order() {
    for valid in [
        "add 1-2 a 1, add 3-4 b 2, held a 1, held b 2",
        "add 1-4 a 2, add 2-3 b 1, held b 1, held a 2",
        "add 1-? a, add 5-6 b 1, held b 1",
        "add 1-? a, add 5-6 b 1, held b 1, held a 2",
    ] {
        assert_eq!(stream(valid), Vec::<String>::new(), "{valid}");
    }

    for (invalid, message) in [
        ("add 1-2 a 1, held b 2", "not in the stream"),
        ("add 1-2 a 1, held a 1, held b 2", "never added"),
        ("add 1-2 a 1, held a 2", "was added as"),
        ("add 1-? a, held a 1, held a 2", "twice"),
        (
            "add 1-2 a 2, add 3-4 b 1, held b 1, held a 2",
            "comes after it",
        ),
        (
            "add 1-2 a 2, add 3-? b, held b 1, held a 2",
            "comes after it",
        ),
        (
            "add 1-5 a 1, add 1-5 b 2, held b 2, held a 1",
            "is followed by",
        ),
    ] {
        assert!(
            stream(invalid).concat().contains(message),
            "{invalid}: {:?}",
            stream(invalid)
        );
    }
}

#[test]
fn a_standby_may_miss_recent_writes() {
    let is_allowed = |found, call, set_end| {
        let probe = order::VisibilityProbe {
            found,
            call,
            set_end,
        };
        order::check_visibility(&probe, 10).is_none()
    };
    assert!(
        is_allowed(true, 100, 50) && is_allowed(false, 100, 95) && is_allowed(false, 100, NEVER)
    );
    assert!(!is_allowed(false, 100, 89));
}

#[test]
fn a_standbys_value_may_be_as_old_as_the_bound() {
    let writes = "set 10-20 a, set 30-40 b, swap 50-60 b>c, set 55-? d";
    let violations = |text: &str, call| {
        let read = order::StandbyRead {
            value: value(text),
            call,
            end: call + 5,
        };
        order::check_staleness(&history(writes), &[read], 100).concat()
    };

    // `a` was overwritten at 40, so with a limit of 100 it is too stale from 141 on.
    assert_eq!(violations("a", 140), "");
    assert!(violations("a", 141).contains("was overwritten"));
    assert_eq!(violations("", 120), "");
    assert!(violations("", 121).contains("nothing, which was overwritten"));
    assert_eq!(violations("b", 160), "");
    assert!(violations("b", 161).contains("was overwritten"));
    // Either `c` or `d` may be the final value, because the outcome of writing `d` is unknown.
    assert_eq!(violations("c", 9999), "");
    assert_eq!(violations("d", 9999), "");
    // A value that was not yet written, and one that never was.
    assert!(violations("c", 40).contains("nobody had written"));
    assert!(violations("x", 9999).contains("nobody had written"));
}

#[test]
fn staleness_is_checked_for_counters_strings_and_lists() {
    let violations = |history: &[Operation], held: &str, call| {
        let read = order::StandbyRead {
            value: value(held),
            call,
            end: call + 5,
        };
        order::check_staleness(history, &[read], 100).concat()
    };
    let push = |call, element: &str, count| {
        let op = Op::Push(element.into());
        let reply = Reply::Number(count);
        operation(0, call, call + 10, op, Some(reply))
    };
    let list = operation(0, 50, 60, Op::Get, Some(Reply::Read(value("a b "))));

    for (history, first, second) in [
        (history("add 10-20 5, add 30-40 9"), "5", "9"),
        (
            history("append 10-20 ab:2, append 30-40 c:3, get 50-60 abc"),
            "ab",
            "abc",
        ),
        (
            vec![push(10, "a ", 1), push(30, "b ", 2), list],
            "a ",
            "a b ",
        ),
    ] {
        assert_eq!(violations(&history, first, 140), "");
        assert!(violations(&history, first, 141).contains("was overwritten"));
        assert!(violations(&history, "", 121).contains("was overwritten"));
        assert_eq!(violations(&history, second, 9999), "");
        assert!(violations(&history, second, 20).contains("nobody had written"));
        assert!(violations(&history, "b", 9999).contains("nobody had written"));
    }

    // The increment with an unknown outcome may have produced this value.
    assert_eq!(violations(&history("add 10-20 5, add 30-? 9"), "7", 50), "");
}

#[test]
fn a_slow_fault_reaches_its_quota() {
    // Without shortened pauses, a fault that takes 20 s and pauses for 14 s would be injected only
    // 18 times in ten minutes.
    let mut now = Duration::ZERO;
    let mut injected = 0;
    while now <= Duration::from_secs(580) {
        now += Duration::from_secs(20);
        injected += 1;
        let pause_ms = pace::pause_ms(14_000, injected, now, 10);
        now += Duration::from_millis(pause_ms);
    }
    assert!(injected >= 20, "{injected}");
    assert_eq!((pace::quota(10), pace::quota(1)), (20, 1));
}

#[test]
fn a_fault_on_schedule_takes_its_full_pause() {
    let pause_ms = |injected, s| pace::pause_ms(8000, injected, Duration::from_secs(s), 10);
    assert_eq!([pause_ms(9, 240), pause_ms(10, 240)], [2000, 8000]);
    assert_eq!([pause_ms(19, 1200), pause_ms(20, 1200)], [2000, 8000]);
}
