//! Saves the anchor of the cluster time across restarts. A node that becomes the leader right after
//! it starts has not heard the time from another leader. If all nodes restarted, they would
//! otherwise have only their wall clocks.
//!
//! Invariant: a saved anchor is valid only during the same boot of the same machine, whose boot
//! clock keeps running. The file therefore needs no sync.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use pontoon_common::{background, fs};
use pontoon_engine::Engine;
use pontoon_engine::clock::ClockAnchor;

/// The file in a node's data folder.
const FILE: &str = "course.json";
/// How often it is written.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    boot: String,
    course: ClockAnchor,
}

/// What was kept on this boot. A file that cannot be read is as good as none.
pub fn read(dir: &Path, boot: &str) -> Option<ClockAnchor> {
    let kept: Kept = serde_json::from_slice(&std::fs::read(dir.join(FILE)).ok()?).ok()?;
    (kept.boot == boot).then_some(kept.course)
}

fn write(dir: &Path, boot: String, course: ClockAnchor) -> std::io::Result<()> {
    let text = serde_json::to_vec(&Kept { boot, course })?;
    fs::replace_unsynced(&dir.join(FILE), &text, 0o644)
}

/// Keeps it until the engine ends. One that cannot be written is said once.
pub async fn keep(engine: Weak<Engine>, dir: PathBuf, boot: String) {
    let mut said = false;
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        let Some(engine): Option<Arc<Engine>> = engine.upgrade() else {
            return;
        };
        let course = *engine.course.lock();
        drop(engine);
        let dir = dir.clone();
        let boot = boot.clone();
        let written = background::blocking(move || write(&dir, boot, course)).await;
        if let Ok(Err(error)) = written
            && !said
        {
            said = true;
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
        let mut course = ClockAnchor::default();
        course.saw(7_000, 9);
        write(dir.path(), "b".into(), course).unwrap();
        assert_eq!(read(dir.path(), "b"), Some(course));
        assert!(read(dir.path(), "c").is_none());
        std::fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(read(dir.path(), "b").is_none());
    }
}
