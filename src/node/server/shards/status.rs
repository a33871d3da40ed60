//! Reports a shard's slots, load and moves to a controller.

use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::clock::ClusterClock;
use pontoon_engine::region::{self, Role};
use pontoon_engine::{EngineState, indexes, tiering};
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::region::Pairing;
use pontoon_keyspace::shard::{self, Ownership, SlotMap};
use pontoon_net::shard_status::{MapSummary, Standby, Status};
use pontoon_resp::slot;

use super::Shards;
use super::moves::room;
use crate::dispatch::Exec;
use crate::replicaof::lease::Lease;

pub(super) fn of(shards: &Shards, exec: &Exec<'_>) -> Status {
    let core = &*exec.core;
    let own = Ownership::of(&core.ks.system);
    Status {
        listed: shards.listed(),
        map: own
            .filter(|own| shards.serves_by(core, own))
            .map(|own| summary(&own.map)),
        has_leftovers: own.is_some_and(|own| own.has_leftovers),
        is_dismissing_guests: shards.is_dismissing_guests(),
        keys: shard::visible_keys(&core.ks),
        used_bytes: tiering::charged_bytes(core),
        maxmemory: core.settings.maxmemory,
        evicts_all_keys: pontoon_engine::shard::evicts_all_keys(core),
        usage: room::usage(core),
        may_evict: own.is_some_and(|own| own.map.may_evict),
        stall: own
            .and_then(|own| shards.moves.stall_of(&own.map))
            .map(|stall| stall.reason),
        slots_planned: own.map_or(0, |own| own.map.slots_planned),
        moving: shards.moves.moving.lock().clone(),
        error: shards.moves.error.lock().clone(),
        longest_freeze_ms: shards.moves.longest_freeze_ms.load(Relaxed),
        obstacles: match own {
            Some(own) if own.map.is_settled() => transfer_obstacles(exec),
            Some(_) => Vec::new(),
            None => obstacles(exec),
        },
        standby: standby(core),
        cluster_version: core.ks.system.cluster_version(),
        service_version: shard::service_version(&core.ks.system),
        trusted_wall_ms: ClusterClock::of(&exec.server.engine).trusted_wall_ms(),
    }
}

fn standby(core: &EngineState) -> Option<Standby> {
    let status = region::status(core);
    let reported = status.link.standby_shards;
    (status.role == Role::Source).then_some(Standby {
        awaits_copy: Pairing::of(&core.ks.system)?.awaits_copy,
        followed: reported.followed,
        listed: reported.listed,
        map_epoch: reported.map_epoch,
    })
}

fn summary(map: &SlotMap) -> MapSummary {
    MapSummary {
        epoch: map.epoch,
        goal: map.goal,
        holder: map.holder(),
        runs: slot::runs(map.owners())
            .map(|(range, owner)| (range.len() as u16, owner))
            .collect(),
    }
}

/// The reasons for which a service without shards cannot get any.
pub(super) fn obstacles(exec: &Exec<'_>) -> Vec<String> {
    let keyspace = &exec.core.ks;
    let mut found = Vec::new();
    if keyspace.system.cluster_version() < version::SHARDS {
        found.push("a node runs a release without shards; upgrade all nodes".into());
    }
    if super::survey::would_lack_databases(exec.core)
        && let Some(db) = (1..keyspace.databases()).find(|db| keyspace.db_size(*db).keys > 0)
    {
        found.push(format!(
            "database {db} has keys, but a node runs a release whose shards have only database 0; \
             upgrade all nodes"
        ));
    }
    found.extend(indexes::shards::obstacle(exec.core).map(String::from));
    if super::rules::are_too_large(exec.core) {
        found.push(super::rules::TOO_LARGE.into());
    }
    found.extend(transfer_obstacles(exec));
    found
}

/// The imports and copies that prevent any change of the shards.
fn transfer_obstacles(exec: &Exec<'_>) -> Vec<String> {
    let mut found = Vec::new();
    if exec.core.settings.follows || Lease::read(exec.core).is_active(exec.core) {
        found.push("the service follows another server; finish that import first".into());
    }
    if region::is_standby(exec.core) {
        found.push("the service is a standby region, and gets its shards from its source".into());
    }
    found.extend(replica_obstacle(exec));
    found
}

fn replica_obstacle(exec: &Exec<'_>) -> Option<String> {
    let replica = exec.server.replicas.statuses().into_iter().next()?;
    Some(format!(
        "the Redis replica at {}:{} cannot follow keys to other shards; disconnect it first, for \
         example with REPLICAOF NO ONE",
        replica.host, replica.port
    ))
}
