//! The `service-plan` file in a service's directory. It records the full plan ID, such as
//! `business-4`, because the supervisor's spec has only the tier (`business`) and the resource
//! limits.
//!
//! Invariant: if the file is missing or unreadable, the plan ID is taken to be the tier's name.
//! Directories of earlier releases therefore need no migration, and losing the file only makes the
//! reconciler apply the plan again.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use pontoon_common::fs;
use pontoon_supervisor::{Plan, StatusFile};

const FILE: &str = "service-plan";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AppliedPlan {
    /// The plan's ID in the catalog.
    pub id: String,
    /// The PID of each data node, by node ID, when the disk limit last changed. A node reads that
    /// limit only at startup, so a node that still has this PID needs a restart.
    pub outdated_pids: BTreeMap<u64, u32>,
}

impl AppliedPlan {
    pub(super) fn read(dir: &Path) -> AppliedPlan {
        let text = std::fs::read(dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let path = dir.join(FILE);
        fs::replace_unsynced(&path, &serde_json::to_vec(self)?, 0o600)
            .with_context(|| path.display().to_string())
    }

    /// Returns the recorded plan ID if it belongs to `tier`, the tier in the cluster's spec, and
    /// otherwise `tier` itself. They can differ because a restore, for example, changes the tier
    /// without updating this record.
    pub(super) fn id_for(self, tier: &str) -> String {
        if Plan::of_id(&self.id).is_some_and(|own| own.name() == tier) {
            self.id
        } else {
            tier.into()
        }
    }
}

/// Returns the PIDs of the running data nodes, by node ID.
pub(super) fn data_pids(dir: &Path) -> BTreeMap<u64, u32> {
    let nodes = StatusFile::read(dir).unwrap_or_default().nodes;
    let data = nodes.iter().filter(|node| !node.witness);
    data.filter_map(|node| Some((node.id, node.pid?))).collect()
}

/// The nodes that still run with an earlier disk limit.
pub(super) fn outdated_nodes(dir: &Path) -> Vec<u64> {
    let mut pids = AppliedPlan::read(dir).outdated_pids;
    if !pids.is_empty() {
        let running = data_pids(dir);
        pids.retain(|node, pid| running.get(node) == Some(&*pid));
    }
    pids.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use pontoon_supervisor::status_file::Node;

    use super::*;

    #[test]
    fn a_record_names_the_size_and_the_nodes_that_have_not_restarted() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let run = |pids: [u32; 3]| {
            let node = |(id, pid)| Node {
                id,
                pid: Some(pid),
                witness: id == 3,
                ..Node::default()
            };
            let file = StatusFile {
                nodes: (1..).zip(pids).map(node).collect(),
                ..StatusFile::default()
            };
            file.write(dir).unwrap();
        };

        run([11, 12, 13]);
        assert_eq!(AppliedPlan::read(dir).id_for("business"), "business");

        let record = AppliedPlan {
            id: "business-4".into(),
            outdated_pids: data_pids(dir),
        };
        record.write(dir).unwrap();
        assert_eq!(AppliedPlan::read(dir).id_for("business"), "business-4");
        assert_eq!(AppliedPlan::read(dir).id_for("startup"), "startup");
        assert_eq!(outdated_nodes(dir), [1, 2]);

        run([11, 22, 13]);
        assert_eq!(outdated_nodes(dir), [1]);
    }
}
