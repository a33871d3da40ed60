//! Records a timeline whose first backup is made after a restore has replaced it.
//!
//! Invariant: a service's timelines are numbered in the order in which its clusters ran.

use crate::store::Store;

const NEXT_NUMBER: &str = "(SELECT 1 + COALESCE(max(number), 0) FROM timelines WHERE service = ?1)";

impl Store {
    /// Inserts `timeline` into the service's history before the timelines in `later`, which must be
    /// sorted oldest first. Does nothing if `timeline` is already recorded.
    pub fn insert_timeline(
        &self,
        id: &str,
        timeline: &str,
        later: &[String],
    ) -> anyhow::Result<()> {
        let insert = format!(
            "INSERT INTO timelines SELECT ?1, {NEXT_NUMBER}, ?2, 0
             WHERE NOT EXISTS (SELECT 1 FROM timelines WHERE service = ?1 AND cluster = ?2)"
        );
        let renumber = format!(
            "UPDATE timelines SET number = {NEXT_NUMBER} WHERE service = ?1 AND cluster = ?2"
        );

        let mut db = self.writer.lock();
        let transaction = db.transaction()?;
        if transaction.execute(&insert, [id, timeline])? > 0 {
            for other in later {
                transaction.execute(&renumber, [id, other])?;
            }
        }
        Ok(transaction.commit()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeline_that_is_archived_late_does_not_become_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        store.archived("s-1", "a", 1).unwrap();
        store.archived("s-1", "c", 1).unwrap();

        for timeline in ["b", "a"] {
            store
                .insert_timeline("s-1", timeline, &["c".into()])
                .unwrap();
        }

        let timelines = store.timelines("s-1").unwrap();
        let names: Vec<&str> = timelines.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["c", "b", "a"]);
    }
}
