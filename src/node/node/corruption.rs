//! Detects disk corruption while a node runs (the scrub), and keeps a node from starting on a
//! corrupt disk.
//!
//! Invariant: once corruption has been found, a marker file keeps the node from starting on that
//! disk, even if a later check would pass. Only an administrator removes the marker. The log may
//! have lost a vote or an acknowledged write, so the node must not vote again.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};

use pontoon_common::background;
use pontoon_common::data_dir::{CORRUPT_MARKER, mark_corrupt};
use pontoon_config as config;
use pontoon_raft::group::Group;
use pontoon_store::{self as store, Store};
use pontoon_wal::{self as wal, Log};

/// The directory of the checkpoint that a scrub verifies.
const CHECKPOINT_DIR: &str = "scrub";

/// Returns the error's message if it reports corruption of the log, the store or the data key.
pub fn damage_in(error: &anyhow::Error) -> Option<String> {
    let found = error.chain().any(|cause| {
        matches!(
            cause.downcast_ref::<wal::Error>(),
            Some(wal::Error::Damage { .. })
        ) || matches!(
            cause.downcast_ref::<store::Error>(),
            Some(store::Error::Damage { .. })
        ) || matches!(
            cause.downcast_ref::<pontoon_disk_key::Error>(),
            Some(pontoon_disk_key::Error::Lost { .. })
        )
    });
    found.then(|| format!("{error:#}"))
}

/// Marks a data directory as corrupt, if `error` reports corruption. An existing marker is kept.
pub(crate) fn note(data_dir: &Path, error: &anyhow::Error) {
    if let Some(what) = damage_in(error) {
        mark_corrupt(data_dir, &what);
    }
}

/// Checks that a data directory is not marked as corrupt.
///
/// # Errors
/// Fails if the corruption marker file exists. The message includes the corruption that the marker
/// records.
pub(crate) fn refuse(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(CORRUPT_MARKER);
    let what = match std::fs::read_to_string(&path) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        // The marker itself may be unreadable on a corrupt disk. Its existence is enough.
        read => read.unwrap_or_else(|e| format!("cannot read the details ({e})")),
    };

    bail!(
        "this node's disk is marked as corrupt: {}. Replace the node with one that has a new id. \
         To start it on the remaining data anyway, delete {}",
        what.trim(),
        path.display()
    );
}

/// Runs [`scrub`] at the configured interval. Never returns if scrubbing is disabled.
pub(crate) async fn scrub_if_enabled(config: &config::Node, group: &Group) -> anyhow::Error {
    if config.scrub_interval_s == 0 {
        return std::future::pending().await;
    }

    let data_dir = config.data_dir.clone();
    let interval = Duration::from_secs(config.scrub_interval_s);
    scrub(group.log.clone(), group.store.clone(), data_dir, interval).await
}

/// Verifies the log and the store periodically. Returns only when it finds corruption.
async fn scrub(
    log: Log,
    store: Arc<Store>,
    data_dir: PathBuf,
    interval: Duration,
) -> anyhow::Error {
    // A checkpoint from before a crash would pin the store's obsolete files.
    let _ = std::fs::remove_dir_all(data_dir.join(CHECKPOINT_DIR));

    loop {
        tokio::time::sleep(interval).await;
        let log = log.clone();
        let store = store.clone();
        let dir = data_dir.clone();
        let result = background::blocking(move || scrub_once(&log, &store, &dir)).await;
        let result = result.map_err(anyhow::Error::from).and_then(|l| l);
        match result {
            Ok(bytes) => tracing::info!(bytes, "scrub found no corruption"),
            Err(error) if damage_in(&error).is_some() => return error,
            // The disk may be full or the node may be stopping. The next scrub tries again.
            Err(error) => tracing::warn!("scrub did not complete: {error:#}"),
        }
    }
}

/// Verifies the log and the store once. Returns the number of log bytes that were read.
fn scrub_once(log: &Log, store: &Store, data_dir: &Path) -> anyhow::Result<u64> {
    let bytes = log.scrub().context("scrub of the log failed")?;

    let checkpoint = data_dir.join(CHECKPOINT_DIR);
    let _ = std::fs::remove_dir_all(&checkpoint);
    let verified = store
        .checkpoint_blocking(&checkpoint)
        .and_then(|position| store::integrity::verify(&*store.backend(), &checkpoint, &position));
    let removed = std::fs::remove_dir_all(&checkpoint);
    verified.context("scrub of the store failed")?;
    removed.context("cannot delete the scrub's checkpoint")?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_marked_as_corrupt_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        refuse(dir.path()).unwrap();
        note(dir.path(), &anyhow::anyhow!("no room"));
        refuse(dir.path()).unwrap();

        let damage = wal::Error::Damage {
            file: "7.log".into(),
            offset: 9,
            what: "a bit".into(),
        };
        note(dir.path(), &anyhow::Error::from(damage).context("the log"));
        let why = refuse(dir.path()).unwrap_err().to_string();
        assert!(why.contains("7.log is corrupt at byte 9"), "{why}");
        assert!(why.contains("anyway, delete"), "{why}");

        std::fs::write(dir.path().join(CORRUPT_MARKER), b"\xff").unwrap();
        let why = refuse(dir.path()).unwrap_err().to_string();
        assert!(why.contains("cannot read the details"), "{why}");
    }
}
