//! A runtime for large transfers that are not urgent, such as sending a snapshot to another node.
//!
//! Invariant: the runtime has its own low-priority threads, so neither replication nor clients wait
//! for these transfers.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

use pontoon_common::background;

/// The maximum number of concurrent file reads. It is small because a leader sends snapshots to
/// only a few nodes.
const READERS_MAX: usize = 4;

/// The runtime for bulk transfers. Dropping it cancels its tasks.
pub(crate) struct BackgroundRuntime {
    /// `None` in the simulation, which runs everything on the caller's runtime.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl BackgroundRuntime {
    /// Starts the runtime.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub(crate) fn start() -> io::Result<BackgroundRuntime> {
        if background::one_thread() {
            return Ok(BackgroundRuntime {
                runtime: None,
                handle: Handle::current(),
            });
        }

        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(READERS_MAX)
            .thread_name("bulk")
            .on_thread_start(|| background::lower_priority(background::NICENESS))
            .enable_all()
            .build()?;
        Ok(BackgroundRuntime {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// A handle for spawning tasks on the runtime.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        // This usually runs inside a task, which must not block on the shutdown.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
