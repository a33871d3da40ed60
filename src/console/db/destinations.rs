//! Stores the organizations' alert destinations and their delivery history.
//!
//! Invariant: only an existing destination has a history, so the operator's webhooks have none.

use rusqlite::{Connection, params};
use serde::Serialize;
use strum::{EnumString, IntoStaticStr};
use utoipa::ToSchema;

use crate::store::{NewEvent, SET, Store, select};

/// The number of deliveries kept in each destination's history.
const HISTORY_LEN_MAX: i64 = 100;

/// The prefix of the setting `PREFIX/ID` that holds a destination's minimum severity. It is a
/// setting instead of a column, so that the schema version stays the same.
const MIN_SEVERITY: &str = "destination-severity";

/// A stored destination. It does not implement `Debug`, because `url` and `secret` are secrets.
pub struct DestinationRow {
    pub id: String,
    pub org: String,
    pub name: String,
    pub format: String,
    pub url: String,
    pub secret: Option<String>,
    pub by: String,
    pub created_ms: i64,
    pub min_severity: String,
}

/// The status of a delivery. A pending delivery is retried, and a failed one is not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, EnumString, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum DeliveryStatus {
    Pending,
    Delivered,
    Failed,
}

/// The delivery of one event to a destination.
#[derive(Debug, Serialize, ToSchema)]
pub struct DeliveryRecord {
    /// The `id` in the request's body.
    pub id: String,
    /// The time of the event, in Unix milliseconds.
    pub at_ms: i64,
    /// The type of the event, such as `alert`, `resolved` or `test`.
    pub event: String,
    /// The ID of the affected service, if any.
    pub service: Option<String>,
    /// The description of the event.
    pub text: String,
    /// The number of attempts so far.
    pub attempts: u32,
    /// Whether the event was delivered.
    pub status: DeliveryStatus,
    /// The last attempt's HTTP status, or why there was no response.
    pub message: String,
}

impl Store {
    /// Returns the destinations of all organizations, oldest first, except those that the master
    /// key does not decrypt.
    pub fn destinations(&self) -> anyhow::Result<Vec<DestinationRow>> {
        let sql = "SELECT d.*, COALESCE(s.value, 'info') AS min_severity FROM destinations d
             LEFT JOIN settings s ON s.name = ? || '/' || d.id ORDER BY created_ms, id";
        let stored = select(&self.reader.lock(), sql, [MIN_SEVERITY], |row| {
            Ok(DestinationRow {
                id: row.get("id")?,
                org: row.get("org")?,
                name: row.get("name")?,
                format: row.get("format")?,
                url: row.get("url")?,
                secret: row.get("secret")?,
                by: row.get("by")?,
                created_ms: row.get("created_ms")?,
                min_severity: row.get("min_severity")?,
            })
        })?;

        let mut readable = Vec::new();
        for row in stored {
            let secret = row.secret.as_deref().map(|secret| self.decrypt(secret));
            let secret = secret.transpose()?;
            if let Some(url) = self.decrypt(&row.url)?
                && secret != Some(None)
            {
                let secret = secret.flatten();
                readable.push(DestinationRow { url, secret, ..row });
            }
        }
        Ok(readable)
    }

    pub fn add_destination(&self, row: &DestinationRow) -> anyhow::Result<()> {
        let secret = row.secret.as_deref().map(|secret| self.encrypt(secret));
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        tx.execute(
            SET,
            [&format!("{MIN_SEVERITY}/{}", row.id), &row.min_severity],
        )?;
        tx.execute(
            "INSERT INTO destinations VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            params![
                row.id,
                row.org,
                row.name,
                row.format,
                self.encrypt(&row.url)?,
                secret.transpose()?,
                row.by,
                row.created_ms
            ],
        )?;
        Ok(tx.commit()?)
    }

    /// Deletes a destination with its history and its pending deliveries.
    pub fn remove_destination(&self, id: &str) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        tx.execute("DELETE FROM destinations WHERE id = ?", [id])?;
        tx.execute(
            "DELETE FROM settings WHERE name = ? || '/' || ?",
            [MIN_SEVERITY, id],
        )?;
        tx.execute("DELETE FROM delivery_history WHERE destination = ?", [id])?;
        tx.execute("DELETE FROM deliveries WHERE webhook = ?", [id])?;
        Ok(tx.commit()?)
    }

    /// Returns a destination's deliveries, newest first.
    pub fn delivery_history(&self, id: &str) -> anyhow::Result<Vec<DeliveryRecord>> {
        let db = self.reader.lock();
        let sql = "SELECT * FROM delivery_history WHERE destination = ? ORDER BY position DESC";
        let mut query = db.prepare(sql)?;
        let records = query.query_and_then([id], |row| {
            anyhow::Ok(DeliveryRecord {
                id: row.get("id")?,
                at_ms: row.get("at_ms")?,
                event: row.get("event")?,
                service: row.get("service")?,
                text: row.get("text")?,
                attempts: row.get("attempts")?,
                status: row.get::<_, String>("status")?.parse()?,
                message: row.get("message")?,
            })
        })?;
        records.collect()
    }

    /// Adds a delivery that bypassed the queue to the history.
    pub fn add_finished_delivery(
        &self,
        destination: &str,
        record: &DeliveryRecord,
    ) -> anyhow::Result<()> {
        let status: &str = record.status.into();
        let db = self.writer.lock();
        db.execute(
            "INSERT INTO delivery_history
             SELECT NULL, id, ?, ?, ?, ?, ?, ?, ?, ? FROM destinations WHERE id = ?",
            params![
                record.id,
                record.at_ms,
                record.event,
                record.service,
                record.text,
                record.attempts,
                status,
                record.message,
                destination
            ],
        )?;
        Ok(prune(&db, destination)?)
    }

    /// Sets the status of the delivery `id` in the history, and adds to its attempts.
    pub fn update_delivery(
        &self,
        destination: &str,
        id: &str,
        new_attempts: u32,
        status: DeliveryStatus,
        message: &str,
    ) -> anyhow::Result<()> {
        let status: &str = status.into();
        self.execute(
            "UPDATE delivery_history SET attempts = attempts + ?, status = ?, message = ?
             WHERE destination = ? AND id = ?",
            params![new_attempts, status, message, destination, id],
        )
    }
}

/// Adds the pending delivery `id` to the history, if `webhook` is a destination's ID.
pub(crate) fn add_pending(
    db: &Connection,
    webhook: &str,
    id: &str,
    at_ms: i64,
    event: NewEvent<'_>,
) -> rusqlite::Result<()> {
    db.execute(
        "INSERT INTO delivery_history (destination, id, at_ms, event, service, text)
         SELECT id, ?, ?, ?, ?, ? FROM destinations WHERE id = ?",
        params![id, at_ms, event.kind, event.service, event.text, webhook],
    )?;
    prune(db, webhook)
}

/// Deletes the oldest history beyond the limit. The one delivery that is being retried is kept,
/// because its message explains why the others wait.
fn prune(db: &Connection, destination: &str) -> rusqlite::Result<()> {
    db.execute(
        "DELETE FROM delivery_history
         WHERE destination = ?1 AND NOT (status = 'pending' AND attempts > 0) AND position <= (
             SELECT position FROM delivery_history WHERE destination = ?1
             ORDER BY position DESC LIMIT 1 OFFSET ?2)",
        params![destination, HISTORY_LEN_MAX],
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::automatic;

    #[test]
    fn the_history_is_bounded_but_keeps_the_delivery_that_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        let sql = "PRAGMA synchronous = OFF;
                   INSERT INTO destinations VALUES ('d-1', 'main', 'ops', 'json', '', '', '', 0)";
        store.writer.lock().execute_batch(sql).unwrap();
        let add = |number: i64| {
            let event = automatic(None, "alert", "");
            add_pending(
                &store.writer.lock(),
                "d-1",
                &number.to_string(),
                number,
                event,
            )
            .unwrap();
        };

        add(0);
        store
            .update_delivery("d-1", "0", 1, DeliveryStatus::Pending, "")
            .unwrap();
        (1..=150).for_each(add);
        let history = store.delivery_history("d-1").unwrap();
        assert!(
            history
                .iter()
                .map(|record| record.at_ms)
                .eq((51..=150).rev().chain([0]))
        );

        store.remove_destination("d-1").unwrap();
        add(151);
        assert!(store.delivery_history("d-1").unwrap().is_empty());
    }
}
