//! Socket handoff: passes a client's socket to a node on the same machine, which then serves the
//! client without the gateway (the server's `handoff.rs`).
//!
//! Invariants: the gateway proxies the connection instead if the node is on another machine, runs
//! as another user or does not accept the socket. A connection that was handed off counts as closed
//! when the node reports that, or when the node exits.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::oneshot;

use pontoon_net::fd_passing;

use crate::limits;

/// Never sent: it ends with the connection.
pub type Ended = oneshot::Receiver<std::convert::Infallible>;

/// The ways to the nodes of one cluster.
pub struct Hands {
    cluster: String,
    by_node: tokio::sync::Mutex<HashMap<u64, Arc<Hand>>>,
}

/// The way to one node.
struct Hand {
    stream: tokio::net::unix::OwnedWriteHalf,
    served: Mutex<Served>,
}

/// The connections that the node serves; none takes a place any more once it is gone.
#[derive(Default)]
struct Served {
    next: u64,
    gone: bool,
    by_number: HashMap<u64, oneshot::Sender<std::convert::Infallible>>,
}

/// A connection's place, given back unless the node took it: also where the client gives up meanwhile.
struct ConnectionPermit<'a> {
    hand: &'a Hand,
    number: u64,
    is_taken: bool,
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        if !self.is_taken {
            self.hand.served.lock().by_number.remove(&self.number);
        }
    }
}

impl Hands {
    /// To the nodes of `cluster`.
    pub fn new(cluster: String) -> Hands {
        Hands {
            cluster,
            by_node: Default::default(),
        }
    }

    /// Hands a connection to a node. None: it must be forwarded.
    pub async fn hand(&self, node: u64, client: &TcpStream) -> Option<Ended> {
        let hand = self.reach(node).await?;
        let (ended, end) = oneshot::channel();
        let number = {
            let mut served = hand.served.lock();
            if served.gone {
                return None;
            }
            served.next += 1;
            let number = served.next;
            served.by_number.insert(number, ended);
            number
        };
        let mut place = ConnectionPermit {
            hand: &hand,
            number,
            is_taken: false,
        };
        let sent = fd_passing::send(hand.stream.as_ref(), number, client.as_fd());
        let sent = tokio::time::timeout(limits::GATEWAY_CONNECT_MAX, sent).await;
        place.is_taken = matches!(sent, Ok(Ok(())));
        place.is_taken.then_some(end)
    }

    async fn reach(&self, node: u64) -> Option<Arc<Hand>> {
        let mut by_node = self.by_node.lock().await;
        if let Some(hand) = by_node.get(&node)
            && !hand.served.lock().gone
        {
            return Some(hand.clone());
        }
        // At once or not at all: it is of this machine.
        let (reader, stream) = fd_passing::connect(&self.cluster, node)
            .await
            .ok()?
            .into_split();
        let hand = Arc::new(Hand {
            stream,
            served: Mutex::default(),
        });
        tokio::spawn(listen(hand.clone(), reader));
        by_node.insert(node, hand.clone());
        Some(hand)
    }
}

/// Hears which connections have ended, until the node is gone, and all with it.
async fn listen(hand: Arc<Hand>, mut node: OwnedReadHalf) {
    let mut number = [0; fd_passing::NUMBER_LEN];
    while node.read_exact(&mut number).await.is_ok() {
        let number = u64::from_le_bytes(number);
        hand.served.lock().by_number.remove(&number);
    }
    let mut served = hand.served.lock();
    served.gone = true;
    served.by_number.clear();
}
