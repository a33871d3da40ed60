//! Takes all shards to the next cut, and then lets their reads see it. The engine's
//! [`visibility`] has the rules for those reads.
//!
//! Invariant: a cut is published only if every shard is a standby, and has committed exactly its
//! source's batches up to that cut.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, visibility};
use pontoon_engine::transactions::parts;
use pontoon_keyspace::transactions::{decode_decisions, encode_decisions};
use pontoon_proto::region_order::Kind;
use pontoon_proto::{RegionOrder, RegionReport};

use super::lead::ORDER_TIMEOUT;
use super::overview::{self, Links, Overview};
use super::release;
use crate::Region;
use crate::primary::Primary;
use crate::wire::Error;

/// How long a step waits for the running reads across shards, which it would otherwise restart.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After this long, a shard reports that it is still applying its batches.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Orders all shards to the cut `due_ms`, and publishes it once the first `count` have reached it.
/// Returns their reports from that cut.
pub(super) async fn lead(
    region: &Region,
    primary: Primary<'_>,
    links: &mut Links,
    due_ms: u64,
    count: u16,
) -> Result<Overview, Error> {
    let order_of = |kind: Kind| RegionOrder {
        kind: kind.into(),
        due_ms,
        publishes_cuts: true,
        ..RegionOrder::default()
    };
    let release = order_of(Kind::Release);
    let overview = links
        .order(region, primary, &release, ORDER_TIMEOUT)
        .await?;

    let Ok(reports) = overview.first(count) else {
        return Ok(overview);
    };
    let is_at_cut = |report: &&RegionReport| {
        overview::is_standby(report)
            && !report.is_behind
            && report.released_ms.max(report.copied_ms) <= due_ms
    };
    if reports.iter().all(is_at_cut) && overview.reports().any(|report| report.is_masking) {
        let decisions = reports.iter().map(|report| &report.decisions[..]);
        let publish = RegionOrder {
            decisions: Vec::from_iter(decisions).concat().into(),
            ..order_of(Kind::Publish)
        };
        links
            .order(region, primary, &publish, ORDER_TIMEOUT)
            .await?;
    }
    Ok(overview)
}

/// Performs this shard's share of an order, if that concerns a step. Shard 0 does so too.
pub(super) async fn obey(
    region: &Region,
    primary: Primary<'_>,
    order: &RegionOrder,
) -> Result<(), Error> {
    match order.kind() {
        Kind::Drain => drain(primary).await,
        Kind::Release => apply(region, primary, order.due_ms).await,
        Kind::Publish => {
            let own = region.shards.own();
            let decisions = decode_decisions(&order.decisions);
            let committed =
                decisions.filter_map(|(shard, ticket)| (shard == own).then_some(ticket));
            primary
                .with(|core| visibility::publish(core, order.due_ms, committed))
                .await
        }
        Kind::Mask => primary.with(visibility::mask_for_promotion).await,
        _ => Ok(()),
    }
}

/// Waits for the parts of reads across shards that have already started here.
async fn drain(primary: Primary<'_>) -> Result<(), Error> {
    let newest = primary.with(|core| {
        let is_at_risk = region::is_standby(core) && visibility::may_change(core);
        parts::tickets(core).next_back().filter(|_| is_at_risk)
    });
    let Some(newest) = newest.await? else {
        return Ok(());
    };

    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while Instant::now() < deadline {
        sleep(DRAIN_POLL_INTERVAL).await;
        let oldest = primary.with(|core| parts::tickets(core).next()).await?;
        if oldest.is_none_or(|oldest| oldest > newest) {
            break;
        }
    }
    Ok(())
}

async fn apply(region: &Region, primary: Primary<'_>, due_ms: u64) -> Result<(), Error> {
    primary
        .with(|core| visibility::start_step(core, due_ms))
        .await?;
    region.shards.due_ms.send_replace(due_ms);

    // The task of `release` continues after a timeout, and reports any error.
    let _ = timeout(APPLY_TIMEOUT, release::apply_due(region, primary)).await;
    Ok(())
}

/// Adds this shard's progress in the current step to its `report` on an `order`.
pub(super) fn describe(
    primary: Primary<'_>,
    core: &EngineState,
    order: &RegionOrder,
    report: &mut RegionReport,
) {
    // A deposed primary may lack decisions that its successor has applied.
    report.is_behind = visibility::is_behind(core) || !primary.engine().lease_valid();
    report.is_masking = visibility::is_masking(core);
    if order.kind() == Kind::Release {
        report.decisions = encode_decisions(&core.ks.system).into();
    }
}
