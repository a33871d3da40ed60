//! One backup job of the console or the operator: archives a cluster's log, and then takes a full
//! backup if one is wanted or the archive cannot continue without it.
//!
//! Invariants: the log is archived first, so that the time before a full backup stays restorable.
//! A slow full backup never delays the log of another cluster.

use std::fmt::Display;

use async_trait::async_trait;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::manifest::{Coverage, Manifest};
use crate::schedule::Base;
use crate::{Client, Error, Repository, events, now_ms};

/// The owner of an archive, which finds the nodes and keeps the record of the backups.
#[async_trait]
pub trait Owner: Send {
    type Error: From<Error> + Send;

    /// Connects to the nodes that can be backed up: at least one, the best first.
    async fn sources(&self) -> Result<Vec<Client>, Self::Error>;

    /// Records that the writes before `started_ms` are archived. `log` is `None` if none were new.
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
    /// The newest manifest that is known to exist.
    pub seen: u64,
    pub base: Base,
    /// Limits the full backups that are taken at once.
    pub bases: &'a Semaphore,
    /// Archive the log after a full backup that starts or resumes the archive, because the standby
    /// that it came from may have lagged.
    pub catch_up: bool,
}

impl Job<'_> {
    /// Runs the job, and releases `log_permit` before the full backup. Returns false if the archive
    /// needs a first full backup that the job may not take.
    pub async fn run<O: Owner>(
        self,
        owner: &mut O,
        log_permit: Option<SemaphorePermit<'_>>,
    ) -> Result<bool, O::Error> {
        let chain = self.repository.chain(self.seen).await?;
        let is_empty = Coverage::of(&chain).is_none();
        let may_take_base = self.base != Base::Never;
        if is_empty && !may_take_base {
            return Ok(false);
        }

        let needs_base = is_empty || !self.archive_log(owner, may_take_base).await?;
        drop(log_permit);

        let base = match (self.base, owner.confirm_due()?) {
            _ if needs_base => Base::Now,
            (Base::Due, false) => Base::No,
            (base, _) => base,
        };
        if let Some(_permit) = base_permit(self.bases, base).await {
            let started_ms = now_ms();
            let node = owner.sources().await?.swap_remove(0);
            let manifest = crate::base(self.repository, node).await?;
            owner.record_base(manifest, started_ms).await?;

            if needs_base && self.catch_up {
                self.archive_log(owner, false).await?;
            }
        }
        Ok(true)
    }

    /// If the nodes have purged the next entries, this fails, or with `allow_gap` returns false.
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

/// Acquires the permit for a full backup. `None` if none is to be taken now.
pub async fn base_permit(bases: &Semaphore, base: Base) -> Option<SemaphorePermit<'_>> {
    match base {
        Base::Never | Base::No => None,
        Base::Due => bases.try_acquire().ok(),
        Base::Now => bases.acquire().await.ok(),
    }
}

/// Makes the connection attempts in order. If all fail, returns the last error's message.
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
