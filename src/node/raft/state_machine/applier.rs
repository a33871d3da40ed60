//! Applies a committed entry in memory, and passes its rows to the store.
//!
//! Invariant: the rows are queued under the engine's lock, so the store gets them in log order,
//! whether the state machine or a direct commit applies the entry.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use pontoon_common::background;
use pontoon_engine::tiering::{self, EntryWait};
use pontoon_engine::{Applied, ApplyError, Engine, EngineState, Guard, Role};
use pontoon_keyspace::{Freed, Garbage, lazyfree};
use pontoon_store::{DataSize, Position, Store};

use super::Extra;
use crate::types::{Entry, Payload};

/// The size in bytes above which an entry is slow to apply, so that other tasks are first moved off
/// the thread.
const LARGE_ENTRY_LEN: usize = 256 * 1024;
/// The number of batches whose overwritten and deleted values are collected before they are sent to
/// the thread that frees them.
const GARBAGE_BATCHES: usize = 16;

pub(crate) struct Applier {
    engine: Arc<Engine>,
    store: Arc<Store>,
    databases: u32,
    /// The applied membership, as the store records it.
    pub(super) membership_bytes: Bytes,
    /// The last [`Extra`] and its JSON. It changes only when a collection is created.
    extra: Option<(Extra, Bytes)>,
    garbage: std::sync::mpsc::Sender<Garbage>,
    freed: Arc<Freed>,
    /// Replaced and deleted data that has not yet been sent to the thread that frees it.
    pending_garbage: parking_lot::Mutex<Garbage>,
}

impl Applier {
    pub(super) fn start(
        engine: Arc<Engine>,
        store: Arc<Store>,
        databases: u32,
    ) -> io::Result<Applier> {
        let garbage = pontoon_engine::garbage::spawn(&engine.lock())?;
        let freed = engine.lock().freed.clone();

        Ok(Applier {
            engine,
            store,
            databases,
            membership_bytes: Bytes::new(),
            extra: None,
            garbage,
            freed,
            pending_garbage: Default::default(),
        })
    }

    /// Returns an applier that can stand in for this one until the membership changes.
    pub(super) fn fork(&mut self) -> Applier {
        Applier {
            engine: self.engine.clone(),
            store: self.store.clone(),
            databases: self.databases,
            membership_bytes: self.membership_bytes.clone(),
            extra: None,
            garbage: self.garbage.clone(),
            freed: self.freed.clone(),
            pending_garbage: std::mem::take(&mut self.pending_garbage),
        }
    }

    /// Applies a committed entry in memory, which releases the replies that wait for it, and queues
    /// its rows for the store.
    pub(crate) async fn apply(&mut self, entry: &Entry) -> io::Result<()> {
        if pontoon_common::fault_injection::staged("slow-apply") && !self.engine.lock().is_serving()
        {
            tokio::time::sleep(std::time::Duration::from_millis(3)).await;
        }
        if let EntryPayload::Normal(Payload(payload)) = &entry.payload {
            pontoon_engine::budget::make_room_for_entry(&self.engine, payload.len()).await;
        }

        let index = entry.log_id.index;
        let term = entry.log_id.leader_id.term;
        let engine = self.engine.clone();
        let mut core = self.lock_when_ready(&engine, entry).await?;
        let was_serving = core.is_serving();
        let is_new_service = !was_serving && crate::initial_settings::is_new_service(&core);
        debug_assert!(
            core.role != Role::Loading,
            "the data is loaded before an entry is applied"
        );
        let mut applied = apply_in_memory(&mut core, entry).map_err(io::Error::other)?;

        let free_now = applied.rows.is_empty()
            || applied.rows.weight() > LARGE_ENTRY_LEN
            || lazyfree::bytes(&applied.garbage) > LARGE_ENTRY_LEN;
        if applied.complete {
            tiering::append_swept(&mut core, &mut applied.rows);
            let position = self.position(&core, index, term, applied.digest);
            self.store.set_data_size(data_size(&core));
            self.store.submit(applied.rows, position);
        }
        if !was_serving && core.is_serving() {
            // Raise the cluster version before releasing the lock, so that the change precedes
            // every client's command.
            crate::cluster_version::raise(&mut core);
            tiering::adopt(&mut core);
            if is_new_service {
                crate::initial_settings::store(&mut core);
            }
        }
        drop(core);

        self.free_garbage(applied.garbage, free_now);
        Ok(())
    }

    /// Locks the engine once the values that `entry` changes are in memory, and there is room.
    async fn lock_when_ready<'a>(
        &self,
        engine: &'a Engine,
        entry: &Entry,
    ) -> io::Result<Guard<'a>> {
        let EntryPayload::Normal(Payload(payload)) = &entry.payload else {
            return Ok(engine.locked().await);
        };

        loop {
            let wait = {
                let mut core = engine.locked().await;
                match tiering::prepare_entry(&mut core, payload) {
                    Some(wait) => wait,
                    None => return Ok(core),
                }
            };
            match wait {
                EntryWait::Read(fetch) => fetch.finished().await,
                EntryWait::Flush => {
                    self.store.flush().await.map_err(io::Error::other)?;
                    // The threads that read the entry's values cannot reuse the cooled ones' pages.
                    pontoon_common::memory::relieve();
                }
            }
        }
    }

    /// Passes replaced and deleted values to the thread that frees them. Unless they are large or
    /// `now` is set, those of several batches are collected first, because waking that thread costs
    /// more than freeing a typical batch.
    fn free_garbage(&mut self, garbage: Garbage, now: bool) {
        let pending = self.pending_garbage.get_mut();
        self.freed.add(garbage.objects());
        pending.append(garbage);
        if now || pending.len() >= GARBAGE_BATCHES || pending.objects() > 0 {
            let _ = self.garbage.send(std::mem::take(pending));
        }
    }

    fn position(&mut self, core: &EngineState, index: u64, term: u64, digest: u128) -> Position {
        let extra = Extra {
            seed: [core.ks.seed.k0, core.ks.seed.k1],
            next_gen: core.committed_next_gen(),
            databases: self.databases,
        };
        self.extra.take_if(|(last, _)| *last != extra);
        let (_, json) = self.extra.get_or_insert_with(|| {
            let json = serde_json::to_vec(&extra).unwrap_or_default();
            (extra, json.into())
        });

        Position {
            index,
            term,
            epoch: core.sequence.epoch,
            sequence: core.sequence.number,
            service_time_ms: core.sequence.time_ms,
            digest,
            membership: self.membership_bytes.clone(),
            extra: json.clone(),
        }
    }
}

/// The sizes that the store's write buffer follows. A tiered service lends it no memory, because a
/// value cannot leave memory while its rows are buffered.
fn data_size(core: &EngineState) -> DataSize {
    if tiering::may_have_cold_keys(core) {
        return DataSize::default();
    }
    DataSize {
        bytes: core.memory(),
        limit_bytes: core.settings.maxmemory,
    }
}

/// Applies an entry to the engine. This thread may also answer heartbeats, so other tasks are first
/// moved off it for a slow entry. Otherwise all standbys would stop answering at once.
pub(super) fn apply_in_memory(
    core: &mut EngineState,
    entry: &Entry,
) -> Result<Applied, ApplyError> {
    let index = entry.log_id.index;
    let term = entry.log_id.leader_id.term;
    let EntryPayload::Normal(Payload(payload)) = &entry.payload else {
        return Ok(core.apply_internal(index, term));
    };

    let is_slow = payload.len() > LARGE_ENTRY_LEN
        || core.has_partial_batch()
        || core.is_expensive(LARGE_ENTRY_LEN as u64, payload);
    let mut apply = || core.apply(index, term, payload);
    if is_slow {
        background::in_place(apply)
    } else {
        apply()
    }
}
