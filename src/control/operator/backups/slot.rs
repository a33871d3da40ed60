//! A slot for one background task, whose result is collected by a later reconcile pass.
//!
//! Invariant: dropping the slot aborts its task.

use std::time::{Duration, Instant};

use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::JoinSet;

use super::error::Error;

#[derive(Default)]
pub(super) struct Slot(Option<Task>);

struct Task {
    running: JoinSet<()>,
    result: oneshot::Receiver<(Result<(), Error>, Duration)>,
}

impl Slot {
    pub(super) fn is_free(&self) -> bool {
        self.0.is_none()
    }

    /// Starts `work`, and calls `done` once its result can be collected.
    pub(super) fn start(
        &mut self,
        work: impl Future<Output = Result<(), Error>> + Send + 'static,
        done: impl FnOnce() + Send + 'static,
    ) {
        let (sender, result) = oneshot::channel();
        let mut running = JoinSet::new();
        running.spawn(async move {
            let started = Instant::now();
            let _ = sender.send((work.await, started.elapsed()));
            done();
        });
        self.0 = Some(Task { running, result });
    }

    /// If the task has finished, frees the slot and returns the task's result and duration.
    pub(super) fn collect(&mut self) -> Option<(Result<(), Error>, Duration)> {
        let finished = match self.0.as_mut()?.result.try_recv() {
            Ok(finished) => finished,
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Closed) => {
                let error = Error::Other("internal error; see the operator's log".into());
                (Err(error), Duration::ZERO)
            }
        };
        self.0 = None;
        Some(finished)
    }

    /// Aborts the task and waits until it has stopped.
    pub(super) async fn stop(&mut self) {
        if let Some(mut task) = self.0.take() {
            task.running.shutdown().await;
        }
    }
}
