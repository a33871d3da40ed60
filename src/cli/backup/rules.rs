//! Finds the current rules of a stopped cluster, for a restore in place or a forced recovery.
//!
//! Of the nodes' disks and the saved copy, the one that reaches furthest in the log wins;
//! a source that cannot be read is reported and skipped.

use std::path::Path;

use anyhow::{Context, ensure};

use pontoon_backup::rules::{FILE, SavedRules};
use pontoon_raft::force_recover;
use pontoon_supervisor::{self as supervisor, ClusterDir};

/// The file that `--rules` names.
pub(super) fn given(path: &Path) -> anyhow::Result<SavedRules> {
    SavedRules::read(path)?.with_context(|| format!("--rules: {} does not exist", path.display()))
}

/// The copy in the cluster's directory, if there is a usable one.
pub(crate) fn saved(folder: &ClusterDir) -> Option<SavedRules> {
    let read = SavedRules::read_of(&folder.dir.join(FILE), &folder.spec.cluster_id);
    read.inspect_err(|error| eprintln!("warning: {error:#}"))
        .ok()?
}

/// Replaces that copy. The cluster is complete without it, so a failure is only a warning.
pub(crate) fn save(dir: &Path, rules: &SavedRules) {
    if let Err(error) = rules.write(&dir.join(FILE)) {
        eprintln!("warning: {error:#}");
    }
}

/// The newest rules that are left of the cluster.
pub(super) async fn current(folder: &ClusterDir) -> Option<SavedRules> {
    let mut found = Vec::from_iter(saved(folder));
    for node in &folder.spec.nodes {
        if folder.spec.is_witness(node) || folder.is_gone(node) {
            continue;
        }
        match on_disk(folder, node.id).await {
            Ok(rules) => found.push(rules),
            Err(error) => eprintln!(
                "warning: cannot read the rules on the disk of node {}: {error:#}",
                node.id
            ),
        }
    }
    found.into_iter().max_by_key(SavedRules::position)
}

async fn on_disk(folder: &ClusterDir, id: u64) -> anyhow::Result<SavedRules> {
    let data = folder.node_dir(id).join("data");
    let is_local = data.exists();
    // A container's data is copied out of its volume, and the copy is removed again.
    supervisor::fetch(&folder.dir, id).await?;
    ensure!(data.exists(), "the node has no data directory");
    let dir = data.clone();
    let cluster = folder.spec.cluster_id.clone();
    let read = tokio::task::spawn_blocking(move || {
        let (last, rules) = force_recover::rules_on_disk(&dir, id, &cluster)?;
        Ok(SavedRules {
            cluster,
            term: last.term,
            index: last.index,
            rules,
            report: None,
        })
    });
    let read = read.await?;
    if !is_local {
        super::discard(&data);
    }
    read
}
