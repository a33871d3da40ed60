//! The event log, and the events that wait for delivery to webhooks.
//!
//! Invariants:
//! - An event and its deliveries are stored in one transaction.
//! - Events of earlier releases have no stored details. Theirs are derived on reading, from the
//!   event's kind, requester and text.

use rusqlite::{Connection, Row, params};
use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::limits;
use pontoon_control::events::Details;
use pontoon_control::model::Event;

use crate::destinations;
use crate::store::{ARCHIVED, COMMAND, NewEvent, PASSWORD_READ, SET, SIGN_IN, Store, select};

/// Maximum number of command events kept per organization. They do not count toward the limit of
/// the other events, so that no number of commands can delete the record of anything else.
const COMMAND_EVENTS_MAX: i64 = 10_000;

// These queries name their index, so that fetching a page of events reads only that page's rows.
// SQLite has no statistics from which to choose the right index itself.
const EVENTS_OF_SERVICE: &str = "
    SELECT * FROM events INDEXED BY events_of_service WHERE service = ?1 AND org = ?2";
// A service with shards needs a sort as well, of at most the events that are retained.
const EVENTS_OF_SHARDS: &str = "
    SELECT * FROM events INDEXED BY events_of_service WHERE org = ?2
    AND service >= ?1 AND service < ?1 || '-shard.' AND (service = ?1 OR service > ?1 || '-shard-')";
const EVENTS_OF_ORG: &str = "SELECT * FROM events INDEXED BY events_of_org WHERE org = ?2";
const MATCHING_PAGE: &str = "
    AND id < ?3 AND at_ms >= ?5 AND at_ms < ?6
    AND (?7 = '[]' OR EXISTS (SELECT 1 FROM json_each(?7) WHERE value IN (kind, details ->> 'event')))
    ORDER BY id DESC LIMIT ?4";

/// Selects events. The default selects all.
#[derive(Debug, Clone, Default)]
pub struct EventFilter {
    pub service: Option<String>,
    /// Values of an event's `kind` or `event`. If there is none, every event matches.
    pub kinds: Vec<String>,
    /// The range of times in Unix milliseconds, without its end.
    pub since_ms: Option<i64>,
    pub until_ms: Option<i64>,
    /// Selects the events with lower IDs.
    pub before: Option<i64>,
}

/// An entry in the event log, with its classification.
#[derive(Debug, Serialize, ToSchema)]
pub struct DetailedEvent {
    #[serde(flatten)]
    pub entry: Event,
    #[serde(flatten)]
    pub details: Details,
}

/// A pending HTTP request that delivers one event to one webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// A destination's ID, or a hash of the format and URL of one of the operator's webhooks.
    pub webhook: String,
    /// The event ID that is sent in the webhook's payload.
    pub id: String,
    pub queued_ms: i64,
    pub body: String,
}

impl Store {
    /// Stores an event, and deletes its organization's oldest events beyond the limit.
    pub fn note(&self, at_ms: i64, event: NewEvent<'_>) -> anyhow::Result<()> {
        self.add_event(at_ms, event, None, &[], None)
    }

    /// Like [`Store::note`], but also stores the event's structured details and its webhook
    /// deliveries, and the name and value of a `setting` that changes with it.
    pub fn add_event(
        &self,
        at_ms: i64,
        event: NewEvent<'_>,
        details: Option<&Details>,
        deliveries: &[Delivery],
        setting: Option<(String, String)>,
    ) -> anyhow::Result<()> {
        // Truncate the text: it can quote user input that is as long as a whole request body.
        let text = &event.text[..event.text.floor_char_boundary(limits::EVENT_LEN_MAX)];
        let in_history = NewEvent {
            kind: details.map_or(event.kind, |details| &details.event),
            text,
            ..event
        };
        let details = details.map(serde_json::to_string).transpose()?;

        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        tx.execute(
            "INSERT INTO events (at_ms, service, kind, text, by, org, details) VALUES
             (?1, ?2, ?3, ?4, ?5, COALESCE((SELECT org FROM services WHERE id = ?2), ?6), ?7)",
            params![
                at_ms,
                event.service,
                event.kind,
                text,
                event.by,
                event.org,
                details
            ],
        )?;
        prune(&tx, tx.last_insert_rowid(), event)?;

        for delivery in deliveries {
            // Ignore duplicates, because the same webhook URL may be configured twice.
            tx.execute(
                "INSERT OR IGNORE INTO deliveries VALUES (NULL, ?, ?, ?, ?)",
                params![
                    delivery.webhook,
                    delivery.id,
                    delivery.queued_ms,
                    delivery.body
                ],
            )?;
            destinations::add_pending(&tx, &delivery.webhook, &delivery.id, at_ms, in_history)?;
        }

        if let Some((name, value)) = setting {
            tx.execute(SET, [name, value])?;
        }
        Ok(tx.commit()?)
    }

    /// Returns an organization's newest `count` events, newest first, optionally only those of one
    /// `service`.
    pub fn events(
        &self,
        org: &str,
        service: Option<&str>,
        count: usize,
    ) -> anyhow::Result<Vec<Event>> {
        self.events_before(org, service, None, count)
    }

    /// Like [`Store::events`], limited to IDs below `before`.
    pub fn events_before(
        &self,
        org: &str,
        service: Option<&str>,
        before: Option<i64>,
        count: usize,
    ) -> anyhow::Result<Vec<Event>> {
        let events = self.detailed_events(org, service, before, count)?;
        Ok(events.into_iter().map(|event| event.entry).collect())
    }

    /// Like [`Store::events_before`], but includes each event's structured details.
    pub fn detailed_events(
        &self,
        org: &str,
        service: Option<&str>,
        before: Option<i64>,
        count: usize,
    ) -> anyhow::Result<Vec<DetailedEvent>> {
        let filter = EventFilter {
            service: service.map(String::from),
            before,
            ..EventFilter::default()
        };
        self.matching_events(org, &filter, count)
    }

    /// Returns the newest `count` of an organization's events that match `filter`, newest first.
    pub fn matching_events(
        &self,
        org: &str,
        filter: &EventFilter,
        count: usize,
    ) -> anyhow::Result<Vec<DetailedEvent>> {
        let source = match &filter.service {
            Some(id) if self.shard_number(id)? == Some(0) => EVENTS_OF_SHARDS,
            Some(_) => EVENTS_OF_SERVICE,
            None => EVENTS_OF_ORG,
        };
        let kinds = serde_json::to_string(&filter.kinds)?;
        let count = i64::try_from(count)?;
        let params = params![
            filter.service,
            org,
            filter.before.unwrap_or(i64::MAX),
            count,
            filter.since_ms.unwrap_or(i64::MIN),
            filter.until_ms.unwrap_or(i64::MAX),
            kinds
        ];

        let sql = format!("{source} {MATCHING_PAGE}");
        select(&self.reader.lock(), &sql, params, read_event)
    }

    /// Returns the pending deliveries of all webhooks, oldest first.
    pub fn deliveries(&self) -> anyhow::Result<Vec<Delivery>> {
        let sql = "SELECT * FROM deliveries ORDER BY position";
        select(&self.reader.lock(), sql, [], |row| {
            Ok(Delivery {
                webhook: row.get("webhook")?,
                id: row.get("id")?,
                queued_ms: row.get("queued_ms")?,
                body: row.get("body")?,
            })
        })
    }

    pub fn remove_delivery(&self, delivery: &Delivery) -> anyhow::Result<()> {
        let sql = "DELETE FROM deliveries WHERE webhook = ? AND id = ?";
        self.execute(sql, [&delivery.webhook, &delivery.id])
    }
}

/// Deletes the old events that exceed the retention limits after inserting the event with ID `id`.
fn prune(db: &Connection, id: i64, event: NewEvent<'_>) -> rusqlite::Result<()> {
    if event.kind == ARCHIVED {
        let sql = "DELETE FROM events WHERE service = ? AND kind = ? AND id < ?";
        db.execute(sql, params![event.service, ARCHIVED, id])?;
        return Ok(());
    }

    let sql = "SELECT org FROM events WHERE id = ?";
    let org: String = db.query_row(sql, [id], |row| row.get(0))?;
    if event.kind == COMMAND {
        return prune_kind(db, &org, COMMAND, COMMAND_EVENTS_MAX);
    }
    if [SIGN_IN, PASSWORD_READ].contains(&event.kind) {
        prune_kind(db, &org, event.kind, limits::SIGN_INS_NOTED_MAX)?;
    }

    // Find the cutoff by counting rows instead of subtracting from the ID, because deleted archive
    // events leave large gaps in the IDs.
    let sql = "DELETE FROM events WHERE org = ?1 AND kind != 'command' AND id <=
               (SELECT id FROM events WHERE org = ?1 AND kind != 'command'
                ORDER BY id DESC LIMIT 1 OFFSET ?2)";
    db.execute(sql, params![org, limits::EVENTS_MAX])?;
    Ok(())
}

/// Deletes all but the newest `kept` of an organization's events of one kind.
fn prune_kind(db: &Connection, org: &str, kind: &str, kept: i64) -> rusqlite::Result<()> {
    let sql = "DELETE FROM events WHERE org = ?1 AND kind = ?2 AND id <= (SELECT id FROM events
               WHERE org = ?1 AND kind = ?2 ORDER BY id DESC LIMIT 1 OFFSET ?3)";
    db.execute(sql, params![org, kind, kept])?;
    Ok(())
}

pub(crate) fn read_event(row: &Row<'_>) -> rusqlite::Result<DetailedEvent> {
    let entry = Event {
        id: row.get("id")?,
        at_ms: row.get("at_ms")?,
        service: row.get("service")?,
        kind: row.get("kind")?,
        text: row.get("text")?,
        by: row.get("by")?,
    };

    let stored: Option<String> = row.get("details")?;
    let details = stored
        .and_then(|json| serde_json::from_str(&json).ok())
        .unwrap_or_else(|| Details::of_earlier_release(&entry.kind, &entry.by, &entry.text));
    Ok(DetailedEvent { entry, details })
}

#[cfg(test)]
mod tests {
    use pontoon_console_provisioning::names::MAIN;

    use super::*;
    use crate::store::automatic;

    #[test]
    fn commands_and_other_events_do_not_displace_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        let limits = [("power", limits::EVENTS_MAX), (COMMAND, COMMAND_EVENTS_MAX)];
        let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
                    INSERT INTO events (at_ms, kind, text, by, org)
                    SELECT 0, ?2, '', '', ?3 FROM n";
        for (kind, limit) in limits {
            store
                .writer
                .lock()
                .execute(fill, params![limit, kind, MAIN])
                .unwrap();
        }

        for (kind, _) in limits {
            store.note(0, automatic(None, kind, "one more")).unwrap();
        }

        let events = store.events(MAIN, None, 100_000).unwrap();
        for (kind, limit) in limits {
            let kept = events.iter().filter(|event| event.kind == kind).count();
            assert_eq!(kept as i64, limit, "{kind}");
        }
    }
}
