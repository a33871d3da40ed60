//! After an in-place restore, keeps the previous nodes' files for up to [`GRACE_DAYS`] days.
//!
//! `replaced/CLUSTER_ID/` has the layout of a cluster directory without certificates: the old
//! `cluster.json`, and each node's data and text log. Container nodes keep their volumes.
//!
//! Invariant: the old `cluster.json` is saved there before the restore takes effect. Even after an
//! interrupted restore, every old node is therefore listed in the current or the saved file.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;

use pontoon_common::fs;

use crate::cluster_dir::{is_lost, remove_node_files};
use crate::spec::{self, Spec, read_spec, replace};
use crate::status_file::node_dir;

/// How long replaced nodes are kept.
pub const GRACE_DAYS: u32 = pontoon_control::deletion::GRACE_DAYS;
const GRACE: Duration = Duration::from_secs(GRACE_DAYS as u64 * 24 * 3600);
const DIR: &str = "replaced";
/// The marker file in a replaced cluster's directory which records that all of its data is
/// archived, so its nodes' data is no longer needed.
const ARCHIVED: &str = "archived";
/// The marker file in a replaced cluster's directory which suspends its grace period, because its
/// disks may hold the only copy of some writes.
const KEPT: &str = "kept";
/// The file in the directory of a replaced shard 0 that has the cluster IDs of all shards of its
/// time, one on each line.
const SHARD_IDS: &str = "shard-ids";
/// How often [`next_archived`] looks for the marker [`ARCHIVED`].
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A cluster that a restore replaced.
#[derive(Debug)]
pub struct ReplacedCluster {
    /// Its directory below `replaced/`.
    pub dir: PathBuf,
    /// Its definition at the time of the restore.
    pub spec: Spec,
}

impl ReplacedCluster {
    /// The directory of one of its nodes.
    pub fn node_dir(&self, id: u64) -> PathBuf {
        node_dir(&self.dir, id)
    }

    /// The data nodes whose disks may hold writes that the archive lacks.
    pub fn unarchived_nodes(&self) -> Vec<u64> {
        if self.is_archived() {
            return Vec::new();
        }

        let members = self.spec.nodes.iter().filter(|node| node.began);
        let data_nodes = members.filter(|node| !self.spec.is_witness(node));
        let intact = data_nodes.filter(|node| !is_lost(&self.dir, node));
        intact.map(|node| node.id).collect()
    }

    /// Deletes the nodes' data once the archive has all of it. Their text logs stay. Blocks.
    pub fn delete_data(&self) -> anyhow::Result<()> {
        replace(&self.dir.join(ARCHIVED), b"", true)?;

        for node in &self.spec.nodes {
            let data = self.node_dir(node.id).join("data");
            unless_missing(std::fs::remove_dir_all(&data), &data)?;
        }
        Ok(())
    }

    pub(crate) fn is_archived(&self) -> bool {
        self.dir.join(ARCHIVED).exists()
    }

    /// Whether this is a removed shard in containers. Only the shard's directory records the label
    /// of its containers, so the directory must be kept until they are removed.
    pub(crate) fn has_own_containers(&self) -> bool {
        self.spec.engines.is_some() && is_removed_shard(&self.dir)
    }

    pub(crate) fn has_expired(&self) -> bool {
        // A removed shard has the marker in its own `replaced/`, which moved here with the rest of
        // its directory.
        let has_marker = is_kept(&self.dir) || is_kept(&path(&self.dir, &self.spec.cluster_id));
        if has_marker && !self.is_archived() {
            return false;
        }

        let saved = self.dir.join(spec::FILE).metadata();
        let age = saved
            .and_then(|file| file.modified())
            .map(|at| at.elapsed());
        matches!(age, Ok(Ok(age)) if age > GRACE)
    }
}

pub(crate) fn unless_missing(result: std::io::Result<()>, path: &Path) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| path.display().to_string()),
    }
}

/// Where the nodes of `cluster` are kept after a restore in the cluster directory `dir`.
pub fn path(dir: &Path, cluster: &str) -> PathBuf {
    dir.join(DIR).join(cluster)
}

/// Marks the current nodes in `dir`, so that after a restore they are kept until they are archived,
/// even beyond the grace period. Returns the directory to which the restore will move them.
pub fn keep(dir: &Path) -> anyhow::Result<PathBuf> {
    let kept = path(dir, &spec::require(dir)?.cluster_id);
    std::fs::create_dir_all(&kept).with_context(|| kept.display().to_string())?;
    replace(&kept.join(KEPT), b"", true)?;
    Ok(kept)
}

/// Whether [`keep`] has returned this directory.
pub fn is_kept(kept: &Path) -> bool {
    kept.join(KEPT).exists()
}

/// Records the cluster IDs of the shards in `root`, which a restore is about to replace. Their
/// archives may not list all of them.
pub fn record_shards(root: &Path, ids: &[String]) -> anyhow::Result<()> {
    let [first, _, ..] = ids else {
        return Ok(());
    };

    let kept = path(root, first);
    std::fs::create_dir_all(&kept).with_context(|| kept.display().to_string())?;
    replace(&kept.join(SHARD_IDS), ids.join("\n").as_bytes(), true)
}

/// Returns what [`record_shards`] has recorded for the shard 0 with the ID `first`, if anything.
pub fn shards_of(root: &Path, first: &str) -> anyhow::Result<Vec<String>> {
    let file = path(root, first).join(SHARD_IDS);
    match std::fs::read_to_string(&file) {
        Ok(text) => Ok(text.lines().map(String::from).collect()),
        Err(error) => unless_missing(Err(error), &file).map(|()| Vec::new()),
    }
}

/// Whether `kept`, a directory below `replaced/`, is the whole directory of a removed shard. Only
/// such a directory has a symbolic link to the service's CA.
pub fn is_removed_shard(kept: &Path) -> bool {
    kept.join("ca.pem").is_symlink()
}

/// The replaced clusters in the cluster directory `dir`.
pub fn list(dir: &Path) -> anyhow::Result<Vec<ReplacedCluster>> {
    let parent = dir.join(DIR);
    if !fs::exists(&parent)? {
        return Ok(Vec::new());
    }

    let current = spec::require(dir)?.cluster_id;
    let entries = parent.read_dir();
    let mut all = Vec::new();
    for entry in entries.with_context(|| parent.display().to_string())? {
        let dir = entry?.path();
        // Skip the current cluster, which has an entry if a restore was interrupted before taking
        // effect.
        if fs::exists(&dir.join(spec::FILE))?
            && let Some(spec) = read_spec(&dir)?
            && spec.cluster_id != current
        {
            all.push(ReplacedCluster { dir, spec });
        }
    }
    Ok(all)
}

/// Like [`list`], but also returns the replaced clusters inside the directories of removed shards.
pub(crate) fn list_nested(dir: &Path) -> anyhow::Result<Vec<ReplacedCluster>> {
    let mut all = Vec::new();
    for cluster in list(dir)? {
        all.extend(list(&cluster.dir)?);
        all.push(cluster);
    }
    Ok(all)
}

/// The cluster directory that keeps `dir` below its `replaced/`, or else `dir` itself.
pub(crate) fn owner_of(dir: &Path) -> &Path {
    let parent = dir.parent().filter(|parent| parent.ends_with(DIR));
    parent.and_then(Path::parent).map_or(dir, owner_of)
}

/// Saves the definition of a cluster that is about to be replaced.
pub(crate) fn record(dir: &Path, old: &Spec) -> anyhow::Result<()> {
    let kept = path(dir, &old.cluster_id);
    std::fs::create_dir_all(&kept).with_context(|| kept.display().to_string())?;
    fs::sync_dir_and_name(&dir.join(DIR))?;
    replace(&kept.join(spec::FILE), &serde_json::to_vec(old)?, true)
}

/// Whether the containers and volumes of the earlier `cluster` are still needed.
pub(crate) fn needs_volumes(dir: &Path, cluster: &str) -> anyhow::Result<bool> {
    let all = list(dir)?;
    let found = all.iter().find(|old| old.spec.cluster_id == cluster);
    Ok(found.is_some_and(|old| !old.unarchived_nodes().is_empty()))
}

/// Returns a future that completes when one of the replaced clusters that are unarchived at the
/// time of this call has been archived. Another process does that, so the future polls.
pub(crate) fn next_archived(dir: &Path) -> impl Future<Output = ()> + use<> {
    let mut waiting = list(dir).unwrap_or_default();
    waiting.retain(|old| !old.is_archived());

    async move {
        while !waiting.iter().any(ReplacedCluster::is_archived) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Moves the directories of replaced nodes into `replaced/`, and deletes those whose grace period
/// is over. A failure is logged, and the next call tries again.
pub(crate) fn tidy(dir: &Path) {
    if let Err(error) = try_tidy(dir) {
        tracing::warn!("cannot move or delete the nodes that a restore replaced: {error:#}");
    }
}

fn try_tidy(dir: &Path) -> anyhow::Result<()> {
    let current = spec::require(dir)?.nodes;
    let is_unused = |id: &u64| current.iter().all(|node| node.id != *id);

    for old in list(dir)? {
        // Skip the nodes of a removed shard. Its node IDs are its own, and do not refer to
        // directories in `dir`.
        let own = old
            .spec
            .nodes
            .iter()
            .filter(|_| !is_removed_shard(&old.dir));
        for id in own.map(|node| node.id).filter(is_unused) {
            let from = node_dir(dir, id);
            unless_missing(std::fs::rename(&from, old.node_dir(id)), &from)?;
            remove_node_files(dir, id);
        }
        if old.has_expired() && !old.has_own_containers() {
            unless_missing(std::fs::remove_dir_all(&old.dir), &old.dir)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use pontoon_common::data_dir;

    use super::*;
    use crate::{ClusterDir, Plan, SpecOverrides, free_ports};

    async fn is_ready(future: impl Future<Output = ()>) -> bool {
        tokio::time::timeout(Duration::ZERO, future).await.is_ok()
    }

    #[tokio::test]
    async fn data_is_kept_until_it_is_archived_and_logs_until_they_expire() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path();
        let overrides = SpecOverrides {
            plan: Some(Plan::Hobbyist),
            port: free_ports(1).unwrap().pop(),
            ..SpecOverrides::default()
        };
        let mut cluster = ClusterDir::open(dir, &overrides).unwrap();
        let old_id = cluster.spec.cluster_id.clone();
        data_dir::mark(&cluster.node_dir(1).join("data"), &old_id).unwrap();
        cluster.set_formed(&[1]).unwrap();

        // A restore that was interrupted has replaced nothing.
        record(dir, &cluster.spec).unwrap();
        tidy(dir);
        assert!(list(dir).unwrap().is_empty() && node_dir(dir, 1).exists());

        keep(dir).unwrap();
        let node = cluster.prepare_node().unwrap();
        cluster.become_restored(node, "new").unwrap();
        let old = list(dir).unwrap().remove(0);

        // Nodes that must be kept do not expire before they are archived.
        let saved = File::open(old.dir.join(spec::FILE)).unwrap();
        saved.set_modified(SystemTime::now() - GRACE * 2).unwrap();
        tidy(dir);
        saved.set_modified(SystemTime::now()).unwrap();
        assert!(old.node_dir(1).join("data").exists());
        assert_eq!(old.unarchived_nodes(), [1]);
        assert!(needs_volumes(dir, &old_id).unwrap());
        assert!(!is_ready(next_archived(dir)).await);

        let archived = next_archived(dir);
        old.delete_data().unwrap();
        assert!(is_ready(archived).await);
        assert!(!is_ready(next_archived(dir)).await);

        tidy(dir);
        assert!(!needs_volumes(dir, &old_id).unwrap());
        assert!(old.node_dir(1).join("log").exists());

        saved.set_modified(SystemTime::now() - GRACE * 2).unwrap();
        tidy(dir);
        assert!(!old.dir.exists());
    }
}
