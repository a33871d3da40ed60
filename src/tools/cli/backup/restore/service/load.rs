//! Loads one shard's backup into a node of its cluster directory, and finds the users and settings
//! with which that node starts.
//!
//! Invariant: the data of the cluster's current nodes is only read.

use std::path::Path;

use anyhow::{Context, bail};

use pontoon_backup::rules::SavedRules;
use pontoon_backup::target::Target;
use pontoon_node::stopped::StoppedNode;
use pontoon_supervisor::{self as supervisor, ClusterDir, NodeSpec, encryption, managed, shards};

use super::{Loaded, Switch};
use crate::backup::restore::{Job, remove_leftovers};
use crate::backup::rules::OnDisks;
use crate::backup::{discard, rules};

/// Returns the current users and settings for `own`, one of the `held` clusters. If its disks are
/// lost, another shard has a copy. Shard 0 would otherwise give outdated ones to the whole service.
///
/// # Errors
/// Fails if an unreadable disk may have later rules, unless the `job` may do without the disks.
pub(super) async fn current_rules(
    root: &Path,
    job: &Job,
    own: &ClusterDir,
    held: &[&ClusterDir],
) -> anyhow::Result<Option<SavedRules>> {
    // A shard that the restore has added has no disks yet.
    let mut disks = if own.spec.formed {
        rules::on_disks(own).await
    } else {
        OnDisks::default()
    };

    // A console keeps a current copy, and its other shards may be running.
    let mut saved = rules::saved(own);
    let needs_copy = disks.found.is_empty() && !shards::is_managed(root);
    let dirs = shards::dirs(&root.canonicalize()?)?;
    for dir in dirs.iter().filter(|dir| needs_copy && **dir != own.dir) {
        let copies = match held.iter().find(|other| other.dir == *dir) {
            Some(other) => rules::on_disks(other).await,
            None => rules::on_disks(&supervisor::hold(dir)?).await,
        };
        disks.unreadable.extend(copies.unreadable);
        if !copies.found.is_empty() {
            disks.found = copies.found;
            saved = None;
            break;
        }
    }

    if !job.is_archive_only && managed::refuse(root, "").is_ok() {
        check_unreadable(&disks, saved.as_ref())?;
    }
    let found = saved.into_iter().chain(disks.skip_unreadable());
    Ok(found.max_by_key(SavedRules::position))
}

/// Fails if a disk is unreadable, unless it is corrupt and there is a current copy of the rules.
/// Older rules would admit removed users, and a wrong disk key would encrypt the restored data.
fn check_unreadable(disks: &OnDisks, saved: Option<&SavedRules>) -> anyhow::Result<()> {
    // Only a cluster's bundled console refreshes the copy that the last restore has saved.
    let has_copy = !disks.found.is_empty() || saved.is_some_and(|saved| saved.report.is_none());
    let mut unreadable = disks.unreadable.iter();
    if let Some(disk) = unreadable.find(|disk| !disk.is_corrupt || !has_copy) {
        bail!(
            "the current users and settings cannot be read, so nothing was changed: {:#}. Correct \
             the cause, such as a wrong disk key, and repeat the restore. If the key or the disk \
             is lost for good, add --archive-only, which can bring back users whose removal was \
             not archived, unless you also pass the current rules with --rules FILE",
            disk.error
        );
    }
    Ok(())
}

pub(super) async fn load_first_node(
    job: &Job,
    cluster: &mut ClusterDir,
) -> anyhow::Result<(Switch, Loaded)> {
    let node = cluster.spec.nodes.first().cloned();
    let node = node.context("the cluster directory lists no node")?;
    // After an interrupted restore, the node then counts as having lost its disk, instead of
    // starting a new, empty cluster.
    cluster.set_formed(&[node.id])?;

    let cluster_id = cluster.spec.cluster_id.clone();
    let restored = job.restore_supervised(cluster, &node, &cluster_id).await?;
    let loaded = Loaded {
        restored,
        is_unchanged: None,
    };
    let switch = Switch {
        node,
        previous_id: cluster_id.clone(),
        cluster_id,
    };
    Ok((switch, loaded))
}

pub(super) async fn load_further_node(
    job: &mut Job,
    cluster: &mut ClusterDir,
) -> anyhow::Result<(Switch, Loaded)> {
    let is_newest = job.request.target == Target::Newest;
    let is_own = job.archive.repository.service() == cluster.spec.cluster_id;
    if is_newest && is_own {
        job.source_memory_mib.get_or_insert(cluster.spec.memory_mib);
    }

    let node = cluster.prepare_node()?;
    let node_dir = cluster.node_dir(node.id);
    remove_leftovers(&node_dir.join("data"))?;
    let cluster_id = supervisor::new_cluster_id();
    let result = job.restore_supervised(cluster, &node, &cluster_id).await;
    let restored = result.inspect_err(|_| discard(&node_dir))?;

    let has_same_data = || has_same_data(cluster, &node, &cluster_id);
    let is_same = is_newest
        .then(|| tokio::task::block_in_place(has_same_data))
        .flatten();
    let loaded = Loaded {
        restored,
        is_unchanged: is_same,
    };
    let switch = Switch {
        node,
        cluster_id,
        previous_id: cluster.spec.cluster_id.clone(),
    };
    Ok((switch, loaded))
}

/// Whether a restored node has the same data as the nodes that it replaces, judging by the disks on
/// this machine; `None` if none can be read. Performs blocking I/O.
fn has_same_data(cluster: &ClusterDir, node: &NodeSpec, new_id: &str) -> Option<bool> {
    let read = |node: u64, cluster_id: &str| {
        let disk = StoppedNode::open(&cluster.node_dir(node).join("data"), cluster_id).ok()?;
        Some((disk.last(), disk.digest().ok()??))
    };

    let spec = &cluster.spec;
    let old_nodes = spec.nodes.iter().filter(|old| !spec.is_witness(old));
    let (_, old) = old_nodes
        .filter_map(|old| {
            let _unlocked = encryption::unlock_stopped(&cluster.dir, old.id).ok()?;
            read(old.id, &spec.cluster_id)
        })
        .max()?;

    let data = cluster.node_dir(node.id).join("data");
    let _unlocked = encryption::unlock_new(&data, node).ok()?;
    read(node.id, new_id).map(|(_, new)| new == old)
}
