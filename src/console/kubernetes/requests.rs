//! Operations on a service in Kubernetes that the caller waits for: backups, password rotation,
//! node restarts, node logs, and the connection for an import.
//!
//! Invariant: every wait for the operator has a timeout. After a timeout, the request's annotation
//! stays on the `Cache`, and the error tells the user that the request is still pending.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::time::timeout;

use pontoon_common::time::millis;
use pontoon_console_backups::Backups;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::limits::LOG_SHOWN_LEN;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::remote::RemoteService;
use pontoon_control::model::Connection;
use pontoon_kube::names::{CLIENT_PORT, Names, request};
use pontoon_kube::status::{BackupFile, RequestReport, condition};

use crate::manifest::Resource;
use crate::pair::password_secret;
use crate::remote::{Observed, Remote};
use crate::tunnel::Tunnel;

const FULL_BACKUP_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a pod eviction is retried while the PodDisruptionBudget blocks it. This happens after
/// another node's restart, because Kubernetes marks that node as ready a little later than the
/// console sees it respond.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const NO_PRIMARY: &str = "in Kubernetes that needs a primary, and the service has none";

/// Whether the console must have the log archived before a deletion: the cache has backups and may
/// have served, but has no finalizer yet, for example because its operator is down.
fn has_writes_to_archive(cache: &Resource) -> bool {
    let status = &cache.status;
    let was_archived = status.backup.as_ref().is_some_and(|b| !b.files.is_empty());
    let is_starting = status.phase == "Starting" && status.primary.is_none();
    let is_new = status.cluster_id.is_empty() || is_starting && !was_archived;
    cache.has_backups() && !is_new && !cache.has_finalizer
}

/// Whether the cache, and each of its shards, has a primary.
fn has_primaries(cache: &Resource) -> bool {
    let status = &cache.status;
    status.primary.is_some() && status.shards.iter().all(|shard| shard.primary.is_some())
}

pub(crate) fn require_backups(cache: &Resource) -> Result<(), Error> {
    if cache.has_backups() {
        return Ok(());
    }
    Err(Error::Conflict(
        "the service has no backups, because its region has no backup_store in the catalog".into(),
    ))
}

fn still_requested(what: &str, waited: Duration) -> Error {
    Error::Conflict(format!(
        "the operator has not finished the {what} after {} s; the request stays in place, and \
         the service's events will show its outcome",
        waited.as_secs()
    ))
}

/// Generates a unique value for a request annotation, so that the operator sees a new request.
pub(crate) fn new_token() -> String {
    format!("console-{:016x}", rand::random::<u64>())
}

fn backups_of(cache: &Resource) -> Vec<Backup> {
    let backup = |file: &BackupFile| Backup {
        timeline: file.timeline.clone(),
        number: file.number,
        kind: file.kind.clone(),
        first: file.first,
        last: file.last,
        time_ms: millis(&file.time).unwrap_or(0),
        bytes: file.bytes,
    };
    let files = cache.status.backup.iter().flat_map(|b| &b.files);
    files.map(backup).collect()
}

/// Returns the backups in `after` that are not in `before`, newest first. The `Cache` status lists
/// one log range per timeline, so a range that has grown is trimmed to its new part.
fn added(before: &[Backup], after: Vec<Backup>) -> Vec<Backup> {
    let new = after.into_iter().filter(|file| !before.contains(file));
    let trimmed = new.filter_map(|mut file| {
        let mut logs = before.iter().filter(|old| old.kind == "log");
        let old = logs.find(|old| old.kind == file.kind && old.timeline == file.timeline);
        if let Some(old) = old {
            file.first = old.last + 1;
            file.bytes = file.bytes.saturating_sub(old.bytes);
        }
        (file.first <= file.last).then_some(file)
    });
    trimmed.rev().collect()
}

/// The outcome of the backup or archive request that was made with `token`, once it has one.
fn outcome_of(cache: &Resource, is_full: bool, token: &str) -> Option<RequestReport> {
    let report = cache.status.backup.as_ref()?;
    let report = if is_full {
        &report.backup_request
    } else {
        &report.archive_request
    };
    report.clone().filter(|report| report.value == token)
}

impl Remote {
    fn pod(&self, node: u64) -> Result<String, Error> {
        let cache = &self.id;
        let namespace = &self.cluster()?.config().namespace;
        Ok(Names { cache, namespace }.node(node))
    }

    /// The backups that the operator has reported, oldest first.
    pub(crate) fn backups(&self) -> Result<Vec<Backup>, Error> {
        let cache = self.cache()?;
        require_backups(&cache)?;
        Ok(backups_of(&cache))
    }

    /// Takes a full backup or archives the log, and returns the new backups.
    pub(crate) async fn back_up(&self, is_full: bool) -> Result<Vec<Backup>, Error> {
        let _guard = self.backup_request.lock().await;
        let before = self.backups()?;
        let (annotation, what, limit) = if is_full {
            (request::BACKUP, "backup", FULL_BACKUP_TIMEOUT)
        } else {
            (request::ARCHIVE, "log archiving", ARCHIVE_TIMEOUT)
        };
        if !has_primaries(&*self.cache()?) {
            return Err(Error::Conflict("the service has no primary".into()));
        }

        let token = new_token();
        let patch = json!({ "metadata": { "annotations": { annotation: token } } });
        self.cluster()?.api.patch_cache(&self.id, &patch).await?;

        let outcome = |cache: &Resource| outcome_of(cache, is_full, &token);
        let is_over = |now: &Observed| now.cache.as_ref().is_none_or(|c| outcome(c).is_some());
        let mut observed = self.observed.subscribe();
        let is_late = timeout(limit, observed.wait_for(is_over)).await.is_err();
        if is_late {
            return Err(still_requested(what, limit));
        }

        let cache = self.cache()?;
        match outcome(&cache).and_then(|report| report.error) {
            Some(error) => Err(Error::Conflict(error)),
            None => Ok(added(&before, backups_of(&cache))),
        }
    }

    /// Why the last writes cannot be archived, judging by the `Cache` as it was last read.
    pub(crate) fn obstacle(&self) -> Option<&'static str> {
        let cache = self.cache().ok()?;
        (has_writes_to_archive(&cache) && !has_primaries(&cache)).then_some(NO_PRIMARY)
    }

    /// Fails if a deletion could not archive the last writes.
    pub(crate) fn check_deletable(&self) -> Result<(), Error> {
        let Some(cause) = self.obstacle() else {
            return Ok(());
        };
        Err(Error::Conflict(format!(
            "cannot archive the last writes, so nothing was deleted: {cause}. Power the service on \
             or recover it first, or accept the loss with --accept-loss (accept_loss=true)"
        )))
    }

    /// Archives the log of a service that is being deleted, unless its operator will do that
    /// itself. It polls the API server directly: the caller is the monitor, which cannot update
    /// the observed state during the call.
    pub(crate) async fn archive_before_deletion(&self) -> Result<(), Error> {
        let id = self.id.as_str();
        let api = &self.cluster()?.api;
        let Some(cache) = api.cache(id).await?.filter(has_writes_to_archive) else {
            return Ok(());
        };
        if !has_primaries(&cache) {
            return Err(Error::Conflict(NO_PRIMARY.into()));
        }

        let token = new_token();
        let started_ms = now_ms();
        let archive = async {
            let patch = json!({ "metadata": { "annotations": { request::ARCHIVE: token } } });
            let mut cache = Some(api.patch_cache(id, &patch).await?);
            while let Some(now) = cache {
                if let Some(report) = outcome_of(&now, false, &token) {
                    if let Some(error) = report.error {
                        return Err(Error::Conflict(error));
                    }
                    let setting = format!("archived/{id}");
                    self.store.set(&setting, &started_ms.to_string())?;
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                cache = api.cache(id).await?;
            }
            Ok(())
        };

        let archived = timeout(ARCHIVE_TIMEOUT, archive).await;
        archived.map_err(|_| still_requested("archiving", ARCHIVE_TIMEOUT))?
    }

    /// Records the verification of the newest full backup, if it has been verified. The operator
    /// reports only the last verification, so the console stores each one to show it later.
    pub(crate) fn record_verification(
        &self,
        backups: &Backups,
        cache: &Resource,
    ) -> anyhow::Result<()> {
        let Some(report) = &cache.status.backup else {
            return Ok(());
        };
        let time = |text: &Option<String>| millis(text.as_ref()?).ok();
        let verified = time(&report.last_verified);
        let verified = verified.filter(|at| Some(*at) >= time(&report.last_full_backup));
        let newest = report.files.iter().rfind(|file| file.kind == "base");
        let Some((at_ms, base)) = verified.zip(newest) else {
            return Ok(());
        };
        let base = format!("{} {}", base.timeline, base.number);
        backups.record_verification(&self.id, &base, Ok(at_ms.cast_signed()))
    }

    /// Asks the operator to generate a password, and waits until it is in the connection details.
    pub(crate) async fn rotate(&self, overlap: Duration) -> Result<(), Error> {
        let cache = self.cache()?;
        let secret = cache.spec["passwordSecret"].as_str();
        if let Some(secret) = secret.filter(|name| *name != password_secret(&self.id)) {
            return Err(Error::Conflict(format!(
                "the password comes from the Secret {secret} (spec.passwordSecret); change it there"
            )));
        }

        let api = &self.cluster()?.api;
        let password = || Some(self.deployment()?.connection?.password);
        let old = password();
        if old.is_none() || !cache.status.is(condition::READY) {
            return Err(Error::Conflict("the service has no primary".into()));
        }

        let patch = json!({
            "metadata": { "annotations": { request::ROTATE_PASSWORD: new_token() } },
            "spec": { "passwordOverlapSeconds": overlap.as_secs(), "passwordSecret": null },
        });
        api.patch_cache(&self.id, &patch).await?;

        let started = Instant::now();
        while password() == old {
            if started.elapsed() > ROTATION_TIMEOUT {
                return Err(still_requested("password rotation", ROTATION_TIMEOUT));
            }
            self.secrets_are_stale.store(true, Ordering::Relaxed);
            self.status_cache.wake(&self.id);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Evicts a node's pod. The operator then creates it again on the same volume.
    pub(crate) async fn restart_node(&self, node: u64) -> Result<(), Error> {
        let api = &self.cluster()?.api;
        let pod = self.pod(node)?;
        let started = Instant::now();
        loop {
            match api.evict(&pod).await {
                Err(error) if error.has_code(429) && started.elapsed() < EVICTION_TIMEOUT => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                evicted => return Ok(evicted?),
            }
        }
    }

    /// The end of a node's log.
    pub(crate) async fn log(&self, node: u64) -> Result<String, Error> {
        let log = self.cluster()?.api.log(&self.pod(node)?).await?;
        let mut end = log.as_str();
        while end.len() as u64 > LOG_SHOWN_LEN {
            end = end.split_once('\n').map_or("", |(_, rest)| rest);
        }
        Ok(end.into())
    }

    /// Points `connection` at a tunnel to the primary, because the service's own host may resolve
    /// only inside Kubernetes. The URI works until the tunnel is dropped.
    pub(crate) fn open_tunnel(
        self: &Arc<Self>,
        connection: &mut Connection,
    ) -> Result<Option<Tunnel>, Error> {
        // Only a certificate from the cache's own CA is valid for a loopback address.
        if self.cache()?.spec["tlsSecret"].is_string() {
            return Ok(None);
        }
        let remote = self.clone();
        let primary = Box::new(move || remote.cache().ok()?.status.primary.clone());
        let tunnel = Tunnel::open(self.cluster()?.clone(), CLIENT_PORT, primary);
        let tunnel = tunnel.map_err(anyhow::Error::from)?;
        let credentials = connection.uri.rsplit_once('@').unwrap_or_default().0;
        connection.uri = format!("{credentials}@{}", tunnel.addr);
        Ok(Some(tunnel))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_returns_only_what_it_added() {
        let file = |kind: &str, first, last| Backup {
            timeline: "c".into(),
            number: last,
            kind: kind.into(),
            first,
            last,
            time_ms: 0,
            bytes: last - first + 1,
        };
        let before = [file("base", 1, 5), file("log", 6, 9)];
        assert!(added(&before, before.to_vec()).is_empty());
        let after = vec![file("base", 1, 5), file("log", 6, 12), file("base", 1, 13)];
        let expected = [file("base", 1, 13), file("log", 10, 12)];
        assert_eq!(added(&before, after), expected);
    }
}
