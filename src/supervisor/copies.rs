//! Recognizes a copy of a cluster directory on the machine of its original.
//!
//! A copy has the original's ports, certificates and process IDs, so any command on it would act on
//! the original's nodes. The nodes' configuration files name the directory that they were made for.
//!
//! Invariant: a directory that was only moved, or is reached through a link, is not a copy.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::bail;

/// The directory of which `dir` is a copy, if that still holds the cluster `cluster_id`.
fn original_of(dir: &Path, cluster_id: &str, config: &Path) -> Option<PathBuf> {
    let config = std::fs::read_to_string(config).ok()?;
    let line = config.lines().find(|line| line.starts_with("peer_ca "))?;
    let setting: toml::Table = line.parse().ok()?;
    let original = Path::new(setting.get("peer_ca")?.as_str()?).parent()?;

    let identity = |dir: &Path| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
    if identity(original)? == identity(dir)? {
        return None;
    }

    let spec = std::fs::read(original.join("cluster.json")).ok()?;
    let spec: serde_json::Value = serde_json::from_slice(&spec).ok()?;
    (spec["cluster_id"] == cluster_id).then(|| original.into())
}

/// Fails if `dir`, which has the node `id`, is a copy.
pub(crate) fn refuse(dir: &Path, cluster_id: &str, id: u64) -> anyhow::Result<()> {
    let config = dir.join(format!("node-{id}/node.toml"));
    let Some(original) = original_of(dir, cluster_id, &config) else {
        return Ok(());
    };
    bail!(
        "{dir} is a copy of the cluster in {original}, and would reach that cluster's nodes. To \
         make it a fork, run `pontoon admin recover --dir {dir} --id {id} --port PORT`. If the \
         cluster has moved, stop it and rename or delete {original}",
        dir = dir.display(),
        original = original.display(),
    )
}
