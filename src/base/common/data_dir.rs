//! The marker files in a node's data directory, which both the node and its supervisor use.
//!
//! Invariant: a file in the data directory records which cluster the data belongs to, and a node
//! that is configured for another cluster refuses to start.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, bail};

use super::fs;

/// The marker file that records which cluster the data directory belongs to.
pub const CLUSTER: &str = "cluster";
/// The marker file of a node that is known never to have been a cluster member. The node removes it
/// at its first start.
pub const NEW: &str = "new";
/// The marker file that a node creates when it finds its data corrupt. Only an administrator
/// removes it.
pub const CORRUPT_MARKER: &str = "damaged";

/// Checks that the directory belongs to `cluster`. An unclaimed directory is assigned to `cluster`.
///
/// # Errors
/// Fails if the directory belongs to another cluster, or if its [`CLUSTER`] file cannot be read or
/// written.
pub fn claim(data_dir: &Path, cluster: &str) -> anyhow::Result<()> {
    if is_claimed(data_dir, cluster)? {
        Ok(())
    } else {
        mark(data_dir, cluster)
    }
}

/// Returns true if the directory belongs to `cluster`, and false if no cluster has claimed it.
///
/// # Errors
/// Fails if the directory belongs to another cluster, or if its [`CLUSTER`] file cannot be read.
pub fn is_claimed(data_dir: &Path, cluster: &str) -> anyhow::Result<bool> {
    let path = data_dir.join(CLUSTER);
    match std::fs::read_to_string(&path) {
        Ok(text) if text.trim() == cluster => Ok(true),
        Ok(text) => bail!(
            "the data in {} belongs to cluster {}, and this node is configured for {cluster}",
            data_dir.display(),
            text.trim()
        ),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e).with_context(|| path.display().to_string()),
    }
}

/// Records that the directory belongs to `cluster`.
pub fn mark(data_dir: &Path, cluster: &str) -> anyhow::Result<()> {
    let path = data_dir.join(CLUSTER);
    let result = fs::replace(&path, format!("{cluster}\n").as_bytes(), 0o644);
    result.with_context(|| path.display().to_string())
}

/// Creates the data directory and syncs its ancestors, so that a power failure cannot lose the
/// directory and the data in it.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn make_folder(data_dir: &Path) -> std::io::Result<()> {
    // Skip the syncs only if the cluster marker file exists. A directory without that file may have
    // been created by a process that did not sync it.
    if data_dir.join(CLUSTER).exists() {
        return Ok(());
    }
    std::fs::create_dir_all(data_dir)?;
    // Ignore errors: an ancestor that cannot be opened was not created by this call.
    for ancestor in data_dir.ancestors().skip(1) {
        let _ = fs::sync_dir(ancestor);
    }
    Ok(())
}

/// Creates the directory of a new node with the [`NEW`] marker, so that the node's first start does
/// not mistake the missing data for a lost disk.
///
/// # Errors
/// Fails if the directory or the marker file cannot be created.
pub fn make_new(data_dir: &Path) -> std::io::Result<()> {
    make_folder(data_dir)?;
    std::fs::write(data_dir.join(NEW), "")
}

/// Removes the [`NEW`] marker file and returns whether it existed. Only a new node's first start
/// can therefore get `true`.
pub fn take_new(data_dir: &Path) -> bool {
    std::fs::remove_file(data_dir.join(NEW)).is_ok()
}

/// Creates the [`CORRUPT_MARKER`] file with a description of the corruption, unless it exists.
pub fn mark_corrupt(data_dir: &Path, what: &str) {
    let path = data_dir.join(CORRUPT_MARKER);
    let write = || -> std::io::Result<()> {
        std::fs::write(&path, format!("{what}\n"))?;
        // Sync the marker, because the node is about to exit and the machine may fail too.
        std::fs::File::open(&path)?.sync_all()?;
        fs::sync_dir(data_dir)
    };

    if !path.exists()
        && let Err(error) = write()
    {
        tracing::error!(path = %path.display(), %error, "cannot write the corruption marker");
    }
}
