//! Tests of the gateway between mock clients and mock nodes that send their name and then echo.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use pontoon_admin_client::topology::{Address, GRACE, ObservedNode, SILENCE, Topology};
use pontoon_common::clock::Clock;
use pontoon_net::fd_passing;
use pontoon_net::tls::proxy::Key;
use pontoon_proto::{Member, StatusReply};

use super::{Gateway, Options, proxy};

/// An upstream that answers each connection with `name` (one byte) and echoes what follows.
async fn upstream(name: u8) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(&[name]).await.unwrap();
                let (mut r, mut w) = stream.split();
                let _ = tokio::io::copy(&mut r, &mut w).await;
                let _ = w.shutdown().await;
            });
        }
    });
    addr
}

fn status(role: &str, term: u64) -> StatusReply {
    StatusReply {
        role: role.into(),
        serving: role == "primary",
        term,
        ..StatusReply::default()
    }
}

fn node(client: &str, role: &str, term: u64) -> ObservedNode {
    ObservedNode {
        connected: true,
        heard: Some(Instant::now()),
        status: Some(status(role, term)),
        ..ObservedNode::new(Address {
            client: client.into(),
            peer: String::new(),
        })
    }
}

fn view(nodes: impl IntoIterator<Item = (u64, ObservedNode)>) -> Topology {
    let mut view = Topology {
        nodes: nodes.into_iter().collect(),
        primary: None,
    };
    view.settle(Instant::now());
    view
}

/// Node 1 is the primary, and the others are standbys that are caught up.
pub(crate) fn replicating<const N: usize>(addrs: [&str; N]) -> Topology {
    const INDEX: u64 = 50_000;
    let member = |id| Member {
        id,
        matched: INDEX,
        reachable: true,
        ..Member::default()
    };
    view((1..).zip(addrs).map(|(id, addr)| {
        let role = if id == 1 { "primary" } else { "standby" };
        let mut node = node(addr, role, 1);
        node.status = Some(StatusReply {
            state: "running".into(),
            leader: 1,
            committed: INDEX,
            applied: INDEX,
            members: (1..=N as u64).map(member).collect(),
            ..status(role, 1)
        });
        (id, node)
    }))
}

fn start(view: Topology, options: Options) -> (Gateway, watch::Sender<Topology>) {
    let (sender, receiver) = watch::channel(view);
    let gateway = Gateway::start(
        Options {
            threads: 2,
            ..options
        },
        receiver,
    )
    .unwrap();
    (gateway, sender)
}

/// Connects and reads the name of the upstream that was reached.
async fn connect(gateway: &Gateway) -> (TcpStream, u8) {
    let mut stream = TcpStream::connect(gateway.addr()).await.unwrap();
    let name = stream.read_u8().await.unwrap();
    (stream, name)
}

async fn echo(stream: &mut TcpStream, text: &[u8]) -> std::io::Result<()> {
    stream.write_all(text).await?;
    let mut back = vec![0; text.len()];
    stream.read_exact(&mut back).await?;
    assert_eq!(back, text);
    Ok(())
}

#[tokio::test]
async fn new_connections_follow_the_primary_and_old_ones_stay_with_a_node_that_answers() {
    let a = upstream(b'a').await;
    let b = upstream(b'b').await;
    let first = view([(1, node(&a, "primary", 1)), (2, node(&b, "standby", 1))]);
    let (gateway, sender) = start(first, Options::default());
    let (mut old, name) = connect(&gateway).await;
    assert_eq!(name, b'a');

    sender
        .send(view([
            (1, node(&a, "standby", 2)),
            (2, node(&b, "primary", 2)),
        ]))
        .unwrap();
    let (mut new, name) = connect(&gateway).await;
    assert_eq!(name, b'b');
    echo(&mut new, b"to the new primary").await.unwrap();
    echo(&mut old, b"relayed by the old one").await.unwrap();
    assert_eq!(gateway.connections(), 2);
}

#[tokio::test]
async fn connections_to_a_primary_that_does_not_know_that_it_is_deposed_are_cut() {
    let a = upstream(b'a').await;
    let b = upstream(b'b').await;
    let first = view([(1, node(&a, "primary", 1)), (2, node(&b, "standby", 1))]);
    let (gateway, sender) = start(first, Options::default());
    let (mut old, _) = connect(&gateway).await;

    let began = Instant::now();
    sender
        .send(view([
            (1, node(&a, "primary", 1)),
            (2, node(&b, "primary", 2)),
        ]))
        .unwrap();
    let mut byte = [0];
    let cut = tokio::time::timeout(Duration::from_secs(10), old.read(&mut byte))
        .await
        .unwrap();
    assert!(matches!(cut, Ok(0) | Err(_)), "{cut:?}");
    assert!(
        began.elapsed() >= GRACE,
        "it was given no time to say that it knows"
    );
    assert_eq!(connect(&gateway).await.1, b'b');
}

#[tokio::test]
async fn a_silent_node_keeps_its_connections_while_no_other_serves() {
    let a = upstream(b'a').await;
    let (gateway, sender) = start(view([(1, node(&a, "primary", 1))]), Options::default());
    let (mut old, _) = connect(&gateway).await;
    let mut silent = node(&a, "primary", 1);
    (silent.connected, silent.heard) = (false, None);
    sender.send(view([(1, silent)])).unwrap();
    tokio::time::sleep(GRACE * 2).await;
    echo(&mut old, b"still there").await.unwrap();
}

#[tokio::test]
async fn a_connection_waits_for_a_primary() {
    let a = upstream(b'a').await;
    let (gateway, sender) = start(view([(1, node(&a, "standby", 1))]), Options::default());
    let mut waiting = TcpStream::connect(gateway.addr()).await.unwrap();
    waiting.write_all(b"hello").await.unwrap();
    while gateway.connections() == 0 {
        tokio::task::yield_now().await;
    }
    sender.send(view([(1, node(&a, "primary", 2))])).unwrap();
    let mut got = [0; 6];
    waiting.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"ahello");
}

#[tokio::test]
async fn a_primary_that_refuses_connections_is_tried_until_it_accepts() {
    // A port that nobody listens on for now. An address of its own: no other test takes the port meanwhile.
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    drop(listener);
    let (gateway, _sender) = start(
        view([(1, node(&addr.to_string(), "primary", 1))]),
        Options::default(),
    );
    let mut waiting = TcpStream::connect(gateway.addr()).await.unwrap();
    while gateway.connections() == 0 {
        tokio::task::yield_now().await;
    }
    let listener = TcpListener::bind(addr).await.unwrap();
    let (mut accepted, _) = listener.accept().await.unwrap();
    accepted.write_all(b"!").await.unwrap();
    assert_eq!(waiting.read_u8().await.unwrap(), b'!');
}

#[tokio::test]
async fn without_a_primary_a_connection_is_closed_after_the_wait() {
    let options = Options {
        wait: Duration::from_millis(100),
        ..Options::default()
    };
    let (gateway, _sender) = start(Topology::default(), options);
    let began = Instant::now();
    let mut stream = TcpStream::connect(gateway.addr()).await.unwrap();
    let end = stream.read(&mut [0]).await;
    assert!(matches!(end, Ok(0) | Err(_)));
    assert!(began.elapsed() >= Duration::from_millis(100));
    while gateway.connections() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn one_connection_more_than_the_bound_is_closed_and_a_place_becomes_free_again() {
    let a = upstream(b'a').await;
    let options = Options {
        connections_max: 2,
        ..Options::default()
    };
    let (gateway, _sender) = start(view([(1, node(&a, "primary", 1))]), options);
    let (first, _) = connect(&gateway).await;
    let (mut second, _) = connect(&gateway).await;
    let mut third = TcpStream::connect(gateway.addr()).await.unwrap();
    assert!(matches!(third.read(&mut [0]).await, Ok(0) | Err(_)));
    echo(&mut second, b"unharmed").await.unwrap();
    drop(first);
    while gateway.connections() > 1 {
        tokio::task::yield_now().await;
    }
    let (mut fourth, _) = connect(&gateway).await;
    echo(&mut fourth, b"in its place").await.unwrap();
}

#[tokio::test]
async fn an_end_of_file_is_passed_on_and_the_other_direction_goes_on() {
    let a = upstream(b'a').await;
    let (gateway, _sender) = start(view([(1, node(&a, "primary", 1))]), Options::default());
    let (mut stream, _) = connect(&gateway).await;
    stream.write_all(b"last words").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"last words");
}

#[tokio::test]
async fn a_client_whose_node_ended_the_connection_holds_no_place() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (gateway, _sender) = start(view([(1, node(&addr, "primary", 1))]), Options::default());
    let mut client = TcpStream::connect(gateway.addr()).await.unwrap();
    let (mut accepted, _) = listener.accept().await.unwrap();
    accepted.write_all(b"!").await.unwrap();
    drop(accepted);
    assert_eq!(client.read_u8().await.unwrap(), b'!');
    while gateway.connections() > 0 {
        tokio::task::yield_now().await;
    }
    drop(client);
}

#[tokio::test]
async fn large_transfers_arrive_whole_through_both_sockets() {
    let a = upstream(b'a').await;
    let (gateway, _sender) = start(view([(1, node(&a, "primary", 1))]), Options::default());
    let (stream, _) = connect(&gateway).await;
    let sent: Vec<u8> = (0..8_000_003_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let (mut r, mut w) = stream.into_split();
    let copy = sent.clone();
    let writer = tokio::spawn(async move { w.write_all(&copy).await.map(|()| w) });
    let mut got = vec![0; sent.len()];
    r.read_exact(&mut got).await.unwrap();
    writer.await.unwrap().unwrap();
    assert!(got == sent);
}

#[tokio::test]
async fn what_a_slow_reader_does_not_take_stops_the_writer() {
    const PIPE: usize = 1000;
    let (mut client, mut a) = tokio::io::duplex(PIPE);
    let (mut b, mut server) = tokio::io::duplex(PIPE);
    tokio::spawn(async move { proxy::both(&mut a, &mut b).await });
    let mut written = 0_usize;
    // The writer gets as far as two pipes and what the pump keeps, and no further.
    while let Ok(n) =
        tokio::time::timeout(Duration::from_millis(200), client.write(&[7; 100])).await
    {
        written += n.unwrap();
        assert!(
            written <= 3 * PIPE,
            "{written} bytes went into two pipes of {PIPE}"
        );
    }
    assert!(written >= 2 * PIPE);
    let mut got = vec![0; written];
    server.read_exact(&mut got).await.unwrap();
    assert!(got.iter().all(|b| *b == 7));
    // And it goes on afterwards, in both directions.
    client.write_all(b"on").await.unwrap();
    let mut two = [0; 2];
    server.read_exact(&mut two).await.unwrap();
    server.write_all(&two).await.unwrap();
    client.read_exact(&mut two).await.unwrap();
    assert_eq!(&two, b"on");
}

#[tokio::test]
async fn a_primary_whose_clock_is_wrong_is_told_of_its_clients_by_that_clock() {
    const HOUR_MS: u64 = 3_600_000;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut ahead = node(&listener.local_addr().unwrap().to_string(), "primary", 1);
    let theirs_ms = Clock::system().wall_ms() + HOUR_MS;
    if let Some(status) = &mut ahead.status {
        status.wall_ms = theirs_ms;
    }
    let options = Options {
        proxy_key: Some(Key::of(&[7; 32])),
        ..Options::default()
    };
    let (gateway, _sender) = start(view([(1, ahead)]), options);
    let _client = TcpStream::connect(gateway.addr()).await.unwrap();
    let (mut accepted, _) = listener.accept().await.unwrap();
    // Of a client with an IPv4 address: last come the time and 32 bytes that prove it.
    let mut header = [0; 71];
    accepted.read_exact(&mut header).await.unwrap();
    let said = u64::from_be_bytes(header[31..39].try_into().unwrap());
    assert!((theirs_ms..theirs_ms + 60_000).contains(&said), "{said}");
}

#[test]
fn the_highest_term_that_serves_and_answers_is_the_primary() {
    let now = Instant::now();
    let mut v = view([
        (1, node("a", "primary", 4)),
        (2, node("b", "primary", 5)),
        (3, node("c", "standby", 5)),
    ]);
    assert_eq!(v.target(), Some((2, "b")));
    // Silence ends that; the deposed one is the best that is known.
    let later = now + SILENCE * 2;
    v.nodes.get_mut(&1).unwrap().heard = Some(later);
    assert!(v.settle(later));
    assert_eq!(v.target(), Some((1, "a")));
    // A primary that does not serve yet is none.
    v.nodes
        .get_mut(&1)
        .unwrap()
        .status
        .as_mut()
        .unwrap()
        .serving = false;
    assert!(v.settle(later));
    assert_eq!(v.target(), None);
    assert_eq!(v.nodes[&2].role(later), "unknown");
}

#[test]
fn connections_end_only_where_another_node_serves() {
    let mut v = view([(1, node("a", "standby", 5)), (2, node("b", "primary", 5))]);
    let all = || [1, 2, 9].into_iter();
    let now = Instant::now();
    assert_eq!(
        v.lost(all(), now),
        [9],
        "a node that is not known is lost, a standby that answers is not"
    );
    let later = now + SILENCE + GRACE;
    v.nodes.get_mut(&2).unwrap().heard = Some(later);
    assert_eq!(v.lost(all(), later), [1, 9], "a silent standby is lost");
    v.primary = None;
    assert!(
        v.lost(all(), later).is_empty(),
        "without a primary nothing is concluded"
    );
}

/// A node of this machine that takes connections itself: it answers each with the client's port, then echoes.
fn taker(cluster: &str, id: u64) -> tokio::task::JoinHandle<()> {
    let listener = fd_passing::listen(cluster, id).unwrap();
    tokio::spawn(async move {
        let gateway = fd_passing::accept(&listener).await.unwrap();
        let gateway = std::sync::Arc::new(gateway);
        let mut served = tokio::task::JoinSet::new();
        while let Ok(Some((number, socket))) = fd_passing::receive(&gateway).await {
            let tcp = std::net::TcpStream::from(socket);
            let mut tcp = TcpStream::from_std(tcp).unwrap();
            let gateway = gateway.clone();
            served.spawn(async move {
                tcp.write_u16(tcp.peer_addr().unwrap().port())
                    .await
                    .unwrap();
                let mut byte = [0];
                // A zero ends it from this side.
                while matches!(tcp.read(&mut byte).await, Ok(1)) && byte != [0] {
                    tcp.write_all(&byte).await.unwrap();
                }
                drop(tcp);
                gateway.writable().await.unwrap();
                gateway.try_write(&number.to_le_bytes()).unwrap();
            });
        }
    })
}

async fn handed(gateway: &Gateway) -> TcpStream {
    let mut stream = TcpStream::connect(gateway.addr()).await.unwrap();
    let port = stream.read_u16().await.unwrap();
    assert_eq!(port, stream.local_addr().unwrap().port(), "its own address");
    stream
}

fn handing(cluster: &str) -> Options {
    Options {
        cluster: Some(cluster.into()),
        ..Options::default()
    }
}

async fn ends(stream: &mut TcpStream) {
    let mut byte = [0];
    let read = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut byte));
    let read = read.await.expect("it goes on");
    assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
}

#[tokio::test]
async fn a_node_of_this_machine_has_the_connection_itself_and_it_outlives_the_gateway() {
    let cluster = format!("handed-{}", std::process::id());
    let _node = taker(&cluster, 1);
    let nowhere = "127.0.0.1:1";
    let first = view([(1, node(nowhere, "primary", 1))]);
    let (gateway, _sender) = start(first, handing(&cluster));
    let mut one = handed(&gateway).await;
    let mut other = handed(&gateway).await;
    echo(&mut one, b"hello").await.unwrap();
    assert_eq!(gateway.connections(), 2);
    other.write_all(&[0]).await.unwrap();
    ends(&mut other).await;
    while gateway.connections() > 1 {
        tokio::task::yield_now().await;
    }
    drop(gateway);
    echo(&mut one, b"without it").await.unwrap();
}

#[tokio::test]
async fn connections_that_were_handed_over_end_with_their_node() {
    let cluster = format!("lost-{}", std::process::id());
    let hangs = taker(&cluster, 1);
    let dies = taker(&cluster, 2);
    let nowhere = "127.0.0.1:1";
    let of = |first, second| {
        view([
            (1, node(nowhere, "primary", first)),
            (2, node(nowhere, "primary", second)),
        ])
    };
    let (gateway, sender) = start(of(2, 1), handing(&cluster));
    let mut old = handed(&gateway).await;
    // It believes in an older term, and is not asked.
    sender.send(of(2, 3)).unwrap();
    ends(&mut old).await;
    let mut new = handed(&gateway).await;
    dies.abort();
    ends(&mut new).await;
    drop(hangs);
}

#[tokio::test]
async fn a_node_that_takes_no_connections_gets_what_clients_say() {
    let a = upstream(b'a').await;
    let cluster = format!("elsewhere-{}", std::process::id());
    let (gateway, _sender) = start(view([(1, node(&a, "primary", 1))]), handing(&cluster));
    let (mut client, name) = connect(&gateway).await;
    assert_eq!(name, b'a');
    echo(&mut client, b"forwarded").await.unwrap();
}

fn start_with_replica(view: Topology) -> (Gateway, watch::Sender<Topology>) {
    let (sender, receiver) = watch::channel(view);
    let options = Options::default();
    let replica = Some(options.listen);
    let gateway = Gateway::start_with_replica(options, replica, receiver).unwrap();
    (gateway, sender)
}

async fn connect_replica(gateway: &Gateway) -> (TcpStream, u8) {
    let addr = gateway.replica_addr().unwrap();
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let name = stream.read_u8().await.unwrap();
    (stream, name)
}

#[tokio::test]
async fn the_replica_endpoint_follows_the_standbys_and_then_the_primary() {
    let (a, b, c) = (
        upstream(b'a').await,
        upstream(b'b').await,
        upstream(b'c').await,
    );
    let (gateway, sender) = start_with_replica(replicating([&a, &b, &c]));
    let (mut first, one) = connect_replica(&gateway).await;
    let (mut writer, primary) = connect(&gateway).await;
    let (mut second, two) = connect_replica(&gateway).await;
    assert_eq!([primary, one, two], *b"abc");

    sender.send(replicating([&a, &b])).unwrap();
    ends(&mut second).await;
    echo(&mut first, b"its standby is still a member")
        .await
        .unwrap();
    assert_eq!(connect_replica(&gateway).await.1, b'b');

    sender.send(replicating([&a])).unwrap();
    ends(&mut first).await;
    assert_eq!(connect_replica(&gateway).await.1, b'a');
    echo(&mut writer, b"unaffected").await.unwrap();
}

#[tokio::test]
async fn a_standby_that_refuses_connections_is_skipped() {
    let a = upstream(b'a').await;
    let (gateway, _sender) = start_with_replica(replicating([&a, "127.0.0.1:1"]));
    assert_eq!(connect_replica(&gateway).await.1, b'a');
}

#[tokio::test]
async fn a_replica_address_that_is_in_use_is_named() {
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = other.local_addr().unwrap();
    let view = watch::channel(Topology::default()).1;
    let started = Gateway::start_with_replica(Options::default(), Some(taken), view);
    let error = started.err().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
    assert!(error.to_string().contains(&taken.to_string()), "{error}");
}
