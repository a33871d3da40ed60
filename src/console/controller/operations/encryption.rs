//! Turns a service's encrypted disks on and off.
//!
//! Invariant: a request that the console cannot carry out is refused, and never ignored.

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::Runtime;
use pontoon_console_service_state::jobs::JobKind;
use pontoon_supervisor::encryption::check_program;

use super::{Operations, check_not_deleted};

impl Operations {
    /// Turns a service's encrypted disks on or off. Its nodes are then replaced one at a time.
    ///
    /// # Errors
    /// Fails as [`Operations::check_encryption`] does.
    pub fn set_encryption(&self, id: &str, is_encrypted: bool) -> Result<(), Error> {
        self.authorize_change(id)?;
        self.check_encryption(id, is_encrypted, None)?;
        let services = &self.console.services;
        if services.encryptions.is_wanted(id)? == is_encrypted {
            return Ok(());
        }

        services.encryptions.request(id, is_encrypted)?;
        let (state, title) = if is_encrypted {
            ("on", "Encryption of the disks")
        } else {
            ("off", "Decryption of the disks")
        };
        self.start_job(id, JobKind::Encryption, title);
        let text = format!("encrypted disks turned {state}; the nodes are replaced one at a time");
        self.note(Some(id), "setting", &text);
        for shard in self.console.store.shard_ids(id)? {
            services.status_cache.wake(&shard);
        }
        Ok(())
    }

    /// Checks that a service can have this encryption, with `release` or else with its own.
    ///
    /// # Errors
    /// Fails if the console has no stable key or does not run the nodes, or if the release is too
    /// old.
    pub fn check_encryption(
        &self,
        id: &str,
        is_encrypted: bool,
        release: Option<&str>,
    ) -> Result<(), Error> {
        let overview = self.overview(id)?;
        let service = &overview.service;
        let services = &self.console.services;
        if services.encryptions.is_wanted(id)? == is_encrypted {
            return Ok(());
        }

        check_not_deleted(service)?;
        self.check_managed_here(id, "use `pontoon cluster encrypt` or `decrypt`")?;
        if !is_encrypted {
            return Ok(());
        }
        let release = release.unwrap_or(&service.release);
        let place = (service.cloud.as_str(), service.region.as_str());
        self.check_can_encrypt(services.runtime_of(&overview), place, release)
    }

    /// Checks that nodes of `release` can get a key on `runtime`, in this cloud and region.
    pub(super) fn check_can_encrypt(
        &self,
        runtime: Runtime,
        (cloud, region): (&str, &str),
        release: &str,
    ) -> Result<(), Error> {
        if runtime == Runtime::Kubernetes {
            let config = self.console.services.remotes.region(cloud, region);
            let config = config.ok_or_else(|| {
                Error::Conflict(format!(
                    "the catalog has no kubernetes table for the region {region}; add it again"
                ))
            })?;
            return config.require_disk_key_secret().map(drop);
        }
        let Some(key) = self.console.services.encryptions.key() else {
            return Err(Error::Invalid(
                "the console has no disk key; create one with `pontoon disk-key generate FILE`, \
                 and start the console with --disk-key FILE"
                    .into(),
            ));
        };

        key.refuse_unstable()
            .map_err(|error| Error::Invalid(error.to_string()))?;
        self.check_release_encrypts(runtime, release)
    }

    /// Refuses a release whose binary does not support encrypted disks. A container image is not
    /// checked here; its nodes fail to start instead.
    pub(super) fn check_release_encrypts(
        &self,
        runtime: Runtime,
        release: &str,
    ) -> Result<(), Error> {
        let found = self.console.services.catalog.release(release);
        let Some(found) = found.filter(|_| runtime == Runtime::Local) else {
            return Ok(());
        };

        check_program(found.begins(false)).map_err(|_| {
            Error::Invalid(format!(
                "release {release} does not support encrypted disks; use a later release"
            ))
        })
    }
}
