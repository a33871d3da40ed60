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

/// A listening source.
struct Script(TcpListener);

impl Script {
    fn new() -> Script {
        Script(TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    fn port(&self) -> u16 {
        self.0.local_addr().expect("its address").port()
    }

    /// Greets the next replica; what it asks PSYNC for, and its connection.
    fn greet(&self) -> (String, TcpStream) {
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

/// Gives a replica all data of a service that holds what these lines made.
fn give(stream: &mut TcpStream, lines: &[&str]) {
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

fn tell(stream: &mut TcpStream, lines: &[&str]) -> usize {
    let mut bytes = Vec::new();
    for line in lines {
        put_request(&mut bytes, &line.split(' ').collect::<Vec<_>>());
    }
    stream.write_all(&bytes).expect("written");
    bytes.len()
}

/// A client of a service whose source is followed as soon as there is one.
fn service() -> (Shell, tokio::runtime::Runtime, tempfile::TempDir) {
    let server: Arc<Server> = server(|_| {});
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let folder = tempfile::tempdir().expect("a folder");
    runtime.spawn(run(Arc::downgrade(&server), folder.path().to_path_buf()));
    (Shell::of(&server), runtime, folder)
}

/// Commits what the follower does until a line is answered so.
fn until(shell: &mut Shell, line: &str, wanted: &str) {
    let end = Instant::now() + Duration::from_secs(20);
    loop {
        shell.commit();
        let reply = shell.run(line);
        if reply == wanted {
            return;
        }
        assert!(Instant::now() < end, "{line}: {reply}, not {wanted}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn data_and_changes_are_the_sources() {
    let (mut shell, _runtime, _folder) = service();
    let source = Script::new();
    shell.run("set own 1");
    assert_eq!(
        shell.run(&format!("replicaof 127.0.0.1 {}", source.port())),
        "OK"
    );
    let (asked, mut stream) = source.greet();
    assert_eq!(asked, "? -1");
    give(
        &mut stream,
        &["set a 1", "rpush l x y", "select 3", "sadd s m"],
    );
    until(&mut shell, "lrange l 0 -1", "[\"x\", \"y\"]");
    shell.check(&[
        ("get own", "nil"),
        ("set a 2", &readonly()),
        ("dbsize", "2"),
    ]);
    // What a transaction of it does, and a key whose time has come at once and that it keeps.
    let sent = tell(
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
    until(&mut shell, "get a", "\"2\"");
    shell.check(&[
        ("get e", "\"v\""),
        ("select 3", "OK"),
        ("scard s", "2"),
        ("select 0", "OK"),
    ]);
    // It is told to have applied what is committed.
    let offset = (100 + sent).to_string();
    let end = Instant::now() + Duration::from_secs(20);
    while shell.info("replication", "slave_repl_offset") != offset {
        assert!(Instant::now() < end, "{sent} bytes are not applied");
        std::thread::sleep(Duration::from_millis(2));
    }
    // Its copy and its changes.
    let bytes = shell.info("stats", "total_net_repl_input_bytes");
    assert!(bytes.parse::<usize>().unwrap() > sent, "{bytes}");
    for (name, value) in [
        ("role", "slave"),
        ("master_link_status", "up"),
        ("master_sync_in_progress", "0"),
    ] {
        assert_eq!(shell.info("replication", name), value, "{name}");
    }
    // It goes on where it was left, and what was told before is not told again.
    drop(stream);
    let (asked, mut stream) = source.greet();
    assert_eq!(asked, format!("{} {}", "a".repeat(40), 101 + sent));
    stream.write_all(b"+CONTINUE\r\n").expect("written");
    tell(&mut stream, &["INCR a"]);
    until(&mut shell, "get a", "\"3\"");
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
fn rubbish_costs_no_data() {
    let (mut shell, _runtime, _folder) = service();
    let source = Script::new();
    shell.run("set own 1");
    shell.run(&format!("replicaof 127.0.0.1 {}", source.port()));
    let (_, mut stream) = source.greet();
    stream
        .write_all(b"+FULLRESYNC x 1\r\n$20\r\nREDIS0011 no file, no")
        .expect("written");
    drop(stream);
    // The next attempt: data that cannot be kept here.
    let (_, mut stream) = source.greet();
    give(
        &mut stream,
        &["config set databases 30", "select 20", "set k v"],
    );
    let (_, mut stream) = source.greet();
    assert_eq!(shell.run("get own"), "\"1\"");
    let error = shell.info("pontoon", "source_error");
    assert!(error.contains("CONFIG SET databases"), "{error}");
    give(&mut stream, &["set k v"]);
    until(&mut shell, "get k", "\"v\"");
    // A change that cannot be made is counted; one that no Redis replicates is not made.
    tell(
        &mut stream,
        &[
            "NONSENSE x",
            "CONFIG SET maxmemory 1",
            "LPUSH k x",
            "SET k w",
        ],
    );
    until(&mut shell, "get k", "\"w\"");
    assert_eq!(shell.info("stats", "unexpected_error_replies"), "3");
    // No stream at all.
    stream.write_all(b"*1\r\n:nonsense\r\n").expect("written");
    until(&mut shell, "replicaof no one", "OK");
    shell.check(&[("get k", "\"w\""), ("set k x", "OK")]);
}

#[test]
fn a_part_of_a_copy_is_seen_by_nobody() {
    let mut shell = Shell::new();
    shell.run("set part 1");
    shell.run("replicaof localhost 1");
    follower::keep_copying(&mut shell.server.engine.lock()).expect("kept");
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
fn who_follows_is_refused_as_by_a_replica() {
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
        // What stands behind it in the same transaction still runs.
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
    // Expired keys are not seen, and stay.
    until(&mut shell, "get x", "nil");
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
fn give_redis_8(stream: &mut TcpStream, keys: &[u8]) {
    let data = [b"REDIS0014", keys, b"\xff\0\0\0\0\0\0\0\0"].concat();
    let head = format!("+FULLRESYNC {} 100\r\n${}\r\n", "a".repeat(40), data.len());
    stream.write_all(head.as_bytes()).expect("written");
    stream.write_all(&data).expect("written");
}

#[test]
fn a_value_of_an_unsupported_type_is_skipped_and_reported() {
    let (mut shell, _runtime, _folder) = service();
    let source = Script::new();
    shell.run(&format!("replicaof 127.0.0.1 {}", source.port()));
    let (_, mut stream) = source.greet();
    // An array, an empty set and a string.
    let keys = b"\x1c\x01a\x01\x00\x00\x03\x01x\x02\x01e\x00\x00\x01k\x01v";
    give_redis_8(&mut stream, keys);
    until(&mut shell, "get k", "\"v\"");
    let changes = [
        "XADD s IDMP p i 1-0 f v",
        "MULTI",
        "XADD s IDMP p i * f v",
        "XCFGSET s IDMP-MAXSIZE 5",
        "EXEC",
        "SET k w",
    ];
    tell(&mut stream, &changes);
    until(&mut shell, "get k", "\"w\"");
    assert_eq!(shell.run("xlen s"), "1");
    assert_eq!(shell.info("pontoon", "source_unapplied_changes"), "1");
    assert_eq!(
        shell.info("pontoon", "source_last_unapplied"),
        "key a: unsupported value of the type array in database 0"
    );
}

#[test]
fn replication_waits_for_the_cluster_version_that_it_needs() {
    let (mut shell, _runtime, _folder) = service();
    shell.server.engine.lock().ks.set_cluster_version(1);
    let source = Script::new();
    shell.run("set own 1");
    shell.run(&format!("replicaof 127.0.0.1 {}", source.port()));
    let (_, mut stream) = source.greet();
    let expiring = b"\x18\x01h\x00\x40\x94\x52\xa3\x03\x00\x00\x01\x01\x01f\x01v";
    give_redis_8(&mut stream, expiring);
    let (_, mut stream) = source.greet();
    let error = shell.info("pontoon", "source_error");
    assert!(error.contains("newer cluster version"), "{error}");
    assert_eq!(shell.run("get own"), "\"1\"");

    give(&mut stream, &["hset h f v"]);
    until(&mut shell, "hget h f", "\"v\"");
    let applied = tell(&mut stream, &["SET a 1"]);
    until(&mut shell, "get a", "\"1\"");
    let changes = ["HPEXPIREAT h 4000000000000 FIELDS 1 f", "INCR a"];
    tell(&mut stream, &changes);
    shell.commit();
    let (asked, mut stream) = source.greet();
    assert_eq!(asked, format!("{} {}", "a".repeat(40), 101 + applied));
    let error = shell.info("pontoon", "source_error");
    assert!(error.contains("cannot apply HPEXPIREAT"), "{error}");

    shell.server.engine.lock().ks.set_cluster_version(2);
    stream.write_all(b"+CONTINUE\r\n").expect("written");
    tell(&mut stream, &changes);
    until(&mut shell, "get a", "\"2\"");
    assert_eq!(shell.run("hpexpiretime h fields 1 f"), "[4000000000000]");
    assert_eq!(shell.info("pontoon", "source_unapplied_changes"), "0");
}
