//! Tests of REPLICAOF: the replies to clients and the resulting data, whatever the source does.
//!
//! The source is a scripted thread that speaks the replication protocol. The end-to-end tests use
//! real servers.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_resp::put_request;

use super::*;
use crate::testing::{Shell, server};
use crate::{Server, replicas};

/// A fake Redis server that the test drives.
struct FakeSource(TcpListener);

impl FakeSource {
    fn new() -> FakeSource {
        FakeSource(TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    fn port(&self) -> u16 {
        self.0.local_addr().expect("its address").port()
    }

    /// Accepts a replica and answers its handshake. Returns its PSYNC arguments and its connection.
    fn accept_replica(&self) -> (String, TcpStream) {
        let mut stream = self.0.accept().expect("a replica").0;
        let mut lines = BufReader::new(stream.try_clone().expect("a second end")).lines();
        let mut next = || lines.next().expect("a line").expect("text");
        loop {
            match next().as_str() {
                "PING" | "REPLCONF" => stream.write_all(b"+OK\r\n").expect("written"),
                "PSYNC" => {
                    next();
                    let id = next();
                    next();
                    return (format!("{id} {}", next()), stream);
                }
                _ => {}
            }
        }
    }
}

/// Sends a full copy of the data that these commands create.
fn send_copy(stream: &mut TcpStream, lines: &[&str]) {
    let mut other = Shell::new();
    for line in lines {
        other.run(line);
    }

    let data = replicas::copy(&other.server.engine.lock(), None).expect("a copy");
    let head = format!(
        "+FULLRESYNC {} 100\r\n\n${}\r\n",
        "a".repeat(40),
        data.len()
    );
    stream.write_all(head.as_bytes()).expect("written");
    stream.write_all(&data).expect("written");
}

fn send_changes(stream: &mut TcpStream, lines: &[&str]) -> usize {
    let mut bytes = Vec::new();
    for line in lines {
        put_request(&mut bytes, &line.split(' ').collect::<Vec<_>>());
    }
    stream.write_all(&bytes).expect("written");
    bytes.len()
}

/// Starts a server with its replication task, and returns a client of it.
fn service() -> (Shell, tokio::runtime::Runtime, tempfile::TempDir) {
    let server: Arc<Server> = server(|_| {});
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let dir = tempfile::tempdir().expect("a directory");
    runtime.spawn(run(Arc::downgrade(&server), dir.path().to_path_buf()));
    (Shell::of(&server), runtime, dir)
}

/// Commits the replicated changes until `line` gets the expected reply.
fn wait_for_reply(shell: &mut Shell, line: &str, expected: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        shell.commit();
        let reply = shell.run(line);
        if reply == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{line}: {reply}, not {expected}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn replicates_the_copy_and_the_stream_and_resumes() {
    let (mut shell, _runtime, _dir) = service();
    let source = FakeSource::new();
    shell.run("set own 1");
    assert_eq!(
        shell.run(&format!("replicaof 127.0.0.1 {}", source.port())),
        "OK"
    );

    let (psync_args, mut stream) = source.accept_replica();
    assert_eq!(psync_args, "? -1");
    send_copy(
        &mut stream,
        &["set a 1", "rpush l x y", "select 3", "sadd s m"],
    );
    wait_for_reply(&mut shell, "lrange l 0 -1", "[\"x\", \"y\"]");
    shell.check(&[
        ("get own", "nil"),
        ("set a 2", &readonly()),
        ("dbsize", "2"),
    ]);

    // Send a transaction, and a key that is already expired but that the source then persists.
    let sent = send_changes(
        &mut stream,
        &[
            "SELECT 3",
            "MULTI",
            "SADD s n",
            "SELECT 0",
            "SET e v PXAT 1",
            "EXEC",
            "PERSIST e",
            "INCR a",
        ],
    );
    wait_for_reply(&mut shell, "get a", "\"2\"");
    shell.check(&[
        ("get e", "\"v\""),
        ("select 3", "OK"),
        ("scard s", "2"),
        ("select 0", "OK"),
    ]);

    // The reported offset advances once the changes are committed.
    let offset = (100 + sent).to_string();
    let deadline = Instant::now() + Duration::from_secs(20);
    while shell.info("replication", "slave_repl_offset") != offset {
        assert!(Instant::now() < deadline, "{sent} bytes are not applied");
        std::thread::sleep(Duration::from_millis(2));
    }

    // The count includes the full copy and the stream.
    let bytes = shell.info("stats", "total_net_repl_input_bytes");
    assert!(bytes.parse::<usize>().unwrap() > sent, "{bytes}");
    for (name, value) in [
        ("role", "slave"),
        ("master_link_status", "up"),
        ("master_sync_in_progress", "0"),
    ] {
        assert_eq!(shell.info("replication", name), value, "{name}");
    }

    // After a reconnect, replication resumes from the saved offset.
    drop(stream);
    let (psync_args, mut stream) = source.accept_replica();
    assert_eq!(psync_args, format!("{} {}", "a".repeat(40), 101 + sent));
    stream.write_all(b"+CONTINUE\r\n").expect("written");
    send_changes(&mut stream, &["INCR a"]);
    wait_for_reply(&mut shell, "get a", "\"3\"");

    shell.check(&[
        ("replicaof no one", "OK"),
        ("incr a", "4"),
        ("get e", "\"v\""),
    ]);
    assert_eq!(shell.info("replication", "role"), "master");
}

fn readonly() -> String {
    format!("-{}", CommandError::READONLY.as_str())
}

#[test]
fn invalid_input_from_the_source_loses_no_data() {
    let (mut shell, _runtime, _dir) = service();
    let source = FakeSource::new();
    shell.run("set own 1");
    shell.run(&format!("replicaof 127.0.0.1 {}", source.port()));

    let (_, mut stream) = source.accept_replica();
    stream
        .write_all(b"+FULLRESYNC x 1\r\n$20\r\nREDIS0011 no file, no")
        .expect("written");
    drop(stream);

    // The next attempt gets a copy with a database that this service does not have.
    let (_, mut stream) = source.accept_replica();
    send_copy(
        &mut stream,
        &["config set databases 30", "select 20", "set k v"],
    );
    let (_, mut stream) = source.accept_replica();
    assert_eq!(shell.run("get own"), "\"1\"");
    let error = shell.info("pontoon", "source_error");
    assert!(error.contains("CONFIG SET databases"), "{error}");

    send_copy(&mut stream, &["set k v"]);
    wait_for_reply(&mut shell, "get k", "\"v\"");

    // Changes that fail are counted as errors. So are commands that Redis never replicates, such as
    // CONFIG SET, which are not run.
    send_changes(
        &mut stream,
        &[
            "NONSENSE x",
            "CONFIG SET maxmemory 1",
            "LPUSH k x",
            "SET k w",
        ],
    );
    wait_for_reply(&mut shell, "get k", "\"w\"");
    assert_eq!(shell.info("stats", "unexpected_error_replies"), "3");

    // Send bytes that are not a valid replication stream.
    stream.write_all(b"*1\r\n:nonsense\r\n").expect("written");
    wait_for_reply(&mut shell, "replicaof no one", "OK");
    shell.check(&[("get k", "\"w\""), ("set k x", "OK")]);
}

#[test]
fn an_incomplete_copy_is_never_visible() {
    let mut shell = Shell::new();
    shell.run("set part 1");
    shell.run("replicaof localhost 1");
    follower::mark_partial_copy(&mut shell.server.engine.lock()).expect("kept");

    let loading = format!("-{}", CommandError::LOADING.as_str());
    shell.check(&[
        ("get part", &loading),
        ("ping", &loading),
        ("set a 1", &readonly()),
    ]);

    shell.check(&[
        ("replicaof no one", "OK"),
        ("get part", "nil"),
        ("set a 1", "OK"),
    ]);
}

#[test]
fn a_replicating_service_rejects_commands_like_a_redis_replica() {
    let mut shell = Shell::new();
    let mut other = Shell::of(&shell.server);
    let mut waiter = Shell::of(&shell.server);
    let readonly = readonly();

    shell.check(&[
        ("replicaof no one", "OK"),
        ("replicaof localhost x", "-ERR Invalid master port"),
        ("set x 1 px 50", "OK"),
        ("multi", "OK"),
        ("set y 1", "QUEUED"),
        ("replicaof localhost 0", "QUEUED"),
    ]);
    assert_eq!(waiter.run("blpop l 0"), "(blocked)");
    shell.check(&[
        ("set z 1", "QUEUED"),
        // The commands after REPLICAOF in the same transaction still run.
        ("exec", "[OK, OK, OK]"),
        ("get z", "\"1\""),
        ("set z 2", &readonly),
        (
            "replicaof LOCALHOST 0",
            "OK Already connected to specified master",
        ),
        ("config get replicaof", "[\"replicaof\", \"localhost 0\"]"),
        ("role", "[\"slave\", \"localhost\", 0, \"connect\", -1]"),
        ("eval \"return redis.call('get', 'z')\" 0", "\"1\""),
        ("eval \"#!lua\\nreturn 1\" 0", &readonly),
    ]);

    assert!(
        shell
            .run("wait x 0")
            .starts_with("-ERR WAIT cannot be used")
    );
    assert_eq!(
        waiter.served(),
        format!("-{}", CommandError::UNBLOCKED.as_str())
    );

    let written = shell.run("eval \"return redis.call('set', 'z', 3)\" 0");
    assert!(written.starts_with(&readonly), "{written}");

    // Expired keys are hidden but not deleted.
    wait_for_reply(&mut shell, "get x", "nil");
    assert_eq!(shell.run("dbsize"), "3");
    shell.server.engine.lock().expire_due();
    assert_eq!(shell.run("dbsize"), "3");

    let down = format!("-{}", MASTER_DOWN.as_str());
    shell.check(&[("multi", "OK"), ("get z", "QUEUED")]);
    other.check(&[
        ("config set replica-serve-stale-data no", "OK"),
        ("get z", &down),
        ("multi", "OK"),
    ]);
    shell.check(&[
        (
            "exec",
            &format!(
                "-EXECABORT Transaction discarded because of: {}",
                &down[1..]
            ),
        ),
        ("eval \"return 1\" 0", &down),
        ("info nothing", "\"\""),
    ]);

    shell.run("replicaof no one");
    other.check(&[("get z", "QUEUED"), ("exec", "[\"1\"]")]);
    assert_eq!(shell.run("dbsize"), "3");
    shell.server.engine.lock().expire_due();
    assert_eq!(shell.run("dbsize"), "2");
}

/// Sends a full copy with these keys, in Redis 8.8's format.
fn send_redis_8_copy(stream: &mut TcpStream, keys: &[u8]) {
    let data = [b"REDIS0014", keys, b"\xff\0\0\0\0\0\0\0\0"].concat();
    let head = format!("+FULLRESYNC {} 100\r\n${}\r\n", "a".repeat(40), data.len());
    stream.write_all(head.as_bytes()).expect("written");
    stream.write_all(&data).expect("written");
}

#[test]
fn a_value_of_an_unsupported_type_is_skipped_and_reported() {
    let (mut shell, _runtime, _dir) = service();
    let source = FakeSource::new();
    shell.run(&format!("replicaof 127.0.0.1 {}", source.port()));
    let (_, mut stream) = source.accept_replica();

    // Three keys in RDB format: an array (the unsupported type), an empty set and a string.
    let keys = b"\x1c\x01a\x01\x00\x00\x03\x01x\x02\x01e\x00\x00\x01k\x01v";
    send_redis_8_copy(&mut stream, keys);
    wait_for_reply(&mut shell, "get k", "\"v\"");

    let changes = [
        "XADD s IDMP p i 1-0 f v",
        "MULTI",
        "XADD s IDMP p i * f v",
        "XCFGSET s IDMP-MAXSIZE 5",
        "EXEC",
        "SET k w",
    ];
    send_changes(&mut stream, &changes);
    wait_for_reply(&mut shell, "get k", "\"w\"");

    assert_eq!(shell.run("xlen s"), "1");
    assert_eq!(shell.info("pontoon", "source_unapplied_changes"), "1");
    assert_eq!(
        shell.info("pontoon", "source_last_unapplied"),
        "key a: unsupported value of the type array in database 0"
    );
}

#[test]
fn replication_waits_for_the_cluster_version_that_it_needs() {
    let (mut shell, _runtime, _dir) = service();
    shell.server.engine.lock().ks.set_cluster_version(1);
    let source = FakeSource::new();
    shell.run("set own 1");
    shell.run(&format!("replicaof 127.0.0.1 {}", source.port()));

    let (_, mut stream) = source.accept_replica();
    let expiring = b"\x18\x01h\x00\x40\x94\x52\xa3\x03\x00\x00\x01\x01\x01f\x01v";
    send_redis_8_copy(&mut stream, expiring);
    let (_, mut stream) = source.accept_replica();
    let error = shell.info("pontoon", "source_error");
    assert!(error.contains("newer cluster version"), "{error}");
    assert_eq!(shell.run("get own"), "\"1\"");

    send_copy(&mut stream, &["hset h f v"]);
    wait_for_reply(&mut shell, "hget h f", "\"v\"");
    let applied = send_changes(&mut stream, &["SET a 1"]);
    wait_for_reply(&mut shell, "get a", "\"1\"");

    let changes = ["HPEXPIREAT h 4000000000000 FIELDS 1 f", "INCR a"];
    send_changes(&mut stream, &changes);
    shell.commit();
    let (psync_args, mut stream) = source.accept_replica();
    assert_eq!(psync_args, format!("{} {}", "a".repeat(40), 101 + applied));
    let error = shell.info("pontoon", "source_error");
    assert!(error.contains("cannot apply HPEXPIREAT"), "{error}");

    shell.server.engine.lock().ks.set_cluster_version(2);
    stream.write_all(b"+CONTINUE\r\n").expect("written");
    send_changes(&mut stream, &changes);
    wait_for_reply(&mut shell, "get a", "\"2\"");
    assert_eq!(shell.run("hpexpiretime h fields 1 f"), "[4000000000000]");
    assert_eq!(shell.info("pontoon", "source_unapplied_changes"), "0");
}
