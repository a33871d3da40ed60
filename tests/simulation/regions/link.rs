//! The link between the regions: the simulated network in place of link files, TLS and gateways.
//!
//! Invariant: like a gateway, an endpoint leads to the node that was its region's primary when the
//! caller started to connect.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use anyhow::Context;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use pontoon_net::transport::{BoxFuture, Stream};
use pontoon_region::Region;
use pontoon_region::connector::{Connector, Peer};

use super::Side;
use crate::net::{Net, Socket};

const LINK_ID: u64 = 7;

/// Both regions' service endpoints. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Endpoints(Arc<Mutex<Routes>>);

#[derive(Default)]
struct Routes {
    primaries: [Option<u64>; 2],
    /// Each node's part in the pair, and the queue of its incoming connections.
    nodes: BTreeMap<u64, (Weak<Region>, mpsc::UnboundedSender<Socket>)>,
}

impl Endpoints {
    pub(super) fn route(&self, side: Side, primary: Option<u64>) {
        self.0.lock().primaries[side as usize] = primary;
    }

    pub(super) fn region(&self, node: u64) -> Option<Arc<Region>> {
        self.0.lock().nodes.get(&node)?.0.upgrade()
    }
}

/// A host's place in a pair of regions.
#[derive(Clone)]
pub(crate) struct Site {
    pub cluster_id: String,
    pub(super) host: u64,
    pub(super) net: Net,
    pub(super) endpoints: Endpoints,
}

impl Site {
    /// Has `region` serve the other region's calls to this host, on the caller's runtime.
    pub(crate) fn listen(&self, region: &Arc<Region>) {
        let (sender, mut sockets) = mpsc::unbounded_channel();
        let route = (Arc::downgrade(region), sender);
        self.endpoints.0.lock().nodes.insert(self.host, route);

        let region = region.clone();
        tokio::spawn(async move {
            while let Some(socket) = sockets.recv().await {
                tokio::spawn(region.clone().serve(Box::new(socket)));
            }
        });
    }
}

impl Connector for Site {
    fn peer(&self) -> BoxFuture<'_, anyhow::Result<Option<Peer>>> {
        let side = Side::of(self.host);
        let peer = Peer {
            link: LINK_ID,
            endpoint: format!("{:?}:7379", side.other()),
            own_endpoint: String::new(),
            wins_ties: side == Side::First,
        };
        Box::pin(async { Ok(Some(peer)) })
    }

    fn connect(&self, _: &str) -> BoxFuture<'_, anyhow::Result<Stream>> {
        Box::pin(async {
            let other = Side::of(self.host).other();
            let primary = self.endpoints.0.lock().primaries[other as usize];
            let primary = primary.context("the service has no primary")?;
            let (caller, callee) = self.net.connect(self.host, primary).await?;

            let routes = self.endpoints.0.lock();
            let route = routes.nodes.get(&primary);
            let accepted = route.and_then(|(_, sockets)| sockets.send(callee).ok());
            accepted.context("connection refused")?;
            Ok(Box::new(caller) as Stream)
        })
    }
}
