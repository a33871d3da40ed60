//! Tests of blocking list and sorted set commands with several sessions: which client is served,
//! with what, and in which batch.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pontoon_engine::command::blocking;

use crate::RaftStats;
use crate::testing::{Shell, server, server_with_raft_stats};

/// Creates a producer and `N` other clients of one server.
fn shells<const N: usize>() -> (Shell, [Shell; N]) {
    let server = server(|_| {});
    (
        Shell::of(&server),
        std::array::from_fn(|_| Shell::of(&server)),
    )
}

#[test]
fn blocked_clients_are_served_in_order() {
    let (mut producer, [mut a, mut b, mut c]) = shells();
    assert_eq!(a.run("blpop x y 0"), "(blocked)");
    assert_eq!(b.run("brpop y 0"), "(blocked)");
    assert_eq!(c.run("bzpopmin z y 0"), "(blocked)");

    assert_eq!(producer.run("rpush y 1 2 3"), "3");
    assert_eq!(a.served(), "[\"y\", \"1\"]");
    assert_eq!(b.served(), "[\"y\", \"3\"]");
    assert_eq!(c.served(), "(waits)");
    assert_eq!(producer.run("lrange y 0 -1"), "[\"2\"]");

    assert_eq!(producer.run("zadd z 2 m 1 n"), "2");
    assert_eq!(c.served(), "[\"z\", \"n\", \"1\"]");
    assert_eq!(producer.run("zcard z"), "1");
}

#[test]
fn a_killed_client_is_skipped() {
    let (mut killer, [mut a, mut b]) = shells();
    let id = a.run("client id");
    assert_eq!(a.run("blpop k 0"), "(blocked)");
    assert_eq!(b.run("blpop k 0"), "(blocked)");
    assert_eq!(killer.run(&format!("client kill id {id}")), "1");
    assert_eq!(killer.run("rpush k 1 2"), "2");
    assert_eq!(a.served(), "(waits)");
    assert_eq!(b.served(), "[\"k\", \"1\"]");
    assert_eq!(killer.run("lrange k 0 -1"), "[\"2\"]");
}

#[test]
fn every_command_waits_and_is_served() {
    for (wait, push, reply) in [
        ("blpop k 0", "rpush k 1 2", "[\"k\", \"1\"]"),
        ("brpop k 0", "rpush k 1 2", "[\"k\", \"2\"]"),
        ("blmove k d left right 0", "rpush k 1 2", "\"1\""),
        ("brpoplpush k d 0", "rpush k 1 2", "\"2\""),
        (
            "blmpop 0 2 j k right count 5",
            "rpush k 1 2",
            "[\"k\", [\"2\", \"1\"]]",
        ),
        ("bzpopmin k 0", "zadd k 1 a 2 b", "[\"k\", \"a\", \"1\"]"),
        ("bzpopmax k 0", "zadd k 1 a 2 b", "[\"k\", \"b\", \"2\"]"),
        (
            "bzmpop 0 2 j k max count 5",
            "zadd k 1 a 2 b",
            "[\"k\", [[\"b\", \"2\"], [\"a\", \"1\"]]]",
        ),
    ] {
        let (mut producer, [mut waiter]) = shells();
        assert_eq!(waiter.run(wait), "(blocked)", "{wait}");
        assert_eq!(producer.run("set j 1"), "OK");
        assert_eq!(waiter.served(), "(waits)", "{wait}");
        assert_eq!(producer.run("getdel j"), "\"1\"");
        assert_eq!(producer.run(push), "2");
        assert_eq!(waiter.served(), reply, "{wait}");

        // If the data is already there, the same reply comes at once.
        let (mut producer, [mut waiter]) = shells();
        producer.run(push);
        assert_eq!(waiter.run(wait), reply, "{wait}");
    }
}

#[test]
fn a_transaction_serves_clients_at_its_end_and_never_blocks() {
    let (mut producer, [mut a]) = shells();
    assert_eq!(a.run("blpop k 0"), "(blocked)");
    assert_eq!(producer.run("multi"), "OK");
    assert_eq!(producer.run("rpush k 1"), "QUEUED");
    assert_eq!(producer.run("lpush k 0"), "QUEUED");
    assert_eq!(producer.run("exec"), "[1, 2]");
    assert_eq!(a.served(), "[\"k\", \"0\"]");
    assert_eq!(producer.run("lpop k"), "\"1\"");

    producer.run("multi");
    for line in [
        "blpop k 0",
        "blmpop 0 1 k left",
        "bzpopmin k 0",
        "bzmpop 0 1 k min",
        "blmove k d left left 0",
        "brpoplpush k d 0",
    ] {
        assert_eq!(producer.run(line), "QUEUED");
    }

    let reply = producer.run("exec");
    let mut other = Shell::new();
    let array = other.run("lpop k 1");
    let null = other.run("lpop k");
    assert_ne!(array, null);
    assert_eq!(
        reply,
        format!("[{array}, {array}, {array}, {array}, {null}, {null}]")
    );
}

#[test]
fn a_wait_ends_by_unblock_and_by_leaving() {
    let (mut producer, [mut a, mut b, mut c]) = shells();
    for shell in [&mut a, &mut b, &mut c] {
        assert_eq!(shell.run("blpop k 0"), "(blocked)");
    }

    let id = a.session.client.id;
    assert_eq!(producer.run(&format!("client unblock {id} error")), "1");
    assert_eq!(a.served(), "-UNBLOCKED client unblocked via CLIENT UNBLOCK");
    assert_eq!(producer.run(&format!("client unblock {id}")), "0");

    let left = b.session.client.id;
    let removed = blocking::remove(&mut producer.server.engine.lock().blocking, left);
    assert!(removed.is_some());
    assert_eq!(producer.run("rpush k 1"), "1");
    assert_eq!(b.served(), "(waits)");
    assert_eq!(c.served(), "[\"k\", \"1\"]");

    assert_eq!(a.run("blpop k 0"), "(blocked)");
    assert_eq!(producer.run(&format!("client kill id {id}")), "1");
    assert_eq!(producer.run("rpush k 1"), "1");
    assert_eq!(producer.run("llen k"), "1");
}

/// This differs from Redis 7.2.6, which does not serve blocked clients when a key of another type
/// is overwritten.
#[test]
fn overwriting_a_key_of_another_type_serves_blocked_clients() {
    let (mut producer, [mut a, mut b]) = shells();
    assert_eq!(a.run("blpop k 0"), "(blocked)");
    assert_eq!(b.run("bzpopmin z 0"), "(blocked)");
    producer.run("mset k x z x");
    assert_eq!(producer.run("rpush l 1 2"), "2");
    assert_eq!(producer.run("sort l store k"), "2");
    assert_eq!(a.served(), "[\"k\", \"1\"]");
    assert_eq!(producer.run("zadd y 1 m 2 n"), "2");
    assert_eq!(producer.run("zunionstore z 1 y"), "2");
    assert_eq!(b.served(), "[\"z\", \"m\", \"1\"]");
}

#[test]
fn an_expired_key_serves_blocked_clients_during_an_import() {
    let (mut producer, [mut a]) = shells();
    assert_eq!(producer.run("replconf import begin 1 1"), "OK");
    assert_eq!(a.run("blpop k 0"), "(blocked)");
    for line in ["multi", "rpush k 1", "pexpireat k 1"] {
        producer.run(line);
    }
    assert_eq!(producer.run("exec"), "[1, 1]");
    assert_eq!(a.served(), "[\"k\", \"1\"]");
}

#[test]
fn an_interrupted_blocking_command_is_in_the_slow_log() {
    let (mut producer, [mut a]) = shells();
    assert_eq!(producer.run("config set slowlog-log-slower-than 0"), "OK");
    assert_eq!(a.run("blpop k 0"), "(blocked)");
    assert!(!producer.run("slowlog get").contains("blpop"));
    let id = a.session.client.id;
    assert_eq!(producer.run(&format!("client unblock {id} error")), "1");
    assert!(a.served().starts_with("-UNBLOCKED"));
    assert!(producer.run("slowlog get").contains("blpop"));
}

#[test]
fn arguments_are_validated_before_blocking() {
    Shell::new().check(&[
        ("blpop k x", "-ERR timeout is not a float or out of range"),
        ("brpop k -1", "-ERR timeout is negative"),
        ("blmove k d up left x", "-ERR syntax error"),
        ("blmove k d left left -1", "-ERR timeout is negative"),
        (
            "brpoplpush k d x",
            "-ERR timeout is not a float or out of range",
        ),
        ("blmpop x 0 k left", "-ERR numkeys should be greater than 0"),
        (
            "blmpop x 1 k left",
            "-ERR timeout is not a float or out of range",
        ),
        ("bzmpop x 0 k min", "-ERR numkeys should be greater than 0"),
        (
            "bzmpop -1 1 k min count 0",
            "-ERR count should be greater than 0",
        ),
        ("bzmpop -1 1 k min", "-ERR timeout is negative"),
        (
            "bzpopmin k x",
            "-ERR timeout is not a float or out of range",
        ),
        ("set s 1", "OK"),
        (
            "blpop k s 0",
            "-WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
        (
            "bzpopmax k s 0",
            "-WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
        (
            "blmove s d left left 0",
            "-WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
    ]);
}

#[test]
fn after_a_failover_a_blocked_command_resumes_with_its_remaining_timeout() {
    for (request, resumed) in [
        ("blpop k l 5", "blpop k l 1.005"),
        ("brpop k 5", "brpop k 1.005"),
        ("blmpop 5 1 k left", "blmpop 1.005 1 k left"),
        ("blmove k d left right 5", "blmove k d left right 1.005"),
        ("brpoplpush k d 5", "brpoplpush k d 1.005"),
        ("bzpopmin k 5", "bzpopmin k 1.005"),
        ("bzpopmax k 5", "bzpopmax k 1.005"),
        ("bzmpop 5 1 k min", "bzmpop 1.005 1 k min"),
        (
            "xread count 5 block 5000 streams s t $ 5",
            "xread count 5 block 1005 streams s t 7-0 5",
        ),
        (
            "xreadgroup group g block block 5000 streams s >",
            "xreadgroup group g block block 1005 streams s >",
        ),
    ] {
        let (mut producer, [mut a, mut b]) = shells();
        producer.run("xadd s 7 f v");
        producer.run("xgroup create s g $");
        for shell in [&mut a, &mut b] {
            assert_eq!(shell.run(request), "(blocked)", "{request}");
        }

        producer.server.engine.lock().end_epoch();
        let left = Duration::from_millis(1005);
        assert_eq!(a.unserved(Some(left)).as_deref(), Some(resumed));

        // An expired timeout must not become 0, which would block forever.
        let expired = b.unserved(Some(Duration::ZERO)).unwrap();
        assert_eq!(
            expired,
            resumed.replace("1.005", "0.001").replace("1005", "1")
        );
    }
}

#[test]
fn streams_are_read_when_they_grow() {
    let (mut producer, [mut a, mut b, mut c]) = shells();
    producer.run("xadd s 1 n 1");
    assert_eq!(a.run("xread block 0 streams s t $ 5"), "(blocked)");
    assert_eq!(b.run("xread block 0 count 1 streams s 1"), "(blocked)");
    assert_eq!(c.run("xread block 0 streams s 3"), "(blocked)");

    producer.run("xadd t 4 n 4");
    producer.run("xgroup create s g 0");
    producer.run("xdel s 1");
    assert_eq!(a.served(), "(waits)");

    producer.run("multi");
    producer.run("xadd s 2 n 2");
    producer.run("xadd s 3 n 3");
    producer.run("exec");
    // `$` is resolved when the command arrives, not when it is served.
    let both = "[[\"s\", [[\"2-0\", [\"n\", \"2\"]], [\"3-0\", [\"n\", \"3\"]]]]]";
    assert_eq!(a.served(), both);
    assert_eq!(b.served(), "[[\"s\", [[\"2-0\", [\"n\", \"2\"]]]]]");
    assert_eq!(c.served(), "(waits)");

    assert_eq!(a.run("xread block 0 streams t u 4 $"), "(blocked)");
    producer.run("set u 1");
    assert_eq!(a.served(), "(waits)");
    producer.run("rename s u");
    assert!(a.served().starts_with("[[\"u\", [[\"2-0\""));

    producer.run("multi");
    assert_eq!(producer.run("xread block 0 streams u $"), "QUEUED");
    assert_eq!(
        producer.run("xreadgroup group g c block 0 streams u 3"),
        "QUEUED"
    );
    assert_eq!(producer.run("xreadgroup group g c streams u >").len(), 6);
    assert_eq!(
        producer.run("xreadgroup group g c block 0 streams u >"),
        "QUEUED"
    );

    let reply = producer.run("exec");
    assert!(reply.starts_with("[nil*, [[\"u\", []]], [["), "{reply}");
    assert!(reply.ends_with("]], nil*]"), "{reply}");
}

#[test]
fn a_group_serves_each_entry_once_in_blocking_order() {
    let (mut producer, [mut a, mut b, mut c]) = shells();
    producer.run("xgroup create s g $ mkstream");
    for (shell, name) in [(&mut a, "a"), (&mut b, "b"), (&mut c, "c")] {
        let line = format!("xreadgroup group g {name} count 1 block 0 streams s >");
        assert_eq!(shell.run(&line), "(blocked)");
    }

    producer.run("xack s g 1");
    producer.run("xgroup createconsumer s g x");
    assert_eq!(producer.run("xadd s 1 n 1"), "\"1-0\"");
    assert_eq!(a.served(), "[[\"s\", [[\"1-0\", [\"n\", \"1\"]]]]]");
    assert_eq!(
        (b.served(), c.served()),
        ("(waits)".into(), "(waits)".into())
    );

    producer.run("multi");
    producer.run("xadd s 2 n 2");
    producer.run("xadd s 3 n 3");
    producer.run("xadd s 4 n 4");
    producer.run("exec");
    assert!(b.served().contains("\"2-0\""));
    assert!(c.served().contains("\"3-0\""));

    assert_eq!(
        producer.run("xpending s g"),
        "[3, \"1-0\", \"3-0\", [[\"a\", \"1\"], [\"b\", \"1\"], [\"c\", \"1\"]]]"
    );
    assert!(
        producer
            .run("xreadgroup group g d streams s >")
            .contains("\"4-0\"")
    );
}

#[test]
fn changing_a_streams_expiry_does_not_wake_its_readers() {
    let (mut producer, [mut a]) = shells();
    producer.run("xadd s 1 n 1");
    producer.run("xgroup create s g $");
    let line = "xreadgroup group g c block 0 streams s >";
    assert_eq!(a.run(line), "(blocked)");

    // SETID makes an entry available, but the blocked read is retried only when one is added.
    producer.check(&[
        ("xgroup setid s g 0", "OK"),
        ("expire s 100", "1"),
        ("persist s", "1"),
    ]);
    assert_eq!(a.served(), "(waits)");

    producer.run("xadd s 2 n 2");
    let both = "[[\"s\", [[\"1-0\", [\"n\", \"1\"]], [\"2-0\", [\"n\", \"2\"]]]]]";
    assert_eq!(a.served(), both);
}

#[test]
fn a_blocked_group_read_fails_when_its_group_is_removed() {
    let no_group = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option";
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    for (commands, expected) in [
        (&["del s"][..], no_group),
        (&["xgroup destroy s g"], no_group),
        (&["set s 1"], wrong),
        (&["multi", "del s", "set s 1", "exec"], wrong),
        (&["rename s t"], no_group),
        (&["flushall"], no_group),
        (&["swapdb 0 1"], no_group),
        (&["xadd t 1 a b", "rename t s"], no_group),
        (&["pexpire s -1"], no_group),
        (
            &["multi", "del s", "xgroup create s g $ mkstream", "exec"],
            "(waits)",
        ),
        (
            &["xgroup setid s g 0", "xsetid s 5", "xgroup create s h 0"],
            "(waits)",
        ),
    ] {
        let (mut producer, [mut a, mut b]) = shells();
        producer.run("xgroup create s g $ mkstream");
        let line = "xreadgroup group g c block 0 streams s >";
        assert_eq!(a.run(line), "(blocked)");
        assert_eq!(b.run("xread block 0 streams s 7"), "(blocked)");
        assert_eq!(producer.info("clients", "total_blocking_keys"), "1");
        assert_eq!(
            producer.info("clients", "total_blocking_keys_on_nokey"),
            "1"
        );

        for command in commands {
            producer.run(command);
        }
        assert_eq!(a.served(), expected, "{commands:?}");
        assert_eq!(b.served(), "(waits)", "{commands:?}");
        let on_gone = u8::from(expected == "(waits)").to_string();
        assert_eq!(
            producer.info("clients", "total_blocking_keys_on_nokey"),
            on_gone
        );

        // A command is not counted while it is blocked.
        let stats = producer.info("commandstats", "cmdstat_xreadgroup");
        if expected == "(waits)" {
            assert_eq!(stats, "(absent)");
        } else {
            let failed = "rejected_calls=0,failed_calls=1";
            assert!(
                stats.starts_with("calls=1,") && stats.ends_with(failed),
                "{stats}"
            );
        }
    }
}

#[test]
fn wait_answers_when_enough_standbys_have_what_was_written() {
    let matched = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let seen = matched.clone();
    let raft_stats = move || RaftStats {
        followers: seen
            .iter()
            .map(|index| ("10.0.0.2:6379".into(), index.load(Relaxed), true))
            .collect(),
        ..RaftStats::default()
    };
    let server = server_with_raft_stats(|_| {}, Arc::new(raft_stats));
    let mut a = Shell::of(&server);
    let mut b = Shell::of(&server);

    assert_eq!(a.run("set k 1"), "OK");
    let index = server.engine.lock().applied.0;
    assert_eq!(a.run("wait 0 0"), "0");
    assert_eq!(a.run("wait 1 0"), "(blocked)");
    assert_eq!(b.run("waitaof 1 2 0"), "(blocked)");
    server.serve_acks(&mut server.engine.lock());
    assert_eq!(
        (a.served(), b.served()),
        ("(waits)".into(), "(waits)".into())
    );

    matched[0].store(index, Relaxed);
    server.serve_acks(&mut server.engine.lock());
    assert_eq!((a.served(), b.served()), ("1".into(), "(waits)".into()));

    // At its timeout, the client gets the current count.
    let client = b.session.client.id;
    assert!(server.end_wait(&mut server.engine.lock(), client));
    assert_eq!(b.served(), "[1, 1]");

    assert_eq!(b.run("wait 2 0"), "(blocked)");
    assert_eq!(a.run(&format!("client unblock {client}")), "1");
    assert_eq!(b.served(), "1");
    assert_eq!(b.run("wait 2 0"), "(blocked)");
    assert_eq!(a.run(&format!("client unblock {client} error")), "1");
    assert_eq!(b.served(), "-UNBLOCKED client unblocked via CLIENT UNBLOCK");

    // Commands never block inside a transaction.
    for (line, reply) in [
        ("multi", "OK"),
        ("wait 2 0", "QUEUED"),
        ("waitaof 1 2 0", "QUEUED"),
        ("exec", "[1, [1, 1]]"),
    ] {
        assert_eq!(b.run(line), reply);
    }

    // The entries left by this client's earlier, interrupted WAITs must not answer its new WAIT.
    assert_eq!(b.run("wait 2 0"), "(blocked)");
    matched[1].store(u64::MAX, Relaxed);
    assert_eq!(b.served(), "(waits)");
    server.serve_acks(&mut server.engine.lock());
    assert_eq!(b.served(), "2");
    assert_eq!(b.run("wait 2 0"), "2");

    // WAIT inside a script returns 0, because no standby can have the script's writes yet.
    assert_eq!(b.run("eval \"return redis.call('wait', 1, 0)\" 0"), "0");

    // WAIT reports 0 for the transaction's own write: the primary and a witness alone can commit
    // it, so no standby is guaranteed to have it.
    b.check(&[
        ("multi", "OK"),
        ("set k 2", "QUEUED"),
        ("wait 1 0", "QUEUED"),
        ("exec", "[OK, 0]"),
    ]);

    matched[0].store(0, Relaxed);
    assert_eq!(a.run("wait 2 0"), "(blocked)");
    server.engine.lock().end_epoch();
    assert!(a.served().starts_with("-UNBLOCKED force unblock"));
}
