//! Operations on a pair of regions, and the checks that other operations need for one.
//!
//! Invariants:
//! - A promotion needs only the standby's own nodes.
//! - A source is deleted only after it has been detached, or has been outranked by its standby.

use std::fmt;
use std::time::Duration;

use pontoon_common::time::stamp;
use pontoon_console_db::NewEvent;
use pontoon_console_provisioning::catalog::{Plan, Runtime};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::pairs::{Pair, PairRole, STANDBY};
use pontoon_control::events::{Details, Severity};
use pontoon_control::model::{DesiredState, Service};
use pontoon_control::shards::service_of;
use pontoon_proto::RegionStatus;
use pontoon_supervisor::region::requests;
use pontoon_supervisor::region::{self};

use super::Operations;
use crate::standby::status::RESTORED;
use crate::standby::{Pairing, StandbyStatus, conflict, parse_invitation};

/// How long a promotion waits for a primary, and for the standby to catch up.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The service that a new standby follows.
#[derive(Clone)]
pub enum StandbySource {
    /// The ID of a service on this console.
    Service(String),
    /// The text of an invitation, which is a secret.
    Invitation(String),
}

impl fmt::Debug for StandbySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StandbySource::Service(id) => f.debug_tuple("Service").field(id).finish(),
            StandbySource::Invitation(_) => f.write_str("Invitation"),
        }
    }
}

/// What a new standby takes from its source.
pub(super) struct Inherited {
    /// The ID of the default plan, unless the catalog has none that is large enough.
    plan: Option<String>,
    memory_mib: u64,
    /// The source's endpoint.
    pub endpoint: String,
    pub shards: u16,
    /// The source, if this console runs it.
    pub source: Option<Service>,
}

impl Inherited {
    pub(super) fn default_plan(&self) -> Result<&String, Error> {
        self.plan.as_ref().ok_or_else(|| {
            Error::Invalid(format!(
                "no plan has the {} MiB of memory that the source has; add one to the catalog",
                self.memory_mib
            ))
        })
    }

    /// Fails if a standby cannot have `plan`, or cannot run on `runtime`.
    pub(super) fn check(&self, plan: &Plan, runtime: Runtime) -> Result<(), Error> {
        let endpoint = &self.endpoint;
        match runtime {
            Runtime::Docker | Runtime::Kubernetes if region::is_loopback(endpoint) => {
                Err(Error::Invalid(format!(
                    "containers cannot reach the source at {endpoint}; give its console a \
                 --service-host, and power the source off and on"
                )))
            }
            _ => check_plan_holds(plan, self.memory_mib),
        }
    }
}

fn check_plan_holds(plan: &Plan, source_mib: u64) -> Result<(), Error> {
    if u64::from(plan.memory_mib) >= source_mib {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "plan {} has {} MiB of memory, but a standby needs as much as its source, which has \
         {source_mib} MiB; choose a larger plan",
        plan.id, plan.memory_mib
    )))
}

impl Operations {
    pub(super) fn pairing(&self) -> Pairing<'_> {
        Pairing {
            services: &self.console.services,
            events: &self.console.events,
        }
    }

    /// The service's part in a pair of regions, if it has one.
    pub fn standby_status(&self, id: &str) -> Result<Option<StandbyStatus>, Error> {
        self.service(id)?;
        Ok(self.pairing().status(service_of(id))?)
    }

    /// The service of which `id` was created as a standby, whatever their roles are now.
    pub fn standby_of(&self, id: &str) -> Result<Option<String>, Error> {
        self.service(id)?;
        Ok(self.console.services.pairs.standby_of(service_of(id))?)
    }

    /// Checks that `source` can get a standby, and returns what that would take from it.
    pub(super) fn inherited(&self, source: &StandbySource) -> Result<Inherited, Error> {
        let services = &self.console.services;
        let id = match source {
            StandbySource::Service(id) => id,
            StandbySource::Invitation(text) => {
                let invitation = parse_invitation(text)?;
                self.pairing().check_unused(&invitation)?;
                let memory_mib = invitation.memory_mib;
                let plans = services.catalog.plans.iter();
                let plan = plans
                    .filter(|plan| u64::from(plan.memory_mib) >= memory_mib)
                    .min_by_key(|plan| (plan.tier() != invitation.plan, plan.memory_mib));
                return Ok(Inherited {
                    plan: plan.map(|plan| plan.id.clone()),
                    memory_mib,
                    endpoint: invitation.link.peer.clone(),
                    shards: 1,
                    source: None,
                });
            }
        };

        let source = self.authorize_change(id)?;
        let endpoint = self.pairing().check_source(&source, None)?;
        if self.pairing().has_link(id) {
            return Err(Error::Conflict(format!(
                "{} has invited a standby; detach it to revoke the invitation",
                source.name
            )));
        }
        Ok(Inherited {
            plan: Some(source.plan.clone()),
            memory_mib: source.memory_mib.into(),
            endpoint,
            shards: services.shard_count(id)?,
            source: Some(source),
        })
    }

    /// Reserves `source` for the standby `id`, and then calls `create`.
    pub(super) fn create_standby(
        &self,
        id: &str,
        source: &StandbySource,
        create: impl FnOnce() -> anyhow::Result<Service>,
    ) -> Result<Service, Error> {
        let pairs = &self.console.services.pairs;
        let _guard = pairs.lock();
        // Another request may have taken the source since it was checked.
        self.inherited(source)?;

        let (source, invitation) = match source {
            StandbySource::Service(source) => (Some(source.as_str()), None),
            StandbySource::Invitation(text) => (None, Some(text.as_str())),
        };
        let planned = pairs.plan_standby(id, source, invitation);
        let created = planned.and_then(|()| create());
        Ok(created.inspect_err(|_| pairs.cancel_standby(id, source))?)
    }

    /// Returns the text from which a standby of the service can be created elsewhere. It revokes an
    /// earlier invitation that has not been used.
    ///
    /// # Errors
    /// Fails if the service has no primary, is paired already, or cannot be paired.
    pub async fn invite_standby(&self, id: &str) -> Result<String, Error> {
        self.authorize_change(id)?;
        let invitation = self.pairing().invite(id, None).await?;
        let text = "invitation for a standby region created; it holds the service's password";
        self.note(Some(id), STANDBY, text);
        Ok(serde_json::to_string_pretty(&invitation).map_err(anyhow::Error::from)?)
    }

    /// Checks that the caller may change the service, and that it has joined a pair.
    fn authorize_pair_change(&self, id: &str) -> Result<Pair, Error> {
        let name = self.authorize_change(id)?.name;
        match self.console.services.pairs.get(id)? {
            Some(pair) if pair.generation > 0 => Ok(pair),
            Some(_) => Err(Error::Conflict(format!(
                "the standby in the pair of {name} has no copy yet; try again when its link is up"
            ))),
            None => Err(Error::Conflict(format!(
                "{name} is not paired with another region; create a standby first"
            ))),
        }
    }

    /// Makes a standby the source. With `force`, the old source is not asked, and the writes that
    /// have not arrived are left behind. A source is left as it is, except that `force` ends the
    /// suspension of its writes.
    ///
    /// # Errors
    /// Fails if the service has no primary or, without `force`, cannot catch up with its source.
    pub async fn promote_standby(&self, id: &str, force: bool) -> Result<(), Error> {
        let pair = self.authorize_pair_change(id)?;
        let status = self.console.services.pairs.observed(id).status;
        if pair.is_restored && status.is_none_or(|status| !status.is_suspended) {
            return Err(Error::Conflict(RESTORED.into()));
        }

        let before = if let Some(remote) = self.console.services.remotes.of(id) {
            remote.pair().promote(force).await?
        } else {
            let dir = self.pairing().dir(id)?;
            let is_on = || self.service(id).is_ok_and(|s| s.wanted == DesiredState::On);
            let promotion = requests::promote(&dir, force, PROMOTION_TIMEOUT, is_on);
            promotion.await.map_err(conflict)?
        };
        if before.role == "standby" {
            self.note_promotion(id, force, &before);
        } else if before.is_suspended {
            let text = "writes resumed without an answer from the other region";
            self.note(Some(id), STANDBY, text);
        }

        // The reply should show the new roles. If these steps fail, the reconcilers repeat them.
        if self.pairing().refresh(id).await.is_ok() {
            let _ = self.console.admin.users.ensure_password_accepted(id).await;
        }
        if let Some(peer) = pair.peer_service.filter(|_| !force) {
            let _ = self.pairing().refresh(&peer).await;
        }
        Ok(())
    }

    fn note_promotion(&self, id: &str, force: bool, before: &RegionStatus) {
        let mut details = Details::of(STANDBY);
        let mut text = "planned promotion: no write was lost".to_string();
        if force {
            details.severity = Severity::Warning;
            let extent = match before.current_ms {
                0 => "that it had received, and all others".into(),
                time_ms => format!("up to {}, and later ones", stamp(time_ms)),
            };
            text = format!(
                "forced promotion: the service has the source's writes {extent} are left behind. \
                 An old source that is still running accepts writes until it reaches this \
                 service; keep clients away from it"
            );
        }

        let event = NewEvent {
            service: Some(id),
            org: &self.who.org,
            by: &self.who.name,
            kind: STANDBY,
            text: &text,
        };
        self.console.events.record_event(now_ms(), event, details);
    }

    /// Makes a standby, or a restored service, replace its data with a new copy from the other
    /// region. The copy is taken in the background.
    ///
    /// # Errors
    /// Fails if the service is the source, is powered off, or cannot reach the other region.
    pub async fn resync_standby(&self, id: &str) -> Result<(), Error> {
        let pair = self.authorize_pair_change(id)?;
        let service = self.service(id)?;
        if service.wanted != DesiredState::On {
            let text = format!("{} is not powered on; power it on first", service.name);
            return Err(Error::Conflict(text));
        }

        if let Some(remote) = self.console.services.remotes.of(id) {
            remote.pair().resync().await?;
        } else {
            let dir = self.pairing().dir(id)?;
            let requested = requests::resync(&dir, &pair.peer.unwrap_or_default()).await;
            requested.map_err(conflict)?;
        }

        let text = "resync requested: the data will be replaced with a new copy";
        self.note(Some(id), STANDBY, text);

        // If this fails, the reconciler repeats it.
        let _ = self.pairing().refresh(id).await;
        Ok(())
    }

    /// Ends the pair at its source, or revokes an invitation. The source need not be running.
    ///
    /// # Errors
    /// Fails if the service is a standby.
    pub async fn detach_standby(&self, id: &str) -> Result<(), Error> {
        let name = self.authorize_change(id)?.name;
        let pairing = self.pairing();
        let pairs = &self.console.services.pairs;
        if pairs.get(id)?.is_none() && !pairing.has_link(id) {
            return Ok(());
        }

        // Without a primary, the last known role decides.
        let _ = pairing.refresh(id).await;
        if pairs.is_standby(id)? {
            return Err(Error::Conflict(format!(
                "{name} is a standby; to make it independent, first detach its source, then \
                 promote it by force, and detach it too"
            )));
        }
        pairing.detach(id)?;
        let text = "detached: the service has no standby region, and its link is revoked";
        self.note(Some(id), STANDBY, text);

        // If this fails, the reconciler repeats it.
        let _ = pairing.refresh(id).await;
        Ok(())
    }

    /// Puts the password of a source that this console does not run into its standby's URI.
    ///
    /// # Errors
    /// Fails if the standby does not accept the password.
    pub async fn set_standby_password(&self, id: &str, password: &str) -> Result<(), Error> {
        if self.authorize_pair_change(id)?.role != PairRole::Standby {
            let text = "the service is the source; rotate its password instead";
            return Err(Error::Conflict(text.into()));
        }
        let users = &self.console.admin.users;
        users.adopt_password(id, password).await?;
        self.note(
            Some(id),
            "password",
            "the URI now has the source's password",
        );
        Ok(())
    }

    /// Fails if the service is a standby, which gets its `what` from its source.
    pub(super) fn check_not_standby(&self, id: &str, what: &str) -> Result<(), Error> {
        let pair = self.console.services.pairs.get(id)?;
        let Some(pair) = pair.filter(|pair| pair.role == PairRole::Standby) else {
            return Ok(());
        };

        let source = pair.peer_service.or(pair.peer);
        let source = source.map_or(String::new(), |source| format!(" {source}"));
        Err(Error::Conflict(format!(
            "{} is a standby region, and gets its {what} from its source{source}; make the change \
             there, or promote the standby first",
            self.service(id)?.name
        )))
    }

    /// Fails if `plan` would leave a standby with less memory than its source, and this console
    /// runs both.
    pub(super) fn check_standby_plan(&self, service: &Service, plan: &Plan) -> Result<(), Error> {
        let pairs = &self.console.services.pairs;
        let peer = pairs.get(&service.id)?.and_then(|pair| pair.peer_service);
        let peer = peer.map(|id| self.console.store.service(&id)).transpose()?;
        let Some(peer) = peer.flatten() else {
            return Ok(());
        };

        if pairs.is_standby(&service.id)? && plan.memory_mib < service.memory_mib {
            return check_plan_holds(plan, peer.memory_mib.into());
        }
        let outgrows = plan.memory_mib > service.memory_mib.max(peer.memory_mib);
        if outgrows && pairs.is_standby(&peer.id)? && !pairs.is_standby(&service.id)? {
            return Err(Error::Conflict(format!(
                "plan {} has {} MiB of memory, but the standby {} has only {} MiB, and would stop \
                 following; change the standby's plan first",
                plan.id, plan.memory_mib, peer.name, peer.memory_mib
            )));
        }
        Ok(())
    }

    /// The service on this console that was promoted in place of the source with this `pair`.
    fn successor<'a>(&self, pair: &'a Pair) -> Result<Option<&'a str>, Error> {
        let Some(peer) = pair.peer_service.as_deref() else {
            return Ok(None);
        };

        let theirs = self.console.services.pairs.get(peer)?;
        let is_promoted = theirs.is_some_and(|theirs| {
            theirs.role == PairRole::Source
                && !theirs.is_restored
                && theirs.generation > pair.generation
        });
        Ok((is_promoted && pair.role == PairRole::Source).then_some(peer))
    }

    /// Fails if `service` is an old source that would start without learning of its successor.
    pub(super) fn check_can_power_on(&self, service: &Service) -> Result<(), Error> {
        let services = &self.console.services;
        let pair = services.pairs.get(&service.id)?;
        let Some(pair) = pair.filter(|_| service.wanted == DesiredState::Off) else {
            return Ok(());
        };

        match self.successor(&pair)? {
            Some(peer) if services.primary_access(peer).is_err() => Err(Error::Conflict(format!(
                "{0} would accept writes, although {peer} was promoted in its place; start {peer} \
                 first, so that {0} becomes its standby. If {peer} is lost, detach {0}",
                service.name
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if deleting the service could leave a standby without its source.
    pub(super) fn check_has_no_standby(&self, id: &str) -> Result<(), Error> {
        let service = self.service(id)?;
        let pairs = &self.console.services.pairs;
        self.pairing().detach_if_abandoned(id)?;
        let source = pairs.get(id)?.filter(|pair| pair.role == PairRole::Source);
        let Some(pair) = source.filter(|_| service.wanted != DesiredState::Gone) else {
            return Ok(());
        };

        // An old source that cannot start never learns that its standby was promoted by force.
        if self.successor(&pair)?.is_some() {
            return Ok(());
        }

        let fix = match pair.peer_service {
            Some(peer) => format!("{peer}; delete or promote that standby"),
            None => "that this console does not run; promote that standby".into(),
        };
        Err(Error::Conflict(format!(
            "{0} is the source of a standby region {fix} first, or detach {0}",
            service.name
        )))
    }
}
