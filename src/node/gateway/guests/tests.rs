//! Three gateways of one service, and a mock node of shard 2.

use std::path::Path;

use tokio::net::TcpListener;

use pontoon_net::guests::{HEADER_PORT, OFFER_INTERVAL};
use pontoon_net::shard_directory::Entry;
use pontoon_net::tls::proxy::{self, Key};

use super::*;
use crate::listen::join_shards;
use crate::testing::{node, topology};
use crate::{Gateway, Options};

fn cluster(number: u8) -> String {
    format!("guests-{}-{number}", std::process::id())
}

/// Starts the gateway of a shard that has no primary.
fn start(number: u8, directory: &Path) -> (Gateway, watch::Sender<Topology>) {
    let options = Options {
        threads: 1,
        wait: Duration::from_secs(60),
        cluster: Some(cluster(number)),
        proxy_key: Some(Key::of(&[number; 32])),
        ..Options::default()
    };
    let (sender, receiver) = watch::channel(Topology::default());
    let mut gateway = Gateway::start(options, None, receiver).unwrap();
    join_shards(&mut gateway, directory.into());
    (gateway, sender)
}

#[tokio::test]
async fn a_client_of_shard_0_stays_at_another_shard_only_while_that_has_a_primary() {
    let entry = |number| Entry {
        cluster_id: cluster(number),
        ..Entry::default()
    };
    let directory = Directory {
        shards: (0..3).map(entry).collect(),
        is_converted: false,
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    serde_json::to_writer(&file, &directory).unwrap();

    let gateways = [0, 1, 2].map(|number| start(number, file.path()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let third = &gateways[2].1;
    third.send_replace(topology([(1, node(&address, "primary", 1))]));

    let (mut offers, _) = listener.accept().await.unwrap();
    let header = proxy::read(&Key::of(&[2; 32]), &mut offers).await;
    assert_eq!(header.unwrap().unwrap().destination_port, OFFERS_PORT);
    assert!(connect_if_ready(&cluster(2)).await.is_none());
    tokio::spawn(async move {
        while offers.write_u8(1).await.is_ok() {
            sleep(OFFER_INTERVAL).await;
        }
    });

    // In two turns, the shard without a primary would come first once.
    let mut connections = Vec::new();
    for _ in 0..2 {
        let client = TcpStream::connect(gateways[0].0.addr()).await.unwrap();
        let (mut upstream, _) = listener.accept().await.unwrap();
        let header = proxy::read(&Key::of(&[2; 32]), &mut upstream).await;
        let header = header.unwrap().unwrap();
        assert_eq!(header.client, client.local_addr().unwrap());
        assert_eq!(header.destination_port, HEADER_PORT);
        connections.push((client, upstream));
    }

    third.send_replace(Topology::default());
    for (client, _) in &mut connections {
        let closed = timeout(Duration::from_secs(60), client.read_u8()).await;
        assert!(closed.expect("the connection is still open").is_err());
    }
}

#[test]
fn a_primary_without_a_majority_does_not_count() {
    let counts = |reachable: [bool; 3]| {
        let mut primary = node("127.0.0.1:1", "primary", 1);
        let voters = reachable.map(|reachable| pontoon_proto::Member {
            voter: true,
            reachable,
            ..Default::default()
        });
        primary.status.as_mut().unwrap().members = voters.into();
        has_primary(&topology([(1, primary)]))
    };

    assert!(counts([true, true, false]));
    assert!(!counts([true, false, false]));
}
