//! Recognizes a copy of a cluster directory on the machine of its original.
//!
//! A copy has the original's ports, certificates and process IDs, so any command on it would act on
//! the original's nodes. A copy is recognized by the absolute paths in its nodes' configuration
//! files, which still point to the original directory.
//!
//! Invariant: a directory that was only moved, or is reached through a link, is not a copy.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::bail;

use pontoon_common::preflight;

use crate::cluster_dir::try_held;

/// The directory for which a node's configuration was written, unless that is `dir`.
fn previous_location(dir: &Path, id: u64) -> Option<PathBuf> {
    let config = std::fs::read_to_string(dir.join(format!("node-{id}/node.toml"))).ok()?;
    let line = config.lines().find(|line| line.starts_with("peer_ca "))?;
    let setting: toml::Table = line.parse().ok()?;
    let previous = Path::new(setting.get("peer_ca")?.as_str()?).parent()?;

    let identity = |dir: &Path| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
    (identity(previous) != identity(dir)).then(|| previous.into())
}

fn holds_cluster(dir: &Path, cluster_id: &str) -> bool {
    let spec = std::fs::read(dir.join("cluster.json")).unwrap_or_default();
    serde_json::from_slice(&spec)
        .is_ok_and(|spec: serde_json::Value| spec["cluster_id"] == cluster_id)
}

/// Fails if `dir` is a copy of another cluster directory on this machine. The check uses the
/// configuration of node `id`, and whether its `peer_addr` is already in use.
pub(crate) fn refuse(
    dir: &Path,
    cluster_id: &str,
    id: u64,
    peer_addr: SocketAddr,
) -> anyhow::Result<()> {
    // A directory without certificates, such as one in `replaced/`, cannot connect to any node.
    let Some(previous) = previous_location(dir, id).filter(|_| dir.join("ca.pem").exists()) else {
        return Ok(());
    };

    let original = if holds_cluster(&previous, cluster_id) {
        format!("the cluster in {}", previous.display())
    } else if !try_held(dir)? && preflight::is_in_use(peer_addr) {
        format!("a cluster that runs at {peer_addr}")
    } else {
        return Ok(());
    };
    bail!(
        "{dir} is a copy of {original}, and would reach that cluster's nodes. To make it a fork, \
         run `pontoon admin recover --dir {dir} --id {id} --port PORT`. If the cluster has moved, \
         stop the original and rename or delete its directory",
        dir = dir.display(),
    )
}
