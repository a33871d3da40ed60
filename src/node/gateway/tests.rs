//! Tests of the gateway between mock clients and mock nodes that send their name and then echo.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use pontoon_admin_client::topology::{GRACE, SILENCE, Topology};
use pontoon_common::clock::Clock;
use pontoon_net::fd_passing;
use pontoon_net::tls::proxy::Key;

use super::testing::{node, replicating, topology};
use super::{Gateway, Options, proxy};

/// Starts a mock node and returns its address. The node sends each client the byte `name`, and then
/// echoes the client's data.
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

fn start(topology: Topology, options: Options) -> (Gateway, watch::Sender<Topology>) {
    let (sender, receiver) = watch::channel(topology);
    let gateway = Gateway::start(
        Options {
            threads: 2,
            ..options
        },
        None,
        receiver,
    )
    .unwrap();
    (gateway, sender)
}

/// Connects through the gateway. Returns the stream and the name of the mock node that answered.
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
async fn a_switchover_reroutes_new_connections_and_keeps_old_ones() {
    let a = upstream(b'a').await;
    let b = upstream(b'b').await;
    let first = topology([(1, node(&a, "primary", 1)), (2, node(&b, "standby", 1))]);
    let (gateway, sender) = start(first, Options::default());
    let (mut old, name) = connect(&gateway).await;
    assert_eq!(name, b'a');

    sender
        .send(topology([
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
async fn connections_to_a_stale_primary_are_closed() {
    let a = upstream(b'a').await;
    let b = upstream(b'b').await;
    let first = topology([(1, node(&a, "primary", 1)), (2, node(&b, "standby", 1))]);
    let (gateway, sender) = start(first, Options::default());
    let (mut old, _) = connect(&gateway).await;

    let started = Instant::now();
    sender
        .send(topology([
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
        started.elapsed() >= GRACE,
        "the connection was closed before the grace period ended"
    );
    assert_eq!(connect(&gateway).await.1, b'b');
}

#[tokio::test]
async fn an_unreachable_node_keeps_its_connections_while_there_is_no_primary() {
    let a = upstream(b'a').await;
    let (gateway, sender) = start(topology([(1, node(&a, "primary", 1))]), Options::default());
    let (mut old, _) = connect(&gateway).await;

    let mut silent = node(&a, "primary", 1);
    (silent.connected, silent.heard) = (false, None);
    sender.send(topology([(1, silent)])).unwrap();
    tokio::time::sleep(GRACE * 2).await;
    echo(&mut old, b"still there").await.unwrap();
}

#[tokio::test]
async fn a_connection_waits_for_a_primary() {
    let a = upstream(b'a').await;
    let (gateway, sender) = start(topology([(1, node(&a, "standby", 1))]), Options::default());
    let mut waiting = TcpStream::connect(gateway.addr()).await.unwrap();
    waiting.write_all(b"hello").await.unwrap();
    while gateway.connections() == 0 {
        tokio::task::yield_now().await;
    }

    sender
        .send(topology([(1, node(&a, "primary", 2))]))
        .unwrap();
    let mut got = [0; 6];
    waiting.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"ahello");
}

#[tokio::test]
async fn a_primary_that_refuses_connections_is_tried_until_it_accepts() {
    // Reserve a port and release it. No other test uses this IP address, so it stays free.
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    drop(listener);

    let (gateway, _sender) = start(
        topology([(1, node(&addr.to_string(), "primary", 1))]),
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

    let started = Instant::now();
    let mut stream = TcpStream::connect(gateway.addr()).await.unwrap();
    let end = stream.read(&mut [0]).await;
    assert!(matches!(end, Ok(0) | Err(_)));
    assert!(started.elapsed() >= Duration::from_millis(100));
    while gateway.connections() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn the_connection_limit_is_enforced_and_slots_are_reused() {
    let a = upstream(b'a').await;
    let options = Options {
        connections_max: 2,
        ..Options::default()
    };
    let (gateway, _sender) = start(topology([(1, node(&a, "primary", 1))]), options);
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
async fn a_half_close_is_forwarded() {
    let a = upstream(b'a').await;
    let (gateway, _sender) = start(topology([(1, node(&a, "primary", 1))]), Options::default());
    let (mut stream, _) = connect(&gateway).await;
    stream.write_all(b"last words").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"last words");
}

#[tokio::test]
async fn a_connection_closed_by_the_node_frees_its_slot() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (gateway, _sender) = start(
        topology([(1, node(&addr, "primary", 1))]),
        Options::default(),
    );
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
    let (gateway, _sender) = start(topology([(1, node(&a, "primary", 1))]), Options::default());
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
async fn a_reset_by_the_node_reaches_a_client_that_does_not_read() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (gateway, _sender) = start(
        topology([(1, node(&addr, "primary", 1))]),
        Options::default(),
    );
    let client = TcpStream::connect(gateway.addr()).await.unwrap();
    let (mut upstream, _) = listener.accept().await.unwrap();

    let stall = Duration::from_millis(200);
    while let Ok(written) = tokio::time::timeout(stall, upstream.write(&[7; 1 << 16])).await {
        written.unwrap();
    }
    let at_once = Some(Duration::ZERO);
    socket2::SockRef::from(&upstream)
        .set_linger(at_once)
        .unwrap();
    drop(upstream);

    let failed = client.ready(tokio::io::Interest::ERROR);
    let failed = tokio::time::timeout(Duration::from_secs(30), failed).await;
    assert!(failed.unwrap().unwrap().is_error());
}

#[tokio::test]
async fn a_slow_reader_applies_backpressure() {
    const PIPE: usize = 1000;
    let (mut client, mut a) = tokio::io::duplex(PIPE);
    let (mut b, mut server) = tokio::io::duplex(PIPE);
    tokio::spawn(async move { proxy::copy_bidirectional(&mut a, &mut b, |_, _| Ok(())).await });

    let mut written = 0_usize;
    // The writer blocks once both pipes and the proxy's buffer are full.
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

    // Copying resumes in both directions.
    client.write_all(b"on").await.unwrap();
    let mut two = [0; 2];
    server.read_exact(&mut two).await.unwrap();
    server.write_all(&two).await.unwrap();
    client.read_exact(&mut two).await.unwrap();
    assert_eq!(&two, b"on");
}

#[tokio::test]
async fn the_proxy_header_uses_the_clock_of_the_node() {
    const HOUR_MS: u64 = 3_600_000;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut ahead = node(&listener.local_addr().unwrap().to_string(), "primary", 1);
    let node_time_ms = Clock::system().wall_ms() + HOUR_MS;
    if let Some(status) = &mut ahead.status {
        status.wall_ms = node_time_ms;
    }

    let options = Options {
        proxy_key: Some(Key::of(&[7; 32])),
        ..Options::default()
    };
    let (gateway, _sender) = start(topology([(1, ahead)]), options);
    let _client = TcpStream::connect(gateway.addr()).await.unwrap();
    let (mut accepted, _) = listener.accept().await.unwrap();

    // An IPv4 header has 71 bytes, and ends with the timestamp and a 32-byte signature.
    let mut header = [0; 71];
    accepted.read_exact(&mut header).await.unwrap();
    let timestamp = u64::from_be_bytes(header[31..39].try_into().unwrap());
    assert!(
        (node_time_ms..node_time_ms + 60_000).contains(&timestamp),
        "{timestamp}"
    );
}

#[test]
fn the_reachable_primary_with_the_highest_term_is_the_target() {
    let now = Instant::now();
    let mut cluster = topology([
        (1, node("a", "primary", 4)),
        (2, node("b", "primary", 5)),
        (3, node("c", "standby", 5)),
    ]);
    assert_eq!(cluster.target(), Some((2, "b")));

    // When node 2 times out, the gateway falls back to node 1, the primary of an older term.
    let later = now + SILENCE * 2;
    cluster.nodes.get_mut(&1).unwrap().heard = Some(later);
    assert!(cluster.settle(later));
    assert_eq!(cluster.target(), Some((1, "a")));

    // A primary that is not serving yet is not a target.
    cluster
        .nodes
        .get_mut(&1)
        .unwrap()
        .status
        .as_mut()
        .unwrap()
        .serving = false;
    assert!(cluster.settle(later));
    assert_eq!(cluster.target(), None);
    assert_eq!(cluster.nodes[&2].role(later), "unknown");
}

#[test]
fn a_node_is_lost_only_while_there_is_a_primary() {
    let mut cluster = topology([(1, node("a", "standby", 5)), (2, node("b", "primary", 5))]);
    let all = || [1, 2, 9].into_iter();
    let now = Instant::now();
    assert_eq!(
        cluster.lost(all(), now),
        [9],
        "a node that is not known is lost, a standby that answers is not"
    );

    let later = now + SILENCE + GRACE;
    cluster.nodes.get_mut(&2).unwrap().heard = Some(later);
    assert_eq!(
        cluster.lost(all(), later),
        [1, 9],
        "a silent standby is lost"
    );

    cluster.primary = None;
    assert!(
        cluster.lost(all(), later).is_empty(),
        "without a primary nothing is concluded"
    );
}

/// Starts a mock node that accepts sockets from the gateway. The node sends each client the
/// client's own port number, and then echoes the client's data.
fn handoff_node(cluster: &str, id: u64) -> tokio::task::JoinHandle<()> {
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
                // A zero byte makes the node close the connection.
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

async fn connect_handed_off(gateway: &Gateway) -> TcpStream {
    let mut stream = TcpStream::connect(gateway.addr()).await.unwrap();
    let port = stream.read_u16().await.unwrap();
    assert_eq!(port, stream.local_addr().unwrap().port(), "its own address");
    stream
}

fn handoff_options(cluster: &str) -> Options {
    Options {
        cluster: Some(cluster.into()),
        ..Options::default()
    }
}

async fn assert_closed(stream: &mut TcpStream) {
    let mut byte = [0];
    let read = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut byte));
    let read = read.await.expect("the connection is still open");
    assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
}

#[tokio::test]
async fn a_handed_off_connection_outlives_the_gateway() {
    let cluster = format!("handed-{}", std::process::id());
    let _node = handoff_node(&cluster, 1);
    let nowhere = "127.0.0.1:1";
    let first = topology([(1, node(nowhere, "primary", 1))]);
    let (gateway, _sender) = start(first, handoff_options(&cluster));

    let mut one = connect_handed_off(&gateway).await;
    let mut other = connect_handed_off(&gateway).await;
    echo(&mut one, b"hello").await.unwrap();
    assert_eq!(gateway.connections(), 2);

    other.write_all(&[0]).await.unwrap();
    assert_closed(&mut other).await;
    while gateway.connections() > 1 {
        tokio::task::yield_now().await;
    }

    drop(gateway);
    echo(&mut one, b"without it").await.unwrap();
}

#[tokio::test]
async fn handed_off_connections_close_when_their_node_is_lost() {
    let cluster = format!("lost-{}", std::process::id());
    let deposed = handoff_node(&cluster, 1);
    let crashing = handoff_node(&cluster, 2);
    let nowhere = "127.0.0.1:1";
    let with_terms = |first, second| {
        topology([
            (1, node(nowhere, "primary", first)),
            (2, node(nowhere, "primary", second)),
        ])
    };
    let (gateway, sender) = start(with_terms(2, 1), handoff_options(&cluster));
    let mut old = connect_handed_off(&gateway).await;

    // Node 1 is deposed but keeps its socket open, so the gateway must shut the connection down.
    sender.send(with_terms(2, 3)).unwrap();
    assert_closed(&mut old).await;

    let mut new = connect_handed_off(&gateway).await;
    crashing.abort();
    assert_closed(&mut new).await;
    drop(deposed);
}

#[tokio::test]
async fn a_node_without_handoff_is_proxied() {
    let a = upstream(b'a').await;
    let cluster = format!("elsewhere-{}", std::process::id());
    let (gateway, _sender) = start(
        topology([(1, node(&a, "primary", 1))]),
        handoff_options(&cluster),
    );
    let (mut client, name) = connect(&gateway).await;
    assert_eq!(name, b'a');
    echo(&mut client, b"forwarded").await.unwrap();
}

fn start_with_replica(topology: Topology) -> (Gateway, watch::Sender<Topology>) {
    let (sender, receiver) = watch::channel(topology);
    let options = Options::default();
    let replica = Some(options.listen);
    let gateway = Gateway::start(options, replica, receiver).unwrap();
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
    assert_closed(&mut second).await;
    echo(&mut first, b"its standby is still a member")
        .await
        .unwrap();
    assert_eq!(connect_replica(&gateway).await.1, b'b');

    sender.send(replicating([&a])).unwrap();
    assert_closed(&mut first).await;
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
    let topology = watch::channel(Topology::default()).1;
    let started = Gateway::start(Options::default(), Some(taken), topology);
    let error = started.err().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
    assert!(error.to_string().contains(&taken.to_string()), "{error}");
}
