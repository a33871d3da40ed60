//! Decides when a node may have missed a promotion of the other region, and ends the suspension of
//! a source's writes; see [`pontoon_engine::region::suspension`].
//!
//! Invariant: a failover, or the restart of a node while another is the primary, suspends nothing,
//! so an outage of the standby does not stop a source that keeps running.

use std::time::Duration;

use tokio::time::Instant;

use pontoon_engine::Engine;
use pontoon_engine::region::{self, suspension};
use pontoon_proto::RegionHello;
use pontoon_raft::group::Group;
use pontoon_raft::region_source;

use crate::connector::Connector;
use crate::primary::Primary;
use crate::wire::{self, Error};
use crate::{Region, driver, restored};

/// How long a starting node waits for the other region.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// A service that has had no primary for this long may have been given up.
const OUTAGE_MIN: Duration = Duration::from_secs(15);
/// How long a new primary may take to store a suspension.
const STORE_TIME_MAX: Duration = Duration::from_secs(2);

/// The problem of a suspended source. The console recognizes its first words.
pub(crate) const SUSPENDED: &str = "this source refuses writes until it reaches the other region, \
    which may have been promoted. If it was not, force the promotion of this service, or detach it \
    if that region is gone";

/// Asks the other region for its generation. A node does this before it can become the primary, so
/// that a source which returns after a forced promotion accepts no write. Returns false if the node
/// has a link, but no address for it.
pub async fn check_generation(engine: &Engine, connector: &dyn Connector, shard: u16) -> bool {
    let Some(peer) = connector.peer().await.transpose() else {
        return true;
    };
    suspension::set_out_of_touch(&mut *engine.locked().await, true);
    let Ok(peer) = peer else {
        return true;
    };
    let announced = region::announced_endpoint(&*engine.locked().await, peer.link);
    let peer = peer.or_at(&announced);

    let hello = RegionHello {
        shard: shard.into(),
        ..RegionHello::default()
    };
    let call = wire::call(connector, &peer, hello);
    if let Ok(Ok((_, theirs))) = tokio::time::timeout(START_TIMEOUT, call).await {
        let mut core = engine.locked().await;
        crate::primary::observe_generation(&mut core, peer.link, theirs.generation);
        suspension::set_out_of_touch(&mut core, false);
    }
    !peer.endpoint.is_empty()
}

/// When a node has last had a primary, and since when it has had one without interruption.
pub(crate) struct Contact {
    last: Instant,
    since: Option<Instant>,
}

impl Contact {
    pub(crate) fn now() -> Contact {
        Contact {
            last: Instant::now(),
            since: None,
        }
    }

    /// Updates whether a node that is not the primary is out of touch.
    pub(crate) async fn review(&mut self, group: &Group) {
        let was_in_outage = self.last.elapsed() >= OUTAGE_MIN;
        let hears_primary = region_source::hears_primary(group);
        if was_in_outage || !hears_primary {
            self.since = None;
        }
        if hears_primary {
            self.last = Instant::now();
            self.since.get_or_insert(self.last);
        }

        // From here on, the primary's stored decision applies.
        let is_settled = self.since.is_some_and(|at| at.elapsed() >= STORE_TIME_MAX);
        if was_in_outage || is_settled {
            suspension::set_out_of_touch(&mut *group.engine.locked().await, was_in_outage);
        }
    }
}

/// Asks the other region on behalf of a suspended service that was restored, and so has no standby
/// that would call.
pub(crate) async fn ask_if_active(region: &Region, primary: Primary<'_>) -> Result<(), Error> {
    if !primary.with(|core| suspension::is_active(core)).await? {
        return Ok(());
    }

    let peer = driver::find_peer(region, primary).await?;
    let theirs = restored::ask(&*region.connector, &peer.endpoint).await?;
    primary.observe(&peer, &theirs).await
}
