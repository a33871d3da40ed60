//! Streams the data for a backup: a checkpoint of the store, and committed log entries.
//!
//! Invariants: only committed entries are sent. A checkpoint involves only this node and blocks no
//! request. Both are read and sent by low-priority threads at a limited rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::rt::WatchReceiver as _;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use pontoon_common::background;
use pontoon_proto::{BaseHeader, LogEntries, LogEntry, SnapshotChunk};
use pontoon_wal::Entry;

use super::group::Group;
use super::snapshot_stream::{self, Progress, Sender, SnapshotDir};
use super::throttle::Throttle;
use crate::limits;

/// A checkpoint is taken for one backup at a time.
static BUSY: AtomicBool = AtomicBool::new(false);

struct Busy;

impl Busy {
    fn begin() -> Result<Busy, Status> {
        if BUSY.swap(true, Ordering::AcqRel) {
            Err(Status::resource_exhausted(
                "this node is already sending a full backup; retry when it has finished",
            ))
        } else {
            Ok(Busy)
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        BUSY.store(false, Ordering::Release);
    }
}

/// A stream of an answer's parts.
pub type Parts<T> = ReceiverStream<Result<T, Status>>;

/// A checkpoint of the store, with all that was applied when it was asked for.
pub async fn base(group: &Arc<Group>) -> Result<Parts<SnapshotChunk>, Status> {
    if group.is_witness() {
        return Err(Status::failed_precondition(
            "a witness has no data; back up from a data node",
        ));
    }
    let busy = Busy::begin()?;
    let failed = |e: pontoon_store::Error| Status::internal(e.to_string());
    let dir = group
        .incoming
        .join(format!("base-{:016x}", rand::random::<u64>()));
    // A task of its own: where whoever asked has gone meanwhile, the copy is removed all the same.
    let store = group.store.clone();
    let made = tokio::spawn(async move {
        let made = SnapshotDir::temporary(dir);
        let position = store.checkpoint(made.path()).await?;
        Ok((position, made))
    });
    let (position, dir) = made
        .await
        .map_err(|e| Status::internal(e.to_string()))?
        .map_err(failed)?;
    group.archive.keep_behind(position.index);
    let header = BaseHeader {
        cluster_id: group.cluster_id.clone(),
        term: position.term,
        index: position.index,
        time_ms: position.service_time_ms,
        digest: position.digest.to_be_bytes().to_vec().into(),
    };
    let header = header.encode_to_vec().into();
    let (out, mut read) = mpsc::channel(limits::SNAPSHOT_QUEUE);
    let load = group.peers.load().clone();
    let reading = group.peers.bulk().spawn(snapshot_stream::send(
        move || Sender::of(dir, header, Arc::<Progress>::default()),
        move |bytes| Throttle::of_base(load, bytes),
        out,
    ));
    let (parts, answer) = mpsc::channel(limits::SNAPSHOT_QUEUE);
    tokio::spawn(async move {
        let _busy = busy;
        while let Some(part) = read.recv().await {
            if parts.send(Ok(part)).await.is_err() {
                return;
            }
        }
        if let Ok(Err(error)) = reading.await {
            let _ = parts.send(Err(Status::internal(error.to_string()))).await;
        }
    });
    Ok(ReceiverStream::new(answer))
}

/// The committed entries from `from` on.
pub async fn entries(group: &Arc<Group>, from: u64) -> Result<Parts<LogEntries>, Status> {
    // What was applied here was read from this log. Of what the primary says is committed a log may still have other entries in
    // the same places: those of a primary that was deposed.
    let applied = {
        let metrics = group.raft.metrics();
        let m = metrics.borrow_watched();
        m.last_applied.as_ref().map_or(0, |id| id.index)
    };
    // Clients are answered before Raft says so, by far where the store has no room.
    let answered = group.engine.locked_soon().await;
    let applied = answered.map_or(0, |core| core.applied.0).max(applied);
    let log = group.log.clone();
    let first = log.first_index().unwrap_or(0);
    if from < first || from == 0 {
        // The code identifies this case. Consoles of 382cf59 look for "take a new base" instead.
        return Err(Status::out_of_range(format!(
            "log entry {from} was purged (the log starts at {first}); take a new base backup"
        )));
    }
    let last = applied.min(log.last().map_or(0, |id| id.index));
    let (parts, answer) = mpsc::channel(limits::SNAPSHOT_QUEUE);
    group.peers.bulk().spawn(async move {
        let mut next = from;
        while next <= last {
            let log = log.clone();
            let read = background::blocking(move || {
                log.read(next..last + 1, limits::LOG_READ_LEN as usize)
            });
            let part = match read.await {
                Ok(Ok(read)) if !read.is_empty() => {
                    next = read.last().map_or(next, |e| e.id.index) + 1;
                    Ok(LogEntries {
                        entries: read.into_iter().map(told).collect(),
                    })
                }
                Ok(Ok(_)) => Err(Status::internal(format!("log entry {next} is missing"))),
                Ok(Err(e)) => Err(Status::internal(e.to_string())),
                Err(e) => Err(Status::internal(e.to_string())),
            };
            let failed = part.is_err();
            if parts.send(part).await.is_err() || failed {
                return;
            }
        }
    });
    Ok(ReceiverStream::new(answer))
}

fn told(entry: Entry) -> LogEntry {
    LogEntry {
        term: entry.id.term,
        index: entry.id.index,
        kind: entry.kind.into(),
        body: entry.body,
    }
}
