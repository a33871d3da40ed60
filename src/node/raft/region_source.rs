//! What a standby region needs from a Raft group: the committed log, a checkpoint, and the members'
//! cluster versions.
//!
//! Invariant: the log is kept for the standby only up to [`log_limit_bytes`], and not while the disk
//! is low, so a standby never stops its source.

use std::sync::Arc;

use futures_util::future::join_all;
use openraft::rt::{Instant as _, WatchReceiver as _};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use pontoon_common::disk_space::Space;
use pontoon_common::{background, fault_injection};
use pontoon_keyspace::region::Pairing;
use pontoon_proto::{LogEntry, SnapshotChunk};
use pontoon_wal::Log;

use crate::backup_source::{self, Transfer};
use crate::extent::fetch_extent;
use crate::group::Group;
use crate::types::NodeId;

/// The most bytes of log that a source keeps for its standby. The other half of the log's cap is
/// left to the archive and to the members.
pub fn log_limit_bytes(group: &Group) -> u64 {
    group.options.log_cap_bytes / 2
}

/// Whether this node's disk is encrypted.
pub fn is_encrypted(group: &Group) -> bool {
    pontoon_disk_key::key_for(&group.incoming).is_ok_and(|key| key.is_some())
}

/// Whether this node has just heard from a leader that is another data node.
pub fn hears_primary(group: &Group) -> bool {
    let metrics = group.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let leader = metrics.current_leader;
    let leader = leader.and_then(|id| membership.get_node(&id));

    let contact = metrics.last_leader_contact.as_ref();
    let is_recent = contact.is_some_and(|at| at.elapsed() < group.options.election_timeout_max);
    is_recent && leader.is_some_and(|node| node.data)
}

/// Reads about `max_bytes` of the entries from `first` to `last`, which must be applied.
pub async fn read_entries(
    group: &Group,
    (first, last): (u64, u64),
    max_bytes: usize,
) -> anyhow::Result<Vec<LogEntry>> {
    let log = group.log.clone();
    let entries = match log.read_memory(first..last + 1, max_bytes) {
        Some(entries) => entries,
        None => background::blocking(move || log.read(first..last + 1, max_bytes)).await??,
    };
    Ok(entries.into_iter().map(backup_source::to_proto).collect())
}

/// Which other node has a part of the log.
#[derive(Debug, Clone, Copy)]
pub enum Holder {
    Node(NodeId),
    /// None of those that answered, but some did not.
    Unknown,
    Nobody,
}

/// Looks for another voting data node whose log has all entries after `index`.
pub async fn find_holder(group: &Group, index: u64) -> Holder {
    let metrics = group.raft.server_metrics();
    let stored = metrics.borrow_watched().membership_config.clone();
    let membership = stored.membership();
    let mut requests = Vec::new();
    for id in membership.voter_ids().filter(|id| *id != group.id) {
        if let Some(node) = membership.get_node(&id).filter(|node| node.data) {
            requests
                .push(async move { (id, fetch_extent(&group.peers, id, &node.peer_addr).await) });
        }
    }

    let mut holder = Holder::Nobody;
    for (id, extent) in join_all(requests).await {
        match extent {
            Some(extent) if (1..=index + 1).contains(&extent.first) => return Holder::Node(id),
            Some(_) => {}
            None => holder = Holder::Unknown,
        }
    }
    holder
}

/// Returns the chunks of a checkpoint that includes every entry applied before this call, and the
/// size of its files. It does not compete with a backup.
pub async fn checkpoint(
    group: &Arc<Group>,
) -> Result<(ReceiverStream<Result<SnapshotChunk, Status>>, u64), Status> {
    let (chunks, bytes) = backup_source::send_checkpoint(group, Transfer::StandbyRegion).await?;
    Ok((ReceiverStream::new(chunks), bytes))
}

/// The newest cluster version that all members support, or 0 if one is unreachable.
pub async fn supported_version(group: &Group) -> u32 {
    let poll = group.poll_versions().await;
    let versions = poll.known.iter().map(|(_, version)| *version);
    versions.min().unwrap_or(0)
}

/// The log that a standby region has not confirmed yet.
#[derive(Clone, Copy)]
pub(crate) struct Claim {
    /// The last index that the standby is known to have, unless later entries are purged already.
    index: Option<u64>,
    purge_limit: u64,
}

impl Claim {
    /// Returns `None` while the data is loading, and so the claim is unknown.
    pub(crate) async fn of(group: &Group) -> Option<Claim> {
        let index = {
            let core = group.engine.locked().await;
            if core.role == pontoon_engine::Role::Loading {
                return None;
            }
            Pairing::in_log(&core.ks.system, &group.cluster_id).map(|pairing| pairing.claim)
        };
        let purged = group.log.purged().map_or(0, |id| id.index);

        // The standby may be well beyond its stored claim, so one that is too large is only cut.
        let limit = match group.log.space() {
            Space::Ok => log_limit_bytes(group),
            _ => group.options.log_keep_bytes,
        };
        let honored = index.filter(|_| !fault_injection::is("purge-claimed-log"));
        let purge_limit = honored.map(|index| first_within(&group.log, index.max(purged), limit));
        Some(Claim {
            index: index.filter(|index| *index >= purged),
            purge_limit: purge_limit.unwrap_or(u64::MAX),
        })
    }

    /// The last index that the standby allows to be purged.
    pub(crate) fn purge_limit(self) -> u64 {
        self.purge_limit
    }

    /// Lowers `upto`, the last index to purge, to what the standby allows.
    pub(crate) fn limit(self, upto: u64) -> u64 {
        let upto = upto.min(self.purge_limit);
        if let Some(index) = self.index.filter(|index| upto > *index) {
            tracing::warn!(
                index,
                "purging entries that the standby region lacks, because it is too far behind or \
                 the disk is low; run `pontoon dev resync` there"
            );
        }
        upto
    }
}

/// The lowest index from `low` on after which the log has at most `bytes`.
fn first_within(log: &Log, mut low: u64, bytes: u64) -> u64 {
    if log.bytes_after(low) <= bytes {
        return low;
    }

    let mut high = log.last().map_or(low, |id| id.index);
    while low < high {
        let middle = low.midpoint(high);
        if log.bytes_after(middle) <= bytes {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}
