//! Tests of the reads that share the engine's lock.

use std::collections::BTreeSet;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use pontoon_engine::command::table;
use pontoon_engine::command::testing::render;
use pontoon_engine::lock_times;
use pontoon_resp::{self as resp, Proto, ReplyBuffer, parse_value};

use crate::dispatch::shared::{ReadFinder, Reader, SharedRequest, admits};
use crate::testing::{Shell, TestNode, line, run, send};

const DATA: [&str; 8] = [
    "set string value pxat 99999999999999",
    "set number 42",
    "hset hash a 1 b 2",
    "rpush list a b c",
    "sadd set a b",
    "zadd zset 1 a 2 b 3 c",
    "xadd stream 1-1 f v",
    "xadd stream 2-1 f w",
];

/// One call of each command that can share the lock. `$` stands for the key.
const READS: [(&str, &str); 7] = [
    (
        "string",
        "get $, getrange $ 1 3, substr $ 0 0, strlen $, mget $ number list absent",
    ),
    (
        "number",
        "get $, exists $ $, type $, ttl $, pttl $, expiretime $, pexpiretime string",
    ),
    (
        "hash",
        "hexists $ a, hget $ b, hgetall $, hkeys $, hvals $, hlen $, hmget $ a z, hstrlen $ a",
    ),
    ("list", "lindex $ -1, llen $, lrange $ 0 1"),
    (
        "set",
        "scard $, sismember $ a, smembers $, smismember $ a z",
    ),
    (
        "zset",
        "zcard $, zcount $ 2 3, zlexcount $ - +, zmscore $ a z, zrange $ 0 -1 withscores, \
         zrangebylex $ - +, zrangebyscore $ (1 3, zrank $ b, zrevrange $ 0 0, zrevrangebylex $ + -, \
         zrevrangebyscore $ 3 2, zrevrank $ a withscore, zscore $ c",
    ),
    ("stream", "xlen $, xrange $ - + count 1, xrevrange $ + -"),
];

fn shell_with_data() -> Shell {
    let mut shell = Shell::new();
    for line in DATA {
        assert!(!shell.run(line).starts_with('-'), "{line}");
    }
    shell
}

/// Runs a line with the lock shared. Returns its reply, or `None` if it is declined.
fn read_shared(shell: &mut Shell, line: &str) -> Option<String> {
    let words = resp::words(line.as_bytes()).unwrap();
    let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let (server, session) = (&shell.server, &mut shell.session);
    let request = SharedRequest {
        spec: ReadFinder::default().find(server, args[0])?,
        args: &args,
        hint: None,
        slot: None,
    };

    let mut reader = Reader::begin(server, session).filter(|_| admits(server, session))?;
    let mut out = ReplyBuffer::new(Proto::Resp2);
    let is_served = reader.run(session, &request, &mut out);
    reader.end();

    assert_eq!(is_served, !out.as_slice().is_empty(), "{line}");
    let (reply, _) = parse_value(out.as_slice()).unwrap()?;
    Some(render(&reply))
}

/// Returns the lines of INFO that count reads.
fn counts(shell: &mut Shell) -> Vec<String> {
    let info = shell.run("info all");
    let is_count = |line: &&str| line.starts_with("keyspace_") || line.starts_with("cmdstat_get");
    let without_time = |line: &str| line.split(",usec").next().unwrap().to_string();
    let counts: Vec<_> = info
        .split("\\r\\n")
        .filter(is_count)
        .map(without_time)
        .collect();
    assert!(counts.len() >= 2, "{info}");
    counts
}

#[test]
fn each_read_has_the_same_reply_and_counts_as_with_the_exclusive_lock() {
    let (mut shared, mut exclusive) = (shell_with_data(), shell_with_data());
    let mut tested = BTreeSet::new();
    for (key, calls) in READS {
        for call in calls.split(", ") {
            tested.extend(call.split(' ').next());
            for line in [key, "absent"].map(|key| call.replace('$', key)) {
                let expected = exclusive.run(&line);
                assert_eq!(read_shared(&mut shared, &line), Some(expected), "{line}");
                assert_eq!(counts(&mut shared), counts(&mut exclusive), "{line}");
            }
        }
    }

    let declared = table::all().filter(|spec| spec.can_share_lock());
    assert_eq!(tested, declared.map(|spec| spec.full_name).collect());
}

#[test]
fn a_read_that_must_do_more_is_declined_without_a_trace() {
    let long_list = format!("rpush long{}", " element".repeat(2000));
    let cases = [
        ("ping", "get list"),
        ("ping", "get"),
        ("ping", "lrange list x y"),
        (&long_list, "lrange long 0 -1"),
        ("setrange string 1000000 x", "get string"),
        ("config set notify-keyspace-events Em", "mget string absent"),
        (
            "acl setuser default resetkeys ~number",
            "mget number string",
        ),
        ("client tracking on bcast", "get string"),
        ("client pause 100000 write", "set string other"),
        ("multi", "get string"),
    ];
    for (preparation, line) in cases {
        let mut shell = shell_with_data();
        let mut observer = Shell::of(&shell.server);
        assert!(!shell.run(preparation).starts_with('-'), "{preparation}");

        let before = counts(&mut observer);
        assert_eq!(read_shared(&mut shell, line), None, "{preparation}; {line}");
        assert_eq!(counts(&mut observer), before, "{preparation}; {line}");
    }
}

#[test]
fn an_expired_key_is_left_to_the_exclusive_lock_which_deletes_it() {
    let mut shell = Shell::new();
    shell.run("set key value px 1");
    while read_shared(&mut shell, "exists key").is_some_and(|reply| {
        assert_eq!(reply, "1");
        true
    }) {}

    assert_eq!(shell.run("exists key"), "0");
    assert_eq!(read_shared(&mut shell, "exists key").unwrap(), "0");
}

#[test]
fn shared_reads_count_as_uses_of_their_keys() {
    let mut shell = Shell::new();
    shell.run("config set maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0");
    shell.run("mset shared 1 exclusive 1 untouched 1");
    let unused = shell.run("object freq untouched");

    for _ in 0..100 {
        read_shared(&mut shell, "get shared").unwrap();
        read_shared(&mut shell, "exists untouched").unwrap();
    }
    for _ in 0..100 {
        shell.run("get exclusive");
    }

    assert_eq!(shell.run("object freq untouched"), unused);
    assert_ne!(shell.run("object freq shared"), unused);
    assert_eq!(
        shell.run("object freq shared"),
        shell.run("object freq exclusive")
    );
}

#[test]
fn two_threads_read_at_the_same_time() {
    let shell = shell_with_data();
    let both_have_the_lock = Barrier::new(2);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let reader = Reader::begin(&shell.server, &shell.session).unwrap();
                both_have_the_lock.wait();
                reader.end();
            });
        }
    });
}

#[test]
fn a_writer_is_not_starved_and_its_writes_are_read_whole_and_in_order() {
    let mut writer = Shell::new();
    writer.run("mset a 0 b 0");
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        for mut reader in [(); 3].map(|()| Shell::of(&writer.server)) {
            let is_done = &is_done;
            scope.spawn(move || {
                let mut newest = 0;
                while !is_done.load(SeqCst) {
                    let Some(reply) = read_shared(&mut reader, "mget a b") else {
                        continue;
                    };
                    let numbers = reply.split(|c: char| !c.is_ascii_digit());
                    let numbers: Vec<u32> = numbers.filter_map(|n| n.parse().ok()).collect();
                    assert!(numbers[0] == numbers[1] && numbers[0] >= newest, "{reply}");
                    newest = numbers[0];
                }
            });
        }

        for number in 1..=300 {
            writer.run(&format!("mset a {number} b {number}"));
        }
        is_done.store(true, SeqCst);
    });
}

#[test]
fn readers_are_turned_away_while_a_slow_one_keeps_a_writer_waiting() {
    let mut shell = shell_with_data();
    let server = shell.server.clone();
    let slow_session = Shell::of(&server).session;
    let slow_reader = Reader::begin(&server, &slow_session).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| drop(server.engine.try_lock().unwrap()));
        let reader = scope.spawn(|| while read_shared(&mut shell, "get number").is_some() {});
        reader.join().unwrap();
        slow_reader.end();
    });
    assert_eq!(read_shared(&mut shell, "exists number").unwrap(), "1");
}

#[test]
fn reads_share_the_lock_during_a_long_eviction() {
    let mut shell = Shell::new();
    let pairs: String = (0..20_000).map(|n| format!(" {n} value")).collect();
    shell.run(&format!("mset{pairs}"));
    let limit = shell.server.engine.lock().memory() - 500_000;
    shell.run(&format!(
        "config set maxmemory-policy allkeys-lru maxmemory {limit}"
    ));

    shell.run("get absent");
    assert_eq!(read_shared(&mut shell, "exists absent").unwrap(), "0");
    assert!(shell.server.engine.lock().memory() > limit);
}

fn shared_holds(node: &TestNode) -> u64 {
    let core = node.engine.lock();
    let mut holds = lock_times::by_cause(&core).into_iter();
    let (_, shared) = holds.find(|(cause, _)| *cause == "shared_reads").unwrap();
    shared.count()
}

#[test]
fn another_client_sees_a_write_only_after_its_commit() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let (mut writer, mut reader) = (node.client(), node.client());
        send(&mut writer, "SET k v\r\n").await;
        node.proposal().await;

        send(&mut reader, "EXISTS other\r\nEXISTS k\r\n").await;
        assert_eq!(line(&mut reader).await, ":0");
        assert_eq!(shared_holds(&node), 1);

        // Another primary takes over, so the write is undone.
        node.apply(2, &TestNode::new(false).lead(2, 1));
        assert_eq!(line(&mut reader).await, "", "it is disconnected");
    });
}

#[test]
fn without_a_lease_a_shared_read_waits_for_a_new_batch() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        node.lease.store(false, SeqCst);
        let mut client = node.client();

        send(&mut client, "EXISTS k\r\n").await;
        node.apply(2, &node.proposal().await);
        assert_eq!(line(&mut client).await, ":0");

        send(&mut client, "EXISTS k\r\n").await;
        node.proposal().await;
        node.apply(3, &TestNode::new(false).lead(2, 1));
        assert_eq!(line(&mut client).await, "", "it is disconnected");
        assert_eq!(shared_holds(&node), 2);
    });
}

#[test]
fn a_pipeline_continues_exclusively_after_its_reads() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        let reads = "STRLEN k\r\n".repeat(40);
        send(&mut client, &format!("{reads}SET k v\r\n{reads}*x\r\n")).await;
        node.apply(2, &node.proposal().await);

        for expected in [[":0"; 40].as_slice(), &["+OK"], &[":1"; 40]].concat() {
            assert_eq!(line(&mut client).await, expected);
        }
        assert!(line(&mut client).await.starts_with("-ERR Protocol error"));
        assert_eq!(shared_holds(&node), 1);
    });
}
