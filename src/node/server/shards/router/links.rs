//! The links that carry routed sessions. Each client thread has one to the primary of each shard,
//! so a session costs no TLS handshake.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, ThreadId};
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;

use pontoon_net::link::{Channel, Link};

use crate::shards::Shards;
use crate::shards::link::PRIMARY_WAIT;
use crate::shards::liveness::Peer;

/// The longest wait for a shard that answers pings but accepts no session. Any other outage is
/// noticed sooner.
const OPEN_TIMEOUT: Duration = PRIMARY_WAIT.saturating_mul(2);
/// The delay before another attempt to reach a shard. Clients wait meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A link to a primary.
pub(in crate::shards) struct Route {
    link: Link,
    pub term: u64,
    /// The node is no longer the primary.
    pub is_retired: AtomicBool,
}

/// The lock lets all sessions that need a new link share one attempt.
type SharedRoute = Arc<tokio::sync::Mutex<Option<Arc<Route>>>>;

#[derive(Default)]
pub(crate) struct Links {
    routes: Mutex<HashMap<(ThreadId, u16), SharedRoute>>,
    /// The number of routed sessions that this node has opened.
    pub(super) sessions_opened: AtomicU64,
}

impl Links {
    /// Forgets a shard that was removed, or replaced by another Raft group.
    pub(in crate::shards) fn forget(&self, shard: u16) {
        self.routes.lock().retain(|(_, number), _| *number != shard);
    }
}

impl Shards {
    /// Opens a channel to the primary of `shard`, and waits for as long as a failover takes. It
    /// must run in a local task of a client thread.
    pub(in crate::shards) async fn open_channel(
        self: Arc<Self>,
        shard: u16,
    ) -> anyhow::Result<(Channel, Arc<Route>)> {
        let peer = self.peer(shard);
        let open = async {
            loop {
                if let Ok(route) = self.route_to(shard).await {
                    match peer.during(route.term, route.link.open()).await {
                        Some(Ok(channel)) => return (channel, route),
                        _ => route.is_retired.store(true, Relaxed),
                    }
                }
            }
        };

        let opened = tokio::time::timeout(OPEN_TIMEOUT, peer.unless(Peer::is_unavailable, open));
        opened.await?.context("the shard has no primary")
    }

    async fn route_to(&self, shard: u16) -> anyhow::Result<Arc<Route>> {
        let key = (thread::current().id(), shard);
        let shared = self.links.routes.lock().entry(key).or_default().clone();
        let mut known = shared.lock().await;

        let latest = self.peer(shard).term();
        let is_usable = |route: &Arc<Route>| {
            route.term >= latest && !route.is_retired.load(Relaxed) && !route.link.is_broken()
        };
        if let Some(route) = known.clone().filter(is_usable) {
            return Ok(route);
        }

        let connected = self.connect(shard).await;
        *known = connected.as_ref().ok().cloned();
        if connected.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        connected
    }

    async fn connect(&self, shard: u16) -> anyhow::Result<Arc<Route>> {
        let admin = self.open_link(shard).await?;
        let term = admin.term;

        let stream = self.peer(shard).during(term, admin.into_stream()).await;
        let (link, driver) = Link::new(stream.context("the shard has another primary")??);
        // In the same queue as the connections, the driver runs after all that are ready, so their
        // requests share one write.
        tokio::task::spawn_local(driver);
        let is_retired = AtomicBool::new(false);
        Ok(Arc::new(Route {
            link,
            term,
            is_retired,
        }))
    }
}
