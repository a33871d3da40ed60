//! Follows changes of the master key while a node runs.
//!
//! Invariant: no failure here stops the node, which keeps its data key in memory.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use crate::{Source, Unlocked};

const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A key service may charge for each request.
const COMMAND_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Stops the watching thread when it is dropped.
pub struct Watcher {
    _stop: mpsc::Sender<()>,
}

impl Watcher {
    /// Starts a thread that makes `directory` follow the keys of `source`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(directory: Unlocked, source: Source) -> io::Result<Watcher> {
        let interval = match source {
            Source::File(_) => FILE_POLL_INTERVAL,
            Source::Command(_) => COMMAND_POLL_INTERVAL,
        };

        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new().name("disk-key".into());
        thread.spawn(move || {
            let mut last_error = None;
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let result = source
                    .read()
                    .and_then(|keys| directory.follow(&source, keys));
                let error = result.err().map(|error| error.to_string());
                match &error {
                    _ if error == last_error => {}
                    Some(error) => tracing::warn!("keeping the current disk key: {error}"),
                    None => tracing::info!("the disk key is available again"),
                }
                last_error = error;
            }
        })?;
        Ok(Watcher { _stop: stop })
    }
}
