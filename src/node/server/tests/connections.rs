//! Tests of connections, with manual control over commits, the lease and the primary.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

use pontoon_engine::command::batch::Event;
use pontoon_engine::command::table::by_name;

use crate::conn::Conn;
use crate::testing::{self, TestNode, line, run, send};
use crate::{Clients, Session, pubsub};

#[test]
fn without_a_lease_a_batch_in_flight_proves_nothing() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET k old\r\n").await;
        let batch = node.proposal().await;

        // Simulate a pause of this leader, during which another commits its batch and acknowledges
        // a newer value. The old leader then resumes, and runs a read before it learns of that.
        node.lease.store(false, Ordering::SeqCst);
        send(&mut client, "GET k\r\n").await;
        node.wait_for_commands(2).await;
        node.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");

        let next = TestNode::new(false).lead(2, 1);
        node.apply(3, &next);
        assert_eq!(line(&mut client).await, "", "it is disconnected");
    });
}

/// A leader without a lease may already have been replaced, so a PUBLISH is delivered only after a
/// new batch commits and confirms its leadership.
#[test]
fn without_a_lease_a_message_waits_for_a_batch_that_came_after_it() {
    run(async {
        let node = TestNode::new(false);
        node.server.listen_to_engine();
        node.lead(1, 1);
        let mut client = node.client();
        let mut subscriber = node.client();
        send(&mut subscriber, "SUBSCRIBE c\r\n").await;
        for expected in ["*3", "$9", "subscribe", "$1", "c", ":1"] {
            assert_eq!(line(&mut subscriber).await, expected);
        }

        send(&mut client, "SET k v\r\n").await;
        let batch = node.proposal().await;
        node.lease.store(false, Ordering::SeqCst);
        send(&mut client, "PUBLISH c m\r\n").await;
        node.wait_for_commands(3).await;
        node.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");

        let mut early = [0; 1];
        let read = futures_util::FutureExt::now_or_never(subscriber.read(&mut early));
        assert!(read.is_none(), "{read:?} came without a lease");

        let proof = node.proposal().await;
        node.apply(3, &proof);
        assert_eq!(line(&mut client).await, ":1");
        for expected in ["*3", "$7", "message", "$1", "c", "$1", "m"] {
            assert_eq!(line(&mut subscriber).await, expected);
        }
    });
}

/// The connection closes without an error reply: drivers would treat an error as the command's
/// result, whereas they know how to handle a disconnect.
#[test]
fn a_write_in_flight_when_the_epoch_ends_closes_the_connection() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET a 1\r\n").await;
        let batch = node.proposal().await;

        send(&mut client, "INCR a\r\nPING\r\n").await;
        node.wait_for_commands(2).await;
        node.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");

        // The node is re-elected at once, as happens after delayed heartbeats.
        node.engine.lock().end_epoch();
        node.lead(2, 3);
        assert_eq!(line(&mut client).await, "", "it is disconnected");
    });
}

#[test]
fn a_blocked_reply_precedes_pushed_messages() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "CLIENT ID\r\nBLPOP k 0\r\n").await;
        let id = line(&mut client).await[1..].parse().unwrap();
        while !node.engine.lock().blocking.contains(id) {
            tokio::task::yield_now().await;
        }

        // The reply and the message are both ready when the connection next runs.
        node.engine.lock().unblock(id, |out| out.int(7));
        let target = node.server.clients.get(id).unwrap();
        target.send(Bytes::from_static(b"+told\r\n"));
        assert_eq!(line(&mut client).await, ":7");
        assert_eq!(line(&mut client).await, "+told");
    });
}

#[test]
fn a_watch_from_another_epoch_fails_exec_and_waits_for_no_batch_of_it() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();

        // Commit several batches, so that the next epoch's batch numbers are lower.
        for index in 2..5 {
            send(&mut client, "SET k v\r\n").await;
            let batch = node.proposal().await;
            node.apply(index, &batch);
            assert_eq!(line(&mut client).await, "+OK");
        }

        send(&mut client, "SET k v\r\nWATCH k\r\n").await;
        node.wait_for_commands(5).await;
        let batch = node.proposal().await;
        node.apply(5, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "+OK");

        node.engine.lock().end_epoch();
        node.lead(2, 6);
        send(&mut client, "MULTI\r\nEXEC\r\n").await;
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "*-1");
    });
}

#[test]
fn with_a_lease_a_read_waits_only_for_the_writes_that_it_saw() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET k v\r\n").await;
        let batch = node.proposal().await;

        send(&mut client, "GET k\r\n").await;
        node.wait_for_commands(2).await;
        node.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "$1");
        assert_eq!(line(&mut client).await, "v");

        send(&mut client, "GET k\r\n").await;
        assert_eq!(line(&mut client).await, "$1");
        assert_eq!(node.engine.lock().last_uncommitted_batch(), None);
    });
}

#[test]
fn a_linearizable_read_at_a_standby_waits_for_a_read_index() {
    run(async {
        let primary = TestNode::new(false);
        let open = primary.lead(1, 1);
        let mut writer = primary.client();
        send(&mut writer, "SET k v\r\n").await;
        let batch = primary.proposal().await;

        let standby = TestNode::new(true);
        standby.apply(1, &open);
        let mut client = standby.client();
        send(&mut client, "READONLY\r\nGET k\r\n").await;
        let request = standby.read_index_request().await;

        // This read arrives after the read index was requested, so that index does not cover it.
        send(&mut client, "GET k\r\n").await;
        standby.apply(2, &batch);
        request.send(Ok(2)).unwrap();
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "$1");
        assert_eq!(line(&mut client).await, "v");

        let request = standby.read_index_request().await;
        request.send(Err("it is silent".into())).unwrap();
        let reply = line(&mut client).await;
        assert!(
            reply.starts_with("-STALE") && reply.ends_with("it is silent"),
            "{reply}"
        );

        // An index that this node has not applied does not allow the read, so it asks again.
        send(&mut client, "GET k\r\n").await;
        standby.read_index_request().await.send(Ok(9)).unwrap();
        standby.read_index_request().await.send(Ok(2)).unwrap();
        assert_eq!(line(&mut client).await, "$1");
    });
}

/// A standby confirms the age of its data with a read index, even if its wall clock agrees with the
/// primary's.
#[test]
fn a_stale_read_needs_a_recent_read_index() {
    run(async {
        let primary = TestNode::new(false);
        let open = primary.lead(1, 1);
        let standby = TestNode::new(false);
        standby.apply(1, &open);
        let mut client = standby.client();

        send(&mut client, "READONLY\r\nGET k\r\n").await;
        let request = standby.read_index_request().await;
        request.send(Err("it is silent".into())).unwrap();
        assert_eq!(line(&mut client).await, "+OK");
        assert!(line(&mut client).await.starts_with("-STALE"));

        send(&mut client, "GET k\r\n").await;
        standby.read_index_request().await.send(Ok(1)).unwrap();
        assert_eq!(line(&mut client).await, "$-1");

        // This read is within the staleness limit, and needs no new read index.
        send(&mut client, "GET k\r\n").await;
        assert_eq!(line(&mut client).await, "$-1");
    });
}

#[test]
fn an_engine_pause_delays_commands_and_replies() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET k v\r\n").await;
        let batch = node.proposal().await;

        assert!(node.engine.pause.begin());
        assert!(!node.engine.pause.begin());
        node.apply(2, &batch);
        send(&mut client, "PING\r\n").await;
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }

        let mut early = [0; 1];
        let read = futures_util::FutureExt::now_or_never(client.read(&mut early));
        assert!(read.is_none(), "{read:?} came during the pause");
        assert_eq!(node.server.counters.commands.load(Ordering::SeqCst), 1);

        node.engine.pause.end();
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "+PONG");
    });
}

/// Published messages are held in memory until the earlier writes commit, so they count toward the
/// size limit of the pending batch.
#[test]
fn uncommitted_messages_cause_backpressure() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET k v\r\n").await;
        let first = node.proposal().await;

        let len = pontoon_common::limits::TURN_LEN_MAX / 8;
        let message = "x".repeat(len);
        let publish = format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\nc\r\n${len}\r\n{message}\r\n");
        for _ in 0..8 {
            assert!(!node.engine.crowded.active());
            let before = node.server.counters.commands.load(Ordering::SeqCst);
            send(&mut client, &publish).await;
            while node.server.counters.commands.load(Ordering::SeqCst) == before {
                tokio::task::yield_now().await;
            }
        }
        while !node.engine.crowded.active() {
            tokio::task::yield_now().await;
        }

        node.apply(2, &first);
        assert!(!node.engine.crowded.active());
        assert_eq!(line(&mut client).await, "+OK");
    });
}

#[test]
fn client_reply_skip_applies_to_a_blocking_command() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        let mut other = node.client();
        send(&mut client, "CLIENT REPLY SKIP\r\nBLPOP l 0\r\nPING\r\n").await;
        while node.server.counters.blocked.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }

        send(&mut other, "RPUSH l a\r\n").await;
        let batch = node.proposal().await;
        node.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+PONG");
    });
}

/// A client that writes faster than the log can commit is paused, but still gets the replies to its
/// earlier commands.
#[test]
fn a_full_batch_causes_backpressure() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET k v\r\n").await;
        let first = node.proposal().await;

        let len = pontoon_common::limits::TURN_LEN_MAX + 1;
        let value = "x".repeat(len);
        send(
            &mut client,
            &format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len}\r\n{value}\r\n"),
        )
        .await;
        while !node.engine.crowded.active() {
            tokio::task::yield_now().await;
        }

        send(&mut client, "PING\r\n").await;
        node.apply(2, &first);
        assert_eq!(line(&mut client).await, "+OK");
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(node.server.counters.commands.load(Ordering::SeqCst), 2);

        let proposal = node.engine.lock().take_proposal().expect("a full turn");
        for (index, payload) in (3..).zip(&proposal.payloads) {
            node.apply(index, payload);
        }
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "+PONG");
    });
}

#[test]
fn a_low_disk_rejects_growth_and_a_full_disk_rejects_all_writes() {
    use pontoon_common::disk_space::Space;
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();

        for (space, command, reply) in [
            (Space::Ok, "GET k\r\n", "$-1"),
            (
                Space::Low,
                "SET k v\r\n",
                "-MISCONF the disk is nearly full",
            ),
            (Space::Low, "GET k\r\n", "$-1"),
            (Space::Full, "GETDEL k\r\n", "-MISCONF the disk is full"),
            (Space::Full, "GET k\r\n", "$-1"),
        ] {
            node.server.disk.set(space);
            send(&mut client, command).await;
            let got = line(&mut client).await;
            assert!(got.starts_with(reply), "{got}");
        }

        // Deletes are accepted until a disk is completely full: either the primary's, or that of a
        // follower that is needed for a majority.
        for (own, others, command, refused) in [
            (Space::Low, Space::Ok, "GETDEL k\r\n", false),
            (Space::Ok, Space::Low, "GETDEL k\r\n", false),
            (Space::Ok, Space::Low, "SET k v\r\n", true),
            (Space::Low, Space::Full, "GETDEL k\r\n", true),
        ] {
            node.server.disk.set(own);
            node.server.disk.set_others(others);
            send(&mut client, command).await;
            let got = line(&mut client).await;
            assert_eq!(got.starts_with("-MISCONF"), refused, "{command}: {got}");
        }
    });
}

#[test]
fn subscriber_output_limits_are_configurable() {
    let clients = Clients::new(1);
    let new = || clients.add("a".into(), "b".into(), -1, 10).unwrap();
    let message = Bytes::from(vec![b'x'; 1000]);

    clients
        .bounds
        .set("normal 0 0 0 slave 1 2 3 pubsub 2500 0 0");
    let client = new();
    client.send(message.clone());
    client.send(message.clone());
    assert!(!client.killed());
    client.send(message.clone());
    assert!(client.killed(), "the hard limit");

    // A hard limit of 0 means the built-in maximum.
    clients.bounds.set("pubsub 0 1500 1");
    let client = new();
    for _ in 0..10 {
        client.send(message.clone());
    }
    assert!(!client.killed());
    std::thread::sleep(std::time::Duration::from_millis(1050));
    client.send(message.clone());
    assert!(client.killed(), "above the soft limit for a second");

    let client = new();
    client.send(message.clone());
    client.send(message.clone());
    assert_eq!(client.unread(), (2, 2000));
    clients.disconnect_slow_readers();
    assert!(!client.killed());
    std::thread::sleep(std::time::Duration::from_millis(1050));
    clients.disconnect_slow_readers();
    assert!(client.killed(), "even without a further message");

    // Reading restarts the soft limit's timer. A replica has its own limit.
    let client = new();
    let replica = new();
    for _ in 0..3 {
        client.send(message.clone());
        replica.send_within(message.clone(), 1 << 20);
    }
    while client.receive(std::task::Waker::noop()).is_some() {}

    std::thread::sleep(std::time::Duration::from_millis(1050));
    for _ in 0..3 {
        client.send(message.clone());
        replica.send_within(message.clone(), 1 << 20);
    }
    assert!(!client.killed() && !replica.killed());
}

#[test]
fn a_session_accumulates_its_tracking_prefixes() {
    let node = TestNode::new(false);
    let client = node.server.clients.add("a".into(), "b".into(), -1, 10);
    let mut session = Session::new(client.unwrap());
    for prefix in ["a:", "b:"] {
        let options = pontoon_engine::command::tracking::Options {
            broadcast: true,
            prefixes: [prefix.as_bytes().to_vec()].into(),
            ..Default::default()
        };
        session.track(&mut node.engine.lock(), Some(options));
    }
    // `tracked` is the copy of the options that is sent to the next primary after a failover.
    assert_eq!(session.tracking.options.unwrap().prefixes.len(), 2);
}

#[test]
fn a_client_that_never_reads_is_disconnected_at_the_limit() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let session = node.session();
        let client = session.client.clone();
        let (near, task) = node.connect(session);

        let message = Bytes::from(vec![b'x'; 100_000]);
        for _ in 0..500 {
            client.send(message.clone());
            tokio::task::yield_now().await;
        }
        assert!(client.killed());
        task.await.unwrap();
        drop(near);
    });
}

/// An unauthenticated client's input is limited even while a script holds the engine lock and BUSY
/// replies are disabled.
#[test]
fn input_of_an_unauthenticated_client_is_limited() {
    run(async {
        let server = testing::server(|o| o.password = b"secret".to_vec());
        server.live.busy_after_ms.store(0, Ordering::Relaxed);
        let flood = "PING\r\n".repeat(500_000);
        for long in [false, true] {
            assert!(!long || server.engine.long.begin());
            let (near, far) = tokio::io::duplex(1 << 16);
            let client = server.clients.add("test".into(), "test".into(), -1, 10);
            let session = Session::new(client.unwrap());
            tokio::task::spawn_local(Conn::open(far, server.clone(), session).run());
            let mut near = BufReader::new(near);

            let mut accepted = 0;
            for _ in 0..1000 {
                let rest = &flood.as_bytes()[accepted..];
                if let Some(more) = futures_util::FutureExt::now_or_never(near.write(rest)) {
                    accepted += more.unwrap();
                }
                tokio::task::yield_now().await;
            }
            assert!(accepted < 1 << 18, "{accepted} bytes, long script: {long}");
            if long {
                server.engine.long.end();
            }

            // Every request is answered once the client reads.
            for _ in 0..accepted / "PING\r\n".len() {
                assert!(line(&mut near).await.starts_with("-NOAUTH"));
            }
        }
    });
}

#[test]
fn a_client_with_unread_replies_still_times_out() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        node.server.live.timeout_s.store(1, Ordering::Relaxed);
        let mut client = node.client();
        // The reply is larger than the stream's buffer.
        let text = "x".repeat(100_000);
        let request = format!("*2\r\n$4\r\nECHO\r\n$100000\r\n{text}\r\n");
        send(&mut client, &request).await;
        while !node.server.clients.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn a_stale_timestamp_does_not_inflate_command_duration() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut session = node.session();
        // Set an old end time, such as the slow-script worker leaves in a session.
        session.timing.last_end = Instant::now().checked_sub(Duration::from_secs(1000));
        let mut client = node.connect(session).0;

        // An unknown command sets no end time, so PING could pick up the stale one as its start.
        send(&mut client, "NOSUCH\r\nPING\r\n").await;
        assert!(line(&mut client).await.starts_with("-ERR unknown"));
        assert_eq!(line(&mut client).await, "+PONG");
        let [_, took_us, ..] = node.server.counters.calls.at(by_name(b"ping").unwrap().id);
        assert!(took_us.load(Ordering::SeqCst) < 500_000_000);
    });
}

#[test]
fn messages_are_buffered_for_a_slow_client() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let session = node.session();
        let client = session.client.clone();
        let mut near = node.connect(session).0;

        let message = Bytes::from(vec![b'x'; 100_000]);
        for _ in 0..100 {
            client.send(message.clone());
            tokio::task::yield_now().await;
        }
        let mut all = vec![0; 100 * message.len()];
        near.read_exact(&mut all).await.unwrap();
        assert!(!client.killed());
    });
}

/// `rbs` of CLIENT LIST starts small, and reaches its maximum after a large reply.
#[test]
fn the_reply_buffer_capacity_is_reported() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        let large = format!("ECHO {}", "x".repeat(20_000));
        for (request, lines, room) in [("PING", 1, 1024), (large.as_str(), 2, 16 * 1024)] {
            send(&mut client, &format!("{request}\r\n")).await;
            for _ in 0..lines {
                line(&mut client).await;
            }
            assert_eq!(node.server.clients.list()[0].about.lock().room, room);
        }
    });
}

#[test]
fn settings_roll_back_with_their_batch_and_reach_standbys_on_commit() {
    run(async {
        let node = TestNode::new(false);
        let open = node.lead(1, 1);
        node.server.listen_to_engine();
        let timeout = |node: &TestNode| node.server.live.timeout_s.load(Ordering::Relaxed);

        let mut client = node.client();
        send(&mut client, "CONFIG SET timeout 7\r\n").await;
        let committed = node.proposal().await;
        node.apply(2, &committed);
        assert_eq!(line(&mut client).await, "+OK");

        send(&mut client, "CONFIG SET timeout 9 maxclients 3\r\n").await;
        node.wait_for_commands(2).await;
        let maxclients = |node: &TestNode| node.server.live.maxclients.load(Ordering::Relaxed);
        assert_eq!((timeout(&node), maxclients(&node)), (9, 3));
        node.engine.lock().end_epoch();
        assert_eq!((timeout(&node), maxclients(&node)), (7, 10));

        let standby = TestNode::new(false);
        standby.server.listen_to_engine();
        standby.apply(1, &open);
        assert_eq!(timeout(&standby), 0);
        standby.apply(2, &committed);
        assert_eq!(timeout(&standby), 7);
    });
}

/// A waker that blocks its caller until another task has run.
struct BlockingWaker(Mutex<std::sync::mpsc::Receiver<()>>);

impl Wake for BlockingWaker {
    fn wake(self: Arc<Self>) {
        let ran = self.0.lock().recv_timeout(Duration::from_secs(10));
        ran.expect("another task runs meanwhile");
    }
}

/// Committed events are delivered on Raft's thread, whose other tasks must not starve.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_during_a_large_fan_out() {
    let server = testing::server(|_| {});
    let client = server.clients.add("a".into(), "b".into(), -1, 10).unwrap();
    server
        .hub
        .subscribe(pubsub::Kind::Channel, b"last", &client);

    let (ran, other) = std::sync::mpsc::channel();
    let waker = Waker::from(Arc::new(BlockingWaker(Mutex::new(other))));
    assert!(client.receive(&waker).is_none());

    let delivery = tokio::spawn(async move {
        let mut core = server.engine.lock();
        let before = std::iter::repeat_n(&b"news"[..], 200_000);
        for channel in before.chain([&b"last"[..]]) {
            core.publish(Event::Publish {
                channel: Bytes::from_static(channel),
                payload: Bytes::new(),
                sharded: false,
            });
        }
        core.schedule_events();
    });
    tokio::spawn(async move { ran.send(()) });
    delivery.await.unwrap();
    assert_eq!(client.unread().0, 1);
}
