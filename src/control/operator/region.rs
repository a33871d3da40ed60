//! Runs a cache that is one of a pair of regions. The nodes follow and hand over by themselves,
//! given their link file, so the operator only does what they cannot:
//!
//! - `link` gives them that file, and publishes or accepts the invitation.
//! - `copy` gives a standby its first data, and new data when the nodes ask for it.
//! - `resync` does that for a standby that has no primary.
//! - `requests` passes on promotions, resyncs and detachments.
//! - `rules` keeps the operator from changing a standby's replicated users and settings.
//! - `report` describes the pair.
//!
//! Shard 0 speaks for a cache with shards. The others take its link file and its recorded role.
//!
//! Invariant: the nodes decide the role. The operator records it only for the times when no primary
//! answers, and never promotes a cache unless a user asks for that.

mod copy;
mod link;
mod plaintext;
mod report;
mod requests;
mod resync;
mod rules;

use std::time::Instant;

use serde::{Deserialize, Serialize};

use pontoon_admin_client::region::{Client, Error, is_unconfirmed};
use pontoon_control::pair::LastRole;
use pontoon_kube::names::reason;
use pontoon_kube::region::{RegionOptions, Unreplicated};
use pontoon_proto::RegionStatus;

pub(crate) use self::report::AWAITING_STANDBY;
use crate::observe::CONNECT_TIMEOUT;
use crate::reconcile::Pass;
use crate::shards::{ArchiveRequest, is_derived};

/// A cache's role in its pair.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    #[default]
    None,
    Source,
    Standby,
}

impl Role {
    fn of(status: &RegionStatus) -> Role {
        let mut roles = [Role::Source, Role::Standby].into_iter();
        let role = roles.find(|role| role.name() == status.role);
        role.unwrap_or_default()
    }

    fn name(self) -> &'static str {
        match self {
            Role::None => "none",
            Role::Source => "source",
            Role::Standby => "standby",
        }
    }
}

/// The part of a cache's recorded state that concerns its pair.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Record {
    /// The role, generation and peer that a primary last reported.
    role: Role,
    pub generation: u64,
    pub peer: String,
    /// Whether it reported that the cache may have writes which the new source lacks.
    is_superseded: bool,
    /// Whether a standby has ever followed over the current link.
    has_followed: bool,
    /// Whether a primary has reported no role, and no standby has ever followed. Unlike the default
    /// role, which a rebuilt state has too, this shows that the link can be revoked.
    is_link_unused: bool,
    /// Whether the other region may have changed the settings since they were applied here.
    pub are_settings_due: bool,
    /// Whether the user has agreed to a new copy although the current data cannot be archived.
    is_discard_confirmed: bool,
    /// Whether the source decides the number of shards.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follows_shards: bool,
    /// The value that `spec.shards` had while the source decided, or 0 if it was omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ignored_shards: Option<u16>,
    /// The last cluster that has lost its majority while it was a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_cluster: Option<String>,
    copy_failure: Option<copy::Failure>,
    unreplicated: Option<Unreplicated>,
    requests: requests::Ledger,
}

impl Record {
    pub(crate) fn is_default(&self) -> bool {
        *self == Record::default()
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.role == Role::Standby
    }

    /// Takes over what the record of shard 0 has about the whole cache.
    fn inherit(&mut self, first: Record) {
        self.role = first.role;
        self.generation = first.generation;
        self.peer = first.peer;
        self.is_superseded = first.is_superseded;
        self.is_link_unused = first.is_link_unused;
    }

    /// The role for a restore in place; `None` if no standby can have a copy of the cache.
    fn last_role(&self) -> Option<LastRole> {
        (self.role != Role::None || !self.is_link_unused).then(|| LastRole {
            generation: self.generation,
            is_writable: self.role != Role::Standby,
            is_superseded: self.is_superseded,
            peer: self.peer.clone(),
        })
    }
}

/// What is kept in memory between passes. Losing it only delays a copy or a warning.
#[derive(Default)]
pub(crate) struct Memory {
    link_down_since: Option<Instant>,
    is_standby_smaller: bool,
    /// Since when a resync has been waiting for a primary.
    resync_waiting_since: Option<Instant>,
    /// The cluster that was found to be superseded, and the index that its archive must reach.
    archive_goal: Option<(String, Option<u64>)>,
    /// With shards, the time that the archives of all shards must reach instead.
    archive_time_ms: Option<u64>,
    archive_request: Option<ArchiveRequest>,
}

impl Memory {
    fn forget_archiving(&mut self) {
        self.archive_time_ms = None;
        self.archive_request = None;
    }
}

/// What one pass has found out about the pair.
#[derive(Default)]
pub(crate) struct Observation {
    /// The content of the nodes' link file, which has a private key.
    link_file: Option<String>,
    /// The same for the link of a pair that has ended after a promotion.
    former_link_file: Option<String>,
    has_invitation: bool,
    pub status: Option<RegionStatus>,
    /// Whether the nodes run a release without regions.
    is_release_too_old: bool,
}

impl Pass<'_> {
    fn region_options(&self) -> RegionOptions {
        self.cache.spec.region.clone().unwrap_or_default()
    }

    /// Whether the cache has a link, or its nodes have a role.
    pub(crate) fn is_paired(&self) -> bool {
        self.region.link_file.is_some() || self.state.region.role != Role::None
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.state.region.is_standby()
    }

    /// What restored data needs to know about the pair, if the cache is part of one.
    pub(crate) fn last_role(&self) -> Option<LastRole> {
        self.region.link_file.as_ref()?;
        self.state.region.last_role()
    }

    async fn region_client(&self) -> Result<Client, Error> {
        let found = self.observed.primary_address();
        let (cluster, _, address) = found.map_err(|_| Error::NoPrimary)?;
        Client::connect(&cluster.credentials, &[address.into()]).await
    }

    /// Asks the primary about the pair, and records its role. If the primary does not answer in
    /// time, the next pass tries again.
    pub(crate) async fn observe_region(&mut self) -> anyhow::Result<()> {
        self.region.status = None;
        if is_derived(self.cache) {
            if let Some(first) = self.first_state() {
                self.state.region.inherit(first.region);
            }
            return Ok(());
        }

        let is_involved = self.is_paired() || self.pending_request().is_some();
        if !is_involved || !self.state.has_served {
            return Ok(());
        }

        let ask = async { self.region_client().await?.status().await };
        match tokio::time::timeout(CONNECT_TIMEOUT, ask).await {
            Ok(Ok(status)) => return self.record_region(status).await,
            // Only a node that lacks the request refuses it.
            Ok(Err(Error::Refused(_))) => self.region.is_release_too_old = true,
            _ => {}
        }
        Ok(())
    }

    async fn record_region(&mut self, status: RegionStatus) -> anyhow::Result<()> {
        let role = Role::of(&status);
        let record = &mut self.state.region;
        let has_new_role = role != record.role;
        let has_started = status.link_up && !record.has_followed;

        record.role = role;
        record.generation = status.generation;
        record.is_superseded = status.superseded;
        record.has_followed |= status.link_up;
        record.is_link_unused =
            role == Role::None && !record.has_followed && status.generation == 0;
        // A primary knows the address only after its first call.
        if !status.peer.is_empty() {
            record.peer.clone_from(&status.peer);
        }
        if !status.needs_copy {
            record.is_discard_confirmed = false;
        }
        // A lost shard needs a copy too, although its nodes cannot ask for one.
        if status.link_up || role != Role::Standby {
            record.copy_failure = None;
        }

        let text = match role {
            Role::None => "the cache is no longer paired, and accepts writes",
            Role::Source => "the cache is the source, and accepts writes",
            Role::Standby if status.superseded => "the other region has superseded the cache",
            Role::Standby if is_unconfirmed(&status) => {
                "the restored cache refuses writes until the other region has reported its role"
            }
            Role::Standby => "the cache is the standby, and refuses writes",
        };
        self.region.status = Some(status);
        self.report_plaintext().await;
        self.report_smaller_standby().await;
        if has_new_role || has_started {
            self.wake_paired_caches();
        }
        if has_new_role {
            self.commit(reason::ROLE_CHANGED, text.into()).await?;
            self.wake_shards();
        }
        Ok(())
    }

    /// Triggers a pass over each cache that could be the other one, whose role has changed too.
    fn wake_paired_caches(&self) {
        for cache in self.ctx.stores.caches.state() {
            if cache.spec.region.is_some() && cache.metadata.uid != self.cache.metadata.uid {
                self.ctx.wake(&cache);
            }
        }
    }

    /// Why the cache cannot be paired, if the spec asks for that.
    fn region_obstacle(&self) -> Option<&'static str> {
        let text = "the nodes run a release without standby regions; change spec.version";
        self.region.is_release_too_old.then_some(text)
    }
}
