//! The last step before a service's disks are deleted: archiving its last writes, so that
//! undeleting it loses nothing.
//!
//! Invariants:
//! - The disks are deleted only after their writes were archived, or a user has accepted the loss.
//! - Until then the deletion is blocked. The service's status gives the reason, and the console
//!   keeps trying, also after a restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use pontoon_console_db::Store;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::{EventLog, Services};

use crate::backups::FINAL_ARCHIVE_TIMEOUT;

/// The per-service setting that is present if a user has accepted the loss of unarchived writes.
const LOSS_ACCEPTED: &str = "loss-accepted";
/// The per-service setting that stores a [`Block`].
const BLOCK: &str = "deletion-blocked";
/// The pause after a failed attempt, in addition to the time that the attempt took.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often a running attempt checks whether the loss has been accepted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The last failure to archive the writes of a service that is being deleted.
#[derive(Serialize, Deserialize)]
struct Block {
    cause: String,
    retry_ms: i64,
}

/// Describes a blocked deletion, and the two ways to complete it.
pub fn blocked_text(id: &str, cause: &str) -> String {
    format!(
        "the deletion is blocked and the disks are kept, because the last writes cannot be \
         archived: {cause}. The console keeps trying. To delete the service without those writes, \
         run `pontoon service delete {id} --yes --accept-loss`"
    )
}

/// Decides when the disks of a deleted service may be removed.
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

    fn is_loss_accepted(&self, id: &str) -> anyhow::Result<bool> {
        let setting = self.store.setting(&format!("{LOSS_ACCEPTED}/{id}"))?;
        Ok(setting.is_some())
    }

    /// Runs `archive` if an attempt is due. Returns whether the service's disks may be deleted.
    pub async fn clear_for_deletion(
        &self,
        id: &str,
        archive: impl Future<Output = Result<(), Error>>,
    ) -> anyhow::Result<bool> {
        let is_waiting = self.block(id)?.is_some_and(|b| now_ms() < b.retry_ms);
        if is_waiting && !self.is_loss_accepted(id)? {
            return Ok(false);
        }

        let started = Instant::now();
        let archived = tokio::select! {
            archived = archive => archived,
            error = self.time_out_if_loss_accepted(id) => Err(error),
        };

        let setting = format!("{BLOCK}/{id}");
        match archived {
            Ok(()) => {}
            Err(cause) if self.is_loss_accepted(id)? => {
                let text = format!(
                    "the backups lack the last writes before the deletion, as was accepted: {cause}"
                );
                self.events.note(Some(id), "problem", &text);
            }
            Err(cause) => {
                let cause = cause.to_string();
                if self.block(id)?.is_none() {
                    self.events
                        .note(Some(id), "problem", &blocked_text(id, &cause));
                }

                let delay = RETRY_DELAY + started.elapsed();
                let retry_ms = now_ms() + i64::try_from(delay.as_millis())?;
                self.store.set_json(&setting, &Block { cause, retry_ms })?;
                self.services.changes.notify();
                return Ok(false);
            }
        }

        self.store.unset(&setting)?;
        Ok(true)
    }

    /// Completes [`FINAL_ARCHIVE_TIMEOUT`] after the loss is accepted, so that a store that does
    /// not respond cannot delay the deletion.
    async fn time_out_if_loss_accepted(&self, id: &str) -> Error {
        while !self.is_loss_accepted(id).unwrap_or(false) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(FINAL_ARCHIVE_TIMEOUT).await;

        let seconds = FINAL_ARCHIVE_TIMEOUT.as_secs();
        Error::Conflict(format!("timed out after {seconds} s"))
    }
}
