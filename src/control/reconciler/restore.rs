//! Restores a whole service: loads the backups beside the current data, checks them, records a
//! verdict, and then switches all shards or none. A service without shards counts as one shard.
//!
//!
//! Invariants:
//! - No shard loads a backup until all have prepared for that.
//! - No shard gives up its data until all have loaded theirs, and those have the keys of all slots.
//!   Until then, any failure returns all shards to their data. Afterwards, none does.
//! - Restored and previous shards never run together, because they would adopt each other's slot
//!   maps and delete keys.

use anyhow::Context;
use serde::{Deserialize, Serialize};

use pontoon_backup::shards::coverage::{self, Layout, RestoredShard, Tear};

use crate::{EventKind, Reporter, has_bug};

/// What a restore needs from a controller. Every call can be repeated.
///
/// An error only interrupts the restore. A platform that wants it rolled back records the failure,
/// and reports it in [`Observed::has_failed`].
pub trait Platform: Reporter {
    /// Reads the records of all shards.
    fn observe(&self) -> Observed;

    /// Whether this controller takes the steps that concern all shards. The operator runs one
    /// controller for each shard, and only that of shard 0 does.
    fn is_leader(&self) -> bool {
        true
    }

    /// Adds empty shards until the service has `count`.
    async fn add_shards(&mut self, count: u16) -> anyhow::Result<()>;

    /// Performs or starts a task, and records the shard's next stage.
    async fn perform(&mut self, shard: u16, task: Task) -> anyhow::Result<()>;

    /// Describes the loaded data of each shard that has a backup; `None` if it needs no check.
    fn loaded_shards(&self) -> Option<Vec<RestoredShard>>;

    /// Loads the shards again, only up to `until_ms`. Returns false if their archives do not allow
    /// that, or if they have been loaded twice already.
    async fn load_again(&mut self, until_ms: u64) -> anyhow::Result<bool>;

    /// Records [`Verdict::Accepted`].
    async fn accept(&mut self, layout: Layout) -> anyhow::Result<()>;

    /// Records [`Verdict::Rejected`]. `cause` is `None` for a failure that the platform has reported.
    async fn reject(&mut self, cause: Option<anyhow::Error>) -> anyhow::Result<()>;

    /// Ends an accepted restore. Retired shards and unfinished moves of slots are left to resharding.
    async fn finish(&mut self) -> anyhow::Result<()>;

    /// Ends a rejected restore, and removes the shards that it has added.
    async fn abort(&mut self) -> anyhow::Result<()>;
}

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

    /// The numbers of the shards whose stage `is_due`.
    fn shards_where(&self, is_due: impl Fn(Stage) -> bool) -> Vec<u16> {
        let due = (0..).zip(&self.stages).filter(|(_, stage)| is_due(**stage));
        due.map(|(number, _)| number).collect()
    }
}

/// Takes the next step. Returns the verdict if this step was the last.
pub async fn advance(platform: &mut impl Platform) -> anyhow::Result<Option<Verdict>> {
    let observed = platform.observe();
    match observed.verdict {
        Some(verdict) => follow(platform, &observed, verdict).await,
        None => reach_verdict(platform, &observed).await.map(|()| None),
    }
}

async fn reach_verdict(platform: &mut impl Platform, observed: &Observed) -> anyhow::Result<()> {
    let lacks_shards = observed.stages.len() < usize::from(observed.sources);
    let is_loaded = observed.stages.iter().all(|stage| *stage == Stage::Loaded);

    if observed.has_failed || lacks_shards || is_loaded {
        return if !platform.is_leader() {
            Ok(())
        } else if observed.has_failed {
            platform.reject(None).await
        } else if lacks_shards {
            platform.add_shards(observed.sources).await
        } else {
            check(platform, observed.sources).await
        };
    }

    let (stage, task) = if observed.stages.contains(&Stage::Pending) {
        (Stage::Pending, Task::Prepare)
    } else {
        (Stage::Prepared, Task::Load)
    };
    for shard in observed.shards_where(|other| other == stage) {
        platform.perform(shard, task).await?;
        if platform.observe().has_failed {
            break;
        }
    }
    Ok(())
}

/// Records a verdict on the loaded shards, unless they must be loaded again.
async fn check(platform: &mut impl Platform, sources: u16) -> anyhow::Result<()> {
    let Some(shards) = platform.loaded_shards() else {
        return platform
            .accept(Layout {
                count: sources,
                goal: None,
            })
            .await;
    };

    if let Some(tear) = Tear::find(&shards).filter(|_| !has_bug("keeps-torn-transaction")) {
        match platform.load_again(tear.consistent_ms).await {
            Ok(false) => {}
            Ok(true) => {
                platform.report(EventKind::Problem, tear.notice()).await;
                return Ok(());
            }
            Err(error) => return platform.reject(Some(error)).await,
        }
    }

    match check_slots(platform, &shards).await {
        Ok(layout) => platform.accept(layout).await,
        Err(error) => platform.reject(Some(error)).await,
    }
}

/// Returns the layout of a service whose shards, by number, are the `restored` ones. Reports the
/// writes and the transactions that may be incomplete.
///
/// # Errors
/// Fails if the keys of some slots are missing.
pub async fn check_slots(
    reporter: &mut impl Reporter,
    restored: &[RestoredShard],
) -> anyhow::Result<Layout> {
    let layout = coverage::check(restored).context("the restored data is incomplete")?;

    let stale_copy = coverage::stale_copy_warning(restored);
    let tear = Tear::find(restored).map(Tear::warning);
    for warning in [stale_copy, tear].into_iter().flatten() {
        reporter.report(EventKind::Problem, warning).await;
    }
    Ok(layout)
}

async fn follow(
    platform: &mut impl Platform,
    observed: &Observed,
    verdict: Verdict,
) -> anyhow::Result<Option<Verdict>> {
    // A shard that has loaded nothing must end too, because it may be about to load.
    let unfinished = observed.shards_where(|stage| stage != Stage::Ended);
    for &shard in &unfinished {
        let task = match verdict {
            Verdict::Accepted { count } if shard < count => Task::Switch,
            Verdict::Accepted { .. } => Task::Retire,
            Verdict::Rejected => Task::Discard,
        };
        platform.perform(shard, task).await?;
    }
    if !unfinished.is_empty() && !has_bug("ends-before-shards") || !platform.is_leader() {
        return Ok(None);
    }

    match verdict {
        Verdict::Accepted { .. } => platform.finish().await?,
        Verdict::Rejected => platform.abort().await?,
    }
    Ok(Some(verdict))
}
