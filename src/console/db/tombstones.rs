//! The records of deleted services whose backups still exist.
//!
//! Invariant: a tombstone is written in the transaction that removes its service, and is removed
//! when the service has been restored or its backups have been deleted.

use rusqlite::{Connection, OptionalExtension};
use serde::{Deserialize, Serialize};

use pontoon_control::model::{Create, Service};

use super::{SET, Store, kubernetes};

/// The per-service setting that stores a [`Tombstone`].
const TOMBSTONE: &str = "deleted";

/// The details needed to restore a deleted service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    pub spec: Create,
    pub org: String,
    pub release: String,
    pub in_kubernetes: bool,
    pub deleted_ms: i64,
    pub until_ms: i64,
    pub archived_ms: Option<i64>,
}

impl Tombstone {
    /// Builds the tombstone of a service, or returns `None` if it has no backups. Call this before
    /// deleting the service's settings, which it reads.
    pub(super) fn of(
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

        Ok(has_backups.then(|| Tombstone {
            spec: Create {
                name: service.name,
                cloud: service.cloud,
                region: service.region,
                plan: service.plan,
            },
            org: service.org,
            release: service.release,
            in_kubernetes,
            deleted_ms: crate::now_ms(),
            until_ms,
            archived_ms,
        }))
    }

    pub(super) fn insert(&self, db: &Connection, id: &str) -> anyhow::Result<()> {
        let name = format!("{TOMBSTONE}/{id}");
        db.execute(SET, [name, serde_json::to_string(self)?])?;
        Ok(())
    }
}

impl Store {
    pub(crate) fn tombstone(&self, id: &str) -> anyhow::Result<Option<Tombstone>> {
        self.json(&format!("{TOMBSTONE}/{id}"))
    }

    /// All tombstones, with the IDs of their services.
    pub(crate) fn tombstones(&self) -> anyhow::Result<Vec<(String, Tombstone)>> {
        let parse = |(id, text): (String, String)| anyhow::Ok((id, serde_json::from_str(&text)?));
        self.settings(TOMBSTONE)?.into_iter().map(parse).collect()
    }

    pub(crate) fn remove_tombstone(&self, id: &str) -> anyhow::Result<()> {
        self.unset(&format!("{TOMBSTONE}/{id}"))
    }
}
