//! `pontoon backup archive --replaced`: archives the last writes from the disks of the old nodes
//! that `pontoon backup restore --in-place` replaced.
//!
//! Invariant: the command succeeds only if it has read every intact disk of the old nodes, so the
//! caller may then delete those disks.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use pontoon_disk_key::Unlocked;
use pontoon_node::stopped::StoppedNode;
use pontoon_supervisor::encryption::unlock_stopped;
use pontoon_supervisor::status_file::node_dir;
use pontoon_supervisor::{self as supervisor, replaced};

use super::shards::{self, Printout};
use super::{SourceArgs, describe_manifests};

/// Archives the replaced cluster. If it was a shard, also archives the other shards that the same
/// restore replaced, unless `is_single` is set.
pub(super) async fn archive(
    args: &SourceArgs,
    cluster_id: &str,
    is_single: bool,
) -> anyhow::Result<()> {
    let dir = args.target.dir().context("--replaced requires --dir")?;
    let is_removed = replaced::is_removed_shard(&replaced::path(dir, cluster_id));
    let mut results = Vec::new();
    if supervisor::shards::has_had_shards(dir) && !is_single && !is_removed {
        // A cluster that was replaced before its first backup has no archive yet.
        let is_here = replaced::path(dir, cluster_id).exists();
        let repository = args.place.open_repository(cluster_id, is_here).await?;
        let names = pontoon_backup::shards::read(&repository).await?;

        for (number, name) in (0..).zip(names.iter().flatten()) {
            if let Some(dir) = find_holder(dir, name)? {
                results.push((number, archive_one(&args.with_dir(&dir), &dir, name).await));
            }
        }
    }

    if results.is_empty() {
        archive_one(args, dir, cluster_id)
            .await?
            .print(args.place.output);
        return Ok(());
    }
    shards::report(args.place.output, results)
}

/// Finds the directory that keeps the replaced cluster `cluster_id` of the service in `root`.
pub(super) fn find_holder(root: &Path, cluster_id: &str) -> anyhow::Result<Option<PathBuf>> {
    // A removed shard is kept in the service's directory, with the clusters that it replaced.
    let mut places = supervisor::shards::dirs(root)?;
    places.extend(replaced::list(root)?.into_iter().map(|old| old.dir));
    let holds = |dir: &PathBuf| pontoon_common::fs::may_exist(&replaced::path(dir, cluster_id));
    Ok(places.into_iter().find(holds))
}

pub(super) async fn archive_one(
    args: &SourceArgs,
    dir: &Path,
    cluster_id: &str,
) -> anyhow::Result<Printout> {
    let all = replaced::list(dir)?;
    let found = all.iter().find(|old| old.spec.cluster_id == cluster_id);
    let cluster = found.with_context(|| {
        format!(
            "{} does not exist; replaced nodes are kept for {} days",
            replaced::path(dir, cluster_id).display(),
            replaced::GRACE_DAYS
        )
    })?;

    let locked = lock(&cluster.dir).await;
    let _lock = locked.with_context(|| format!("cannot lock {}", cluster.dir.display()))?;
    // A removed shard's directory has moved to `cluster.dir`, and is still the writer of its
    // archive.
    let repository = match args.open_archive(cluster_id).await {
        Ok(repository) => repository,
        Err(error) => {
            let moved = args.with_dir(&cluster.dir);
            moved.open_archive(cluster_id).await.map_err(|_| error)?
        }
    };

    let mut unlocked = Vec::new();
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    for id in cluster.unarchived_nodes() {
        match open(&cluster.dir, cluster_id, id).await {
            Ok((node, guard)) => {
                nodes.push(node);
                unlocked.push(guard);
            }
            Err(error) => failures.push(format!("cannot read the disk of node {id}: {error:#}")),
        }
    }

    let furthest = nodes.into_iter().max_by_key(StoppedNode::last);
    let added = match furthest {
        Some(node) => node.archive(&repository).await?,
        None => Vec::new(),
    };

    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(describe_manifests(&repository, &added))
}

/// Waits for exclusive use of the old nodes' disks. This command outlives a console that is killed,
/// so it may still be running when the next console starts it again.
async fn lock(dir: &Path) -> std::io::Result<File> {
    let file = File::open(dir)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            eprintln!("backup: waiting for another process that is archiving these nodes");
            tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await?
        }
    }
}

/// Opens the disk of node `id` of the cluster in `dir`. It is readable while the guard exists.
pub(super) async fn open(
    dir: &Path,
    cluster_id: &str,
    id: u64,
) -> anyhow::Result<(StoppedNode, Unlocked)> {
    // If the node ran in a container, copy its data out of the volume first.
    pontoon_supervisor::fetch(dir, id).await?;

    let dir = dir.to_path_buf();
    let cluster_id = cluster_id.to_string();
    tokio::task::spawn_blocking(move || {
        let unlocked = unlock_stopped(&dir, id)?;
        let data = node_dir(&dir, id).join("data");
        Ok((StoppedNode::open(&data, &cluster_id)?, unlocked))
    })
    .await?
}
