//! Lets the supervisor of shard 0 stop and start the other shards of a console's service, each of
//! which has a supervisor of its own. A standby region can thus take a copy, and follow a change of
//! its source's shards, while its console is down.
//!
//! Invariant: the caller holds the lock of [`region::try_lock`] or has started a switch. The
//! console starts no shard in either case.

use std::path::Path;

use anyhow::Context;
use futures_util::future::{join_all, try_join_all};

use super::{dir_of, read_layout};
use crate::{Cluster, SpecOverrides, region};

/// The shards from 1 on, with their numbers. There are none if one supervisor runs all shards.
fn others(root: &Path) -> anyhow::Result<Vec<(u16, Cluster)>> {
    let layout = read_layout(root)?;
    let numbers = (1..layout.count).filter(|_| layout.is_managed);
    let shards = numbers.map(|number| (number, Cluster::at(dir_of(root, number))));
    Ok(shards.filter(|(_, shard)| shard.exists()).collect())
}

/// Stops the other shards of the service in `root`.
///
/// # Errors
/// Fails if a shard cannot be stopped.
pub async fn stop_others(root: &Path) -> anyhow::Result<()> {
    let stop = |(number, shard): (u16, Cluster)| async move {
        let stopped = shard.stop().await;
        stopped.with_context(|| format!("cannot stop shard {number}"))
    };
    try_join_all(others(root)?.into_iter().map(stop)).await?;
    Ok(())
}

/// Starts the other shards of the service in `root`, unless they run or must wait for a copy. A
/// failure is only logged, because the console tries again.
pub async fn start_others(root: &Path) {
    if region::check_not_switching(root).is_err() {
        return;
    }

    let start = |(number, shard): (u16, Cluster)| async move {
        if !shard.is_locked()
            && let Err(error) = shard.start(&SpecOverrides::default()).await
        {
            tracing::warn!("cannot start shard {number}: {error}");
        }
    };
    join_all(others(root).into_iter().flatten().map(start)).await;
}
