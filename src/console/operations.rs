//! The operations that users and API clients can request, authorized for one caller's organization
//! and role. Pages and the REST API go through this module only.
//!
//! Invariants:
//! - A service of another organization is reported as not found.
//! - A viewer cannot change anything.
//! - Every requested change is recorded as an event with the caller's name.

mod accounts;
mod data;
mod monitoring;
mod plan_change;
mod recovery;
mod update;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SemaphorePermit;

use pontoon_common::suggest::nearest;
use pontoon_control::model::{
    Connection, Create, DesiredState, Event, Overview, Principal, Role, Service,
};
use pontoon_control::workload::Workload;
use pontoon_net::allowlist::Allow;

use super::backups::{Backup, Base, ForkRequest, Forked, PointInTime, RestoreTarget};
use super::catalog::Runtime;
use super::db::NewEvent;
use super::durability::DetailedOverview;
use super::events::DetailedEvent;
use super::imports::Import;
use super::inside::{Keys, Preset, Set, Slow, User, UserDurability};
use super::metrics_history::Sample;
use super::{Console, Error, catalog, checked_name, kubernetes, new_id, now_ms, reconciler};
pub use plan_change::PlanChange;
pub(crate) use recovery::{Restorable, RestoreAccepted};

/// The longest time that an old password is valid beside a new one.
const OVERLAP_MAX: Duration = Duration::from_secs(30 * 86400);
/// How long a page waits for an archive that was not read yet.
const BACKUP_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a page waits for a fork.
pub(crate) const FORK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the board may take to show that a node was begun anew.
const STATUS_UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same in Kubernetes, where the node is signalled after the request has returned.
const EVICTION_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Console operations, authorized for one caller.
pub struct Operations {
    console: Arc<Console>,
    /// Who asks.
    pub who: Principal,
}

impl Operations {
    /// The console, for `who`.
    pub fn new(console: Arc<Console>, who: Principal) -> Operations {
        Operations { console, who }
    }

    /// Whether they may what `role` may.
    ///
    /// # Errors
    /// Where they may not.
    pub fn may(&self, role: Role) -> Result<(), Error> {
        if self.who.role >= role {
            return Ok(());
        }
        Err(Error::Forbidden(format!(
            "permission denied: {} is {}, but this operation requires {}",
            self.who.name,
            article(self.who.role),
            article(role)
        )))
    }

    /// A service that they may change.
    fn changing(&self, id: &str) -> Result<Service, Error> {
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
        Err(Error::NoService(meant(id, &own)))
    }

    fn note(&self, service: Option<&str>, kind: &str, text: &str) {
        self.console.noted(NewEvent {
            service,
            org: &self.who.org,
            by: &self.who.name,
            kind,
            text,
        });
    }

    /// Creates a service; its processes come up afterwards.
    ///
    /// # Errors
    /// When the wish is not valid.
    pub fn create(&self, wish: &Create) -> Result<Service, Error> {
        self.create_for(wish, Workload::default())
    }

    /// Creates a service with the initial settings of a workload.
    pub(crate) fn create_for(&self, wish: &Create, workload: Workload) -> Result<Service, Error> {
        self.may(Role::Operator)?;
        let console = &self.console;
        let name = checked_name(&wish.name)?;
        let plan = console.catalog.chosen(&wish.plan)?;
        let (cloud, region) = console.catalog.place(&wish.cloud, &wish.region)?;
        let wish = Create {
            name,
            cloud: cloud.id.clone(),
            region: region.id.clone(),
            plan: plan.id.clone(),
        };
        let runtime = console.runtime(&wish.cloud, &wish.region);
        console.check_size(plan, runtime)?;
        console.has_room()?;
        let port = |taken: &[u16]| console.free_port(taken, |_, _| {});
        let memory = plan.memory_mib;
        let store = &console.store;
        let org = &self.who.org;
        let in_kubernetes = runtime == Runtime::Kubernetes;
        let containers = runtime != Runtime::Local;
        let mut releases = console.catalog.releases.iter();
        let release = releases.find(|r| r.is_for(containers));
        let release = release.map_or(catalog::OWN, |r| &r.id);

        let id = new_id();
        let service = console.with_workload(&id, workload, || {
            if !in_kubernetes {
                return store.create(&id, org, (&wish, memory, release), now_ms(), port);
            }
            let service = kubernetes::new_service(&id, org, (&wish, memory, release));
            store.add_kubernetes(&service, false)?;
            Ok(service)
        })?;

        let purpose = match workload {
            Workload::Database => "",
            Workload::Cache => " as a cache",
        };
        let cloud = &service.cloud;
        let region = &service.region;
        let text = format!(
            "service {} created{purpose} with plan {} in {cloud}, {region}",
            service.name, service.plan
        );
        self.note(Some(&service.id), "create", &text);
        if in_kubernetes {
            kubernetes::keep(console, service.clone());
        } else {
            reconciler::keep(console.clone(), service.clone());
        }
        Ok(service)
    }

    /// Their services as last seen, oldest first.
    ///
    /// # Errors
    /// When the database fails.
    pub fn overviews(&self) -> Result<Vec<Overview>, Error> {
        let services = self.console.store.services()?;
        let own = services.into_iter().filter(|s| s.org == self.who.org);
        Ok(own.map(|s| self.seen(self.console.as_seen(s))).collect())
    }

    /// One of them.
    ///
    /// # Errors
    /// Where there is none.
    pub fn overview(&self, id: &str) -> Result<Overview, Error> {
        Ok(self.seen(self.console.as_seen(self.service(id)?)))
    }

    /// A service as the API shows it.
    pub(crate) fn detailed_overview(&self, id: &str) -> Result<DetailedOverview, Error> {
        Ok(self.with_details(self.overview(id)?))
    }

    pub(crate) fn with_details(&self, overview: Overview) -> DetailedOverview {
        DetailedOverview {
            durability: self.console.durability(&overview.service.id),
            overview,
        }
    }

    /// Whoever may change nothing gets no password either.
    fn seen(&self, mut seen: Overview) -> Overview {
        if self.who.role < Role::Operator {
            seen.connection = None;
        }
        seen
    }

    /// Powers a service on or off, or deletes it with its data.
    ///
    /// # Errors
    /// Where it is being deleted already.
    pub fn want(&self, id: &str, wanted: DesiredState) -> Result<(), Error> {
        self.may_want(id, wanted)?;
        if self.console.store.want(id, wanted)? {
            let (kind, text) = match wanted {
                DesiredState::On => ("power", "service powered on"),
                DesiredState::Off => ("power", "service powered off"),
                DesiredState::Gone => ("delete", "deletion requested"),
            };
            self.note(Some(id), kind, text);
        }
        self.console.board.ring(id);
        Ok(())
    }

    fn may_want(&self, id: &str, wanted: DesiredState) -> Result<(), Error> {
        let service = self.changing(id)?;
        if service.wanted == DesiredState::Gone && wanted != DesiredState::Gone {
            return Err(Error::Conflict(format!(
                "{} is being deleted",
                service.name
            )));
        }
        self.kept_here(id, "start and stop it there")
    }

    /// What something else begins and ends, the console does not.
    fn kept_here(&self, id: &str, instead: &str) -> Result<(), Error> {
        if self.console.provider.kept_elsewhere(id) {
            return Err(Error::Conflict(format!(
                "this service is managed by the supervisor that started the console; {instead}"
            )));
        }
        Ok(())
    }

    /// Gives a service another name.
    ///
    /// # Errors
    /// When the name is not valid.
    pub fn rename(&self, id: &str, name: &str) -> Result<(), Error> {
        let service = self.changing(id)?;
        let name = checked_name(name)?;
        if service.name != name {
            self.console.store.rename(id, &name)?;
            let text = format!("service {} renamed to {name}", service.name);
            self.note(Some(id), "rename", &text);
            self.console.board.ring(id);
        }
        Ok(())
    }

    /// Begins a node anew; a primary hands over first where it can.
    ///
    /// # Errors
    /// Where there is no such node, or too few others answer.
    pub async fn restart_node(&self, id: &str, node: u64) -> Result<(), Error> {
        self.changing(id)?;
        let one = self.console.board.restarting(id);
        let _one = one.ok_or_else(|| {
            Error::Conflict("another node of this service is restarting; try again shortly".into())
        })?;
        let seen = self.console.overview(id)?;
        let Some(found) = seen.nodes.iter().find(|n| n.id == node) else {
            return Err(Error::Missing(format!("service {id} has no node {node}")));
        };
        let others = || seen.nodes.iter().filter(|n| n.id != node && n.voter);
        if self.console.service(id)?.wanted != DesiredState::On {
            return Err(Error::Conflict("the service is not powered on".into()));
        }
        if found.voter && others().any(|n| !n.answers) {
            return Err(Error::Conflict(
                "another node is unreachable, so restarting this one could lose the quorum".into(),
            ));
        }
        if found.role == "primary" && others().any(|n| n.role == "standby") {
            self.hand_over(id, None).await?;
        }
        let mut changes = self.console.changes();
        let update_timeout = if let Some(remote) = self.console.kubernetes.of(id) {
            remote.restart_node(node).await?;
            EVICTION_UPDATE_TIMEOUT
        } else {
            let restarted = self.console.provider.restart_node(id, node).await;
            restarted.map_err(|e| Error::Conflict(format!("{e:#}")))?;
            STATUS_UPDATE_TIMEOUT
        };
        self.note(Some(id), "restart", &format!("node {node} restarted"));
        self.console.board.ring(id);
        // Who asks for another one is not to find this one as it was before.
        let answers = |s: Overview| s.nodes.iter().any(|n| n.id == node && n.answers);
        let away = async {
            while self.console.overview(id).is_ok_and(answers) && changes.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(update_timeout, away).await;
        Ok(())
    }

    /// Replaces what a service holds by what it held at a moment; it does not serve meanwhile.
    ///
    /// # Errors
    /// When no backup reaches the moment, or the plan does not offer it.
    pub async fn restore(&self, id: &str, aim: &RestoreTarget) -> Result<(), Error> {
        self.restore_to(id, &aim.clone().into()).await.map(drop)
    }

    /// Hands the primary's place to a standby: `to`, or the one that lags least. Returns who leads.
    ///
    /// # Errors
    /// Where there is none, the primary refuses, or another than `to` was quicker.
    pub async fn hand_over(&self, id: &str, to: Option<u64>) -> Result<u64, Error> {
        self.changing(id)?;
        let overview = self.console.overview(id)?;
        let standbys = overview
            .nodes
            .iter()
            .filter(|n| n.role == "standby" && n.answers);
        let heir = match to {
            Some(to) => Some(to),
            None => standbys.min_by_key(|n| n.lag).map(|n| n.id),
        };
        let heir =
            heir.ok_or_else(|| Error::Conflict("the service has no healthy standby".into()))?;
        let (place, node) = self.console.primary(id)?;
        let primary = node.id;
        let client = reconciler::connect(&place, &node.address.peer, primary).await;
        let mut client = client.map_err(|e| Error::Conflict(format!("{e:#}")))?;
        let done = self.console.switch_over(id, &mut client, heir).await;
        let done = done.map_err(|status| Error::Conflict(status.message().to_string()))?;
        // A node of an earlier build names none, and refuses where it is another.
        let leader = Some(done.into_inner().leader)
            .filter(|id| *id != 0)
            .unwrap_or(heir);
        let text = format!("switchover from node {primary} to node {leader}");
        self.note(Some(id), "hand-over", &text);
        match to {
            Some(to) if to != leader => Err(Error::Conflict(format!(
                "node {leader} was elected primary instead of node {to}; try again"
            ))),
            _ => Ok(leader),
        }
    }

    /// The newest events first.
    ///
    /// # Errors
    /// When the database fails, or there is no such service and never was.
    pub fn events(&self, of: Option<&str>, count: usize) -> Result<Vec<Event>, Error> {
        self.events_before(of, None, count)
    }

    /// The same, of the events whose IDs are below `before`.
    ///
    /// # Errors
    /// The same.
    pub fn events_before(
        &self,
        of: Option<&str>,
        before: Option<i64>,
        count: usize,
    ) -> Result<Vec<Event>, Error> {
        let events = self.detailed_events(of, before, count)?;
        Ok(events.into_iter().map(|event| event.entry).collect())
    }

    /// The same, with their classification.
    pub(crate) fn detailed_events(
        &self,
        of: Option<&str>,
        before: Option<i64>,
        count: usize,
    ) -> Result<Vec<DetailedEvent>, Error> {
        let store = &self.console.store;
        let events = store.detailed_events(&self.who.org, of, before, count)?;
        if let Some(id) = of.filter(|_| events.is_empty() && before.is_none()) {
            // One that is gone has some, and an id that was typed wrong has none.
            self.service(id)?;
        }
        Ok(events)
    }

    /// What there is of a service's backups, the oldest first; the chain is checked.
    ///
    /// # Errors
    /// When the archive cannot be read or is not what was written.
    pub async fn backups(&self, id: &str) -> Result<Vec<Backup>, Error> {
        self.service(id)?;
        self.console.backups(id).await
    }

    /// The same as they were last read: what a page shows.
    ///
    /// # Errors
    /// When the archive was not read yet and cannot be, or is not what was written.
    pub async fn known_backups(&self, id: &str) -> Result<Vec<Backup>, Error> {
        let id = self.service(id)?.id;
        let console = self.console.clone();
        // Read to its end, so that a later page has it.
        let known = tokio::spawn(async move { console.known_backups(&id).await });
        let late = |_| {
            Error::Conflict("the backup list is still loading; reload the page in a moment".into())
        };
        let known = tokio::time::timeout(BACKUP_LIST_TIMEOUT, known)
            .await
            .map_err(late)?;
        known.map_err(anyhow::Error::from)?
    }

    /// Archives the log of a service now, and takes a base first where there is none or `base` asks for one.
    ///
    /// # Errors
    /// When no node answers, or node or archive fail.
    pub async fn back_up(&self, id: &str, base: bool) -> Result<Vec<Backup>, Error> {
        self.changing(id)?;
        let (what, base) = if base {
            ("full backup", Base::Now)
        } else {
            ("log archiving", Base::No)
        };
        self.note(Some(id), "backup", &format!("{what} requested"));
        self.console.back_up(id, base).await
    }

    /// A new service with what another held at a log index or time. It is made also where the answer is not waited for.
    ///
    /// # Errors
    /// When the wish is not valid, or the archive does not reach it or is not what was written.
    pub async fn fork(&self, id: &str, wish: ForkRequest) -> Result<Forked, Error> {
        let target = RestoreTarget {
            moment: PointInTime::of(wish.index, wish.time.as_deref())?,
            shift_expiry: wish.shift_expiry,
        };
        let state = self.resolve(id, &target.into()).await?;
        self.fork_at(id, &wish.name, &wish.plan, &state).await
    }

    /// The same for whoever does not wait to its end: none where it takes longer, and the service's overview says how far it is.
    ///
    /// # Errors
    /// The same, as far as they come soon; later ones are events.
    pub async fn begin_fork(&self, id: &str, wish: ForkRequest) -> Result<Option<Forked>, Error> {
        let made = tokio::time::timeout(FORK_TIMEOUT, self.fork(id, wish)).await;
        made.ok().transpose()
    }

    /// The settings of a service.
    ///
    /// # Errors
    /// When no primary serves.
    pub async fn settings(&self, id: &str) -> Result<Vec<Set>, Error> {
        self.service(id)?;
        self.console.settings(id).await
    }

    /// Sets all of them or none. An allow-list that does not have `asks_from` must be meant.
    ///
    /// # Errors
    /// When one is not valid, or it would lock out who asks.
    pub async fn set(
        &self,
        id: &str,
        wanted: &[(String, String)],
        asks_from: IpAddr,
        meant: bool,
    ) -> Result<(), Error> {
        self.changing(id)?;
        // Before the check below, which another spelling of the name would skip.
        let wanted = &Console::normalize_settings(wanted)?;
        let list = wanted.iter().find(|(name, _)| name == "allow-list");
        if let (Some((_, list)), false) = (list, meant) {
            let allow = Allow::parse(list).map_err(Error::Invalid)?;
            if !allow.holds(asks_from) {
                return Err(Error::Conflict(format!(
                    "your address {asks_from} is not on the new allow-list; \
                     confirm to apply it anyway"
                )));
            }
        }
        self.console.check_not_pending(id, wanted)?;
        self.console.set(id, wanted).await?;
        for (name, value) in wanted {
            let text = format!("{name} set to {value:?}");
            self.note(Some(id), "setting", &text);
        }
        Ok(())
    }

    /// Makes a new password; the old one is valid for a while beside it.
    ///
    /// # Errors
    /// When no primary serves.
    pub async fn rotate(&self, id: &str, overlap: Duration) -> Result<(), Error> {
        let service = self.changing(id)?;
        if overlap > OVERLAP_MAX {
            return Err(Error::Invalid(format!(
                "the old password can remain valid for at most {} days",
                OVERLAP_MAX.as_secs() / 86400
            )));
        }
        self.console.rotate(&service, overlap).await?;
        let text = format!(
            "password rotated; the previous password expires in {} s",
            overlap.as_secs()
        );
        self.note(Some(id), "password", &text);
        Ok(())
    }

    /// How clients connect, as it is at this moment.
    ///
    /// # Errors
    /// Where there is no such service.
    pub fn connection(&self, id: &str) -> Result<Option<Connection>, Error> {
        self.changing(id)?;
        let place = self.console.place(id)?;
        Ok(place.and_then(|p| p.connection))
    }

    /// The users of a service.
    ///
    /// # Errors
    /// When no primary serves.
    pub async fn users(&self, id: &str) -> Result<Vec<User>, Error> {
        self.service(id)?;
        self.console.users(id).await
    }

    /// Makes a user of a service, whose password is the answer: it is told once.
    ///
    /// # Errors
    /// When the name is not valid or taken.
    pub async fn add_user(&self, id: &str, name: &str, preset: Preset) -> Result<String, Error> {
        self.add_user_with(id, name, preset, UserDurability::Default)
            .await
    }

    /// Like [`Operations::add_user`], with a durability mode for the user's connections.
    pub(crate) async fn add_user_with(
        &self,
        id: &str,
        name: &str,
        preset: Preset,
        durability: UserDurability,
    ) -> Result<String, Error> {
        self.changing(id)?;
        let name = member_name(name)?;
        let password = self.console.add_user(id, &name, preset, durability).await?;

        let mut text = format!("user {name} created with preset {}", preset.name());
        if durability != UserDurability::Default {
            text += &format!(" and durability {}", durability.name());
        }
        self.note(Some(id), "user", &text);
        Ok(password)
    }

    /// Changes the durability mode of a user's connections, and returns the user.
    pub(crate) async fn set_user_durability(
        &self,
        id: &str,
        name: &str,
        durability: UserDurability,
    ) -> Result<User, Error> {
        self.changing(id)?;
        self.console
            .set_user_durability(id, name, durability)
            .await?;

        let text = format!("durability of user {name} set to {}", durability.name());
        self.note(Some(id), "user", &text);
        self.console.user(id, name).await
    }

    /// Removes a user of a service, and disconnects it.
    ///
    /// # Errors
    /// Where there is none, or it is the one of the URI.
    pub async fn remove_user(&self, id: &str, name: &str) -> Result<(), Error> {
        self.changing(id)?;
        if name == "default" {
            return Err(Error::Invalid(
                "cannot remove the default user, which the URI uses; rotate its password instead"
                    .into(),
            ));
        }
        self.console.remove_user(id, name).await?;
        self.note(Some(id), "user", &format!("user {name} removed"));
        Ok(())
    }

    /// Begins to carry a running Redis into a service, and follows it until the cut-over.
    ///
    /// # Errors
    /// When one runs already, or the source is none.
    pub fn import(&self, id: &str, source: &str, replace: bool) -> Result<Import, Error> {
        let service = self.changing(id)?;
        self.console.import(&service, source, replace)?;
        let import = self.importing(id)?;
        let text = format!("import from {} requested", import.source);
        self.note(Some(id), "import", &text);
        Ok(import)
    }

    /// The import of a service that runs.
    ///
    /// # Errors
    /// Where none does.
    pub fn importing(&self, id: &str) -> Result<Import, Error> {
        self.service(id)?;
        let import = self.console.imports.of(id);
        import.ok_or_else(|| Error::Missing("no import is running for this service".into()))
    }

    /// Pauses the source's writers, carries over the rest, compares, and ends it.
    ///
    /// # Errors
    /// Where none runs.
    pub fn cut_over(&self, id: &str) -> Result<(), Error> {
        self.changing(id)?;
        self.console.cut_over(id)?;
        self.note(Some(id), "import", "cut-over requested");
        Ok(())
    }

    /// Ends an import where it is.
    ///
    /// # Errors
    /// Where none runs.
    pub fn stop_import(&self, id: &str) -> Result<(), Error> {
        self.changing(id)?;
        self.console.stop_import(id)?;
        self.note(Some(id), "import", "import cancellation requested");
        Ok(())
    }

    /// The slowest commands of late.
    ///
    /// # Errors
    /// When no primary serves.
    pub async fn slow(&self, id: &str) -> Result<Vec<Slow>, Error> {
        self.looking(id)?;
        self.console.slow(id).await
    }

    /// The connected clients.
    ///
    /// # Errors
    /// When no primary serves.
    pub async fn clients(&self, id: &str) -> Result<Vec<String>, Error> {
        let _turn = self.turn_to_look(id).await?;
        self.console.clients(id).await
    }

    /// Keys of a service.
    ///
    /// # Errors
    /// When no primary serves.
    pub async fn keys(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
        cursor: &str,
    ) -> Result<Keys, Error> {
        let _turn = self.turn_to_look(id).await?;
        self.console.keys(id, db, pattern, cursor).await
    }

    /// The beginning of a key's value.
    ///
    /// # Errors
    /// When no primary serves, or there is no such key.
    pub async fn value(
        &self,
        id: &str,
        db: u32,
        key: &str,
    ) -> Result<Vec<(String, String)>, Error> {
        let _turn = self.turn_to_look(id).await?;
        self.console.value(id, db, key).await
    }

    /// Figures of a service over time, the oldest first.
    ///
    /// # Errors
    /// Where there is no such service.
    pub fn samples(&self, id: &str) -> Result<Vec<Sample>, Error> {
        self.service(id)?;
        Ok(self.console.board.samples(id))
    }

    /// The end of a node's log, wherever the service runs.
    ///
    /// # Errors
    /// When there is no such node, or its log cannot be read.
    pub async fn node_log(&self, id: &str, node: u64) -> Result<String, Error> {
        let Some(remote) = self.console.kubernetes.of(id) else {
            return self.log(id, node);
        };
        self.looking_at(id, node)?;
        let log = remote.log(node).await;
        log.map_err(|e| Error::Conflict(format!("cannot read the log of node {node}: {e}")))
    }

    /// Like [`Operations::node_log`], for a service that is not in Kubernetes.
    ///
    /// # Errors
    /// The same.
    pub fn log(&self, id: &str, node: u64) -> Result<String, Error> {
        self.looking_at(id, node)?;
        let log = self.console.provider.log(id, node);
        log.map_err(|e| Error::Missing(format!("cannot read the log of node {node}: {e:#}")))
    }

    fn looking_at(&self, id: &str, node: u64) -> Result<(), Error> {
        self.looking(id)?;
        let nodes = self.console.overview(id)?.nodes;
        if nodes.iter().all(|n| n.id != node) && !self.console.replaced_nodes(id)?.contains(&node) {
            return Err(Error::Missing(format!("service {id} has no node {node}")));
        }
        Ok(())
    }

    /// What a service holds is for those who may also change it.
    fn looking(&self, id: &str) -> Result<(), Error> {
        self.changing(id).map(drop)
    }

    /// The same where the answer may be large, once it is its turn.
    async fn turn_to_look(&self, id: &str) -> Result<SemaphorePermit<'_>, Error> {
        self.looking(id)?;
        let turn = self.console.looks.acquire().await;
        turn.map_err(|e| Error::Failed(e.into()))
    }
}

/// An id that no service has, with the one that was probably meant: somebody gave a name, or mistyped it. `own` has both of each.
fn meant(id: &str, own: &[(&str, &str)]) -> String {
    let named = own.iter().find(|(_, name)| *name == id).map(|s| s.0);
    match named.or_else(|| nearest(id, own.iter().map(|s| s.0))) {
        Some(other) => format!("{id}: did you mean {other}?"),
        None => id.to_string(),
    }
}

/// For people.
fn article(role: Role) -> &'static str {
    match role {
        Role::Viewer => "a viewer",
        Role::Operator => "an operator",
        Role::Admin => "an administrator",
    }
}

fn member_name(name: &str) -> Result<String, Error> {
    let name = name.trim();
    let fits = |c: char| c.is_ascii_alphanumeric() || "@._+-".contains(c);
    if (1..=64).contains(&name.len()) && name.chars().all(fits) {
        return Ok(name.to_string());
    }
    Err(Error::Invalid(format!(
        "invalid name {name:?}: use 1 to 64 letters, digits and @ . _ + -"
    )))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::forks::tests::console_with_one;
    use crate::limits::LOOKS_MAX;

    #[tokio::test(flavor = "multi_thread")]
    async fn few_look_into_services_at_once_and_each_into_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let desk = |org: &str| {
            let who = Principal {
                name: "ada".into(),
                org: org.into(),
                role: Role::Admin,
            };
            Operations::new(console.clone(), who)
        };
        let own = desk("o-1");
        let strange = desk("o-2");
        let turns = u32::try_from(LOOKS_MAX).unwrap();
        let others = console.looks.acquire_many(turns).await.unwrap();
        assert!(own.value("s-1", 0, "k").now_or_never().is_none());
        let refused = strange.value("s-1", 0, "k").now_or_never();
        assert!(matches!(refused, Some(Err(Error::NoService(_)))));
        drop(others);
        let answer = own.value("s-1", 0, "k").await;
        assert!(matches!(answer, Err(Error::Conflict(_))), "none serves");
    }

    #[test]
    fn a_name_in_the_place_of_an_id_is_understood() {
        let own = [("s-0123456789", "sessions"), ("s-fedcba9876", "carts")];
        assert_eq!(meant("carts", &own), "carts: did you mean s-fedcba9876?");
        let typed = meant("s-012345689", &own);
        assert_eq!(typed, "s-012345689: did you mean s-0123456789?");
        assert_eq!(meant("s-77777777", &own), "s-77777777");
    }

    #[test]
    fn names_of_members_need_no_escaping() {
        assert_eq!(
            member_name(" ada@example.com ").ok().as_deref(),
            Some("ada@example.com")
        );
        for wrong in ["", "a b", "a/b", "a<b", &"a".repeat(65)] {
            assert!(member_name(wrong).is_err(), "{wrong}");
        }
    }
}
