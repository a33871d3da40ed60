//! Tests of connections, with manual control over commits, the lease and the primary.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use pontoon_engine::command::Settings;
use pontoon_engine::command::batch::Event;
use pontoon_engine::command::table::CommandId;
use pontoon_keyspace::Keyspace;
use pontoon_keyspace::types::Seed;
use pontoon_net::transport::Stream;

use super::conn::Conn;
use super::forward::Dial;
use super::*;

/// What a test answers to a question for a read index.
type Answer = oneshot::Sender<Result<u64, String>>;

/// A primary that the test plays.
struct Played(mpsc::UnboundedSender<Answer>);

impl Dial for Played {
    fn dial(&self, _: u64) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        Box::pin(async { Err(std::io::Error::other("no other node here")) })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        let (tx, rx) = oneshot::channel();
        let _ = self.0.send(tx);
        Box::pin(async { rx.await.unwrap_or_else(|_| Err("gone".into())) })
    }
}

pub(super) struct World {
    pub(super) server: Arc<Server>,
    engine: Arc<Engine>,
    pub(super) lease: Arc<AtomicBool>,
    /// Connections that a test keeps open.
    pub(super) callers: Mutex<Vec<BufReader<DuplexStream>>>,
    asked: Mutex<mpsc::UnboundedReceiver<Answer>>,
    pub(super) view: watch::Sender<ClusterView>,
}

impl World {
    pub(super) fn new(linearizable: bool) -> World {
        let (questions, asked) = mpsc::unbounded_channel();
        World::made(
            linearizable,
            ClusterView::default(),
            Arc::new(Played(questions)),
            asked,
        )
    }

    /// A standby of a primary, number 2 beside number 1, that reaches it in this way.
    pub(super) fn beside(relay: Arc<dyn Dial>) -> World {
        World::one_of(2, relay)
    }

    /// A node of several, of which number 1 leads, that reaches the others in this way.
    pub(super) fn one_of(node_id: u64, relay: Arc<dyn Dial>) -> World {
        let view = ClusterView {
            node_id,
            ..ClusterView::default()
        };
        let world = World::made(true, view, relay, mpsc::unbounded_channel().1);
        world.hears_of(1);
        world
    }

    /// This node learns who leads.
    pub(super) fn hears_of(&self, id: u64) {
        let leader = Some(Peer {
            id,
            ..Peer::default()
        });
        self.view.send_modify(|view| view.leader = leader);
    }

    fn made(
        linearizable: bool,
        view: ClusterView,
        relay: Arc<dyn Dial>,
        asked: mpsc::UnboundedReceiver<Answer>,
    ) -> World {
        let clients = Clients::new(view.node_id.max(1));
        let seed = Seed::new(1, 2);
        let engine = Engine::new(Keyspace::new(16, seed), Settings::default());
        let empty = Keyspace::new(16, seed);
        engine.lock().reset(empty, Default::default(), (0, 0));
        let lease = Arc::new(AtomicBool::new(true));
        let held = lease.clone();
        engine.set_lease(move || held.load(Ordering::SeqCst));
        let (view_out, view) = watch::channel(view);
        let options = Options {
            password: Vec::new(),
            restricted: Default::default(),
            maxclients: 10,
            redirect: false,
            staleness_ms: 1000,
            linearizable,
            port: 0,
            scripting: true,
            functions: true,
            proxy_key: None,
            certificates: Vec::new(),
        };
        let server = Server::new(engine.clone(), options, clients, view, relay);
        World {
            server: Arc::new(server),
            engine,
            lease,
            callers: Mutex::default(),
            asked: Mutex::new(asked),
            view: view_out,
        }
    }

    /// As the leader of a term; answers its open entry.
    pub(super) fn lead(&self, term: u64, index: u64) -> Bytes {
        let open = self.engine.lock().open_epoch(term);
        self.apply(index, &open);
        assert!(self.engine.leading());
        open
    }

    pub(super) fn apply(&self, index: u64, payload: &Bytes) {
        self.engine.lock().apply(index, 1, payload).unwrap();
    }

    pub(super) fn client(&self) -> BufReader<DuplexStream> {
        self.connect(self.session()).0
    }

    /// A session that has logged in, and is not connected yet.
    fn session(&self) -> Session {
        let clients = &self.server.clients;
        let client = clients.add("test".into(), "test".into(), -1, 10).unwrap();
        let mut session = Session::new(client);
        session.authenticated = true;
        session
    }

    /// The client's end of a connection with this session, and the task that serves it.
    fn connect(&self, session: Session) -> (BufReader<DuplexStream>, JoinHandle<()>) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let conn = Conn::new(far, self.server.clone(), session);
        (BufReader::new(near), tokio::task::spawn_local(conn.run()))
    }

    /// Waits until this many commands were run.
    pub(super) async fn ran(&self, commands: u64) {
        while self.server.counters.commands.load(Ordering::SeqCst) < commands {
            tokio::task::yield_now().await;
        }
    }

    pub(super) async fn proposal(&self) -> Bytes {
        loop {
            if let Some(mut proposal) = self.engine.lock().take_proposal() {
                return proposal.payloads.remove(0);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn question(&self) -> Answer {
        loop {
            if let Ok(answer) = self.asked.lock().try_recv() {
                return answer;
            }
            tokio::task::yield_now().await;
        }
    }
}

pub(super) async fn line(client: &mut BufReader<DuplexStream>) -> String {
    let mut line = String::new();
    client.read_line(&mut line).await.unwrap();
    line.trim_end().to_string()
}

pub(super) async fn send(client: &mut BufReader<DuplexStream>, text: &str) {
    client.write_all(text.as_bytes()).await.unwrap();
}

/// Runs a test with connections as local tasks, bounded in time.
pub(super) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async {
        tokio::time::timeout(Duration::from_secs(20), test)
            .await
            .expect("the test ends in time");
    });
}

#[test]
fn without_a_lease_a_batch_in_flight_proves_nothing() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET k old\r\n").await;
        let batch = world.proposal().await;
        // Here this leader is stopped. Another commits its batch, and acknowledges a newer value. It goes on with what
        // had arrived, before it hears of all that.
        world.lease.store(false, Ordering::SeqCst);
        send(&mut client, "GET k\r\n").await;
        world.ran(2).await;
        world.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        let next = World::new(false).lead(2, 1);
        world.apply(3, &next);
        assert_eq!(line(&mut client).await, "", "it is disconnected");
    });
}

/// A leader that was stopped with a message to tell may have a successor, whose clients know better.
#[test]
fn without_a_lease_a_message_waits_for_a_batch_that_came_after_it() {
    run(async {
        let world = World::new(false);
        world.server.listen_to_engine();
        world.lead(1, 1);
        let mut client = world.client();
        let mut listener = world.client();
        send(&mut listener, "SUBSCRIBE c\r\n").await;
        for wanted in ["*3", "$9", "subscribe", "$1", "c", ":1"] {
            assert_eq!(line(&mut listener).await, wanted);
        }
        send(&mut client, "SET k v\r\n").await;
        let batch = world.proposal().await;
        world.lease.store(false, Ordering::SeqCst);
        send(&mut client, "PUBLISH c m\r\n").await;
        world.ran(3).await;
        world.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        let mut early = [0; 1];
        let read = futures_util::FutureExt::now_or_never(listener.read(&mut early));
        assert!(read.is_none(), "{read:?} came without a lease");
        let proof = world.proposal().await;
        world.apply(3, &proof);
        assert_eq!(line(&mut client).await, ":1");
        for wanted in ["*3", "$7", "message", "$1", "c", "$1", "m"] {
            assert_eq!(line(&mut listener).await, wanted);
        }
    });
}

/// A driver takes an error for the command's answer, and an application gives up on it; an end of the connection both know.
#[test]
fn a_write_in_flight_when_the_epoch_ends_gets_no_reply_and_nothing_behind_it_does() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET a 1\r\n").await;
        let batch = world.proposal().await;
        send(&mut client, "INCR a\r\nPING\r\n").await;
        world.ran(2).await;
        world.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        // It leads again at once, as after answers that were late.
        world.engine.lock().end_epoch();
        world.lead(2, 3);
        assert_eq!(line(&mut client).await, "", "it is disconnected");
    });
}

#[test]
fn who_waited_gets_its_reply_before_what_it_is_told_at_the_commit() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "CLIENT ID\r\nBLPOP k 0\r\n").await;
        let id = line(&mut client).await[1..].parse().unwrap();
        while world.engine.lock().blocking.get(id).is_none() {
            tokio::task::yield_now().await;
        }
        // Both are there when the session comes to look.
        world.engine.lock().unblock(id, |out| out.int(7));
        let told = world.server.clients.get(id).unwrap();
        told.send(Bytes::from_static(b"+told\r\n"));
        assert_eq!(line(&mut client).await, ":7");
        assert_eq!(line(&mut client).await, "+told");
    });
}

#[test]
fn a_watch_from_another_epoch_fails_exec_and_waits_for_no_batch_of_it() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        // So many that the next epoch's numbers are far below.
        for index in 2..5 {
            send(&mut client, "SET k v\r\n").await;
            let batch = world.proposal().await;
            world.apply(index, &batch);
            assert_eq!(line(&mut client).await, "+OK");
        }
        send(&mut client, "SET k v\r\nWATCH k\r\n").await;
        world.ran(5).await;
        let batch = world.proposal().await;
        world.apply(5, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "+OK");
        world.engine.lock().end_epoch();
        world.lead(2, 6);
        send(&mut client, "MULTI\r\nEXEC\r\n").await;
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "*-1");
    });
}

#[test]
fn under_the_lease_a_read_waits_for_what_it_saw_and_no_more() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET k v\r\n").await;
        let batch = world.proposal().await;
        send(&mut client, "GET k\r\n").await;
        world.ran(2).await;
        world.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "$1");
        assert_eq!(line(&mut client).await, "v");
        send(&mut client, "GET k\r\n").await;
        assert_eq!(line(&mut client).await, "$1");
        assert_eq!(world.engine.lock().unsettled(), None);
    });
}

#[test]
fn a_linearizable_read_at_a_standby_waits_for_the_primarys_word() {
    run(async {
        let primary = World::new(false);
        let open = primary.lead(1, 1);
        let mut writer = primary.client();
        send(&mut writer, "SET k v\r\n").await;
        let batch = primary.proposal().await;

        let standby = World::new(true);
        standby.apply(1, &open);
        let mut client = standby.client();
        send(&mut client, "READONLY\r\nGET k\r\n").await;
        let question = standby.question().await;
        // This one comes after the question: the answer does not cover it.
        send(&mut client, "GET k\r\n").await;
        standby.apply(2, &batch);
        question.send(Ok(2)).unwrap();
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "$1");
        assert_eq!(line(&mut client).await, "v");
        let question = standby.question().await;
        question.send(Err("it is silent".into())).unwrap();
        let reply = line(&mut client).await;
        assert!(
            reply.starts_with("-STALE") && reply.ends_with("it is silent"),
            "{reply}"
        );
        // An answer beyond what is applied here is no answer.
        send(&mut client, "GET k\r\n").await;
        standby.question().await.send(Ok(9)).unwrap();
        standby.question().await.send(Ok(2)).unwrap();
        assert_eq!(line(&mut client).await, "$1");
    });
}

/// However close the two nodes' wall clocks are.
#[test]
fn a_stale_read_needs_the_primarys_word_once_in_a_while() {
    run(async {
        let primary = World::new(false);
        let open = primary.lead(1, 1);
        let standby = World::new(false);
        standby.apply(1, &open);
        let mut client = standby.client();
        send(&mut client, "READONLY\r\nGET k\r\n").await;
        let question = standby.question().await;
        question.send(Err("it is silent".into())).unwrap();
        assert_eq!(line(&mut client).await, "+OK");
        assert!(line(&mut client).await.starts_with("-STALE"));
        send(&mut client, "GET k\r\n").await;
        standby.question().await.send(Ok(1)).unwrap();
        assert_eq!(line(&mut client).await, "$-1");
        // Nobody is asked again for this one.
        send(&mut client, "GET k\r\n").await;
        assert_eq!(line(&mut client).await, "$-1");
    });
}

#[test]
fn a_pause_holds_up_commands_and_replies() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET k v\r\n").await;
        let batch = world.proposal().await;
        assert!(world.engine.pause.begin());
        assert!(!world.engine.pause.begin());
        world.apply(2, &batch);
        send(&mut client, "PING\r\n").await;
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        let mut early = [0; 1];
        let read = futures_util::FutureExt::now_or_never(client.read(&mut early));
        assert!(read.is_none(), "{read:?} came during the pause");
        assert_eq!(world.server.counters.commands.load(Ordering::SeqCst), 1);
        world.engine.pause.end();
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "+PONG");
    });
}

/// So are messages, which nobody may see before the writes before them are committed.
#[test]
fn messages_that_wait_for_a_commit_have_a_bound() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET k v\r\n").await;
        let first = world.proposal().await;
        let len = pontoon_common::limits::TURN_LEN_MAX / 8;
        let message = "x".repeat(len);
        let publish = format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\nc\r\n${len}\r\n{message}\r\n");
        for _ in 0..8 {
            assert!(!world.engine.crowded.active());
            let before = world.server.counters.commands.load(Ordering::SeqCst);
            send(&mut client, &publish).await;
            while world.server.counters.commands.load(Ordering::SeqCst) == before {
                tokio::task::yield_now().await;
            }
        }
        while !world.engine.crowded.active() {
            tokio::task::yield_now().await;
        }
        world.apply(2, &first);
        assert!(!world.engine.crowded.active());
        assert_eq!(line(&mut client).await, "+OK");
    });
}

#[test]
fn the_one_reply_that_is_skipped_may_be_of_a_command_that_waits() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        let mut other = world.client();
        send(&mut client, "CLIENT REPLY SKIP\r\nBLPOP l 0\r\nPING\r\n").await;
        while world.server.counters.blocked.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        send(&mut other, "RPUSH l a\r\n").await;
        let batch = world.proposal().await;
        world.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+PONG");
    });
}

/// Who writes faster than the log takes it waits; what was executed is answered meanwhile.
#[test]
fn a_turn_has_a_bound() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET k v\r\n").await;
        let first = world.proposal().await;
        let len = pontoon_common::limits::TURN_LEN_MAX + 1;
        let value = "x".repeat(len);
        send(
            &mut client,
            &format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len}\r\n{value}\r\n"),
        )
        .await;
        while !world.engine.crowded.active() {
            tokio::task::yield_now().await;
        }
        send(&mut client, "PING\r\n").await;
        world.apply(2, &first);
        assert_eq!(line(&mut client).await, "+OK");
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(world.server.counters.commands.load(Ordering::SeqCst), 2);
        let proposal = world.engine.lock().take_proposal().expect("a full turn");
        for (index, payload) in (3..).zip(&proposal.payloads) {
            world.apply(index, payload);
        }
        assert_eq!(line(&mut client).await, "+OK");
        assert_eq!(line(&mut client).await, "+PONG");
    });
}

#[test]
fn a_disk_that_fills_refuses_what_grows_and_when_its_ballast_is_used_up_what_writes() {
    use pontoon_common::disk_space::Space;
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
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
            world.server.disk.set(space);
            send(&mut client, command).await;
            let got = line(&mut client).await;
            assert!(got.starts_with(reply), "{got}");
        }
        // What does not grow passes while there is room for it, here and at the followers that a majority needs.
        for (own, others, command, refused) in [
            (Space::Low, Space::Ok, "GETDEL k\r\n", false),
            (Space::Ok, Space::Low, "GETDEL k\r\n", false),
            (Space::Ok, Space::Low, "SET k v\r\n", true),
            (Space::Low, Space::Full, "GETDEL k\r\n", true),
        ] {
            world.server.disk.set(own);
            world.server.disk.set_others(others);
            send(&mut client, command).await;
            let got = line(&mut client).await;
            assert_eq!(got.starts_with("-MISCONF"), refused, "{command}: {got}");
        }
    });
}

#[test]
fn what_a_subscriber_may_leave_unread_is_a_setting() {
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
    assert!(client.killed(), "the hard bound");
    // It holds for those that are there, too, and none is no bound but the largest.
    clients.bounds.set("pubsub 0 1500 1");
    let client = new();
    for _ in 0..10 {
        client.send(message.clone());
    }
    assert!(!client.killed());
    std::thread::sleep(std::time::Duration::from_millis(1050));
    client.send(message.clone());
    assert!(client.killed(), "beyond the soft bound for a second");
    let client = new();
    client.send(message.clone());
    client.send(message.clone());
    assert_eq!(client.unread(), (2, 2000));
    clients.end_late();
    assert!(!client.killed());
    std::thread::sleep(std::time::Duration::from_millis(1050));
    clients.end_late();
    assert!(client.killed(), "also where nothing more is sent");
    // Read in between, it begins anew; a replica has a bound of its own.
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
fn a_session_knows_all_that_it_tracks() {
    let world = World::new(false);
    let client = world.server.clients.add("a".into(), "b".into(), -1, 10);
    let mut session = Session::new(client.unwrap());
    for prefix in ["a:", "b:"] {
        let options = pontoon_engine::command::tracking::Options {
            broadcast: true,
            prefixes: [prefix.as_bytes().to_vec()].into(),
            ..Default::default()
        };
        session.track(&mut world.engine.lock(), Some(options));
    }
    // Another primary gets this.
    assert_eq!(session.tracked.unwrap().prefixes.len(), 2);
}

#[test]
fn a_client_that_never_reads_is_disconnected_at_the_bound() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let session = world.session();
        let client = session.client.clone();
        let (near, task) = world.connect(session);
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

/// Also while a script has the engine and nobody is ever told BUSY.
#[test]
fn little_is_taken_from_who_has_not_logged_in_and_does_not_read() {
    run(async {
        let server = super::testing::server(|o| o.password = b"secret".to_vec());
        server.live.busy_after_ms.store(0, Ordering::Relaxed);
        let flood = "PING\r\n".repeat(500_000);
        for long in [false, true] {
            assert!(!long || server.engine.long.begin());
            let (near, far) = tokio::io::duplex(1 << 16);
            let client = server.clients.add("test".into(), "test".into(), -1, 10);
            let session = Session::new(client.unwrap());
            tokio::task::spawn_local(Conn::new(far, server.clone(), session).run());
            let mut near = BufReader::new(near);
            let mut taken = 0;
            for _ in 0..1000 {
                let rest = &flood.as_bytes()[taken..];
                if let Some(more) = futures_util::FutureExt::now_or_never(near.write(rest)) {
                    taken += more.unwrap();
                }
                tokio::task::yield_now().await;
            }
            assert!(taken < 1 << 18, "{taken} bytes, long script: {long}");
            if long {
                server.engine.long.end();
            }
            // All of it is answered once there is room.
            for _ in 0..taken / "PING\r\n".len() {
                assert!(line(&mut near).await.starts_with("-NOAUTH"));
            }
        }
    });
}

#[test]
fn who_leaves_replies_unread_is_idle_all_the_same() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        world.server.live.timeout_s.store(1, Ordering::Relaxed);
        let mut client = world.client();
        // More than the way to the client holds.
        let text = "x".repeat(100_000);
        let request = format!("*2\r\n$4\r\nECHO\r\n$100000\r\n{text}\r\n");
        send(&mut client, &request).await;
        while !world.server.clients.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn a_command_takes_no_longer_for_one_that_ran_before_it_elsewhere() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut session = world.session();
        // As a long script leaves it.
        session.ended = Instant::now().checked_sub(Duration::from_secs(1000));
        let mut client = world.connect(session).0;
        // The first is no command, whose end would be the beginning of the next.
        send(&mut client, "NOSUCH\r\nPING\r\n").await;
        assert!(line(&mut client).await.starts_with("-ERR unknown"));
        assert_eq!(line(&mut client).await, "+PONG");
        let [_, took_us, ..] = world.server.counters.calls.of(CommandId::Ping);
        assert!(took_us.load(Ordering::SeqCst) < 500_000_000);
    });
}

#[test]
fn what_a_slow_client_has_not_read_yet_is_kept_for_it() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let session = world.session();
        let client = session.client.clone();
        let mut near = world.connect(session).0;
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

/// As `rbs` of CLIENT LIST: little at first, and the most that is kept once a large reply was sent.
#[test]
fn the_room_that_replies_have_is_shown() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        let much = format!("ECHO {}", "x".repeat(20_000));
        for (request, lines, room) in [("PING", 1, 1024), (much.as_str(), 2, 16 * 1024)] {
            send(&mut client, &format!("{request}\r\n")).await;
            for _ in 0..lines {
                line(&mut client).await;
            }
            assert_eq!(world.server.clients.list()[0].about.lock().room, room);
        }
    });
}

#[test]
fn a_setting_that_did_not_commit_is_what_it_was_and_standbys_take_those_that_did() {
    run(async {
        let world = World::new(false);
        let open = world.lead(1, 1);
        world.server.listen_to_engine();
        let timeout = |world: &World| world.server.live.timeout_s.load(Ordering::Relaxed);
        let mut client = world.client();
        send(&mut client, "CONFIG SET timeout 7\r\n").await;
        let committed = world.proposal().await;
        world.apply(2, &committed);
        assert_eq!(line(&mut client).await, "+OK");
        send(&mut client, "CONFIG SET timeout 9 maxclients 3\r\n").await;
        world.ran(2).await;
        let most = |world: &World| world.server.live.maxclients.load(Ordering::Relaxed);
        assert_eq!((timeout(&world), most(&world)), (9, 3));
        world.engine.lock().end_epoch();
        assert_eq!((timeout(&world), most(&world)), (7, 10));

        let standby = World::new(false);
        standby.server.listen_to_engine();
        standby.apply(1, &open);
        assert_eq!(timeout(&standby), 0);
        standby.apply(2, &committed);
        assert_eq!(timeout(&standby), 7);
    });
}

/// Keeps who wakes it until another task has run.
struct Slow(Mutex<std::sync::mpsc::Receiver<()>>);

impl Wake for Slow {
    fn wake(self: Arc<Self>) {
        let ran = self.0.lock().recv_timeout(Duration::from_secs(10));
        ran.expect("another task runs meanwhile");
    }
}

/// Raft's are among them: its thread tells what has committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_very_much_is_told() {
    let server = testing::server(|_| {});
    let client = server.clients.add("a".into(), "b".into(), -1, 10).unwrap();
    server
        .hub
        .subscribe(pubsub::Kind::Channel, b"last", &client);
    let (ran, other) = std::sync::mpsc::channel();
    let waker = Waker::from(Arc::new(Slow(Mutex::new(other))));
    assert!(client.receive(&waker).is_none());
    let telling = tokio::spawn(async move {
        let mut core = server.engine.lock();
        let before = std::iter::repeat_n(&b"news"[..], 200_000);
        for channel in before.chain([&b"last"[..]]) {
            core.publish(Event::Publish {
                channel: Bytes::from_static(channel),
                payload: Bytes::new(),
                sharded: false,
            });
        }
        core.settle_events();
    });
    tokio::spawn(async move { ran.send(()) });
    telling.await.unwrap();
    assert_eq!(client.unread().0, 1);
}
