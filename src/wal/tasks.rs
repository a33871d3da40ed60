//! Runs the writer and the segment manager as tasks, for the simulation, which has no threads.
//!
//! They perform the same steps as the threads, each at one instant of simulated time. Operations
//! that are submitted while the disk is busy form the next batch. When their runtime is dropped
//! they write nothing more, as in a crash.

use std::sync::Arc;

use pontoon_common::background::SimulatedLatency;

use super::writer::{Writer, stop, take_now};
use super::{Shared, segment_manager};

/// The writer's task, until the log is closed or a write fails.
pub(super) async fn write(mut writer: Writer, shared: Arc<Shared>, pace: SimulatedLatency) {
    loop {
        shared.bell.notified().await;
        tokio::time::sleep(pace()).await;
        let (batch, closing) = {
            let mut inner = shared.inner.lock();
            (take_now(&mut inner), inner.closing)
        };
        if let Some(batch) = batch
            && let Err(error) = writer.turn(batch)
        {
            stop(&shared, error);
            return;
        }
        if closing {
            return;
        }
    }
}

/// The keeper's task.
pub(super) async fn keep(shared: Arc<Shared>) {
    loop {
        if let Err(error) = segment_manager::once(&shared) {
            tracing::error!(%error, "cannot create or delete a log segment; retrying");
        }
        tokio::time::sleep(segment_manager::SPACE_POLL_INTERVAL).await;
        if shared.inner.lock().closing {
            return;
        }
    }
}
