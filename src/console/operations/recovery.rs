//! What can be recovered: a service's recovery window, and the services that were deleted.
//!
//! Invariant: a deleted service of another organization is reported as not found.

use pontoon_control::model::Role;

use super::{FORK_TIMEOUT, Operations};
use crate::backups::{Forked, GRACE_DAYS, RecoveryWindow};
use crate::db::Tombstone;
use crate::deleted::{DeletedService, Undelete};
use crate::{Error, now_ms};

impl Operations {
    /// The range of points to which a service can be restored, and its full backups.
    ///
    /// # Errors
    /// When the service has no backup store, or its archive cannot be listed.
    pub async fn recovery_window(&self, id: &str) -> Result<RecoveryWindow, Error> {
        let files = self.known_backups(id).await?;
        Ok(self.console.recovery_window(&self.overview(id)?, &files)?)
    }

    /// Whether a service has a backup store, and so could be restored after its deletion.
    ///
    /// # Errors
    /// When there is no such service.
    pub fn can_undelete(&self, id: &str) -> Result<bool, Error> {
        self.service(id)?;
        let remote = self.console.kubernetes.of(id);
        Ok(remote.is_none_or(|remote| remote.has_backups()))
    }

    /// The organization's deleted services that can still be restored, newest first.
    ///
    /// # Errors
    /// When the database fails.
    pub fn deleted_services(&self) -> Result<Vec<DeletedService>, Error> {
        Ok(self.console.deleted_services(&self.who.org)?)
    }

    /// A deleted service that the caller may restore.
    ///
    /// # Errors
    /// When there is no such service, or the caller is a viewer.
    pub fn deleted_service(&self, id: &str) -> Result<DeletedService, Error> {
        Ok(self
            .console
            .describe_deleted(id.into(), self.restorable(id)?))
    }

    fn restorable(&self, id: &str) -> Result<Tombstone, Error> {
        self.may(Role::Operator)?;
        let tombstone = self.console.store.tombstone(id)?;
        let tombstone = tombstone.filter(|t| t.org == self.who.org && now_ms() < t.until_ms);
        tombstone.ok_or_else(|| match self.service(id) {
            Ok(service) => Error::Conflict(format!(
                "service {} still exists; if it is being deleted, try again shortly",
                service.name
            )),
            Err(_) => Error::Missing(format!(
                "deleted service {id} was not found; a service can be restored once, within \
                 {GRACE_DAYS} days of its deletion, if it had a backup"
            )),
        })
    }

    /// Restores a deleted service as a new one. This continues if the caller stops waiting.
    ///
    /// # Errors
    /// When the service is not among [`Operations::deleted_services`], or the restore fails.
    pub async fn undelete(&self, id: &str, request: &Undelete) -> Result<Forked, Error> {
        let tombstone = self.restorable(id)?;
        let by = &self.who.name;
        let restoring = self.console.undelete(id, &tombstone, request, by)?;
        restoring.await.map_err(anyhow::Error::from)?
    }

    /// Like [`Operations::undelete`], but returns `None` if the restore takes long.
    ///
    /// # Errors
    /// The same, if they occur soon. Later ones are events.
    pub async fn begin_undelete(
        &self,
        id: &str,
        request: &Undelete,
    ) -> Result<Option<Forked>, Error> {
        let restored = tokio::time::timeout(FORK_TIMEOUT, self.undelete(id, request)).await;
        restored.ok().transpose()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::model::{DesiredState, Principal};

    use super::*;
    use crate::backups::GRACE_MS;
    use crate::forks::tests::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_its_organization_sees_a_deleted_service_and_only_until_it_expires() {
        for (until_ms, is_listed) in [(now_ms() + GRACE_MS, true), (now_ms(), false)] {
            let dir = tempfile::tempdir().unwrap();
            let console = console_with_one(dir.path());
            console.store.archived("s-1", "c-1", 1).unwrap();
            console.store.want("s-1", DesiredState::Gone).unwrap();
            console.store.forget("s-1", until_ms).unwrap();
            let caller = |org: &str, role| {
                let (name, org) = ("ada".into(), org.into());
                Operations::new(console.clone(), Principal { name, org, role })
            };
            let (viewer, stranger) = (caller("o-1", Role::Viewer), caller("o-2", Role::Admin));
            assert_eq!(
                viewer.deleted_services().unwrap().len(),
                usize::from(is_listed)
            );
            assert!(stranger.deleted_services().unwrap().is_empty());
            let refused = viewer.undelete("s-1", &Undelete::default()).await;
            assert!(matches!(refused, Err(Error::Forbidden(_))));
            let refused = stranger.undelete("s-1", &Undelete::default()).await;
            assert!(matches!(refused, Err(Error::Missing(_))));

            // The archive does not exist. A restore that fails can be requested again.
            let owner = caller("o-1", Role::Operator);
            let failed = owner.undelete("s-1", &Undelete::default()).await;
            assert_eq!(matches!(failed, Err(Error::Missing(_))), !is_listed);
            let listed = owner.deleted_services().unwrap();
            let is_idle = listed.first().map(|service| service.restoring.is_none());
            assert_eq!(is_idle, is_listed.then_some(true));
        }
    }
}
