//! Keeps one process running. A process that exits is restarted: immediately the first time, and
//! then with exponential backoff.
//!
//! Each process has its own task, so one that cannot start does not block the others.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use pontoon_common::backoff;

use super::encryption::KEY_ERROR_FILE;
use super::process::{Identity, ProcessSpec, Running};

/// How long a process may take to stop before it is killed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay before the second restart. The first one is immediate.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The longest delay before a restart.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);
/// A process that ran this long resets its backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(30);

/// The desired state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Control {
    /// Keep the process running. The value counts requested restarts; changing it restarts the
    /// process.
    Run(u64),
    Stop,
}

/// The specification for the next start of a process.
pub(crate) type SharedSpec = Arc<Mutex<ProcessSpec>>;

/// A change in the state of a process, with its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    Started(String, Identity),
    Exited(String),
}

/// Computes the delay before each restart of a process.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Returns the delay before restarting a process that ran for `uptime`: zero at first, then 100
    /// ms, doubling up to `RESTART_DELAY_MAX`.
    pub(crate) fn next(&mut self, uptime: Duration) -> Duration {
        if uptime >= STABLE_UPTIME {
            self.failures = 0;
        }
        let delay = match self.failures {
            0 => Duration::ZERO,
            n => backoff::doubling(RESTART_DELAY, RESTART_DELAY_MAX, n - 1),
        };
        self.failures += 1;
        delay
    }
}

/// Keeps the process that `shared` specifies running until `control` stops it. `adopted` is an
/// instance left running by an earlier supervisor, if any. The process is not started while
/// `data_loss` returns a reason.
pub(crate) async fn supervise(
    shared: SharedSpec,
    data_loss: impl Fn() -> Option<&'static str>,
    mut adopted: Option<Running>,
    events: mpsc::Sender<Event>,
    mut control: watch::Receiver<Control>,
) {
    let mut delays = Backoff::default();
    let mut has_logged_loss = false;
    loop {
        // Mark the value as seen, so that only a later change restarts the process.
        if *control.borrow_and_update() == Control::Stop {
            break;
        }

        let spec = shared.lock().clone();
        if adopted.is_none()
            && let Some(why) = data_loss()
        {
            if !std::mem::replace(&mut has_logged_loss, true) {
                tracing::error!(
                    name = spec.name,
                    why,
                    "not starting a node that may have lost votes or writes; replace the node"
                );
            }
            let _ = tokio::time::timeout(RESTART_DELAY_MAX, control.changed()).await;
            continue;
        }

        let started = Instant::now();
        match adopted.take().map_or_else(|| Running::start(&spec), Ok) {
            Ok(mut running) => {
                let _ = events
                    .send(Event::Started(spec.name.clone(), running.identity.clone()))
                    .await;
                let status = tokio::select! {
                    status = running.wait() => status,
                    _ = control.changed() => {
                        if !running.stop(STOP_TIMEOUT).await {
                            tracing::warn!(name = spec.name, "killed a process that did not stop within {} s", STOP_TIMEOUT.as_secs());
                        }
                        let _ = events.send(Event::Exited(spec.name.clone())).await;
                        continue;
                    }
                };

                if status.and_then(|s| s.code()) == Some(pontoon_disk_key::EXIT_CODE.into()) {
                    record_key_error(&spec);
                }

                let how = status.map_or_else(|| "unknown status".to_string(), |s| s.to_string());
                let last = if let Some(dir) = spec.output.parent().filter(|dir| is_disk_full(dir)) {
                    // The process could not write its own error.
                    format!("the disk of {} is full; free some space", dir.display())
                } else if started.elapsed() < Duration::from_secs(3) {
                    last_line(&spec.output)
                } else {
                    String::new()
                };
                tracing::warn!(
                    name = spec.name,
                    pid = running.identity.pid,
                    how,
                    last,
                    "process exited"
                );
                let _ = events.send(Event::Exited(spec.name.clone())).await;
            }
            Err(error) => {
                tracing::error!(name = spec.name, "cannot start process: {error:#}")
            }
        }

        let delay = delays.next(started.elapsed());
        if delay > Duration::ZERO {
            tracing::warn!(
                name = spec.name,
                pause_ms = delay.as_millis(),
                "restarting process after a delay"
            );
        }
        let _ = tokio::time::timeout(delay, control.changed()).await;
    }

    let name = shared.lock().name.clone();
    let _ = events.send(Event::Exited(name)).await;
}

/// Records in a node's directory that the node has exited because its key is missing or wrong. It
/// is still restarted, because the key may return at any time.
fn record_key_error(spec: &ProcessSpec) {
    let is_node = spec.name.starts_with("node");
    let Some(node_dir) = spec.output.ancestors().nth(2).filter(|_| is_node) else {
        return;
    };

    let line = last_line(&spec.output);
    let error = line.strip_prefix("pontoon: ").unwrap_or(&line);
    let path = node_dir.join(KEY_ERROR_FILE);
    if std::fs::read_to_string(&path).is_ok_and(|recorded| recorded == error) {
        return;
    }

    tracing::warn!(
        name = spec.name,
        "cannot start until it has its key: {error}"
    );
    if let Err(error) = crate::spec::replace(&path, error.as_bytes(), false) {
        tracing::warn!("cannot record that the key is missing or wrong: {error:#}");
    }
}

fn is_disk_full(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|disk| disk.f_blocks > 0 && disk.f_bavail == 0)
}

/// The last line of a process's output, which usually says why it exited.
fn last_line(output: &Path) -> String {
    let text = std::fs::read(output).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines()
        .rev()
        .find(|l| !l.trim().is_empty())
        .unwrap_or("")
        .trim()
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_restart_is_immediate_and_pauses_are_bounded() {
        let mut delays = Backoff::default();
        let short = Duration::from_secs(1);
        let got: Vec<u128> = (0..9).map(|_| delays.next(short).as_millis()).collect();
        assert_eq!(got, [0, 100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        for _ in 0..100 {
            assert!(delays.next(short) <= RESTART_DELAY_MAX);
        }
        assert_eq!(
            delays.next(STABLE_UPTIME),
            Duration::ZERO,
            "after a stable time it is a first failure again"
        );
    }
}
