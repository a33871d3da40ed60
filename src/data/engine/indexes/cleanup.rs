//! Drops an index with its documents when no client does: a TEMPORARY index that has been idle for
//! its period, or one whose FT.DROPINDEX DD lost its connection.
//!
//! Invariant: only the primary does this, through the same command as a client. A shard never does,
//! because the other shards could then keep their documents.

use std::time::Instant;

use pontoon_keyspace::indexing;
use pontoon_keyspace::shard::Ownership;
use pontoon_resp::{Proto, ReplyBuffer};

use super::commands::{Caller, Step, execute};
use crate::command::table;
use crate::propagate::record_command;
use crate::{EngineState, thread_waker};

/// No client has this id.
const CLIENT: u64 = u64::MAX;

/// Runs one slice of such a drop. Returns whether it made progress.
pub(super) fn run_slice(state: &mut EngineState, now: Instant) -> bool {
    super::stop_waiting(state, CLIENT);
    if Ownership::of(&state.ks.system).is_some() {
        // Otherwise an abandoned drop would continue once the service no longer has shards.
        for indexes in state.indexes.by_slot.values_mut() {
            indexes.catalog.spare_indexes();
        }
        return false;
    }

    let Some((slot, name)) = find_index(state, now) else {
        return false;
    };
    let is_paused = state.tick() < state.settings.paused_until;
    if is_paused || crate::region::follows(state) || state.is_batch_full() {
        return false;
    }

    let db = indexing::database_in(&state.ks, slot);
    let caller = Caller {
        client: CLIENT,
        identify: &|ctx| ctx.db = db,
        waker: &thread_waker,
        is_atomic: false,
        is_slow: false,
        is_continued: false,
        is_round: false,
    };
    let args = [b"FT.DROPINDEX", &name[..], b"DD"];
    let spec = table::resolve(&args).expect("the command exists");

    let record = state.begin_record();
    let step = execute(
        state,
        &caller,
        spec,
        &args,
        &mut ReplyBuffer::new(Proto::Resp2),
    );
    if let Some(record) = &record {
        record_command(state, record, spec, &args, db, b"");
    }
    state.propagate_recorded(false);
    matches!(step, Step::Unfinished | Step::Done { result: Ok(()), .. })
}

fn find_index(state: &EngineState, now: Instant) -> Option<(u32, Vec<u8>)> {
    if !state.is_primary() {
        return None;
    }

    let mut doomed = state.indexes.by_slot.iter().flat_map(|(slot, indexes)| {
        indexes
            .catalog
            .doomed_indexes(now)
            .map(move |(id, name)| (*slot, id, name))
    });
    let (slot, _, name) = doomed.find(|(_, id, _)| !state.indexes.is_awaited(Some(*id)))?;
    Some((slot, name.to_vec()))
}
