//! Decides what belongs to this console, so that a copy of a console's directory neither controls
//! the original's nodes nor deletes its archives.
//!
//! An archive names the service directory that writes to it, but that directory is long gone when
//! the archive expires. The console therefore records its own directory together with that writer.
//!
//! Invariants:
//! - A copy that would control anything outside its directory starts only on request.
//! - An archive of doubtful ownership stays in its store, and is reported.

use anyhow::bail;
use serde::{Deserialize, Serialize};

use pontoon_backup::{self as backup, Repository, writer};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::hashed;

use crate::backups::Backups;

/// The setting that stores the [`Home`].
const HOME: &str = "directory";

/// The directory in which the console last started.
#[derive(Serialize, Deserialize)]
struct Home {
    identity: String,
    location: String,
}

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
    /// Records the console's directory in its database. Call this before anything is started.
    ///
    /// # Errors
    /// Fails if the database comes from another directory, whose console may still control the same
    /// nodes, unless `take_over` is the value that the error names.
    pub fn claim_directory(&self, take_over: Option<&str>) -> anyhow::Result<()> {
        let dir = &self.store.dir;
        let own = Home {
            identity: writer::identity(dir)?,
            location: writer::location(dir),
        };

        // The value differs for each copy, so it is harmless if it stays in the configuration.
        let confirmation = format!("copy-{:.8}", hashed(&own.identity));
        if let Some(original) = self.store.json::<Home>(HOME)?
            && original.identity != own.identity
            && take_over != Some(confirmation.as_str())
            && let Some(shared) = self.shared_with_original()?
        {
            bail!(
                "{} is a copy of the console at {}, and would control the same {shared}. If the \
                 console has moved or was restored here, make sure that the original never runs \
                 again, and start this one with --take-over {confirmation}",
                dir.display(),
                original.location
            );
        }
        self.store.set_json(HOME, &own)
    }

    /// Names something outside the console's directory that the console controls.
    fn shared_with_original(&self) -> anyhow::Result<Option<&'static str>> {
        let services = &self.services;
        let mut places = services.catalog.places();
        if places.any(|(cloud, region)| services.remotes.has_region(&cloud.id, &region.id)) {
            return Ok(Some("Kubernetes regions"));
        }

        // A provider may replace a refresh token at each use, which invalidates the original's.
        if self.store.has_refresh_tokens()? {
            return Ok(Some("sessions at the identity provider"));
        }

        let found = services.provider.found()?;
        let mut has_containers = found.iter().any(|service| service.containers);
        for service in self.store.services()? {
            if services.pairs.get(&service.id)?.is_some() {
                return Ok(Some("standby regions"));
            }
            has_containers |= services.catalog.engines(&service).is_some();
        }
        Ok(has_containers.then_some("containers on Docker hosts"))
    }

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
