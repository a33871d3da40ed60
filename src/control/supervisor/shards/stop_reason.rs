//! Records why the supervisor of a service has stopped, for the commands that were waiting for it.
//!
//! Invariant: a supervisor removes its predecessor's record when it starts. The record is only
//! informational, so a failure to write it never hides the reason from the log.

use std::path::Path;

use pontoon_common::secret;

use crate::liveness::exited_uncleanly;
use crate::spec::replace;

const FILE: &str = "stop-reason";

pub(super) fn clear(dir: &Path) {
    if let Err(error) = super::remove_file(&dir.join(FILE)) {
        tracing::warn!("cannot remove the reason for the last stop: {error:#}");
    }
}

/// Records the `result` with which the supervisor of `dir` is about to stop.
pub(super) fn record(dir: &Path, result: &anyhow::Result<()>) {
    let reason = match result {
        Ok(()) => "its supervisor was asked to stop, by a signal or `pontoon cluster stop`".into(),
        Err(error) => secret::redact(&format!("its supervisor failed: {error:#}")),
    };
    if let Err(error) = replace(&dir.join(FILE), reason.as_bytes(), false) {
        tracing::warn!("cannot record the reason for the stop: {error:#}");
    }
}

/// Explains why the service in `root`, which was running, has no supervisor.
pub fn why_stopped(root: &Path) -> String {
    match std::fs::read_to_string(root.join(FILE)) {
        Ok(reason) if !reason.is_empty() => reason,
        _ if exited_uncleanly(root) => "its supervisor was killed or has crashed, which its log \
                                        or the kernel's may explain"
            .into(),
        _ => "its supervisor has exited, and its log shows why".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StatusFile;

    #[test]
    fn a_request_a_failure_and_a_crash_are_told_apart() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let running = StatusFile {
            running: true,
            ..StatusFile::default()
        };
        running.write(dir).unwrap();

        record(dir, &Ok(()));
        assert!(why_stopped(dir).contains("was asked to stop"));
        record(dir, &Err(anyhow::anyhow!("no port").context("shard 2")));
        assert_eq!(why_stopped(dir), "its supervisor failed: shard 2: no port");
        clear(dir);
        assert!(why_stopped(dir).contains("was killed"));
    }
}
