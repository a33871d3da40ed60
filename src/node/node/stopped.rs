//! Reads the disk of a stopped node, and archives it if its cluster will never run again.
//!
//! Invariant: the whole log is archived, including entries that may not have been committed. A
//! stopped node cannot tell how far its log was committed, but the most up-to-date log in the
//! cluster contains every acknowledged write.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use pontoon_backup::Repository;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::manifest::{Kind, LogPosition, Manifest};
use pontoon_backup::offline::{self, Checkpoint};
use pontoon_backup::retention::has_intact_chain;
use pontoon_common::data_dir;
use pontoon_keyspace::mutation::entry::{self, Entry};
use pontoon_store::{self as store, Position, Store};
use pontoon_wal::{self as wal, Log};

/// The log and store of a stopped data node.
pub struct StoppedNode {
    dir: PathBuf,
    log: Log,
    store: Store,
    stored: Option<LogPosition>,
    stored_digest: Option<u128>,
}

fn log_position(position: &Position) -> LogPosition {
    LogPosition {
        term: position.term,
        index: position.index,
    }
}

impl StoppedNode {
    /// Opens a data directory of `cluster`. Blocks.
    pub fn open(dir: &Path, cluster: &str) -> anyhow::Result<StoppedNode> {
        let has_data = data_dir::is_claimed(dir, cluster)?;
        ensure!(has_data, "{} contains no data", dir.display());

        let log = Log::open(dir.join("log"), wal::Options::default());
        let log = log.context("cannot open the log")?;
        let store = Store::open(store::Options::new(dir.join("store")), Box::new(|_| ()));
        let (store, position) = store.context("cannot open the store")?;

        Ok(StoppedNode {
            dir: dir.into(),
            log,
            store,
            stored: position.as_ref().map(log_position),
            stored_digest: position.map(|position| position.digest),
        })
    }

    /// Returns the position of the last entry in the log or in the store, whichever is later.
    pub fn last(&self) -> Option<LogPosition> {
        let logged = self.log.last();
        let logged = logged.map(|wal::Id { term, index }| LogPosition { term, index });
        logged.max(self.stored)
    }

    /// The digest of the data after the entry [`Self::last`]. Blocks.
    pub fn digest(&self) -> anyhow::Result<Option<u128>> {
        let index_of = |position: Option<LogPosition>| position.map_or(0, |at| at.index);

        for index in (index_of(self.stored) + 1..=index_of(self.last())).rev() {
            if let Some(read) = self.log.read(index..index + 1, 1)?.pop()
                && read.kind == wal::KIND_NORMAL
                && let Entry::Batch(header, _) = entry::decode(&read.body)?
                && !header.more
            {
                return Ok(Some(header.digest));
            }
        }
        Ok(self.stored_digest)
    }

    /// Fails if [`Self::archive`] would fail for a reason that is known in advance. Unlike that
    /// method, this lets the node run again.
    pub async fn check_archive(&self, repository: &Repository) -> anyhow::Result<()> {
        offline::check(repository, &self.log, self.last()).await
    }

    /// Archives the log entries that the archive lacks, without reading the store. This suits a
    /// witness, whose store has no data. Fails if the log cannot continue the archive.
    pub async fn archive_log(&self, repository: &Repository) -> anyhow::Result<Option<Manifest>> {
        let added = offline::archive(repository, &self.dir, &self.log).await?;
        let inventory = Inventory::read(repository, 0).await?;
        let archived = inventory.manifests.iter().map(|m| m.part.last).max();
        ensure!(
            archived >= self.last(),
            "the log in {} does not continue the archive",
            self.dir.display()
        );
        Ok(added)
    }

    /// Archives the log entries that the archive lacks, preceded by a full backup if the log alone
    /// cannot continue the archive, or if the archive is damaged. Returns the manifests of the added
    /// files. Succeeds only if it has read an intact chain to the newest state.
    pub async fn archive(&self, repository: &Repository) -> anyhow::Result<Vec<Manifest>> {
        let mut added = Vec::from_iter(offline::archive(repository, &self.dir, &self.log).await?);
        let mut inventory = Inventory::read(repository, 0).await?;
        let archived = inventory.manifests.iter().map(|m| m.part.last).max();
        let is_complete = archived >= self.last();

        // The disk is about to be deleted, and may hold the only copy of a damaged file's writes.
        if is_complete && has_intact_chain(repository, &mut inventory).await? {
            return Ok(added);
        }

        // An incomplete archive is empty, or the node has purged the entries that continue it.
        ensure!(
            is_complete || self.stored > archived,
            "the log in {} does not continue the archive",
            self.dir.display()
        );
        // A full backup that ends before the damage cannot bridge it, so an earlier attempt's is not
        // repeated.
        let is_stored = |file: &Manifest| {
            let is_intact = !inventory.damaged.contains_key(&file.number);
            file.part.kind == Kind::Base && Some(file.part.last) == self.stored && is_intact
        };
        if self.stored.is_some() && !inventory.manifests.iter().any(is_stored) {
            added.push(self.back_up_store(repository).await?);
            added.extend(offline::archive(repository, &self.dir, &self.log).await?);
        }

        let mut inventory = Inventory::read(repository, 0).await?;
        ensure!(
            has_intact_chain(repository, &mut inventory).await?,
            "the archive cannot restore the writes in {}: {}",
            self.dir.display(),
            inventory.damage().unwrap_or("it has no full backup".into())
        );
        Ok(added)
    }

    async fn back_up_store(&self, repository: &Repository) -> anyhow::Result<Manifest> {
        let scratch = tempfile::tempdir_in(&self.dir)?;
        let files = scratch.path().join("checkpoint");
        let position = self.store.checkpoint(&files).await?;
        store::integrity::verify(&*self.store.backend(), &files, &position)?;

        let checkpoint = Checkpoint {
            dir: &files,
            last: log_position(&position),
            time_ms: position.service_time_ms,
            digest: position.digest,
        };
        offline::base(repository, &checkpoint).await
    }
}
