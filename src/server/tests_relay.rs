//! Tests of clients of a standby, with two nodes and a manually replicated log.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};

use pontoon_net::transport::Stream;

use super::forward::{self, Dial};
use super::tests::{World, line, run, send};
use super::*;

/// The way to a primary in this process.
pub(super) struct Way(pub Arc<Server>);

impl Dial for Way {
    fn dial(&self, _: u64) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::task::spawn_local(forward::accept(self.0.clone(), Box::new(far)));
        Box::pin(async { Ok(Box::new(near) as Stream) })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        Box::pin(async { Ok(self.0.engine.lock().applied.0) })
    }
}

/// Has a node lead in a term, whose batches commit at once; answers its log.
fn commits(world: &World, term: u64) -> Rc<RefCell<Vec<Bytes>>> {
    let log = Rc::new(RefCell::new(vec![world.lead(term, 1)]));
    let engine = world.server.engine.clone();
    let written = log.clone();
    tokio::task::spawn_local(async move {
        loop {
            let proposal = engine.lock().take_proposal();
            for payload in proposal.into_iter().flat_map(|p| p.payloads) {
                written.borrow_mut().push(payload.clone());
                let index = written.borrow().len() as u64;
                engine.lock().apply(index, 1, &payload).expect("applies");
            }
            tokio::task::yield_now().await;
        }
    });
    log
}

/// A primary whose batches commit at once, and a standby that applies them when it is told to.
struct Pair {
    primary: World,
    standby: World,
    log: Rc<RefCell<Vec<Bytes>>>,
}

impl Pair {
    fn new() -> Pair {
        let primary = World::new(false);
        let log = commits(&primary, 1);
        let standby = World::beside(Arc::new(Way(primary.server.clone())));
        for world in [&primary, &standby] {
            world.server.listen_to_engine();
        }
        let pair = Pair {
            primary,
            standby,
            log,
        };
        pair.catch_up();
        pair
    }

    /// The standby applies what it lacks.
    fn catch_up(&self) {
        let from = self.standby.server.engine.lock().applied.0;
        for (at, payload) in self.log.borrow().iter().enumerate().skip(from as usize) {
            self.standby.apply(at as u64 + 1, payload);
        }
    }
}

/// Everything that a client is sent until the request is answered, line by line.
async fn ask(client: &mut BufReader<DuplexStream>, request: &str) -> String {
    send(client, &format!("{request}\r\nECHO over\r\n")).await;
    let mut lines = Vec::new();
    loop {
        match line(client).await {
            end if end == "over" => break,
            other => lines.push(other),
        }
    }
    lines.pop();
    lines.join(" ")
}

const FORGET_K: &str = ">2 $10 invalidate *1 $1 k";
const FORGET_ALL: &str = ">2 $10 invalidate _";

#[test]
fn a_client_of_a_standby_is_one_of_the_services_clients() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        assert_eq!(ask(&mut client, "CLIENT SETNAME me").await, "+OK");
        let mut other = pair.primary.client();
        for asked in [&mut client, &mut other] {
            let list = ask(asked, "CLIENT LIST").await;
            assert_eq!(list.matches("name=me ").count(), 1, "{list}");
            assert_eq!(list.matches("id=").count(), 2, "{list}");
        }
        let id = ask(&mut client, "CLIENT ID").await;
        assert_eq!(id, format!(":{}", 2_u64 << 40 | 1));
        assert_eq!(
            ask(&mut other, &format!("CLIENT KILL ID {}", &id[1..])).await,
            ":1"
        );
        assert_eq!(line(&mut client).await, "", "it is disconnected");
    });
}

#[test]
fn a_client_that_reads_at_standbys_comes_back_to_its_own() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        assert_eq!(ask(&mut client, "SET k old").await, "+OK");
        pair.catch_up();
        assert_eq!(pair.primary.server.clients.len(), 1);
        // What is sent behind it is the standby's, too.
        assert_eq!(ask(&mut client, "READONLY\r\nGET k").await, "+OK $3 old");
        while !pair.primary.server.clients.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&mut client, "SELECT 0\r\nGET k").await, "+OK $3 old");
        assert!(pair.primary.server.clients.is_empty());
        // A transaction is not torn apart.
        let torn = "READWRITE\r\nMULTI\r\nSET k new\r\nREADONLY\r\nEXEC";
        assert_eq!(
            ask(&mut client, torn).await,
            "+OK +OK +QUEUED +QUEUED *2 +OK +OK"
        );
    });
}

#[test]
fn without_a_primary_a_standby_says_what_it_can() {
    run(async {
        let alone = World::beside(World::new(false).server.relay.clone());
        let mut client = alone.client();
        assert_eq!(
            ask(&mut client, "CLIENT SETNAME me\r\nCLIENT GETNAME").await,
            "+OK $2 me"
        );
    });
}

/// That the standby applies a change later than the primary did, or earlier, makes no difference to who caches.
#[test]
fn a_change_is_told_once_through_a_standby() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        let mut writer = pair.primary.client();
        ask(&mut client, "HELLO 3").await;
        assert_eq!(ask(&mut client, "CLIENT TRACKING ON").await, "+OK");
        ask(&mut writer, "SET k 1").await;
        assert_eq!(ask(&mut client, "GET k").await, "$1 1");
        pair.catch_up();
        assert_eq!(
            ask(&mut client, "PING").await,
            "+PONG",
            "it has read that change"
        );
        ask(&mut writer, "SET k 2").await;
        assert_eq!(ask(&mut client, "PING").await, format!("{FORGET_K} +PONG"));
        pair.catch_up();
        assert_eq!(ask(&mut client, "GET k").await, "$1 2");
    });
}

#[test]
fn another_client_is_told_of_what_one_of_a_standby_read() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        let mut other = pair.standby.client();
        ask(&mut other, "HELLO 3").await;
        let id = ask(&mut other, "CLIENT ID").await;
        let redirect = format!("CLIENT TRACKING ON REDIRECT {}", &id[1..]);
        assert_eq!(ask(&mut client, &redirect).await, "+OK");
        ask(&mut client, "GET k").await;
        ask(&mut pair.primary.client(), "SET k 1").await;
        assert_eq!(ask(&mut other, "PING").await, format!("{FORGET_K} +PONG"));
    });
}

/// What a client read at a standby nobody watches over once it is the primary's, and the other way round.
#[test]
fn a_cache_does_not_outlive_who_watched_over_it() {
    run(async {
        let pair = Pair::new();
        let mut client = pair.standby.client();
        let mut writer = pair.primary.client();
        ask(&mut client, "HELLO 3").await;
        assert_eq!(
            ask(&mut client, "READONLY\r\nCLIENT TRACKING ON\r\nGET k").await,
            "+OK +OK _"
        );
        ask(&mut writer, "SET k 1").await;
        assert_eq!(
            ask(&mut client, "PING").await,
            "+PONG",
            "not applied here yet"
        );
        pair.catch_up();
        assert_eq!(ask(&mut client, "GET k").await, format!("{FORGET_K} $1 1"));
        assert_eq!(
            ask(&mut client, "SET other 1").await,
            format!("{FORGET_ALL} +OK")
        );
        assert_eq!(ask(&mut client, "GET k").await, "$1 1");
        assert_eq!(
            ask(&mut client, "READONLY").await,
            format!("+OK {FORGET_ALL}")
        );
        ask(&mut writer, "SET k 2").await;
        assert_eq!(ask(&mut client, "PING").await, "+PONG");
    });
}

/// The ways between nodes of this process, by their numbers. One that is not there takes connections and never reads.
#[derive(Default)]
struct Ways {
    nodes: Mutex<BTreeMap<u64, Arc<Server>>>,
    silent: Mutex<Vec<DuplexStream>>,
}

impl Dial for Ways {
    fn dial(
        &self,
        node: u64,
    ) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        let (near, far) = tokio::io::duplex(1 << 10);
        match self.nodes.lock().get(&node) {
            Some(server) => {
                tokio::task::spawn_local(forward::accept(server.clone(), Box::new(far)));
            }
            None => self.silent.lock().push(far),
        }
        Box::pin(async { Ok(Box::new(near) as Stream) })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        Box::pin(async { Err("nobody asks".into()) })
    }
}

/// Nodes 1 to 3, of which the first leads.
fn three() -> (Arc<Ways>, [World; 3]) {
    let ways = Arc::new(Ways::default());
    let worlds = [1, 2, 3].map(|id| World::one_of(id, ways.clone()));
    for (id, world) in (1..).zip(&worlds) {
        ways.nodes.lock().insert(id, world.server.clone());
    }
    commits(&worlds[0], 1);
    (ways, worlds)
}

async fn waits(world: &World, clients: usize) {
    while world.server.engine.lock().blocking.len() != clients {
        tokio::task::yield_now().await;
    }
}

/// The second leads from now on, and all hear of it.
fn hand_over(worlds: &[World; 3]) {
    worlds[0].server.engine.lock().end_epoch();
    commits(&worlds[1], 2);
    worlds.iter().for_each(|world| world.hears_of(2));
}

#[test]
fn who_waits_when_the_primary_changes_is_served_by_the_next_in_its_turn() {
    run(async {
        let (_ways, worlds) = three();
        let mut clients = [&worlds[0], &worlds[2]].map(World::client);
        for client in &mut clients {
            send(client, "BLPOP k 0\r\nLLEN k\r\n").await;
        }
        waits(&worlds[0], 2).await;
        hand_over(&worlds);
        waits(&worlds[1], 2).await;
        let mut giver = worlds[1].client();
        for (at, client) in clients.iter_mut().enumerate() {
            // Half a request that was sent meanwhile is one with its other half.
            send(client, "PI").await;
            assert_eq!(ask(&mut giver, &format!("LLEN k{at}")).await, ":0");
        }
        assert_eq!(ask(&mut giver, "RPUSH k a b c").await, ":3");
        let mut got = Vec::new();
        for client in &mut clients {
            for wanted in ["*2", "$1", "k", "$1"] {
                assert_eq!(line(client).await, wanted);
            }
            got.push(line(client).await);
            assert_eq!(line(client).await, ":1");
            send(client, "NG\r\n").await;
            assert_eq!(line(client).await, "+PONG");
        }
        got.sort();
        assert_eq!(got, ["a", "b"]);
    });
}

#[test]
fn a_capability_follows_its_client_to_the_next_primary() {
    run(async {
        let (_ways, worlds) = three();
        let mut clients = [&worlds[0], &worlds[2]].map(World::client);
        for client in &mut clients {
            assert_eq!(ask(client, "CLIENT CAPA REDIRECT").await, "+OK");
            send(client, "BLPOP k 0\r\n").await;
        }
        waits(&worlds[0], 2).await;
        hand_over(&worlds);
        waits(&worlds[1], 2).await;
        let list = ask(&mut worlds[1].client(), "CLIENT LIST CAPA r").await;
        assert_eq!(list.matches("id=").count(), 2, "{list}");
    });
}

#[test]
fn who_left_while_the_primary_changed_is_served_nothing() {
    run(async {
        let (_ways, worlds) = three();
        let mut client = worlds[0].client();
        send(&mut client, "BLPOP k 0\r\n").await;
        waits(&worlds[0], 1).await;
        // Both come to this node at once, as when it was paused.
        worlds[0].server.engine.lock().end_epoch();
        drop(client);
        commits(&worlds[1], 2);
        let mut giver = worlds[1].client();
        assert_eq!(ask(&mut giver, "RPUSH k a").await, ":1");
        worlds.iter().for_each(|world| world.hears_of(2));
        while !worlds[0].server.clients.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&mut giver, "LLEN k").await, ":1");
    });
}

/// What a client waits for may follow from what is taken back.
#[test]
fn who_waits_for_what_follows_an_entry_that_did_not_commit_is_told() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut writer = world.client();
        let mut reader = world.client();
        send(&mut writer, "XADD s 5 f v\r\n").await;
        world.ran(1).await;
        send(&mut reader, "XREAD BLOCK 0 STREAMS s $\r\n").await;
        waits(&world, 1).await;
        world.server.engine.lock().end_epoch();
        assert!(line(&mut reader).await.starts_with("-UNBLOCKED"));
        assert_eq!(line(&mut writer).await, "", "it is disconnected");
    });
}

#[test]
fn a_node_of_the_version_before_is_told_that_its_client_was_not_served() {
    run(async {
        let (ways, worlds) = three();
        let mut stream = ways.dial(1).await.unwrap();
        let before = forward::Preamble {
            authenticated: true,
            user: "default".into(),
            framed: true,
            ..forward::Preamble::default()
        };
        stream.write_all(&before.encode()).await.unwrap();
        stream.write_all(b"BLPOP k 0\r\n").await.unwrap();
        waits(&worlds[0], 1).await;
        hand_over(&worlds);
        let mut told = Vec::new();
        while !String::from_utf8_lossy(&told).contains("-UNBLOCKED") {
            assert_ne!(stream.read_buf(&mut told).await.unwrap(), 0);
        }
    });
}

#[test]
fn a_subscriber_is_taken_over_where_its_user_is_there_yet() {
    run(async {
        let (ways, worlds) = three();
        let server = &worlds[0].server;
        let channel = Bytes::from_static(b"__redis__:invalidate");
        let told = |user: &str| forward::Preamble {
            authenticated: true,
            user: user.into(),
            names: [vec![channel.clone()], Vec::new(), Vec::new()],
            ..forward::Preamble::default()
        };
        let mut gone = ways.dial(1).await.unwrap();
        gone.write_all(&told("gone").encode()).await.unwrap();
        gone.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(server.hub.subscribers(&channel, false), 0);

        let mut stays = ways.dial(1).await.unwrap();
        stays.write_all(&told("default").encode()).await.unwrap();
        // Others' caches were watched over by nobody for a moment.
        let mut heard = [0; 49];
        stays.read_exact(&mut heard).await.unwrap();
        let text = String::from_utf8_lossy(&heard);
        assert!(text.contains("__redis__:invalidate"), "{text}");
        let clients = server.clients.list();
        assert_eq!(clients[0].about.lock().all_subscriptions(), 1);
    });
}

/// A primary that was stopped takes no more than the buffers between the nodes hold.
#[test]
fn a_request_is_not_stuck_on_its_way_to_a_primary_that_is_none_any_more() {
    run(async {
        let (ways, worlds) = three();
        ways.nodes.lock().remove(&1);
        let mut client = worlds[2].client();
        send(&mut client, &format!("SET k {}\r\n", "v".repeat(1 << 14))).await;
        while ways.silent.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        worlds[2].hears_of(2);
        assert_eq!(line(&mut client).await, "", "its outcome is not known");
    });
}

#[test]
fn a_read_that_a_deposed_primary_cannot_confirm_is_run_again() {
    run(async {
        let ways = Arc::new(Ways::default());
        let worlds = [1, 2, 3].map(|id| World::one_of(id, ways.clone()));
        for (id, world) in (1..).zip(&worlds) {
            ways.nodes.lock().insert(id, world.server.clone());
        }
        // Nothing commits here, so the read waits for the write.
        worlds[0].lead(1, 1);
        let mut writer = worlds[2].client();
        let mut reader = worlds[2].client();
        send(&mut writer, "INCR k\r\n").await;
        worlds[0].ran(1).await;
        send(&mut reader, "EXISTS k\r\n").await;
        worlds[0].ran(2).await;
        hand_over(&worlds);
        assert_eq!(line(&mut writer).await, "", "it is disconnected");
        assert_eq!(line(&mut reader).await, ":0");
    });
}

#[test]
fn a_read_that_no_primary_survives_is_not_repeated_for_ever() {
    run(async {
        let (ways, worlds) = three();
        ways.nodes.lock().remove(&1);
        let mut client = worlds[2].client();
        send(&mut client, "GET k\r\n").await;
        let mut attempts = 0;
        while !worlds[2].server.clients.is_empty() {
            attempts += ways.silent.lock().drain(..).count();
            tokio::task::yield_now().await;
        }
        assert_eq!((attempts, line(&mut client).await), (4, String::new()));
    });
}

#[test]
fn a_forwarded_client_that_leaves_between_two_primaries_pops_nothing() {
    run(async {
        let (_ways, worlds) = three();
        let mut client = worlds[2].client();
        send(&mut client, "BLPOP k 0\r\n").await;
        waits(&worlds[0], 1).await;
        // The standby gets the request back, but does not know the new primary yet.
        worlds[2].view.send_modify(|view| view.leader = None);
        worlds[0].server.engine.lock().end_epoch();
        commits(&worlds[1], 2);
        worlds[0].hears_of(2);
        while worlds[2].server.counters.returned.load(Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        drop(client);
        let mut giver = worlds[1].client();
        assert_eq!(ask(&mut giver, "RPUSH k a").await, ":1");
        worlds[2].hears_of(2);
        while !worlds[2].server.clients.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(ask(&mut giver, "LLEN k").await, ":1");
    });
}

#[test]
fn a_session_whose_user_was_deleted_on_its_way_is_closed_without_a_reply() {
    run(async {
        let (ways, _worlds) = three();
        let preamble = forward::Preamble {
            authenticated: true,
            user: "deleted".into(),
            ..forward::Preamble::default()
        };
        let mut stream = ways.dial(1).await.unwrap();
        stream.write_all(&preamble.encode()).await.unwrap();
        stream.write_all(b"GET k\r\n").await.unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, "");
    });
}

#[test]
fn without_a_new_primary_only_a_new_session_gets_an_error() {
    run(async {
        let (_ways, worlds) = three();
        let mut clients = [&worlds[0], &worlds[2]].map(World::client);
        for client in &mut clients {
            send(client, "BLPOP k 0\r\n").await;
        }
        waits(&worlds[0], 2).await;
        worlds[0].server.engine.lock().end_epoch();
        let mut new = worlds[0].client();
        send(&mut new, "GET k\r\n").await;
        assert!(line(&mut new).await.starts_with("-CLUSTERDOWN"));
        for client in &mut clients {
            assert_eq!(line(client).await, "", "it is disconnected");
        }
    });
}
