//! Tracks which services are tiered, how full they are, and the larger disk that they get.
//!
//! Invariant: a service that has been tiered keeps the larger disk, because a disk that shrinks
//! could leave its store without room for a compaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use pontoon_console_db::Store;
use pontoon_console_provisioning::catalog::Plan;
use pontoon_control::tiering::TieringStatus;

use crate::changes::Changes;

/// The database's record of a service that has been tiered.
#[derive(Serialize, Deserialize)]
struct LargerDisk {
    /// Whether the service's nodes start with it.
    is_applied: bool,
}

fn record_name(id: &str) -> String {
    format!("tiered-disk/{id}")
}

/// The tiering status that the primary of each tiered service last reported.
pub struct Tierings {
    store: Arc<Store>,
    changes: Changes,
    statuses: Mutex<BTreeMap<String, TieringStatus>>,
}

impl Tierings {
    pub(crate) fn new(store: Arc<Store>, changes: Changes) -> Tierings {
        Tierings {
            store,
            changes,
            statuses: Mutex::default(),
        }
    }

    pub fn get(&self, id: &str) -> Option<TieringStatus> {
        self.statuses.lock().get(id).cloned()
    }

    /// Records what a primary has reported. A service that has just become tiered is due for the
    /// larger disk.
    pub fn set(&self, id: &str, status: Option<TieringStatus>) {
        let previous = match &status {
            Some(status) => self.statuses.lock().insert(id.into(), status.clone()),
            None => self.statuses.lock().remove(id),
        };
        if previous == status {
            return;
        }

        if status.is_some()
            && let Ok(None) = self.record(id)
            && let Err(error) = self.save(id, false)
        {
            tracing::warn!(service = id, %error, "cannot record that the service is tiered");
        }
        self.changes.notify();
    }

    /// The disk size of a tiered service with `plan`, in MiB, or 0 if the plan has no limit.
    pub(crate) fn tiered_disk_mib(plan: &Plan) -> u64 {
        match plan.disk_mib {
            0 => 0,
            mib => mib.max(pontoon_config::tiered_disk_mib(plan.memory_mib.into())),
        }
    }

    /// The disk size of the service `id` with `plan`, in MiB, or 0 if there is no limit.
    pub fn disk_mib(&self, id: &str, plan: &Plan) -> anyhow::Result<u64> {
        Ok(match self.record(id)? {
            Some(_) => Tierings::tiered_disk_mib(plan),
            None => plan.disk_mib,
        })
    }

    /// Whether a service's nodes still have to be given the larger disk.
    pub fn is_disk_pending(&self, id: &str, plan: Option<&Plan>) -> anyhow::Result<bool> {
        let grows = plan.is_some_and(|plan| Tierings::tiered_disk_mib(plan) > plan.disk_mib);
        Ok(grows && self.record(id)?.is_some_and(|disk| !disk.is_applied))
    }

    /// Records that a service's nodes start with the larger disk from now on.
    pub fn mark_disk_applied(&self, id: &str) -> anyhow::Result<()> {
        self.save(id, true)
    }

    fn record(&self, id: &str) -> anyhow::Result<Option<LargerDisk>> {
        self.store.json(&record_name(id))
    }

    fn save(&self, id: &str, is_applied: bool) -> anyhow::Result<()> {
        self.store
            .set_json(&record_name(id), &LargerDisk { is_applied })
    }
}
