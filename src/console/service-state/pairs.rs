//! What the console knows about each service's part in a pair of regions.
//!
//! Invariants:
//! - The nodes decide a service's role. The database only remembers the last one that they
//!   reported, for the times when the service has no primary.
//! - A record that depends on another is changed under [`Pairs::lock`].

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use utoipa::ToSchema;

use pontoon_console_db::{STANDBY_INVITATION, Store};
use pontoon_control::shards::service_of;
use pontoon_proto::RegionStatus;

use crate::changes::Changes;

/// The kind of the events about a pair of regions that are not problems.
pub const STANDBY: &str = "standby";

/// The per-service setting that stores the [`Pair`].
const PAIR: &str = "standby-pair";
/// The per-service setting that names the service of which it was created as a standby.
const STANDBY_OF: &str = "standby-of";
/// The per-service setting that is present until the nodes have forgotten a detached standby.
const DETACHING: &str = "standby-detaching";
/// The per-service setting that is present once a pair has ended.
const WAS_PAIRED: &str = "standby-ended";
/// The per-shard setting with the last cluster ID that was seen, which changes with each copy.
const CLUSTER: &str = "standby-cluster";
/// The per-service setting that stores the newest [`Unreplicated`].
const UNREPLICATED: &str = "standby-unreplicated";

/// A service's role in a pair of regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PairRole {
    /// The service accepts writes.
    Source,
    /// The service follows the other, and refuses writes.
    Standby,
}

/// The last known part of a service in a pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    pub role: PairRole,
    /// 0 until the standby has asked for its first copy.
    pub generation: u64,
    /// The other service's endpoint.
    pub peer: Option<String>,
    /// The other service's ID, if this console runs it.
    pub peer_service: Option<String>,
    /// Whether a restore has made the service independent, while the other may still expect it.
    pub is_restored: bool,
    /// Whether the service's data is about to be replaced with a new copy.
    pub needs_copy: bool,
    /// Whether that data may hold writes that the other service lacks.
    pub is_superseded: bool,
}

impl Pair {
    /// The record of a service whose nodes do not know about the pair yet.
    pub fn planned(role: PairRole, peer_service: Option<&str>) -> Pair {
        Pair {
            role,
            generation: 0,
            peer: None,
            peer_service: peer_service.map(String::from),
            is_restored: false,
            needs_copy: false,
            is_superseded: false,
        }
    }
}

/// The data that a service had when the other region superseded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Unreplicated {
    /// The timeline that holds the data. Pass it as `timeline` in a request to fork the service.
    pub timeline: String,
    /// Until when every plan can fork the timeline, in Unix milliseconds.
    pub kept_until_ms: i64,
}

/// What has been observed about a pair since the console started.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// The last status that a primary has reported.
    pub status: Option<RegionStatus>,
    /// Whether the last attempt to read the status has succeeded.
    pub is_current: bool,
    /// Why the last attempt to start a new standby has failed.
    pub start_error: Option<String>,
    /// Whether the nodes refuse the password in the service's URI.
    pub is_password_outdated: bool,
}

impl Observed {
    /// What is worth a notification. The exact lag changes with every report.
    fn summary(&self) -> impl PartialEq + use<> {
        let summarize = |s: &RegionStatus| (s.link_up, s.problem.clone(), s.lag_ms / 1000);
        let link = self.status.as_ref().map(summarize);
        let flags = (self.is_current, self.is_password_outdated);
        (link, flags, self.start_error.clone())
    }
}

/// The pairs of regions of all services.
pub struct Pairs {
    store: Arc<Store>,
    changes: Changes,
    observed: Mutex<BTreeMap<String, Observed>>,
    changing: Mutex<()>,
    requests: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

fn name(setting: &str, id: &str) -> String {
    format!("{setting}/{id}")
}

impl Pairs {
    pub(crate) fn new(store: Arc<Store>, changes: Changes) -> Pairs {
        Pairs {
            store,
            changes,
            observed: Mutex::default(),
            changing: Mutex::default(),
            requests: Mutex::default(),
        }
    }

    /// Keeps the records of all pairs as they are, until the guard is dropped.
    pub fn lock(&self) -> MutexGuard<'_, ()> {
        self.changing.lock()
    }

    /// Orders the requests to the primary of `id`, so that no reply is recorded after a later one.
    pub async fn lock_requests(&self, id: &str) -> OwnedMutexGuard<()> {
        let lock = self.requests.lock().entry(id.into()).or_default().clone();
        lock.lock_owned().await
    }

    /// The pair of the service to which `id` belongs.
    pub fn get(&self, id: &str) -> anyhow::Result<Option<Pair>> {
        self.store.json(&name(PAIR, service_of(id)))
    }

    pub fn is_standby(&self, id: &str) -> anyhow::Result<bool> {
        Ok(self.get(id)?.is_some_and(|p| p.role == PairRole::Standby))
    }

    /// Whether the service is paired, or has been.
    pub fn has_been_paired(&self, id: &str) -> anyhow::Result<bool> {
        Ok(self.get(id)?.is_some() || self.store.setting(&name(WAS_PAIRED, id))?.is_some())
    }

    pub fn set(&self, id: &str, pair: &Pair) -> anyhow::Result<()> {
        self.store.set_json(&name(PAIR, id), pair)?;
        self.changes.notify();
        Ok(())
    }

    /// Records that a service is no longer paired.
    pub fn end(&self, id: &str) -> anyhow::Result<()> {
        self.store.set(&name(WAS_PAIRED, id), "")?;
        self.store.unset(&name(PAIR, id))?;
        self.forget_clusters(id)?;
        self.observed.lock().remove(id);
        self.changes.notify();
        Ok(())
    }

    /// Records a standby of the service `source`, or of the one that wrote `invitation`, before the
    /// standby itself is stored.
    pub fn plan_standby(
        &self,
        id: &str,
        source: Option<&str>,
        invitation: Option<&str>,
    ) -> anyhow::Result<()> {
        self.set(id, &Pair::planned(PairRole::Standby, source))?;
        if let Some(text) = invitation {
            self.store.set(&name(STANDBY_INVITATION, id), text)?;
        }
        if let Some(source) = source {
            self.store.set(&name(STANDBY_OF, id), source)?;
            self.set(source, &Pair::planned(PairRole::Source, Some(id)))?;
        }
        Ok(())
    }

    /// Reverts [`Pairs::plan_standby`] for a standby that could not be stored.
    pub fn cancel_standby(&self, id: &str, source: Option<&str>) {
        let own = [PAIR, STANDBY_INVITATION, STANDBY_OF].map(|setting| name(setting, id));
        for setting in own.into_iter().chain(source.map(|id| name(PAIR, id))) {
            self.store.forget_task(&setting);
        }
    }

    /// The service of which `id` was created as a standby, even if their roles have changed since.
    pub fn standby_of(&self, id: &str) -> anyhow::Result<Option<String>> {
        self.store.setting(&name(STANDBY_OF, id))
    }

    /// The text of the invitation that a new standby has yet to accept. It is a secret.
    pub fn invitation(&self, id: &str) -> anyhow::Result<Option<String>> {
        self.store.setting(&name(STANDBY_INVITATION, id))
    }

    pub fn forget_invitation(&self, id: &str) -> anyhow::Result<()> {
        self.store.unset(&name(STANDBY_INVITATION, id))
    }

    /// Whether the nodes of a detached service may still keep their log for its standby.
    pub fn is_detaching(&self, id: &str) -> anyhow::Result<bool> {
        Ok(self.store.setting(&name(DETACHING, id))?.is_some())
    }

    pub fn set_detaching(&self, id: &str, is_detaching: bool) -> anyhow::Result<()> {
        if is_detaching {
            self.store.set(&name(DETACHING, id), "")
        } else {
            self.store.unset(&name(DETACHING, id))
        }
    }

    /// The cluster ID that the service or shard `id` was last seen with.
    pub fn cluster(&self, id: &str) -> anyhow::Result<Option<String>> {
        self.store.setting(&name(CLUSTER, id))
    }

    pub fn set_cluster(&self, id: &str, cluster: &str) -> anyhow::Result<()> {
        self.store.set(&name(CLUSTER, id), cluster)
    }

    /// Keeps the next cluster IDs of a service's shards from being taken for those of a copy.
    pub fn forget_clusters(&self, id: &str) -> anyhow::Result<()> {
        let shards = self.store.shard_ids(id)?;
        shards
            .iter()
            .try_for_each(|shard| self.store.unset(&name(CLUSTER, shard)))
    }

    pub fn unreplicated(&self, id: &str) -> anyhow::Result<Option<Unreplicated>> {
        self.store.json(&name(UNREPLICATED, id))
    }

    pub fn set_unreplicated(&self, id: &str, data: &Unreplicated) -> anyhow::Result<()> {
        self.store.set_json(&name(UNREPLICATED, id), data)
    }

    pub fn observed(&self, id: &str) -> Observed {
        self.observed.lock().get(id).cloned().unwrap_or_default()
    }

    pub fn observe(&self, id: &str, change: impl FnOnce(&mut Observed)) {
        let mut all = self.observed.lock();
        let observed = all.entry(id.into()).or_default();
        let before = observed.summary();

        change(observed);
        if observed.summary() != before {
            self.changes.notify();
        }
    }

    /// Frees the memory of a deleted service. Its records are deleted with it.
    pub fn remove(&self, id: &str) {
        self.observed.lock().remove(id);
        self.requests.lock().remove(id);
    }
}
