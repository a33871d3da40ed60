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

use super::process::{Identity, ProcessSpec, Running};

/// How long a process may take to stop before it is killed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay before the second restart. The first one is immediate.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The longest delay before a restart.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);
/// A process that ran this long resets its backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(30);

/// What is wanted of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// It runs; with another number it is begun anew.
    Run(u64),
    /// It ends.
    Stop,
}

/// How a process is begun from now on.
pub type Shared = Arc<Mutex<ProcessSpec>>;

/// What happened to a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// It runs.
    Runs(String, Identity),
    /// It ended.
    Ended(String),
}

/// The pauses between the end of a process and its next beginning.
#[derive(Debug, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// The pause after a process that ran for `uptime`: none the first time, then 100 ms, doubling up to a bound.
    pub fn next(&mut self, uptime: Duration) -> Duration {
        if uptime >= STABLE_UPTIME {
            self.failures = 0;
        }
        let pause = match self.failures {
            0 => Duration::ZERO,
            n => backoff::doubling(RESTART_DELAY, RESTART_DELAY_MAX, n - 1),
        };
        self.failures += 1;
        pause
    }
}

/// Keeps `shared` running as `orders` say. `found` is one that runs already. It is not begun while `lost` says that it
/// must not be.
pub async fn supervise(
    shared: Shared,
    lost: impl Fn() -> Option<&'static str>,
    mut found: Option<Running>,
    events: mpsc::Sender<Event>,
    mut orders: watch::Receiver<Control>,
) {
    let mut pauses = Backoff::default();
    let mut told_lost = false;
    loop {
        // Seen here, so that what is told from now on is told anew.
        if *orders.borrow_and_update() == Control::Stop {
            break;
        }
        let plan = shared.lock().clone();
        if found.is_none()
            && let Some(why) = lost()
        {
            if !std::mem::replace(&mut told_lost, true) {
                tracing::error!(
                    name = plan.name,
                    why,
                    "not starting a node that may have lost votes or writes; replace the node"
                );
            }
            let _ = tokio::time::timeout(RESTART_DELAY_MAX, orders.changed()).await;
            continue;
        }
        let began = Instant::now();
        match found.take().map_or_else(|| Running::begin(&plan), Ok) {
            Ok(mut running) => {
                let _ = events
                    .send(Event::Runs(plan.name.clone(), running.identity.clone()))
                    .await;
                let status = tokio::select! {
                    status = running.wait() => status,
                    _ = orders.changed() => {
                        if !running.stop(STOP_TIMEOUT).await {
                            tracing::warn!(name = plan.name, "killed a process that did not stop within {} s", STOP_TIMEOUT.as_secs());
                        }
                        let _ = events.send(Event::Ended(plan.name.clone())).await;
                        continue;
                    }
                };
                let how = status.map_or_else(|| "unknown status".to_string(), |s| s.to_string());
                let last = if began.elapsed() < Duration::from_secs(3) {
                    last_line(&plan.printed)
                } else {
                    String::new()
                };
                tracing::warn!(
                    name = plan.name,
                    pid = running.identity.pid,
                    how,
                    last,
                    "process exited"
                );
                let _ = events.send(Event::Ended(plan.name.clone())).await;
            }
            Err(error) => {
                tracing::error!(name = plan.name, "cannot start process: {error:#}")
            }
        }
        let pause = pauses.next(began.elapsed());
        if pause > Duration::ZERO {
            tracing::warn!(
                name = plan.name,
                pause_ms = pause.as_millis(),
                "restarting process after a delay"
            );
        }
        let _ = tokio::time::timeout(pause, orders.changed()).await;
    }
    let name = shared.lock().name.clone();
    let _ = events.send(Event::Ended(name)).await;
}

/// The last line that a process printed: usually why it ended.
fn last_line(printed: &Path) -> String {
    let text = std::fs::read(printed).unwrap_or_default();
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
        let mut pauses = Backoff::default();
        let short = Duration::from_secs(1);
        let got: Vec<u128> = (0..9).map(|_| pauses.next(short).as_millis()).collect();
        assert_eq!(got, [0, 100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        for _ in 0..100 {
            assert!(pauses.next(short) <= RESTART_DELAY_MAX);
        }
        assert_eq!(
            pauses.next(STABLE_UPTIME),
            Duration::ZERO,
            "after a stable time it is a first failure again"
        );
    }
}
