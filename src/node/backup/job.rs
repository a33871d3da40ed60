//! One backup job of the console or the operator: archives a cluster's log, and then takes a full
//! backup if one is wanted, the archive cannot continue without it, or its newest chain is damaged.
//! Finally, it repairs the files that have only one intact copy.
//!
//! Invariants: the log is archived before and after a full backup, so that the previous full backup
//! can restore everything up to and including the new one. A slow full backup never delays the log
//! of another cluster.

use std::fmt::Display;

use async_trait::async_trait;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::inventory::Inventory;
use crate::manifest::Manifest;
use crate::schedule::Base;
use crate::{Client, Error, Repository, events, now_ms, repair};

/// Limits the number of clusters that archive their log concurrently. Each buffers up to 16 MiB.
pub static LOGS: Semaphore = Semaphore::const_new(4);
/// Limits the number of concurrent full backups.
static BASES: Semaphore = Semaphore::const_new(2);

/// Whether a further full backup would have to wait for others.
pub fn are_bases_busy() -> bool {
    BASES.available_permits() == 0
}

/// The interface to the console or operator that runs a [`Job`]. It connects to the nodes and
/// records the completed backups.
#[async_trait]
pub trait Owner: Send {
    type Error: From<Error> + Send;

    /// Connects to the nodes that can be backed up. Returns at least one client, in order of
    /// preference.
    async fn sources(&self) -> Result<Vec<Client>, Self::Error>;

    /// Records that all writes before `started_ms` are archived. `log` is the manifest of the new
    /// log file, or `None` if there were no new entries.
    async fn record_log(
        &mut self,
        log: Option<Manifest>,
        started_ms: u64,
    ) -> Result<(), Self::Error>;

    async fn record_base(&mut self, base: Manifest, started_ms: u64) -> Result<(), Self::Error>;

    async fn warn(&self, text: String);

    /// Whether the daily full backup is still due. Another job may have taken it in the meantime.
    fn confirm_due(&mut self) -> Result<bool, Self::Error> {
        Ok(true)
    }
}

pub struct Job<'a> {
    pub repository: &'a Repository,
    /// The number of the newest manifest known to have been written, used to detect a rollback.
    pub seen: u64,
    pub base: Base,
}

impl Job<'_> {
    /// Runs the job, and releases `log_permit` before any full backup. Returns false, without
    /// archiving anything, if the archive has no full backup yet and `self.base` is
    /// [`Base::Never`].
    pub async fn run<O: Owner>(
        self,
        owner: &mut O,
        log_permit: Option<SemaphorePermit<'_>>,
    ) -> Result<bool, O::Error> {
        let inventory = Inventory::read(self.repository, self.seen).await?;
        let is_empty = inventory.coverage().is_none();
        let may_take_base = self.base != Base::Never;
        if is_empty && !may_take_base {
            return Ok(false);
        }

        let needs_base = is_empty || !self.archive_log(owner, may_take_base).await?;
        drop(log_permit);

        let is_repair = may_take_base && inventory.needs_full_backup();
        let base = match (self.base, owner.confirm_due()?) {
            _ if needs_base || is_repair => Base::Now,
            (Base::Due, false) => Base::No,
            (base, _) => base,
        };
        let permit = base_permit(&BASES, base).await;
        let takes_base = permit.is_some();
        if let Some(_permit) = permit {
            let started_ms = now_ms();
            let nodes = owner.sources().await?;
            let on_retry = |error: &Error| {
                let cluster = self.repository.service();
                tracing::warn!(cluster, %error, "taking the full backup from another node");
            };
            let manifest = crate::base_from_any(self.repository, nodes, on_retry).await?;
            owner.record_base(manifest, started_ms).await?;

            if let Some(damage) = inventory.damage().filter(|_| is_repair) {
                owner.warn(events::replaced_damaged(&damage)).await;
            }

            // The backup may have come from a lagging standby, and so lack the latest writes. If
            // they were archived before it, the next job reports a lasting failure.
            let archived = self.archive_log(owner, false).await;
            if needs_base {
                archived?;
            }
        }

        if may_take_base && let Some(text) = self.repair(takes_base).await {
            owner.warn(text).await;
        }
        Ok(true)
    }

    /// Repairs the archive at the end of a job. Returns the text of an event, if any.
    async fn repair(&self, took_base: bool) -> Option<String> {
        let repaired = if took_base {
            repair::run(self.repository, repair::TIME_SLICE).await
        } else {
            repair::run_briefly(self.repository).await
        };
        repaired.unwrap_or_else(|error| {
            let text = format!("{}: {}", events::REPAIR_FAILED, error.redacted());
            tracing::warn!(cluster = self.repository.service(), "{text}");
            // A lasting failure raises an event with each full backup, not every few minutes.
            took_base.then_some(text)
        })
    }

    /// Archives the new log entries and returns true. If the nodes have already purged the entries
    /// that the archive needs next, returns false when `allow_gap` is set, and fails otherwise.
    async fn archive_log<O: Owner>(
        &self,
        owner: &mut O,
        allow_gap: bool,
    ) -> Result<bool, O::Error> {
        let started_ms = now_ms();
        let sources = owner.sources().await?;

        match crate::archive(self.repository, &sources).await {
            Err(Error::LogPurged(reason)) if allow_gap => {
                owner.warn(events::fell_behind(&reason)).await;
                Ok(false)
            }
            log => owner.record_log(log?, started_ms).await.map(|()| true),
        }
    }
}

/// Acquires a permit from `bases`, which limits concurrent full backups. Returns `None` if `base`
/// requests no full backup, or if it is [`Base::Due`] and no permit is free.
async fn base_permit(bases: &Semaphore, base: Base) -> Option<SemaphorePermit<'_>> {
    match base {
        Base::Never | Base::No => None,
        Base::Due => bases.try_acquire().ok(),
        Base::Now => bases.acquire().await.ok(),
    }
}

/// Awaits the connection attempts in order, and returns the clients that connected. If all attempts
/// fail, returns the last error's message.
pub async fn connect_sources<E: Display>(
    attempts: Vec<impl Future<Output = Result<Client, E>>>,
) -> Result<Vec<Client>, String> {
    let mut clients = Vec::new();
    let mut failure = "no data node is reachable".to_string();
    for attempt in attempts {
        match attempt.await {
            Ok(client) => clients.push(client),
            Err(error) => failure = format!("{error:#}"),
        }
    }

    if clients.is_empty() {
        return Err(failure);
    }
    Ok(clients)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_a_requested_full_backup_waits_for_others() {
        let bases = Semaphore::new(1);
        let is_granted = |base| {
            base_permit(&bases, base)
                .now_or_never()
                .map(|p| p.is_some())
        };
        assert_eq!(is_granted(Base::No), Some(false));
        assert_eq!(is_granted(Base::Due), Some(true));

        let running = bases.try_acquire().unwrap();
        assert_eq!(is_granted(Base::Due), Some(false));
        assert_eq!(is_granted(Base::Now), None);
        drop(running);
        assert_eq!(is_granted(Base::Now), Some(true));
    }
}
