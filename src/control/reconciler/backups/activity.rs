//! One kind of background task: its running instance, and the backoff after its failures.
//!
//! Invariants: dropping an activity aborts its task. A failure is reported once, however often it
//! recurs. Delays do not depend on the wall clock, which may be set back.

use std::time::{Duration, Instant};

use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::JoinSet;

use pontoon_backup::events::LastFailure;

/// The minimum time before a retry, and before a backup job that a node requests.
pub(super) const PAUSE: Duration = Duration::from_secs(10);
/// The number of consecutive transient failures that are not reported.
const TRANSIENT_FAILURES_MAX: u32 = 2;

/// Why a task has not completed.
#[derive(Debug)]
pub enum Failure {
    /// Another operation, such as a restore, got in the way. This is never reported.
    Interrupted,
    /// A quick retry may succeed, for example with another node.
    Transient(String),
    /// A retry is delayed, because every attempt loads the nodes or the store.
    Lasting(String),
}

struct Task {
    running: JoinSet<()>,
    result: oneshot::Receiver<(Result<(), Failure>, Duration)>,
}

#[derive(Default)]
pub struct Activity {
    task: Option<Task>,
    failures: u32,
    retry_at: Option<Instant>,
    failure: Option<String>,
    reported: LastFailure,
}

impl Activity {
    /// Whether a task was started whose result has not been collected.
    pub fn is_running(&self) -> bool {
        self.task.is_some()
    }

    pub fn is_ready(&self, now: Instant) -> bool {
        !self.is_running() && self.retry_at.is_none_or(|at| now >= at)
    }

    /// The last failure, unless it was too brief to report, or a task has succeeded since.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Starts `work`, and calls `done` once its result can be collected.
    pub fn start<E: Into<Failure>>(
        &mut self,
        work: impl Future<Output = Result<(), E>> + Send + 'static,
        done: impl FnOnce() + Send + 'static,
    ) {
        let (sender, result) = oneshot::channel();
        let mut running = JoinSet::new();
        running.spawn(async move {
            let started = Instant::now();
            let result = work.await.map_err(Into::into);
            let _ = sender.send((result, started.elapsed()));
            done();
        });
        self.task = Some(Task { running, result });
    }

    /// Aborts the task and waits until it has stopped.
    pub async fn stop(&mut self) {
        if let Some(mut task) = self.task.take() {
            task.running.shutdown().await;
        }
    }

    /// Collects the result of a task that is cheap to retry. Returns a failure to report.
    pub fn collect(&mut self, context: &str, now: Instant) -> Option<String> {
        let (result, _) = self.take_result()?;
        self.record(result, context, PAUSE, now)
    }

    /// If the task has finished, returns its result and duration.
    pub(super) fn take_result(&mut self) -> Option<(Result<(), Failure>, Duration)> {
        let finished = match self.task.as_mut()?.result.try_recv() {
            Ok(finished) => finished,
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Closed) => {
                let failure = Failure::Lasting("internal error; see the log".into());
                (Err(failure), Duration::ZERO)
            }
        };
        self.task = None;
        Some(finished)
    }

    /// Schedules the next attempt, after `delay` if the failure lasts. Returns a failure to report.
    pub(super) fn record(
        &mut self,
        result: Result<(), Failure>,
        context: &str,
        delay: Duration,
        now: Instant,
    ) -> Option<String> {
        let (error, is_transient) = match result {
            Err(Failure::Transient(error)) => (error, true),
            Err(Failure::Lasting(error)) => (error, false),
            result => {
                *self = Activity::default();
                self.retry_at = result.is_err().then(|| now + PAUSE);
                return None;
            }
        };

        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(now + if is_transient { PAUSE } else { delay });
        let message = format!("{context}: {error}");
        if is_transient && self.failures <= TRANSIENT_FAILURES_MAX {
            tracing::info!(error = message, "retrying a backup");
            return None;
        }

        self.failure = Some(message.clone());
        self.reported.record(message)
    }

    pub(super) fn pause(&mut self, now: Instant) {
        self.retry_at = Some(now + PAUSE);
    }

    pub(super) fn retry_now(&mut self) {
        self.retry_at = None;
    }

    /// Ends the delay and lets the same failure be reported again, because the task has a new
    /// subject.
    pub(super) fn start_over(&mut self) {
        self.retry_now();
        self.reported = LastFailure::default();
    }
}
