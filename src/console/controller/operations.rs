//! The operations that users and API clients can request, authorized for one caller's organization
//! and role. Pages and the REST API go through this module only.
//!
//! Invariants:
//! - A service of another organization is reported as not found.
//! - A viewer cannot change anything.
//! - Every requested change is recorded as an event with the caller's name.

mod accounts;
mod bulk;
mod change_check;
mod clock;
mod create;
mod data;
mod encryption;
mod idempotency;
mod imports;
mod jobs;
mod logins;
mod monitoring;
pub(crate) mod password_reads;
mod plan_change;
mod prompt;
mod protection;
pub mod recovery;
mod reshard;
pub mod settings;
mod sso;
mod standby;
mod update;
mod users;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::SemaphorePermit;
use utoipa::ToSchema;

use pontoon_common::suggest::nearest;
use pontoon_console_backups::Listing;
use pontoon_console_db::accounts::tokens::Credential;
use pontoon_console_db::{DetailedEvent, EventFilter, NewEvent};
use pontoon_console_monitoring::alerts::rule::AlertMetric;
use pontoon_console_monitoring::metrics_history::Sample;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::names::{MAIN, checked_name, member_name};
use pontoon_console_service_admin::browser::{Browser, Keys, Slow};
use pontoon_console_service_state::admin_client;
use pontoon_control::durability::DurabilityStatus;
use pontoon_control::encryption::{EncryptionState, EncryptionStatus};
use pontoon_control::http::HttpAccess;
use pontoon_control::model::{DesiredState, Overview, Principal, Role, Service};
use pontoon_control::shards::{self, service_of};
use pontoon_control::tiering::TieringStatus;
use pontoon_proto::transfer_request;

use crate::console::Console;
use crate::shards::{ReshardProgress, ShardStatus};
use crate::standby::StandbyStatus;
pub use change_check::ChangeCheck;
pub use create::CreateOptions;
pub use idempotency::RequestKey;
pub use plan_change::PlanChange;
pub use reshard::{ReshardRequest, ReshardResult};
pub use standby::StandbySource;

/// How long a request waits for a service's backup list when it is not cached yet.
const BACKUP_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a web request waits for a fork, which then continues in the background.
pub const FORK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the status cache to reflect a node's restart.
const STATUS_UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces [`STATUS_UPDATE_TIMEOUT`] in Kubernetes. It is longer, because Kubernetes stops an
/// evicted pod only after the eviction request has returned.
const EVICTION_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// A service with its current status and durability.
#[derive(Debug, Serialize, ToSchema)]
pub struct DetailedOverview {
    #[serde(flatten)]
    pub overview: Overview,
    /// The URL and token for Upstash's SDKs; null if `connection` is.
    pub http: Option<HttpAccess>,
    /// Whether the setting `http` is on, sampled every 5 seconds; false until it is known.
    pub http_enabled: bool,
    /// The durability mode and the lag, sampled every 5 seconds; null without a primary.
    pub durability: Option<DurabilityStatus>,
    /// Both limits and the reads from disk, sampled every 5 seconds; null unless the service is
    /// tiered and has a primary.
    pub tiering: Option<TieringStatus>,
    /// Why the last writes cannot be archived, if that blocks the service's deletion.
    pub deletion_blocked: Option<String>,
    /// Whether requests to delete the service are refused.
    pub deletion_protection: bool,
    /// Whether the nodes' disks should be encrypted.
    #[schema(required = false)]
    pub encrypted_disks: bool,
    /// How far the disks of all shards are encrypted, and with which key.
    pub encryption: Option<EncryptionStatus>,
    /// The metrics whose threshold alerts are firing.
    pub firing_alerts: Vec<AlertMetric>,
    /// The shards; empty if the service has none. With shards, `health`, `doing` and
    /// `firing_alerts` cover all, and `nodes`, `left`, `durability` and `tiering` only shard 0.
    pub shards: Vec<ShardStatus>,
    /// The progress of a change of the number of shards; null if there is none.
    pub resharding: Option<ReshardProgress>,
    /// The ID of the service of which this one was created as a standby. No promotion changes it.
    pub standby_of: Option<String>,
    /// The service's part in a pair of regions; null if it has none.
    pub standby: Option<StandbyStatus>,
}

/// Console operations, authorized for one caller.
pub struct Operations {
    console: Arc<Console>,
    /// The authenticated caller.
    pub who: Principal,
    credential: Credential,
}

impl Operations {
    /// Creates the operations for the caller `who`.
    pub fn new(console: Arc<Console>, who: Principal) -> Operations {
        Operations {
            console,
            who,
            credential: Credential::Internal,
        }
    }

    /// Checks that the caller has at least `role`.
    ///
    /// # Errors
    /// [`Error::Forbidden`] if the caller's role is lower.
    pub fn may(&self, role: Role) -> Result<(), Error> {
        if self.who.role >= role {
            return Ok(());
        }
        Err(Error::Forbidden(format!(
            "permission denied: {} is {}, but this operation requires {}",
            self.who.name,
            role_with_article(self.who.role),
            role_with_article(role)
        )))
    }

    /// Checks that the caller is an administrator of the main organization. `action` completes the
    /// error message.
    fn check_main_admin(&self, action: &str) -> Result<(), Error> {
        self.may(Role::Admin)?;
        if self.who.org != MAIN {
            return Err(Error::Forbidden(format!(
                "only administrators of the main organization can {action}"
            )));
        }
        Ok(())
    }

    /// Looks up a whole service and checks that the caller may change it.
    fn authorize_change(&self, id: &str) -> Result<Service, Error> {
        let service = self.authorize_shard_change(id)?;
        match shards::split(id) {
            (_, 0) => Ok(service),
            (whole, number) => Err(Error::Conflict(format!(
                "{id} is shard {number} of {}, and this applies to all shards; use the ID {whole}",
                service.name
            ))),
        }
    }

    /// Like [`Operations::authorize_change`], but also accepts one shard of a service.
    fn authorize_shard_change(&self, id: &str) -> Result<Service, Error> {
        let service = self.service(id)?;
        self.may(Role::Operator)?;
        Ok(service)
    }

    fn service(&self, id: &str) -> Result<Service, Error> {
        let is_own = |service: &Service| service.org == self.who.org;
        if let Some(service) = self.console.store.service(id)?.filter(is_own) {
            return Ok(service);
        }
        let mut own = self.console.store.services()?;
        own.retain(is_own);
        let own: Vec<_> = own.iter().map(|s| (&*s.id, &*s.name)).collect();
        Err(Error::NoService(with_suggestion(id, &own)))
    }

    fn note(&self, service: Option<&str>, kind: &str, text: &str) {
        self.console.events.note_event(NewEvent {
            service,
            org: &self.who.org,
            by: &self.who.name,
            kind,
            text,
        });
    }

    /// Records an event about a change to a service, and wakes its reconciler to apply the change.
    fn note_change(&self, id: &str, kind: &str, text: &str) {
        self.note(Some(id), kind, text);
        self.console.services.status_cache.wake(id);
    }

    /// The services of the caller's organization with their status, oldest first.
    ///
    /// # Errors
    /// Fails on a database error.
    pub fn overviews(&self) -> Result<Vec<Overview>, Error> {
        let services = self.console.store.services()?;
        let own = services.into_iter().filter(|s| s.org == self.who.org);
        Ok(own
            .filter(|s| service_of(&s.id) == s.id)
            .map(|s| self.redact_for_role(self.console.overview_of(s)))
            .collect())
    }

    /// Like [`Operations::overviews`], with a separate entry for each shard.
    pub fn shard_overviews(&self) -> Result<Vec<Overview>, Error> {
        let services = self.console.store.services()?;
        let own = services.into_iter().filter(|s| s.org == self.who.org);
        Ok(own
            .map(|s| self.redact_for_role(self.console.shard_overview(s)))
            .collect())
    }

    /// One service with its status.
    ///
    /// # Errors
    /// Fails if there is no such service.
    pub fn overview(&self, id: &str) -> Result<Overview, Error> {
        Ok(self.redact_for_role(self.console.overview_of(self.service(id)?)))
    }

    /// Returns a service with its status and durability details, as the REST API reports it.
    pub fn detailed_overview(&self, id: &str) -> Result<DetailedOverview, Error> {
        Ok(self.with_details(self.overview(id)?))
    }

    /// Adds the details that the REST API reports to an overview. If the overview contains the
    /// password, records that the caller has read it.
    pub fn with_details(&self, overview: Overview) -> DetailedOverview {
        self.note_password_read(&overview);
        self.add_details(overview)
    }

    fn add_details(&self, overview: Overview) -> DetailedOverview {
        let id = &overview.service.id;
        let firing = self.console.firing_alerts(id).into_iter();
        let firing: BTreeSet<_> = firing.map(|(_, alert)| alert.metric).collect();
        let connection = overview.connection.as_ref();
        let encryptions = &self.console.services.encryptions;

        DetailedOverview {
            encrypted_disks: encryptions.is_wanted(id).unwrap_or(false),
            encryption: encryptions.status(id).ok(),
            http: connection.map(|c| HttpAccess::new(&c.host, c.port, &c.password)),
            http_enabled: self.console.services.http.is_enabled(service_of(id)),
            deletion_protection: self.is_protected(service_of(id)).unwrap_or(true),
            firing_alerts: firing.into_iter().collect(),
            shards: self.console.shards(id),
            resharding: self.console.reshard_progress(id),
            standby_of: self.standby_of(id).unwrap_or_default(),
            standby: self.standby_status(id).unwrap_or_default(),
            durability: self.console.services.durabilities.get(&overview.service.id),
            tiering: self.console.services.tierings.get(&overview.service.id),
            deletion_blocked: self.console.deletions.blocker(&overview.service.id),
            overview,
        }
    }

    /// Removes the connection details, which include the password, if the caller is a viewer.
    fn redact_for_role(&self, mut overview: Overview) -> Overview {
        if self.who.role < Role::Operator {
            overview.connection = None;
        }
        overview
    }

    /// Powers a service on or off, or deletes it with its data.
    ///
    /// # Errors
    /// Fails if the service is already being deleted.
    pub fn want(&self, id: &str, wanted: DesiredState) -> Result<(), Error> {
        if wanted == DesiredState::Gone {
            return self.delete(id, false);
        }
        self.check_state_change(id, wanted)?;
        self.set_wanted(id, wanted)
    }

    /// Deletes a service once its last writes are archived or, with `accepts_loss`, even if they
    /// cannot be. Repeating the request makes a blocked deletion try again.
    pub fn delete(&self, id: &str, accepts_loss: bool) -> Result<(), Error> {
        self.check_state_change(id, DesiredState::Gone)?;
        self.check_unprotected(id)?;
        self.check_has_no_standby(id)?;
        // Refuse now, because a service that is being deleted cannot be powered on or recovered.
        if let Some(remote) = self.console.services.remotes.of(id)
            && !accepts_loss
            && self.service(id)?.wanted != DesiredState::Gone
        {
            remote.check_deletable()?;
        }

        self.console.deletions.prepare(id, accepts_loss)?;
        if accepts_loss {
            self.note(
                Some(id),
                "delete",
                "accepted the loss of any writes that cannot be archived",
            );
        }
        self.set_wanted(id, DesiredState::Gone)?;

        let pair = self.console.services.pairs.get(id)?;
        let peer = pair.and_then(|pair| pair.peer_service);
        peer.map_or(Ok(()), |peer| self.pairing().detach_if_abandoned(&peer))
    }

    fn set_wanted(&self, id: &str, wanted: DesiredState) -> Result<(), Error> {
        if self.console.store.want(id, wanted)? {
            let (kind, text) = match wanted {
                DesiredState::On => ("power", "service powered on"),
                DesiredState::Off => ("power", "service powered off"),
                DesiredState::Gone => ("delete", "deletion requested"),
            };
            self.note(Some(id), kind, text);
        }
        self.console.services.status_cache.wake(id);
        Ok(())
    }

    fn check_state_change(&self, id: &str, wanted: DesiredState) -> Result<(), Error> {
        let service = self.authorize_change(id)?;
        if wanted != DesiredState::Gone {
            check_not_deleted(&service)?;
        }
        if wanted == DesiredState::On {
            self.check_can_power_on(&service)?;
        }
        if wanted == DesiredState::Off && self.console.store.restored_with(id)?.len() > 1 {
            return Err(Error::Conflict(format!(
                "the shards of {} are being restored; try again when that has finished",
                service.name
            )));
        }
        let advice = if wanted == DesiredState::Gone {
            "delete the cluster and this console with `pontoon cluster delete`"
        } else {
            "start and stop it with `pontoon cluster start` and `pontoon cluster stop`"
        };
        self.check_managed_here(id, advice)
    }

    /// Fails if the console cannot start or stop the service, because the service's supervisor is
    /// outside the console's control. `advice` is appended to the error message.
    fn check_managed_here(&self, id: &str, advice: &str) -> Result<(), Error> {
        if self.console.services.provider.kept_elsewhere(id) {
            return Err(Error::Conflict(format!(
                "the console cannot stop or change the cluster that has started it; {advice}"
            )));
        }
        Ok(())
    }

    /// Renames a service.
    ///
    /// # Errors
    /// Fails if the new name is empty, too long or contains control characters.
    pub fn rename(&self, id: &str, name: &str) -> Result<(), Error> {
        let service = self.authorize_change(id)?;
        let name = checked_name(name)?;
        if service.name != name {
            self.console.store.rename(id, &name)?;
            let text = format!("service {} renamed to {name}", service.name);
            self.note_change(id, "rename", &text);
        }
        Ok(())
    }

    /// Restarts a node. A primary switches over first if it has a standby.
    ///
    /// # Errors
    /// Fails if there is no such node, or the restart could leave the service without a quorum.
    pub async fn restart_node(&self, id: &str, node: u64) -> Result<(), Error> {
        self.authorize_shard_change(id)?;
        let guard = self.console.services.status_cache.restarting(id);
        let _guard = guard.ok_or_else(|| {
            Error::Conflict("another node of this service is restarting; try again shortly".into())
        })?;

        let overview = self.console.overview(id)?;
        let Some(found) = overview.nodes.iter().find(|n| n.id == node) else {
            return Err(Error::Missing(format!("service {id} has no node {node}")));
        };
        let others = || overview.nodes.iter().filter(|n| n.id != node && n.voter);
        if self.console.services.service(id)?.wanted != DesiredState::On {
            return Err(Error::Conflict("the service is not powered on".into()));
        }
        if found.voter && others().any(|n| !n.answers) {
            return Err(Error::Conflict(
                "another node is unreachable, so restarting this one could lose the quorum".into(),
            ));
        }

        let encryption = self.console.services.encryptions.shard_status(id);
        if self.console.services.remotes.of(id).is_none()
            && encryption
                .is_some_and(|s| s.state == EncryptionState::Rotating && s.key_id.is_none())
        {
            return Err(Error::Conflict(
                "the disk key cannot be read, so the node would not start again; correct that first"
                    .into(),
            ));
        }

        if found.role == "primary" && others().any(|n| n.role == "standby") {
            self.hand_over(id, None).await?;
        }

        let mut changes = self.console.services.changes.subscribe();
        let update_timeout = if let Some(remote) = self.console.services.remotes.of(id) {
            remote.restart_node(node).await?;
            EVICTION_UPDATE_TIMEOUT
        } else {
            let restarted = self.console.services.provider.restart_node(id, node).await;
            restarted.map_err(|e| Error::Conflict(format!("{e:#}")))?;
            STATUS_UPDATE_TIMEOUT
        };
        self.note_change(id, "restart", &format!("node {node} restarted"));

        // Wait until the node is seen to be down, so that a second restart cannot pass the quorum
        // check on a stale status.
        let answers = |s: Overview| s.nodes.iter().any(|n| n.id == node && n.answers);
        let went_down = async {
            while self.console.overview(id).is_ok_and(answers) && changes.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(update_timeout, went_down).await;
        Ok(())
    }

    /// Switches over to `to`, or to the standby with the least lag. Returns the new primary's ID.
    ///
    /// # Errors
    /// Fails if there is no healthy standby, the primary refuses, or a node other than `to` is
    /// elected.
    pub async fn hand_over(&self, id: &str, to: Option<u64>) -> Result<u64, Error> {
        self.authorize_shard_change(id)?;

        let overview = self.console.overview(id)?;
        let standbys = overview
            .nodes
            .iter()
            .filter(|n| n.role == "standby" && n.answers);
        let successor = match to {
            Some(to) => Some(to),
            None => standbys.min_by_key(|n| n.lag).map(|n| n.id),
        };
        let successor = successor
            .ok_or_else(|| Error::Conflict("the service has no healthy standby".into()))?;

        let (deployment, node) = self.console.services.primary(id)?;
        let primary = node.id;
        let client = admin_client::connect(&deployment, &node.address.peer, primary).await;
        let mut client = client.map_err(|e| Error::Conflict(format!("{e:#}")))?;
        let status_cache = &self.console.services.status_cache;
        let request = transfer_request(successor, to.is_some());
        let reply = status_cache.switch_over(id, &mut client, request).await;
        let reply = reply.map_err(|status| Error::Conflict(status.message().to_string()))?;

        status_cache.note_manual_switchover(service_of(id));

        let leader = reply.into_inner().leader;
        let text = format!("switchover from node {primary} to node {leader}");
        self.note(Some(id), "hand-over", &text);

        match to {
            Some(to) if to != leader => Err(Error::Conflict(format!(
                "node {leader} was elected primary instead of node {to}; try again"
            ))),
            _ => Ok(leader),
        }
    }

    /// The newest `count` events with IDs below `before`, of one service or the whole organization.
    pub fn detailed_events(
        &self,
        service: Option<&str>,
        before: Option<i64>,
        count: usize,
    ) -> Result<Vec<DetailedEvent>, Error> {
        let filter = EventFilter {
            service: service.map(String::from),
            before,
            ..EventFilter::default()
        };
        self.matching_events(&filter, count)
    }

    /// The newest `count` of the organization's events that match `filter`.
    pub fn matching_events(
        &self,
        filter: &EventFilter,
        count: usize,
    ) -> Result<Vec<DetailedEvent>, Error> {
        let store = &self.console.store;
        let org = &self.who.org;
        let events = store.matching_events(org, filter, count)?;
        if let Some(id) = filter.service.as_deref()
            && events.is_empty()
            && filter.before.is_none()
            && store.events(org, Some(id), 1)?.is_empty()
        {
            // A deleted service still has events, so an empty result suggests a mistyped ID.
            self.service(id)?;
        }
        Ok(events)
    }

    /// Reads a service's backups from the archive, oldest first, and verifies the manifest chain.
    ///
    /// # Errors
    /// Fails if the archive is unreadable or corrupt.
    pub async fn backups(&self, id: &str) -> Result<Vec<Backup>, Error> {
        self.service(id)?;
        self.console.backups.list(id).await
    }

    /// Like [`Operations::backups`], but uses the cached list if there is one, and also returns the
    /// timelines that cannot be opened.
    ///
    /// # Errors
    /// Fails if nothing is cached and the archive is unreadable, corrupt or slow to respond.
    async fn backup_listing(&self, id: &str) -> Result<Listing, Error> {
        let id = self.service(id)?.id;
        let console = self.console.clone();
        // The task outlives the timeout, so a later request finds the list in the cache.
        let known = tokio::spawn(async move { console.backups.listing(&id).await });
        let late = |_| {
            Error::Conflict("the backup list is still loading; reload the page in a moment".into())
        };
        let known = tokio::time::timeout(BACKUP_LIST_TIMEOUT, known)
            .await
            .map_err(late)?;
        known.map_err(anyhow::Error::from)?
    }

    /// The primary's slow log, newest entry first.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn slow(&self, id: &str) -> Result<Vec<Slow>, Error> {
        self.authorize_read(id)?;
        self.browser().slow_log(id).await
    }

    /// The connected clients.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn clients(&self, id: &str) -> Result<Vec<String>, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().clients(id).await
    }

    /// A page of the keys that match `pattern`.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn keys(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
        cursor: &str,
    ) -> Result<Keys, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().keys(id, db, pattern, cursor).await
    }

    /// The service's recent metric samples, oldest first.
    ///
    /// # Errors
    /// Fails if there is no such service.
    pub fn samples(&self, id: &str) -> Result<Vec<Sample>, Error> {
        self.service(id)?;
        Ok(self.console.monitoring.samples(id))
    }

    /// Returns the end of a node's text log, whether or not the service runs in Kubernetes.
    ///
    /// # Errors
    /// Fails if there is no such node, or its log cannot be read.
    pub async fn node_log(&self, id: &str, node: u64) -> Result<String, Error> {
        let Some(remote) = self.console.services.remotes.of(id) else {
            return self.log(id, node);
        };
        self.authorize_node_log(id, node)?;
        let log = remote.log(node).await;
        log.map_err(|e| Error::Conflict(format!("cannot read the log of node {node}: {e}")))
    }

    /// Like [`Operations::node_log`], for a service that is not in Kubernetes.
    ///
    /// # Errors
    /// As for [`Operations::node_log`].
    fn log(&self, id: &str, node: u64) -> Result<String, Error> {
        self.authorize_node_log(id, node)?;
        let log = self.console.services.provider.log(id, node);
        log.map_err(|e| Error::Missing(format!("cannot read the log of node {node}: {e:#}")))
    }

    fn authorize_node_log(&self, id: &str, node: u64) -> Result<(), Error> {
        self.authorize_read(id)?;
        let nodes = self.console.overview(id)?.nodes;
        if nodes.iter().all(|n| n.id != node)
            && !self.console.backups.replaced_nodes(id)?.contains(&node)
        {
            return Err(Error::Missing(format!("service {id} has no node {node}")));
        }
        Ok(())
    }

    /// Checks that the caller may read the service's data and logs, which requires the operator
    /// role.
    fn authorize_read(&self, id: &str) -> Result<(), Error> {
        self.authorize_shard_change(id).map(drop)
    }

    fn browser(&self) -> &Browser {
        &self.console.admin.browser
    }

    /// Authorizes a query whose reply may be large, and waits for a permit to run it.
    async fn acquire_query_permit(&self, id: &str) -> Result<SemaphorePermit<'_>, Error> {
        self.authorize_read(id)?;
        let permit = self.browser().query_permits.acquire().await;
        permit.map_err(|e| Error::Failed(e.into()))
    }
}

/// Fails if the deletion of `service` has been requested.
fn check_not_deleted(service: &Service) -> Result<(), Error> {
    if service.wanted == DesiredState::Gone {
        let name = &service.name;
        return Err(Error::Conflict(format!("{name} is being deleted")));
    }
    Ok(())
}

/// Formats an unknown service ID with a suggestion, in case it is a name or a typo. `services`
/// holds pairs of ID and name.
fn with_suggestion(id: &str, services: &[(&str, &str)]) -> String {
    let named = services.iter().find(|(_, name)| *name == id).map(|s| s.0);
    match named.or_else(|| nearest(id, services.iter().map(|s| s.0))) {
        Some(other) => format!("{id} (did you mean {other}?)"),
        None => id.to_string(),
    }
}

/// A role's name with its indefinite article, for messages.
fn role_with_article(role: Role) -> &'static str {
    match role {
        Role::Viewer => "a viewer",
        Role::Operator => "an operator",
        Role::Admin => "an administrator",
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use pontoon_console_provisioning::limits::LOOKS_MAX;

    use super::*;
    use crate::testing::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn queries_are_limited_and_authorized_before_they_wait() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let operations = |org: &str| {
            let who = Principal {
                name: "ada".into(),
                org: org.into(),
                role: Role::Admin,
            };
            Operations::new(console.clone(), who)
        };
        let own = operations("o-1");
        let stranger = operations("o-2");

        let permits = u32::try_from(LOOKS_MAX).unwrap();
        let others = console
            .admin
            .browser
            .query_permits
            .acquire_many(permits)
            .await
            .unwrap();
        assert!(own.keys("s-1", 0, "k", "0").now_or_never().is_none());
        let refused = stranger.keys("s-1", 0, "k", "0").now_or_never();
        assert!(matches!(refused, Some(Err(Error::NoService(_)))));

        drop(others);
        let result = own.keys("s-1", 0, "k", "0").await;
        assert!(matches!(result, Err(Error::Conflict(_))), "no primary");
    }

    #[test]
    fn a_name_or_a_mistyped_id_gets_a_suggestion() {
        let own = [("s-0123456789", "sessions"), ("s-fedcba9876", "carts")];
        assert_eq!(
            with_suggestion("carts", &own),
            "carts (did you mean s-fedcba9876?)"
        );
        let typed = with_suggestion("s-012345689", &own);
        assert_eq!(typed, "s-012345689 (did you mean s-0123456789?)");
        assert_eq!(with_suggestion("s-77777777", &own), "s-77777777");
    }
}
