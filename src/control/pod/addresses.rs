//! Connects to the other nodes without waiting for DNS.
//!
//! A recreated pod has a new IP address, which DNS caches may not report for 30 seconds, and the
//! DNS server may have failed together with the primary. Addresses are therefore remembered, and
//! also learned from the connections that peers open.
//!
//! Invariant: a cached address is never trusted to identify a node. The TLS handshake verifies
//! which node answered.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use pontoon_common::ids::NodeId;
use pontoon_kube::names::PEER_PORT;
use pontoon_net::tls::Identity;
use pontoon_net::transport::{BoxFuture, Dial, Handshake, Listen, Protocol, Stream};

/// How long a connection attempt waits for an address if none is known for the node yet.
const FIRST_ADDRESS_TIMEOUT: Duration = Duration::from_millis(400);
/// The minimum time between two DNS lookups of the same node.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of DNS lookups in progress for one node. Each lookup blocks a thread.
const LOOKUPS_MAX: usize = 8;
/// Maximum number of nodes in the address book. When it is full, the lowest node ID is evicted.
const PEERS_MAX: usize = 64;

#[derive(Default)]
struct Peer {
    /// The address of the last successful connection to the node.
    verified: Option<IpAddr>,
    /// The last answer from DNS.
    resolved: Option<IpAddr>,
    /// The source address of the last incoming connection from the node.
    source: Option<IpAddr>,
    looked_up_at: Option<Instant>,
    lookups: usize,
}

impl Peer {
    fn candidates(&self) -> Vec<IpAddr> {
        let all = [self.verified, self.resolved, self.source];
        let mut candidates: Vec<IpAddr> = all.into_iter().flatten().collect();
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }
}

/// The known IP addresses of the other nodes.
#[derive(Clone)]
pub(crate) struct AddressBook {
    peers: watch::Sender<BTreeMap<NodeId, Peer>>,
    is_ipv4: bool,
}

impl AddressBook {
    /// Creates an empty address book for the pod whose IP address is `own`. DNS results of the
    /// other IP version are ignored.
    pub(crate) fn new(own: IpAddr) -> AddressBook {
        AddressBook {
            peers: watch::Sender::default(),
            is_ipv4: own.is_ipv4(),
        }
    }

    /// The address at which node `id` was last reached.
    pub(crate) fn verified(&self, id: NodeId) -> Option<IpAddr> {
        self.peers.borrow().get(&id)?.verified
    }

    fn update(&self, id: NodeId, change: impl FnOnce(&mut Peer)) {
        self.peers.send_modify(|peers| {
            if peers.len() >= PEERS_MAX && !peers.contains_key(&id) {
                peers.pop_first();
            }
            change(peers.entry(id).or_default());
        });
    }

    fn candidates(&self, id: NodeId) -> Vec<IpAddr> {
        let peers = self.peers.borrow();
        peers.get(&id).map(Peer::candidates).unwrap_or_default()
    }

    /// Starts a background DNS lookup of `addr` (host:port), unless the node was looked up recently
    /// or has too many lookups in progress.
    fn look_up(&self, id: NodeId, addr: &str) {
        let mut is_due = false;
        self.update(id, |peer| {
            let is_recent = |at: Instant| at.elapsed() < LOOKUP_INTERVAL;
            is_due = peer.lookups < LOOKUPS_MAX && !peer.looked_up_at.is_some_and(is_recent);
            if is_due {
                peer.looked_up_at = Some(Instant::now());
                peer.lookups += 1;
            }
        });
        if !is_due {
            return;
        }

        let book = self.clone();
        let addr = addr.to_string();
        tokio::spawn(async move {
            let answer = tokio::net::lookup_host(&addr).await;
            let answer = answer.inspect_err(|error| tracing::debug!(addr, %error, "lookup failed"));
            let mut ips = answer.into_iter().flatten().map(|found| found.ip());
            let ip = ips.find(|ip| ip.is_ipv4() == book.is_ipv4);
            book.update(id, |peer| {
                peer.lookups = peer.lookups.saturating_sub(1);
                peer.resolved = ip.or(peer.resolved);
            });
        });
    }

    /// Connects to node `id`. All of its known addresses are tried concurrently, because an attempt
    /// to reach a deleted pod's address hangs instead of failing.
    async fn connect(
        &self,
        dial: &dyn Dial,
        id: NodeId,
        addr: &str,
        protocol: Protocol,
    ) -> io::Result<Stream> {
        if self.candidates(id).is_empty() {
            self.look_up(id, addr);
            let mut peers = self.peers.subscribe();
            let is_known = |peer: &Peer| !peer.candidates().is_empty();
            let known = peers.wait_for(|peers| peers.get(&id).is_some_and(is_known));
            let _ = timeout(FIRST_ADDRESS_TIMEOUT, known).await;
        }

        let candidates = self.candidates(id);
        if candidates.is_empty() {
            let message = format!("node {id} at {addr}: the name does not resolve");
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }

        let attempts = candidates.iter().map(|&ip| {
            let attempt = dial.dial(id, SocketAddr::new(ip, PEER_PORT).to_string(), protocol);
            Box::pin(async move { attempt.await.map(|stream| (ip, stream)) })
        });
        let connected = select_ok(attempts).await;
        let ((ip, stream), _) = connected.inspect_err(|_| self.look_up(id, addr))?;

        self.update(id, |peer| {
            peer.verified = Some(ip);
            peer.resolved.take_if(|ip| candidates.contains(ip));
            peer.source.take_if(|ip| candidates.contains(ip));
        });
        Ok(stream)
    }
}

/// Wraps a dialer so that it takes addresses from the address book, or a listener so that it
/// records the addresses of connecting nodes there.
pub(crate) struct WithBook<T>(pub T, pub AddressBook);

impl Dial for WithBook<Arc<dyn Dial>> {
    fn dial(
        &self,
        target: NodeId,
        addr: String,
        protocol: Protocol,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let dial = self.0.clone();
        let book = self.1.clone();
        Box::pin(async move { book.connect(&*dial, target, &addr, protocol).await })
    }
}

impl Listen for WithBook<Box<dyn Listen>> {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, SocketAddr)>> {
        Box::pin(async move {
            let (handshake, from) = self.0.accept().await?;
            let book = self.1.clone();
            let handshake: Handshake = Box::pin(async move {
                let accepted = handshake.await?;
                if let Identity::Node(id) = accepted.identity {
                    book.update(id, |peer| peer.source = Some(from.ip().to_canonical()));
                }
                Ok(accepted)
            });
            Ok((handshake, from))
        })
    }
}

#[cfg(test)]
mod tests {
    use pontoon_net::transport::Accepted;

    use super::*;

    const OLD: [u8; 4] = [127, 0, 0, 2];
    const NEW: [u8; 4] = [127, 0, 0, 3];
    /// An address whose lookup fails at once, without a DNS query, because it has no port.
    const UNRESOLVABLE: &str = "nowhere";

    /// A network in which node 2 has one address and no other address answers.
    struct Network([u8; 4]);

    fn stream() -> Stream {
        Box::new(tokio::io::duplex(1).0)
    }

    impl Dial for Network {
        fn dial(
            &self,
            _: NodeId,
            addr: String,
            _: Protocol,
        ) -> BoxFuture<'static, io::Result<Stream>> {
            let is_there = addr == SocketAddr::from((self.0, PEER_PORT)).to_string();
            Box::pin(async move {
                if is_there {
                    return Ok(stream());
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
                Err(io::ErrorKind::TimedOut.into())
            })
        }
    }

    impl Listen for Network {
        fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, SocketAddr)>> {
            let handshake: Handshake = Box::pin(std::future::ready(Ok(Accepted {
                stream: stream(),
                identity: Identity::Node(2),
                carries: Protocol::Grpc,
            })));
            let from = (self.0, 40_000).into();
            Box::pin(std::future::ready(Ok((handshake, from))))
        }
    }

    async fn reaches(book: &AddressBook, at: [u8; 4], name: &str) -> bool {
        let connected = book.connect(&Network(at), 2, name, Protocol::Grpc).await;
        connected.is_ok()
    }

    async fn book_with_old_address() -> AddressBook {
        let book = AddressBook::new([127, 0, 0, 1].into());
        assert!(reaches(&book, OLD, "127.0.0.2:7379").await);
        book
    }

    #[tokio::test]
    async fn a_known_node_is_reached_without_dns() {
        let book = book_with_old_address().await;
        assert!(!reaches(&book, NEW, UNRESOLVABLE).await);
        assert!(reaches(&book, OLD, UNRESOLVABLE).await);
    }

    #[tokio::test]
    async fn a_recreated_pod_is_found_by_its_own_connection_while_dns_is_stale() {
        let book = book_with_old_address().await;
        let listener = WithBook(Box::new(Network(NEW)) as Box<dyn Listen>, book.clone());
        let (handshake, _) = listener.accept().await.unwrap();
        handshake.await.unwrap();

        assert!(reaches(&book, NEW, "127.0.0.2:7379").await);
        assert_eq!(book.verified(2), Some(NEW.into()));
        assert_eq!(book.candidates(2), [IpAddr::from(NEW)]);
    }

    #[tokio::test]
    async fn a_failed_connection_resolves_the_name_again() {
        let book = book_with_old_address().await;
        let found = async { while !reaches(&book, NEW, "127.0.0.3:7379").await {} };
        timeout(Duration::from_secs(30), found).await.unwrap();
        assert_eq!(book.verified(2), Some(NEW.into()));
    }
}
