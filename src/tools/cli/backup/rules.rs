//! Finds the current rules (users, allow-list and settings) of a stopped cluster, for a restore in
//! place or a forced recovery.
//!
//! The rules are read from each node's disk and from the copy saved in the cluster directory, and
//! those with the highest log position are used. An unreadable source is reported and skipped.

use std::path::Path;

use anyhow::{Context, ensure};

use pontoon_backup::rules::{FILE, SavedRules};
use pontoon_login::console_cas::CLIENT_CRL;
use pontoon_login::revocation_lists;
use pontoon_raft::force_recover;
use pontoon_supervisor::{self as supervisor, ClusterDir};

/// Reads the users, allow-list and settings from the file given with `--rules`.
pub(super) fn given(path: &Path) -> anyhow::Result<SavedRules> {
    SavedRules::read(path)?.with_context(|| format!("--rules: {} does not exist", path.display()))
}

/// Fails if the rules from `--rules` lack a revocation that the stopped cluster has.
pub(super) async fn check_revocations(
    cluster_dir: &ClusterDir,
    given: &SavedRules,
) -> anyhow::Result<()> {
    let mut found = Vec::from_iter(saved(cluster_dir));
    // Reading a container's disk means copying its volume, which `--rules` exists to avoid.
    let mut nodes = cluster_dir.spec.nodes.iter();
    if nodes.any(|node| cluster_dir.node_dir(node.id).join("data").exists()) {
        found.extend(on_disks(cluster_dir).await);
    }

    let lists = |saved: &SavedRules| {
        let text = saved.rules.settings.get(CLIENT_CRL.as_bytes());
        String::from_utf8_lossy(text.map_or(&[], Vec::as_slice)).into_owned()
    };
    let current = found.iter().max_by_key(|saved| saved.position());
    let current = current.map(lists).unwrap_or_default();
    ensure!(
        current.is_empty() || revocation_lists::covers(&lists(given), &current),
        "--rules: the file lacks some of the cluster's revocations in {CLIENT_CRL}, so revoked \
         certificates would sign in again; omit --rules to keep the current users and settings"
    );
    Ok(())
}

/// Reads the users, allow-list and settings saved in the cluster directory. Returns `None` if the
/// file is missing or unusable.
pub(crate) fn saved(cluster_dir: &ClusterDir) -> Option<SavedRules> {
    let read = SavedRules::read_of(&cluster_dir.dir.join(FILE), &cluster_dir.spec.cluster_id);
    read.inspect_err(|error| eprintln!("warning: {error:#}"))
        .ok()?
}

/// Saves the users, allow-list and settings in the cluster directory. The cluster works without
/// this file, so a failure is only a warning.
pub(crate) fn save(dir: &Path, rules: &SavedRules) {
    if let Err(error) = rules.write(&dir.join(FILE)) {
        eprintln!("warning: {error:#}");
    }
}

/// Returns the users, allow-list and settings on each readable disk of a stopped cluster.
pub(super) async fn on_disks(cluster_dir: &ClusterDir) -> Vec<SavedRules> {
    let mut found = Vec::new();
    for node in &cluster_dir.spec.nodes {
        if cluster_dir.spec.is_witness(node) || cluster_dir.is_gone(node) {
            continue;
        }
        match read_from_disk(cluster_dir, node.id).await {
            Ok(rules) => found.push(rules),
            Err(error) => eprintln!(
                "warning: cannot read the rules on the disk of node {}: {error:#}",
                node.id
            ),
        }
    }
    found
}

async fn read_from_disk(cluster_dir: &ClusterDir, id: u64) -> anyhow::Result<SavedRules> {
    let data = cluster_dir.node_dir(id).join("data");
    let is_local = data.exists();
    // If the node ran in a container, copy its data out of the volume. The copy is removed below.
    supervisor::fetch(&cluster_dir.dir, id).await?;
    ensure!(data.exists(), "the node has no data directory");

    let dir = data.clone();
    let cluster = cluster_dir.spec.cluster_id.clone();
    let root = cluster_dir.dir.clone();
    let read = tokio::task::spawn_blocking(move || {
        let _unlocked = supervisor::encryption::unlock_stopped(&root, id)?;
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
