//! The records of deleted services whose backups still exist.
//!
//! Invariant: a tombstone is written in the transaction that removes its service, and is removed
//! when the service has been restored or its backups have been deleted.

use rusqlite::{Connection, OptionalExtension, params};
use serde::{Deserialize, Serialize};

use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::service::new_service;
use pontoon_control::model::{Create, DesiredState, Service, Window};

use crate::kubernetes;
use crate::shards::shards_in;
use crate::store::{SET, Store};

/// The per-service setting that stores a [`Tombstone`].
const TOMBSTONE: &str = "deleted";
/// The per-service setting that says whether its disks should be encrypted.
pub const ENCRYPTED_DISKS: &str = "encrypted-disks";
/// The per-service setting that stores its alert rules.
pub const ALERT_RULES: &str = "alerts";
/// The per-service setting that lists its long jobs. A deleted service has it after an undelete.
pub const JOBS: &str = "jobs";

/// The details needed to restore a deleted service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Tombstone {
    pub spec: Create,
    pub org: String,
    pub release: String,
    pub in_kubernetes: bool,
    pub deleted_ms: i64,
    pub until_ms: i64,
    pub archived_ms: Option<i64>,
    /// The number of shards, if there were several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u16>,
    /// Whether its disks were encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted_disks: bool,
    /// Its maintenance window. Earlier releases did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_hour: Option<u8>,
    /// The release of its scheduled upgrade; empty if there was none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub next_release: String,
    /// The value of its setting [`ALERT_RULES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alert_rules: Option<String>,
}

impl Tombstone {
    /// Builds the tombstone of a service, or returns `None` if it has no backups. Call this before
    /// deleting the service's rows and settings, which it reads.
    pub fn of(
        db: &Connection,
        service: Service,
        until_ms: i64,
    ) -> anyhow::Result<Option<Tombstone>> {
        let setting = |name: &str| -> rusqlite::Result<Option<String>> {
            let sql = "SELECT value FROM settings WHERE name = ? || '/' || ?";
            let value = db.query_row(sql, [name, &service.id], |row| row.get(0));
            value.optional()
        };

        let in_kubernetes = setting(kubernetes::STATE)?.is_some();
        let archived_ms: Option<i64> = setting("archived")?.and_then(|at| at.parse().ok());
        let has_backups = if in_kubernetes {
            archived_ms.is_some()
        } else {
            let sql = "SELECT 1 FROM timelines WHERE service = ?";
            db.prepare(sql)?.exists([&service.id])?
        };

        let encrypted_disks = setting(ENCRYPTED_DISKS)?.is_some_and(|value| value == "true");
        let alert_rules = setting(ALERT_RULES)?;
        let count = u16::try_from(shards_in(db, &service.id)?.len())?;
        Ok(has_backups.then(|| Tombstone {
            shards: (count > 1).then_some(count),
            spec: Create {
                name: service.name,
                cloud: service.cloud,
                region: service.region,
                plan: service.plan,
            },
            org: service.org,
            release: service.release,
            in_kubernetes,
            deleted_ms: now_ms(),
            until_ms,
            archived_ms,
            encrypted_disks,
            window: Some(service.window),
            backup_hour: service.backup_hour,
            next_release: service.next_release,
            alert_rules,
        }))
    }

    pub fn insert(&self, db: &Connection, id: &str) -> anyhow::Result<()> {
        let name = format!("{TOMBSTONE}/{id}");
        db.execute(SET, [name, serde_json::to_string(self)?])?;
        Ok(())
    }

    /// Reconstructs the deleted service's record, for use as the source of a fork.
    pub fn service(&self, id: &str) -> Service {
        // The memory size is left at 0, because a fork takes its size from its own plan.
        let details = (&self.spec, 0, self.release.as_str());
        Service {
            wanted: DesiredState::Gone,
            ..new_service(id, &self.org, details)
        }
    }
}

impl Store {
    /// Removes a deleted service with all its shards. Its archives are retained until `until_ms`.
    pub fn forget(&self, id: &str, until_ms: i64) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let shards = shards_in(&tx, id)?;
        let first = shards
            .first()
            .filter(|s| s.id == id && s.wanted == DesiredState::Gone);
        let Some(first) = first else {
            return Ok(());
        };

        let tombstone = Tombstone::of(&tx, first.clone(), until_ms)?;
        for Service { id, .. } in &shards {
            tx.execute("DELETE FROM services WHERE id = ?", [id])?;
            let sql = "INSERT OR REPLACE INTO graves VALUES (?, ?)";
            tx.execute(sql, params![id, until_ms])?;
            tx.execute("DELETE FROM settings WHERE name LIKE '%/' || ?", [id])?;
            tx.execute("DELETE FROM old_passwords WHERE service = ?", [id])?;
        }
        if let Some(tombstone) = tombstone {
            tombstone.insert(&tx, id)?;
        }
        Ok(tx.commit()?)
    }

    pub fn tombstone(&self, id: &str) -> anyhow::Result<Option<Tombstone>> {
        self.json(&format!("{TOMBSTONE}/{id}"))
    }

    /// All tombstones, with the IDs of their services.
    pub fn tombstones(&self) -> anyhow::Result<Vec<(String, Tombstone)>> {
        let parse = |(id, text): (String, String)| anyhow::Ok((id, serde_json::from_str(&text)?));
        self.settings(TOMBSTONE)?.into_iter().map(parse).collect()
    }

    pub fn remove_tombstone(&self, id: &str) -> anyhow::Result<()> {
        self.unset(&format!("{JOBS}/{id}"))?;
        self.unset(&format!("{TOMBSTONE}/{id}"))
    }

    /// Removes the last records of a deleted service, after its archives have been deleted.
    pub fn forget_grave(&self, id: &str) -> anyhow::Result<()> {
        self.remove_tombstone(id)?;
        let sql = "DELETE FROM graves WHERE service = ?";
        self.writer.lock().execute(sql, [id])?;
        Ok(())
    }
}
