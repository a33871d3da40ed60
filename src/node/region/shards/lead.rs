//! The loop in which the primary of shard 0 keeps the other shards at its time and in its role.
//!
//! Invariant: each step starts from the replicated rows alone, so a new primary continues where its
//! predecessor stopped.

use std::sync::Arc;
use std::time::Duration;

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role, held, roles, visibility};
use pontoon_keyspace::region::{Pairing, Stage};
use pontoon_keyspace::shard::Ownership;
use pontoon_proto::RegionOrder;
use pontoon_proto::region_order::Kind;

use super::overview::{self, Links, Overview};
use super::{release, settled, step};
use crate::Region;
use crate::driver::{self, IDLE_INTERVAL};
use crate::primary::Primary;
use crate::wire::Error;

/// How often the time of the shards advances. This adds to the standby's lag.
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
pub(super) const ORDER_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn run(region: Arc<Region>) {
    loop {
        let delay = match Primary::of(&region.group) {
            Ok(primary) => take_step(&region, primary).await,
            Err(error) => Err(error),
        };
        let delay = delay.unwrap_or(IDLE_INTERVAL);
        let _ = tokio::time::timeout(delay, region.shards.has_news.notified()).await;
    }
}

/// Returns how long to wait before the next step.
async fn take_step(region: &Region, primary: Primary<'_>) -> Result<Duration, Error> {
    if !primary.with(|core| has_work(region, core)).await? {
        return Ok(IDLE_INTERVAL);
    }

    let links = &mut *region.shards.leading.lock().await;
    let Some(order) = primary.commit(|core| next_order(core)).await? else {
        return Ok(IDLE_INTERVAL);
    };
    if order.kind() == Kind::Promote {
        mask_all_keys(region, primary, links).await?;
    }
    let overview = links.order(region, primary, &order, ORDER_TIMEOUT).await?;

    match order.kind() {
        Kind::Drain => advance(region, primary, links, &overview).await?,
        Kind::Promote if overview.others_are(|report| !overview::is_standby(report)) => {
            release::promote(region, primary, &order).await?;
        }
        Kind::GiveWay | Kind::HandOver if overview.others_are(overview::is_standby) => {
            // The shards stay where they are, but reads need the outcomes of their intents.
            let cut_ms = last_cut_ms(region, &overview);
            step::lead(region, primary, links, cut_ms, overview.listed()).await?;
            return Ok(IDLE_INTERVAL);
        }
        Kind::GiveWay => return Ok(IDLE_INTERVAL),
        _ => {}
    }
    Ok(ROUND_INTERVAL)
}

fn has_work(region: &Region, core: &EngineState) -> bool {
    let is_promoting = region::role(core) == Role::Standby(Stage::Promoting);
    let has_shards = is_involved(region, core) || visibility::is_masking(core);
    is_promoting || region::is_standby(core) && has_shards
}

/// Whether the service has shards, or has had some until a moment ago.
pub(super) fn is_involved(region: &Region, core: &EngineState) -> bool {
    region.shards.listed() > 1 || held::is_required(core) || held::exist(core)
}

/// The order that follows from the role of shard 0.
fn next_order(core: &EngineState) -> Option<RegionOrder> {
    let Role::Standby(stage) = region::role(core) else {
        return None;
    };
    let pairing = Pairing::of(&core.ks.system).cloned().unwrap_or_default();
    let hold = held::progress(core);

    let (kind, generation, due_ms) = match stage {
        Stage::Follows => (Kind::Drain, 0, 0),
        Stage::HandedOver => (Kind::HandOver, pairing.generation, 0),
        Stage::Promoting => (Kind::Promote, hold.next_generation, hold.released_ms),
        Stage::Superseded | Stage::Outdated => (Kind::GiveWay, region::known_generation(core), 0),
    };
    Some(RegionOrder {
        kind: kind.into(),
        link: pairing.link,
        generation,
        handover: pairing.handover,
        due_ms,
        publishes_cuts: true,
        ..RegionOrder::default()
    })
}

/// Keeps reads from seeing one shard before its forced promotion, and another after it.
async fn mask_all_keys(
    region: &Region,
    primary: Primary<'_>,
    links: &mut Links,
) -> Result<(), Error> {
    let order = RegionOrder {
        kind: Kind::Mask.into(),
        ..RegionOrder::default()
    };
    let overview = links.order(region, primary, &order, ORDER_TIMEOUT).await?;
    overview.all().map(drop)
}

/// The cut of the last step that any shard has started.
fn last_cut_ms(region: &Region, overview: &Overview) -> u64 {
    let released = overview.reports().map(|report| report.released_ms);
    released.fold(region.shards.due_ms(), u64::max)
}

/// Lets all shards apply what all have received, or completes a handover.
async fn advance(
    region: &Region,
    primary: Primary<'_>,
    links: &mut Links,
    overview: &Overview,
) -> Result<(), Error> {
    let counted =
        primary.commit(|core| (count_shards(core, overview), held::progress(core).shards));
    let (count, stored_count) = counted.await?;
    let reports = overview.first(count)?;

    // A step is completed before the next starts, so that reads get their turn under any load.
    let cut_ms = match overview::cut_ms(&reports) {
        cut_ms if cut_ms < u64::MAX && reports.iter().all(|report| !report.is_behind) => cut_ms,
        _ => last_cut_ms(region, overview),
    };

    // A restored service counts no shards, but any of them can have decisions.
    let deciders = match stored_count {
        0 => overview.listed(),
        _ => count,
    };
    let overview = step::lead(region, primary, links, cut_ms, deciders).await?;
    let reports = overview.first(count)?;

    let token_of = |core: &mut EngineState| {
        roles::applied_handover(core).filter(|_| roles::holds_handover(core))
    };
    let token = primary.commit(token_of).await?;
    let token = token.filter(|token| reports.iter().all(|report| report.handover == *token));
    if let Some(handover) = token {
        let order = RegionOrder {
            kind: Kind::TakeOver.into(),
            handover,
            ..RegionOrder::default()
        };
        let overview = links.order(region, primary, &order, ORDER_TIMEOUT).await?;
        if !overview.first(count)?[1..]
            .iter()
            .any(|report| overview::is_standby(report))
        {
            driver::complete_handover(region, primary, roles::holds_handover).await?;
        }
    }
    Ok(())
}

/// Updates and returns the number of shards that advance together. The source moves no slot to a
/// shard before it counts here, and removes a shard only when this one has seen it without slots.
fn count_shards(core: &mut EngineState, overview: &Overview) -> u16 {
    let count = held::progress(core).shards.max(1);
    let wanted = region::link_mut(core).source_shards;
    let in_use = settled(Ownership::of(&core.ks.system));

    let has_grown = wanted > count
        && wanted == overview.listed()
        && overview.others_are(overview::is_following);
    let has_shrunk = wanted < count && (1..=wanted).contains(&in_use);
    if !has_grown && !has_shrunk || region::role(core) != Role::Standby(Stage::Follows) {
        return count;
    }

    held::set_shards(core, wanted);
    wanted
}
