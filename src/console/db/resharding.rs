//! The record of a change of a service's number of shards.
//!
//! Invariant: while the record exists, the service has a row for each shard that it runs or is
//! about to run. Once shards are being removed, the goal no longer changes.

use std::ops::Range;

use anyhow::Context;
use rusqlite::{Connection, OptionalExtension, params};
use serde::{Deserialize, Serialize};

use pontoon_console_provisioning::Error;
use pontoon_control::model::DesiredState;
use pontoon_control::shards;

use crate::kubernetes::{PENDING, STATE};
use crate::shards::shards_in;
use crate::store::Store;

const RESHARDING: &str = "resharding";
/// The per-service setting with the time at which the last change ended.
const RESHARDED: &str = "resharded";

/// An unfinished change of the number of shards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resharding {
    pub goal: u16,
    /// The number of shards before the change. [`Store::begin_resharding`] sets it.
    pub from: Option<u16>,
    /// A cache may evict the keys that do not fit.
    pub may_evict: bool,
    /// All slots have moved, and the shards without any are being removed.
    pub is_ending: bool,
}

pub(crate) fn read(db: &Connection, id: &str) -> anyhow::Result<Option<Resharding>> {
    let sql = "SELECT value FROM settings WHERE name = ?";
    let text = db.query_row(sql, [format!("{RESHARDING}/{id}")], |row| {
        row.get::<_, String>(0)
    });
    Ok(text
        .optional()?
        .map(|text| serde_json::from_str(&text))
        .transpose()?)
}

fn write(db: &Connection, id: &str, change: Resharding) -> anyhow::Result<()> {
    let row = [
        format!("{RESHARDING}/{id}"),
        serde_json::to_string(&change)?,
    ];
    db.execute("INSERT OR REPLACE INTO settings VALUES (?, ?)", row)?;
    Ok(())
}

/// Ends the unfinished change of the service `id`, if it has one.
pub(crate) fn end(db: &Connection, id: &str, now_ms: i64) -> anyhow::Result<()> {
    let sql = "UPDATE OR REPLACE settings SET name = ?2, value = ?3 WHERE name = ?1";
    let names = [RESHARDING, RESHARDED].map(|name| format!("{name}/{id}"));
    db.execute(sql, params![names[0], names[1], now_ms.to_string()])?;
    Ok(())
}

/// Adds the row of the shard `number`, as a copy of that of shard 0. Without a `port`, the shard
/// runs in Kubernetes.
fn add_shard(db: &Connection, id: &str, number: u16, port: Option<u16>) -> anyhow::Result<String> {
    const COPIED: &str = "name, cloud, region, plan, wanted, org, memory_mib, release, next_release, \
                          window_day, window_hour, backup_hour";
    let shard = shards::id_of(id, number);
    let sql = format!(
        "INSERT INTO services (id, port, created_ms, {COPIED})
         SELECT ?2, COALESCE(?3, (SELECT min(port) - 1 FROM services)), ?4, {COPIED}
         FROM services WHERE id = ?1"
    );
    db.execute(
        &sql,
        params![id, shard, port, pontoon_console_provisioning::now_ms()],
    )?;
    if port.is_none() {
        let row = [&format!("{STATE}/{shard}"), PENDING];
        db.execute("INSERT OR REPLACE INTO settings VALUES (?, ?)", row)?;
    }
    Ok(shard)
}

/// Adds the shards with these `numbers`, and returns their IDs. `port` chooses a port that is not
/// among the given ones, or none in Kubernetes.
pub(crate) fn add_shards(
    db: &Connection,
    id: &str,
    numbers: Range<u16>,
    port: impl Fn(&[u16]) -> anyhow::Result<Option<u16>>,
) -> anyhow::Result<Vec<String>> {
    let add = |number| {
        let mut query = db.prepare("SELECT port FROM services WHERE port > 0")?;
        let taken: Result<Vec<u16>, _> = query.query_map([], |row| row.get(0))?.collect();
        add_shard(db, id, number, port(&taken?)?)
    };
    numbers.map(add).collect()
}

impl Store {
    /// The unfinished change of the service to which `id` belongs.
    pub fn resharding(&self, id: &str) -> anyhow::Result<Option<Resharding>> {
        read(&self.reader.lock(), shards::service_of(id))
    }

    /// The time until which the service `id` may have had other shards than it has now.
    pub fn resharded_ms(&self, id: &str) -> anyhow::Result<Option<u64>> {
        match self.resharding(id)? {
            Some(_) => Ok(Some(u64::MAX)),
            None => self.json(&format!("{RESHARDED}/{id}")),
        }
    }

    /// Records that the service `id` may have got other shards at `now_ms`, without a recorded change.
    pub fn mark_resharded(&self, id: &str, now_ms: i64) -> anyhow::Result<()> {
        self.set_json(&format!("{RESHARDED}/{id}"), &now_ms)
    }

    /// Records a `change`, and adds the shards that it needs. Returns their IDs. `port` chooses a
    /// port that is not among the given ones, or none in Kubernetes.
    pub fn begin_resharding(
        &self,
        id: &str,
        change: Resharding,
        port: impl Fn(&[u16]) -> anyhow::Result<Option<u16>>,
    ) -> Result<Vec<String>, Error> {
        let mut db = self.writer.lock();
        let tx = db.transaction().map_err(anyhow::Error::from)?;
        let shards = shards_in(&tx, id).map_err(anyhow::Error::from)?;
        let first = shards.first().context("the service was deleted")?;

        let obstacle = if read(&tx, id)?.is_some_and(|earlier| earlier.is_ending) {
            Some("the previous change is ending; try again in a moment")
        } else if shards.iter().any(|shard| !shard.restore.is_empty()) {
            Some("a restore is in progress; try again when it has finished")
        } else {
            (first.wanted == DesiredState::Gone).then_some("the service is being deleted")
        };
        if let Some(reason) = obstacle {
            return Err(Error::Conflict(reason.into()));
        }

        let added = add_shards(&tx, id, shards.len() as u16..change.goal, port)?;
        let from = read(&tx, id)?.map_or(Some(shards.len() as u16), |earlier| earlier.from);
        write(&tx, id, Resharding { from, ..change })?;
        tx.commit().map_err(anyhow::Error::from)?;
        Ok(added)
    }

    /// Adds the shard `number`, which already listens on `port`, to the service `id`.
    pub fn adopt_shard(&self, id: &str, number: u16, port: u16) -> anyhow::Result<String> {
        add_shard(&self.writer.lock(), id, number, Some(port))
    }

    /// Records that all slots have moved, unless the `change` has been replaced meanwhile.
    pub fn mark_slots_moved(&self, id: &str, change: Resharding) -> anyhow::Result<()> {
        let db = self.writer.lock();
        if read(&db, id)? != Some(change) {
            return Ok(());
        }
        let is_ending = true;
        write(
            &db,
            id,
            Resharding {
                is_ending,
                ..change
            },
        )
    }

    /// Removes all but the first `count` shards. Their archives are retained until `until_ms`.
    pub fn remove_shards(&self, id: &str, count: u16, until_ms: i64) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        for shard in shards_in(&tx, id)?.iter().skip(count.into()) {
            // A later shard with this ID must not inherit the archives.
            let sql = "INSERT OR REPLACE INTO graves SELECT cluster, ?2 FROM timelines WHERE service = ?1";
            tx.execute(sql, params![shard.id, until_ms])?;
            for sql in [
                "UPDATE timelines SET service = cluster WHERE service = ?",
                "DELETE FROM services WHERE id = ?",
                "DELETE FROM settings WHERE name LIKE '%/' || ?",
            ] {
                tx.execute(sql, [&shard.id])?;
            }
        }
        Ok(tx.commit()?)
    }

    /// Ends the `change`, unless it has been replaced meanwhile. Returns whether it has ended.
    pub fn end_resharding(
        &self,
        id: &str,
        change: Resharding,
        now_ms: i64,
    ) -> anyhow::Result<bool> {
        let db = self.writer.lock();
        if read(&db, id)? != Some(change) {
            return Ok(false);
        }
        end(&db, id, now_ms).map(|()| true)
    }
}
