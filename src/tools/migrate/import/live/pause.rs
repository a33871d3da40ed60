//! Pauses the source's writers for a cut-over.
//!
//! **Invariant**: until the comparison has succeeded, writers are paused for at most
//! [`PAUSE_SLICE`] at a time.

use std::time::Duration;

use anyhow::Context;

use pontoon_psync::Conn;

use super::control::Control;
use super::heartbeat::Heartbeat;
use crate::read::reply::ask_optional;

/// Maximum duration of each renewed CLIENT PAUSE. If the importer is killed, the source's writers
/// resume within this time.
const PAUSE_SLICE: Duration = Duration::from_secs(5);

/// Keeps the source's writers paused. Dropping it lets them continue.
pub(crate) struct Pause {
    heartbeat: Option<Heartbeat>,
    /// How long the writers stay paused after a successful cut-over, in milliseconds.
    full_ms: String,
}

impl Pause {
    /// Pauses the writers over a connection that is used for nothing else. The inner error is the
    /// source's refusal.
    pub(crate) fn begin(mut conn: Conn, full: Duration) -> anyhow::Result<Result<Pause, String>> {
        let slice = full.min(PAUSE_SLICE);
        let slice_ms = slice.as_millis().to_string();
        let words: [&[u8]; 4] = [b"CLIENT", b"PAUSE", slice_ms.as_bytes(), b"WRITE"];
        if let Err(error) = ask_optional(&mut conn, &words)? {
            return Ok(Err(error));
        }

        let request = ["CLIENT", "PAUSE", &slice_ms, "WRITE"].map(String::from);
        Ok(Ok(Pause {
            heartbeat: Some(Heartbeat::start(conn, request.into(), slice / 5)),
            full_ms: full.as_millis().to_string(),
        }))
    }

    /// Extends the pause to its full duration, before the final check that no client has written.
    pub(crate) fn extend(&self, control: &mut Control) -> anyhow::Result<()> {
        let words: [&[u8]; 4] = [b"CLIENT", b"PAUSE", self.full_ms.as_bytes(), b"WRITE"];
        let paused = control.conn.ask(&words);
        paused
            .map(drop)
            .context("cannot keep the source's writers paused")
    }

    /// Leaves the source's writers paused for the `--pause` duration, so that the user can point
    /// them at the service.
    pub(crate) fn keep(mut self) {
        if let Some(heartbeat) = self.heartbeat.take() {
            heartbeat.finish(&[b"CLIENT", b"PAUSE", self.full_ms.as_bytes(), b"WRITE"]);
        }
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some(heartbeat) = self.heartbeat.take() {
            heartbeat.finish(&[b"CLIENT", b"UNPAUSE"]);
        }
    }
}
