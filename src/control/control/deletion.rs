//! The planner for deleting a service, and the rules for how long its backups then stay. Undeleting
//! is a restore of the latest state. No I/O.
//!
//! A shard is *settled* once its disks are archived, or the loss of its last writes is accepted and
//! reported. That is the only progress that a controller stores.
//!
//! Invariants:
//! - Disks are read only after their nodes have stopped, so no acknowledged write follows. The nodes
//!   must never run again, because the archive may have entries that they would discard.
//! - Nothing is destroyed until every shard is settled. The disks of a settled shard are never read
//!   again, because only a part of them may be left.
//! - Even if the loss is accepted, every shard gets its chance to be archived.
//! - Shard 0 is destroyed last, because it holds the request.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// How long backups are kept after a deletion, a downgrade or a restore.
pub const GRACE_DAYS: u32 = 7;
/// [`GRACE_DAYS`] in milliseconds.
pub const GRACE_MS: u64 = GRACE_DAYS as u64 * DAY_MS;
/// The pause after a blocked attempt, in addition to the time that the attempt took.
pub const RETRY_DELAY: Duration = Duration::from_secs(10);

/// What to do with one shard. Every action can be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Stop its nodes for good.
    Stop,
    /// Archive the writes on its disks, including those that a restore has replaced.
    Archive,
    /// Report the `loss`, if there is one, and then store that the shard is settled.
    Settle { loss: Option<String> },
    /// Delete its disks.
    Destroy,
}

/// The planner's decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Act on the shard with this number, and pass the result to [`Attempt::record`].
    Act(u16, Action),
    /// The last writes cannot be archived for this reason. Report it, and start another attempt
    /// later.
    Blocked(String),
    Done,
}

/// How far a shard has come. The planner serves the stages in this order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Running,
    Archived,
    Stopped,
    Failed(String),
    Settled,
    Destroyed,
}

/// One attempt to delete a service. It may be dropped at any point.
#[derive(Debug)]
pub struct Attempt {
    shards: BTreeMap<u16, Stage>,
}

impl Attempt {
    /// Takes the number of each remaining shard, and whether it is settled.
    pub fn new(shards: impl IntoIterator<Item = (u16, bool)>) -> Attempt {
        let shards = shards.into_iter().map(|shard| match shard {
            (number, true) => (number, Stage::Settled),
            (number, false) => (number, Stage::Running),
        });
        Attempt {
            shards: shards.collect(),
        }
    }

    pub fn plan(&self, is_loss_accepted: bool) -> Step {
        let Some((&number, stage)) = self.shards.iter().min_by_key(|(_, stage)| *stage) else {
            return Step::Done;
        };

        match stage {
            Stage::Running => Step::Act(number, Action::Stop),
            Stage::Stopped => Step::Act(number, Action::Archive),
            Stage::Archived => Step::Act(number, Action::Settle { loss: None }),
            Stage::Failed(cause) if is_loss_accepted => {
                let loss = Some(loss_text(cause));
                Step::Act(number, Action::Settle { loss })
            }
            Stage::Failed(cause) => Step::Blocked(cause.clone()),
            Stage::Settled => {
                let last = self.shards.iter().rfind(|(_, other)| *other == stage);
                Step::Act(last.map_or(number, |(last, _)| *last), Action::Destroy)
            }
            Stage::Destroyed => Step::Done,
        }
    }

    /// Records the result of the action that was planned for the shard `number`.
    ///
    /// # Errors
    /// Returns the error if accepting the loss would not help. That ends the attempt.
    pub fn record<E: std::fmt::Display>(
        &mut self,
        number: u16,
        result: Result<(), E>,
    ) -> Result<(), E> {
        let stage = match (&self.shards[&number], result) {
            (Stage::Running, Ok(())) => Stage::Stopped,
            (Stage::Stopped, Ok(())) => Stage::Archived,
            (Stage::Archived | Stage::Failed(_), Ok(())) => Stage::Settled,
            (Stage::Settled | Stage::Destroyed, Ok(())) => Stage::Destroyed,
            (Stage::Running | Stage::Stopped, Err(error)) => match self.shards.len() {
                1 => Stage::Failed(format!("{error:#}")),
                _ => Stage::Failed(format!("shard {number}: {error:#}")),
            },
            (_, Err(error)) => return Err(error),
        };
        self.shards.insert(number, stage);
        Ok(())
    }
}

/// Describes a blocked deletion. `acceptance` tells the user how to accept the loss.
pub fn blocked_text(cause: &str, acceptance: &str) -> String {
    format!(
        "the deletion is blocked and the disks are kept, because the last writes cannot be \
         archived: {cause}. To delete the service without those writes, {acceptance}"
    )
}

/// Describes a loss that a user has accepted.
pub fn loss_text(cause: &str) -> String {
    format!("the backups lack the last writes before the deletion, as was accepted: {cause}")
}

/// How far back a service can be restored.
#[derive(Debug, Clone, Copy)]
pub enum Retention {
    Days(u32),
    /// Its archives are not pruned, as while a deleted service can be undeleted.
    Frozen,
    /// It has no archives left.
    Ended,
}

impl Retention {
    /// Whether a restore at `now_ms` can need the archives of a shard that the service removed at
    /// `removed_ms`.
    pub fn needs_removed_shard(self, removed_ms: u64, now_ms: u64) -> bool {
        match self {
            Retention::Days(days) => now_ms < removed_ms + u64::from(days) * DAY_MS,
            Retention::Frozen => true,
            Retention::Ended => false,
        }
    }
}
