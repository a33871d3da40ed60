//! The changes to a shard's data with which slots move. `server/shards/moves.rs` has the protocol.
//!
//! Invariants: only this module changes a hidden key, and it raises no notification. The count of
//! hidden keys changes in the same batch as the keys.

use std::ops::Range;

use bytes::Bytes;

use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::locks::Locks;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::shard::{self, Hidden, Ownership, Phase};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::keys_of;
use pontoon_keyspace::{KeyRef, Keyspace, evict};

use crate::EngineState;
pub use crate::command::generic::dump::build_stream;
use crate::command::{CommandError, Ctx};
use crate::slices::Slice;
use crate::transactions::LOCKED;

/// The cursors of a SCAN that spans shards. They are exact in a JavaScript number, and above all
/// cursors of one shard.
pub const SERVICE_CURSORS: Range<u64> = 1 << 52..1 << 53;
/// The bytes of log entries that can wait in a [`Tap`], besides the newest batch.
const TAP_BYTES_MAX: usize = 64 << 20;
/// The most keys that one slice of the search for leftovers looks at, and the keys in each step.
const SWEEP_SLICE: usize = 512;
const SWEEP_STEP: usize = 64;

pub const MOVING: CommandError =
    CommandError::new("TRYAGAIN the slot is being moved to another shard");

pub const OTHER_DATABASE: CommandError = CommandError::new(
    "ERR a service with shards has only database 0 until all shards have cluster version 6; \
     upgrade all nodes, or run SELECT 0",
);

/// Fails if clients may not use database `db` yet.
#[inline]
pub fn check_database(keyspace: &Keyspace, db: u32) -> Result<(), CommandError> {
    if db == 0 || shard::has_databases(&keyspace.system) {
        Ok(())
    } else {
        Err(OTHER_DATABASE)
    }
}

/// Records that all shards have this cluster `version`, unless that is known or unlocks nothing.
pub fn raise_service_version(state: &mut EngineState, version: u32) -> Result<(), CommandError> {
    if !is_new_service_version(state, version) {
        return Ok(());
    }

    let entry = version::entry(version);
    put(
        &mut state.ctx(0),
        Table::Shard,
        shard::SERVICE_VERSION,
        entry.as_bytes(),
    )?;
    state.end_deferral();
    state.force_proposal();
    Ok(())
}

/// Whether [`raise_service_version`] would record `version`.
pub fn is_new_service_version(state: &EngineState, version: u32) -> bool {
    version >= version::SHARDED_DATABASES && version > shard::service_version(&state.ks.system)
}

/// Like [`Keys::scan_while`], for one database after another. A position has the database in its
/// upper half, and one call stays within that database.
pub fn scan_databases(
    keyspace: &Keyspace,
    position: u64,
    visit: impl FnMut(KeyRef<'_>) -> bool,
) -> u64 {
    let db = database_at(position);
    let cursor = keyspace.scan_while(db, position & u64::from(u32::MAX), visit);
    if cursor != 0 {
        return u64::from(db) << u32::BITS | cursor;
    }

    let mut later = (db..keyspace.databases()).skip(1);
    let next = later.find(|db| keyspace.db_size(*db).keys > 0);
    u64::from(next.unwrap_or(0)) << u32::BITS
}

/// The database that [`scan_databases`] visits from this position.
pub fn database_at(position: u64) -> u32 {
    (position >> u32::BITS) as u32
}

/// The log entries that this primary has committed since a move of slots last asked.
#[derive(Default)]
pub(crate) struct Tap {
    entries: Vec<Bytes>,
    bytes: usize,
    has_overflowed: bool,
}

impl Tap {
    pub(crate) fn push<'a>(&mut self, batch: impl Iterator<Item = &'a Bytes>) {
        self.has_overflowed |= self.bytes > TAP_BYTES_MAX;
        if self.has_overflowed {
            self.entries = Vec::new();
            return;
        }

        for entry in batch {
            self.bytes += entry.len();
            self.entries.push(entry.clone());
        }
    }
}

/// Starts or stops collecting committed entries. It also stops when the epoch ends.
pub fn set_tap(state: &mut EngineState, is_on: bool) {
    state.tap = is_on.then(Tap::default);
}

/// Returns the entries of whole batches that were committed since the last call, or `None` if some
/// are missing.
pub fn take_tapped(state: &mut EngineState) -> Option<Vec<Bytes>> {
    let tap = state.tap.as_mut().filter(|tap| !tap.has_overflowed)?;
    Some(std::mem::take(tap).entries)
}

/// Fails if a command, expiry or eviction is about to change a hidden, frozen or locked key.
#[cold]
pub(crate) fn check_change(ctx: &Ctx<'_>, mutation: &Mutation<'_>) -> Result<(), CommandError> {
    match keys_of(mutation).find(|key| shard::is_protected(ctx.ks, key)) {
        Some(key) if Locks::of(ctx.ks).contains(key) => Err(LOCKED),
        Some(_) => Err(MOVING),
        None => Ok(()),
    }
}

/// Whether the eviction policy can evict any key.
pub fn evicts_all_keys(state: &EngineState) -> bool {
    matches!(
        state.settings.eviction.policy,
        Policy::AllKeysLru | Policy::AllKeysLrm | Policy::AllKeysLfu | Policy::AllKeysRandom
    )
}

/// Whether hidden keys must give up their memory before any other key is evicted. They are either
/// leftovers, or those of an import that may not evict and can still be aborted.
pub fn defers_eviction(state: &EngineState) -> bool {
    let can_yield = Ownership::of(&state.ks.system).is_some_and(|own| match own.phase {
        Phase::Importing | Phase::Copied => !(own.map.may_evict && evicts_all_keys(state)),
        _ => own.has_leftovers,
    });
    can_yield && Hidden::of(&state.ks.system).total() > 0
}

/// Whether the data, with the hidden keys, exceeds the size at which keys are evicted.
pub fn is_overfull(state: &mut EngineState) -> bool {
    let max = state.data_limit();
    state.settings.maxmemory != 0 && state.charged(max) > max
}

/// Aborts an import, whose keys in database `db` a flush is about to delete. Fails if it is too
/// late for that, or if a key is locked.
pub(crate) fn before_flush(ctx: &mut Ctx<'_>, db: u32) -> Result<(), CommandError> {
    if !Locks::of(ctx.ks).is_empty() {
        return Err(LOCKED);
    }

    let Some(own) = Ownership::of(&ctx.ks.system).filter(|own| own.is_moving()) else {
        return Ok(());
    };
    if own.is_deciding() {
        return Err(MOVING);
    }

    // Hidden keys in the other databases become leftovers.
    let emptied = Ownership {
        phase: Phase::Idle,
        has_leftovers: ctx.ks.len() > ctx.ks.db_size(db).keys,
        ..Ownership::clone(own)
    };
    if emptied != **own {
        put(ctx, Table::Shard, shard::NAME, &emptied.encode())?;
    }

    let mut hidden = Hidden::default();
    if emptied.has_leftovers {
        hidden = Hidden::of(&ctx.ks.system);
        hidden.set(db, 0);
    }
    put_hidden(ctx, hidden)
}

fn put(ctx: &mut Ctx<'_>, table: Table, name: &[u8], value: &[u8]) -> Result<(), CommandError> {
    let table = table as u8;
    ctx.mutate(Mutation::SystemPut { table, name, value })
}

fn put_hidden(ctx: &mut Ctx<'_>, hidden: Hidden) -> Result<(), CommandError> {
    if hidden == Hidden::of(&ctx.ks.system) {
        return Ok(());
    }
    if hidden != Hidden::default() {
        return put(
            ctx,
            Table::Source,
            shard::HIDDEN,
            hidden.encode().as_bytes(),
        );
    }

    let table = Table::Source as u8;
    ctx.mutate(Mutation::SystemDel {
        table,
        name: shard::HIDDEN,
    })
}

/// Stores the count of hidden keys.
pub fn set_hidden(state: &mut EngineState, hidden: Hidden) -> Result<(), CommandError> {
    put_hidden(&mut state.ctx(0), hidden)
}

/// Stores a shard's slots, and releases the clients that depend on a slot which it has lost.
pub fn set_ownership(state: &mut EngineState, new: &Ownership) -> Result<(), CommandError> {
    let old_version = Ownership::of(&state.ks.system).map(|old| old.map.version);
    put(&mut state.ctx(0), Table::Shard, shard::NAME, &new.encode())?;
    state.end_deferral();
    state.force_proposal();
    if old_version.is_none_or(|old| old == new.map.version) {
        return Ok(());
    }

    let is_lost = |key: &[u8]| !new.owns(pontoon_resp::slot::of(key));
    state.watches.touch_lost(is_lost);
    state.release_blocked_on(is_lost);
    state.tracking.touch_all();
    Ok(())
}

/// Makes the data that of a service without shards. It must own all slots.
pub fn remove_ownership(state: &mut EngineState) -> Result<(), CommandError> {
    let table = Table::Shard as u8;
    state.ctx(0).mutate(Mutation::SystemDel {
        table,
        name: shard::NAME,
    })
}

/// Applies a mutation of a hidden key. The caller updates their count.
pub fn mutate_hidden(state: &mut EngineState, mutation: &Mutation<'_>) -> Result<(), CommandError> {
    if mutation.min_version() > state.ks.system.cluster_version() {
        return Err(CommandError::vocabulary(
            mutation.min_version(),
            &state.settings.known,
        ));
    }

    let now_ms = state.now_ms();
    let batch = &mut state.pending;
    batch.effects.access = evict::initial_access(now_ms, &state.settings.eviction);
    let applied = state.ks.mutate(mutation, &mut batch.effects);
    // The error would show a key's name.
    applied.map_err(|_| CommandError::new("ERR a change does not apply to the copied keys"))?;

    mutation.append_to(&mut batch.mutations);
    batch.count += 1;
    Ok(())
}

/// Deletes the hidden keys among the next few from the position `cursor` of [`scan_databases`].
/// Returns the next position, or 0 at the end.
pub fn delete_leftovers(state: &mut EngineState, mut cursor: u64) -> Result<u64, CommandError> {
    let mut slice = Slice::start(state, SWEEP_SLICE);
    let mut hidden = Hidden::of(&state.ks.system);
    hidden.chunks = 0;

    loop {
        let db = database_at(cursor);
        let mut leftovers = Vec::new();
        let mut seen = 0;
        cursor = scan_databases(&state.ks, cursor, |key| {
            if shard::is_hidden(&state.ks, key.name()) {
                leftovers.push(key.name().to_vec());
            }
            seen += 1;
            seen < SWEEP_STEP
        });

        for key in &leftovers {
            mutate_hidden(state, &Mutation::Del { db, key })?;
        }
        hidden.set(db, hidden.count(db).saturating_sub(leftovers.len() as u64));
        if cursor == 0 || !slice.spend(SWEEP_STEP) {
            break;
        }
    }

    set_hidden(state, hidden)?;
    Ok(cursor)
}
