//! The part of an operator's requests that concerns the shards other than 0.
//!
//! Invariant: a forced promotion is decided in one write of shard 0, with the time of its cut.

use std::time::Duration;

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role, held, roles};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::region::Stage;
use pontoon_keyspace::shard::Ownership;
use pontoon_proto::region_order::Kind;
use pontoon_proto::{RegionOrder, RegionStatus};

use super::lead::{self, ORDER_TIMEOUT};
use super::{overview, settled};
use crate::primary::Primary;
use crate::wire::Error;
use crate::{Region, admin, revocations};

/// How long a status waits for a shard.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails unless this node belongs to shard 0, which speaks for the service.
pub(crate) fn require_shard_0(region: &Region) -> Result<(), Error> {
    match region.shards.own() {
        0 => Ok(()),
        number => Err(Error::refused(format!(
            "this is shard {number} of a service; use the service's directory"
        ))),
    }
}

pub(crate) fn has_shards(region: &Region, core: &EngineState) -> bool {
    lead::is_involved(region, core)
}

/// Returns the status of the whole service.
pub(crate) async fn status(region: &Region, primary: Primary<'_>) -> Result<RegionStatus, Error> {
    let listed = region.shards.listed();
    let read = primary.commit(|core| {
        let mut status = admin::status_of(core);
        status.needs_copy &= revocations::unsent(region, core).is_empty();
        status.listed_shards = listed.into();
        status.settled_shards = settled(Ownership::of(&core.ks.system)).into();

        let link = region::link_mut(core).clone();
        let count = match region::role(core) {
            Role::Unpaired => 1,
            Role::Source if link.standby_shards.followed == 0 => listed,
            Role::Source => link.standby_shards.followed,
            Role::Standby(_) => held::progress(core).shards.max(1),
        };
        if link.source_shards != 0 && region::role(core) == Role::Standby(Stage::Follows) {
            status.wanted_shards = link.source_shards.max(count).into();
        }
        (status, count)
    });

    let (mut status, count) = read.await?;
    if listed > 1 && status.role != Role::Unpaired.name() && region.shards.own() == 0 {
        let links = &mut *region.shards.asking.lock().await;
        let order = RegionOrder::default();
        let overview = links.order(region, primary, &order, REPORT_TIMEOUT);
        overview.await?.summarize(&mut status, count);
    }
    Ok(status)
}

/// Decides to promote all shards by force, which `lead` then does. Returns the cluster time of the
/// cut, unless the decision was made before.
pub(crate) async fn begin_promotion(
    region: &Region,
    primary: Primary<'_>,
) -> Result<Option<u64>, Error> {
    let links = &mut *region.shards.leading.lock().await;
    let overview = links
        .order(region, primary, &RegionOrder::default(), ORDER_TIMEOUT)
        .await?;
    let known = overview
        .all()?
        .into_iter()
        .map(|report| report.known_generation);
    let generation = known.max().unwrap_or(0) + 1;

    let decided = primary.commit(|core| {
        match region::role(core) {
            Role::Standby(Stage::Promoting) | Role::Source | Role::Unpaired => return Ok(None),
            Role::Standby(_) => {}
        }

        let reports = overview.first(held::progress(core).shards)?;
        let cut_ms = overview::cut_ms(&reports);
        if reports.iter().any(|report| report.copied_ms > cut_ms) {
            return Err(Error::refused(
                "nothing was changed, because the shards were copied at different times and have \
                 not caught up with each other; restore a backup of the source instead",
            ));
        }

        roles::begin_promotion(core, cut_ms, generation);
        let now_ms = ClockOffset::of(&core.ks).to_cluster(core.tick());
        Ok(Some(cut_ms.min(now_ms)).filter(|cut_ms| *cut_ms > 0))
    });
    let cut_ms = decided.await??;

    region.shards.wake_leader();
    Ok(cut_ms)
}

/// Sends the other shards an order that has no arguments, and fails unless all obey it.
pub(crate) async fn order_others(
    region: &Region,
    primary: Primary<'_>,
    kind: Kind,
) -> Result<(), Error> {
    if region.shards.listed() == 1 {
        return Ok(());
    }

    let order = RegionOrder {
        kind: kind.into(),
        ..RegionOrder::default()
    };
    let links = &mut *region.shards.leading.lock().await;
    let overview = links.order(region, primary, &order, ORDER_TIMEOUT).await?;
    overview.all().map(drop)
}
