//! Tests of the generic commands against replies and keyspace notifications recorded from Redis
//! 7.2.6 with `notify-keyspace-events KEAm`. Idle times are omitted, because `Shell` undoes and
//! reapplies each change without recording an access.

mod dump;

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
fn keys_do_not_expire_during_an_import() {
    let mut shell = Shell::new();
    shell.suspend_expiry(1000);
    for (wait, line, reply) in [
        (0, "set k 5 px 10", "OK"),
        // The key is past its expiry time, but must stay: the server being imported may have
        // extended its TTL.
        (20, "incr k", "6"),
        (0, "keys k*", "[\"k\"]"),
        (0, "scan 0 match k", "[\"0\", [\"k\"]]"),
        (0, "pexpireat k 1000000000015", "1"),
        (0, "get k", "\"6\""),
        (0, "pexpireat k 1000000000030", "1"),
        (979, "get k", "\"6\""),
        (0, "pttl k", "0"),
        // The 1,000 ms suspension of expiry has ended.
        (1, "get k", "nil"),
        // A client cannot suspend expiry by writing a specially named key.
        (0, "set pontoon:import place px 1000", "OK"),
        (0, "set k 5 px 5", "OK"),
        (5, "get k", "nil"),
    ] {
        shell.now += wait;
        assert_eq!(shell.run(line), reply, "{line}");
    }
}

/// C programs may write numbers in fixed-width, NUL-terminated fields.
#[test]
fn sort_reads_numbers_up_to_a_zero_byte() {
    let mut shell = Shell::new();
    for (line, reply) in [
        (r#"rpush l "3\x00a" 10 "2\x00""#, "3"),
        ("sort l", r#"["2\x00", "3\x00a", "10"]"#),
        (r#"rpush l "1 \x00""#, "4"),
        (
            "sort l",
            "-ERR One or more scores can't be converted into double",
        ),
    ] {
        assert_eq!(shell.run(line), reply, "{line}");
    }
}

/// Reading or writing a key protects it from eviction, but metadata commands such as EXISTS and TTL
/// do not. The initial MSET does not count as an access, because `Shell` undoes and reapplies it
/// without recording one.
#[test]
fn reads_and_writes_delay_eviction() {
    for policy in [Policy::AllKeysLru, Policy::AllKeysLfu] {
        let mut shell = Shell::new();
        shell.settings.eviction.policy = policy;
        shell.run("mset read 1 written 1 asked 1");
        for line in [
            "get read",
            "incr written",
            "exists asked",
            "type asked",
            "ttl asked",
            "object encoding asked",
            "scan 0",
        ] {
            shell.run(line);
        }

        let mut rng = SmallRng::seed_from_u64(7);
        let victim = shell
            .ks
            .victim(&shell.settings.eviction, shell.now, &mut rng);
        assert_eq!(victim, Some((0, b"asked".to_vec())), "{policy:?}");
    }
}

#[test]
fn scan_can_return_the_type_of_each_key() {
    let mut shell = Shell::new();
    shell.run("sadd s member");
    shell.run("set withtype value");

    assert_eq!(
        shell.run("scan 0 withtype match s"),
        r#"["0", ["s", "set"]]"#
    );
    assert_eq!(shell.run("scan 0 match withtype"), r#"["0", ["withtype"]]"#);
    assert_eq!(shell.run("sscan s 0 withtype"), "-ERR syntax error");
}
