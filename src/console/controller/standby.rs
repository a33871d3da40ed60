//! Reads a service's part in a pair of regions from its primary, reports the changes, and starts
//! and ends pairs. `status` describes the result to users, and `kubernetes` has what a service
//! in Kubernetes needs besides.
//!
//! Invariants:
//! - Only the nodes change a role, so a pair needs no console, and no console needs another.
//! - A link is replaced only while the nodes report that they have no standby.
//! - An invitation appears in no event, log or error.

mod invitation;
pub(crate) mod kubernetes;
pub(crate) mod status;

use std::path::PathBuf;
use std::time::Duration;

use pontoon_admin_client::region::{Error as Failure, is_unconfirmed};
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::pairs::{Pair, PairRole, STANDBY};
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::events::PROBLEM;
use pontoon_control::model::{DesiredState, Service};
use pontoon_net::region_link::parse_secret;
use pontoon_proto::RegionStatus;
use pontoon_supervisor::Cluster;
use pontoon_supervisor::region::requests;
use pontoon_supervisor::region::{self, Invitation};

use crate::advice::WORDING;
pub use status::{NO_PRIMARY, RESTORED, SUSPENDED, StandbyStatus};

/// How long the primary may take to report its status. The reconciler waits for it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Converts the failure of a request to the primary into an error for the console's users.
pub(crate) fn conflict(failure: Failure) -> Error {
    Error::Conflict(WORDING.explain(&failure.to_string()))
}

/// Parses the text of an invitation. The error quotes nothing from it.
pub(crate) fn parse_invitation(text: &str) -> Result<Invitation, Error> {
    let parsed = parse_secret::<Invitation>(text);
    let checked = parsed.and_then(|invitation| invitation.link.check().map(|()| invitation));
    checked.map_err(|error| {
        Error::Invalid(format!(
            "standby_invitation is not an invitation ({error}); give the whole text of the \
             invitation, which the API of the source's console returns in the field `invitation`"
        ))
    })
}

/// The console's part in all pairs of regions.
#[derive(Clone, Copy)]
pub(crate) struct Pairing<'a> {
    pub services: &'a Services,
    pub events: &'a EventLog,
}

impl Pairing<'_> {
    /// The directory of a service that is not in Kubernetes.
    pub(crate) fn dir(&self, id: &str) -> Result<PathBuf, Error> {
        let file = self.services.provider.rules_file(id);
        let dir = file.and_then(|file| Some(file.parent()?.to_path_buf()));
        dir.filter(|_| self.services.remotes.of(id).is_none())
            .ok_or_else(|| Error::Conflict(format!("service {id} has no directory")))
    }

    pub(crate) fn has_link(&self, id: &str) -> bool {
        if let Some(remote) = self.services.remotes.of(id) {
            return remote.pair().has_link();
        }
        self.dir(id)
            .is_ok_and(|dir| region::link_path(&dir).exists())
    }

    /// Completes the detachment of `id`, if one is pending, and returns the status after that.
    async fn query(&self, id: &str) -> Result<RegionStatus, Error> {
        let pairs = &self.services.pairs;
        if let Some(remote) = self.services.remotes.of(id) {
            return self.query_remote(id, remote.pair()).await;
        }

        let mut client = requests::connect(&self.dir(id)?).await.map_err(conflict)?;
        if pairs.is_detaching(id)? {
            match client.detach().await {
                // The status shows if the service has become a standby meanwhile.
                Ok(_) | Err(Failure::Refused(_)) => pairs.set_detaching(id, false)?,
                Err(failure) => return Err(conflict(failure)),
            }
        }
        client.status().await.map_err(conflict)
    }

    /// Reads the status of `id` from its primary, and records it.
    pub(crate) async fn refresh(&self, id: &str) -> Result<RegionStatus, Error> {
        let pairs = &self.services.pairs;
        let _guard = pairs.lock_requests(id).await;
        let reply = tokio::time::timeout(STATUS_TIMEOUT, self.query(id)).await;
        let late = |_| {
            Err(Error::Conflict(
                "the primary has not answered in time".into(),
            ))
        };
        let reply = reply.unwrap_or_else(late);

        if let Ok(status) = &reply {
            self.record(id, status)?;
        }
        pairs.observe(id, |observed| {
            observed.is_current = reply.is_ok();
            if let Ok(status) = &reply {
                observed.status = Some(status.clone());
            }
        });
        reply
    }

    fn record(&self, id: &str, status: &RegionStatus) -> Result<(), Error> {
        let pairs = &self.services.pairs;
        let _guard = pairs.lock();
        let before = pairs.get(id)?;
        let has_started = before.as_ref().is_some_and(|pair| pair.generation > 0);

        let role = match status.role.as_str() {
            // The status dates from before the service was detached.
            _ if pairs.is_detaching(id)? => return Ok(()),
            "source" => PairRole::Source,
            "standby" => PairRole::Standby,
            _ if !has_started => return Ok(()),
            _ if self.has_link(id) => PairRole::Source,
            _ => return self.end(id),
        };
        let mut pair = before.clone().unwrap_or(Pair::planned(role, None));
        pair.role = role;
        pair.is_restored = status.role == "none";
        pair.needs_copy = status.needs_copy;
        pair.is_superseded = status.superseded;
        // The generation of restored data is not that of the pair.
        let is_unconfirmed = is_unconfirmed(status);
        if !pair.is_restored && !is_unconfirmed {
            pair.generation = status.generation;
        }
        if !status.peer.is_empty() {
            pair.peer = Some(status.peer.clone());
        }

        if before.as_ref() != Some(&pair) {
            pairs.set(id, &pair)?;
            let change = describe_change(before.as_ref(), &pair).filter(|_| !is_unconfirmed);
            if let Some((kind, text)) = change {
                self.events.note(Some(id), kind, &text);
            }
        }
        Ok(())
    }

    /// Fails if `source` cannot get a standby, as far as that is known without asking its nodes.
    /// `standby` is the service on this console for which it has been reserved. Returns the
    /// source's endpoint.
    pub(crate) fn check_source(
        &self,
        source: &Service,
        standby: Option<&str>,
    ) -> Result<String, Error> {
        let name = &source.name;
        let refuse = |text: &str| Err(Error::Conflict(format!("{name} {text}")));

        match self.services.pairs.get(&source.id)? {
            Some(pair) if pair.role == PairRole::Standby => {
                return refuse("is a standby itself, and cannot have one");
            }
            Some(pair) if pair.generation > 0 || pair.peer_service.as_deref() != standby => {
                return refuse("already has a standby; delete that, or detach the source first");
            }
            _ => {}
        }
        if source.wanted != DesiredState::On {
            return refuse("is not powered on, so it cannot get a standby");
        }
        if let Some(remote) = self.services.remotes.of(&source.id) {
            return remote.pair().endpoint();
        }

        let dir = self.dir(&source.id)?;
        let Ok(spec) = Cluster::at(&dir).spec() else {
            return refuse("has not started yet; try again when it is running");
        };

        region::check_supported(&dir, &spec).map_err(|error| {
            let subject = format!("the service in {}", dir.display());
            Error::Conflict(WORDING.explain(&format!("{error:#}").replace(&subject, name)))
        })?;
        Ok(region::endpoint(&spec))
    }

    /// Gives the service `id` a new link, in place of one that no standby has used. `standby` is
    /// as for [`Pairing::check_source`].
    pub(crate) async fn invite(
        &self,
        id: &str,
        standby: Option<&str>,
    ) -> Result<Invitation, Error> {
        self.check_source(&self.services.service(id)?, standby)?;
        self.refresh(id).await?;

        if let Some(remote) = self.services.remotes.of(id) {
            self.check_source(&self.services.service(id)?, standby)?;
            return parse_invitation(&remote.pair().invite().await?);
        }

        // The refresh has recorded any standby that the nodes know.
        let _guard = self.services.pairs.lock();
        self.check_source(&self.services.service(id)?, standby)?;
        Ok(Invitation::create(&self.dir(id)?, None)?)
    }

    /// Revokes the link of the source `id`. Its nodes forget their standby at the next refresh.
    pub(crate) fn detach(&self, id: &str) -> Result<(), Error> {
        let _guard = self.services.pairs.lock();
        self.detach_locked(id)
    }

    fn detach_locked(&self, id: &str) -> Result<(), Error> {
        self.services.pairs.set_detaching(id, true)?;
        if self.services.remotes.of(id).is_none() && self.has_link(id) {
            let pair = self.services.pairs.get(id)?;
            region::end_link(&self.dir(id)?, pair.map_or(0, |pair| pair.generation))?;
        }
        self.end(id)?;
        self.services.status_cache.wake(id);
        Ok(())
    }

    /// Removes the record of `id`, and its peer's reference to it.
    fn end(&self, id: &str) -> Result<(), Error> {
        let pairs = &self.services.pairs;
        if let Some(peer) = pairs.get(id)?.and_then(|pair| pair.peer_service)
            && let Some(mut theirs) = pairs.get(&peer)?
        {
            theirs.peer_service = None;
            pairs.set(&peer, &theirs)?;
        }
        Ok(pairs.end(id)?)
    }

    /// Detaches the source `id` if its standby on this console has been deleted.
    pub(crate) fn detach_if_abandoned(&self, id: &str) -> Result<(), Error> {
        let _guard = self.services.pairs.lock();
        let pair = self.services.pairs.get(id)?;
        let source = pair.filter(|pair| pair.role == PairRole::Source);
        let Some(peer) = source.and_then(|pair| pair.peer_service) else {
            return Ok(());
        };
        let standby = self.services.store.service(&peer)?;
        if standby.is_some_and(|standby| standby.wanted != DesiredState::Gone) {
            return Ok(());
        }

        self.detach_locked(id)?;
        let text = format!("detached, because the standby {peer} was deleted");
        self.events.note(Some(id), STANDBY, &text);
        Ok(())
    }
}

/// Returns the kind and text of the event for a change of a service's record, if it needs one.
fn describe_change(before: Option<&Pair>, now: &Pair) -> Option<(&'static str, String)> {
    if now.is_superseded && before.is_none_or(|before| !before.is_superseded) {
        let text = "the other region is the source now, so this service refuses writes; point \
                    applications to that region. This service's data is archived, and then \
                    replaced with a new copy";
        return Some((PROBLEM, text.into()));
    }

    // A restore is reported as an alert, which is resolved when the pair works again.
    let before = before.filter(|before| before.generation > 0 && !before.is_restored);
    let text = match (before.map(|before| before.role), now.role) {
        _ if now.is_restored || now.is_superseded => return None,
        (None, PairRole::Source) => "a standby region has attached to this service",
        (None, PairRole::Standby) => "the service has its copy, and is a standby region",
        (Some(PairRole::Standby), PairRole::Source) => {
            "promoted: this service accepts writes now; point applications to its URI"
        }
        (Some(PairRole::Source), PairRole::Standby) => {
            "the other region was promoted, so this service is its standby and refuses writes; \
             point applications to that region"
        }
        _ => return None,
    };
    Some((STANDBY, format!("{text} (generation {})", now.generation)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(role: PairRole, generation: u64) -> Pair {
        Pair {
            generation,
            ..Pair::planned(role, None)
        }
    }

    #[test]
    fn each_change_of_role_has_one_event() {
        use PairRole::{Source, Standby};
        let superseded = Pair {
            is_superseded: true,
            ..pair(Standby, 1)
        };
        let restored = Pair {
            is_restored: true,
            ..pair(Source, 1)
        };

        for (before, now, expected) in [
            (pair(Source, 0), pair(Source, 1), Some("has attached")),
            (pair(Standby, 1), pair(Source, 2), Some("promoted:")),
            (pair(Source, 1), pair(Standby, 2), Some("is its standby")),
            (pair(Source, 1), superseded.clone(), Some("is archived")),
            (superseded.clone(), superseded.clone(), None),
            (superseded, pair(Standby, 2), None),
            (pair(Standby, 1), restored.clone(), None),
            (restored, pair(Source, 2), Some("has attached")),
        ] {
            let event = describe_change(Some(&before), &now);
            assert_eq!(event.is_some(), expected.is_some(), "{before:?}, {now:?}");
            if let Some(((_, text), expected)) = event.zip(expected) {
                assert!(text.contains(expected), "{text}");
            }
        }
    }

    #[test]
    fn an_invalid_invitation_is_not_quoted() {
        for text in ["hunter2", r#"{"link": "hunter2"}"#, r#"["hunter2"]"#] {
            let error = parse_invitation(text).err().unwrap().to_string();
            assert!(error.contains("is not an invitation"), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
