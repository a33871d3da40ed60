//! Remembers the newest manifest of each archive outside its store, so that the backup commands
//! notice an archive that was rolled back. The console and the operator have records of their own.
//!
//! The number is kept in the user's state directory, and also in the cluster directory, because
//! another user may restore the cluster. A user without a writable state directory, as in a
//! container, keeps it beside the master key.
//!
//! Invariant: a record never has a number that the archive has not reached.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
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
    cluster_dir: Option<PathBuf>,
    /// The directories that commands without a cluster read. The first writable one is written.
    user_dirs: Vec<PathBuf>,
    /// The name of the record of this store.
    name: String,
    /// The name of the record of the store that got the last backup, which all copies share.
    shared_name: String,
}

fn state_dir() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let given = variable("XDG_STATE_HOME").filter(|dir| dir.is_absolute());
    let dir = given.or_else(|| Some(variable("HOME")?.join(".local/state")))?;
    Some(dir.join("pontoon"))
}

fn key_dir(master_key: &Path) -> Option<PathBuf> {
    let file = master_key.canonicalize().ok()?;
    file.parent().filter(|_| file.is_file()).map(PathBuf::from)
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
            cluster_dir: root,
            user_dirs: state_dir()
                .into_iter()
                .chain(key_dir(&place.master_key))
                .collect(),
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

    /// Returns the highest number in the records called `name`, and their paths.
    fn find(&self, name: &str) -> anyhow::Result<(u64, BTreeSet<String>)> {
        let mut seen = 0;
        let mut files = BTreeSet::new();
        for dir in self.cluster_dir.iter().chain(&self.user_dirs) {
            let path = dir.join(name);
            let number = Self::read(&path)?;
            seen = seen.max(number);
            files.extend((number > 0).then(|| path.display().to_string()));
        }
        Ok((seen, files))
    }

    /// Fails if the archive ends before a recorded manifest. Returns whether there is a record.
    pub(super) async fn check(&self) -> anyhow::Result<bool> {
        let (seen, mut files) = self.find(&self.name)?;
        if seen == 0 {
            return Ok(false);
        }

        match Inventory::read(self.repository, seen).await {
            Err(error @ Error::RolledBack { .. }) => {
                files.extend(self.find(&self.shared_name)?.1);
                bail!(
                    "{error}; put the missing files back, or accept their loss by deleting {}",
                    Vec::from_iter(files).join(" and ")
                )
            }
            read => Ok(read.map(|_| true)?),
        }
    }

    /// Fails if the archive ends before its last backup, whichever store that went to.
    pub(super) async fn check_copy(&self) -> anyhow::Result<()> {
        let (seen, _) = self.find(&self.shared_name)?;
        if seen == 0 {
            return Ok(());
        }

        match Inventory::read(self.repository, seen).await {
            Err(error @ Error::RolledBack { .. }) => bail!(
                "{error}; this may be an older copy, so use the store that has the later backups, \
                 or pass --allow-older-copy to go without their writes and changes to users"
            ),
            read => Ok(read.map(drop)?),
        }
    }

    /// Records the archive's newest manifest. If a backup has just succeeded, the store
    /// `is_current`, even if another copy of it has more manifests.
    pub(super) async fn record(&self, is_current: bool) -> anyhow::Result<()> {
        let newest = Inventory::read(self.repository, 0).await?.newest;
        let write = |dir: &Path| {
            for (name, may_decrease) in [(&self.name, false), (&self.shared_name, is_current)] {
                let path = dir.join(name);
                let old = Self::read(&path)?;
                if old < newest || may_decrease && old > newest {
                    let text = format!("{newest}\n");
                    std::fs::create_dir_all(dir)
                        .and_then(|()| fs::replace(&path, text.as_bytes(), 0o644))
                        .with_context(|| dir.display().to_string())?;
                }
            }
            anyhow::Ok(())
        };

        // The user who takes the backups need not be allowed to change the cluster's directory.
        if let Some(dir) = &self.cluster_dir {
            let _ = write(dir);
        }
        let mut first_error = None;
        for dir in &self.user_dirs {
            match write(dir) {
                Ok(()) => return Ok(()),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let cause = first_error.unwrap_or_else(|| anyhow!("HOME is not set"));
        bail!(
            "the backup is stored, but its number cannot be recorded, so a rollback of the archive \
             would go unnoticed: {cause:#}; set XDG_STATE_HOME to a writable directory"
        )
    }
}
