//! The files of a cluster that `pontoon cluster delete` is deleting.
//!
//! Invariant: a marker keeps the cluster from starting, and is the last file to be removed, so an
//! interrupted deletion can be repeated.

use std::path::Path;

use anyhow::{Context, ensure};

use pontoon_common::fs;

use crate::Cluster;
use crate::spec::{self, replace};

const MARKER: &str = "deleting";
/// The marker's content once the disks may be deleted.
const SETTLED: &[u8] = b"settled";

pub fn has_started(dir: &Path) -> bool {
    dir.join(MARKER).is_file()
}

pub fn is_settled(dir: &Path) -> bool {
    std::fs::read(dir.join(MARKER)).is_ok_and(|content| content == SETTLED)
}

pub(crate) fn refuse_start(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !fs::exists(&dir.join(MARKER))?,
        "the cluster in {} is being deleted; repeat `pontoon cluster delete`",
        dir.display()
    );
    Ok(())
}

/// Fails if `dir` has a directory that is not the cluster's, such as a console's or a backup store.
pub fn refuse_foreign(dir: &Path) -> anyhow::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let is_own = ["node-", "shard-", "gateway", "log", "replaced"].contains(&stem);
        ensure!(
            is_own || !entry.file_type()?.is_dir(),
            "{} would be deleted with the cluster; move or delete it first",
            entry.path().display()
        );
    }
    Ok(())
}

/// Stops the cluster for good.
pub async fn stop(dir: &Path) -> anyhow::Result<()> {
    replace(&dir.join(MARKER), b"", true)?;
    // A container that this cannot reach has an unreadable disk, which blocks the deletion.
    Cluster::at(dir).stop().await?;
    Ok(())
}

pub fn settle(dir: &Path) -> anyhow::Result<()> {
    replace(&dir.join(MARKER), SETTLED, true)
}

/// Deletes the cluster's containers, volumes and directory.
pub async fn destroy(dir: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::at(dir);
    if fs::exists(&dir.join(spec::FILE))? {
        cluster.stop().await?;
        cluster.purge().await?;
        std::fs::remove_file(dir.join(spec::FILE))?;
    }

    remove_content(dir).with_context(|| format!("cannot delete {}", dir.display()))?;
    // A mount point stays, empty.
    let _ = std::fs::remove_dir(dir);
    Ok(())
}

fn remove_content(dir: &Path) -> std::io::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else if entry.file_name() != MARKER {
            std::fs::remove_file(entry.path())?;
        }
    }
    std::fs::remove_file(dir.join(MARKER))
}
