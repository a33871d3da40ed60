//! A standby's side of a connection: it applies the source's entries, and reports its progress.
//!
//! Invariants: progress is reported only once it has committed. The engine's lock is released
//! between any two batches of the source once they add up to [`TURN_LEN`].

use std::convert::Infallible;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use pontoon_common::background;
use pontoon_common::disk_space::Space;
use pontoon_common::memory::pressure;
use pontoon_engine::EngineState;
use pontoon_engine::command::table::Flags;
use pontoon_engine::region::mirror::{self, Assembler, Batch};
use pontoon_engine::region::{self, Role, held, roles};
use pontoon_engine::tiering::{self, Readiness};
use pontoon_keyspace::region::{Following, Pairing, Position, Stage};
use pontoon_keyspace::shard::Ownership;
use pontoon_proto::{RegionEntries, RegionPosition, RegionProgress};
use pontoon_raft::region_source;
use pontoon_wal::KIND_NORMAL;

use crate::decision::{self, RESYNC};
use crate::primary::Primary;
use crate::verification::Verification;
use crate::wire::{self, Body, Connection, Error, Reader, Writer};
use crate::{Region, shards};

/// The bytes of mutations after which the engine's lock is released.
pub(crate) const TURN_LEN: usize = 32 * 1024;
/// Raft's heartbeats move to another thread while more than this many bytes are applied.
const LONG_TURN_LEN: usize = 1024 * 1024;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How often the members are asked for their cluster versions.
const VERSION_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often a standby checks whether a commit or the disk has made room for more changes.
pub(crate) const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After this long without room, the standby reports that it is full.
pub(crate) const ROOM_TIMEOUT: Duration = Duration::from_secs(30);
/// The owner of the reads of cold values. No client has this ID.
const READER_ID: u64 = u64::MAX - 1;

pub(crate) const AWAITS_SHARD: &str = "waiting for a shard that is further behind";

pub(crate) fn may_follow(core: &EngineState) -> bool {
    matches!(
        region::role(core),
        Role::Standby(Stage::Follows | Stage::HandedOver)
    )
}

/// Follows from `position`, where the data has this `digest`. Returns when the service has another
/// role, or has applied a handover.
pub(crate) async fn follow(
    region: &Region,
    primary: Primary<'_>,
    mut connection: Connection,
    position: Position,
    digest: u128,
) -> Result<(), Error> {
    let request = Body::Follow(RegionPosition {
        digest: Bytes::copy_from_slice(&digest.to_be_bytes()),
        ..wire::to_wire(&position)
    });
    connection.writer.send(request).await?;
    let verification = &Verification::new();

    let (version_sender, version) = tokio::sync::watch::channel(0);
    let poll_versions = async {
        loop {
            version_sender.send_replace(region_source::supported_version(primary.group).await);
            tokio::time::sleep(VERSION_POLL_INTERVAL).await;
        }
    };

    let first_index = position.index;
    let writer = &mut connection.writer;
    let reporting = async {
        // The reader finds the cause, such as the refusal with which the source has closed.
        let supported = || *version.borrow();
        let _ = report_progress(
            region,
            primary,
            writer,
            first_index,
            verification,
            supported,
        )
        .await;
        poll_never().await
    };

    let reader = &mut connection.reader;
    tokio::select! {
        result = apply_messages(region, primary, reader, position, verification) => result,
        never = reporting => match never {},
        never = poll_versions => never,
    }
}

async fn poll_never() -> Infallible {
    std::future::pending().await
}

async fn report_progress(
    region: &Region,
    primary: Primary<'_>,
    writer: &mut Writer,
    first_index: u64,
    verification: &Verification,
    supported_version: impl Fn() -> u32,
) -> Result<Infallible, Error> {
    let mut handover = region.handover.subscribe();
    loop {
        let token = *handover.borrow_and_update();
        let progress = primary.commit(|core| {
            let stored = Following::of(&core.ks.system).map_or(0, |own| own.position.index);
            RegionProgress {
                index: stored.max(first_index),
                current_ms: region::link_mut(core).current_ms,
                supported_version: supported_version(),
                handover: token,
                followed_shards: held::progress(core).shards.max(1).into(),
                listed_shards: region.shards.listed().into(),
                map_epoch: Ownership::of(&core.ks.system).map_or(0, |own| own.map.epoch),
                is_verified: verification.has_passed(),
            }
        });
        writer.send(Body::Progress(progress.await?)).await?;

        let _ = tokio::time::timeout(PROGRESS_INTERVAL, handover.changed()).await;
    }
}

async fn apply_messages(
    region: &Region,
    primary: Primary<'_>,
    reader: &mut Reader,
    position: Position,
    verification: &Verification,
) -> Result<(), Error> {
    let mut assembler = Assembler::after(position);
    let mut is_first = true;
    let mut is_up = false;

    loop {
        let Body::Entries(message) = reader.receive().await? else {
            return Err(Error::unexpected());
        };
        if is_first {
            verification.start(message.is_verified);
        }

        let checked = primary.with(|core| {
            if may_follow(core) {
                region::time::follow(core, message.time_us, is_first);
                let link = region::link_mut(core);
                if verification.has_passed() {
                    link.lag_bytes = message.lag_bytes;
                }
                if verification.has_passed() || !link.is_diverged {
                    link.source_shards = shards::count(message.shards);
                }
            }
            check_capacity(primary, core, message.data_limit)
        });
        checked.await??;
        region.shards.check_release()?;

        if !apply_message(region, primary, &mut assembler, &message, verification).await? {
            return Ok(());
        }
        if verification.awaits_batch() && assembler.is_out_of_step() {
            return Err(decision::outdated_source());
        }

        if !is_up {
            primary.with(|core| verification.update(core)).await?;
            is_up = verification.has_passed();
            if is_up {
                primary.report_up().await?;
            } else if is_first {
                primary.report_verifying().await?;
            }
        }
        is_first = false;
    }
}

/// Returns whether to go on following.
async fn apply_message(
    region: &Region,
    primary: Primary<'_>,
    assembler: &mut Assembler,
    message: &RegionEntries,
    verification: &Verification,
) -> Result<bool, Error> {
    let mut batches = Vec::new();
    let mut len = 0;
    for entry in &message.entries {
        let payload = (entry.kind == u32::from(KIND_NORMAL)).then_some(&entry.body);
        let batch = assembler.push((entry.term, entry.index), payload);
        if let Some(batch) = batch.map_err(explain)? {
            len += batch.content.mutations.len();
            batches.push(batch);
        }

        if len >= TURN_LEN {
            if !apply_turn(region, primary, &batches, assembler.position(), None).await? {
                return Ok(false);
            }
            verification.record(&batches);
            batches.clear();
            len = 0;
            tokio::task::yield_now().await;
        }
    }

    // Without a batch, nothing has shown that the new position and time apply to this data.
    if batches.is_empty() && verification.awaits_batch() {
        return primary.with(|core| expects_batches(core)).await;
    }

    let is_current = message.is_current && !assembler.is_within_batch();
    let latest = is_current.then_some(message);
    let goes_on = apply_turn(region, primary, &batches, assembler.position(), latest).await?;
    verification.record(&batches);
    Ok(goes_on)
}

fn expects_batches(core: &EngineState) -> bool {
    may_follow(core) && roles::applied_handover(core).is_none()
}

/// Applies or holds whole batches, without releasing the engine's lock. `latest` is their message,
/// if the source had no further batch then. Returns whether to go on following.
async fn apply_turn(
    region: &Region,
    primary: Primary<'_>,
    batches: &[Batch],
    position: &Position,
    latest: Option<&RegionEntries>,
) -> Result<bool, Error> {
    let deadline = Instant::now() + ROOM_TIMEOUT;
    let mut awaits_shards = false;

    while Instant::now() < deadline {
        let attempt = primary.with(|core| {
            if !expects_batches(core) {
                return Some(Ok(false));
            }
            if !mirror::has_room(core) {
                return None;
            }
            if !held::is_required(core) {
                let current_ms = latest.map_or(0, |message| message.time_us / 1000);
                return apply_now(core, batches, position, current_ms);
            }

            awaits_shards = !held::has_room(core, region.shards.due_ms());
            if awaits_shards {
                return None;
            }
            let complete_ms = latest.map_or(0, |message| message.complete_ms);
            in_turn(batches, || held::hold(core, batches, position, complete_ms));
            Some(Ok(true))
        });

        match attempt.await? {
            Some(result) => return result.map_err(explain),
            None => tokio::time::sleep(ROOM_POLL_INTERVAL).await,
        }
    }

    if awaits_shards {
        return Err(Error::interrupted(AWAITS_SHARD));
    }
    Err(full())
}

/// Returns whether to go on following, or `None` if the batches must wait.
fn apply_now(
    core: &mut EngineState,
    batches: &[Batch],
    position: &Position,
    current_ms: u64,
) -> Option<Result<bool, mirror::Error>> {
    // Batches are still held just after the service has lost its other shards.
    if held::exist(core) || !has_values(core, batches) {
        return None;
    }

    let generation = generation_of(core);
    let applied = in_turn(batches, || {
        mirror::apply(core, batches, position, current_ms)
    });

    // A handover ends the source's log, even if it is meant for another standby.
    let has_ended = roles::holds_handover(core) || generation_of(core) != generation;
    Some(applied.map(|()| !has_ended))
}

/// Runs `work` on `batches`, and keeps Raft's heartbeats going if that takes long.
pub(crate) fn in_turn<T>(batches: &[Batch], work: impl FnOnce() -> T) -> T {
    match batches
        .iter()
        .map(|batch| batch.content.mutations.len())
        .sum()
    {
        ..LONG_TURN_LEN => work(),
        _ => background::in_place(work),
    }
}

fn generation_of(core: &EngineState) -> Option<u64> {
    Pairing::of(&core.ks.system).map(|pairing| pairing.generation)
}

/// Whether the values that `batches` change are in memory. If not, starts to read them.
pub(crate) fn has_values(core: &mut EngineState, batches: &[Batch]) -> bool {
    if !tiering::may_have_cold_keys(core) || batches.is_empty() {
        return true;
    }

    let keys = batches.iter();
    let keys: Vec<_> = keys
        .flat_map(|batch| tiering::mutated_keys(&batch.content.mutations))
        .collect();
    let flags = Flags::WRITE.union(Flags::DENYOOM);
    let waker = || Waker::noop().clone();
    // Values that do not fit together are read one at a time, as they are needed.
    let readiness = tiering::prepare_request(core, READER_ID, &keys, flags, waker);
    matches!(readiness, Ok(Readiness::Ready) | Err(_))
}

/// Fails if the standby has no room for more data. It cannot evict, or it would differ.
fn check_capacity(
    primary: Primary<'_>,
    core: &EngineState,
    source_limit: u64,
) -> Result<(), Error> {
    if primary.group.log.space() != Space::Ok {
        return Err(Error::refused(
            "the standby's disk is nearly full; free disk space, and it follows again",
        ));
    }

    // A standby with the source's limit can hold whatever the source does.
    let limit = tiering::data_limit_bytes(core);
    let is_smaller = limit != 0 && (source_limit == 0 || limit < source_limit);
    let plan_bytes = tiering::options(core).plan_bytes;
    if is_smaller && tiering::data_bytes(core) > limit
        || plan_bytes != 0 && core.memory() > plan_bytes
        || pressure::is_exhausted()
    {
        return Err(full());
    }
    Ok(())
}

pub(crate) fn full() -> Error {
    Error::refused(
        "the standby's memory is full; add memory until it has as much as the source, and it \
         follows again",
    )
}

pub(crate) fn explain(error: mirror::Error) -> Error {
    match error {
        mirror::Error::Diverged(_) => Error::Diverged(format!(
            "{error}, as if the source ran from an old copy of its directory; force the \
             promotion of the standby to keep its data, or {RESYNC}"
        )),
        _ => Error::Refused(format!(
            "the standby cannot apply the source's log: {error}"
        )),
    }
}
