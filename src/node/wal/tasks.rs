//! Runs the writer and the segment manager as tasks, for the simulation, which has no threads.
//!
//! The tasks perform the same steps as the threads, but a step takes no simulated time. Operations
//! that are submitted during the simulated disk latency form the next batch. When the tasks'
//! runtime is dropped, nothing more is written, as in a crash.

use std::sync::Arc;

use parking_lot::Mutex;

use pontoon_common::background::SimulatedLatency;

use super::writer::Writer;
use super::{Shared, segment_manager};

/// Runs the writer until the log is closed.
pub(super) async fn run_writer(
    writer: Arc<Mutex<Writer>>,
    shared: Arc<Shared>,
    latency: SimulatedLatency,
) {
    loop {
        shared.wake_task.notified().await;
        tokio::time::sleep(latency()).await;

        if !writer.lock().write_queued() {
            return;
        }
    }
}

/// Runs the segment manager until the log is closed.
pub(super) async fn run_segment_manager(shared: Arc<Shared>) {
    loop {
        if let Err(error) = segment_manager::run_once(&shared) {
            tracing::error!(%error, "cannot create or delete a log segment; retrying");
        }
        tokio::time::sleep(segment_manager::SPACE_POLL_INTERVAL).await;
        if shared.inner.lock().closing {
            return;
        }
    }
}
