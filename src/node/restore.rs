//! Builds a node's data directory from an archive: the newest full backup before the target, then
//! the log up to the target.
//!
//! Backup files are authenticated and applied as they are downloaded. The cluster id file, which
//! marks the data directory as complete, is written last, after each backup file has been checked
//! against its manifest.

mod capacity;

use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

use pontoon_backup::download::read_part;
use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::rules::{Installed, Replacement};
use pontoon_backup::{Error, Repository, format, time_of};
use pontoon_common::time::stamp;
use pontoon_raft::force_recover::{bootstrap_checked, shift_after};
use pontoon_raft::types::{Member, NodeId};
use pontoon_wal::{Entry, Id};

pub use capacity::Capacity;

/// The node that a restore creates: the only voter of a new cluster.
#[derive(Clone)]
pub struct NewNode {
    pub id: NodeId,
    pub member: Member,
    pub cluster: String,
    pub rules: Replacement,
    /// The node's memory size. The restore fails if the data does not fit; `None` accepts any size.
    pub capacity: Option<Capacity>,
}

/// The point to restore to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The end of the archive.
    Newest,
    /// Up to and including this log index.
    Index(u64),
    /// Up to and including this cluster time, in Unix milliseconds.
    Time(u64),
}

impl Target {
    /// Whether an entry with this log index and cluster time comes after the restore target, and so
    /// must not be restored.
    fn is_before(self, index: u64, time_ms: u64) -> bool {
        match self {
            Target::Newest => false,
            Target::Index(last) => index > last,
            Target::Time(last) => time_ms > last,
        }
    }

    /// Whether all entries of a backup file are at or before the target.
    fn includes(self, manifest: &Manifest) -> bool {
        !self.is_before(manifest.part.last.index, manifest.part.last_time_ms)
    }
}

/// When a restore postpones expiry times, it uses one log entry per this many bytes of backup
/// files, because all changes of one entry must fit in memory.
const SHIFT_LEN: u64 = 4 * 1024 * 1024;
/// The minimum and maximum number of log entries that postpone expiry times. There is a minimum
/// because a small backup may hold much data that compresses well.
const SHIFTS_MIN: u64 = 16;
const SHIFTS_MAX: u64 = 256;

/// The size in bytes at which a batch of log entries is sent to the thread that applies them. One
/// batch is queued while another is applied.
const BATCH_LEN: usize = 256 * 1024;

/// A batch of log entries for the thread that applies them. An `Err` element makes that thread
/// abort the restore.
type Batch = Vec<anyhow::Result<Entry>>;

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The index of the last restored entry.
    pub index: u64,
    /// The term of the last restored entry.
    pub term: u64,
    /// The cluster time of the last restored entry, in Unix milliseconds.
    pub time_ms: u64,
    /// The last index of the full backup from which the restore started.
    pub base: u64,
    /// The milliseconds by which expiry times were postponed, if that was requested.
    pub shifted_ms: Option<u64>,
}

/// Restores the archive up to `target.0` as the data of `node`, in the new directory `data_dir`.
/// Keys keep their expiry times. If `target.1` is true, they instead keep the time to live that
/// they had at the target.
///
/// # Errors
/// Fails if the archive does not reach the target, a backup file is corrupt, the data does not fit
/// into the node, or the disk fails.
pub async fn restore_node(
    repository: &Repository,
    target: (Target, bool),
    data_dir: &Path,
    node: &NewNode,
) -> Result<(Restored, Installed), Error> {
    if let Target::Time(ms) = target.0 {
        pontoon_backup::check_restore_time(ms).map_err(Error::Reach)?;
    }

    let mut chain = repository.chain(0).await?;
    let mut attempts = 1;
    loop {
        match try_restore(repository, &chain, target, data_dir, node.clone()).await {
            Err(error) => chain = repository.after_pruning(error, 0, &mut attempts).await?,
            done => return done,
        }
    }
}

/// Restores from the backup files that `chain` lists. After a failure it can be repeated in the
/// same directory.
async fn try_restore(
    repository: &Repository,
    chain: &[Manifest],
    (target, shift_expiry): (Target, bool),
    data_dir: &Path,
    node: NewNode,
) -> Result<(Restored, Installed), Error> {
    let full_backup = newest_full_backup(chain, target)?;
    let logs =
        logs_after(chain, full_backup.part.last.index).filter(|manifest| target.includes(manifest));
    let needed = full_backup.part.len + logs.map(|manifest| manifest.part.len).sum::<u64>();
    repository.expect(needed);

    std::fs::create_dir_all(data_dir).map_err(|e| Error::Io(data_dir.display().to_string(), e))?;
    let scratch =
        tempfile::tempdir_in(data_dir).map_err(|e| Error::Io(data_dir.display().to_string(), e))?;
    let unpacked = scratch.path().join("base");

    let to = unpacked.clone();
    let unpack = move |backup: &mut dyn Read| format::unpack(backup, &to);
    read_part(repository, &full_backup.part, chain, unpack).await?;

    // Entries are applied on another thread as they are decrypted.
    let at = Id {
        term: full_backup.part.last.term,
        index: full_backup.part.last.index,
    };
    let (out, entries) = sync_channel::<Batch>(1);
    let dir = data_dir.to_path_buf();
    let bootstrap = tokio::task::spawn_blocking(move || {
        bootstrap_checked(
            &dir,
            (&unpacked, at),
            entries.into_iter().flatten(),
            (node.id, node.member),
            &node.cluster,
            &node.rules,
            &|data, installed| match node.capacity {
                Some(capacity) => capacity.check(data, installed),
                None => Ok(()),
            },
        )
    });

    let start = Restored {
        index: at.index,
        term: at.term,
        time_ms: full_backup.part.last_time_ms,
        base: at.index,
        shifted_ms: None,
    };
    let replayed = replay(repository, chain, target, start, &out).await;
    let (mut last, bytes_read) = match replayed {
        Ok(replayed) => replayed,
        Err(error) => {
            // Pass the error to the bootstrap thread, so that it does not mark the directory as
            // complete.
            let why = anyhow::anyhow!("{error}");
            let sent = tokio::task::spawn_blocking(move || out.send(vec![Err(why)]).is_ok()).await;
            return Err(match (sent, bootstrap.await) {
                // The bootstrap thread had already failed, for example on a full disk, so its error
                // is the cause.
                (Ok(false), Ok(Err(cause))) => Error::Content(format!("{cause:#}")),
                _ => error,
            });
        }
    };

    if shift_expiry {
        last.shifted_ms =
            Some(shift_expiry_times(&last, full_backup.part.len + bytes_read, out).await?);
    } else {
        drop(out);
    }

    let result = bootstrap.await.map_err(|e| Error::Content(e.to_string()))?;
    let (_, installed) = result.map_err(|e| Error::Content(format!("{e:#}")))?;
    Ok((last, installed))
}

/// The last log index in an archive.
fn last_index(chain: &[Manifest]) -> u64 {
    chain
        .iter()
        .map(|manifest| manifest.part.last.index)
        .max()
        .unwrap_or(0)
}

/// The archived log files that have entries after `index`.
fn logs_after(chain: &[Manifest], index: u64) -> impl Iterator<Item = &Manifest> {
    let logs = chain
        .iter()
        .filter(|manifest| manifest.part.kind == Kind::Log);
    logs.filter(move |manifest| manifest.part.last.index > index)
}

/// The newest full backup that ends at or before the target.
fn newest_full_backup(chain: &[Manifest], target: Target) -> Result<&Manifest, Error> {
    let full_backups = || {
        chain
            .iter()
            .filter(|manifest| manifest.part.kind == Kind::Base)
    };
    let within = full_backups().filter(|manifest| target.includes(manifest));
    let Some(full_backup) = within.max_by_key(|manifest| manifest.part.last.index) else {
        return Err(Error::Reach(match full_backups().next() {
            Some(manifest) => format!(
                "the oldest full backup ends at log index {} ({}); nothing earlier can be \
                 restored",
                manifest.part.last.index,
                stamp(manifest.part.last_time_ms)
            ),
            None => "the archive has no full backup".into(),
        }));
    };

    match (target, last_index(chain)) {
        (Target::Index(index), end) if index > end => Err(Error::Reach(format!(
            "the archive ends at log index {end}, before the requested index {index}"
        ))),
        _ => Ok(full_backup),
    }
}

/// Sends the log entries after `last` to `out`, up to the target. Returns the new position, and the
/// total size in bytes of the backup files that were read.
async fn replay(
    repository: &Repository,
    chain: &[Manifest],
    target: Target,
    mut last: Restored,
    out: &SyncSender<Batch>,
) -> Result<(Restored, u64), Error> {
    let mut bytes_read = 0;
    let mut stopped = false;
    for log in logs_after(chain, last.index) {
        // Cluster time never decreases, so this file's entries are at `last.time_ms` or later.
        if target.is_before(log.part.first.index, last.time_ms) {
            stopped = true;
            break;
        }
        if log.part.first.index > last.index + 1 {
            // The archive has a gap here.
            break;
        }

        bytes_read += log.part.len;
        let out = out.clone();
        let apply = move |part: &mut dyn Read| replay_part(part, target, last, &out);
        (last, stopped) = read_part(repository, &log.part, chain, apply).await?;
        if stopped {
            break;
        }
    }

    let end = last_index(chain);
    let reached = match target {
        Target::Index(index) => last.index == index,
        Target::Newest | Target::Time(_) => stopped || last.index >= end,
    };
    if reached {
        return Ok((last, bytes_read));
    }

    let later = chain
        .iter()
        .filter(|manifest| manifest.part.last.index > last.index);
    let next = later
        .min_by_key(|manifest| manifest.part.first.index)
        .map(|manifest| &manifest.part);
    Err(Error::Reach(format!(
        "the archive has a gap in the log between index {} ({}) and index {}; no point in between \
         can be restored",
        last.index,
        stamp(last.time_ms),
        next.map_or(end, |part| part.first.index)
    )))
}

/// Sends the entries of one archived log file to `out`, up to the restore target. Returns the new
/// position, and whether an entry beyond the target was reached.
fn replay_part(
    part: &mut dyn Read,
    target: Target,
    mut last: Restored,
    out: &SyncSender<Batch>,
) -> io::Result<(Restored, bool)> {
    let send = |batch| {
        out.send(batch)
            .map_err(|_| io::Error::other("the log cannot be applied"))
    };
    let mut batch = Batch::new();
    let mut batch_len = 0;
    let mut stopped = false;

    while let Some(entry) = format::read_entry(part)? {
        let time = time_of(&entry).map_err(io::Error::other)?;
        let time = time.unwrap_or(last.time_ms);
        if target.is_before(entry.id.index, time) {
            // Read the rest, so that the whole file is authenticated.
            io::copy(part, &mut io::sink())?;
            stopped = true;
            break;
        }
        // Skip entries that are already restored: a full backup from a standby may end in the
        // middle of this log file.
        if entry.id.index <= last.index {
            continue;
        }

        last.index = entry.id.index;
        last.term = entry.id.term;
        last.time_ms = time;
        batch_len += size_of::<Entry>() + entry.body.len();
        batch.push(Ok(entry));
        if batch_len >= BATCH_LEN {
            send(std::mem::take(&mut batch))?;
            batch_len = 0;
        }
    }

    send(batch)?;
    Ok((last, stopped))
}

/// Appends entries that postpone all expiry times by the age of the last restored entry. Returns
/// that age in milliseconds. `stored_bytes` is the size of the restored backup files.
async fn shift_expiry_times(
    last: &Restored,
    stored_bytes: u64,
    out: SyncSender<Batch>,
) -> Result<u64, Error> {
    let by_ms = pontoon_backup::now_ms().saturating_sub(last.time_ms);
    let mut end = Id {
        term: last.term,
        index: last.index,
    };
    let slices = (stored_bytes / SHIFT_LEN).clamp(SHIFTS_MIN, SHIFTS_MAX);
    let shifts = (0..slices).map(move |slice| {
        let entry = shift_after(end, by_ms, (slice, slices));
        end = entry.id;
        entry
    });

    // If the receiver is gone, the bootstrap thread has failed and reports its own error.
    let sent = tokio::task::spawn_blocking(move || out.send(shifts.map(Ok).collect()).is_ok());
    sent.await.map_err(|e| Error::Content(e.to_string()))?;
    Ok(by_ms)
}
