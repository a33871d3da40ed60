//! The links that carry routed sessions. Each client thread has one to the primary of each shard,
//! so a session costs no TLS handshake.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;

use pontoon_net::link::{Channel, Link};
use pontoon_net::shard_directory::SHARDS_MAX;

use crate::shards::Shards;
use crate::shards::link::PRIMARY_WAIT;

/// How long a former primary may take to end its routed sessions, before they count as lost.
const FORMER_PRIMARY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before another attempt to reach a shard. Clients wait meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A link to a primary.
pub(super) struct Route {
    link: Link,
    term: u64,
    /// The node is no longer the primary.
    pub is_retired: AtomicBool,
}

/// The lock lets all sessions that need a new link share one attempt.
type SharedRoute = Arc<tokio::sync::Mutex<Option<Arc<Route>>>>;

#[derive(Default)]
pub(crate) struct Links {
    routes: Mutex<HashMap<(ThreadId, u16), SharedRoute>>,
    /// For each shard, the latest Raft term of a primary that has answered, and the latest one that
    /// has been known for [`FORMER_PRIMARY_TIMEOUT`].
    terms: [(AtomicU64, AtomicU64); SHARDS_MAX as usize],
}

impl Links {
    /// Whether the sessions on `route` are lost, because `shard` has another primary.
    pub(super) fn is_replaced(&self, shard: u16, route: &Route) -> bool {
        route.term < self.terms[usize::from(shard)].1.load(Relaxed)
    }

    /// Forgets a shard that was removed, or replaced by another Raft group.
    pub(in crate::shards) fn forget(&self, shard: u16) {
        self.routes.lock().retain(|(_, number), _| *number != shard);
        let (latest, established) = &self.terms[usize::from(shard)];
        latest.store(0, Relaxed);
        established.store(0, Relaxed);
    }
}

impl Shards {
    /// Records that the primary of `shard` has answered in this `term`.
    pub(in crate::shards) fn note_primary(&self, shard: u16, term: u64) {
        let before = self.links.terms[usize::from(shard)]
            .0
            .fetch_max(term, Relaxed);
        if before == 0 || before >= term {
            return;
        }

        let server = self.server.clone();
        tokio::spawn(async move {
            tokio::time::sleep(FORMER_PRIMARY_TIMEOUT).await;
            let Some(server) = server.upgrade() else {
                return;
            };
            if let Some(shards) = server.live.shards() {
                let (latest, established) = &shards.links.terms[usize::from(shard)];
                established.fetch_max(term.min(latest.load(Relaxed)), Relaxed);
                server.clients.wake_all();
            }
        });
    }

    /// Opens a channel to the primary of `shard`, and waits for as long as a failover takes.
    pub(super) async fn open_channel(
        self: Arc<Self>,
        shard: u16,
    ) -> anyhow::Result<(Channel, Arc<Route>)> {
        let open = async {
            loop {
                if let Ok(route) = self.route_to(shard).await {
                    match route.link.open().await {
                        Ok(channel) => return (channel, route),
                        Err(_) => route.is_retired.store(true, Relaxed),
                    }
                }
            }
        };
        Ok(tokio::time::timeout(PRIMARY_WAIT, open).await?)
    }

    async fn route_to(&self, shard: u16) -> anyhow::Result<Arc<Route>> {
        let key = (thread::current().id(), shard);
        let shared = self.links.routes.lock().entry(key).or_default().clone();
        let mut known = shared.lock().await;

        let latest = self.links.terms[usize::from(shard)].0.load(Relaxed);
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
        self.note_primary(shard, term);

        let (link, driver) = Link::new(admin.into_stream().await?);
        tokio::spawn(driver);
        let is_retired = AtomicBool::new(false);
        Ok(Arc::new(Route {
            link,
            term,
            is_retired,
        }))
    }
}
