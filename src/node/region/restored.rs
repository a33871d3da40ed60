//! Asks the other region whether a service that was restored in place may write; see
//! [`pontoon_engine::region::restored`].
//!
//! Invariant: every shard asks the other region's shard 0, because a restore can change the number
//! of shards.

use std::time::Duration;

use pontoon_engine::region::restored::{self, Rejoin};
use pontoon_engine::region::roles;
use pontoon_keyspace::region::Stage;
use pontoon_proto::{RegionHello, RegionRole};

use crate::connector::Connector;
use crate::primary::Primary;
use crate::wire::{self, Error};
use crate::{Region, driver};

/// Returns the state of the other region, and changes nothing there. `announced` is its endpoint,
/// in case the link does not name one.
pub async fn ask(connector: &dyn Connector, announced: &str) -> Result<RegionHello, Error> {
    let peer = connector.peer().await;
    let peer = peer.map_err(|error| Error::refused(format!("{error:#}")))?;
    let peer = peer.ok_or_else(|| Error::refused("the link file is missing"))?;

    let called = wire::call(connector, &peer.or_at(announced), RegionHello::default()).await;
    called.map(|(_, theirs)| theirs)
}

/// Prepares a restore in place of a service that may have a link. `peer` and `peer_generation` are
/// as in [`Rejoin`]. The nodes ask again later if the other region does not answer now.
///
/// # Errors
/// Fails if the link file cannot be read.
pub async fn prepare(
    connector: &dyn Connector,
    peer: &str,
    peer_generation: Option<u64>,
) -> anyhow::Result<Option<Rejoin>> {
    let Some(own) = connector.peer().await? else {
        return Ok(None);
    };

    let theirs = ask(connector, peer).await.ok();
    let standby = theirs.filter(|theirs| theirs.role() == RegionRole::Standby);
    Ok(Some(Rejoin {
        link: own.link,
        is_link_unused: false,
        peer: peer.into(),
        peer_generation,
        standby_generation: standby.map(|theirs| theirs.generation),
    }))
}

/// Makes an unconfirmed service the source or a standby, as the other region's answer requires.
pub(crate) async fn settle(region: &Region, primary: Primary<'_>) -> Result<Duration, Error> {
    let peer = driver::find_peer(region, primary).await?;
    let theirs = ask(&*region.connector, &peer.endpoint).await;
    let theirs = theirs.map_err(|error| unconfirmed(&error.to_string()))?;
    primary.observe(&peer, &theirs).await?;

    let is_settled = primary.commit(|core| match restored::unconfirmed_generation(core) {
        None => true,
        Some(own) if theirs.role() == RegionRole::Source && theirs.generation >= own => {
            roles::await_copy(core, Stage::Superseded);
            true
        }
        Some(_) => {
            theirs.role() == RegionRole::Standby && restored::confirm(core, theirs.generation)
        }
    });
    if !is_settled.await? {
        return Err(unconfirmed(match theirs.role() {
            RegionRole::Unpaired => {
                "that region was restored too, and accepts writes; to follow it, resync this \
                 service"
            }
            _ => "that region does not accept writes either, and may have later data",
        }));
    }

    region.shards.service.notify();
    Ok(Duration::ZERO)
}

fn unconfirmed(cause: &str) -> Error {
    Error::refused(format!(
        "this service was restored, and refuses writes because the other region may be the source. \
         If it is not, force the promotion of this service. Cause: {cause}"
    ))
}
