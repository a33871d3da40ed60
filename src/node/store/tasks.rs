//! Runs the store's writer as a task, for the simulation, which has no threads.
//!
//! The task performs the same steps as the writer thread, but a step takes no simulated time. When
//! the task's runtime is dropped, nothing more is written, as in a crash.

use std::sync::Arc;
use std::time::Duration;

use pontoon_common::background::SimulatedLatency;

use super::writer::Shared;

/// How often the task checks whether a flush is due.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the writer until the store is closed or fails.
pub(super) async fn run_writer(shared: Arc<Shared>, latency: SimulatedLatency) {
    loop {
        let _ = tokio::time::timeout(FLUSH_POLL_INTERVAL, shared.wake_task.notified()).await;
        if !shared.has_work() {
            continue;
        }

        tokio::time::sleep(latency()).await;
        while shared.has_work() {
            let result = match shared.process_queue() {
                Ok(true) => continue,
                Ok(false) => Ok(()),
                Err(error) => Err(error),
            };
            return shared.finish(result);
        }
    }
}
