//! The supervisor's task that gives a restored cluster the other nodes of its plan. A restore loads
//! the data into one node, and the others copy it from there. A console adds the nodes itself.
//!
//! Invariant: the request stays in the shard's directory until all of those nodes vote.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;

use pontoon_supervisor::{Cluster, ClusterDir, encryption, managed, shards};

use super::encryption::replace::Replacer;

/// The empty file that requests the nodes.
const FILE: &str = "lacks-nodes";
/// The pause between the passes, while nodes are added and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the next supervisor of a `cluster` that is being restored add the nodes of its plan.
pub(crate) fn request(cluster: &ClusterDir) -> anyhow::Result<()> {
    if cluster.spec.plan.nodes() == 1 {
        return Ok(());
    }
    pontoon_supervisor::replace(&cluster.dir.join(FILE), b"", true)
}

/// Adds the requested nodes to the shards of the service in `root`, for as long as it is
/// supervised.
pub(super) async fn maintain(root: &Path) -> Infallible {
    let mut replacer = Replacer::default();
    let mut last_error = None;

    loop {
        let result = pass(root, &mut replacer).await;
        let is_busy = matches!(result, Ok(true));

        let error = result.err().map(|error| format!("{error:#}"));
        if let Some(text) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("cannot add the nodes of the restored cluster (will retry): {text}");
        }
        last_error = error;
        let pause = if is_busy {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        tokio::time::sleep(pause).await;
    }
}

/// Takes at most one step, and returns whether it has.
async fn pass(root: &Path, replacer: &mut Replacer) -> anyhow::Result<bool> {
    // The supervisor's main loop reports a directory that cannot be read.
    let dirs = shards::dirs(root).unwrap_or_default();
    let Some((number, dir)) = (0..).zip(dirs).find(|(_, dir)| dir.join(FILE).exists()) else {
        *replacer = Replacer::default();
        return Ok(false);
    };

    let spec = Cluster::at(&dir).spec()?;
    let service = shards::root_of(root).unwrap_or_else(|| root.into());
    let has_console =
        managed::refuse(&service, "").is_err() || Cluster::at(root).spec()?.console_port != 0;
    // A change of the encryption also ends with the nodes of the plan.
    let is_left_to_others = has_console || !encryption::mismatched(&spec).is_empty();
    if is_left_to_others || replacer.has_all_voters(&spec) {
        let path = dir.join(FILE);
        std::fs::remove_file(&path).with_context(|| path.display().to_string())?;
    } else {
        replacer.step(root, number, &spec).await?;
    }
    Ok(true)
}
