//! Builds a node's data directory from an archive: the newest full backup before the target, then
//! the log up to the target.
//!
//! Backup files are authenticated and applied as they arrive. The directory is marked as a node's
//! only as the last step, after each file has been checked against its manifest.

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
    /// Data that does not fit is refused. `None` accepts any size.
    pub capacity: Option<Capacity>,
}

/// How far a restore goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// All that the archive has.
    Newest,
    /// Up to that log index.
    Index(u64),
    /// Up to that service time, Unix milliseconds: entries of that millisecond included.
    Time(u64),
}

impl Target {
    /// Whether it ends before an entry of that log index and service time.
    fn is_before(self, index: u64, time_ms: u64) -> bool {
        match self {
            Target::Newest => false,
            Target::Index(last) => index > last,
            Target::Time(last) => time_ms > last,
        }
    }

    /// Whether a part does not go beyond it.
    fn has_all_of(self, m: &Manifest) -> bool {
        !self.is_before(m.part.last.index, m.part.last_time_ms)
    }
}

/// Bytes of parts, as stored, for which one entry shifts the keys' expiry: what one changes is in memory at once.
const SHIFT_LEN: u64 = 4 * 1024 * 1024;
/// The least and the most such entries. A small backup may hold much data that compresses well.
const SHIFTS_MIN: u64 = 16;
const SHIFTS_MAX: u64 = 256;

/// Bytes of entries that are passed on together. One batch waits while another is applied.
const BATCH_LEN: usize = 256 * 1024;

/// Log entries on their way to the state machine. An error ends the restore.
type Batch = Vec<anyhow::Result<Entry>>;

/// What was restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The last entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// Its service time, Unix milliseconds.
    pub time_ms: u64,
    /// The last entry of the base that it begins with.
    pub base: u64,
    /// By how much later keys expire than they did, where that was asked for, milliseconds.
    pub shifted_ms: Option<u64>,
}

/// Restores the archive to `target` as the disk of node `id`, in the new folder `data_dir`, the only voter of `cluster`. Keys expire
/// when they did, or, where `shift_expiry` is given, with as much time left as they had at the target.
///
/// # Errors
/// When the archive does not reach the target, a part is not what was written, or the disk fails.
pub async fn restore(
    vault: &Repository,
    target: (Target, bool),
    data_dir: &Path,
    node: (NodeId, Member),
    cluster: &str,
) -> Result<Restored, Error> {
    let rules = Replacement::default();
    let (restored, _) = restore_with(vault, target, data_dir, node, cluster, &rules).await?;
    Ok(restored)
}

/// The same, with other rules than those in the backup.
pub async fn restore_with(
    vault: &Repository,
    target: (Target, bool),
    data_dir: &Path,
    (id, member): (NodeId, Member),
    cluster: &str,
    rules: &Replacement,
) -> Result<(Restored, Installed), Error> {
    let node = NewNode {
        id,
        member,
        cluster: cluster.into(),
        rules: rules.clone(),
        capacity: None,
    };
    restore_node(vault, target, data_dir, &node).await
}

/// Like [`restore_with`], but also fails if the data does not fit into the node.
pub async fn restore_node(
    vault: &Repository,
    target: (Target, bool),
    data_dir: &Path,
    node: &NewNode,
) -> Result<(Restored, Installed), Error> {
    if let Target::Time(ms) = target.0 {
        pontoon_backup::check_restore_time(ms).map_err(Error::Reach)?;
    }
    let mut chain = vault.chain(0).await?;
    let mut attempts = 1;
    loop {
        match attempt(vault, &chain, target, data_dir, node.clone()).await {
            Err(error) => chain = vault.after_pruning(error, 0, &mut attempts).await?,
            done => return done,
        }
    }
}

/// Restores from the backup files that `chain` lists. After a failure it can be repeated in the
/// same directory.
async fn attempt(
    vault: &Repository,
    chain: &[Manifest],
    (target, shift_expiry): (Target, bool),
    data_dir: &Path,
    node: NewNode,
) -> Result<(Restored, Installed), Error> {
    let base = newest_base(chain, target)?;
    let logs = logs_after(chain, base.part.last.index).filter(|m| target.has_all_of(m));
    let needed = base.part.len + logs.map(|m| m.part.len).sum::<u64>();
    vault.expect(needed);
    std::fs::create_dir_all(data_dir).map_err(|e| Error::Io(data_dir.display().to_string(), e))?;
    let scratch =
        tempfile::tempdir_in(data_dir).map_err(|e| Error::Io(data_dir.display().to_string(), e))?;
    let unpacked = scratch.path().join("base");

    let to = unpacked.clone();
    let unpack = move |backup: &mut dyn Read| format::unpack(backup, &to);
    read_part(vault, &base.part, chain, unpack).await?;

    // Entries are applied on another thread as they are decrypted.
    let at = Id {
        term: base.part.last.term,
        index: base.part.last.index,
    };
    let (out, entries) = sync_channel::<Batch>(1);
    let dir = data_dir.to_path_buf();
    let making = tokio::task::spawn_blocking(move || {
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
    let full_backup = Restored {
        index: at.index,
        term: at.term,
        time_ms: base.part.last_time_ms,
        base: at.index,
        shifted_ms: None,
    };
    let replayed = replay(vault, chain, target, full_backup, &out).await;
    let (mut last, read) = match replayed {
        Ok(replayed) => replayed,
        Err(error) => {
            // Whoever writes the log hears of it, and marks nothing as a node.
            let why = anyhow::anyhow!("{error}");
            let told = tokio::task::spawn_blocking(move || out.send(vec![Err(why)]).is_ok()).await;
            return Err(match (told, making.await) {
                // It had failed before, on a full disk say: all else came of that.
                (Ok(false), Ok(Err(cause))) => Error::Content(format!("{cause:#}")),
                _ => error,
            });
        }
    };
    if shift_expiry {
        last.shifted_ms = Some(shift(&last, base.part.len + read, out).await?);
    } else {
        drop(out);
    }
    let made = making.await.map_err(|e| Error::Content(e.to_string()))?;
    let (_, installed) = made.map_err(|e| Error::Content(format!("{e:#}")))?;
    Ok((last, installed))
}

/// The last entry of an archive.
fn end_of(chain: &[Manifest]) -> u64 {
    chain.iter().map(|m| m.part.last.index).max().unwrap_or(0)
}

/// The parts of the log that have entries behind an index.
fn logs_after(chain: &[Manifest], index: u64) -> impl Iterator<Item = &Manifest> {
    let logs = chain.iter().filter(|m| m.part.kind == Kind::Log);
    logs.filter(move |m| m.part.last.index > index)
}

/// The base that a restore begins with.
fn newest_base(chain: &[Manifest], target: Target) -> Result<&Manifest, Error> {
    let bases = || chain.iter().filter(|m| m.part.kind == Kind::Base);
    let within = bases().filter(|m| target.has_all_of(m));
    let Some(base) = within.max_by_key(|m| m.part.last.index) else {
        return Err(Error::Reach(match bases().next() {
            Some(m) => format!(
                "the oldest full backup ends at log index {} ({}); nothing earlier can be \
                 restored",
                m.part.last.index,
                stamp(m.part.last_time_ms)
            ),
            None => "the archive has no full backup".into(),
        }));
    };
    match (target, end_of(chain)) {
        (Target::Index(index), end) if index > end => Err(Error::Reach(format!(
            "the archive ends at log index {end}, before the requested index {index}"
        ))),
        _ => Ok(base),
    }
}

/// Gives the log behind `last` to `out`, up to the target. Says what is restored then, and how long the parts
/// were, bytes.
async fn replay(
    vault: &Repository,
    chain: &[Manifest],
    target: Target,
    mut last: Restored,
    out: &SyncSender<Batch>,
) -> Result<(Restored, u64), Error> {
    let mut read = 0;
    let mut stopped = false;
    for log in logs_after(chain, last.index) {
        // Time never goes back from one entry to the next.
        if target.is_before(log.part.first.index, last.time_ms) {
            stopped = true;
            break;
        }
        if log.part.first.index > last.index + 1 {
            // What is in between is in no part.
            break;
        }
        read += log.part.len;
        let out = out.clone();
        let apply = move |part: &mut dyn Read| replay_part(part, target, last, &out);
        (last, stopped) = read_part(vault, &log.part, chain, apply).await?;
        if stopped {
            break;
        }
    }
    let end = end_of(chain);
    let reached = match target {
        Target::Index(index) => last.index == index,
        Target::Newest | Target::Time(_) => stopped || last.index >= end,
    };
    if reached {
        return Ok((last, read));
    }
    let later = chain.iter().filter(|m| m.part.last.index > last.index);
    let next = later.min_by_key(|m| m.part.first.index).map(|m| &m.part);
    Err(Error::Reach(format!(
        "the archive has a gap in the log between index {} ({}) and index {}; no point in between \
         can be restored",
        last.index,
        stamp(last.time_ms),
        next.map_or(end, |part| part.first.index)
    )))
}

/// The same for one part. Says what is restored then, and whether it has more than the target.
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
            // The rest is read, so that all of the part is authenticated.
            io::copy(part, &mut io::sink())?;
            stopped = true;
            break;
        }
        // A standby's base may end within a part.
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

/// Ends the log with entries by which keys expire later, by as much as its last one is ago: so many milliseconds. `stored`: the bytes of
/// the parts that were restored.
async fn shift(last: &Restored, stored: u64, out: SyncSender<Batch>) -> Result<u64, Error> {
    let by_ms = pontoon_backup::now_ms().saturating_sub(last.time_ms);
    let mut end = Id {
        term: last.term,
        index: last.index,
    };
    let of = (stored / SHIFT_LEN).clamp(SHIFTS_MIN, SHIFTS_MAX);
    let shifts = (0..of).map(move |slice| {
        let entry = shift_after(end, by_ms, (slice, of));
        end = entry.id;
        entry
    });
    // Where nobody takes them the log failed, and its writer says so.
    let sent = tokio::task::spawn_blocking(move || out.send(shifts.map(Ok).collect()).is_ok());
    sent.await.map_err(|e| Error::Content(e.to_string()))?;
    Ok(by_ms)
}
