//! Records events: in the process log, the metrics, the database and the webhooks' queues.
//!
//! Invariants:
//! - The code that raises an event also sets its structured details, such as the severity. The
//!   event's text is only for display.
//! - An event that cannot be stored is still logged and sent to the webhooks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use url::Url;

use pontoon_console_db::{NewEvent, Store, automatic};
use pontoon_console_provisioning::names::MAIN;
use pontoon_console_provisioning::now_ms;
use pontoon_control::events::{Details, PROBLEM, RESOLVED, Severity};
use pontoon_control::model::Health;

use crate::changes::Changes;
use crate::jobs::Jobs;
use crate::services::Services;
use crate::status_cache::StatusCache;
use crate::webhooks::{EventContext, Hooks, Webhooks};

/// The kinds of events that change who has access to what.
const ACCESS_EVENTS: [&str; 3] = ["members", "webhook", "create"];
/// The kinds of automatic events that concern all shards of a service.
const SERVICE_EVENTS: [&str; 5] = ["password", "import", "data", "delete", "reshard"];
/// The kinds of requested events that concern one shard.
const NODE_REQUESTS: [&str; 3] = ["restart", "hand-over", "recovery"];

/// The text and details of an event that a monitor has raised but not yet recorded.
#[derive(Debug)]
pub struct Report {
    pub text: String,
    pub details: Details,
}

impl Report {
    pub fn new(text: impl Into<String>, details: Details) -> Report {
        Report {
            text: text.into(),
            details,
        }
    }
}

/// Data that accompanies an event without being part of the event log.
#[derive(Default)]
pub struct Attachments {
    /// The name and value of a setting to store in the event's transaction.
    pub setting: Option<(String, String)>,
    /// The field `alert` of the webhooks' JSON payload.
    pub alert: Option<serde_json::Value>,
}

/// Records the events of all services and organizations.
pub struct EventLog {
    store: Arc<Store>,
    status_cache: Arc<StatusCache>,
    changes: Changes,
    jobs: Arc<Jobs>,
    pub webhooks: Webhooks,
    /// Whether access or ownership has changed since the database was last backed up.
    pub access_changed: AtomicBool,
    /// The console's public URL, to which webhook messages link.
    public_url: OnceLock<Url>,
    /// The number of events since the console started, by organization and kind.
    counts: Mutex<BTreeMap<(String, String), u64>>,
}

impl EventLog {
    pub fn new(services: &Services, hooks: Hooks) -> EventLog {
        EventLog {
            store: services.store.clone(),
            status_cache: services.status_cache.clone(),
            changes: services.changes.clone(),
            jobs: services.jobs.clone(),
            webhooks: Webhooks::new(services.store.clone(), hooks),
            access_changed: AtomicBool::new(false),
            public_url: OnceLock::new(),
            counts: Mutex::default(),
        }
    }

    /// Makes later webhook messages link to the pages at `url`. Only the first call has an effect.
    pub fn set_public_url(&self, url: Url) {
        let _ = self.public_url.set(url);
    }

    /// Records an event that no user requested.
    pub fn note(&self, service: Option<&str>, kind: &str, text: &str) {
        self.note_event(automatic(service, kind, text));
    }

    /// Records an event with the default details, such as the severity, for its kind.
    pub fn note_event(&self, event: NewEvent<'_>) {
        self.record_event(now_ms(), event, Details::of(event.kind));
    }

    /// Records a monitor's report about a service.
    pub fn note_report(&self, id: &str, kind: &str, report: Report) {
        let event = automatic(Some(id), kind, &report.text);
        self.record_event(now_ms(), event, report.details);
    }

    /// Records that a restore in place or a recovery has failed.
    pub fn note_failed_restore(&self, id: &str, text: &str) {
        self.note_report(id, PROBLEM, Report::new(text, Details::of_failed_restore()));
    }

    /// Records an event that happened at `at_ms`.
    pub fn record_event(&self, at_ms: i64, event: NewEvent<'_>, details: Details) {
        self.record_event_with(at_ms, event, details, Attachments::default());
    }

    /// Like [`EventLog::record_event`], with attachments. Returns whether the event was stored.
    pub fn record_event_with(
        &self,
        at_ms: i64,
        event: NewEvent<'_>,
        mut details: Details,
        attachments: Attachments,
    ) -> bool {
        let mut text = pontoon_common::secret::redact(event.text);
        let mut mentions = text.split("shard ").skip(1);
        let names_shard = mentions.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
        if let Some(number) = self.shard_of(&event).filter(|_| !names_shard) {
            text = format!("shard {number}: {text}");
        }
        let service = event.service.and_then(|id| self.store.service(id).ok()?);
        let event = NewEvent {
            org: service.as_ref().map_or(event.org, |service| &service.org),
            text: &text,
            ..event
        };

        let overview = event.service.and_then(|id| self.status_cache.overview(id));
        if details.event == PROBLEM
            && overview.is_some_and(|overview| overview.health == Health::Down)
        {
            details.severity = Severity::Critical;
        }

        match (event.service, details.event.as_str()) {
            (Some(id), PROBLEM) => self.jobs.set_problem(id, &text),
            (Some(id), RESOLVED) => self.jobs.set_problem(id, ""),
            _ => {}
        }

        tracing::info!(
            service = event.service,
            kind = event.kind,
            by = event.by,
            "{text}"
        );
        let counter = (event.org.to_string(), event.kind.to_string());
        *self.counts.lock().entry(counter).or_default() += 1;

        let context = EventContext {
            service: service.as_ref(),
            public_url: self.public_url.get(),
            alert: attachments.alert,
        };
        let deliveries = self
            .webhooks
            .hooks
            .deliveries(at_ms, &event, &details, context);
        let setting = attachments.setting;
        let stored = self
            .store
            .add_event(at_ms, event, Some(&details), &deliveries, setting);
        if let Err(error) = &stored {
            tracing::error!(%error, "cannot record an event");
        }
        self.schedule_database_backup(event.kind);
        self.webhooks.hooks.enqueue(&self.store, deliveries);
        self.changes.notify();
        stored.is_ok()
    }

    /// The number of the shard that an event is about. Shard 0 also stands for the whole service.
    fn shard_of(&self, event: &NewEvent<'_>) -> Option<u16> {
        let number = self.store.shard_number(event.service?).ok()??;
        let is_service_wide = if event.by.is_empty() {
            SERVICE_EVENTS.contains(&event.kind)
        } else {
            !NODE_REQUESTS.contains(&event.kind)
        };
        (number > 0 || !is_service_wide).then_some(number)
    }

    /// Brings the next backup forward if an event of this kind needs that.
    fn schedule_database_backup(&self, kind: &str) {
        if ACCESS_EVENTS.contains(&kind) {
            self.access_changed.store(true, Ordering::SeqCst);
        }
    }

    /// An organization's event counts by kind since the console started. The main organization gets
    /// the totals of all organizations.
    pub fn counts_of(&self, org: &str) -> BTreeMap<String, u64> {
        let mut kinds = BTreeMap::<String, u64>::new();
        for ((owner, kind), count) in self.counts.lock().iter() {
            if org == MAIN || owner == org {
                *kinds.entry(kind.clone()).or_default() += count;
            }
        }
        kinds
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::open_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_row_without_details_is_classified_by_its_text() {
        let dir = tempfile::tempdir().unwrap();
        let (_, log) = open_with_one(dir.path());
        let event = automatic(Some("s-1"), PROBLEM, "resolved: a name that a user chose");
        log.store.note(0, event).unwrap();
        log.note_event(event);

        let events = log.store.detailed_events("o-1", None, None, 9).unwrap();
        let severities: Vec<_> = events.iter().map(|e| e.details.severity).collect();
        assert_eq!(severities, [Severity::Warning, Severity::Info]);
    }
}
