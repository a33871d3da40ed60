//! Checks that a node's log continues the history in an archive.
//!
//! A copy of a cluster, or one that was rolled back to a disk snapshot, has the same cluster ID and
//! reuses log indexes for other entries.
//!
//! Invariant: divergence is reported only if a node's log is known to contradict the archive. A
//! node that lags, or that has purged the entries to compare, does not count as diverged.

use std::io::Read;

use pontoon_keyspace::mutation::entry as mutation;
use pontoon_proto::{Empty, EntriesRequest, StatusReply};
use pontoon_wal::{Entry, Id, KIND_NORMAL, Log};

use crate::download::read_part;
use crate::manifest::{Kind, Manifest, Part};
use crate::source::{Client, MESSAGE_LEN, receive};
use crate::{Error, Repository, findings, format, time_of};

/// Maximum number of log entries to search, backwards from a full backup's index, for the last
/// entry that was applied to the data. The search is needed because nodes skip some entries, such
/// as writes from an epoch that had already ended.
const VOID_ENTRIES_MAX: u64 = 256;

/// Where a log is read from.
enum Source<'a> {
    Node(Client),
    Disk(&'a Log),
}

impl Source<'_> {
    async fn entry(&self, index: u64) -> Option<Entry> {
        match self {
            Source::Node(node) => entry_at(node.clone(), index).await,
            Source::Disk(log) => log.read(index..index + 1, 1).ok()?.pop(),
        }
    }
}

/// Returns the backup files at the end of the archive: the newest log file, and also the newest
/// full backup if it ends after that log file.
fn ends(chain: &[Manifest]) -> Vec<&Part> {
    let newest = |kind| {
        let parts = chain.iter().map(|manifest| &manifest.part);
        parts
            .filter(|part| part.kind == kind)
            .max_by_key(|part| part.last)
    };
    let log = newest(Kind::Log);
    let base = newest(Kind::Base).filter(|base| log.is_none_or(|log| log.last < base.last));
    log.into_iter().chain(base).collect()
}

/// Whether the log of a stopped node has diverged from the history in the archive.
pub(crate) async fn disk_diverges(
    repository: &Repository,
    chain: &[Manifest],
    log: &Log,
) -> Result<bool, Error> {
    let source = Source::Disk(log);
    for part in ends(chain) {
        if differs(repository, chain, part, part.last.index, &source).await? {
            return Ok(true);
        }
    }

    // If the node's log ends before the archive does, its last entry must match the archived one.
    let last = log.last().map_or(0, |id| id.index);
    let mut parts = chain.iter().map(|manifest| &manifest.part);
    match parts.find(|part| (part.first.index..=part.last.index).contains(&last)) {
        Some(part) => differs(repository, chain, part, last, &source).await,
        None => Ok(false),
    }
}

/// Whether the log of any of `nodes` has diverged from the archive, whose manifests are `chain`.
pub async fn diverges(
    repository: &Repository,
    chain: &[Manifest],
    nodes: &[Client],
) -> Result<bool, Error> {
    for part in ends(chain) {
        for node in nodes {
            if contradicts(repository, chain, part, node.clone()).await? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Fails if the log of any of `nodes` has diverged from the history in the archive.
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

/// Whether the node is known not to have the last log entry of the backup file `part`.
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

    // Only committed entries are archived, and a primary has all of them. A primary that is behind
    // the archive therefore has a different history.
    let is_behind = status.term < part.last.term || status.last_log < part.last.index;
    if is_behind && leads_majority(&status) {
        return Ok(true);
    }

    differs(
        repository,
        chain,
        part,
        part.last.index,
        &Source::Node(node),
    )
    .await
}

/// Whether the entry at `index` in `source` is known to differ from the one in the file `part`.
async fn differs(
    repository: &Repository,
    chain: &[Manifest],
    part: &Part,
    index: u64,
    source: &Source<'_>,
) -> Result<bool, Error> {
    let Some(entry) = source.entry(index).await else {
        return Ok(false);
    };
    if !(part.first.term..=part.last.term).contains(&entry.id.term) {
        return Ok(true);
    }
    if has_time_of(&entry, part) {
        return Ok(false);
    }
    if part.kind == Kind::Base {
        return Ok(differs_from_base(entry, part, source).await);
    }

    let is_stamped_otherwise = index == part.last.index && matches!(time_of(&entry), Ok(Some(_)));
    let compare = move |file: &mut dyn Read| {
        let mut differs = false;
        while let Some(archived) = format::read_entry(file)? {
            differs |= archived.id.index == index && archived.body != entry.body;
        }
        Ok(differs)
    };
    match read_part(repository, part, chain, compare).await {
        // A damaged file must not stop the backups, so go by the time in its manifest.
        Err(error) if findings::damaged_object(&error).is_some() => Ok(is_stamped_otherwise),
        differs => differs,
    }
}

fn has_time_of(entry: &Entry, part: &Part) -> bool {
    time_of(entry).is_ok_and(|time| time == Some(part.last_time_ms))
}

/// Whether `entry`, the log entry at the index of the full backup `base`, contradicts that backup.
///
/// A full backup contains no entries to compare, so this uses what it does record: the digest and
/// the time of the last entry that took effect.
async fn differs_from_base(entry: Entry, base: &Part, source: &Source<'_>) -> bool {
    let decoded = (entry.kind == KIND_NORMAL).then(|| mutation::decode(&entry.body));
    let digest = match decoded {
        Some(Ok(mutation::Entry::Batch(header, _))) if !header.more => header.digest,
        _ => return false,
    };

    if base
        .digest
        .iter()
        .all(|known| *known == hex::encode(digest.to_be_bytes()))
    {
        return false;
    }

    let index = entry.id.index;
    for earlier in (index.saturating_sub(VOID_ENTRIES_MAX)..index).rev() {
        match source.entry(earlier).await {
            Some(earlier) if has_time_of(&earlier, base) => return false,
            Some(_) => {}
            None => break,
        }
    }
    true
}

/// Whether the node reports itself as primary and can reach a majority of the voters. The second
/// condition excludes a former primary that has not yet noticed its replacement.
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
