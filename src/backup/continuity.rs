//! Checks that a node's log continues the history in an archive.
//!
//! A copy of a cluster, or one that was rolled back to a disk snapshot, has the same cluster ID and
//! reuses log indexes for other entries.
//!
//! Invariant: divergence is reported only on evidence. A node that lags, or that has purged the
//! entries in question, does not diverge.

use pontoon_proto::{Empty, EntriesRequest, StatusReply};
use pontoon_wal::{Entry, Id};

use crate::download::read_part;
use crate::manifest::{Kind, Manifest, Part};
use crate::source::{Client, MESSAGE_LEN, receive};
use crate::{Error, Repository, format, time_of};

/// Whether one of `nodes` has another history than the archive, whose manifests are `chain`.
pub async fn diverges(
    repository: &Repository,
    chain: &[Manifest],
    nodes: &[Client],
) -> Result<bool, Error> {
    let newest = |kind| {
        let parts = chain.iter().map(|manifest| &manifest.part);
        parts
            .filter(|part| part.kind == kind)
            .max_by_key(|part| part.last)
    };

    for part in [Kind::Log, Kind::Base].into_iter().filter_map(newest) {
        for node in nodes {
            if contradicts(repository, chain, part, node.clone()).await? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Fails if one of `nodes` has another history than the archive.
pub(crate) async fn check(
    repository: &Repository,
    chain: &[Manifest],
    nodes: &[Client],
) -> Result<(), Error> {
    if !diverges(repository, chain, nodes).await? {
        return Ok(());
    }
    Err(Error::Content(format!(
        "the cluster's log does not continue the archive of {}, so nothing was added. The cluster \
         was rolled back to older disks, or a copy of it was backed up there. Use another store, \
         or give the cluster a new id with `pontoon admin recover`",
        repository.service()
    )))
}

/// Whether the node is known not to have the entry with which `part` ends.
async fn contradicts(
    repository: &Repository,
    chain: &[Manifest],
    part: &Part,
    mut node: Client,
) -> Result<bool, Error> {
    let Ok(status) = receive(node.status(Empty {})).await else {
        return Ok(false);
    };
    let status = status.into_inner();

    // A primary has every committed entry, and only those are archived.
    let is_behind = status.term < part.last.term || status.last_log < part.last.index;
    if is_behind && leads_majority(&status) {
        return Ok(true);
    }

    let Some(entry) = entry_at(node, part.last.index).await else {
        return Ok(false);
    };
    if entry.id.term != part.last.term {
        return Ok(true);
    }
    let has_same_time = time_of(&entry).is_ok_and(|time| time == Some(part.last_time_ms));
    if has_same_time || part.kind == Kind::Base {
        return Ok(false);
    }

    let archived = read_part(repository, part, chain, |file| {
        std::iter::from_fn(|| format::read_entry(file).transpose())
            .try_fold(None, |_, entry| entry.map(Some))
    });
    Ok(archived.await?.is_some_and(|last| last.body != entry.body))
}

/// Whether a node is the primary, and not a deposed one that has yet to find out.
fn leads_majority(status: &StatusReply) -> bool {
    let voters = || status.members.iter().filter(|member| member.voter);
    let reachable = voters().filter(|member| member.reachable).count();
    status.role == "primary" && reachable * 2 > voters().count()
}

/// The committed entry at `index`, if the node can send it.
async fn entry_at(node: Client, index: u64) -> Option<Entry> {
    let mut node = node.max_decoding_message_size(MESSAGE_LEN);
    let response = receive(node.entries(EntriesRequest { from: index })).await;
    let batch = receive(response.ok()?.get_mut().message()).await.ok()??;

    let entry = batch.entries.into_iter().next()?;
    Some(Entry {
        id: Id {
            term: entry.term,
            index: entry.index,
        },
        kind: entry.kind.try_into().ok()?,
        body: entry.body,
    })
}
