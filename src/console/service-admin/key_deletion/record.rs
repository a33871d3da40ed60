//! The stored record of a running deletion, and the events that report it.
//!
//! Invariants:
//! - The record exists from before the first key is deleted until the outcome is an event, so a
//!   restarted console reports every deletion that it interrupted.
//! - Viewers can read events, so neither the record nor an event contains the pattern or a key.

use serde::{Deserialize, Serialize};

use pontoon_console_db::{NewEvent, Store};
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::EventLog;
use pontoon_control::events::{Details, Severity};

use super::job::{KeyDeletion, Stop};

/// The prefix of the settings that hold the records. The service ID follows it.
const PREFIX: &str = "key-deletion";

/// What is needed to report a deletion.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub service: String,
    pub org: String,
    pub by: String,
    pub db: u32,
    pub matched: u64,
    pub deleted: u64,
}

impl Record {
    fn setting(&self) -> String {
        format!("{PREFIX}/{}", self.service)
    }

    pub(super) fn save(&self, store: &Store) -> anyhow::Result<()> {
        store.set_json(&self.setting(), self)
    }

    pub(super) fn note_start(&self, events: &EventLog) {
        let text = format!("started (keys counted: {})", self.matched);
        self.note(events, Severity::Info, &text);
    }

    /// Records the outcome as an event, and removes the record.
    pub(super) fn close(
        &self,
        store: &Store,
        events: &EventLog,
        last: &KeyDeletion,
        stop: Option<&Stop>,
    ) {
        let bound = if last.deleted_is_minimum {
            "at least "
        } else {
            ""
        };
        let counts = format!(
            "(keys counted: {}, deleted: {bound}{})",
            self.matched, last.deleted
        );
        let (severity, text) = match stop {
            None => (Severity::Info, format!("finished {counts}")),
            Some(Stop::Canceled) => (Severity::Info, format!("canceled {counts}")),
            Some(stop) => (Severity::Warning, format!("is incomplete: {stop} {counts}")),
        };

        self.note(events, severity, &text);
        store.forget_task(&self.setting());
    }

    fn note(&self, events: &EventLog, severity: Severity, outcome: &str) {
        let text = format!("deletion by pattern in database {} {outcome}", self.db);
        let event = NewEvent {
            service: Some(&self.service),
            org: &self.org,
            by: &self.by,
            kind: "data",
            text: &text,
        };
        let mut details = Details::of(event.kind);
        details.severity = severity;
        events.record_event(now_ms(), event, details);
    }
}

/// Reports the deletions that were running when the console stopped. They are not resumed, because
/// their counts may be long out of date.
pub(super) fn report_interrupted(store: &Store, events: &EventLog) -> anyhow::Result<()> {
    for (service, _) in store.settings(PREFIX)? {
        if let Some(record) = store.json::<Record>(&format!("{PREFIX}/{service}"))? {
            let last = KeyDeletion {
                deleted: record.deleted,
                deleted_is_minimum: true,
                ..KeyDeletion::default()
            };
            record.close(
                store,
                events,
                &last,
                Some(&Stop::Fatal("the console restarted")),
            );
        }
    }
    Ok(())
}
