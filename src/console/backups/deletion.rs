//! Deletes a service's disks by the steps of [`pontoon_reconciler::deletion`].
//!
//! Invariant: while a deletion is blocked, the service's status gives the reason, and the console
//! keeps trying, also after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use pontoon_console_db::Store;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::shards::id_of;
use pontoon_reconciler::deletion::{self, Outcome, Platform, RETRY_DELAY};
use pontoon_reconciler::{EventKind, Reporter};

use crate::backups::{Backups, FINAL_ARCHIVE_TIMEOUT};

/// The per-service setting that is present if a user has accepted the loss of unarchived writes.
const LOSS_ACCEPTED: &str = "loss-accepted";
/// The per-service setting that stores a [`Block`].
const BLOCK: &str = "deletion-blocked";
/// The per-shard setting that is present once the shard is settled.
const SETTLED: &str = "disks-archived";
/// How often a running attempt checks whether the loss has been accepted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The last failure to archive the writes of a service that is being deleted.
#[derive(Serialize, Deserialize)]
struct Block {
    cause: String,
    retry_ms: i64,
}

/// Describes a blocked deletion, and how to complete it.
pub fn blocked_text(id: &str, cause: &str) -> String {
    let command = format!("run `pontoon service delete {id} --yes --accept-loss`");
    deletion::blocked_text(&format!("{cause}. The console keeps trying"), &command)
}

/// The deletions in progress.
pub struct Deletions {
    store: Arc<Store>,
    services: Arc<Services>,
    events: Arc<EventLog>,
}

impl Deletions {
    pub fn new(services: Arc<Services>, events: Arc<EventLog>) -> Deletions {
        Deletions {
            store: services.store.clone(),
            services,
            events,
        }
    }

    /// Records the user's choice, and makes a blocked deletion try again at once.
    pub fn prepare(&self, id: &str, accepts_loss: bool) -> anyhow::Result<()> {
        if accepts_loss {
            self.store.set(&format!("{LOSS_ACCEPTED}/{id}"), "")?;
        }
        self.store.unset(&format!("{BLOCK}/{id}"))
    }

    /// Why the last writes of a service cannot be archived, if that blocks its deletion.
    pub fn blocker(&self, id: &str) -> Option<String> {
        let block = self.block(id).ok()??;
        Some(block.cause)
    }

    /// Like [`Deletions::blocker`], but also gives the cause of an expected refusal.
    pub fn obstacle(&self, id: &str) -> Option<String> {
        let refusal = || self.services.remotes.of(id)?.obstacle().map(String::from);
        self.blocker(id).or_else(refusal)
    }

    fn block(&self, id: &str) -> anyhow::Result<Option<Block>> {
        self.store.json(&format!("{BLOCK}/{id}"))
    }

    pub fn is_loss_accepted(&self, id: &str) -> anyhow::Result<bool> {
        let setting = self.store.setting(&format!("{LOSS_ACCEPTED}/{id}"))?;
        Ok(setting.is_some())
    }

    /// Whether to attempt the deletion now.
    pub fn is_due(&self, id: &str) -> anyhow::Result<bool> {
        let is_waiting = self.block(id)?.is_some_and(|b| now_ms() < b.retry_ms);
        Ok(!is_waiting || self.is_loss_accepted(id)?)
    }

    /// Makes an attempt if one is due. Returns whether the disks of all shards are deleted.
    pub async fn attempt(&self, backups: &Backups, id: &str) -> anyhow::Result<bool> {
        if !self.is_due(id)? {
            return Ok(false);
        }

        let started = Instant::now();
        let mut service = DeletedService {
            deletions: self,
            backups,
            id,
        };
        match deletion::attempt(&mut service).await? {
            Outcome::Deleted => Ok(true),
            Outcome::Blocked(cause) => self.set_blocked(id, cause, started).map(|()| false),
        }
    }

    /// Records why the attempt that began at `started` is blocked, and delays the next one.
    pub fn set_blocked(&self, id: &str, cause: String, started: Instant) -> anyhow::Result<()> {
        if self.block(id)?.is_none() {
            self.events
                .note(Some(id), "problem", &blocked_text(id, &cause));
        }

        let delay = RETRY_DELAY + started.elapsed();
        let retry_ms = now_ms() + i64::try_from(delay.as_millis())?;
        self.store
            .set_json(&format!("{BLOCK}/{id}"), &Block { cause, retry_ms })?;
        self.services.changes.notify();
        Ok(())
    }

    /// Runs `work`, but once the loss is accepted only for [`FINAL_ARCHIVE_TIMEOUT`], so that a
    /// store that does not respond cannot delay the deletion.
    pub async fn bounded(
        &self,
        id: &str,
        work: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let deadline = async {
            while !self.is_loss_accepted(id).unwrap_or(false) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            tokio::time::sleep(FINAL_ARCHIVE_TIMEOUT).await;
        };

        let seconds = FINAL_ARCHIVE_TIMEOUT.as_secs();
        tokio::select! {
            result = work => result,
            () = deadline => Err(Error::Conflict(format!("timed out after {seconds} s"))),
        }
    }
}

/// A service that is being deleted. Settings in the database record the progress.
struct DeletedService<'a> {
    deletions: &'a Deletions,
    backups: &'a Backups,
    id: &'a str,
}

impl Reporter for DeletedService<'_> {
    async fn report(&mut self, _: EventKind, text: String) {
        self.deletions.events.note(Some(self.id), "problem", &text);
    }
}

impl Platform for DeletedService<'_> {
    fn shards(&self) -> anyhow::Result<BTreeMap<u16, bool>> {
        let Deletions {
            store, services, ..
        } = self.deletions;

        let mut shards = BTreeMap::new();
        for (number, shard) in (0..).zip(store.shards(self.id)?) {
            let is_recorded = store.setting(&format!("{SETTLED}/{}", shard.id))?.is_some();
            let has_no_disks = services.cluster_of(&shard.id).is_none();
            shards.insert(number, is_recorded || has_no_disks);
        }
        Ok(shards)
    }

    fn is_loss_accepted(&self) -> anyhow::Result<bool> {
        self.deletions.is_loss_accepted(self.id)
    }

    async fn stop(&mut self, shard: u16) -> anyhow::Result<()> {
        let provider = &self.deletions.services.provider;
        let stop = async { Ok(provider.stop(&id_of(self.id, shard)).await?) };
        Ok(self.deletions.bounded(self.id, stop).await?)
    }

    async fn archive(&mut self, shard: u16) -> anyhow::Result<()> {
        let shard = self.deletions.services.service(&id_of(self.id, shard))?;
        let archive = self.backups.archive_stopped(&shard);
        Ok(self.deletions.bounded(self.id, archive).await?)
    }

    async fn settle(&mut self, shard: u16) -> anyhow::Result<()> {
        let setting = format!("{SETTLED}/{}", id_of(self.id, shard));
        self.deletions.store.set(&setting, "")
    }

    async fn destroy(&mut self, shard: u16) -> anyhow::Result<()> {
        let Deletions {
            store, services, ..
        } = self.deletions;
        store.unset(&format!("{BLOCK}/{}", self.id))?;
        services.provider.delete(&id_of(self.id, shard)).await
    }
}
