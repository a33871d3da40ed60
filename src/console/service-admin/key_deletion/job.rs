//! The state of one deletion by pattern, and the paced loop that counts or deletes its keys.
//!
//! Invariant: a pass succeeds only if its scan reached the end and the primary confirmed every
//! batch.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::sync::watch;
use utoipa::ToSchema;

use pontoon_console_provisioning::{Error, now_ms};

use crate::browser::blob::Blob;
use crate::browser::sweep::{Batch, Scope, Sweep, SweepError};

/// Maximum number of example keys in a count.
const EXAMPLES_MAX: usize = 10;
/// How long a count can be confirmed, in milliseconds.
const CONFIRM_TIMEOUT_MS: i64 = 10 * 60 * 1000;
/// How long a request waits for a pass, so that a short one needs no polling.
const RESULT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a batch is retried. This is enough for a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The minimum pause per deleted key, which limits a job to 50,000 keys per second.
const PAUSE_PER_KEY: Duration = Duration::from_micros(20);
/// The longest pause between two batches.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Clients keep writing after the count, so a job may delete this percentage more than it counted,
/// or [`SURPLUS_KEYS`] more if that is larger.
const SURPLUS_PERCENT: u64 = 10;
const SURPLUS_KEYS: u64 = 100;

/// The state of a deletion. Only `done` means that all matching keys were deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, ToSchema, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum DeletionState {
    #[default]
    Counting,
    Counted,
    Expired,
    Deleting,
    Done,
    Canceled,
    Failed,
}

impl DeletionState {
    pub fn is_running(self) -> bool {
        matches!(self, DeletionState::Counting | DeletionState::Deleting)
    }
}

/// A deletion of the keys that match a pattern.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct KeyDeletion {
    /// The deletion's ID.
    pub id: String,
    /// The database number.
    pub db: u32,
    /// The glob pattern.
    pub pattern: String,
    /// The user who confirmed the deletion, or else the user who requested the count.
    pub by: String,
    pub state: DeletionState,
    /// When `state` last changed, in Unix milliseconds.
    pub changed_ms: i64,
    /// The number of matching keys that the count has found.
    pub matched: u64,
    /// Up to ten of those keys, each truncated to 4,096 bytes.
    pub examples: Vec<Blob>,
    /// The number of keys deleted so far.
    pub deleted: u64,
    /// Whether more keys than that may have been deleted, because a batch was not confirmed.
    pub deleted_is_minimum: bool,
    /// Why the deletion failed, or why it is retrying.
    pub error: Option<String>,
}

impl KeyDeletion {
    pub(super) fn enter(&mut self, state: DeletionState) {
        self.state = state;
        self.changed_ms = now_ms();
    }

    fn at(mut self, now_ms: i64) -> KeyDeletion {
        if self.state == DeletionState::Counted && now_ms - self.changed_ms > CONFIRM_TIMEOUT_MS {
            self.state = DeletionState::Expired;
        }
        self
    }

    fn deleted_max(&self) -> u64 {
        self.matched + SURPLUS_KEYS.max(self.matched * SURPLUS_PERCENT / 100)
    }
}

/// Why a pass ended early. The text contains no user data, so it can be part of an event.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error("it was canceled")]
    Canceled,
    #[error("{0}")]
    Fatal(&'static str),
    #[error("the service was unavailable or refused the commands for a minute")]
    Unavailable(#[source] Error),
}

/// A deletion, shared by its task and by requests.
pub(super) struct Job {
    pub scope: Scope,
    pub status: watch::Sender<KeyDeletion>,
    pub is_canceled: AtomicBool,
}

impl Job {
    pub(super) fn report(&self) -> KeyDeletion {
        self.status.borrow().clone().at(now_ms())
    }

    pub(super) fn state(&self) -> DeletionState {
        self.status.borrow().state
    }

    /// Like [`Job::report`], but first waits briefly for the running pass to end.
    pub(super) async fn settled_report(&self) -> KeyDeletion {
        let mut status = self.status.subscribe();
        let ended = status.wait_for(|status| !status.state.is_running());
        drop(tokio::time::timeout(RESULT_TIMEOUT, ended).await);
        self.report()
    }

    /// Counts or deletes all matching keys, depending on the job's state.
    pub(super) async fn run_pass(&self, mut sweep: Sweep) -> Result<(), Stop> {
        let mut progressed = Instant::now();
        // Cancel only between batches, so that the number of deleted keys stays exact.
        while !self.is_canceled.load(Relaxed) {
            let started = Instant::now();
            let pause = match self.run_batch(&mut sweep).await {
                Ok((batch, deleted)) => {
                    if sweep.advance(batch) {
                        return Ok(());
                    }
                    progressed = Instant::now();
                    self.status.send_modify(|status| status.error = None);
                    // Pausing for as long as the batch took slows the job down on a busy primary.
                    started.elapsed().max(PAUSE_PER_KEY * deleted as u32)
                }
                Err(SweepError::Fatal(reason)) => return Err(Stop::Fatal(reason)),
                Err(SweepError::Transient(error)) if progressed.elapsed() > RETRY_TIMEOUT => {
                    return Err(Stop::Unavailable(error));
                }
                Err(SweepError::Transient(error)) => {
                    self.status
                        .send_modify(|status| status.error = Some(error.to_string()));
                    RETRY_DELAY
                }
            };
            tokio::time::sleep(pause.min(PAUSE_MAX)).await;
        }
        Err(Stop::Canceled)
    }

    /// Handles the next batch, and returns it with the number of keys that were deleted.
    async fn run_batch(&self, sweep: &mut Sweep) -> Result<(Batch, u64), SweepError> {
        let mut batch = sweep.read().await?;
        let found = batch.keys.len() as u64;
        if found == 0 {
            return Ok((batch, 0));
        }

        let before = self.report();
        if before.state != DeletionState::Deleting {
            let examples = batch.keys.iter().take(EXAMPLES_MAX - before.examples.len());
            self.status.send_modify(|status| {
                status.matched += found;
                status
                    .examples
                    .extend(examples.map(|key| Blob::name(key).0));
            });
            return Ok((batch, 0));
        }

        if before.deleted + found > before.deleted_max() {
            return Err(SweepError::Fatal("many more keys match than were counted"));
        }
        let deleted = batch.delete().await;
        self.status.send_modify(|status| match &deleted {
            Ok(deleted) => status.deleted += deleted,
            Err(_) => status.deleted_is_minimum = true,
        });
        Ok((batch, deleted?))
    }

    /// Publishes the result of a pass. `complete` is the state after a successful one.
    pub(super) fn finish(&self, result: Result<(), Stop>, complete: DeletionState) {
        let (state, error) = match result {
            Ok(()) => (complete, None),
            Err(Stop::Canceled) => (DeletionState::Canceled, None),
            Err(stop) => (
                DeletionState::Failed,
                Some(format!("{:#}", anyhow::Error::from(stop))),
            ),
        };
        self.status.send_modify(|status| {
            // A count that was canceled during its last batch must not be confirmed.
            if state == DeletionState::Counted && self.is_canceled.load(Relaxed) {
                status.enter(DeletionState::Canceled);
            } else {
                status.enter(state);
            }
            status.error = error;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unconfirmed_count_expires() {
        let state_at = |state, now_ms| {
            KeyDeletion {
                state,
                ..KeyDeletion::default()
            }
            .at(now_ms)
            .state
        };
        let late = CONFIRM_TIMEOUT_MS + 1;
        assert_eq!(
            state_at(DeletionState::Counted, late - 1),
            DeletionState::Counted
        );
        assert_eq!(
            state_at(DeletionState::Counted, late),
            DeletionState::Expired
        );
        assert_eq!(
            state_at(DeletionState::Deleting, late),
            DeletionState::Deleting
        );
    }

    #[test]
    fn a_job_deletes_little_more_than_it_counted() {
        let limit = |matched| {
            KeyDeletion {
                matched,
                ..KeyDeletion::default()
            }
            .deleted_max()
        };
        assert_eq!([3, 1_000_000].map(limit), [103, 1_100_000]);
    }
}
