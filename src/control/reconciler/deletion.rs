//! Deletes a service, after archiving the writes on its disks.
//!
//! A shard is *settled* once its disks are archived, or the loss of its last writes is accepted and
//! reported. That is the only progress that a controller stores.
//!
//! Invariants:
//! - Disks are read only after their nodes have stopped, so no acknowledged write follows. The
//!   nodes must never run again, because the archive may have entries that they would discard.
//! - Nothing is destroyed until every shard is settled. The disks of a settled shard are never read
//!   again, because only a part of them may be left.
//! - Even if the loss is accepted, every shard gets its chance to be archived.
//! - Shard 0 is destroyed last, because it holds the request.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{EventKind, Reporter, has_bug};

/// The pause after a blocked attempt, in addition to the time that the attempt took.
pub const RETRY_DELAY: Duration = Duration::from_secs(10);

/// What a deletion needs from a controller. Every call can be repeated.
pub trait Platform: Reporter {
    /// Returns the number of each remaining shard, and whether that shard is settled.
    fn shards(&self) -> anyhow::Result<BTreeMap<u16, bool>>;

    /// Whether a user has agreed to lose the writes that cannot be archived.
    fn is_loss_accepted(&self) -> anyhow::Result<bool>;

    /// Stops the shard's nodes permanently.
    async fn stop(&mut self, shard: u16) -> anyhow::Result<()>;

    /// Archives the writes on the shard's disks, including disks that a restore has replaced.
    async fn archive(&mut self, shard: u16) -> anyhow::Result<()>;

    /// Records that the shard is settled.
    async fn settle(&mut self, shard: u16) -> anyhow::Result<()>;

    /// Deletes the shard's disks.
    async fn destroy(&mut self, shard: u16) -> anyhow::Result<()>;
}

/// How an attempt has ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Deleted,
    /// The last writes cannot be archived for this reason. Report it, and try again later.
    Blocked(String),
}

/// Makes one attempt to delete the service. The future may be dropped at any point.
///
/// # Errors
/// Fails if accepting the loss would not help, as when a record cannot be written.
pub async fn attempt(platform: &mut impl Platform) -> anyhow::Result<Outcome> {
    let shards = platform.shards()?;
    let unsettled = shards.iter().filter(|(_, is_settled)| !**is_settled);
    let unsettled: Vec<u16> = unsettled.map(|(shard, _)| *shard).collect();

    // All shards stop before any is archived, so that the archives end at about the same time.
    let mut stops = Vec::new();
    for &shard in &unsettled {
        stops.push(platform.stop(shard).await);
    }

    let mut failures = Vec::new();
    for (shard, stopped) in unsettled.into_iter().zip(stops) {
        let archived = match stopped {
            Ok(()) => platform.archive(shard).await,
            failed => failed,
        };
        match archived {
            Ok(()) if has_bug("forgets-settling") => {}
            Ok(()) => platform.settle(shard).await?,
            Err(error) if shards.len() == 1 => failures.push((shard, format!("{error:#}"))),
            Err(error) => failures.push((shard, format!("shard {shard}: {error:#}"))),
        }
    }

    for (shard, cause) in failures {
        if !platform.is_loss_accepted()? {
            return Ok(Outcome::Blocked(cause));
        }
        platform.report(EventKind::Problem, loss_text(&cause)).await;
        platform.settle(shard).await?;
    }

    for shard in shards.into_keys().rev() {
        platform.destroy(shard).await?;
    }
    Ok(Outcome::Deleted)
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
