//! Runs the store's writer as a task, for the simulation, which has no threads.
//!
//! It performs the same steps as the thread, each at one instant of simulated time. When its
//! runtime is dropped it writes nothing more, as in a crash.

use std::sync::Arc;
use std::time::Duration;

use pontoon_common::background::SimulatedLatency;

use super::writer::Shared;

/// How often is looked whether rows have waited long enough.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The writer's task, until it is told to close or has failed.
pub(super) async fn write(shared: Arc<Shared>, pace: SimulatedLatency) {
    loop {
        let _ = tokio::time::timeout(FLUSH_POLL_INTERVAL, shared.bell.notified()).await;
        if !shared.due() {
            continue;
        }
        tokio::time::sleep(pace()).await;
        while shared.due() {
            let ended = match shared.turn() {
                Ok(true) => continue,
                Ok(false) => Ok(()),
                Err(error) => Err(error),
            };
            return shared.end(ended);
        }
    }
}
