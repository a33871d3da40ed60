//! The retention of the events that record uses of the command prompt.
//!
//! Invariant: these events have a limit of their own, and do not count toward the limit of the
//! other events. No amount of commands can therefore delete the record of anything else.

use rusqlite::{Connection, params};

/// The kind of these events. The partial index `other_events_of_org` and its query spell it out.
pub const COMMAND: &str = "command";
/// Maximum number of command events kept per organization. The oldest are deleted.
const COMMAND_EVENTS_MAX: i64 = 10_000;

/// Deletes an organization's oldest command events beyond the limit.
pub(crate) fn prune(db: &Connection, org: &str) -> rusqlite::Result<()> {
    let sql = "DELETE FROM events WHERE org = ?1 AND kind = ?2 AND id <= (SELECT id FROM events
               WHERE org = ?1 AND kind = ?2 ORDER BY id DESC LIMIT 1 OFFSET ?3)";
    db.execute(sql, params![org, COMMAND, COMMAND_EVENTS_MAX])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use pontoon_console_provisioning::limits::EVENTS_MAX;
    use pontoon_console_provisioning::names::MAIN;

    use super::*;
    use crate::store::{Store, automatic};

    #[test]
    fn commands_and_other_events_do_not_displace_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        let limits = [("power", EVENTS_MAX), (COMMAND, COMMAND_EVENTS_MAX)];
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
