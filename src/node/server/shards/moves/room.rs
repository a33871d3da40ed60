//! Measures a shard's slots, and plans a move that fits in its target.
//!
//! Invariant: sizes are measured on demand, a few keys for each hold of the engine's lock, and
//! without reading a cold value. Writes keep no count per slot.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::Instant;

use pontoon_engine::lock_times::{self, Cause};
use pontoon_engine::shard::scan_databases;
use pontoon_engine::slices::{Pacer, Slice};
use pontoon_engine::{Engine, EngineState, tiering};
use pontoon_keyspace::shard::{self, Move, Ownership, SlotMap};
use pontoon_net::shard_status::{FILL_PERCENT_MAX, Size, Sizes, Status, Usage};
use pontoon_resp::slot;

use crate::shards::link::Link;
use crate::shards::{Shards, maps};

/// The most keys that one hold of the lock measures.
const SLICE_KEYS: usize = 512;
/// How long one request of a controller measures.
const PAGE_TIME: Duration = Duration::from_millis(500);
/// The share of the target's limits that a move may fill if it evicts, in percent. The keys of a
/// move cannot be evicted, so the rest is left for the target's own.
const EVICTING_PERCENT_MAX: u64 = 50;

/// The error of a move whose target would have to evict keys or refuse writes.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoRoom(pub String);

/// The slots of one attempt.
pub(super) struct Plan {
    pub slots: Move,
    pub keys: u64,
}

pub(in crate::shards) fn usage(core: &EngineState) -> Usage {
    let databases = (0..core.ks.databases()).map(|db| core.ks.db_size(db).bytes);
    let overhead_bytes = core.memory() - databases.sum::<u64>();
    let bytes = tiering::data_bytes(core) - overhead_bytes;
    let mut usage = Usage {
        stored: Size {
            keys: core.ks.len() as u64,
            bytes,
            resident_bytes: bytes,
        },
        overhead_bytes,
        ..Usage::default()
    };

    if tiering::is_active(core) {
        let needed = tiering::memory_needed(core, core.settings.maxmemory);
        usage.stored.resident_bytes = needed.saturating_sub(overhead_bytes);
        usage.maxdata = tiering::data_limit_bytes(core);
    }
    usage
}

/// Returns the size of each slot's visible keys, from the scan position `cursor` until the
/// `deadline`. It also returns the next position, which is 0 at the end.
async fn measure(
    engine: &Engine,
    mut cursor: u64,
    deadline: Option<Instant>,
) -> anyhow::Result<(Vec<Size>, u64)> {
    let mut sizes = vec![Size::default(); slot::COUNT.into()];
    let mut pacer = Pacer::default();
    loop {
        cursor = {
            let mut core = engine.locked().await;
            pacer.resume(&mut core);
            measure_slice(&mut core, cursor, &mut sizes)?
        };
        if cursor == 0 || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok((sizes, cursor));
        }
        pacer.yield_task().await;
    }
}

fn measure_slice(core: &mut EngineState, cursor: u64, sizes: &mut [Size]) -> anyhow::Result<u64> {
    ensure!(core.is_primary(), "this node is no longer the primary");
    lock_times::attribute(core, Cause::Eviction);
    let mut slice = Slice::start(core, SLICE_KEYS);
    let own = Ownership::of(&core.ks.system);
    let reserve = tiering::is_active(core).then(|| reserve_per_byte(core));

    Ok(scan_databases(&core.ks, cursor, |key| {
        let slot = slot::of(key.name());
        if own.is_none_or(|own| own.owns(slot)) {
            let bytes = key.bytes();
            let resident_bytes = reserve.map_or(bytes, |reserve| {
                let fixed = shard::resident_bytes(key);
                fixed + (bytes.saturating_sub(fixed) as f64 * reserve) as u64
            });
            sizes[usize::from(slot)] += Size {
                keys: 1,
                bytes,
                resident_bytes,
            };
        }
        slice.spend(1)
    }))
}

/// The memory that a tiered shard keeps free for each byte of the values that can be cold.
fn reserve_per_byte(core: &EngineState) -> f64 {
    let sizes = pontoon_keyspace::tiering::sizes(&core.ks);
    let needed = tiering::memory_needed(core, core.settings.maxmemory);
    let reserved = needed.saturating_sub(core.memory() - sizes.coolable_bytes);
    reserved as f64 / (sizes.coolable_bytes + sizes.cold_bytes).max(1) as f64
}

impl Shards {
    /// Measures the next keys from `cursor`, by the owners that they would have with `goal` shards.
    pub(in crate::shards) async fn measure_for_goal(
        &self,
        goal: u16,
        cursor: u64,
    ) -> anyhow::Result<Sizes> {
        let is_valid = (1..=slot::SHARDS_MAX).contains(&goal);
        ensure!(is_valid, "a service cannot have {goal} shards");

        let deadline = Some(Instant::now() + PAGE_TIME);
        let (sizes, cursor) = measure(&self.server()?.engine, cursor, deadline).await?;
        let mut by_owner = vec![Size::default(); goal.into()];
        for (size, owner) in sizes.into_iter().zip(slot::layout(goal)) {
            by_owner[usize::from(*owner)] += size;
        }
        Ok(Sizes { by_owner, cursor })
    }
}

/// Chooses the part of the move `next` to attempt. Fails with [`NoRoom`] if the target, which is at
/// the end of `link`, cannot hold it.
pub(super) async fn plan(
    shards: &Shards,
    engine: &Engine,
    map: &SlotMap,
    next: Move,
    link: &mut Link,
) -> anyhow::Result<Plan> {
    // The target thereby learns that an earlier attempt was aborted.
    maps::send(link, engine).await?;
    let (sizes, _) = measure(engine, 0, None).await?;
    let target = link.status().await?;
    let needed = shard::service_version(&engine.locked().await.ks.system);
    ensure!(
        target.cluster_version >= needed,
        "the target lacks cluster version {needed}; upgrade its nodes"
    );

    if map.may_evict && target.evicts_all_keys {
        return Ok(evicting_part(map, next, &sizes, &target));
    }

    let moving: Size = map
        .slots_of(next)
        .map(|slot| sizes[usize::from(slot)])
        .sum();
    // A stopped move resumes by itself only with a margin, or it might be copied again and again.
    let percent = shards.moves.stall_of(map).map_or(100, |_| FILL_PERCENT_MAX);

    let mut total = target.usage.stored;
    total += moving;
    if moving.keys > 0
        && let Err(shortage) = target.check_room(total, percent)
    {
        ensure!(
            !target.has_leftovers,
            "the target is still deleting the keys of an earlier move"
        );
        return Err(NoRoom(shortage.to_string()).into());
    }
    Ok(Plan {
        slots: next,
        keys: moving.keys,
    })
}

/// The first slots of `next` that stay within [`EVICTING_PERCENT_MAX`], and at least one with keys.
fn evicting_part(map: &SlotMap, next: Move, sizes: &[Size], target: &Status) -> Plan {
    let mut plan = Plan {
        slots: next,
        keys: 0,
    };
    let mut total = Size::default();
    for slot in map.slots_of(next) {
        total += sizes[usize::from(slot)];
        let adds_to_others = (1..total.keys).contains(&plan.keys);
        if adds_to_others && target.check_room(total, EVICTING_PERCENT_MAX).is_err() {
            break;
        }
        plan.slots.last = slot;
        plan.keys = total.keys;
    }
    plan
}
