//! Reads the chain of a restore, and falls back on another chain when a file turns out to be
//! damaged. The caller builds the data from what is read.
//!
//! Invariant: a restore reaches exactly its target, or fails. It changes nothing in the archive
//! except the findings about the files that it has read.

mod step_back;

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pontoon_wal::Entry;

use crate::chain::{self, Chain};
use crate::download::read_part;
use crate::inventory::Inventory;
use crate::manifest::{Kind, LogPosition, Manifest};
use crate::repository::READ_ATTEMPTS_MAX;
use crate::repository::copies::Side;
use crate::target::Target;
use crate::{Error, Repository, findings, format, time_of};

/// The size in bytes at which a batch of log entries is passed on.
const BATCH_LEN: usize = 256 * 1024;
/// A restore gives up once this many authentic full backups have failed to load. The cause is then
/// more likely the machine than the backups.
const LOAD_FAILURES_MAX: usize = 3;

/// The search for an intact chain to one target. Each failed attempt rules out a file, so the
/// search ends.
pub struct Search<'a> {
    repository: &'a Repository,
    seen: u64,
    target: Target,
    inventory: Inventory,
    /// The files that this search has failed to read, as opposed to those that are only marked.
    failed: BTreeSet<u64>,
    /// The full backups that were read but did not load, each with the error.
    unloadable: Vec<(Manifest, String)>,
    /// The number of attempts, counting only those that a concurrent pruning caused.
    attempts: u32,
}

/// The last entry that a restore has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reached {
    pub position: LogPosition,
    /// The cluster time of that entry, in Unix milliseconds.
    pub time_ms: u64,
}

impl<'a> Search<'a> {
    /// Starts a search. `seen` is the number of the newest manifest known to have been written.
    ///
    /// # Errors
    /// Fails if the archive cannot be read, or was rolled back.
    pub async fn start(
        repository: &'a Repository,
        seen: u64,
        target: Target,
    ) -> Result<Search<'a>, Error> {
        let mut inventory = Inventory::read(repository, seen).await?;
        let target = step_back::resolve(repository, &mut inventory, target).await?;
        Ok(Search {
            repository,
            seen,
            target,
            inventory,
            failed: BTreeSet::new(),
            unloadable: Vec::new(),
            attempts: 1,
        })
    }

    /// The archive, with the damage that has been found so far.
    pub fn inventory(&self) -> &Inventory {
        &self.inventory
    }

    /// The chain to try next. Files that are marked as damaged are the last resort.
    ///
    /// # Errors
    /// Fails if no chain is left. The message offers the last point that can be restored.
    pub fn chain(&self) -> Result<Chain, Error> {
        let inventory = &self.inventory;
        let chosen = chain::choose(inventory, self.target).or_else(|why| {
            let is_untried = |file: &Manifest| !self.failed.contains(&file.number);
            chain::choose_among(inventory, self.target, is_untried).or(Err(why))
        });
        chosen.map_err(|why| match self.unloadable.first() {
            // No other backup has loaded either, so the backup may not be at fault.
            Some((_, error)) if why.offer().is_none() => Error::Content(error.clone()),
            _ => why.explain(inventory),
        })
    }

    /// Rules out the full backup of `chain`, which is authentic but failed to load with `error`.
    ///
    /// # Errors
    /// Returns `error` if too many full backups have failed that way.
    pub fn skip_full_backup(&mut self, chain: &Chain, error: String) -> Result<(), Error> {
        let base = &chain.base;
        if self.unloadable.len() + 1 == LOAD_FAILURES_MAX {
            return Err(Error::Content(error));
        }

        self.rule_out(base, format!("{} does not load: {error}", base.part.name));
        self.unloadable.push((base.clone(), error));
        Ok(())
    }

    fn rule_out(&mut self, file: &Manifest, reason: String) {
        tracing::warn!(reason, "skipping a backup file");
        self.failed.insert(file.number);
        self.inventory.damaged.insert(file.number, reason);
    }

    /// Notes why the restore from `chain` failed, so that [`Search::chain`] returns another.
    ///
    /// # Errors
    /// Returns `error` if another chain would not help, as when the store or the disk has failed.
    pub async fn recover(&mut self, chain: &Chain, error: Error) -> Result<(), Error> {
        let name = findings::damaged_object(&error);
        // The file can also be one that `replay_after` has read.
        let mut files = chain.files().chain(self.inventory.of_kind(Kind::Log));
        let file = files.find(|file| name == Some(&file.part.name)).cloned();
        drop(files);
        let Some(file) = &file else {
            return Err(error);
        };

        if is_pruned(self.repository, &error, self.seen, &mut self.attempts).await? {
            self.inventory = Inventory::read(self.repository, self.seen).await?;
            self.failed.clear();
            return Ok(());
        }

        findings::record_damaged(self.repository, file).await;
        self.rule_out(file, error.redacted());
        Ok(())
    }

    /// Ends the search after `chain` has been restored. Returns the archive's inventory, which
    /// lists the damage to report.
    pub async fn finish(mut self, chain: &Chain) -> Inventory {
        // Another full backup has loaded on this machine, so these are at fault.
        for (base, _) in &self.unloadable {
            findings::record_damaged(self.repository, base).await;
        }
        for file in chain.files() {
            if self.inventory.damaged.remove(&file.number).is_some() {
                findings::record_repaired(self.repository, file).await;
            }
        }

        let degraded = self.repository.degraded.lock().clone();
        self.inventory.degraded.extend(degraded);
        self.inventory
    }

    /// Passes the log entries of `chain` that follow its full backup to `apply`, in batches and up
    /// to the target. `apply` runs on another thread and may block.
    ///
    /// # Errors
    /// Fails if a file is damaged or `apply` fails. What was applied must then be discarded.
    pub async fn replay(
        &self,
        chain: &Chain,
        apply: impl Fn(Vec<Entry>) -> io::Result<()> + Clone + Send + 'static,
    ) -> Result<Reached, Error> {
        let mut cursor = Cursor {
            index: chain.index,
            until_ms: chain.until_ms,
            is_stopped: false,
            reached: Reached {
                position: chain.base.part.last,
                time_ms: chain.base.part.last_time_ms,
            },
        };

        for log in &chain.logs {
            let apply = apply.clone();
            let read = move |file: &mut dyn Read| cursor.advance(file, apply);
            cursor = read_part(self.repository, &log.part, &self.inventory.manifests, read).await?;
        }

        let last = cursor.reached.position.index;
        if last < chain.index {
            return Err(Error::Content(format!(
                "the archived log ends at index {last}, but its manifests reach index {}",
                chain.index
            )));
        }
        Ok(cursor.reached)
    }

    /// Like [`Search::replay`], for the entries after `reached`. Stops at the archive's end, at a
    /// gap, or after the file during which `is_done` is set.
    ///
    /// # Errors
    /// Fails as [`Search::replay`] does.
    pub async fn replay_after(
        &self,
        reached: Reached,
        is_done: &AtomicBool,
        apply: impl Fn(Vec<Entry>) -> io::Result<()> + Clone + Send + 'static,
    ) -> Result<(), Error> {
        let mut logs: Vec<_> = self.inventory.of_kind(Kind::Log).collect();
        logs.retain(|log| !self.failed.contains(&log.number));
        logs.sort_by_key(|log| log.part.first.index);

        let mut cursor = Cursor {
            index: u64::MAX,
            until_ms: None,
            is_stopped: false,
            reached,
        };
        for log in logs {
            let next = cursor.reached.position.index + 1;
            let continues = (log.part.first.index..=log.part.last.index).contains(&next);
            if continues && !is_done.load(Relaxed) {
                let apply = apply.clone();
                let read = move |file: &mut dyn Read| cursor.advance(file, apply);
                cursor =
                    read_part(self.repository, &log.part, &self.inventory.manifests, read).await?;
            }
        }
        Ok(())
    }
}

/// Checks that the end of the archive is known, if `target` lies there. Without a known manifest
/// number, only a stored file with later writes than any manifest shows that the newest are lost.
///
/// # Errors
/// Fails if there is such a file, or if the store fails.
pub async fn check_end(repository: &Repository, target: Target) -> Result<(), Error> {
    // The files are listed first, because each is stored before its manifest.
    let mut files = repository.list(&Side::Copy.of("part")).await?;
    files.extend(repository.list("part").await?);
    let inventory = Inventory::read(repository, 0).await?;

    // The restore itself reports an archive without a full backup, and manifests that it cannot
    // read.
    let Some(range) = inventory.coverage().filter(|_| inventory.is_end_known()) else {
        return Ok(());
    };
    match target {
        Target::Newest => {}
        Target::Time(ms) if ms > range.to_ms => {}
        _ => return Ok(()),
    }

    let later = files.iter().find_map(|file| {
        let name = file.location.filename()?;
        let first: u64 = name.split_once('-')?.0.parse().ok()?;
        (first > range.to_index).then_some(name)
    });
    later.map_or(Ok(()), |name| {
        Err(Error::Reach(format!(
            "part/{name} in the archive of {} has writes that cannot be restored, because the \
             archive was rolled back or that backup has not finished; the last point that can be \
             restored is log index {}: restore that index to go without the later writes",
            repository.service(),
            range.to_index
        )))
    })
}

/// Whether a read failed with `error` because its file was pruned meanwhile, so that the reader can
/// start over. `attempts` counts those attempts, starting at 1.
///
/// # Errors
/// Fails if the manifests cannot be read, or after too many attempts.
pub async fn is_pruned(
    repository: &Repository,
    error: &Error,
    seen: u64,
    attempts: &mut u32,
) -> Result<bool, Error> {
    let Error::Missing(name) = error else {
        return Ok(false);
    };

    // Pruning deletes a manifest before its file. If the missing file still has its manifest, the
    // file was lost, not pruned.
    let listing = repository.read_manifests(seen).await?;
    if listing.readable.iter().any(|file| file.part.name == *name) {
        return Ok(false);
    }

    if *attempts == READ_ATTEMPTS_MAX {
        return Err(Error::Reach(format!(
            "the archive was pruned {attempts} times while it was being read; try again"
        )));
    }
    *attempts += 1;
    Ok(true)
}

/// The progress through the log files of a [`Chain`], with that chain's limits.
#[derive(Clone, Copy)]
struct Cursor {
    index: u64,
    until_ms: Option<u64>,
    reached: Reached,
    is_stopped: bool,
}

impl Cursor {
    /// Applies the entries of one log file that belong to the restore.
    fn advance(
        mut self,
        file: &mut dyn Read,
        apply: impl Fn(Vec<Entry>) -> io::Result<()>,
    ) -> io::Result<Cursor> {
        let mut batch = Vec::new();
        let mut batch_len = 0;

        while !self.is_stopped
            && let Some(entry) = format::read_entry(file)?
        {
            // A full backup from a standby, or an earlier file, may end in the middle of this file.
            if entry.id.index <= self.reached.position.index {
                continue;
            }

            let time_ms = time_of(&entry).map_err(io::Error::other)?;
            let time_ms = time_ms.unwrap_or(self.reached.time_ms);
            self.is_stopped = entry.id.index > self.index && Some(time_ms) > self.until_ms;
            if self.is_stopped {
                break;
            }

            let position = LogPosition {
                term: entry.id.term,
                index: entry.id.index,
            };
            self.reached = Reached { position, time_ms };
            batch_len += size_of::<Entry>() + entry.body.len();
            batch.push(entry);
            if batch_len >= BATCH_LEN {
                apply(std::mem::take(&mut batch))?;
                batch_len = 0;
            }
        }

        // Read the rest, so that the whole file is authenticated.
        io::copy(file, &mut io::sink())?;
        apply(batch)?;
        Ok(self)
    }
}
