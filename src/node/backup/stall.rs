//! Detects a restore or verification that has stopped making progress.
//!
//! No fixed timeout suits backups of both 100 MiB and 64 GiB. Every phase of a restore or
//! verification reads or writes files, so progress is measured by the I/O counters in
//! `/proc/PID/io`.

use std::time::Duration;

use super::schedule::VERIFY_TIMEOUT;

/// How long a backup, verification or restore may make no progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Minimum number of bytes of I/O per [`STALL_TIMEOUT`] that counts as progress. Even a stalled
/// process does some I/O, for timers and status reports.
const PROGRESS_LEN_MIN: u64 = 4 << 20;

/// Waits until the process `pid` has stalled, and returns the error message.
pub async fn stalled(pid: u32) -> String {
    watch(STALL_TIMEOUT, || transferred(pid)).await
}

async fn watch(interval: Duration, mut count: impl FnMut() -> Option<u64>) -> String {
    let mut before = 0;
    loop {
        tokio::time::sleep(interval).await;
        match count() {
            Some(now) if now >= before + PROGRESS_LEN_MIN => before = now,
            Some(_) => {
                return format!(
                    "made no progress for {} minutes; check the backup store and the disk",
                    interval.as_secs() / 60
                );
            }
            None => {
                tokio::time::sleep(VERIFY_TIMEOUT).await;
                return "timed out".into();
            }
        }
    }
}

/// Returns the number of bytes that a process has read and written, if the kernel counts them.
fn transferred(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let field = |name| {
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        value.parse::<u64>().ok()
    };
    Some(field("rchar: ")? + field("wchar: ")?).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_interval_without_progress_is_a_stall() {
        let mut intervals = 0;
        let count = || {
            intervals += 1;
            Some(PROGRESS_LEN_MIN * u64::min(intervals, 20) + intervals)
        };

        let why = watch(Duration::ZERO, count).await;
        assert!(why.starts_with("made no progress"), "{why}");
        assert_eq!(intervals, 21);
    }
}
