//! Finds a service's failovers and switchovers in the event log, for the markers on its charts.

use rusqlite::params;
use serde::Serialize;
use utoipa::ToSchema;

use crate::events::read_event;
use crate::store::Store;

/// The maximum number of markers returned. Older ones are left out.
const MARKERS_MAX: usize = 100;

/// A change of primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Marker {
    /// The time of the change, in Unix milliseconds.
    pub at_ms: i64,
    /// `failover` or `switchover`.
    pub event: String,
    /// Description of the change and its cause.
    pub text: String,
}

impl Store {
    /// A service's changes of primary from `since_ms` on, oldest first.
    pub fn primary_changes(&self, id: &str, since_ms: i64) -> anyhow::Result<Vec<Marker>> {
        let db = self.writer.lock();
        let mut query = db.prepare(
            "SELECT * FROM events
             WHERE service = ? AND at_ms >= ? AND kind IN ('failover', 'hand-over')
             ORDER BY id DESC",
        )?;
        let mut rows = query.query(params![id, since_ms])?;

        let mut markers = Vec::new();
        while markers.len() < MARKERS_MAX
            && let Some(row) = rows.next()?
        {
            let event = read_event(row)?;
            if event.details.is_primary_change() {
                markers.push(Marker {
                    at_ms: event.entry.at_ms,
                    event: event.details.event,
                    text: event.entry.text,
                });
            }
        }

        markers.sort_by_key(|marker| marker.at_ms);
        Ok(markers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::NewEvent;

    #[test]
    fn each_change_of_the_service_in_the_period_is_one_marker() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        let promoted = "node 2 was promoted";
        let switched = "switchover from node 2 to node 1";
        for (at_ms, service, by, kind, text) in [
            (1, "s-1", "", "failover", promoted),
            (2, "s-1", "", "failover", promoted),
            (3, "s-2", "", "failover", promoted),
            (4, "s-1", "ada", "hand-over", switched),
            (5, "s-1", "", "hand-over", switched),
            (6, "s-1", "", "problem", promoted),
        ] {
            let event = NewEvent {
                service: Some(service),
                org: "main",
                by,
                kind,
                text,
            };
            store.note(at_ms, event).unwrap();
        }

        let markers = store.primary_changes("s-1", 2).unwrap();
        let found: Vec<_> = markers.iter().map(|m| (m.at_ms, &*m.event)).collect();
        assert_eq!(found, [(2, "failover"), (5, "switchover")]);
    }
}
