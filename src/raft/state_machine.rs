//! The state machine that Raft drives. The engine applies entries in memory, and the store persists
//! the changes in the background.
//!
//! Invariants: the store receives only committed changes, in order, each with its log position. No
//! entry is applied before all of the store's data has been loaded into memory.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftStateMachine};

use pontoon_common::background;
use pontoon_common::write_batch::WriteBatch;
use pontoon_engine::{Engine, Role};
use pontoon_keyspace::Layout;
use pontoon_keyspace::load::streaming::{Load, OnRow, RowSource};
use pontoon_keyspace::load::{self, Part, Recorded};
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Freed, Garbage, Keyspace, Sequence, evict, rows};
use pontoon_store::{Position, Store};
use pontoon_wal::Log;

use super::codec;
use super::snapshot_stream::SnapshotDir;
use super::snapshots::{Builder, Snapshot, Snapshots};
use super::types::{Applied, Config, LogId, Payload, SnapshotMeta, StoredMembership};
use crate::limits;

/// Replicated state that is no row: kept in the store's position.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct Extra {
    seed: [u64; 2],
    next_gen: u64,
    databases: u32,
}

/// Engine and store as one state machine.
pub struct StateMachine {
    engine: Arc<Engine>,
    store: Arc<Store>,
    snapshots: Snapshots,
    membership: StoredMembership,
    membership_bytes: Bytes,
    applied: Option<LogId>,
    /// A snapshot is in the store, and its data not in memory yet.
    unloaded: bool,
    /// Threads that free what was in memory before.
    unloading: Vec<JoinHandle<()>>,
    /// Keeps no data, only how far it is.
    witness: bool,
    databases: u32,
    load_threads: usize,
    garbage: std::sync::mpsc::Sender<Garbage>,
    freed: Arc<Freed>,
    /// What is to go to that thread with the next batches.
    dropped: parking_lot::Mutex<Garbage>,
}

/// Entries of more bytes than this take so long to apply that others need the thread.
const LARGE: usize = 256 * 1024;
/// Batches whose remains are freed together.
const GARBAGE_BATCHES: usize = 16;

impl StateMachine {
    /// Loads what the store has on disk into the engine.
    pub fn open(
        engine: Arc<Engine>,
        store: Arc<Store>,
        position: Option<Position>,
        snapshots: &Path,
        databases: u32,
        load_threads: usize,
        witness: bool,
    ) -> anyhow::Result<StateMachine> {
        let snapshots = Snapshots::open(snapshots, store.clone())?;
        // Large values are freed here, so that neither requests nor the apply stream wait for the allocator.
        let (garbage, heap) = std::sync::mpsc::channel::<Garbage>();
        let freed = engine.lock().freed.clone();
        let done = freed.clone();
        std::thread::Builder::new()
            .name("garbage".into())
            .spawn(move || {
                for garbage in heap {
                    let objects = garbage.objects();
                    drop(garbage);
                    done.done(objects);
                }
            })?;
        let mut sm = StateMachine {
            engine,
            store,
            snapshots,
            membership: StoredMembership::default(),
            membership_bytes: Bytes::new(),
            applied: None,
            unloaded: false,
            unloading: Vec::new(),
            witness,
            databases,
            load_threads,
            garbage,
            freed,
            dropped: Default::default(),
        };
        sm.load(position, load_threads)?;
        Ok(sm)
    }

    /// The last entry that it holds what it came to of.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// See [`Snapshots::drop_before`].
    pub fn drop_snapshots_before(&self, first: u64) -> io::Result<()> {
        self.snapshots.drop_before(first)
    }

    /// Replaces the engine's data by what the store has at a position, read by so many threads.
    fn load(&mut self, position: Option<Position>, threads: usize) -> anyhow::Result<()> {
        if self.witness {
            return self.load_marks(position);
        }
        // A small plan's memory does not hold the old data and the new.
        for unloading in self.unloading.drain(..) {
            let _ = unloading.join();
            // The loading threads use other arenas, and would not reuse the freed pages.
            let _ = pontoon_common::memory::purge();
        }
        let Some(at) = position else {
            let mut core = self.engine.lock();
            let seed = core.ks.seed;
            core.reset(
                Keyspace::new(self.databases, seed),
                Sequence::default(),
                (0, 0),
            );
            return Ok(());
        };
        if at.extra.is_empty() {
            anyhow::bail!(
                "the data directory belongs to a witness; start a data node with a new id and an \
                 empty directory"
            );
        }
        let extra: Extra = serde_json::from_slice(&at.extra)?;
        if extra.databases > self.databases {
            anyhow::bail!(
                "the data has {} databases, but `databases` is {}; raise the setting",
                extra.databases,
                self.databases
            );
        }
        let (limits, eviction) = {
            let core = self.engine.lock();
            (core.ks.limits, core.settings.eviction)
        };
        let how = (self.databases, threads, limits);
        let ks = load_data(&self.store, &at, &extra, how, eviction)?;
        self.membership = if at.membership.is_empty() {
            Default::default()
        } else {
            serde_json::from_slice(&at.membership)?
        };
        self.membership_bytes = at.membership.clone();
        self.applied = Some(LogId::new_term_index(at.term, at.index));
        let sequence = Sequence {
            epoch: at.epoch,
            number: at.sequence,
            time_ms: at.service_time_ms,
        };
        self.engine.lock().reset(ks, sequence, (at.index, at.term));
        Ok(())
    }

    fn load_marks(&mut self, position: Option<Position>) -> anyhow::Result<()> {
        let Some(at) = position else {
            return Ok(());
        };
        if !at.extra.is_empty() {
            anyhow::bail!(
                "the data directory belongs to a data node; start a witness with a new id and an \
                 empty directory"
            );
        }
        if !at.membership.is_empty() {
            self.membership = serde_json::from_slice(&at.membership)?;
        }
        self.membership_bytes = at.membership.clone();
        self.applied = Some(LogId::new_term_index(at.term, at.index));
        Ok(())
    }

    /// Loads the data of a snapshot that was installed, unless it is there. Raft votes and takes entries meanwhile.
    fn load_installed(&mut self) -> io::Result<()> {
        if self.unloaded {
            let position = self.store.durable();
            // Others serve meanwhile, perhaps on the same cores.
            let threads = self.load_threads.div_ceil(2);
            background::in_place(|| self.load(position, threads)).map_err(io::Error::other)?;
            // Only now: where it failed, nothing may be applied.
            self.unloaded = false;
        }
        Ok(())
    }

    /// At a witness: notes that an entry is applied. What it would change, epochs included, is for data nodes.
    fn mark(&self, id: LogId) {
        let position = Position {
            index: id.index,
            term: id.leader_id.term,
            membership: self.membership_bytes.clone(),
            ..Position::default()
        };
        self.store.submit(WriteBatch::default(), position);
    }

    /// LOADING from here on. The old data is freed by a thread of its own: ten million keys take seconds, in which Raft would answer
    /// nothing. Who loads the new waits for it.
    async fn begin_loading(&mut self) {
        let old = {
            let mut core = self.engine.locked().await;
            background::in_place(|| core.begin_loading())
        };
        // Where there is no thread to be had, it is freed here.
        let thread = std::thread::Builder::new().name("unload".into());
        self.unloading.extend(thread.spawn(move || drop(old)));
    }

    /// Drops the data in memory and loads it again: what the store has, then what the log has beyond that. Comes
    /// between two entries, so nothing is applied meanwhile.
    ///
    /// # Errors
    /// What could not be read. The engine then has no data, and the node must stop.
    pub async fn reload(&mut self, log: &Log) -> anyhow::Result<()> {
        let membership = self.membership.clone();
        let bytes = self.membership_bytes.clone();
        let applied = self.applied;
        self.begin_loading().await;
        // What is written stands still while it is read: nothing is submitted here.
        let at = self.store.flush().await?;
        let first = at.as_ref().map_or(0, |p| p.index + 1);
        background::in_place(|| -> anyhow::Result<()> {
            self.load(at, self.load_threads)?;
            self.unloaded = false;
            let mut next = first;
            while applied.as_ref().is_some_and(|id| next <= id.index) {
                let upto = applied.as_ref().map_or(0, |id| id.index + 1);
                for e in log.read(next..upto, limits::LOG_READ_LEN as usize)? {
                    next = e.id.index + 1;
                    let id = LogId::new_term_index(e.id.term, e.id.index);
                    let mut core = self.engine.lock();
                    match codec::entry_of_parts(id, e.kind, e.body)?.payload {
                        // A store that was flushed lacks only the parts of a batch whose last is still to come.
                        EntryPayload::Normal(payload) => {
                            let applied = core.apply(e.id.index, e.id.term, &payload.0)?;
                            anyhow::ensure!(
                                applied.rows.is_empty(),
                                "the store is missing an applied batch"
                            );
                        }
                        _ => drop(core.apply_other(e.id.index, e.id.term)),
                    }
                }
            }
            Ok(())
        })?;
        (self.membership, self.membership_bytes) = (membership, bytes);
        self.applied = applied;
        Ok(())
    }

    fn position(
        &self,
        core: &pontoon_engine::EngineState,
        index: u64,
        term: u64,
        digest: u128,
    ) -> Position {
        let extra = Extra {
            seed: [core.ks.seed.k0, core.ks.seed.k1],
            next_gen: core.committed_next_gen(),
            databases: self.databases,
        };
        Position {
            index,
            term,
            epoch: core.sequence.epoch,
            sequence: core.sequence.number,
            service_time_ms: core.sequence.time_ms,
            digest,
            membership: self.membership_bytes.clone(),
            extra: serde_json::to_vec(&extra).unwrap_or_default().into(),
        }
    }
}

impl RaftStateMachine<Config> for StateMachine {
    type SnapshotData = SnapshotDir;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Config>, io::Error>>
            + Unpin
            + openraft::OptionalSend,
    {
        self.load_installed()?;
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let index = entry.log_id.index;
            let term = entry.log_id.leader_id.term;
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                self.membership_bytes = serde_json::to_vec(&self.membership)?.into();
            }
            if self.witness {
                self.mark(entry.log_id);
                self.applied = Some(entry.log_id);
                if let Some(responder) = responder {
                    responder.send(Applied);
                }
                continue;
            }
            if pontoon_common::fault_injection::staged("slow-apply") && !self.engine.lock().serves()
            {
                tokio::time::sleep(std::time::Duration::from_millis(3)).await;
            }
            if let EntryPayload::Normal(Payload(payload)) = &entry.payload {
                pontoon_engine::budget::make_room_for_entry(&self.engine, payload.len()).await;
            }
            let (garbage, at_once) = {
                let mut core = self.engine.locked().await;
                let served = core.serves();
                let applied = match &entry.payload {
                    EntryPayload::Normal(Payload(payload)) => {
                        let large = payload.len() > LARGE
                            || core.within_batch()
                            || core.is_much(LARGE as u64, payload);
                        let mut apply = || core.apply(index, term, payload);
                        // Raft's heartbeats are answered on this thread, and those of a large batch's leader would fail at all
                        // standbys at once.
                        let applied = if large {
                            background::in_place(apply)
                        } else {
                            apply()
                        };
                        applied.map_err(io::Error::other)?
                    }
                    _ => core.apply_other(index, term),
                };
                // A large batch may have replaced as much as it wrote.
                let at_once = applied.rows.is_empty() || applied.rows.weight() > LARGE;
                if applied.complete {
                    let position = self.position(&core, index, term, applied.digest);
                    self.store.submit(applied.rows, position);
                }
                if !served && core.serves() {
                    // Under the same lock, so that it precedes every client's command.
                    super::cluster_version::raise(&mut core);
                }
                (applied.garbage, at_once)
            };
            let dropped = self.dropped.get_mut();
            self.freed.add(garbage.objects());
            dropped.append(garbage);
            // To wake a thread for each batch costs more than most of what it would free; a large value does not wait.
            if at_once || dropped.len() >= GARBAGE_BATCHES || dropped.objects() > 0 {
                let _ = self.garbage.send(std::mem::take(dropped));
            }
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(Applied);
            }
            if self.store.over_limit() {
                self.store.room().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.snapshots.builder()
    }

    /// Until this returns Raft answers nothing, votes included: so the data is loaded later.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotDir,
    ) -> Result<(), io::Error> {
        tracing::info!(
            meta.last_log_id = meta.last_log_id.map(|id| id.index),
            "installing a snapshot"
        );
        if self.witness {
            // A marker, whatever came with it. It is on disk before Raft hears of it.
            self.membership = meta.last_membership.clone();
            self.membership_bytes = serde_json::to_vec(&self.membership)?.into();
            self.applied = meta.last_log_id;
            if let Some(id) = meta.last_log_id {
                self.mark(id);
            }
            self.snapshots.builder().build().await?;
            return Ok(());
        }
        self.begin_loading().await;
        self.unloaded = true;
        // It was read as a whole before Raft heard of it (`peer_service.rs`).
        let installed = if pontoon_common::fault_injection::is("stale-snapshot") {
            self.store.flush().await.map(drop)
        } else {
            self.store.install(snapshot.path()).await.map(drop)
        };
        installed.map_err(io::Error::other)?;
        self.membership = meta.last_membership.clone();
        self.membership_bytes = serde_json::to_vec(&self.membership)?.into();
        self.applied = meta.last_log_id;
        self.snapshots.builder().build().await?;
        Ok(())
    }

    /// Who asks for it after an install waits for the data.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        self.load_installed()?;
        self.snapshots.current().await
    }
}

/// Used where a role is asked about from outside.
pub fn role_name(role: Role, voter: bool) -> &'static str {
    match role {
        Role::Loading => "unknown",
        Role::Leading { .. } | Role::Opening { .. } => "primary",
        Role::Standby if voter => "standby",
        Role::Standby => "learner",
    }
}

struct StoredRows<'a>(&'a Store);

impl RowSource for StoredRows<'_> {
    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> anyhow::Result<()> {
        pontoon_store::scan_range(self.0, from, to, &mut |key, value| {
            on_row(key, value).map_err(|error| error.to_string())?;
            Ok(true)
        })?;
        Ok(())
    }
}

/// Loads all rows of a store at `at`, with that many databases and threads. What is loaded has the digest that was recorded.
/// `eviction`: as the node has it where the rows do not say.
fn load_data(
    store: &Store,
    at: &Position,
    extra: &Extra,
    (databases, threads, data_limits): (u32, usize, pontoon_keyspace::types::Limits),
    mut eviction: evict::Settings,
) -> anyhow::Result<Keyspace> {
    // Before any other row: those of a newer version need not be ones that this build can read.
    let vocabulary = rows::system_row(Table::Vocabulary as u8, version::NAME);
    if let Some(entry) = store.row(&vocabulary)? {
        version::check(&entry)?;
    }
    let seed = pontoon_keyspace::types::Seed::new(extra.seed[0], extra.seed[1]);
    let recorded = Recorded {
        databases,
        seed,
        next_gen: extra.next_gen,
        digest: at.digest,
    };
    let cuts = store.cuts()?;
    // How keys were used is not kept: each counts as made when the store was written. What that means is the policy's.
    let policy = rows::system_row(Table::Settings as u8, b"maxmemory-policy");
    if let Some(name) = store.row(&policy)? {
        let policy = evict::Policy::parse(&String::from_utf8_lossy(&name));
        eviction.policy = policy.unwrap_or(eviction.policy);
    }
    let access = evict::fresh(at.service_time_ms, &eviction);

    if Layout::of_process() == Layout::Compact {
        let load = Load {
            source: &StoredRows(store),
            cuts: &cuts,
            threads,
            recorded,
            limits: data_limits,
            access,
        };
        return load.run();
    }

    let parts: Vec<parking_lot::Mutex<Part>> = (0..=cuts.len())
        .map(|_| parking_lot::Mutex::new(Part::new(seed)))
        .collect();
    store.load(threads, &cuts, |part, key, value| {
        parts[part]
            .lock()
            .row(key, value, access)
            .map_err(|e| e.to_string())
    })?;
    let parts = parts
        .into_iter()
        .map(parking_lot::Mutex::into_inner)
        .collect();
    Ok(load::build(parts, &recorded, data_limits)?)
}

/// Loads a checkpoint as a node would, in the new folder `dir`, and answers its digest and how many keys it has. Blocks.
///
/// # Errors
/// When it is damaged, or what is loaded has not the digest that was recorded with it.
pub fn prove(dir: &std::path::Path, checkpoint: &std::path::Path) -> anyhow::Result<(u128, u64)> {
    let options = pontoon_store::Options::new(dir.join("store"));
    let (store, _) = Store::open(options, Box::new(|_| ()))?;
    let at = store.install_blocking(checkpoint)?;
    anyhow::ensure!(
        !at.extra.is_empty(),
        "the checkpoint is from a witness and has no data"
    );
    let extra: Extra = serde_json::from_slice(&at.extra)?;
    let how = (
        extra.databases,
        1,
        pontoon_keyspace::types::Limits::default(),
    );
    let ks = load_data(&store, &at, &extra, how, evict::Settings::default())?;
    store.close()?;
    Ok((ks.digest(), ks.len() as u64))
}
