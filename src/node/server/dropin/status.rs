//! What a drop-in server reports about its backups and its recent events.
//!
//! Invariant: the status page shows both without a login, so they contain no key, user or secret.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use pontoon_common::clock::now_ms;
use pontoon_common::printable::one_line;

use super::process_of;
use crate::Server;

/// How many events a server remembers.
const EVENTS_MAX: usize = 50;
/// The length at which an event or an error is cut off, in bytes.
const TEXT_LEN_MAX: usize = 400;

/// The state of a group's backups, as its primary knows it. Times are Unix milliseconds, or 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    pub error: Option<String>,
    pub full_ms: u64,
    pub archived_ms: u64,
    pub verified_ms: u64,
    /// Describes the backup, verification or restore that is running, if any.
    pub progress: String,
}

impl BackupStatus {
    pub fn name(&self) -> &'static str {
        match self.error {
            Some(_) => "err",
            None if self.full_ms == 0 => "starting",
            None => "ok",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Event {
    pub at_ms: u64,
    pub is_warning: bool,
    pub text: String,
}

/// The newest events of this server and of the other members.
#[derive(Default)]
pub struct Events(Mutex<BTreeSet<Event>>);

/// Makes a text fit into a line of INFO, and into the note that members exchange.
pub fn shortened(text: &str) -> String {
    let mut line = one_line(text);
    line.truncate(line.floor_char_boundary(TEXT_LEN_MAX));
    line
}

impl Events {
    /// Logs and remembers an event.
    pub fn info(&self, text: &str) {
        tracing::info!("{text}");
        self.add(false, text);
    }

    /// Logs and remembers a problem.
    pub fn warn(&self, text: &str) {
        tracing::warn!("{text}");
        self.add(true, text);
    }

    /// Remembers an event that has already been logged.
    pub fn add(&self, is_warning: bool, text: &str) {
        self.merge([Event {
            at_ms: now_ms(),
            is_warning,
            text: shortened(text),
        }]);
    }

    pub fn merge(&self, others: impl IntoIterator<Item = Event>) {
        let mut events = self.0.lock();
        events.extend(others);
        while events.len() > EVENTS_MAX {
            events.pop_first();
        }
    }

    pub fn newest_first(&self) -> Vec<Event> {
        self.0.lock().iter().rev().cloned().collect()
    }
}

/// The fields that a drop-in server adds to `INFO pontoon`.
pub(crate) fn info_fields(server: &Server) -> Vec<(&'static str, String)> {
    let Some(process) = process_of(server) else {
        return Vec::new();
    };
    let status = process.backups.lock().clone();
    let name = status.as_ref().map_or("off", BackupStatus::name);
    let status = status.unwrap_or_default();

    let seconds = |ms: u64| (ms / 1000).to_string();
    let is_restoring = process.is_restoring.load(Relaxed);
    // Clients split a value at commas and equals signs.
    let plain = |text: &str| text.replace(',', ";").replace('=', " ");
    vec![
        ("backup_status", name.into()),
        (
            "backup_last_error",
            plain(&status.error.unwrap_or_default()),
        ),
        ("backup_last_full_time", seconds(status.full_ms)),
        ("backup_last_log_time", seconds(status.archived_ms)),
        ("backup_last_verified_time", seconds(status.verified_ms)),
        ("backup_progress", plain(&status.progress)),
        ("restore_in_progress", u8::from(is_restoring).to_string()),
    ]
}
