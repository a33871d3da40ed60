//! Decides the next step of a restore of a whole service. A service without shards counts as one
//! shard. `pontoon backup restore`, which the console runs too, and the operator perform the steps.
//!
//! Invariants:
//! - No shard loads a backup until all have prepared for that.
//! - No shard gives up its data until all have loaded theirs, and those have the keys of all slots.
//!   Until then, any failure returns all shards to their data. Afterwards, none does.
//! - Restored and previous shards never run together, because they would adopt each other's slot
//!   maps and delete keys.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

/// How far a shard has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    #[default]
    Pending,
    Prepared,
    Loading,
    Loaded,
    /// The shard has followed the [`Verdict`].
    Ended,
}

/// Whether the restore takes effect. It is recorded before any shard follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// The restored service consists of its first `count` shards.
    Accepted {
        count: u16,
    },
    Rejected,
}

/// The state of a restore.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// The number of shards that have a backup of the chosen time.
    pub sources: u16,
    /// The stage of each shard that the service has now.
    pub stages: Vec<Stage>,
    /// A step has failed for good, or the user has withdrawn the request.
    pub has_failed: bool,
    pub verdict: Option<Verdict>,
}

/// What one shard does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Save what must outlast the restore, such as the current users, and find the backup.
    Prepare,
    /// Load the backup beside the current data. A shard without one becomes empty.
    Load,
    /// Make the loaded data the shard's own.
    Switch,
    /// Give up both, because the restored service does not need this shard.
    Retire,
    /// Delete the loaded data, and keep the previous data.
    Discard,
}

/// The next step of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Add empty shards until there is one for each source.
    AddShards,
    /// Perform any of these tasks, each at the shard with the number beside it. The list is empty
    /// while shards are loading.
    Tasks(Vec<(u16, Task)>),
    /// Check that the loaded shards cover all slots. Record [`Verdict::Accepted`], or the failure.
    Check,
    /// Record [`Verdict::Rejected`].
    Reject,
    /// Leave the retired shards and any unfinished move of slots to resharding, and end.
    Finish,
    /// Remove the added shards, report the failure, and end.
    Abort,
}

impl Observed {
    /// Whether some shards have restored data and others their previous data. No node may start.
    pub fn is_mixed(&self) -> bool {
        let is_restored = |stage: &Stage| match stage {
            Stage::Pending | Stage::Prepared => false,
            Stage::Loading | Stage::Loaded => true,
            Stage::Ended => self.verdict != Some(Verdict::Rejected),
        };
        self.stages.iter().any(is_restored) && !self.stages.iter().all(is_restored)
    }

    /// Returns a task for each shard whose stage `is_due`, or `None` if there is no such shard.
    fn tasks(&self, is_due: fn(Stage) -> bool, task_of: impl Fn(u16) -> Task) -> Option<Step> {
        let due = (0..).zip(&self.stages).filter(|(_, stage)| is_due(**stage));
        let tasks: Vec<_> = due.map(|(number, _)| (number, task_of(number))).collect();
        (!tasks.is_empty()).then_some(Step::Tasks(tasks))
    }
}

/// Returns the next step.
pub fn next(observed: &Observed) -> Step {
    if let Some(verdict) = observed.verdict {
        return follow(observed, verdict);
    }
    if observed.has_failed {
        return Step::Reject;
    }
    if observed.stages.len() < usize::from(observed.sources) {
        return Step::AddShards;
    }

    let prepare = observed.tasks(|stage| stage == Stage::Pending, |_| Task::Prepare);
    let load = observed.tasks(|stage| stage == Stage::Prepared, |_| Task::Load);
    match prepare.or(load) {
        Some(step) => step,
        None if observed.stages.iter().all(|stage| *stage == Stage::Loaded) => Step::Check,
        None => Step::Tasks(Vec::new()),
    }
}

fn follow(observed: &Observed, verdict: Verdict) -> Step {
    let task_of = |number: u16| match verdict {
        Verdict::Accepted { count } if number < count => Task::Switch,
        Verdict::Accepted { .. } => Task::Retire,
        Verdict::Rejected => Task::Discard,
    };

    // A shard that has loaded nothing must end too, because it may be about to load.
    match observed.tasks(|stage| stage != Stage::Ended, task_of) {
        Some(step) => step,
        None if verdict == Verdict::Rejected => Step::Abort,
        None => Step::Finish,
    }
}
