//! Tests of the replication stream: what a Redis replica receives for each command, and when.

use std::task::Waker;

use pontoon_resp::{Value, parse_value};

use crate::testing::{Shell, server};

/// Creates a client that writes, and one that reads the stream of the same server.
fn writer_and_replica() -> (Shell, Shell) {
    let server = server(|_| {});
    let mut writer = Shell::of(&server);
    let mut reader = Shell::of(&server);
    assert!(!reader.session.replication.is_replica);
    reader.run("sync");
    assert!(reader.session.replication.is_replica);
    assert_eq!(writer.info("stats", "sync_full"), "1");
    (writer, reader)
}

/// Returns the commands that the replica has received since the last call.
fn received(reader: &mut Shell) -> Vec<String> {
    let mut bytes = Vec::new();
    while let Some(message) = reader.session.client.receive(Waker::noop()) {
        bytes.extend_from_slice(&message);
    }

    let mut commands = Vec::new();
    let mut rest = &bytes[..];
    while let Some((value, used)) = parse_value(rest).expect("commands") {
        let words = value.as_slice().expect("an array").iter();
        let words: Vec<_> = words
            .filter_map(Value::as_bytes)
            .map(String::from_utf8_lossy)
            .collect();
        commands.push(words.join(" "));
        rest = &rest[used..];
    }
    commands
}

#[test]
fn a_unit_of_several_commands_is_wrapped_in_multi() {
    let (mut writer, mut reader) = writer_and_replica();
    writer.run("set a 1");
    for line in ["multi", "set b 2", "get b", "select 3", "incr c", "exec"] {
        writer.run(line);
    }
    writer.run("multi");
    writer.run("incr c");
    writer.run("exec");
    writer.run("get c");

    assert_eq!(
        received(&mut reader),
        [
            "SELECT 0", "set a 1", "MULTI", "set b 2", "SELECT 3", "incr c", "EXEC", "incr c"
        ]
    );

    // `redis.set_repl` has no effect.
    writer
        .run("eval \"redis.set_repl(0) redis.call('set','x','1') redis.call('del','nothing')\" 0");
    writer.run("publish ch m");
    writer.run("script flush");
    assert_eq!(received(&mut reader), ["set x 1", "publish ch m"]);
}

#[test]
fn nondeterministic_commands_are_replicated_by_their_effect() {
    for (setup, request, expected) in [
        (
            "set k v",
            "set k w exat 9999999999",
            "SET k w PXAT 9999999999000",
        ),
        ("set k v", "set k w get", "set k w"),
        (
            "set k v",
            "set k w pxat 9999999999000",
            "set k w pxat 9999999999000",
        ),
        (
            "set k v",
            "expireat k 9999999999",
            "PEXPIREAT k 9999999999000",
        ),
        ("set k v", "expire k -1", "DEL k"),
        (
            "set k v pxat 9999999999000",
            "expireat k 9999999999",
            "PEXPIREAT k 9999999999000",
        ),
        ("set k v", "getset k w", "SET k w"),
        ("set k v", "getdel k", "DEL k"),
        ("set k v ex 100", "getex k persist", "PERSIST k"),
        (
            "set k v",
            "getex k exat 9999999999",
            "PEXPIREAT k 9999999999000",
        ),
        ("set k 1", "incrbyfloat k 0.5", "SET k 1.5 KEEPTTL"),
        ("hset k f 1", "hincrbyfloat k f 0.5", "HSET k f 1.5"),
        ("sadd k m", "spop k", "SREM k m"),
        ("sadd k m n", "spop k 9", "DEL k"),
        ("rpush k a b c", "lmpop 2 j k right count 2", "RPOP k 2"),
        ("rpush k a", "blpop j k 0", "LPOP k"),
        (
            "rpush k a",
            "blmove k d left right 0",
            "LMOVE k d left right",
        ),
        ("zadd k 1 a 2 b", "zmpop 1 k max count 5", "ZPOPMAX k 2"),
        ("zadd k 1 a", "bzpopmin k 0", "ZPOPMIN k"),
        (
            "xadd k 1-1 f v",
            "xadd k maxlen ~ 10 limit 5 2-* f v",
            "xadd k MAXLEN = 2 2-0 f v",
        ),
        ("set k v", "append k w", "append k w"),
        ("set k v", "flushdb", "flushdb"),
    ] {
        let (mut writer, mut reader) = writer_and_replica();
        writer.run(setup);
        received(&mut reader);
        writer.run(request);
        assert_eq!(received(&mut reader), [expected], "{request}");
    }
}

#[test]
fn commands_that_change_no_data_are_not_replicated() {
    let (mut writer, mut reader) = writer_and_replica();
    writer.run("sadd s a");
    received(&mut reader);

    for line in [
        "del nothing",
        "sadd s a",
        "getex s",
        "incr s",
        "get nothing",
        "acl setuser u on",
    ] {
        writer.run(line);
    }
    assert_eq!(received(&mut reader), Vec::<String>::new());
}

#[test]
fn a_blocked_pop_is_replicated_after_its_push() {
    let (mut writer, mut reader) = writer_and_replica();
    let mut waiter = Shell::of(&writer.server);
    assert_eq!(waiter.run("blpop k 0"), "(blocked)");
    writer.run("rpush k a");
    assert_eq!(received(&mut reader), ["SELECT 0", "rpush k a", "LPOP k"]);
}

#[test]
fn a_second_replica_gets_only_the_writes_after_its_copy() {
    let (mut writer, mut first) = writer_and_replica();
    writer.run("set a 1");
    let mut second = Shell::of(&writer.server);
    second.run("replconf listening-port 7000");
    second.run("psync ? -1");
    writer.run("set b 2");

    // As in Redis, all readers get the same bytes, so the first sees the second one's SELECT too.
    let stream = ["SELECT 0", "set a 1", "SELECT 0", "set b 2"];
    assert_eq!(received(&mut first), stream);
    assert_eq!(received(&mut second), ["SELECT 0", "set b 2"]);

    assert_eq!(second.run("replconf ack 77"), "(none)");
    let slaves = writer.text("info replication");
    assert!(
        slaves.contains("port=7000,state=online,offset=77"),
        "{slaves}"
    );
    let role = writer.run("role");
    assert!(role.contains("[\"127.0.0.1\", \"7000\", \"77\"]"), "{role}");
}

#[test]
fn the_stream_ends_with_the_leader() {
    let (writer, reader) = writer_and_replica();
    writer.server.engine.lock().end_epoch();
    assert!(reader.session.client.killed());
}

#[test]
fn psync_failover_is_rejected() {
    let mut shell = Shell::new();
    let is_master = "-ERR PSYNC FAILOVER can't be sent to a master.";
    let not_mine = "-ERR PSYNC FAILOVER replid must match my replid.";
    shell.check(&[
        ("psync ? x", "-ERR value is not an integer or out of range"),
        ("psync id 7 failover", is_master),
        ("replicaof localhost 0", "OK"),
        ("psync id 7 FAILOVER", not_mine),
    ]);
}

#[test]
fn an_unknown_replconf_option_is_rejected() {
    let mut shell = Shell::new();
    assert_eq!(
        shell.run("replconf nonsense 1"),
        "-ERR Unrecognized REPLCONF option: nonsense"
    );
}

/// `redis-cli --rdb` sends REPLCONF rdb-only before its SYNC.
#[test]
fn an_rdb_only_client_is_closed_after_its_copy() {
    let mut shell = Shell::new();
    shell.check(&[
        (
            "replconf rdb-only 2",
            "-ERR value is out of range, value must between 0 and 1",
        ),
        ("replconf rdb-only 1", "OK"),
    ]);
    shell.run("sync");
    assert!(shell.session.closing && !shell.session.replication.is_replica);
    assert!(shell.server.replicas.list().is_empty());
}

#[test]
fn a_copy_can_be_limited_to_functions() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    shell.check(&[
        ("set a-key 1", "OK"),
        (
            "replconf rdb-filter-only keys",
            "-ERR Unsupported rdb-filter-only option: keys",
        ),
        ("replconf rdb-filter-only functions", "OK"),
    ]);

    let has_key = |only| {
        let copy = crate::replicas::copy(&server.engine.lock(), only).expect("a copy");
        copy.windows(5).any(|part| part == b"a-key")
    };
    assert!(has_key(None) && !has_key(shell.session.replication.rdb_filter));
}
