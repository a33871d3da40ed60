//! The generic commands against what Redis 7.2.6 replied to the same lines, and what it told subscribers
//! to keyspace notifications (all classes but `n`). Recorded with `notify-keyspace-events KEAm`. Idle
//! times are left out: the shell takes each change back and applies it anew, without noting an access.

use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_keyspace::evict::Policy;

use crate::command::testing::Shell;

#[test]
fn replies_and_events_are_those_of_redis() {
    let compared = Shell::compare(include_str!("replies.txt"));
    assert!(compared > 100, "{compared}");
}

#[test]
fn while_a_redis_is_imported_keys_go_when_it_deletes_them() {
    let mut s = Shell::new();
    s.suspend_expiry(1000);
    for (wait, line, reply) in [
        (0, "set k 5 px 10", "OK"),
        // It was prolonged in time at the source, more than once.
        (20, "incr k", "6"),
        (0, "keys k*", "[\"k\"]"),
        (0, "scan 0 match k", "[\"0\", [\"k\"]]"),
        (0, "pexpireat k 1000000000015", "1"),
        (0, "get k", "\"6\""),
        (0, "pexpireat k 1000000000030", "1"),
        (979, "get k", "\"6\""),
        (0, "pttl k", "0"),
        // The lease has run out.
        (1, "get k", "nil"),
        // No key suspends expiry.
        (0, "set pontoon:import place px 1000", "OK"),
        (0, "set k 5 px 5", "OK"),
        (5, "get k", "nil"),
    ] {
        s.now += wait;
        assert_eq!(s.run(line), reply, "{line}");
    }
}

/// Numbers of a fixed width, as C programs write them.
#[test]
fn sort_reads_numbers_up_to_a_zero_byte() {
    let mut s = Shell::new();
    for (line, reply) in [
        (r#"rpush l "3\x00a" 10 "2\x00""#, "3"),
        ("sort l", r#"["2\x00", "3\x00a", "10"]"#),
        (r#"rpush l "1 \x00""#, "4"),
        (
            "sort l",
            "-ERR One or more scores can't be converted into double",
        ),
    ] {
        assert_eq!(s.run(line), reply, "{line}");
    }
}

/// Who asks about a key, and not for its value, does not use it. What the shell applied anew counts as never used.
#[test]
fn what_is_read_or_written_is_evicted_later() {
    for policy in [Policy::AllKeysLru, Policy::AllKeysLfu] {
        let mut s = Shell::new();
        s.settings.eviction.policy = policy;
        s.run("mset read 1 written 1 asked 1");
        for line in [
            "get read",
            "incr written",
            "exists asked",
            "type asked",
            "ttl asked",
            "object encoding asked",
            "scan 0",
        ] {
            s.run(line);
        }
        let mut rng = SmallRng::seed_from_u64(7);
        let victim = s.ks.victim(&s.settings.eviction, s.now, &mut rng);
        assert_eq!(victim, Some((0, b"asked".to_vec())), "{policy:?}");
    }
}
