//! Remembers the newest manifest of each archive outside its store, so that the backup commands
//! notice an archive that was rolled back. The console and the operator have records of their own.
//!
//! The number is kept in the user's state directory, and also in the cluster directory, because
//! another user may restore the cluster.
//!
//! Invariant: a record never has a number that the archive has not reached.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use xxhash_rust::xxh3::xxh3_64;

use pontoon_backup::inventory::Inventory;
use pontoon_backup::{Error, Repository};
use pontoon_common::fs;
use pontoon_supervisor::shards::root_of;

use super::ArchiveArgs;

/// The start of a record's file name.
const PREFIX: &str = "archive-seen";

/// The records of one archive.
pub(super) struct Seen<'a> {
    repository: &'a Repository,
    dirs: Vec<PathBuf>,
    /// The name of the record of this store.
    name: String,
    /// The name of the record that all copies of the archive share.
    shared_name: String,
}

fn state_dir() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let given = variable("XDG_STATE_HOME").filter(|dir| dir.is_absolute());
    let dir = given.or_else(|| Some(variable("HOME")?.join(".local/state")))?;
    Some(dir.join("pontoon"))
}

impl<'a> Seen<'a> {
    pub(super) fn new(
        place: &ArchiveArgs,
        repository: &'a Repository,
        cluster_dir: Option<&Path>,
    ) -> Seen<'a> {
        let root = cluster_dir.map(|dir| root_of(dir).unwrap_or_else(|| dir.into()));

        // A copy of the archive in another store may be older, so each store has its own record.
        let store = match Path::new(&place.store).canonicalize() {
            Ok(dir) => dir.display().to_string(),
            Err(_) => place.store.trim_end_matches('/').into(),
        };
        let name_of = |store: &str| {
            let archive = format!("{store} {}", repository.key.archive_id());
            let hash = xxh3_64(archive.as_bytes());
            format!("{PREFIX}-{}-{hash:016x}", repository.service())
        };
        Seen {
            repository,
            dirs: root.into_iter().chain(state_dir()).collect(),
            name: name_of(&store),
            shared_name: name_of(""),
        }
    }

    fn read(path: &Path) -> anyhow::Result<u64> {
        let text = match std::fs::read_to_string(path) {
            // A user who has no access to the directory has recorded nothing there.
            Err(e) if fs::proves_absence(&e) || e.kind() == ErrorKind::PermissionDenied => {
                return Ok(0);
            }
            read => read.with_context(|| path.display().to_string())?,
        };
        let number = text.trim().parse();
        number.with_context(|| format!("{} is corrupt; delete it", path.display()))
    }

    /// Fails if the archive ends before a recorded manifest. Returns whether there is a record.
    pub(super) async fn check(&self) -> anyhow::Result<bool> {
        let mut seen = 0;
        let mut files = Vec::new();
        for dir in &self.dirs {
            let number = Self::read(&dir.join(&self.name))?;
            seen = seen.max(number);
            files.extend((number > 0).then(|| dir.join(&self.name).display().to_string()));
        }
        if seen == 0 {
            return Ok(false);
        }

        match Inventory::read(self.repository, seen).await {
            Err(error @ Error::RolledBack { .. }) => bail!(
                "{error}; put the missing files back, or accept their loss by deleting {}",
                files.join(" and ")
            ),
            read => Ok(read.map(|_| true)?),
        }
    }

    /// Fails if the archive ends before a manifest that it has had in any store.
    pub(super) async fn check_copy(&self) -> anyhow::Result<()> {
        let mut seen = 0;
        for dir in &self.dirs {
            seen = seen.max(Self::read(&dir.join(&self.shared_name))?);
        }
        if seen == 0 {
            return Ok(());
        }

        match Inventory::read(self.repository, seen).await {
            Err(error @ Error::RolledBack { .. }) => bail!(
                "{error}; this may be an older copy, so use the store that has the later backups, \
                 or pass --archive-only to go without their writes and changes to users"
            ),
            read => Ok(read.map(drop)?),
        }
    }

    /// Records the archive's newest manifest. The backup itself is stored, so a failure is only a
    /// warning.
    pub(super) async fn record(&self) {
        // The backup has reported a store that cannot be read.
        let Ok(inventory) = Inventory::read(self.repository, 0).await else {
            return;
        };

        let write = |dir: &PathBuf| {
            for path in [&self.name, &self.shared_name].map(|name| dir.join(name)) {
                if Self::read(&path)? < inventory.newest {
                    let text = format!("{}\n", inventory.newest);
                    std::fs::create_dir_all(dir)
                        .and_then(|()| fs::replace(&path, text.as_bytes(), 0o644))
                        .with_context(|| dir.display().to_string())?;
                }
            }
            anyhow::Ok(())
        };
        let results: Vec<_> = self.dirs.iter().map(write).collect();
        if results.iter().all(Result::is_err) {
            let cause = results.into_iter().find_map(Result::err);
            let cause = cause.map_or("HOME is not set".into(), |error| format!("{error:#}"));
            eprintln!(
                "warning: cannot record the newest manifest, so a rollback of the archive may go \
                 unnoticed: {cause}; set XDG_STATE_HOME to a writable directory"
            );
        }
    }
}
