//! Tracks which services should have encrypted disks, and which disks they have.
//!
//! Invariant: without a record in the database, a service's directory or `Cache` decides. Neither
//! the loss of the database nor a console without a key ever turns encryption off.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use pontoon_console_db::{ENCRYPTED_DISKS, Store};
use pontoon_control::encryption::{EncryptionStatus, NodeDisk};
use pontoon_control::shards::service_of;
use pontoon_supervisor::DiskKey;

use crate::changes::Changes;

/// What the reconciler or the monitor of one shard has last seen.
#[derive(Clone, PartialEq, Eq)]
pub struct ObservedDisks {
    /// Whether new nodes get a key.
    pub has_key: bool,
    /// The fingerprint of the current master key, if that is known.
    pub key_id: Option<String>,
    pub disks: Vec<NodeDisk>,
}

/// The desired and the observed encryption of all services.
pub struct Encryptions {
    store: Arc<Store>,
    changes: Changes,
    key: OnceLock<DiskKey>,
    observed: Mutex<BTreeMap<String, ObservedDisks>>,
}

fn record_name(id: &str) -> String {
    format!("{ENCRYPTED_DISKS}/{}", service_of(id))
}

impl Encryptions {
    pub(crate) fn new(store: Arc<Store>, changes: Changes) -> Encryptions {
        Encryptions {
            store,
            changes,
            key: OnceLock::new(),
            observed: Mutex::default(),
        }
    }

    /// Sets the console's key. Only the first call has an effect.
    pub fn set_key(&self, key: DiskKey) {
        // Start the first read, so that an unstable command is known before a service asks for it.
        self.key.get_or_init(|| key).latest();
    }

    /// The console's key, if it has one.
    pub fn key(&self) -> Option<&DiskKey> {
        self.key.get()
    }

    /// Whether encryption was requested for the service of the shard `id`, if that is recorded.
    pub fn requested(&self, id: &str) -> anyhow::Result<Option<bool>> {
        self.store.json(&record_name(id))
    }

    /// Records whether the service `id` should have encrypted disks.
    pub fn request(&self, id: &str, is_encrypted: bool) -> anyhow::Result<()> {
        self.store.set_json(&record_name(id), &is_encrypted)?;
        self.changes.notify();
        Ok(())
    }

    /// Whether the service of the shard `id` should have encrypted disks.
    pub fn is_wanted(&self, id: &str) -> anyhow::Result<bool> {
        let has_key = || {
            let observed = self.observed.lock();
            let first = observed.get(service_of(id));
            first.is_some_and(|first| first.has_key)
        };
        Ok(self.requested(id)?.unwrap_or_else(has_key))
    }

    /// Records what the reconciler of the shard `id` has seen.
    pub fn observe(&self, id: &str, disks: Option<ObservedDisks>) {
        let previous = match &disks {
            Some(disks) => self.observed.lock().insert(id.into(), disks.clone()),
            None => self.observed.lock().remove(id),
        };
        if previous != disks {
            self.changes.notify();
        }
    }

    /// The status of all shards of the service to which `id` belongs.
    pub fn status(&self, id: &str) -> anyhow::Result<EncryptionStatus> {
        let is_wanted = self.is_wanted(id)?;
        let observed = self.observed.lock();
        let of_service = |(shard, _): &(&String, _)| service_of(shard) == service_of(id);
        let shards = observed.iter().filter(of_service);

        let disks = shards.flat_map(|(_, shard)| shard.disks.clone());
        let mut disks: Vec<NodeDisk> = disks.collect();
        disks.sort_by_key(|disk| (disk.shard, disk.node));
        let key_id = observed.get(service_of(id)).and_then(|s| s.key_id.clone());
        Ok(EncryptionStatus::new(is_wanted, key_id, disks))
    }

    /// Like [`Encryptions::status`], for the shard `id` alone, once it has been observed.
    pub fn shard_status(&self, id: &str) -> Option<EncryptionStatus> {
        let shard = self.observed.lock().get(id)?.clone();
        let is_wanted = self.is_wanted(id).ok()?;
        Some(EncryptionStatus::new(is_wanted, shard.key_id, shard.disks))
    }
}
