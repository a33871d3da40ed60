//! Finds every disk of a cluster, including those of retired nodes, and maintains those on which no
//! node runs.
//!
//! Invariants:
//! - Only unencrypted data of retired nodes is deleted here, and only once every current node is
//!   encrypted.
//! - Data that may be the last copy of a write is not deleted.

use std::path::{Path, PathBuf};

use anyhow::ensure;

use pontoon_control::encryption::NodeDisk;
use pontoon_disk_key::{KeyIds, Keys, key_id_of, key_ids_of};

use crate::cluster_dir::{held, is_lost};
use crate::process::Identity;
use crate::replaced::{self, ReplacedCluster};
use crate::run::read_processes;
use crate::spec::{Node, Spec};
use crate::status_file::node_dir;
use crate::{archive_key, unlisted};

/// The node ID under which the archive of unreplicated writes is listed. No node has it.
const ARCHIVE_NODE: u64 = 0;
/// The file in a node's directory that says why the node cannot start with its key.
pub(crate) const KEY_ERROR_FILE: &str = "disk-key-error";
/// The file in a container node's directory with the fingerprint that the node last reported.
pub(crate) const KEY_ID_FILE: &str = "disk-key-id";
/// The file in a container node's directory with the fingerprints of the other keys that open its
/// disk.
pub(crate) const OTHER_KEY_IDS_FILE: &str = "other-disk-key-ids";

/// The master keys that open the disk of `node`, if they are known.
pub(crate) fn key_ids(dir: &Path, node: &Node) -> Option<KeyIds> {
    node.disk_key.as_ref()?;
    let own = node_dir(dir, node.id);
    let local = key_ids_of(&own.join("data")).ok().flatten();
    local.or_else(|| {
        let current = std::fs::read_to_string(own.join(KEY_ID_FILE)).ok()?;
        let others = std::fs::read_to_string(own.join(OTHER_KEY_IDS_FILE));
        Some(KeyIds::parse(&current, &others.unwrap_or_default()))
    })
}

/// The fingerprint of the master key that the disk of `node` uses, if that is known.
pub(crate) fn key_id(dir: &Path, node: &Node) -> Option<String> {
    key_ids(dir, node).map(|ids| ids.current)
}

/// Why `node` cannot start, if its key is missing or wrong.
pub(crate) fn key_error(dir: &Path, node: &Node) -> Option<String> {
    std::fs::read_to_string(node_dir(dir, node.id).join(KEY_ERROR_FILE)).ok()
}

/// Lists the disks of the cluster `spec` in `dir`, which is shard number `shard`.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list_disks(dir: &Path, spec: &Spec, shard: u16) -> anyhow::Result<Vec<NodeDisk>> {
    let disk = |node: u64, ids: Option<KeyIds>, retired: bool| {
        let key_id = ids.as_ref().map(|ids| ids.current.clone());
        let ids = ids.unwrap_or_default();
        NodeDisk {
            shard,
            node,
            encrypted: key_id.is_some(),
            key_id,
            previous_key_ids: ids.previous,
            missing_key_ids: ids.missing,
            retired,
            error: None,
        }
    };
    let describe = |dir: &Path, node: &Node, retired: bool| NodeDisk {
        encrypted: node.disk_key.is_some(),
        error: key_error(dir, node).filter(|_| !retired),
        ..disk(node.id, key_ids(dir, node), retired)
    };

    // A lost disk gets no new key, and its node is replaced anyway.
    let counts = |node: &&Node| node.disk_key.is_none() || !is_lost(dir, node);
    let current = spec.nodes.iter().filter(counts);
    let mut disks: Vec<NodeDisk> = current.map(|node| describe(dir, node, false)).collect();
    for old in replaced::list_nested(dir)? {
        let nodes = old.spec.nodes.iter().filter(|node| has_data(&old, node));
        disks.extend(nodes.map(|node| describe(&old.dir, node, true)));
    }

    for (node, data) in unlisted::list(dir, spec)? {
        disks.push(disk(node, key_ids_of(&data).ok().flatten(), true));
    }
    if let Some(data) = archive_key::disk(dir) {
        disks.push(disk(ARCHIVE_NODE, key_ids_of(&data).ok().flatten(), true));
    }
    Ok(disks)
}

fn has_data(old: &ReplacedCluster, node: &Node) -> bool {
    old.node_dir(node.id).join("data").exists() || node.home.is_some() && !old.is_archived()
}

fn are_nodes_encrypted(spec: &Spec) -> bool {
    spec.disk_key.is_some() && super::mismatched(spec).is_empty()
}

/// Checks that the encryption of the cluster `spec` in `dir` can finish without manual cleanup.
///
/// # Errors
/// Fails if all nodes are encrypted, but a forced recovery has left unencrypted data.
pub fn check_abandoned(dir: &Path, spec: &Spec) -> anyhow::Result<()> {
    if !are_nodes_encrypted(spec) {
        return Ok(());
    }

    let mut paths = Vec::new();
    for (id, data) in unlisted::list(dir, spec)? {
        if unlisted::is_abandoned(dir, spec, id) && key_id_of(&data)?.is_none() {
            paths.push(node_dir(dir, id).display().to_string());
        }
    }
    paths.sort();
    ensure!(
        paths.is_empty(),
        "a forced recovery has left unencrypted data, which may have writes that the service lost; \
         to finish the encryption, move or delete {}",
        paths.join(" and ")
    );
    Ok(())
}

/// Deletes the unencrypted data of retired nodes, once all nodes of the cluster `spec` in `dir` are
/// encrypted. Returns the replaced clusters that remain, because they may hold writes that the
/// archive lacks. Blocks.
///
/// # Errors
/// Fails if a directory cannot be read or deleted.
pub fn delete_unencrypted(dir: &Path, spec: &Spec) -> anyhow::Result<Vec<ReplacedCluster>> {
    if !are_nodes_encrypted(spec) {
        return Ok(Vec::new());
    }

    unlisted::remove_leftovers(dir, spec)?;

    let mut remaining = Vec::new();
    for old in replaced::list_nested(dir)? {
        let mut nodes = old.spec.nodes.iter();
        if !nodes.any(|node| node.disk_key.is_none() && has_data(&old, node)) {
            continue;
        }
        if old.unarchived_nodes().is_empty() {
            old.delete_data()?;
        } else {
            remaining.push(old);
        }
    }
    Ok(remaining)
}

/// Wraps the data keys of the local disks on which no node runs with `keys`. A running node does
/// that for its own disk. Blocks.
///
/// # Errors
/// Returns the last failure, such as a disk that none of `keys` opens.
pub fn rewrap_idle(dir: &Path, spec: &Spec, keys: &Keys) -> anyhow::Result<()> {
    let data_of = |dir: &Path, node: &Node| node_dir(dir, node.id).join("data");
    let mut idle: Vec<PathBuf> = unlisted::list(dir, spec)?
        .into_iter()
        .map(|(_, d)| d)
        .collect();
    for old in replaced::list_nested(dir)? {
        idle.extend(old.spec.nodes.iter().map(|node| data_of(&old.dir, node)));
    }
    idle.extend(archive_key::disk(dir).filter(|_| !archive_key::is_followed(dir)));
    if !held(dir) && !read_processes(dir)?.values().any(Identity::is_running) {
        idle.extend(spec.nodes.iter().map(|node| data_of(dir, node)));
    }

    let mut result = Ok(());
    for data in idle {
        if let Err(error) = pontoon_disk_key::rewrap(&data, keys) {
            result = Err(error.into());
        }
    }
    result
}
