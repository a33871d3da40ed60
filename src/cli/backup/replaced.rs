//! `pontoon backup archive --replaced`: archives the last writes from the disks of the old nodes
//! that `pontoon backup restore --in-place` replaced.
//!
//! Invariant: the command succeeds only if it has read every intact disk of the old nodes, so the
//! caller may then delete those disks.

use anyhow::{Context, ensure};

use pontoon_node::stopped::StoppedNode;
use pontoon_supervisor::replaced::{self, ReplacedCluster};

use super::SourceArgs;

pub(super) async fn archive(args: &SourceArgs, cluster_id: &str) -> anyhow::Result<()> {
    let dir = args.target.dir().context("--replaced requires --dir")?;
    let all = replaced::list(dir)?;
    let found = all.iter().find(|old| old.spec.cluster_id == cluster_id);
    let cluster = found.with_context(|| {
        format!(
            "{} does not exist; replaced nodes are kept for {} days",
            replaced::path(dir, cluster_id).display(),
            replaced::GRACE_DAYS
        )
    })?;
    let repository = args.open_archive(cluster_id).await?;

    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    for id in cluster.unarchived_nodes() {
        match open(cluster, id).await {
            Ok(node) => nodes.push(node),
            Err(error) => failures.push(format!("cannot read the disk of node {id}: {error:#}")),
        }
    }

    let furthest = nodes.into_iter().max_by_key(StoppedNode::last);
    let added = match furthest {
        Some(node) => node.archive(&repository).await?,
        None => Vec::new(),
    };

    ensure!(failures.is_empty(), "{}", failures.join("; "));
    args.place.print_manifests(&repository, &added);
    Ok(())
}

async fn open(cluster: &ReplacedCluster, id: u64) -> anyhow::Result<StoppedNode> {
    // If the node ran in a container, copy its data out of the volume first.
    pontoon_supervisor::fetch(&cluster.dir, id).await?;

    let data = cluster.node_dir(id).join("data");
    let cluster_id = cluster.spec.cluster_id.clone();
    tokio::task::spawn_blocking(move || StoppedNode::open(&data, &cluster_id)).await?
}
