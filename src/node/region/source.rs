//! Answers the other region's calls. A source sends its log or a copy, and grants a handover.
//!
//! Invariants: only applied, and so committed, entries are sent. A slow standby delays nothing but
//! its own connection, because the entries are read from the log as it takes them.

use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::Instant;

use pontoon_engine::region::{self, Role, StandbyShards, deleted_users, held, roles};
use pontoon_engine::{EngineState, tiering};
use pontoon_keyspace::region::{Pairing, Stage};
use pontoon_keyspace::shard::Ownership;
use pontoon_proto::{
    RegionCopy, RegionCopyHeader, RegionEntries, RegionHello, RegionPosition, RegionProgress,
    RegionRole,
};
use pontoon_raft::region_source;
use pontoon_wal::Log;

use crate::history::{self, Verdict};
use crate::primary::{Primary, record_up};
use crate::revocations::Revocations;
use crate::wire::{Body, Connection, Error, Reader, Writer};
use crate::{Region, decision, driver, gap, revocations, shards};

/// How long new entries gather. Waking for each commit would cost the source more CPU time.
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// How often an idle source sends its time.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The most bytes of entries in one message. A larger entry is sent on its own.
const MESSAGE_LEN: usize = 256 * 1024;
/// The claim on the log is stored again when the standby has advanced by this many bytes, or by a
/// sixteenth of the limit.
const CLAIM_STEP_LEN: u64 = 4 << 20;
/// How long a receiver of a copy may take for one chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a connection that has started with `theirs`.
pub(crate) async fn serve(
    region: &Region,
    mut connection: Connection,
    theirs: RegionHello,
) -> Result<(), Error> {
    let result = answer(region, &mut connection, theirs).await;
    let request = match result {
        Ok(request) => request,
        Err(error) => {
            connection.writer.report(&error).await;
            return Err(error);
        }
    };

    match request {
        Request::Follow(primary, standby) => {
            region.follower.send_replace(standby.cluster_id.clone());
            send_log(region, primary, connection, &standby).await
        }
        Request::Purged(primary, index) => gap::handle(region, primary, connection, index).await,
        Request::Copied => Ok(()),
    }
}

enum Request<'a> {
    Follow(Primary<'a>, Standby),
    /// The standby wants the entries after this index, which this node lacks.
    Purged(Primary<'a>, u64),
    Copied,
}

/// A standby that wants the entries after `index`.
struct Standby {
    cluster_id: String,
    index: u64,
    proof: Proof,
}

/// How the source learns that the standby's data belongs to its history.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    /// The log has shown it.
    InLog,
    /// The standby reports it, after it has applied a batch.
    Reported,
}

/// Whether a standby is following, and is not the caller that has sent `theirs`.
fn has_other_standby(region: &Region, theirs: &RegionHello) -> bool {
    region.follower.receiver_count() > 0 && *region.follower.borrow() != theirs.cluster_id
}

/// Fails if `theirs` asks for a first copy, although another service has used the invitation.
fn check_invitation(core: &EngineState, link: u64, theirs: &RegionHello) -> Result<(), Error> {
    let is_new = theirs.role() == RegionRole::Standby
        && theirs.generation == 0
        && theirs.cluster_id.is_empty()
        && !theirs.endpoint.is_empty();
    let pairing = Pairing::of(&core.ks.system).filter(|pairing| pairing.link == link);
    let known = pairing.map_or("", |pairing| &pairing.second_endpoint);
    if !is_new || known.is_empty() || known == theirs.endpoint {
        return Ok(());
    }

    Err(Error::refused(format!(
        "the source already has another standby, at {known}, and an invitation serves only one; \
         to replace that standby, detach the source, and create a new invitation"
    )))
}

/// Answers the first message, and checks the request that follows it.
async fn answer<'a>(
    region: &'a Region,
    connection: &mut Connection,
    mut theirs: RegionHello,
) -> Result<Request<'a>, Error> {
    let primary = Primary::of(&region.group)?;
    let peer = driver::find_peer(region, primary).await?;

    let checked = primary.with(|core| check_invitation(core, peer.link, &theirs));
    checked.await??;

    // After a restart, the source must ask its real standby whether that has been promoted.
    if has_other_standby(region, &theirs) {
        theirs.endpoint.clear();
    }
    primary.observe(&peer, &theirs).await?;
    revocations::receive(region, primary, Revocations::take(&mut theirs)).await?;

    let own = primary.hello(peer.link).await?;
    connection.writer.send(Body::Hello(own)).await?;

    let request = connection.reader.receive().await?;
    if has_other_standby(region, &theirs) {
        // A standby that has just been replaced may not have closed its connection yet.
        return Err(Error::interrupted(
            "the source already has another standby; an invitation serves only one",
        ));
    }

    match request {
        Body::Follow(position) => {
            crate::wire::refuse_old_peer(&theirs)?;
            let applied = primary.with(|core| serves_log(primary, core).map(|()| core.applied.0));
            let applied = applied.await??;
            if position.cluster_id != primary.cluster_id() {
                return Err(decision::outdated_source());
            }
            if is_purged(&primary.group.log, position.index) {
                return Ok(Request::Purged(primary, position.index));
            }

            let standby = Standby {
                proof: arrange_proof(region, primary, &position, applied).await?,
                cluster_id: theirs.cluster_id,
                index: position.index,
            };
            Ok(Request::Follow(primary, standby))
        }
        Body::Copy(request) => {
            send_copy(region, primary, peer.link, &request, &mut connection.writer).await?;
            Ok(Request::Copied)
        }
        _ => Err(Error::unexpected()),
    }
}

/// Fails unless this service's log is the one that the standby has to follow.
fn serves_log(primary: Primary<'_>, core: &EngineState) -> Result<(), Error> {
    let has_log = Pairing::in_log(&core.ks.system, primary.cluster_id()).is_some();
    match region::role(core) {
        Role::Source | Role::Standby(Stage::HandedOver) if has_log => Ok(()),
        _ => Err(Error::interrupted("that service is no longer the source")),
    }
}

/// Checks `position` against the log. If that decides nothing, commits a batch whose digest the
/// standby can compare.
async fn arrange_proof(
    region: &Region,
    primary: Primary<'_>,
    position: &RegionPosition,
    applied: u64,
) -> Result<Proof, Error> {
    match history::check(primary, position, applied).await {
        Ok(Verdict::Verified) => return Ok(Proof::InLog),
        Ok(Verdict::Undecided) => {}
        Err(error) => {
            if region.follower.receiver_count() == 0 {
                primary.report_down(&error).await;
            }
            return Err(error);
        }
    }

    primary.commit(region::publish_digest).await?;
    Ok(Proof::Reported)
}

/// Whether any entry after `index` has been purged.
fn is_purged(log: &Log, index: u64) -> bool {
    log.purged().is_some_and(|purged| purged.index > index)
}

/// Sends the entries that `standby` lacks, until the connection ends or a newer one replaces it.
async fn send_log(
    region: &Region,
    primary: Primary<'_>,
    connection: Connection,
    standby: &Standby,
) -> Result<(), Error> {
    let Connection {
        mut reader,
        mut writer,
    } = connection;
    let mut newer = region.follower.subscribe();
    match standby.proof {
        Proof::InLog => primary.report_up().await?,
        _ => primary.report_verifying().await?,
    }

    let Err(error) = tokio::select! {
        result = send_entries(region, primary, &mut writer, standby) => result,
        result = read_progress(region, primary, &mut reader, standby.proof) => result,
        _ = newer.changed() => return Ok(()),
    };

    drop(newer);
    let is_source = primary.with(|core| region::role(core) == Role::Source);
    if is_source.await? && region.follower.receiver_count() == 0 {
        primary.report_down(&error).await;
        region.changed.notify_one();
    }
    Err(error)
}

async fn send_entries(
    region: &Region,
    primary: Primary<'_>,
    writer: &mut Writer,
    standby: &Standby,
) -> Result<std::convert::Infallible, Error> {
    let log = &primary.group.log;
    let mut sent = standby.index;
    let mut heartbeat_at = Instant::now();

    loop {
        let read = primary.with(|core| {
            let message = RegionEntries {
                time_us: region::time_us(core),
                data_limit: tiering::data_limit_bytes(core),
                complete_ms: held::complete_ms(core, primary.engine().lease_valid()),
                shards: region.shards.listed().into(),
                is_verified: standby.proof == Proof::InLog,
                ..RegionEntries::default()
            };
            serves_log(primary, core).map(|()| (core.applied.0, message))
        });
        let (applied, mut message) = read.await??;

        if sent < applied {
            let range = (sent + 1, applied);
            let entries = region_source::read_entries(primary.group, range, MESSAGE_LEN).await;
            if is_purged(log, sent) {
                return Err(gap::purged());
            }
            message.entries = entries.map_err(Error::interrupted)?;
            sent = message.entries.last().map_or(sent, |entry| entry.index);
        }
        message.is_current = sent >= applied;
        message.lag_bytes = log
            .bytes_after(sent)
            .saturating_sub(log.bytes_after(applied));

        let has_entries = !message.entries.is_empty();
        let must_wait = message.is_current || !has_entries;
        if has_entries || Instant::now() >= heartbeat_at {
            writer.send(Body::Entries(message)).await?;
            heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        }

        if must_wait {
            tokio::time::sleep(SEND_INTERVAL).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

async fn read_progress(
    region: &Region,
    primary: Primary<'_>,
    reader: &mut Reader,
    proof: Proof,
) -> Result<std::convert::Infallible, Error> {
    let mut is_verified = proof == Proof::InLog;
    loop {
        let Body::Progress(progress) = reader.receive().await? else {
            return Err(Error::unexpected());
        };

        is_verified = is_verified || progress.is_verified;
        if !is_verified {
            continue;
        }

        let has_handed_over = primary.with(|core| {
            // An earlier connection can report its end after this one has started, as when a shard
            // was still following the former source. Each report of progress corrects that.
            if region::role(core) == Role::Source {
                record_up(core);
            }
            record_progress(primary, core, &progress);

            // The standby must have every shard, and only shard 0 decides for them.
            let listed = region.shards.listed();
            let is_wanted = progress.handover != 0 && region.shards.own() == 0;
            is_wanted
                && progress.followed_shards == u32::from(listed)
                && roles::hand_over(core, progress.handover, listed)
        });
        if has_handed_over.await? {
            primary.commit(|_| ()).await?;
            tracing::info!("handed over to the standby region; this service accepts no writes");
            region.changed.notify_one();
            region.shards.wake_leader();
        }
    }
}

fn record_progress(primary: Primary<'_>, core: &mut EngineState, progress: &RegionProgress) {
    let log = &primary.group.log;
    let lag_bytes = log.bytes_after(progress.index);
    let link = region::link_mut(core);
    link.lag_bytes = lag_bytes;
    link.current_ms = progress.current_ms;
    link.standby_shards = StandbyShards {
        followed: shards::count(progress.followed_shards),
        listed: shards::count(progress.listed_shards),
        map_epoch: progress.map_epoch,
    };

    deleted_users::forget(core, progress.current_ms);

    let step = CLAIM_STEP_LEN.min(region_source::log_limit_bytes(primary.group) / 16);
    roles::record_standby(core, |pairing| {
        if log.bytes_after(pairing.claim).abs_diff(lag_bytes) >= step {
            pairing.claim = progress.index;
            pairing.claim_time_ms = progress.current_ms;
        }
        if progress.supported_version != 0 {
            pairing.standby_version = progress.supported_version;
        }
    });
}

/// Makes this service the source for a copy, and returns the header without the size of the files.
fn attach(
    region: &Region,
    primary: Primary<'_>,
    core: &mut EngineState,
    link: u64,
    request: &RegionCopy,
) -> Result<RegionCopyHeader, Error> {
    let listed = region.shards.listed();
    if listed > 1 && !request.supports_shards {
        return Err(Error::refused(
            "the other service has shards, which a managed standby cannot follow",
        ));
    }

    let is_first = region.shards.own() == 0;
    let generation = (!is_first).then_some(request.generation);
    let version = request.supported_version;
    let attached = roles::attach(core, link, primary.cluster_id(), version, generation);
    let generation = attached.map_err(|error| {
        let text = format!("the other service cannot supply a copy: {error}");
        match error {
            // A new shard raises its cluster version within seconds.
            roles::AttachError::OldSource if !is_first => Error::Interrupted(text),
            _ => Error::Refused(text),
        }
    })?;

    let own = Ownership::of(&core.ks.system);
    Ok(RegionCopyHeader {
        file_bytes: 0,
        data_bytes: core.memory(),
        memory_bytes: tiering::options(core).plan_bytes,
        generation,
        shards: listed.into(),
        is_resharding: shards::settled(own) != listed,
        is_encrypted: region_source::is_encrypted(primary.group),
    })
}

/// Makes this service the source, if it is not yet, and sends a checkpoint that includes that.
async fn send_copy(
    region: &Region,
    primary: Primary<'_>,
    link: u64,
    request: &RegionCopy,
    writer: &mut Writer,
) -> Result<(), Error> {
    let mut header = primary
        .commit(|core| attach(region, primary, core, link, request))
        .await??;

    let failed = |status: tonic::Status| Error::interrupted(status.message());
    let checkpoint = region_source::checkpoint(&region.group).await;
    let (mut chunks, file_bytes) = checkpoint.map_err(failed)?;
    header.file_bytes = file_bytes;
    tracing::info!(bytes = file_bytes, "sending a copy to the standby region");
    writer.send(Body::CopyHeader(header)).await?;

    while let Some(chunk) = chunks.next().await {
        let sending = writer.send(Body::Chunk(chunk.map_err(failed)?));
        let sent = tokio::time::timeout(CHUNK_TIMEOUT, sending).await;
        sent.map_err(|_| Error::interrupted("the standby has stopped reading its copy"))??;
    }
    Ok(())
}
