//! Accuracy, the cost of writes, and the limits of growth.

use std::ops::Range;

use pontoon_module::testing::render;
use pontoon_resp::Value;

use super::{host_with, value};
use crate::layer::too_large;
use crate::testing::LimitedHost;

/// Runs a command with numbered items, and counts the replies that are 1.
fn count(host: &mut LimitedHost, command: &str, items: Range<usize>) -> usize {
    let items: Vec<_> = items.map(|item| item.to_string()).collect();
    let reply = host.run(&format!("{command} k {}", items.join(" ")));
    let replies = reply.as_slice().unwrap();
    replies.iter().filter_map(Value::as_int).sum::<i64>() as usize
}

#[test]
fn accuracy_holds_through_scaling() {
    const PROBES: usize = 200_000;

    for rate in [0.1, 0.01, 0.001] {
        let mut host = host_with(&format!("bf.reserve k {rate} 5000"));
        for items in [5000, 15_000, 35_000, 70_000] {
            count(&mut host, "bf.madd", 0..items);
            assert_eq!(count(&mut host, "bf.mexists", 0..items), items);

            let found = count(&mut host, "bf.mexists", PROBES..2 * PROBES);
            let measured = found as f64 / PROBES as f64;
            println!("{items} items at {rate}: {measured}");
            assert!(measured <= rate);
        }

        assert_eq!(render(&host.run("bf.info k filters")), "[4]");
        host.assert_round_trips("k");
    }
}

#[test]
fn a_batch_equals_single_adds() {
    let mut batched = host_with("bf.reserve k 0.01 10");
    count(&mut batched, "bf.madd", 0..2000);

    let mut single = host_with("bf.reserve k 0.01 10");
    for item in 0..2000 {
        single.run(&format!("bf.add k {item}"));
    }
    assert_eq!(value(&batched), value(&single));
}

#[test]
fn only_headers_and_changed_bytes_are_logged() {
    let mut host = host_with("bf.reserve k 0.01 1000000");
    assert_eq!(host.memory.logged, 97);

    // The first add changes eight bits and the count, and the second changes nothing.
    for _ in 0..2 {
        host.run("bf.add k item");
        assert_eq!(host.memory.logged, 97 + 9);
    }

    count(&mut host, "bf.madd", 0..1000);
    host.assert_round_trips("k");
}

#[test]
fn a_small_filter_gets_few_writes() {
    for items in [2, 50, 5000] {
        let mut host = host_with("bf.reserve k 0.01 10000");
        count(&mut host, "bf.madd", 0..items);
        assert!(host.writes <= 16, "{} writes", host.writes);
    }
}

#[test]
fn growth_stops_at_the_layer_limit() {
    let mut host = host_with("bf.reserve k 1e-75 20 expansion 1");
    assert_eq!(count(&mut host, "bf.madd", 0..6000), 256 * 20);
    assert!(render(&host.run("bf.madd k a b c")).contains("exceed 256 sub-filters"));
    assert_eq!(
        crate::from_parts(&crate::to_parts(value(&host))).unwrap(),
        value(&host)
    );
}

#[test]
fn growth_stops_at_the_size_limit() {
    let mut host = host_with("bf.reserve k 0.01 20000 expansion 32768");
    assert_eq!(count(&mut host, "bf.madd", 0..21_000), 20_000);

    for line in [
        "bf.add k item",
        "bf.reserve big 0.01 400000000",
        "bf.reserve big 1e-75 9223372036854775807",
    ] {
        assert_eq!(host.run(line).as_error(), Some(&*too_large().0));
    }
}

#[test]
fn a_layer_without_memory_fails_on_its_first_write() {
    let mut host = LimitedHost::new(1000);
    host.run("bf.insert k capacity 1 expansion 32768 items a");
    assert!(render(&host.run("bf.add k b")).starts_with("-OOM"));
    assert_eq!(host.writes, 0);
}
