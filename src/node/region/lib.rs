//! A standby region: a second Raft group that follows the log of the first, and can take its place.
//!
//! The two primaries talk over one connection (`wire`). Each side calls the other whenever there is
//! none (`driver`), and they compare their roles (`decision`). The standby then receives the
//! source's committed entries (`source`), and proposes their changes as its own (`standby`). Its
//! first data is a checkpoint (`copy`). Operators promote it through `admin`. With `shards`, each
//! shard does all this with its counterpart, and shard 0 keeps them in step. Each connection starts
//! with a comparison of the two services' data (`history`, `verification`). A source that may have
//! missed a promotion waits for the other region (`suspension`), and one that has missed it sends
//! its `revocations`.
//!
//! Invariants:
//! - A service reports only committed state to the other, and stores everything that it must not
//!   forget in its own log. A crash at any step therefore needs no cleanup.
//! - In a handover, the source stops writing in the entry from which the standby learns that it may
//!   start.
//! - The link is up only while the standby's data is known to belong to the source's history.
//! - A service that learns of a later generation than its own stops writing at once.

pub mod admin;
pub mod connector;
pub mod copy;
mod decision;
mod driver;
mod gap;
mod history;
mod primary;
pub mod restored;
mod revocations;
mod shards;
mod source;
mod standby;
mod suspension;
mod verification;
mod wire;

use std::sync::Arc;

use tokio::sync::{Notify, watch};

use pontoon_net::transport::Stream;
use pontoon_raft::group::Group;

use self::connector::Connector;
pub use self::decision::RESYNC;
use self::revocations::Revocations;
pub use self::shards::Service;
use self::shards::Shards;
pub use self::suspension::check_generation;
use self::wire::Connection;

/// One data node's part in a pair of regions. It is idle unless the node is the primary.
pub struct Region {
    group: Arc<Group>,
    connector: Arc<dyn Connector>,
    shards: Shards,
    /// Makes the driver look at the role again without waiting.
    changed: Notify,
    /// The cluster ID of the standby that follows. Its connection subscribes, and ends when this is
    /// set again.
    follower: watch::Sender<String>,
    /// The token with which an operator is waiting for a handover, or 0.
    handover: watch::Sender<u64>,
    /// The revocations that the other region has last received from this node.
    sent_revocations: watch::Sender<Revocations>,
    /// Held during an operator's change.
    changing: tokio::sync::Mutex<()>,
    /// Held while a switchover for the standby's sake is prepared; see `gap`.
    switching: tokio::sync::Mutex<()>,
}

impl Region {
    /// Starts the tasks that keep the link up.
    pub fn start(
        group: Arc<Group>,
        connector: Arc<dyn Connector>,
        service: Box<dyn Service>,
    ) -> Arc<Region> {
        let region = Arc::new(Region {
            group,
            connector,
            shards: Shards::new(service),
            changed: Notify::new(),
            follower: watch::Sender::default(),
            handover: watch::Sender::new(0),
            sent_revocations: watch::Sender::default(),
            changing: Default::default(),
            switching: Default::default(),
        });
        tokio::spawn(driver::run(region.clone()));
        shards::spawn_tasks(&region);
        region
    }

    /// Serves a connection from the other end of the link, which the caller has authenticated.
    pub async fn serve(self: Arc<Self>, stream: Stream) {
        if let Err(error) = shards::serve_region(&self, Connection::new(stream)).await {
            tracing::debug!(%error, "connection from the other region closed");
        }
    }

    /// Serves a connection from another shard of this service.
    pub async fn serve_shard(self: Arc<Self>, stream: Stream) {
        if let Err(error) = shards::serve_shard(&self, Connection::new(stream)).await {
            tracing::debug!(%error, "connection from another shard closed");
        }
    }
}
