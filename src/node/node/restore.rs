//! Builds a node's data directory from an archive: the newest intact full backup before the target,
//! then the log up to the target.
//!
//! Backup files are authenticated and applied as they are downloaded. The cluster id file, which
//! marks the data directory as complete, is written last, after each backup file has been checked
//! against its manifest.

mod capacity;
mod rules;
mod standby;

use std::cell::RefCell;
use std::fs::Permissions;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};

use tempfile::TempDir;

use pontoon_backup::chain::Chain;
use pontoon_backup::download::read_part;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::restore::Search;
use pontoon_backup::rules::{Installed, Replacement};
use pontoon_backup::shards::coverage::RestoredShard;
use pontoon_backup::target::Target;
use pontoon_backup::{Error, Repository, format};
use pontoon_engine::EngineState;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::transactions::{Stamp, dependencies};
use pontoon_raft::force_recover::{bootstrap_checked, shift_after};
use pontoon_raft::types::{Member, NodeId};
use pontoon_wal::{Entry, Id};

pub use capacity::Capacity;
pub use pontoon_engine::region::restored::Rejoin;
pub use rules::last_rules;

/// The node that a restore creates: the only voter of a new cluster.
#[derive(Clone)]
pub struct NewNode {
    pub id: NodeId,
    pub member: Member,
    pub cluster: String,
    pub rules: Replacement,
    /// Without current `rules`, use those of the restore point instead of the archive's newest.
    pub keeps_earlier_rules: bool,
    /// The node's memory size. The restore fails if the data does not fit; `None` accepts any size.
    pub capacity: Option<Capacity>,
    /// Set if the node replaces those of a service that is paired with another region.
    pub pair: Option<Rejoin>,
    pub reader: Option<DataReader>,
}

/// Reads the restored data while it is in memory. An error fails the restore.
pub type DataReader = Arc<dyn Fn(&EngineState) -> anyhow::Result<()> + Send + Sync>;

/// What to restore.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub target: Target,
    /// Keys keep the time to live that they had at the target, instead of their expiry times.
    pub shift_expiry: bool,
    /// The number of the newest manifest known to have been written.
    pub seen: u64,
}

/// When a restore postpones expiry times, it uses one log entry per this many bytes of backup
/// files, because all changes of one entry must fit in memory.
const SHIFT_LEN: u64 = 4 * 1024 * 1024;
/// The minimum and maximum number of log entries that postpone expiry times. There is a minimum
/// because a small backup may hold much data that compresses well.
const SHIFTS_MIN: u64 = 16;
const SHIFTS_MAX: u64 = 256;

/// A batch of log entries for the thread that applies them. An `Err` element makes that thread
/// abort the restore. One batch is queued while another is applied.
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

/// What the restored data says about the service's shards.
#[derive(Debug, Clone, Default)]
pub struct Slots {
    pub own: Option<Arc<Ownership>>,
    pub has_keys: bool,
    pub dependencies: Vec<(u16, Stamp)>,
    /// For a shard of a standby region, where its data ends in its source's log.
    pub end_in_source: Option<Stamp>,
}

impl Slots {
    /// Describes the shard that was `restored`, for the comparison with the other shards.
    pub fn summary(&self, restored: &Restored) -> RestoredShard {
        let end = self.end_in_source.unwrap_or(Stamp {
            time_ms: restored.time_ms,
            index: restored.index,
        });
        RestoredShard {
            own: self.own.clone(),
            has_keys: self.has_keys,
            time_ms: end.time_ms,
            index: end.index,
            dependencies: self.dependencies.clone(),
            is_standby: self.end_in_source.is_some(),
        }
    }
}

/// Restores the archive as the data of `node`, in the new directory `data_dir`. If a backup file is
/// damaged, another chain to the same target is used; the returned inventory lists that damage.
///
/// Also returns the slots of the restored data.
///
/// # Errors
/// Fails if no intact chain reaches the target, the data does not fit into the node, or the disk
/// fails.
pub async fn restore_shard(
    repository: &Repository,
    request: Request,
    data_dir: &Path,
    node: &NewNode,
) -> Result<((Restored, Installed, Inventory), Slots), Error> {
    if let Target::Time(ms) = request.target {
        pontoon_backup::check_restore_time(ms).map_err(Error::Reach)?;
    }

    // A Redis server's full copy would overwrite an earlier point, or the end of another timeline.
    let is_other_timeline = node.rules.current.is_some() && node.rules.read_at.is_none();
    let stops_replication = request.target != Target::Newest || is_other_timeline;

    let mut node = node.clone();
    let archived = rules::newest(repository, request, data_dir, &node).await?;
    // Without this, rules from the archive would be reported as the service's current ones.
    let mut is_current = None;
    if let Some((position, rules)) = archived {
        is_current = Some(node.rules.current.as_ref() == Some(&rules));
        node.rules.current = Some(rules);
        node.rules.read_at = Some(position);
    }

    let mut search = Search::start(repository, request.seen, request.target).await?;
    loop {
        let chain = search.chain()?;
        let attempt = Attempt {
            chain: &chain,
            target: request.target,
            shift_expiry: request.shift_expiry,
            stops_replication,
            is_loaded: Arc::default(),
        };
        match try_restore(repository, &search, &attempt, data_dir, node.clone()).await {
            Ok((restored, mut installed, slots)) => {
                installed.is_current = is_current.unwrap_or(installed.is_current);
                return Ok(((restored, installed, search.finish(&chain).await), slots));
            }
            Err(Error::Content(why)) if !attempt.is_loaded.load(Relaxed) => {
                search.skip_full_backup(&chain, why)?;
            }
            Err(error) => search.recover(&chain, error).await?,
        }
    }
}

/// The restore of one chain.
struct Attempt<'a> {
    chain: &'a Chain,
    target: Target,
    shift_expiry: bool,
    stops_replication: bool,
    /// Set once the full backup has loaded. A later failure is not that backup's fault.
    is_loaded: Arc<AtomicBool>,
}

/// Restores the files of a chain. After a failure it can be repeated in the same directory.
async fn try_restore(
    repository: &Repository,
    search: &Search<'_>,
    attempt: &Attempt<'_>,
    data_dir: &Path,
    node: NewNode,
) -> Result<(Restored, Installed, Slots), Error> {
    let chain = attempt.chain;
    let full_backup = &chain.base;
    repository.expect(chain.stored_len());

    let (_scratch, unpacked) = unpack(repository, search, chain, data_dir).await?;

    // Entries are applied on another thread as they are decrypted.
    let at = Id {
        term: full_backup.part.last.term,
        index: full_backup.part.last.index,
    };
    let (out, entries) = sync_channel::<Batch>(1);
    let is_loaded = attempt.is_loaded.clone();
    // The first entry is requested only after the full backup has loaded.
    let on_load = std::iter::from_fn(move || {
        is_loaded.store(true, Relaxed);
        None
    });
    let dir = data_dir.to_path_buf();
    let stops_replication = attempt.stops_replication;
    let (supplier, consumer) = standby::channel(attempt.target);
    let bootstrap = tokio::task::spawn_blocking(move || {
        let consumer = RefCell::new(consumer);
        let slots = RefCell::default();
        let continuation = |data: &EngineState| consumer.borrow_mut().next_payload(data);
        let check = |data: &EngineState, installed: &mut Installed| {
            slots.replace(Slots {
                own: Ownership::of(&data.ks.system).cloned(),
                has_keys: !data.ks.is_empty(),
                dependencies: dependencies(&data.ks.system).collect(),
                end_in_source: consumer.borrow().end_in_source(),
            });
            node.reader.as_ref().map_or(Ok(()), |read| read(data))?;
            node.capacity
                .map_or(Ok(()), |capacity| capacity.check(data, installed))
        };

        let result = bootstrap_checked(
            &dir,
            (&unpacked, at),
            on_load.chain(entries.into_iter().flatten()),
            (node.id, node.member),
            &node.cluster,
            (&node.rules, stops_replication, node.pair.as_ref()),
            (&continuation, &check),
        );
        result.map(|(_, installed)| (installed, slots.take()))
    });

    let reached = match search.replay(chain, pass_on(out.clone())).await {
        Ok(reached) => reached,
        Err(error) => {
            return Err(match (abort(out, &error).await, bootstrap.await) {
                // The bootstrap thread had already failed, for example on a full disk, so its error
                // is the cause.
                (false, Ok(Err(cause))) => Error::Content(format!("{cause:#}")),
                _ => error,
            });
        }
    };

    let mut last = Restored {
        index: reached.position.index,
        term: reached.position.term,
        time_ms: reached.time_ms,
        base: at.index,
        shifted_ms: None,
    };
    if attempt.shift_expiry {
        last.shifted_ms = Some(shift_expiry_times(&last, chain.stored_len(), out).await?);
    } else {
        drop(out);
    }

    let supplied = supplier.run(search, reached).await;
    let result = bootstrap.await.map_err(|e| Error::Content(e.to_string()))?;
    supplied?;
    let (installed, slots) = result.map_err(|e| Error::Content(format!("{e:#}")))?;
    Ok((last, installed, slots))
}

/// Downloads the full backup of `chain` into a temporary directory in `data_dir`, where it is
/// encrypted like the node's data. Returns that directory, and the checkpoint's path inside it.
async fn unpack(
    repository: &Repository,
    search: &Search<'_>,
    chain: &Chain,
    data_dir: &Path,
) -> Result<(TempDir, PathBuf), Error> {
    let failed = |error| Error::Io(data_dir.display().to_string(), error);
    make_private(data_dir).map_err(failed)?;
    let scratch = tempfile::tempdir_in(data_dir).map_err(failed)?;
    let unpacked = scratch.path().join("base");

    let to = unpacked.clone();
    let unpack = move |backup: &mut dyn Read| format::unpack(backup, &to);
    let manifests = &search.inventory().manifests;
    read_part(repository, &chain.base.part, manifests, unpack).await?;
    Ok((scratch, unpacked))
}

/// Creates a data directory, and limits it to its owner if every user has access. The files in it
/// are created with the umask, which usually lets everybody read them.
///
/// # Errors
/// Fails if the directory cannot be created or changed.
pub fn make_private(dir: &Path) -> io::Result<()> {
    pontoon_common::data_dir::make_folder(dir)?;
    let mode = std::fs::metadata(dir)?.permissions().mode();
    if mode & 0o007 == 0 {
        return Ok(());
    }
    std::fs::set_permissions(dir, Permissions::from_mode(mode & 0o7700))
}

/// Returns a callback that sends log entries to the bootstrap thread.
fn pass_on(out: SyncSender<Batch>) -> impl Fn(Vec<Entry>) -> io::Result<()> + Clone {
    move |batch| {
        let sent = out.send(batch.into_iter().map(Ok).collect());
        sent.map_err(|_| io::Error::other("the log cannot be applied"))
    }
}

/// Passes an error to the bootstrap thread, so that it does not mark the directory as complete.
/// Returns false if that thread has already ended.
async fn abort(out: SyncSender<Batch>, error: &Error) -> bool {
    let why = anyhow::anyhow!("{error}");
    let sent = tokio::task::spawn_blocking(move || out.send(vec![Err(why)]).is_ok());
    sent.await.unwrap_or(true)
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
