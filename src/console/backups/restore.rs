//! Restores a service in place, and finds the timeline that a restore or a fork reads.
//!
//! Invariant: a restore that fails leaves the service with its data and its timeline.

use pontoon_backup::manifest::Coverage;
use pontoon_backup::target::out_of_range;
use pontoon_common::time::stamp;
use pontoon_control::model::{RecoveryOption, Service};

use super::{
    Base, GRACE_DAYS, PointInTime, Resolved, RestoreChoice, RestoreTarget, STALE_PASSWORDS,
    ensure_on,
};
use crate::provider::{RestoreRequest, RestoreTo};
use crate::{Console, Error, now_ms};

/// The per-service setting that stores when a restore or recovery last started a new timeline.
const RESTORED: &str = "restored";

impl Console {
    /// Finds the newest timeline that contains the chosen point. Returns the timeline's cluster ID
    /// and newest known manifest number, followed by its last log index.
    pub(crate) async fn timeline(
        &self,
        id: &str,
        choice: &RestoreChoice,
    ) -> Result<((String, u64), u64), Error> {
        let moment = &choice.target.moment;
        let mut timelines = self.store.timelines(id)?;
        timelines
            .retain(|(cluster, _)| choice.timeline.as_ref().is_none_or(|name| name == cluster));

        let mut covered: Option<Coverage> = None;
        let restored_ms = self.store.setting(&format!("{RESTORED}/{id}"))?;
        let restored_ms = restored_ms.and_then(|at| at.parse::<u64>().ok());
        let current = self.cluster_of(id);

        for (cluster, seen) in timelines {
            // If the target time is after the last restore, do not search older timelines, even if
            // the current timeline has no backup that early.
            if let PointInTime::Time(_, ms) = moment
                && choice.timeline.is_none()
                && (covered.is_some()
                    || current.as_ref().is_some_and(|current| *current != cluster))
                && restored_ms.is_some_and(|at| at <= *ms)
            {
                break;
            }

            let chain = self.chain(id, &cluster, seen).await?;
            let Some(coverage) = Coverage::of(&chain) else {
                continue;
            };
            if moment.to_target().is_reached_by(coverage) {
                return Ok(((cluster, seen), coverage.to_index));
            }

            let end = covered
                .filter(|c| c.to_index > coverage.to_index)
                .unwrap_or(coverage);
            covered = Some(Coverage {
                to_index: end.to_index,
                to_ms: end.to_ms,
                ..coverage
            });
        }

        Err(Error::Conflict(match covered {
            Some(covered) => out_of_range(covered),
            None => "the service has no backups yet".into(),
        }))
    }

    /// Builds the request that restores `target` from one timeline of a service's archive.
    pub(crate) fn restore_request(
        &self,
        id: &str,
        (cluster, seen): &(String, u64),
        target: &RestoreTarget,
    ) -> anyhow::Result<RestoreRequest> {
        Ok(RestoreRequest {
            store: self.backup_store_url(id)?,
            master_key: self.archives.key_file.clone(),
            timeline: cluster.clone(),
            seen: *seen,
            to: match &target.moment {
                PointInTime::Newest => RestoreTo::Newest,
                PointInTime::Index(index) => RestoreTo::Index(*index),
                PointInTime::Time(text, _) => RestoreTo::Time(text.clone()),
            },
            shift_expiry: target.shift_expiry,
            rules: None,
        })
    }

    /// Requests a restore in place, which the reconciler performs. Returns a warning if the result
    /// may not be what the user expects.
    ///
    /// # Errors
    /// Fails if the service is not powered on, or if no backup covers the chosen state.
    pub(crate) async fn restore(
        &self,
        service: &Service,
        Resolved { choice, .. }: &Resolved,
    ) -> Result<Option<String>, Error> {
        let id = service.id.as_str();
        ensure_on(service)?;
        let mut warning = self.unchanged_warning(id, choice).await;

        if let Some(remote) = self.kubernetes.of(id) {
            remote.check_reach(&choice.target.moment).await?;
            remote.confirm_restore(self)?;
        } else {
            if let Err(error) = self.back_up(id, Base::No).await {
                let text = format!(
                    "cannot archive the latest log before the restore, so the last writes remain \
                     only on the old nodes' disks for now: {error}"
                );
                self.note(Some(id), "problem", &text);
                warning = Some(pontoon_common::secret::redact(&text));
            }
            self.timeline(id, choice).await?;
        }

        self.store.set_restore(id, &choice.name())?;
        self.status_cache.wake(id);
        Ok(warning)
    }

    /// Performs the requested restore of a stopped service, and returns a summary for the user.
    ///
    /// # Errors
    /// If the restore fails, the service keeps its current data.
    pub(crate) async fn restore_now(&self, service: &Service) -> anyhow::Result<String> {
        let id = service.id.as_str();
        let cluster = self.cluster_of(id);
        if let Some(timeline) = &cluster {
            self.record_replacement(id, timeline)?;
        }
        if let Some(disk) = RecoveryOption::disk_of(&service.restore) {
            return self.recover_from_disk(service, disk).await;
        }

        let choice = RestoreChoice::named(&service.restore)?;
        let (timeline, _) = self.timeline(id, &choice).await?;
        let mut request = self.restore_request(id, &timeline, &choice.target)?;
        // A restore can read the current users and settings from the nodes' disks, but for a
        // container it would have to copy the whole volume. Pass the console's copy instead.
        if self
            .provider
            .place(id)?
            .is_some_and(|p| p.is_of_containers())
        {
            request.rules = self.rules_path(id);
        }

        // The restored data may contain passwords that have expired since. This is recorded first,
        // because the restore runs to completion even if the console is killed.
        let stale_key = format!("{STALE_PASSWORDS}/{id}");
        let was_stale = self.store.setting(&stale_key)?.unwrap_or_default();
        self.store.set(&stale_key, "yes")?;
        let restored_key = format!("{RESTORED}/{id}");
        let before = self.store.setting(&restored_key)?.unwrap_or_default();
        self.store.set(&restored_key, &now_ms().to_string())?;

        let result = self.provider.restore_backup(id, &request).await;
        if result.is_err() && self.cluster_of(id) == cluster {
            // No new timeline was started, so the previous start time still applies.
            self.store.set(&restored_key, &before)?;
        }
        let result = result?;

        self.begin_timeline(id)?;
        let report = self.rules_report(id);
        if report.as_ref().is_some_and(|report| report.current) {
            self.store.set(&stale_key, &was_stale)?;
        }

        let kept = cluster.map_or_else(String::new, |timeline| {
            format!("; the replaced timeline {timeline} stays restorable for {GRACE_DAYS} days")
        });
        Ok(format!(
            "restored to log index {}, {}; later writes were discarded{kept}{}",
            result.index,
            stamp(result.time_ms),
            report.map_or_else(String::new, |r| format!("; {}", r.text("the backup")))
        ))
    }

    /// Records the start of a new timeline, which makes a full backup due.
    pub(crate) fn begin_timeline(&self, id: &str) -> anyhow::Result<()> {
        let now = now_ms().to_string();
        self.store.set(&format!("base/{id}"), "0")?;
        self.store.set(&format!("{RESTORED}/{id}"), &now)?;
        // Reset the timer of the alert for an overdue log archive.
        self.store.set(&format!("archived/{id}"), &now)
    }
}
