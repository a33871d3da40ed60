//! What a shard does for shard 0, and how it describes itself.
//!
//! Invariants: a report describes committed state. An order can be repeated, and a late one from a
//! former primary of shard 0 changes nothing.

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role, held, roles, suspension};
use pontoon_keyspace::region::{Pairing, Stage};
use pontoon_proto::region_order::Kind;
use pontoon_proto::{RegionOrder, RegionReport};

use super::{release, step};
use crate::primary::Primary;
use crate::wire::{Body, Connection, Error};
use crate::{Region, admin, driver, standby};

/// Obeys `order`, and all that follow it on the connection.
pub(super) async fn serve(
    region: &Region,
    mut connection: Connection,
    mut order: RegionOrder,
) -> Result<(), Error> {
    loop {
        match obey(region, &order).await {
            Ok(report) => connection.writer.send(Body::Report(report)).await?,
            Err(error) => {
                connection.writer.report(&error).await;
                return Err(error);
            }
        }

        order = match connection.reader.receive().await? {
            Body::Order(next) => next,
            _ => return Err(Error::unexpected()),
        };
    }
}

async fn obey(region: &Region, order: &RegionOrder) -> Result<RegionReport, Error> {
    let primary = Primary::of(&region.group)?;
    match order.kind() {
        Kind::Report | Kind::Drain | Kind::Release | Kind::Publish | Kind::Mask => {}
        Kind::Promote => release::promote(region, primary, order).await?,
        Kind::Resume => primary.with(|core| suspension::store(core, false)).await?,
        Kind::TakeOver => {
            let is_granted = |core: &_| roles::applied_handover(core) == Some(order.handover);
            driver::complete_handover(region, primary, is_granted).await?;
        }
        Kind::HandOver | Kind::GiveWay | Kind::Detach => {
            if primary
                .commit(|core| step_down(region, core, order))
                .await?
            {
                region.changed.notify_one();
            }
        }
    }

    step::obey(region, primary, order).await?;
    primary.commit(|core| report(primary, core, order)).await
}

/// Makes this shard stop writing or following. Returns whether that is a change.
fn step_down(region: &Region, core: &mut EngineState, order: &RegionOrder) -> bool {
    let generation = region::status(core).generation;
    let is_writable = !region::is_standby(core);
    let gives_way = order.kind() == Kind::GiveWay && generation <= order.generation;

    match order.kind() {
        Kind::HandOver if generation + 1 == order.generation => {
            return roles::hand_over(core, order.handover, region.shards.listed());
        }
        Kind::Detach if is_writable => roles::detach(core),
        _ if gives_way && is_writable => roles::await_copy(core, Stage::Superseded),
        // The source gives no copy to anyone while a shard follows it.
        _ if gives_way && standby::may_follow(core) => roles::await_copy(core, Stage::Outdated),
        _ => return false,
    }
    true
}

pub(super) fn report(
    primary: Primary<'_>,
    core: &EngineState,
    order: &RegionOrder,
) -> RegionReport {
    let hold = held::progress(core);
    let is_source = region::role(core) == Role::Source;
    let handover = match Pairing::of(&core.ks.system) {
        Some(pairing) if is_source => Some(pairing.handover),
        _ => roles::applied_handover(core),
    };

    let mut report = RegionReport {
        status: Some(admin::status_of(core)),
        known_generation: region::known_generation(core),
        handover: handover.unwrap_or(0),
        // Nothing follows a handover, so no other shard has to wait for this one.
        received_ms: handover.map_or(hold.received_ms, |_| u64::MAX),
        released_ms: hold.released_ms,
        copied_ms: hold.copied_ms,
        ..RegionReport::default()
    };
    step::describe(primary, core, order, &mut report);
    report
}
