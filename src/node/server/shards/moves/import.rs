//! The target's side of a move. `moves` lists the steps.
//!
//! Invariants: a chunk is applied only if all earlier ones of the same attempt were, and is
//! acknowledged only after its commit. It can change no key outside the moving slots. Unless the
//! map allows it, no key is evicted to make room for an import.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_common::fault_injection;
use pontoon_engine::command::CommandError;
use pontoon_engine::{EngineState, clock, shard};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::{Reader, get_bytes, get_u64};
use pontoon_keyspace::shard::{Hidden, Ownership, Phase, fingerprint};
use pontoon_keyspace::system::Table;
use pontoon_net::shard_requests::{Request, ShardRequest};
use pontoon_resp::{ReplyBuffer, slot};

use super::backlog::{CODE_TABLES, Kind};
use crate::clock_correction::catch_up_for_move;
use crate::dispatch::Exec;
use crate::shards::{Shards, requests};
use crate::{Server, Session};

pub(super) const BUSY: CommandError =
    CommandError::new("TRYAGAIN the target is still deleting the keys of an earlier move");
pub(super) const NOT_IMPORTING: CommandError =
    CommandError::new("ERR the target has aborted the move, or has not started it");
const NO_ROOM: CommandError = CommandError::new("OOM the target has no room for the keys");
const MALFORMED: CommandError = CommandError::new("ERR malformed chunk");

/// Returns this shard's state, if it is the target of the move with this `epoch`.
fn as_target(
    shards: &Shards,
    core: &EngineState,
    epoch: u64,
) -> Result<Arc<Ownership>, CommandError> {
    let is_target = |own: &&Arc<Ownership>| {
        let is_named = own
            .map
            .moving
            .is_some_and(|moving| moving.target == own.number);
        shards.is_confirmed(own) && own.map.epoch == epoch && is_named
    };
    Ownership::of(&core.ks.system)
        .filter(is_target)
        .cloned()
        .ok_or(NOT_IMPORTING)
}

fn set_phase(
    shards: &Shards,
    exec: &mut Exec<'_>,
    own: &Ownership,
    phase: Phase,
) -> Result<(), CommandError> {
    let new = Ownership {
        phase,
        ..own.clone()
    };
    shards.install(exec.server, exec.core, &new)
}

/// Replies with `number`, the cluster time and any `counts` of keys.
fn reply(exec: &Exec<'_>, number: i64, counts: Option<String>, out: &mut ReplyBuffer) {
    out.array(2 + usize::from(counts.is_some()));
    out.int(number);
    out.int(clock::cluster_ms(exec.core) as i64);
    if let Some(counts) = counts {
        out.bulk(counts.as_bytes());
    }
}

/// Starts an import, and replies with this shard's clock offset.
pub(in crate::shards) fn begin(
    shards: &Shards,
    exec: &mut Exec<'_>,
    epoch: u64,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let own = as_target(shards, exec.core, epoch)?;
    if own.is_moving() {
        return Err(BUSY);
    }

    if !serves_clients(&own) {
        delete_code(exec)?;
    }

    catch_up_for_move(exec.server, exec.core);
    shards.moves.imports.fetch_add(1, Relaxed);
    shard::set_hidden(exec.core, Hidden::default())?;
    set_phase(shards, exec, &own, Phase::Importing)?;
    exec.require_commit();
    reply(exec, ClockOffset::of(&exec.core.ks).0, None, out);
    Ok(())
}

/// Deletes the scripts and functions that a shard without slots has from an earlier attempt.
/// Clients may have deleted them on the other shards since.
fn delete_code(exec: &mut Exec<'_>) -> Result<(), CommandError> {
    for table in [Table::Scripts, Table::Libraries] {
        let entries = exec.core.ks.system.table(table).iter();
        let stale: Vec<Vec<u8>> = entries.map(|(name, _)| name.into()).collect();
        let table = table as u8;
        for name in &stale {
            exec.mutate_system(Mutation::SystemDel { table, name })?;
        }
    }
    Ok(())
}

fn serves_clients(own: &Ownership) -> bool {
    own.map.owners().contains(&(own.number as u8))
}

/// Returns the encoded mutations of an IMPORT request, whose values a tiered target reads ahead.
pub(crate) fn imported_mutations<'a>(session: &Session, args: &'a [&'a [u8]]) -> &'a [u8] {
    match requests::decode(session, args) {
        Ok(Request::Shard(ShardRequest::Import { kind, payload, .. }))
            if kind == Kind::Mutations as u8 =>
        {
            payload
        }
        _ => &[],
    }
}

/// Applies the chunk with this `number`, and replies with the numbers of imported keys.
pub(in crate::shards) fn receive(
    shards: &Shards,
    exec: &mut Exec<'_>,
    (epoch, number): (u64, u64),
    (kind, payload): (u8, &[u8]),
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let own = as_target(shards, exec.core, epoch)?;
    if shards.moves.overfilled_by.load(Relaxed) == epoch {
        return Err(NO_ROOM);
    }
    let before = Hidden::of(&exec.core.ks.system);
    if !matches!(own.phase, Phase::Importing | Phase::Copied) || number != before.chunks + 1 {
        return Err(NOT_IMPORTING);
    }

    if shard::defers_eviction(exec.core) && shard::is_overfull(exec.core) {
        free_hidden_keys(exec.server, exec.core);
        return Err(NO_ROOM);
    }

    let keyspace = &exec.core.ks;
    let visible = (0..keyspace.databases()).map(|db| before.visible_keys(keyspace, db));
    let visible: Vec<usize> = visible.collect();
    let result = match Kind::from_repr(kind).ok_or(MALFORMED)? {
        Kind::Mutations => apply(exec.core, &own, payload),
        Kind::Fingerprints => compare(exec.core, payload),
        Kind::Copied => set_phase(shards, exec, &own, Phase::Copied),
        Kind::Prepare => set_phase(shards, exec, &own, Phase::Prepared),
    };

    // A chunk that has failed halfway has created keys too.
    let mut after = Hidden::default();
    for db in 0..exec.core.ks.databases() {
        let visible = visible.get(db as usize).copied().unwrap_or(0);
        after.set(db, (exec.core.ks.db_size(db).keys - visible) as u64);
    }
    after.chunks = if result.is_ok() {
        number
    } else {
        before.chunks
    };
    shard::set_hidden(exec.core, after.clone())?;
    result?;

    exec.wait = exec.core.batch();
    exec.core.force_proposal();
    exec.require_commit();
    if fault_injection::is("chunk-acknowledged-early") {
        exec.wait = 0;
        exec.core.gate.clear();
    }

    // A source of release 0.5.0 has only database 0, and expects no further counts.
    let counts = (after.total() > after.count(0)).then(|| after.encode());
    reply(exec, after.count(0) as i64, counts, out);
    Ok(())
}

/// Gives up an import whose memory this shard needs for its own keys. Returns whether hidden keys
/// are about to be deleted, so that a write can wait for their memory.
#[cold]
pub(crate) fn free_hidden_keys(server: &Server, core: &mut EngineState) -> bool {
    let own = Ownership::of(&core.ks.system).filter(|_| shard::defers_eviction(core));
    let Some((shards, own)) = server.sharding.get().zip(own) else {
        return false;
    };
    if own.has_leftovers {
        return true;
    }

    shards.moves.overfilled_by.store(own.map.epoch, Relaxed);
    let cleaning = Ownership {
        phase: Phase::Idle,
        has_leftovers: true,
        ..Ownership::clone(own)
    };
    shards.install(server, core, &cleaning).is_ok()
}

fn apply(core: &mut EngineState, own: &Ownership, payload: &[u8]) -> Result<(), CommandError> {
    let is_moving = |key: &[u8]| own.map.is_moving(slot::of(key));
    for mutation in Reader::new(payload) {
        let mutation = mutation.map_err(|_| MALFORMED)?;
        match (mutation, mutation.key()) {
            (Mutation::Rename { to, .. } | Mutation::Copy { to, .. }, _) if !is_moving(to) => {
                return Err(MALFORMED);
            }
            (_, Some((_, key))) if is_moving(key) => shard::mutate_hidden(core, &mutation)?,
            (Mutation::SystemPut { table, name, .. } | Mutation::SystemDel { table, name }, _)
                if CODE_TABLES.contains(&table) =>
            {
                if needs_code_change(core, own, &mutation, name) {
                    core.ctx(0).mutate(mutation)?;
                }
            }
            _ => return Err(MALFORMED),
        }
    }
    Ok(())
}

/// A new shard follows the source's scripts and functions. One that serves clients gets their
/// changes directly, and the source's older state would undo those.
fn needs_code_change(
    core: &EngineState,
    own: &Ownership,
    mutation: &Mutation<'_>,
    name: &[u8],
) -> bool {
    let exists = |table: u8| {
        let table = if table == Table::Scripts as u8 {
            Table::Scripts
        } else {
            Table::Libraries
        };
        core.ks.system.table(table).get(name).is_some()
    };
    match *mutation {
        Mutation::SystemPut { .. } => !serves_clients(own),
        Mutation::SystemDel { table, .. } => exists(table) && !serves_clients(own),
        _ => false,
    }
}

fn compare(core: &EngineState, mut payload: &[u8]) -> Result<(), CommandError> {
    let rest = &mut payload;
    let header = get_u64(rest).map_err(|_| MALFORMED)?;
    let db = u32::try_from(header >> 1).map_err(|_| MALFORMED)?;
    let shift = (header & 1 != 0).then(ClockOffset::default);

    while !rest.is_empty() {
        let name = get_bytes(rest).map_err(|_| MALFORMED)?;
        let expected = get_u64(rest).map_err(|_| MALFORMED)?;
        if core.ks.key(db, name).map(|key| fingerprint(key, shift)) != Some(expected) {
            let slot = slot::of(name);
            return Err(CommandError::text(format!(
                "ERR the copy of a key in slot {slot} differs from the original"
            )));
        }
    }
    Ok(())
}
