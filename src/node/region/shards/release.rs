//! Applies a shard's held batches once they are due, and cuts them off in a forced promotion.
//!
//! Invariant: the engine's lock is released between turns, as it is without shards.

use std::sync::Arc;

use tokio::time::Instant;

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role, held, mirror, roles};
use pontoon_keyspace::region::Stage;
use pontoon_keyspace::shard::Ownership;
use pontoon_proto::RegionOrder;

use crate::Region;
use crate::primary::Primary;
use crate::standby::{self, ROOM_POLL_INTERVAL, ROOM_TIMEOUT, TURN_LEN};
use crate::wire::Error;

enum Turn {
    Again,
    /// A commit, or a read from the disk, must come first.
    Wait,
    Done,
}

/// Releases batches whenever shard 0 reports a time.
pub(super) async fn run(region: Arc<Region>) {
    let shards = &region.shards;
    let mut due = shards.due_ms.subscribe();
    while due.changed().await.is_ok() {
        let Ok(primary) = Primary::of(&region.group) else {
            continue;
        };

        let error = apply_due(&region, primary).await.err();
        let lasting = error.filter(|error| !matches!(error, Error::Interrupted(_)));
        shards.release_error.send_replace(lasting);
    }
}

/// Applies the batches that are due. A shard that has stopped following still completes its step.
pub(super) async fn apply_due(region: &Region, primary: Primary<'_>) -> Result<(), Error> {
    let released = take_turns(primary, |core| match region::role(core) {
        Role::Standby(Stage::Promoting) => Ok(Turn::Done),
        Role::Standby(_) if held::is_required(core) => {
            take_turn(region, core, region.shards.due_ms())
        }
        Role::Standby(Stage::Follows) => take_turn(region, core, u64::MAX),
        _ => Ok(Turn::Done),
    });
    released.await
}

/// Obeys an order to promote this shard by force.
pub(super) async fn promote(
    region: &Region,
    primary: Primary<'_>,
    order: &RegionOrder,
) -> Result<(), Error> {
    let promoted = take_turns(primary, |core| {
        if !is_promotion_due(core, order) {
            return Ok(Turn::Done);
        }

        // A standby whose data differs from its source's must still be able to take over.
        let turn = take_turn(region, core, order.due_ms).unwrap_or_else(|error| {
            tracing::error!("this shard is cut earlier than the others: {error}");
            Turn::Done
        });
        if matches!(turn, Turn::Done) {
            roles::promote_to(core, primary.cluster_id(), order.link, order.generation);
            tracing::warn!(
                time_ms = order.due_ms,
                "promoted by force: this service is now the source, and accepts writes"
            );
        }
        Ok(turn)
    });
    promoted.await?;
    primary.commit(|_| ()).await?;

    region.shards.service.notify();
    region.changed.notify_one();
    Ok(())
}

/// Whether a shard has yet to obey `order`, which may be a late copy from a former primary.
fn is_promotion_due(core: &EngineState, order: &RegionOrder) -> bool {
    let is_unpaired = order.link == 0 && !region::is_standby(core);
    !is_unpaired && region::status(core).generation < order.generation
}

async fn take_turns(
    primary: Primary<'_>,
    turn: impl Fn(&mut EngineState) -> Result<Turn, mirror::Error>,
) -> Result<(), Error> {
    let mut deadline = Instant::now() + ROOM_TIMEOUT;
    while Instant::now() < deadline {
        match primary.with(&turn).await?.map_err(standby::explain)? {
            Turn::Done => return Ok(()),
            Turn::Wait => tokio::time::sleep(ROOM_POLL_INTERVAL).await,
            Turn::Again => {
                deadline = Instant::now() + ROOM_TIMEOUT;
                tokio::task::yield_now().await;
            }
        }
    }
    Err(standby::full())
}

fn take_turn(region: &Region, core: &mut EngineState, due_ms: u64) -> Result<Turn, mirror::Error> {
    let batches = held::due(core, due_ms, TURN_LEN);
    if !mirror::has_room(core) || !standby::has_values(core, &batches) {
        return Ok(Turn::Wait);
    }

    let version_of = |core: &EngineState| Ownership::of(&core.ks.system).map(|own| own.map.version);
    let version = version_of(core);
    standby::in_turn(&batches, || held::release(core, &batches, due_ms))?;
    if version_of(core) != version {
        region.shards.service.notify();
    }

    Ok(if batches.is_empty() {
        Turn::Done
    } else {
        Turn::Again
    })
}
