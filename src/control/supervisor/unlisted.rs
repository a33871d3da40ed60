//! The directories of nodes that no `cluster.json` lists any more.
//!
//! Such a node has either left the cluster, whose members have its writes, or been abandoned by a
//! forced recovery. Invariant: an abandoned node is never deleted, because it may have the only copy
//! of a write.

use std::path::{Path, PathBuf};

use anyhow::Context;

use pontoon_common::fs;

use crate::cluster_dir::remove_node_files;
use crate::process::Identity;
use crate::replaced;
use crate::run::read_processes;
use crate::spec::Spec;
use crate::status_file::{node_dir, node_name};

/// The ID and the data directory of each unlisted node of the cluster `spec` in `dir`.
pub(crate) fn list(dir: &Path, spec: &Spec) -> anyhow::Result<Vec<(u64, PathBuf)>> {
    let mut replaced = replaced::list(dir)?;
    replaced.retain(|old| !replaced::is_removed_shard(&old.dir));
    let specs = replaced.iter().map(|old| &old.spec).chain([spec]);
    let listed: Vec<u64> = specs.flat_map(|s| &s.nodes).map(|n| n.id).collect();

    let mut found = Vec::new();
    for entry in dir.read_dir().with_context(|| dir.display().to_string())? {
        let name = entry?.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix("node-"));
        let Some(id) = id.and_then(|id| id.parse().ok()) else {
            continue;
        };

        // A higher ID belongs to a node that is being restored or added.
        let data = node_dir(dir, id).join("data");
        if id < spec.next_id && !listed.contains(&id) && data.exists() {
            found.push((id, data));
        }
    }
    Ok(found)
}

/// Whether the unlisted node `id` has data, and is not known to have belonged to this cluster.
pub(crate) fn is_abandoned(dir: &Path, spec: &Spec, id: u64) -> bool {
    let own = node_dir(dir, id);
    let config = std::fs::read_to_string(own.join("node.toml")).unwrap_or_default();
    let config: toml::Table = config.parse().unwrap_or_default();
    let cluster_id = config.get("cluster_id").and_then(toml::Value::as_str);

    // Test the data after reading the configuration. A deletion removes the data first, so a node
    // that is being deleted never looks abandoned.
    cluster_id != Some(&spec.cluster_id) && fs::may_exist(&own.join("data"))
}

/// Deletes the files of stopped nodes that have left the cluster. They remain only if the
/// supervisor crashed before deleting them. Blocks.
pub(crate) fn remove_leftovers(dir: &Path, spec: &Spec) -> anyhow::Result<()> {
    let processes = read_processes(dir)?;
    for (id, _) in list(dir, spec)? {
        let process = processes.get(&node_name(id));
        if !process.is_some_and(Identity::is_running) && !is_abandoned(dir, spec, id) {
            remove_node_files(dir, id);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterDir, Plan, SpecOverrides, free_ports};

    #[test]
    fn only_nodes_that_have_left_this_cluster_are_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let overrides = SpecOverrides {
            plan: Some(Plan::Hobbyist),
            port: free_ports(1).unwrap().pop(),
            ..SpecOverrides::default()
        };
        let mut spec = ClusterDir::open(dir, &overrides).unwrap().spec;
        let own = std::fs::read_to_string(node_dir(dir, 1).join("node.toml")).unwrap();
        let earlier = own.replace(&spec.cluster_id, "c-earlier");
        spec.next_id = 10;

        let nodes = [(1, &*own), (7, &own), (8, &earlier), (9, ""), (10, &own)];
        for (id, config) in nodes {
            std::fs::create_dir_all(node_dir(dir, id).join("data")).unwrap();
            std::fs::write(node_dir(dir, id).join("node.toml"), config).unwrap();
        }
        remove_leftovers(dir, &spec).unwrap();

        let is_kept = nodes.map(|(id, _)| node_dir(dir, id).exists());
        assert_eq!(is_kept, [true, false, true, true, true]);
    }
}
