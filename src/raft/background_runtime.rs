//! A runtime for large transfers that are not urgent, such as sending a snapshot to another node.
//!
//! Invariant: it has its own low-priority threads, so neither replication nor clients wait for it.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

use pontoon_common::background;

/// Files read at once: a leader sends to few.
const READERS_MAX: usize = 4;

/// The runtime; its tasks end when it is dropped.
pub struct Bulk {
    /// None where the caller's has one thread for everything.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl Bulk {
    /// Starts it.
    ///
    /// # Errors
    /// When no thread can be made.
    pub fn start() -> io::Result<Bulk> {
        if background::one_thread() {
            return Ok(Bulk {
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
        Ok(Bulk {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// To spawn on it.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Bulk {
    fn drop(&mut self) {
        // Dropped within a task as a rule, where it must not be waited for.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
