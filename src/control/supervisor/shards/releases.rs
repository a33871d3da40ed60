//! Records which nodes have shard sessions; see [`legacy_keys`]. The records are files, because
//! each shard can have a supervisor of its own.

use std::path::Path;

use pontoon_admin_client::topology::Topology;
use pontoon_control::legacy_keys;

use crate::ClusterDir;
use crate::spec::{replace, require};
use crate::status_file::node_dir;

/// The file in a node's directory, which contains `true` or `false`.
const FILE: &str = "shard-sessions";

fn read(node_dir: &Path) -> Option<bool> {
    std::fs::read_to_string(node_dir.join(FILE))
        .ok()?
        .parse()
        .ok()
}

/// Updates the records from what the nodes report.
pub(crate) fn record(cluster: &ClusterDir, topology: &Topology) -> anyhow::Result<()> {
    let is_shard = super::root_of(&cluster.dir).is_some();
    // A container gets its record early, while it has no reason to be distrusted.
    for node in cluster
        .spec
        .nodes
        .iter()
        .filter(|node| is_shard || node.home.is_some())
    {
        let observed = topology.nodes.get(&node.id).filter(|node| node.connected);
        let Some(status) = observed.and_then(|node| node.status.as_ref()) else {
            continue;
        };

        let dir = cluster.node_dir(node.id);
        let old = read(&dir);
        // A local process could read the keys anyway, so it is always trusted.
        let new = legacy_keys::revise(old.filter(|_| node.home.is_some()), &status.version);
        if let Some(new) = new.filter(|new| old != Some(*new) && dir.exists()) {
            replace(&dir.join(FILE), new.to_string().as_bytes(), false)?;
        }
    }
    Ok(())
}

/// Discards the record of a node that gets a new container.
pub(crate) fn forget(node_dir: &Path) -> anyhow::Result<()> {
    super::remove_file(&node_dir.join(FILE))
}

/// The records of the data nodes of the shard in `dir`.
pub(super) fn of_shard(dir: &Path) -> Vec<Option<bool>> {
    let Ok(spec) = require(dir) else {
        return vec![None];
    };
    let data_nodes = spec.nodes.iter().filter(|node| !spec.is_witness(node));
    data_nodes
        .map(|node| read(&node_dir(dir, node.id)))
        .collect()
}
