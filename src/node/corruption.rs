//! Detects disk corruption while a node runs (the scrub), and keeps a node from starting on a
//! corrupt disk.
//!
//! Invariant: once corruption has been found, the node never starts on that disk again, whatever a
//! later check finds. Only an operator removes the marker file. A node whose log has lost a vote or
//! an acknowledged write must not vote.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};

use pontoon_common::background;
use pontoon_common::data_dir::CORRUPT_MARKER;
use pontoon_common::fs::sync_dir;
use pontoon_store::{self as store, Store};
use pontoon_wal::{self as wal, Log};

/// What the copy of the store is called that is read.
const COPY: &str = "scrub";

/// What is wrong, where an error says that a disk lost something.
pub fn damage_in(error: &anyhow::Error) -> Option<String> {
    let found = error.chain().any(|cause| {
        matches!(
            cause.downcast_ref::<wal::Error>(),
            Some(wal::Error::Damage { .. })
        ) || matches!(
            cause.downcast_ref::<store::Error>(),
            Some(store::Error::Damage { .. })
        )
    });
    found.then(|| format!("{error:#}"))
}

/// Notes that a data folder's disk lost something, where that is what an error says. Never replaced.
pub fn note(data_dir: &Path, error: &anyhow::Error) {
    let path = data_dir.join(CORRUPT_MARKER);
    let write = |what: String| -> std::io::Result<()> {
        std::fs::write(&path, what + "\n")?;
        // The node ends now, and its machine may follow.
        File::open(&path)?.sync_all()?;
        sync_dir(data_dir)
    };
    if let Some(what) = damage_in(error)
        && !path.exists()
        && let Err(e) = write(what)
    {
        tracing::error!(path = %path.display(), error = %e, "cannot write the corruption marker");
    }
}

/// Refuses a data folder that was found damaged.
///
/// # Errors
/// What was found.
pub fn refuse(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(CORRUPT_MARKER);
    let what = match std::fs::read_to_string(&path) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        // The disk is a damaged one: that the file is there says enough.
        read => read.unwrap_or_else(|e| format!("cannot read the details ({e})")),
    };
    bail!(
        "this node's disk is marked as corrupt: {}. Replace the node with one that has a new id. \
         To start it on the remaining data anyway, delete {}",
        what.trim(),
        path.display()
    );
}

/// Reads everything on the disk again and again, and returns what was found damaged.
pub async fn scrub(
    log: Log,
    store: Arc<Store>,
    data_dir: PathBuf,
    every: Duration,
) -> anyhow::Error {
    // What a node that was killed left holds the store's old files.
    let _ = std::fs::remove_dir_all(data_dir.join(COPY));
    loop {
        tokio::time::sleep(every).await;
        let log = log.clone();
        let store = store.clone();
        let dir = data_dir.clone();
        let looked = background::blocking(move || look(&log, &store, &dir)).await;
        let looked = looked.map_err(anyhow::Error::from).and_then(|l| l);
        match looked {
            Ok(bytes) => tracing::info!(bytes, "scrub found no corruption"),
            Err(error) if damage_in(&error).is_some() => return error,
            // It may be full, or the node is about to stop: the next look says more.
            Err(error) => tracing::warn!("scrub did not complete: {error:#}"),
        }
    }
}

/// One look at log and store. How many bytes of log were read.
fn look(log: &Log, store: &Store, data_dir: &Path) -> anyhow::Result<u64> {
    let bytes = log.scrub().context("scrub of the log failed")?;
    let copy = data_dir.join(COPY);
    let _ = std::fs::remove_dir_all(&copy);
    let seen = store
        .checkpoint_blocking(&copy)
        .and_then(|_| store.base().verify(&copy).map(drop));
    let removed = std::fs::remove_dir_all(&copy);
    seen.context("scrub of the store failed")?;
    removed.context("cannot delete the scrub's checkpoint")?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_was_found_damaged_is_not_started_on() {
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
