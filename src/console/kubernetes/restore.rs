//! Restores in place, recoveries and forks, which the operator carries out from the spec.
//!
//! Invariants:
//! - A request to replace data includes the cluster ID that the service had when the user made the
//!   request. The operator ignores a request with any other ID than the current one, so repeating a
//!   request after a console restart cannot discard later writes.
//! - A request that does not start within `START_TIMEOUT_MS` is withdrawn, so that it does not run
//!   unexpectedly when Kubernetes or the backup store becomes available again.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use pontoon_common::time::{millis, stamp};
use pontoon_console_controller::control_loop::LoopContext;
use pontoon_console_db::shards::is_in_joint_restore;
use pontoon_console_provisioning::backup::Forked;
use pontoon_console_provisioning::catalog::Catalog;
use pontoon_console_provisioning::provider::RestorePoint;
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreChoice};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::jobs::{JobKind, JobState};
use pontoon_control::model::{RecoveryOption, Service};
use pontoon_kube::shards::needed_count;
use pontoon_kube::status::condition;

use crate::api::ApiError;
use crate::cluster::Cluster;
use crate::manifest::{self, Resource};
use crate::remote::Remote;
use crate::{encryption, requests};

/// The annotation that marks `spec.restoreInPlace` as set by the console. Its value is the
/// generation of the `Cache` before the request, which distinguishes this request's outcome from
/// that of an earlier request.
const REQUESTED: &str = "console.pontoon.dev/restore-after";
/// The per-service setting that holds the ID of the cluster to replace and the time of the request.
const CONFIRMED: &str = "restore-cluster";
/// How long the operator has to start a restore in place before the request is withdrawn.
const START_TIMEOUT_MS: i64 = 10 * 60 * 1000;
/// How long a fork may run without reporting progress. This is long, because no progress is
/// reported while the fork waits for a volume or loads its data.
const FORK_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const FORK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The next step of a pending restore in place.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Request,
    /// Remove an earlier request from the spec first, because the operator does not retry an
    /// unchanged request.
    Clear,
    /// The restore has ended, so remove the request. The operator has reported the outcome in an
    /// event.
    Finish,
    /// Withdraw the request, and report the given reason to the user.
    Abandon(&'static str),
}

fn next_step(cache: &Resource, cluster_id: &str, waited_ms: i64) -> Step {
    const LATE: &str = "it did not start within ten minutes; request it again";
    let is_late = waited_ms > START_TIMEOUT_MS;
    const REPLACED: &str = "the data that it was to replace has been replaced since";
    let status = &cache.status;
    let has_request = cache.spec["restoreInPlace"].is_object();
    let is_replaced = status.cluster_id != cluster_id && status.phase != "Restoring";

    let Ok(after) = cache.annotation(REQUESTED).parse::<i64>() else {
        return match (cache.is_observed(), is_replaced, has_request) {
            _ if is_late => Step::Abandon(LATE),
            (false, ..) => Step::Wait,
            (_, true, _) => Step::Abandon(REPLACED),
            (_, _, true) => Step::Clear,
            _ => Step::Request,
        };
    };

    let report = status.restore.as_ref();
    match report.filter(|r| r.replaced_cluster_id == cluster_id && r.generation > Some(after)) {
        Some(report) if report.index.is_some() || report.error.is_some() => Step::Finish,
        Some(_) if is_replaced && status.is(condition::READY) => Step::Finish,
        Some(_) => Step::Wait,
        None if is_late => Step::Abandon(LATE),
        None if !cache.is_observed() => Step::Wait,
        None if !has_request => Step::Abandon("spec.restoreInPlace was removed from the Cache"),
        None if is_replaced => Step::Abandon(REPLACED),
        None => Step::Wait,
    }
}

fn point(choice: &RestoreChoice) -> Value {
    let target = &choice.target;
    let mut point = json!({});
    match &target.moment {
        PointInTime::Newest if choice.full_backup => point["fullBackup"] = json!(true),
        PointInTime::Newest => {}
        PointInTime::Index(index) => point["index"] = json!(index),
        PointInTime::Time(text, _) => point["time"] = json!(text),
    }
    if target.shift_expiry {
        point["shiftExpiry"] = json!(true);
    }
    point
}

/// Takes the next step of the service's restore in place. Returns the `Cache` if it was changed.
pub(crate) async fn advance(
    context: &LoopContext,
    cluster: &Cluster,
    service: &Service,
    cache: &Resource,
) -> anyhow::Result<Option<Resource>> {
    let id = service.id.as_str();
    let is_requested = !cache.annotation(REQUESTED).is_empty();
    // The operator passes a request for all shards on from shard 0.
    if service.restore.is_empty() && !is_requested || is_in_joint_restore(service) {
        return Ok(None);
    }

    let confirmed = context.store.setting(&format!("{CONFIRMED}/{id}"))?;
    let confirmed = confirmed.as_ref().and_then(|text| text.split_once(' '));
    let (confirmed, at_ms) = confirmed.unwrap_or_default();
    let waited_ms = now_ms() - at_ms.parse().unwrap_or(0);
    let step = match service.restore.as_str() {
        // The `Cache` has a request that the database does not know, because the database was lost.
        // Let the restore finish, then remove the request.
        "" => match next_step(cache, requested_cluster(cache), 0) {
            Step::Wait => Step::Wait,
            _ => Step::Finish,
        },
        _ => next_step(cache, confirmed, waited_ms),
    };

    let (after, request) = match step {
        Step::Wait => return Ok(None),
        Step::Request => {
            let mut request = match RecoveryOption::disk_of(&service.restore) {
                Some((node, _)) => json!({ "node": node }),
                None => point(&RestoreChoice::named(&service.restore)?),
            };
            request["clusterId"] = json!(confirmed);
            if context.store.restored_with(id)?.len() < usize::from(cache.shard_count()) {
                request["singleShard"] = json!(true);
            }
            (Some(cache.generation.to_string()), request)
        }
        Step::Clear | Step::Finish | Step::Abandon(_) => (None, Value::Null),
    };

    let patch = json!({
        "metadata": { "annotations": { REQUESTED: after } },
        "spec": { "restoreInPlace": request },
    });
    let mut refusal = None;
    let (patched, step) = match cluster.api.patch_cache(id, &patch).await {
        // An older version of the `Cache` CRD rejects fields that it does not know.
        Err(ApiError::Refused {
            code: 400 | 422,
            message,
        }) if step == Step::Request => {
            refusal = Some(message);
            (None, Step::Finish)
        }
        patched => (Some(patched?), step),
    };

    if let Step::Abandon(why) = step {
        refusal = Some(why.into());
    }
    let refusal = refusal.map(|why| format!("the restore was not carried out: {why}"));
    if let Some(text) = &refusal {
        context.events.note_failed_restore(id, text);
    }

    if matches!(step, Step::Finish | Step::Abandon(_)) {
        let report = cache.status.restore.as_ref();
        let (state, text) = match refusal.or_else(|| report?.error.clone()) {
            Some(error) => (JobState::Failed, error),
            None => (JobState::Finished, "the data was replaced".into()),
        };
        let jobs = &context.services.jobs;
        jobs.end_if_running(id, &JobKind::Restore, state, &text);
        context.store.end_restore(id, &service.restore)?;
    }
    Ok(patched)
}

fn requested_cluster(cache: &Resource) -> &str {
    let cluster_id = cache.spec["restoreInPlace"]["clusterId"].as_str();
    cluster_id.unwrap_or_default()
}

/// Whether `moment` is a log index that has not been archived.
fn is_beyond(cache: &Resource, moment: &PointInTime) -> bool {
    let mut files = cache.status.backup.iter().flat_map(|b| &b.files);
    matches!(moment, PointInTime::Index(index) if files.all(|file| file.last < *index))
}

/// Fails if `moment` is clearly outside the backups; the operator makes the exact check later. A
/// log index after the newest backup is refused only if `is_archived`, which means that the log has
/// just been archived.
fn check_reach(cache: &Resource, moment: &PointInTime, is_archived: bool) -> Result<(), Error> {
    requests::require_backups(cache)?;
    let backup = cache.status.backup.as_ref();
    let Some(window) = backup.and_then(|b| b.recovery_window.as_ref()) else {
        return Err(Error::Conflict("the service has no backups yet".into()));
    };

    let from = millis(&window.from);
    let to = millis(&window.to);
    let from = from.unwrap_or(0);
    let to = to.unwrap_or(0);
    // After a restore, a newer timeline can start at a lower index than an older one.
    let firsts = backup.iter().flat_map(|b| &b.files).map(|file| file.first);
    // On a plan without backup history, the files of a replaced timeline predate the recovery
    // window, but can still be restored.
    let times = backup
        .iter()
        .flat_map(|b| &b.files)
        .map(|file| millis(&file.time));
    let is_too_early = match moment {
        PointInTime::Newest => false,
        PointInTime::Index(index) => *index < firsts.fold(window.from_index, u64::min),
        PointInTime::Time(_, ms) => *ms < times.flatten().fold(from, u64::min),
    };

    if is_too_early || is_archived && is_beyond(cache, moment) {
        return Err(Error::Conflict(format!(
            "the backups cover log index {} ({}) up to log index {} ({}); choose a point in that \
             range",
            window.from_index,
            stamp(from),
            window.to_index,
            stamp(to)
        )));
    }
    Ok(())
}

impl Remote {
    /// The ID of the service's current cluster, which names its timeline.
    pub(crate) fn cluster_id(&self) -> Result<String, Error> {
        Ok(self.cache()?.status.cluster_id.clone())
    }

    /// Fails if the backups clearly do not cover `moment`. If it is a log index that has not been
    /// archived yet, archives the log first.
    pub(crate) async fn check_reach(&self, moment: &PointInTime) -> Result<(), Error> {
        let is_beyond = is_beyond(&*self.cache()?, moment);
        let is_archived = is_beyond && self.back_up(false).await.is_ok();
        check_reach(&*self.cache()?, moment, is_archived)
    }

    /// Saves the service's current cluster ID, so that the requested restore or recovery can
    /// replace only that cluster's data. Fails if a restore is already in progress.
    pub(crate) fn confirm_restore(&self) -> Result<(), Error> {
        let id = &self.id;
        let cache = self.cache()?;
        let is_pending = !self.store.existing_service(id)?.restore.is_empty();
        if is_pending || cache.status.phase == "Restoring" {
            return Err(Error::Conflict(
                "a restore is already in progress; try again when it has finished".into(),
            ));
        }
        let setting = format!("{CONFIRMED}/{id}");
        let value = format!("{} {}", cache.status.cluster_id, now_ms());
        Ok(self.store.set(&setting, &value)?)
    }

    /// Creates `fork` from this service's backups. If the fork's `Cache` was already created before
    /// a console restart, only waits for it. Deletes the `Cache` if its restore fails.
    pub(crate) async fn fork(
        &self,
        catalog: &Catalog,
        fork: Service,
        choice: &RestoreChoice,
        is_encrypted: bool,
    ) -> Result<Forked, Error> {
        let cluster = self.cluster()?;
        let shards = self.store.shard_ids(&self.id)?.len();
        if cluster.api.cache(&fork.id).await?.is_none() {
            // The backups of a Cache that was deleted can still be used.
            if let Some(source) = cluster.api.cache(&self.id).await? {
                check_reach(&source, &choice.target.moment, false)?;
            }
            let mut cache = manifest::new_cache(catalog, cluster.config(), &fork);
            manifest::set_shards(&mut cache, shards);
            encryption::prepare(&mut cache, cluster.config(), is_encrypted)?;
            cache["spec"]["restore"] = point(choice);
            cache["spec"]["restore"]["cache"] = json!(self.id);
            cluster.api.create_cache(&cache).await?;
        }

        let registered = wait_for_restore(cluster, &fork.id)
            .await
            .and_then(|(point, shards)| {
                self.store.add_kubernetes_shards(&fork, true, shards)?;
                Ok(point)
            });
        match registered {
            Ok(RestorePoint { index, time_ms }) => Ok(Forked {
                service: fork,
                index,
                time_ms,
            }),
            Err(error) => {
                // If this deletion fails, the `Cache` is later adopted as a service, which a user
                // can delete.
                if let Err(error) = cluster.api.delete_cache(&fork.id).await {
                    tracing::warn!(service = fork.id, %error, "cannot delete a failed fork");
                }
                Err(error)
            }
        }
    }
}

/// Waits for the outcome of a new cache's `spec.restore`. Also returns its number of shards.
async fn wait_for_restore(cluster: &Cluster, id: &str) -> Result<(RestorePoint, u16), Error> {
    let mut progress = String::new();
    let mut progressed = Instant::now();
    while progressed.elapsed() < FORK_TIMEOUT {
        tokio::time::sleep(FORK_POLL_INTERVAL).await;
        let cache = match cluster.read(id, 0).await {
            Ok(Some(cache)) => cache,
            Ok(None) => return Err(Error::Conflict(format!("the Cache {id} was deleted"))),
            // The restore continues while the API server is unreachable.
            Err(_) => continue,
        };
        if cache.status.message.ends_with("MiB read") && cache.status.message != progress {
            progress.clone_from(&cache.status.message);
            progressed = Instant::now();
        }

        let Some(report) = &cache.status.restore else {
            continue;
        };
        // Only the archive shows how many shards the source had. Nothing has been created yet.
        if let Some(count) = report.error.as_deref().and_then(needed_count) {
            if count != cache.shard_count() {
                let patch = json!({ "spec": { "shards": count } });
                cluster.api.patch_cache(id, &patch).await?;
            }
            continue;
        }
        if let Some(error) = &report.error {
            return Err(Error::Conflict(error.clone()));
        }
        if let Some(index) = report.index {
            let time_ms = report.time.as_deref().and_then(|time| millis(time).ok());
            let time_ms = time_ms.unwrap_or(0);
            return Ok((RestorePoint { index, time_ms }, cache.shard_count()));
        }
    }

    Err(Error::Conflict(format!(
        "the restore made no progress for {} hours",
        FORK_TIMEOUT.as_secs() / 3600
    )))
}

#[cfg(test)]
mod tests {
    use pontoon_kube::status::RestoreReport;

    use super::*;

    #[test]
    fn a_retried_restore_ignores_the_outcome_of_the_previous_one() {
        let mut cache = Resource {
            generation: 3,
            spec: json!({ "restoreInPlace": { "clusterId": "old" } }),
            ..Resource::default()
        };
        let status = &mut cache.status;
        (status.cluster_id, status.observed_generation) = ("old".into(), Some(3));
        let failed = |generation| RestoreReport {
            replaced_cluster_id: "old".into(),
            error: Some("a file is missing".into()),
            generation: Some(generation),
            ..RestoreReport::default()
        };
        status.restore = Some(failed(3));

        assert_eq!(next_step(&cache, "old", 0), Step::Clear);
        (cache.spec, cache.generation) = (json!({}), 4);
        assert_eq!(next_step(&cache, "old", 0), Step::Wait);
        cache.status.observed_generation = Some(4);
        assert_eq!(next_step(&cache, "old", 0), Step::Request);
        assert!(matches!(next_step(&cache, "older", 0), Step::Abandon(_)));

        cache.annotations = json!({ REQUESTED: "4" });
        cache.spec = json!({ "restoreInPlace": { "clusterId": "old" } });
        (cache.generation, cache.status.observed_generation) = (5, Some(5));
        assert_eq!(next_step(&cache, "old", 0), Step::Wait);
        let late = START_TIMEOUT_MS + 1;
        assert!(matches!(next_step(&cache, "old", late), Step::Abandon(_)));
        cache.status.restore = Some(failed(5));
        assert_eq!(next_step(&cache, "old", late), Step::Finish);
    }
}
