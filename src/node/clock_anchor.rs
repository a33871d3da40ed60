//! Saves the clock anchor, which relates the cluster time to this machine's boot clock, across
//! restarts. A node that becomes the leader right after it starts has not received the cluster time
//! from another leader. Without a saved anchor, a cluster in which all nodes restarted would have
//! to rely on their wall clocks.
//!
//! Invariant: a saved anchor is used only until the machine reboots, because a reboot resets the
//! boot clock. The file therefore need not survive a power failure, and is not synced.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use pontoon_common::{background, fs};
use pontoon_engine::Engine;
use pontoon_engine::clock::ClockAnchor;

/// The name of the file in the data directory.
const FILE: &str = "course.json";
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
struct SavedAnchor {
    boot: String,
    course: ClockAnchor,
}

/// Reads the saved clock anchor, if it was saved during the machine boot whose id is `boot`. An
/// unreadable file counts as missing.
pub(crate) fn read(dir: &Path, boot: &str) -> Option<ClockAnchor> {
    let saved: SavedAnchor = serde_json::from_slice(&std::fs::read(dir.join(FILE)).ok()?).ok()?;
    (saved.boot == boot).then_some(saved.course)
}

fn write(dir: &Path, boot: String, anchor: ClockAnchor) -> std::io::Result<()> {
    let text = serde_json::to_vec(&SavedAnchor {
        boot,
        course: anchor,
    })?;
    fs::replace_unsynced(&dir.join(FILE), &text, 0o644)
}

/// Saves the anchor periodically until the engine is dropped. Logs only the first failure.
pub(crate) async fn save_periodically(engine: Weak<Engine>, dir: PathBuf, boot: String) {
    let mut warned = false;
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        let Some(engine): Option<Arc<Engine>> = engine.upgrade() else {
            return;
        };
        let anchor = *engine.course.lock();
        drop(engine);

        let dir = dir.clone();
        let boot = boot.clone();
        let written = background::blocking(move || write(&dir, boot, anchor)).await;
        if let Ok(Err(error)) = written
            && !warned
        {
            warned = true;
            tracing::warn!(%error, "cannot save the clock anchor");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_boot_counts() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path(), "b").is_none());
        let mut anchor = ClockAnchor::default();
        anchor.saw(7_000, 9);
        write(dir.path(), "b".into(), anchor).unwrap();
        assert_eq!(read(dir.path(), "b"), Some(anchor));
        assert!(read(dir.path(), "c").is_none());
        std::fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(read(dir.path(), "b").is_none());
    }
}
