//! The records of a service with shards. Each shard has a row of its own in `services`.
//!
//! Invariants:
//! - The rows of a service change in one transaction. Only their IDs, ports and pending restores
//!   differ.
//! - While shard 0 restores the whole service, the other shards' pending restore is a marker that
//!   no earlier request has used.

use rusqlite::Connection;

use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::combinations::RESTORE_DURING_RESHARDING;
use pontoon_control::model::Service;
use pontoon_control::shards;

use crate::kubernetes::STATE;
use crate::resharding;
use crate::store::{Store, service};

/// The SQL condition for the row with the ID `?1` and, if that is shard 0, those of the other
/// shards. `.` is the ASCII character after `-`.
pub(crate) const ALL_SHARDS: &str = "(id = ?1 OR id > ?1 || '-shard-' AND id < ?1 || '-shard.')";
/// The start of the marker in `restore`.
const JOINT_RESTORE: &str = "with shard 0, request ";

/// Whether shard 0 is restoring this other shard, as part of the whole service.
pub fn is_in_joint_restore(shard: &Service) -> bool {
    shard.restore.starts_with(JOINT_RESTORE)
}

pub(crate) fn shards_in(db: &Connection, id: &str) -> rusqlite::Result<Vec<Service>> {
    let sql = format!("SELECT * FROM services WHERE {ALL_SHARDS} ORDER BY length(id), id");
    let mut query = db.prepare(&sql)?;
    let rows = query.query_map([shards::service_of(id)], service)?;
    rows.collect()
}

/// Returns the number of shards of the service `id`, unless it is too busy to restore `count`.
fn check_restorable(db: &Connection, id: &str, count: u16) -> Result<u16, Error> {
    let shards = shards_in(db, id).map_err(anyhow::Error::from)?;
    let existing = shards.len() as u16;

    let sql = "SELECT EXISTS (SELECT 1 FROM settings WHERE name = ?)";
    let is_in_kubernetes = db.query_row(sql, [format!("{STATE}/{id}")], |row| row.get(0));
    let is_in_kubernetes: bool = is_in_kubernetes.map_err(anyhow::Error::from)?;

    let obstacle = if is_in_kubernetes && resharding::read(db, id)?.is_some() {
        RESTORE_DURING_RESHARDING.reason
    } else if existing.max(count) > 1 && shards.iter().any(|shard| !shard.restore.is_empty()) {
        "a restore is already in progress; try again when it has finished"
    } else {
        return Ok(existing);
    };
    Err(Error::Conflict(obstacle.into()))
}

impl Store {
    /// The shards of the service to which `id` belongs, by number. A service without shards counts
    /// as one, and an unknown service as none.
    pub fn shards(&self, id: &str) -> anyhow::Result<Vec<Service>> {
        Ok(shards_in(&self.reader.lock(), id)?)
    }

    /// The IDs of all shards of the service to which `id` belongs, even if it has been deleted.
    pub fn shard_ids(&self, id: &str) -> anyhow::Result<Vec<String>> {
        let service = shards::service_of(id);
        let count = match self.shards(service)?.len() {
            0 => self.tombstone(service)?.and_then(|t| t.shards).unwrap_or(1),
            count => count.try_into()?,
        };
        Ok(shards::ids_of(service, count))
    }

    /// The number of the shard `id`; `None` if the service has no shards.
    pub fn shard_number(&self, id: &str) -> anyhow::Result<Option<u16>> {
        Ok((self.shard_ids(id)?.len() > 1).then(|| shards::split(id).1))
    }

    /// Fails if the whole service `id` cannot be restored in place at the moment.
    pub fn check_restorable(&self, id: &str) -> Result<(), Error> {
        check_restorable(&self.reader.lock(), id, 1).map(drop)
    }

    /// Sets the target of a pending restore of the whole service `id`, and adds shards until it has
    /// `count`. Returns their IDs. `port` chooses a port that is not among the given ones. A change
    /// of the number of shards ends here, because the restored data decides that number.
    pub fn begin_restore(
        &self,
        id: &str,
        to: &str,
        count: u16,
        port: impl Fn(&[u16]) -> anyhow::Result<Option<u16>>,
    ) -> Result<Vec<String>, Error> {
        let mut db = self.writer.lock();
        let tx = db.transaction().map_err(anyhow::Error::from)?;
        let existing = check_restorable(&tx, id, count)?;
        resharding::end(&tx, id, now_ms())?;
        let added = resharding::add_shards(&tx, id, existing..count, port)?;

        let marker = format!("{JOINT_RESTORE}{:016x}", rand::random::<u64>());
        let sql = format!("UPDATE services SET restore = iif(id = ?1, ?2, ?3) WHERE {ALL_SHARDS}");
        let updated = tx.execute(&sql, [id, to, &marker]);
        updated
            .and_then(|_| tx.commit())
            .map_err(anyhow::Error::from)?;
        Ok(added)
    }

    /// The shards that a restore of `id` replaces: all, or only that one.
    pub fn restored_with(&self, id: &str) -> anyhow::Result<Vec<Service>> {
        let mut shards = self.shards(id)?;
        if shards::service_of(id) != id || !shards.iter().any(is_in_joint_restore) {
            shards.retain(|shard| shard.id == id);
        }
        Ok(shards)
    }

    /// Clears the pending restore, unless its target has changed from `to` in the meantime.
    pub fn end_restore(&self, id: &str, to: &str) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let sql = "UPDATE services SET restore = '' WHERE id = ?1 AND restore = ?2";
        if tx.execute(sql, [id, to])? > 0 {
            let sql = format!(
                "UPDATE services SET restore = '' WHERE {ALL_SHARDS} AND instr(restore, ?2) = 1"
            );
            tx.execute(&sql, [id, JOINT_RESTORE])?;
        }
        Ok(tx.commit()?)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::model::{Create, DesiredState};

    use super::*;

    #[test]
    fn the_rows_of_a_service_change_together() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        let create = Create {
            name: "sessions".into(),
            cloud: "aws".into(),
            region: "us-east-1".into(),
            plan: "premium".into(),
        };
        for (id, port, count) in [("s-1", 7000, 12), ("s-1-other", 7100, 1)] {
            let details = (&create, 1024, "console");
            let created = store.create_shards(id, "main", details, 7, count, |_| Ok(port));
            created.unwrap();
        }
        let ports = store
            .shards("s-1-shard-3")
            .unwrap()
            .into_iter()
            .map(|s| s.port);
        assert!(ports.eq(7000..7012));
        assert_eq!(store.shard_number("s-1").unwrap(), Some(0));
        assert_eq!(store.shard_number("s-1-other").unwrap(), None);

        store.set_restore("s-1", "newest").unwrap();
        assert_eq!(store.restored_with("s-1").unwrap().len(), 1);
        let begin = |count| store.begin_restore("s-1", "index=1", count, |_| Ok(Some(7012)));
        assert!(begin(1).is_err());
        store.end_restore("s-1", "newest").unwrap();
        assert_eq!(begin(13).unwrap(), ["s-1-shard-12"]);
        assert!(is_in_joint_restore(&store.shards("s-1").unwrap()[12]));
        store.remove_shards("s-1", 12, 9).unwrap();
        store.end_restore("s-1", "newest").unwrap();
        assert_eq!(store.restored_with("s-1").unwrap().len(), 12);
        store.end_restore("s-1", "index=1").unwrap();
        assert!(
            store
                .services()
                .unwrap()
                .iter()
                .all(|s| s.restore.is_empty())
        );

        store.archived("s-1", "c-1", 1).unwrap();
        store.want("s-1", DesiredState::Gone).unwrap();
        store.forget("s-1", 9).unwrap();
        assert_eq!(store.services().unwrap()[0].wanted, DesiredState::On);
        assert_eq!(store.services().unwrap().len(), 1);
        assert_eq!(store.shard_ids("s-1").unwrap().len(), 12);
        assert_eq!(store.graves(9).unwrap().len(), 12);
        assert_eq!(store.tombstones().unwrap().len(), 1);
    }
}
