//! The files through which another process asks a supervisor for a new copy of a service that has
//! no primary. A primary would store that request in its log.
//!
//! Invariant: a request is tried once. It never waits to replace data that has returned since.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};

use crate::replaced::unless_missing;
use crate::spec;

/// Holds the other region's endpoint, if the requester knows it.
const REQUESTED: &str = "resync-requested";
/// The request after the supervisor has accepted it.
const RUNNING: &str = "resync-running";
/// Holds the reason why the last request was refused, or has failed.
const FAILED: &str = "resync-failed";

/// How long the supervisor may take to ask the other region.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn remove(root: &Path, name: &str) -> anyhow::Result<()> {
    let path = root.join(name);
    unless_missing(std::fs::remove_file(&path), &path)
}

/// A request that is withdrawn when the requester stops waiting.
struct Pending<'a>(&'a Path);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        // The supervisor checks a request that remains like any other.
        let _ = remove(self.0, REQUESTED);
    }
}

/// Asks the supervisor of `root` for a new copy, and waits until that has started. `peer` is the
/// other region's endpoint, or empty.
///
/// # Errors
/// Fails with the supervisor's reason if it refuses, or if it does not answer.
pub(crate) async fn request(root: &Path, peer: &str) -> anyhow::Result<()> {
    clear_failure(root)?;
    spec::replace(&root.join(REQUESTED), peer.as_bytes(), false)?;
    let _pending = Pending(root);

    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while requested(root).is_some() {
        if Instant::now() >= deadline {
            bail!(
                "nothing was changed, because the service has no primary, and its supervisor does \
                 not answer; stop the service, start it with this release, and try again"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    failure(root).map_or(Ok(()), |text| Err(anyhow!(text)))
}

/// The endpoint in the request that awaits the supervisor of `root`, if there is one.
pub fn requested(root: &Path) -> Option<String> {
    std::fs::read_to_string(root.join(REQUESTED)).ok()
}

/// Accepts the request, with the lock of [`super::try_lock`]. Returns false if it was withdrawn.
pub fn accept(root: &Path) -> anyhow::Result<bool> {
    match std::fs::rename(root.join(REQUESTED), root.join(RUNNING)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        renamed => renamed.map(|()| true).context(REQUESTED),
    }
}

/// Whether the supervisor has stopped the nodes for a copy.
pub fn is_running(root: &Path) -> bool {
    root.join(RUNNING).exists() && super::is_locked(root)
}

/// Ends the request, with the reason if it was refused or has failed.
pub fn end(root: &Path, failure: Option<&str>) -> anyhow::Result<()> {
    if let Some(text) = failure {
        spec::replace(&root.join(FAILED), text.as_bytes(), false)?;
    }
    remove(root, REQUESTED)?;
    remove(root, RUNNING)
}

/// Why the last request was refused or has failed, unless the service has had a primary since.
pub fn failure(root: &Path) -> Option<String> {
    std::fs::read_to_string(root.join(FAILED)).ok()
}

pub fn clear_failure(root: &Path) -> anyhow::Result<()> {
    remove(root, FAILED)
}
