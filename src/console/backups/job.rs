//! Runs a backup job for a service, and records its result in the console's database.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use async_trait::async_trait;

use pontoon_backup::job::{Job, LOGS, Owner, connect_sources};
use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::schedule::{Base, ranked_sources};
use pontoon_backup::{Client, events, settings};
use pontoon_console_db::ARCHIVED;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::admin_client;
use pontoon_control::model::Node;
use pontoon_supervisor::SavedSettings;

use crate::backups::{Backups, UNVERIFIED, ensure_on};
use crate::platform::PRUNE_DUE;

/// How long a job waits for a data node to become reachable.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

impl Backups {
    /// Archives the log of a service, and takes a full backup as `base` specifies. Returns the new
    /// files, newest first.
    pub async fn back_up(&self, id: &str, base: Base) -> Result<Vec<Backup>, Error> {
        if let Some(remote) = self.services.remotes.of(id) {
            ensure_on(&self.services.service(id)?)?;
            return remote.back_up(base == Base::Now).await;
        }

        let _guard = self.locks.of(id).await;
        self.ensure_running(id)?;
        self.archive(id, base).await
    }

    /// Fails if the service is powered off, or is being deleted or restored.
    pub(crate) fn ensure_running(&self, id: &str) -> Result<(), Error> {
        ensure_on(&self.services.service(id)?)?;
        self.ensure_not_restoring(id)
    }

    /// Like [`Backups::back_up`], for a caller that already holds the service's backup lock.
    pub(crate) async fn archive(&self, id: &str, base: Base) -> Result<Vec<Backup>, Error> {
        let deployment = self.started_deployment(id)?;
        let cluster = &deployment.cluster;
        let log_permit = LOGS.acquire().await.ok();
        // The archiving interval is measured from the job's start, so that a slow full backup does
        // not postpone the next archiving of the log.
        let started_ms = now_ms();
        // Without a primary, a standby serves as the source, and may lack acknowledged writes.
        let has_primary = self.services.primary(id).is_ok();

        let repository = self.open_repository(id, cluster, true).await?;
        self.claim(id, &repository).await?;
        self.record_archives(id, &repository).await?;
        // A cluster that bundles this console may have been started with `--set`.
        let saved = SavedSettings::read(&self.cluster_dir(id)?, &[], &[])?;
        settings::record(&repository, &saved.inherited()).await?;

        let job = Job {
            repository: &repository,
            seen: self.seen(id, cluster)?,
            base,
        };
        let mut recorder = Recorder {
            backups: self,
            id,
            deployment: &deployment,
            added: Vec::new(),
            was_due: false,
        };
        let result = job.run(&mut recorder, log_permit).await;
        self.ensure_current(id, cluster)?;

        // Record the archived log files even if the full backup that followed them failed.
        if !recorder.added.is_empty() || matches!(result, Ok(true)) {
            recorder.commit(&started_ms.to_string())?;
        }
        // There may be no room for the full backup that pruning normally follows.
        if result.as_ref().is_err_and(is_out_of_space) {
            self.store.set(&format!("{PRUNE_DUE}/{id}"), "1")?;
        }
        if result? && has_primary {
            self.record_complete(id, started_ms)?;
        }

        // Clients take the first file for the full backup, so leave out the log that follows it.
        let mut added = recorder.added;
        if let Some(at) = added.iter().position(|file| file.part.kind == Kind::Base) {
            added.truncate(at + 1);
        }
        Ok(added.iter().rev().map(Backup::from).collect())
    }
}

fn is_out_of_space(error: &Error) -> bool {
    let Error::Failed(error) = error else {
        return false;
    };
    let mut causes = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    causes.any(|cause| {
        matches!(
            cause.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded
        )
    })
}

/// Collects the files that a job adds to a service's archive.
struct Recorder<'a> {
    backups: &'a Backups,
    id: &'a str,
    deployment: &'a Deployment,
    added: Vec<Manifest>,
    /// Whether the daily full backup was due. If so, this job's full backup counts as the daily
    /// one.
    was_due: bool,
}

impl Recorder<'_> {
    /// Writes the added files to the database, with an event for each.
    fn commit(&self, started_ms: &str) -> anyhow::Result<()> {
        let id = self.id;
        let store = &self.backups.store;
        let cluster = &self.deployment.cluster;

        for Manifest { number, part, .. } in &self.added {
            // Record the timeline before marking the backup as unverified, because verification
            // reads the newest recorded timeline.
            store.archived(id, cluster, *number)?;

            let first = part.first.index;
            let last = part.last.index;
            let (kind, text) = match part.kind {
                Kind::Base => {
                    store.set(
                        &format!("{UNVERIFIED}/{id}"),
                        &format!("{cluster} {number}"),
                    )?;
                    if self.was_due {
                        // Count this as the daily full backup. Otherwise a scheduled one would
                        // supersede a user's backup within seconds.
                        store.set(&format!("base/{id}"), started_ms)?;
                    }
                    ("backup", events::base_taken(last))
                }
                Kind::Log => (ARCHIVED, format!("archived log entries {first} to {last}")),
            };
            self.backups.events.note(Some(id), kind, &text);
        }
        store.set(&format!("archived/{id}"), started_ms)
    }

    /// Waits until a data node is reported as reachable, and connects to all that are.
    async fn connect(&self) -> Result<Vec<Client>, Error> {
        let deployment = self.deployment;
        let services = &self.backups.services;
        let mut changes = services.changes.subscribe();
        let attempts = async {
            loop {
                // Stop waiting if the service was deleted, or its nodes are being replaced.
                services.service(self.id)?;
                self.backups.ensure_not_restoring(self.id)?;
                let attempts: Vec<_> = rank_nodes(&services.nodes(self.id))
                    .into_iter()
                    .filter_map(|id| deployment.nodes.iter().find(|node| node.id == id))
                    .map(|node| admin_client::connect(deployment, &node.address.peer, node.id))
                    .collect();
                if !attempts.is_empty() {
                    return Ok(attempts);
                }

                // A console that has just started has not polled the nodes yet.
                if changes.changed().await.is_err() {
                    return Err(Error::Conflict("the console is shutting down".into()));
                }
            }
        };

        let attempts = tokio::time::timeout(SOURCE_TIMEOUT, attempts).await;
        let attempts = attempts.unwrap_or(Ok(Vec::new()))?;
        connect_sources(attempts).await.map_err(Error::Conflict)
    }
}

#[async_trait]
impl Owner for Recorder<'_> {
    type Error = Error;

    async fn sources(&self) -> Result<Vec<Client>, Error> {
        let deadline = Instant::now() + SOURCE_TIMEOUT;
        loop {
            let started = Instant::now();
            let result = self.connect().await;

            // A node that is only slow gets another attempt. One that has stopped refuses at once.
            let was_slow = started.elapsed() >= admin_client::CONNECT_TIMEOUT;
            if result.is_ok() || !was_slow || Instant::now() >= deadline {
                return result;
            }
        }
    }

    async fn record_log(&mut self, log: Option<Manifest>, _started_ms: u64) -> Result<(), Error> {
        self.added.extend(log);
        Ok(())
    }

    async fn record_base(&mut self, base: Manifest, _started_ms: u64) -> Result<(), Error> {
        self.added.push(base);
        Ok(())
    }

    async fn warn(&self, text: String) {
        self.backups.events.note(Some(self.id), "problem", &text);
    }

    fn confirm_due(&mut self) -> Result<bool, Error> {
        let service = self.backups.services.service(self.id)?;
        self.was_due = self.backups.is_base_due(&service)?;
        Ok(self.was_due)
    }
}

/// Returns the IDs of the nodes that a backup can be taken from, in order of preference.
fn rank_nodes(nodes: &[Node]) -> Vec<u64> {
    let reachable = nodes.iter().filter(|n| n.answers);
    ranked_sources(reachable.map(|n| (n.id, n.role.as_str(), n.lag)))
}

#[cfg(test)]
mod tests {
    use pontoon_console_monitoring::alerts::LAG_MAX;

    use super::*;

    #[test]
    fn a_backup_is_taken_from_a_reachable_standby() {
        let node = |id, role: &str, answers, lag| Node {
            id,
            role: role.into(),
            answers,
            lag,
            ..Node::default()
        };
        let mut nodes = vec![
            node(1, "primary", true, 0),
            node(2, "standby", true, LAG_MAX + 1),
            node(3, "standby", true, 7),
            node(4, "witness", true, 0),
            node(5, "standby", false, 0),
        ];

        assert_eq!(rank_nodes(&nodes), [3, 1, 2]);
        nodes.truncate(1);
        assert_eq!(rank_nodes(&nodes), [1]);
    }
}
