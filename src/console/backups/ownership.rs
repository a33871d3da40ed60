//! Decides which archives are this console's, so that a copy of a console's directory does not
//! delete the archives of the original.
//!
//! An archive names the service directory that writes to it, but that directory is long gone when
//! the archive expires. The console therefore records its own directory together with that writer.
//!
//! Invariant: an archive of doubtful ownership stays in its store, and is reported.

use serde::{Deserialize, Serialize};

use pontoon_backup::{self as backup, Repository, writer};
use pontoon_console_provisioning::Error;

use crate::backups::Backups;

/// The directories that have last claimed an archive, each by its [`writer::identity`].
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Ownership {
    console: String,
    service: String,
}

/// The setting that stores the [`Ownership`] of a timeline's archive.
fn setting(cluster: &str) -> String {
    format!("archive-owner/{cluster}")
}

impl Backups {
    /// Fails unless the directory of the service `id` is, or can become, the archive's writer.
    pub(crate) async fn claim(&self, id: &str, repository: &Repository) -> Result<(), Error> {
        writer::claim(repository, &self.cluster_dir(id)?).await?;
        self.record_ownership(id, repository)
    }

    /// Like [`Backups::claim`], but returns false if the archive has another writer.
    pub(crate) async fn try_claim(&self, id: &str, repository: &Repository) -> Result<bool, Error> {
        match writer::claim(repository, &self.cluster_dir(id)?).await {
            Err(backup::Error::Content(_)) => return Ok(false),
            claimed => claimed?,
        }
        self.record_ownership(id, repository)?;
        Ok(true)
    }

    fn record_ownership(&self, id: &str, repository: &Repository) -> Result<(), Error> {
        let own = Ownership {
            console: writer::identity(&self.store.dir)?,
            service: writer::identity(&self.cluster_dir(id)?)?,
        };
        let name = setting(repository.service());
        if self.store.json::<Ownership>(&name)?.as_ref() != Some(&own) {
            self.store.set_json(&name, &own)?;
        }
        Ok(())
    }

    pub(crate) fn forget_ownership(&self, cluster: &str) -> anyhow::Result<()> {
        self.store.unset(&setting(cluster))
    }

    /// Deletes the archive of `cluster` from the store at `url`. Returns false, and records an
    /// event, if it may be another console's.
    pub(crate) async fn remove_own_archive(&self, url: &str, cluster: &str) -> Result<bool, Error> {
        if self.owns_archive(url, cluster).await? {
            Repository::remove(url, cluster).await?;
            return Ok(true);
        }

        let text = format!(
            "kept the expired archive {cluster}, because a console in another directory has \
             written it; if that console no longer exists, delete {cluster} from the backup store"
        );
        self.events.note(None, "problem", &text);
        Ok(false)
    }

    async fn owns_archive(&self, url: &str, cluster: &str) -> Result<bool, Error> {
        let dir = &self.store.dir;
        let own_identity = writer::identity(dir)?;
        let recorded = self.store.json::<Ownership>(&setting(cluster))?;
        let claim = match Repository::open(url, &self.archives.key, cluster, false).await {
            Ok(repository) => writer::recorded(&repository).await,
            Err(error) => Err(error),
        };

        Ok(match (claim, recorded) {
            // The store was copied too, or has only the remains of an interrupted deletion.
            (Ok(None) | Err(backup::Error::Reach(_)), _) => true,
            (Err(error @ (backup::Error::Store(_) | backup::Error::Io(..))), _) => {
                return Err(error.into());
            }
            (Ok(Some(claim)), Some(recorded)) => {
                recorded.console == own_identity && recorded.service == claim.writer
            }
            // Earlier releases have recorded no ownership.
            (Ok(Some(claim)), None) => {
                let own_location = format!("{}/", writer::location(dir));
                claim.location.starts_with(&own_location)
            }
            // The archive is corrupt, or has another master key.
            (Err(_), recorded) => recorded.is_some_and(|owner| owner.console == own_identity),
        })
    }
}
