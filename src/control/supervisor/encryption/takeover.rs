//! Replaces a running supervisor whose release cannot give its nodes a key.
//!
//! Invariant: the nodes and gateways keep serving. They outlive a supervisor that is killed, and
//! the next one adopts them.

use std::path::Path;

use crate::cluster_dir::{lock_holder, try_held};
use crate::process::{Identity, Running};
use crate::run::read_processes;
use crate::spec;
use crate::status_file::{StatusFile, node_name};

/// Whether a supervisor of a release without encrypted disks runs the cluster in `dir`.
pub(crate) fn is_supervisor_outdated(dir: &Path) -> bool {
    outdated_supervisor(dir).is_some()
}

fn outdated_supervisor(dir: &Path) -> Option<Identity> {
    let file = StatusFile::read(dir).ok()?;
    if !file.running || file.supports_disk_keys || !try_held(dir).ok()? {
        return None;
    }

    // After a crash the status file is stale, and a restore or a new supervisor may hold the lock.
    let supervisor = Identity::of(lock_holder(dir)?)?;
    let modified = |name: &str| dir.join(name).metadata().and_then(|m| m.modified()).ok();
    (modified(crate::status_file::FILE)? >= modified(crate::cluster_dir::LOCK)?)
        .then_some(supervisor)
}

/// Kills the supervisor of `dir` if it is outdated, and returns whether it was. The caller starts
/// another.
///
/// # Errors
/// Fails if the cluster cannot be read.
pub async fn kill_outdated_supervisor(dir: &Path) -> anyhow::Result<bool> {
    let spec = spec::require(dir)?;
    let Some(mut supervisor) = outdated_supervisor(dir).and_then(|found| Running::find(&found))
    else {
        return Ok(false);
    };
    supervisor.kill().await;

    // Also kill the containers' proxy processes, because their release cannot read the new
    // `cluster.json`. The containers keep running.
    let processes = read_processes(dir)?;
    for node in spec.nodes.iter().filter(|node| node.home.is_some()) {
        if let Some(mut proxy) = processes.get(&node_name(node.id)).and_then(Running::find) {
            proxy.kill().await;
        }
    }
    Ok(true)
}
