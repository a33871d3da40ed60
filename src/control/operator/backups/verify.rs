//! Verifies a cache's newest full backup in a pod, because that takes more CPU and disk than the
//! operator has.
//!
//! Invariants: a verification pod's name identifies the backup that it verifies, so a restarted
//! operator finds and reuses the pod. A pod that succeeded is deleted only after its result has
//! been recorded.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, PostParams};
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt};

use pontoon_backup::schedule::VERIFY_TIMEOUT;
use pontoon_kube::Cache;
use pontoon_kube::launch::{ArchiveSource, Verified};
use pontoon_kube::names::{CONTAINER, label};

use super::error::Error;
use super::record::Record;
use super::task::TaskContext;
use crate::pods;

/// How often the cached state of the verification pod is checked. This sends no API request.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new pod may take to appear in the watch.
const APPEAR_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a pod may stay Pending.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The lowest expected verification speed in bytes per second, used to scale the pod's timeout.
const RATE_MIN: u64 = 1 << 20;
/// Maximum number of characters of a pod's error message that are reported.
const MESSAGE_LEN_MAX: usize = 600;

/// A full backup that awaits its verification.
pub(super) struct Unverified {
    source: ArchiveSource,
    /// Its stored size in bytes.
    len: u64,
    /// When the backup started. This time also identifies the backup in its verification pod's
    /// name.
    pub started_ms: u64,
}

impl Unverified {
    pub(super) fn of(record: &Record) -> Option<Unverified> {
        let timeline = record.timelines.last()?;
        let mut files = timeline.files.iter();
        let file = files.find(|file| file.number == timeline.base_number);
        Some(Unverified {
            len: file.map_or(0, |file| file.bytes),
            source: timeline.source.clone(),
            started_ms: timeline.unverified?,
        })
    }

    fn pod_name(&self, cache: &Cache) -> String {
        format!("{}-verify-{}", cache.name_any(), self.started_ms)
    }
}

/// Finds a verification pod of this cache that can be deleted, because it is not verifying
/// `wanted`.
pub(super) fn leftover(task: &TaskContext, wanted: Option<&Unverified>) -> Option<Arc<Pod>> {
    let wanted = wanted.map(|backup| backup.pod_name(&task.cache));
    task.ctx.stores.pods.find(|pod| {
        pod.labels().get(label::VERIFIES) == task.cache.metadata.name.as_ref()
            && pod.metadata.namespace == task.cache.metadata.namespace
            && pod.metadata.deletion_timestamp.is_none()
            && pod.metadata.name != wanted
    })
}

pub(super) async fn delete_pod(task: &TaskContext, name: &str) -> Result<(), Error> {
    let api: Api<Pod> = task.ctx.api(&task.cache);
    match api.delete(name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        Err(error) => Err(Error::api(&format!("delete the pod {name}"), &error)),
        Ok(_) => Ok(()),
    }
}

/// Verifies `backup`. The pod is left to [`leftover`] if it succeeds, and is deleted otherwise, so
/// that a retry gets a new one.
pub(super) async fn load(task: &TaskContext, backup: &Unverified) -> Result<Verified, Error> {
    let name = backup.pod_name(&task.cache);
    let outcome = run_pod(task, &name, backup).await;
    if outcome.is_err() {
        // The failure of the verification is the one to report.
        let _ = delete_pod(task, &name).await;
    }
    outcome
}

async fn run_pod(task: &TaskContext, name: &str, backup: &Unverified) -> Result<Verified, Error> {
    let api: Api<Pod> = task.ctx.api(&task.cache);
    let pod = pods::verification(
        &task.ctx.options,
        &task.cache,
        name,
        &backup.source,
        backup.len,
    );
    match api.create(&PostParams::default(), &pod).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {}
        Err(error) => return Err(Error::api(&format!("create the pod {name}"), &error)),
        Ok(_) => {}
    }

    let key = ObjectRef::new(name).within(&task.cache.namespace().unwrap_or_default());
    let started = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let pod = task.ctx.stores.pods.get(&key);
        if let Some(outcome) = outcome(pod.as_deref(), started.elapsed(), backup.len) {
            let shortened = |text: String| text.chars().take(MESSAGE_LEN_MAX).collect();
            return outcome.map_err(|text| Error::Other(shortened(text)));
        }
    }
}

/// The result of a pod that was created `age` ago; `None` if it has not finished.
pub(super) fn outcome<T: serde::de::DeserializeOwned>(
    pod: Option<&Pod>,
    age: Duration,
    backup_len: u64,
) -> Option<Result<T, String>> {
    let Some(status) = pod.and_then(|pod| pod.status.as_ref()) else {
        return (age >= APPEAR_TIMEOUT).then(|| Err("the pod was deleted".into()));
    };

    let mut containers = status.container_statuses.iter().flatten();
    let state = containers
        .find(|container| container.name == CONTAINER)
        .and_then(|container| container.state.as_ref());
    if let Some(exit) = state.and_then(|state| state.terminated.as_ref()) {
        let message = exit.message.as_deref().unwrap_or_default().trim();
        return Some(match (exit.exit_code, message) {
            (0, _) => serde_json::from_str(message).map_err(|_| "the pod gave no result".into()),
            (code, "") => {
                let reason = exit.reason.as_deref().unwrap_or("Error");
                Err(format!("the pod exited with code {code} ({reason})"))
            }
            _ => Err(message.into()),
        });
    }

    let waiting = state.and_then(|state| state.waiting.as_ref()?.reason.clone());
    let mut conditions = status.conditions.iter().flatten();
    let cause = status.message.clone().or(waiting);
    let cause = cause.or_else(|| conditions.find_map(|condition| condition.message.clone()));
    let cause = cause.unwrap_or_else(|| "no reason was given".into());

    // A stalled verification exits by itself. This timeout is for a pod whose machine has failed.
    let age_max = VERIFY_TIMEOUT + Duration::from_secs(backup_len / RATE_MIN);
    match status.phase.as_deref() {
        Some("Failed") => Some(Err(format!("the pod failed: {cause}"))),
        Some("Pending") if age >= START_TIMEOUT => {
            Some(Err(format!("the pod did not start: {cause}")))
        }
        _ => (age >= age_max).then(|| Err("the pod timed out".into())),
    }
}
