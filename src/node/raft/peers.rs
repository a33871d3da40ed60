//! Mutual TLS connections to the other nodes, opened on first use and reopened after a failure.
//!
//! No function here blocks or connects in the caller's task. Each kind of traffic has its own
//! connection, so heartbeats do not queue behind entries, and neither queues behind a snapshot. A
//! connection to an unresponsive peer is closed within seconds, so that traffic resumes as soon as
//! the network recovers instead of at TCP's next retransmission.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use openraft::rt::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use pontoon_net::transport::{Dial, Protocol, Stream};
use pontoon_proto::peer_client::PeerClient;

use super::background_runtime::BackgroundRuntime;
use super::group::Group;
use super::listener::{CONNECTION_WINDOW, HTTP2_FRAME, STREAM_WINDOW};
use super::throttle::Load;
use super::types::NodeId;
use crate::{append_link, limits};

/// How often the names of members are looked up while no connection to them is opened.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);

/// The kind of traffic that a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Log entries, votes, leadership transfers and access hints.
    Log,
    /// Heartbeats, read index requests and other small control requests.
    Heartbeat,
    /// Snapshots.
    Snapshot,
}

/// The connections of one node to its peers.
pub struct Peers {
    dial: Arc<dyn Dial>,
    channels: Mutex<HashMap<(NodeId, Lane), (String, Channel)>>,
    bulk: BackgroundRuntime,
    load: Arc<Load>,
}

impl Peers {
    /// Creates an empty set of connections, which `dial` opens on demand.
    ///
    /// # Errors
    /// Fails if the runtime for bulk transfers cannot start its thread.
    pub fn new(dial: Arc<dyn Dial>) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            dial,
            channels: Mutex::default(),
            bulk: BackgroundRuntime::start()?,
            load: Arc::default(),
        }))
    }

    /// The runtime on which snapshots are read and sent.
    pub(crate) fn bulk(&self) -> &Handle {
        self.bulk.handle()
    }

    /// The replication load, from which bulk transfers derive their rate.
    pub(crate) fn load(&self) -> &Arc<Load> {
        &self.load
    }

    /// A client of the `Peer` service of `target` at `addr` (host:port). Does not connect. Must be
    /// called within a Tokio runtime.
    pub(crate) fn client(&self, target: NodeId, addr: &str, lane: Lane) -> PeerClient<Channel> {
        PeerClient::new(self.channel(target, addr, lane))
            .max_decoding_message_size(limits::PEER_MESSAGE_LEN_MAX)
            .max_encoding_message_size(limits::PEER_MESSAGE_LEN_MAX)
    }

    pub(super) fn channel(&self, target: NodeId, addr: &str, lane: Lane) -> Channel {
        let mut channels = self.channels.lock();
        if let Some((known, channel)) = channels.get(&(target, lane))
            && known == addr
        {
            return channel.clone();
        }
        let channel = self.open(target, addr.to_owned(), lane);
        channels.insert((target, lane), (addr.to_owned(), channel.clone()));
        channel
    }

    /// Drops the connections to a node that is no longer a member.
    pub(crate) fn forget(&self, target: NodeId) {
        self.channels.lock().retain(|(node, _), _| *node != target);
    }

    /// Opens a connection to `target` at `addr` for a forwarded session.
    pub async fn open_relay(&self, target: NodeId, addr: &str) -> io::Result<Stream> {
        self.dial
            .dial(target, addr.to_owned(), Protocol::Relay)
            .await
    }

    /// Opens an append link to `target` at `addr`. The caller must apply a timeout.
    pub(crate) async fn open_append_link(&self, target: NodeId, addr: &str) -> io::Result<Stream> {
        let connecting = self.dial.dial(target, addr.to_owned(), Protocol::Grpc);
        append_link::greet(connecting.await?).await
    }

    fn open(&self, target: NodeId, addr: String, lane: Lane) -> Channel {
        // A snapshot's receiver may be busy with its disk, so it gets longer to answer pings.
        let (ping_interval, ping_timeout) = match lane {
            Lane::Log | Lane::Heartbeat => (Duration::from_secs(1), Duration::from_secs(2)),
            Lane::Snapshot => (Duration::from_secs(5), Duration::from_secs(20)),
        };

        let dial = self.dial.clone();
        let connector = tower::service_fn(move |_uri| {
            // Connect in a separate task, so that the handshake continues if the request times out,
            // as a heartbeat soon does.
            let connecting = tokio::spawn(dial.dial(target, addr.clone(), Protocol::Grpc));
            async move {
                match connecting.await {
                    Ok(connected) => connected.map(TokioIo::new),
                    Err(error) => Err(io::Error::other(error)),
                }
            }
        });

        // A channel spawns its tasks on the runtime in which it is created.
        let _runtime = (lane == Lane::Snapshot).then(|| self.bulk().enter());
        // The connector chooses the address. This name is only the `:authority` header.
        Endpoint::from_static("http://peer.pontoon")
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(HTTP2_FRAME)
            .http2_keep_alive_interval(ping_interval)
            .keep_alive_timeout(ping_timeout)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(connector)
    }
}

impl Group {
    /// Keeps the addresses of the other members at hand. Two standbys may not have been connected
    /// before an election, for which they must not need a name server.
    pub(super) async fn resolve_members(self: Arc<Self>) {
        let mut metrics = self.role_metrics();
        loop {
            let stored = metrics.borrow_watched().membership_config.clone();
            let members = stored.membership().nodes();
            for (_, member) in members.filter(|(id, _)| **id != self.id) {
                self.peers.dial.prepare(&member.peer_addr);
            }
            let changed = tokio::time::timeout(RESOLVE_INTERVAL, metrics.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                return;
            }
        }
    }
}
