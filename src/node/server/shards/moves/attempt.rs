//! The source's side of one attempt at a move. `moves` lists the steps.
//!
//! Invariants: the target receives every committed change of the slots exactly once and in order,
//! or the attempt fails. While clients write faster than half the rate of sending, they are slowed
//! down, so the attempt ends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{Instant, sleep, timeout};

use pontoon_common::{background, fault_injection};
use pontoon_engine::lock_times::{self, Cause};
use pontoon_engine::slices::{self, Slice};
use pontoon_engine::transactions::{self, parts, queue};
use pontoon_engine::{EngineState, Guard, clock, durability, shard};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::codec::{put_bytes, put_u64};
use pontoon_keyspace::shard::{Hidden, Move, Ownership, Phase, SlotMap, fingerprint};
use pontoon_net::shard_requests::ShardRequest;
use pontoon_net::shard_status::{Moving, Stage};
use pontoon_resp::{Value, slot};

use super::backlog::{Backlog, CHUNK_LEN, Chunk, Filter, Kind};
use super::import::BUSY;
use super::import::NOT_IMPORTING;
use super::room::{self, NoRoom, Plan};
use super::snapshot::Snapshot;
use crate::Server;
use crate::clock_correction::catch_up_for_move;
use crate::shards::link::Link;
use crate::shards::link::PRIMARY_WAIT;
use crate::shards::maps::{self, lock_primary, refusal};
use crate::shards::{Shards, rules};

/// The chunks that may wait for the target's commit.
const WINDOW: usize = 16;
/// The bytes of changes that may pile up while the keys are copied, unless `maxmemory` is larger.
const COPY_CREDIT: i64 = 256 << 20;
/// The same, once the keys are copied. It also limits how far one large write delays the next.
const CATCH_UP_CREDIT: i64 = 4 << 20;
/// The slots are frozen once a round of catching up has sent no more than this many bytes.
const FREEZE_BYTES: usize = 2 * CHUNK_LEN;
const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long new transactions across shards are held back for the running ones to end. After a
/// failure, they may run for as long again, before the next of a limited number of tries.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_TRIES_MAX: usize = 30;
/// How long the target may take to delete the leftovers of an earlier move.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The largest difference between the two shards' clocks.
const SKEW_MAX_MS: u64 = 250;
/// The most keys that one slice of the verification looks at.
const VERIFY_SLICE: usize = 1024;
/// The bytes of committed entries above which they are filtered on another thread.
const INLINE_FILTER_MAX: usize = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

struct Attempt<'a> {
    shards: &'a Shards,
    server: &'a Arc<Server>,
    era: u64,
    filter: Filter,
    link: Link,
    backlog: Backlog,
    sent: u64,
    /// The length of each unacknowledged chunk.
    unacknowledged: VecDeque<usize>,
    /// The numbers of keys that the target has.
    target_keys: Hidden,
}

/// Makes the move `next`, or a part of it. After a failure, the caller must abort.
pub(super) async fn run(
    shards: &Shards,
    server: &Arc<Server>,
    era: u64,
    own: &Ownership,
    next: Move,
) -> anyhow::Result<()> {
    catch_up_for_move(server, &mut *lock_primary(&server.engine, era).await?);
    let mut link = shards.open_link(next.target).await?;
    if next.target != rules::HOLDER {
        link.require(ShardRequest::SyncRules).await?;
    }

    let plan = room::plan(shards, &server.engine, &own.map, next, &mut link).await?;
    let map = announce(shards, server, era, own, plan).await?;
    let shift = begin(server, era, &map, &mut link).await?;
    let mut attempt = Attempt {
        shards,
        server,
        era,
        filter: Filter { map, shift },
        link,
        backlog: Backlog::new(server.clone()),
        sent: 0,
        unacknowledged: VecDeque::new(),
        target_keys: Hidden::default(),
    };

    attempt.copy().await?;
    attempt.verify().await?;
    if !fault_injection::is("cleanup-before-archiving") {
        attempt.await_archive().await?;
    }
    attempt.catch_up().await?;
    attempt.drain_transactions().await?;

    let frozen_at = Instant::now();
    let handed_over = timeout(FREEZE_TIMEOUT, attempt.hand_over()).await;
    let freeze_ms = frozen_at.elapsed().as_millis() as u64;
    shards.moves.longest_freeze_ms.fetch_max(freeze_ms, Relaxed);
    handed_over.context("the handover took too long")??;

    tracing::info!(
        shard = next.target,
        keys = attempt.target_keys.total(),
        freeze_ms,
        "slots moved"
    );
    Ok(())
}

/// Installs the map that names the move, and returns it.
async fn announce(
    shards: &Shards,
    server: &Server,
    era: u64,
    own: &Ownership,
    plan: Plan,
) -> anyhow::Result<SlotMap> {
    let mut core = lock_primary(&server.engine, era).await?;
    let is_current = Ownership::of(&core.ks.system).is_some_and(|now| **now == *own);
    ensure!(is_current, "the slot map has changed");

    let map = own.map.attempting(Some(plan.slots));
    *shards.moves.stall.lock() = None;
    *shards.moves.moving.lock() = Some(Moving {
        epoch: map.epoch,
        target: plan.slots.target,
        slots: map.slots_of(plan.slots).count() as u16,
        stage: Stage::Copying,
        keys_copied: 0,
        keys_expected: plan.keys,
    });

    shards
        .install(server, &mut core, &shards.ownership(map.clone()))
        .map_err(refusal)?;
    Ok(map)
}

/// Has the target start an import. Returns what turns this shard's stored times into the target's.
async fn begin(
    server: &Server,
    era: u64,
    map: &SlotMap,
    link: &mut Link,
) -> anyhow::Result<ClockOffset> {
    let engine = &server.engine;
    let started = Instant::now();

    loop {
        maps::send(link, engine).await?;
        let before_ms = clock::cluster_ms(&*lock_primary(engine, era).await?);
        let reply = link.ask(ShardRequest::Begin { epoch: map.epoch }).await?;
        let patience = match &reply {
            Value::Error(error) if error == BUSY.as_str() => BEGIN_TIMEOUT,
            // A new shard adopts no map until it has heard from all others.
            Value::Error(error) if error == NOT_IMPORTING.as_str() => PRIMARY_WAIT,
            _ => Duration::ZERO,
        };
        if started.elapsed() < patience {
            sleep(10 * POLL_INTERVAL).await;
            continue;
        }

        let (offset, time_ms) = two_numbers(&reply)?;
        let core = lock_primary(engine, era).await?;
        let skew_ms =
            time_ms.abs_diff(time_ms.clamp(before_ms, clock::cluster_ms(&core).max(before_ms)));
        ensure!(
            skew_ms <= SKEW_MAX_MS,
            "the clocks of the two shards differ by more than {SKEW_MAX_MS} ms; synchronize the \
             hosts' clocks, and run correct-clock on both shards"
        );
        return Ok(ClockOffset(ClockOffset::of(&core.ks).0 - offset));
    }
}

fn two_numbers(reply: &Value) -> anyhow::Result<(i64, u64)> {
    match (reply, reply.as_slice()) {
        (Value::Error(error), _) if error.starts_with("OOM") => {
            Err(NoRoom("became full while it received keys".into()).into())
        }
        (Value::Error(error), _) => bail!("{error}"),
        (_, Some([Value::Int(first), Value::Int(time_ms), ..])) => Ok((*first, *time_ms as u64)),
        _ => bail!("malformed reply"),
    }
}

impl<'a> Attempt<'a> {
    /// Locks the engine, unless this attempt has been overtaken by a failover or another map.
    fn lock(&self) -> impl Future<Output = anyhow::Result<Guard<'a>>> + Send + use<'a> {
        let engine = &self.server.engine;
        let epoch = self.filter.map.epoch;
        let era = self.era;
        async move {
            let mut core = lock_primary(engine, era).await?;
            let is_current =
                Ownership::of(&core.ks.system).is_some_and(|own| own.map.epoch == epoch);
            ensure!(is_current, "the slot map has changed");
            lock_times::attribute(&mut core, Cause::Eviction);
            Ok(core)
        }
    }

    fn set_stage(&self, stage: Stage) {
        self.shards
            .moves
            .moving
            .lock()
            .iter_mut()
            .for_each(|moving| moving.stage = stage);
    }

    fn set_credit(&self, bytes: i64) {
        self.shards.moves.credit.store(bytes, Relaxed);
    }

    fn add_credit(&self, bytes: i64) {
        let credit = self.shards.moves.credit.load(Relaxed);
        self.set_credit((credit + bytes).max(-CATCH_UP_CREDIT));
    }

    /// Sends the keys of a checkpoint, and collects the changes after it.
    async fn copy(&mut self) -> anyhow::Result<()> {
        let scratch = self.backlog.scratch().await?;
        let mut snapshot = {
            let mut core = self.lock().await?;
            self.set_credit(COPY_CREDIT.max(core.settings.maxmemory as i64));
            shard::set_tap(&mut core, true);
            Snapshot::begin(self.server, &core, scratch, self.filter.clone())?
        };

        loop {
            self.collect().await?;
            match timeout(POLL_INTERVAL, snapshot.next()).await {
                Ok(Ok(Some(chunk))) => self.send(chunk).await?,
                Ok(ended) => return ended.map(drop),
                Err(_) => {}
            }
        }
    }

    /// Adds the changes that were committed since the last call to the backlog.
    async fn collect(&mut self) -> anyhow::Result<()> {
        let entries = shard::take_tapped(&mut *self.lock().await?);
        self.add_changes(entries).await
    }

    async fn add_changes(&mut self, entries: Option<Vec<bytes::Bytes>>) -> anyhow::Result<()> {
        let entries = entries.context("too many changes have piled up")?;
        let chunks = if entries.iter().map(|entry| entry.len()).sum::<usize>() > INLINE_FILTER_MAX {
            let filter = self.filter.clone();
            background::blocking(move || filter.changes(&entries)).await??
        } else {
            self.filter.changes(&entries)?
        };

        for chunk in chunks {
            self.add_credit(-(chunk.payload.len() as i64));
            self.backlog.push(chunk).await?;
        }
        Ok(())
    }

    /// Sends a fingerprint of each key, among the changes, until the target has committed `Copied`.
    async fn verify(&mut self) -> anyhow::Result<()> {
        self.set_stage(Stage::Verifying);
        self.set_credit(CATCH_UP_CREDIT);

        let mut cursor = Some(0);
        while let Some(from) = cursor {
            let mut payload = Vec::new();
            let entries = {
                let mut core = self.lock().await?;
                cursor = Some(self.fingerprints(&mut core, from, &mut payload))
                    .filter(|next| *next != 0);
                shard::take_tapped(&mut core)
            };
            self.add_changes(entries).await?;
            self.backlog
                .push(Chunk {
                    kind: Kind::Fingerprints,
                    payload,
                })
                .await?;

            self.send_backlog(4).await?;
            self.refill_credit();
            tokio::task::yield_now().await;
        }

        self.backlog.push(Chunk::marker(Kind::Copied)).await?;
        self.send_round().await.map(drop)
    }

    /// Appends the names and fingerprints of the moving keys from the scan position `cursor`, and
    /// returns the next position. A key with an uncommitted change is left out.
    fn fingerprints(&self, core: &mut EngineState, cursor: u64, payload: &mut Vec<u8>) -> u64 {
        let shift = Some(self.filter.shift).filter(|shift| shift.0 != 0);
        let db = shard::database_at(cursor);
        put_u64(payload, u64::from(db) << 1 | u64::from(shift.is_some()));

        // Each slice costs a request to the target.
        slices::extend(core, slices::LENGTH_MAX);
        let mut slice = Slice::start(core, VERIFY_SLICE);
        shard::scan_databases(&core.ks, cursor, |key| {
            let name = key.name();
            if self.filter.map.is_moving(slot::of(name))
                && core.gate.key(db, core.ks.seed.hash(name)) == 0
            {
                put_bytes(payload, name);
                put_u64(payload, fingerprint(key, shift));
            }
            slice.spend(1)
        })
    }

    /// Lets clients write freely while the target keeps up with them.
    fn refill_credit(&self) {
        if self.backlog.is_empty() {
            self.set_credit(CATCH_UP_CREDIT);
        }
    }

    /// Keeps the target current until its archive has the keys. It can then be restored alone.
    async fn await_archive(&mut self) -> anyhow::Result<()> {
        let epoch = self.filter.map.epoch;
        while self.filter.map.awaits_archive && self.shards.moves.archived.load(Relaxed) != epoch {
            self.set_stage(Stage::AwaitingArchive);
            self.send_round().await?;
            self.refill_credit();
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn catch_up(&mut self) -> anyhow::Result<()> {
        self.set_stage(Stage::CatchingUp);
        while self.send_round().await? > FREEZE_BYTES {}
        Ok(())
    }

    /// Keeps the target current until this shard has no transaction. New ones then wait.
    async fn drain_transactions(&mut self) -> anyhow::Result<()> {
        for holds_back in [true, false].repeat(DRAIN_TRIES_MAX) {
            let deadline = Instant::now() + DRAIN_TIMEOUT;
            while Instant::now() < deadline {
                {
                    let mut core = self.lock().await?;
                    let is_drained = self.is_drained(&core);
                    if holds_back || is_drained {
                        queue::set_barrier(&mut core, DRAIN_TIMEOUT);
                    } else {
                        queue::lift_barrier(&mut core);
                    }
                    if is_drained {
                        return Ok(());
                    }
                }

                self.shards.participant.wake();
                sleep(POLL_INTERVAL).await;
                self.catch_up().await?;
                self.refill_credit();
            }
        }
        bail!("a transaction across shards does not finish; check that all shards are available")
    }

    /// Whether no key is locked. A shard that gives up its last slots will be removed, so the others
    /// must also have applied its decisions.
    fn is_drained(&self, core: &EngineState) -> bool {
        let keeps_slots = || {
            self.filter
                .map
                .released()
                .members()
                .contains(&self.shards.number)
        };
        let has_decisions = transactions::statistics(core).decisions > 0;
        !parts::exist(core) && (!has_decisions || keeps_slots())
            || fault_injection::is("slot-moves-with-intent")
    }

    /// Freezes the slots, sends their last changes, and commits the decision.
    async fn hand_over(&mut self) -> anyhow::Result<()> {
        let shards = self.shards;
        let engine = &self.server.engine;
        let frozen = Ownership {
            phase: Phase::Frozen,
            ..shards.ownership(self.filter.map.clone())
        };
        let batch = {
            let mut core = self.lock().await?;
            queue::lift_barrier(&mut core);
            ensure!(
                self.is_drained(&core),
                "a transaction across shards has started"
            );
            shards
                .install(self.server, &mut core, &frozen)
                .map_err(refusal)?;
            core.batch()
        };
        // Every write that was acknowledged early is in this batch, or in one before it.
        if !fault_injection::is("freeze-ignores-pending-batch") {
            durability::committed(engine, self.era, batch).await;
        }

        self.collect().await?;
        self.backlog.push(Chunk::marker(Kind::Prepare)).await?;
        self.send_backlog(usize::MAX).await?;
        self.await_acknowledgements().await?;
        let target_time_ms = maps::send(&mut self.link, engine).await?;
        maps::await_time(engine, target_time_ms).await;

        let released = Ownership {
            has_leftovers: true,
            ..shards.ownership(self.filter.map.released())
        };
        let batch = {
            let mut core = self.lock().await?;
            shard::set_tap(&mut core, false);
            shards
                .install(self.server, &mut core, &released)
                .map_err(refusal)?;
            shard::set_hidden(&mut core, self.target_keys.clone()).map_err(refusal)?;
            core.batch()
        };
        let is_committed = durability::committed(engine, self.era, batch).await;
        ensure!(is_committed, "this node is no longer the primary");
        Ok(())
    }

    /// Sends the changes that are committed by now, and waits for the target. Returns their bytes.
    async fn send_round(&mut self) -> anyhow::Result<usize> {
        self.collect().await?;
        let bytes = self.backlog.bytes();
        for _ in 0..self.backlog.len() {
            self.send_backlog(1).await?;
            self.collect().await?;
        }
        self.await_acknowledgements().await?;
        Ok(bytes)
    }

    async fn send_backlog(&mut self, chunks_max: usize) -> anyhow::Result<()> {
        for _ in 0..chunks_max {
            let Some(chunk) = self.backlog.pop().await? else {
                break;
            };
            let parts = chunk.split_by_values(&*self.lock().await?)?;
            for part in parts {
                self.send(part).await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self, chunk: Chunk) -> anyhow::Result<()> {
        if self.unacknowledged.len() >= WINDOW {
            self.await_acknowledgement().await?;
        }

        self.sent += 1;
        let request = ShardRequest::Import {
            epoch: self.filter.map.epoch,
            number: self.sent,
            kind: chunk.kind as u8,
            payload: &chunk.payload,
        };
        self.unacknowledged.push_back(chunk.payload.len());
        self.link.send(request).await
    }

    async fn await_acknowledgements(&mut self) -> anyhow::Result<()> {
        while !self.unacknowledged.is_empty() {
            self.await_acknowledgement().await?;
        }
        Ok(())
    }

    async fn await_acknowledgement(&mut self) -> anyhow::Result<()> {
        let reply = self.link.receive().await?;
        let (keys, _) = two_numbers(&reply)?;
        let len = self
            .unacknowledged
            .pop_front()
            .context("unexpected reply")?;
        self.target_keys = match reply.as_slice() {
            Some([_, _, Value::Bulk(counts)]) => Hidden::decode(counts),
            _ => Hidden::default(),
        };
        self.target_keys.set(0, keys.try_into()?);
        self.add_credit(len as i64 / 2);

        let mut moving = self.shards.moves.moving.lock();
        moving
            .iter_mut()
            .for_each(|moving| moving.keys_copied = self.target_keys.total());
        Ok(())
    }
}
