//! Operations that restore, fork or undelete a service, or report its recovery window.
//!
//! Invariant: a deleted service of another organization is reported as not found.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_backups::{
    GRACE_DAYS, RecoveryWindow, Resolved, RestoreOption, UnreadableTimeline,
};
use pontoon_console_db::Tombstone;
use pontoon_console_provisioning::backup::Forked;
use pontoon_console_provisioning::restore_target::RestoreChoice;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::jobs::JobKind;
use pontoon_console_service_state::pairs::PairRole;
use pontoon_control::model::Role;
use pontoon_control::shards::service_of;

use super::{FORK_TIMEOUT, Operations};
use crate::deleted::DeletedService;
use crate::forks::Undelete;
use crate::operations::DetailedOverview;

/// A service's recovery window, and the states that can be chosen without a time.
#[derive(Debug, Serialize, ToSchema)]
pub struct Restorable {
    #[serde(flatten)]
    pub window: RecoveryWindow,
    /// The latest state, the newest full backup, and what recent restores replaced; newest first.
    pub restore_options: Vec<RestoreOption>,
    /// The timelines whose backups are left out, because their archives cannot be opened.
    pub unreadable_timelines: Vec<UnreadableTimeline>,
}

/// A service whose restore has been requested.
#[derive(Debug, Serialize, ToSchema)]
pub struct RestoreAccepted {
    #[serde(flatten)]
    pub overview: DetailedOverview,
    /// The state that is being restored, in words.
    pub target: String,
    /// Set if the restore changes nothing or stops a standby region, or the latest writes could not
    /// be archived first.
    pub warning: Option<String>,
}

impl Operations {
    /// Checks that the caller may restore or fork the service, and that its plan allows restoring
    /// the chosen state.
    pub async fn resolve(&self, id: &str, choice: &RestoreChoice) -> Result<Resolved, Error> {
        self.console
            .backups
            .resolve(&self.authorize_change(id)?, choice)
            .await
    }

    /// Requests a restore in place. A caller that passes the overview on must record that with
    /// [`Operations::note_password_read`].
    pub async fn restore_to(
        &self,
        id: &str,
        choice: &RestoreChoice,
    ) -> Result<RestoreAccepted, Error> {
        let service = self.authorize_change(id)?;
        let advice = "run `pontoon cluster stop`, and then `pontoon backup restore --in-place`";
        self.check_managed_here(id, advice)?;
        let pair = self.console.services.pairs.get(id)?;
        if pair.as_ref().is_some_and(|p| p.role == PairRole::Standby) {
            return Err(Error::Conflict(format!(
                "{} is a standby region, and gets its data from its source; resync it, which also \
                 works without a primary. To read its backups, fork it",
                service.name
            )));
        }

        let state = self.console.backups.resolve(&service, choice).await?;
        let (needed, mut warning) = self
            .console
            .backups
            .prepare_restore(&service, &state)
            .await?;
        if pair.is_some() {
            let text = "the standby region stops following, and keeps its data until you resync it. \
                        This service accepts writes only once that region has confirmed that it \
                        was not promoted";
            warning = Some(warning.map_or(text.into(), |other| format!("{other}; {text}")));
        }

        let change = self.console.store.resharding(id)?;
        let count = self.console.services.shard_count(id)?;
        if needed > count {
            self.check_room_for_shards(&service, count, needed)?;
        }
        self.console
            .launcher
            .restore(id, &state.choice.name(), needed)?;
        let title = format!("Restore to {}", state.description);
        let jobs = &self.console.services.jobs;
        jobs.start_with_warning(id, JobKind::Restore, &title, warning.as_deref());

        let mut text = format!("restore to {} requested", state.description);
        if choice.target.shift_expiry {
            text += ", keeping the TTLs of that point";
        }
        if let Some(change) = change {
            text += &format!("; this interrupts the change to {} shards", change.goal);
        }
        if let Some(warning) = &warning {
            text += &format!("; {warning}");
        }
        self.note(Some(id), "restore", &text);

        Ok(RestoreAccepted {
            overview: self.add_details(self.overview(id)?),
            target: state.description,
            warning,
        })
    }

    /// Creates a new service from the chosen `state` of service `id`. The fork continues if the
    /// caller stops waiting.
    pub async fn fork_at(
        &self,
        id: &str,
        name: &str,
        plan: &str,
        state: &Resolved,
    ) -> Result<Forked, Error> {
        let source = self.authorize_change(id)?;
        let size = self.console.services.catalog.chosen(plan)?;
        // Fail early if the data does not fit the plan. The restore checks this too, but only after
        // it has loaded the data.
        if state.choice.is_latest() && size.memory_mib < source.memory_mib {
            self.check_shards_hold(id, size)?;
        }

        let forking = self
            .console
            .forks
            .fork(&source, name, plan, state, &self.who.name)?;
        forking.await.map_err(anyhow::Error::from)?
    }

    /// Like [`Operations::recovery_window`], but also lists the states that can be restored on
    /// every plan, such as the latest state and the newest full backup.
    pub async fn restorable_states(&self, id: &str) -> Result<Restorable, Error> {
        let listing = self.backup_listing(id).await?;
        let files = listing.files;
        let mut unreadable_timelines = listing.unreadable;
        let backups = &self.console.backups;
        let mut window = backups.recovery_window(&self.overview(id)?, &files)?;

        // A service can be restored only to a time that all of its shards cover.
        let shards = self.console.shard_overviews(id)?;
        for shard in shards.iter().filter(|shard| shard.service.id != id) {
            let listing = self.backup_listing(&shard.service.id).await?;
            unreadable_timelines.extend(listing.unreadable);
            let other = backups.recovery_window(shard, &listing.files)?;
            window.from_index = None;
            window.to_index = None;

            // A shard that was added within the window is not needed for the times before, and
            // gets its first backup before its first slots.
            let created_ms = shard.service.created_ms.cast_unsigned();
            if window.from_ms.is_none_or(|from| created_ms <= from) {
                window.from_ms = window.from_ms.zip(other.from_ms).map(|(a, b)| a.max(b));
            } else if other.to_ms.is_none() {
                continue;
            }
            window.to_ms = window.to_ms.min(other.to_ms);
            window.archived_ms = window.archived_ms.min(other.archived_ms);
        }
        for shard in &shards {
            let has_primary = shard.nodes.iter().any(|node| node.role == "primary");
            if let Some(ms) = backups
                .complete_ms(&shard.service.id)?
                .filter(|_| !has_primary)
            {
                window.to_ms = window.to_ms.map(|end| end.min(ms));
            }
        }

        let mut restore_options = backups.restore_options(id, &files, window.to_ms)?;
        if unreadable_timelines.iter().any(|timeline| timeline.newest) {
            // Only the states that a restore has replaced remain.
            restore_options.retain(|option| option.kept_until_ms.is_some());
            window.from_ms = None;
            window.to_ms = None;
        } else if let Some(option) = backups.joint_full_backup(id).await? {
            restore_options.insert(restore_options.len().min(1), option);
        }
        // Only the whole service can be restored.
        restore_options.retain(|_| service_of(id) == id);

        Ok(Restorable {
            window,
            restore_options,
            unreadable_timelines,
        })
    }

    /// The range of points to which a service can be restored, and its full backups.
    ///
    /// # Errors
    /// Fails if the service has no backup store, or its archive cannot be listed.
    pub async fn recovery_window(&self, id: &str) -> Result<RecoveryWindow, Error> {
        Ok(self.restorable_states(id).await?.window)
    }

    /// Whether a service has a backup store, and so could be restored after its deletion.
    ///
    /// # Errors
    /// Fails if there is no such service.
    pub fn can_undelete(&self, id: &str) -> Result<bool, Error> {
        self.service(id)?;
        let remote = self.console.services.remotes.of(id);
        Ok(remote.is_none_or(|remote| remote.has_backups()))
    }

    /// The organization's deleted services that can still be restored, newest first.
    ///
    /// # Errors
    /// Fails on a database error.
    pub fn deleted_services(&self) -> Result<Vec<DeletedService>, Error> {
        Ok(self.console.forks.deleted_services(&self.who.org)?)
    }

    /// A deleted service that the caller may restore.
    ///
    /// # Errors
    /// Fails if there is no such service, or the caller is a viewer.
    pub fn deleted_service(&self, id: &str) -> Result<DeletedService, Error> {
        Ok(self
            .console
            .forks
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
    /// Fails if the service is not among [`Operations::deleted_services`], or the restore fails.
    pub async fn undelete(&self, id: &str, request: &Undelete) -> Result<Forked, Error> {
        let tombstone = self.restorable(id)?;
        let by = &self.who.name;
        let restoring = self.console.forks.undelete(id, &tombstone, request, by)?;
        restoring.await.map_err(anyhow::Error::from)?
    }

    /// Like [`Operations::undelete`], but returns `None` if the restore has not finished within
    /// `FORK_TIMEOUT`. It then continues in the background.
    ///
    /// # Errors
    /// As for [`Operations::undelete`]. Errors after the timeout are recorded as events.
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
    use pontoon_console_backups::GRACE_MS;
    use pontoon_control::model::{DesiredState, Principal};

    use super::*;
    use crate::testing::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_its_organization_sees_a_deleted_service_and_only_until_it_expires() {
        for (until_ms, is_listed) in [(now_ms() + GRACE_MS, true), (now_ms(), false)] {
            let dir = tempfile::tempdir().unwrap();
            let console = console_with_one(dir.path());
            console.store.archived("s-1", "c-1", 1).unwrap();
            console.store.want("s-1", DesiredState::Gone).unwrap();
            console.store.forget("s-1", until_ms).unwrap();

            let caller = |org: &str, role| {
                let name = "ada".into();
                let org = org.into();
                Operations::new(console.clone(), Principal { name, org, role })
            };
            let viewer = caller("o-1", Role::Viewer);
            let stranger = caller("o-2", Role::Admin);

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
