//! What the monitor of a service in Kubernetes does for its pair of regions, and the check that such
//! a service and its peer can reach each other.
//!
//! Invariant: a detachment stays recorded until the operator has carried it out.

use std::collections::BTreeMap;

use pontoon_console_monitoring::alerts::{Kind, Subject};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::kubernetes::RegionConfig;
use pontoon_console_service_state::remote::RemotePair;
use pontoon_proto::RegionStatus;

use super::Pairing;
use super::invitation::is_internal;
use crate::advice::WORDING;
use crate::control_loop::LoopContext;

/// Fails if a standby and the source at `endpoint` clearly cannot reach each other. `place` is the
/// standby's region, if that is in Kubernetes.
pub(crate) fn check_reachable(
    endpoint: &str,
    is_source_local: bool,
    place: Option<&RegionConfig>,
) -> Result<(), Error> {
    let is_exposed = |place: &RegionConfig| {
        let kind = place.service_type.as_deref().unwrap_or_default();
        place.domain.is_some() || kind.eq_ignore_ascii_case("LoadBalancer")
    };

    match place {
        None if is_internal(endpoint) => Err(Error::Invalid(format!(
            "the source at {endpoint} is reachable only inside its Kubernetes cluster; create the \
             standby there, or set spec.region.endpoint of the source's Cache"
        ))),
        Some(place) if is_source_local && !is_exposed(place) => Err(Error::Invalid(
            "the source is outside Kubernetes, and could not reach a standby in this region; give \
             the region a domain, or the service_type LoadBalancer, in the catalog"
                .into(),
        )),
        _ => Ok(()),
    }
}

impl Pairing<'_> {
    pub(super) async fn query_remote(
        &self,
        id: &str,
        remote: &dyn RemotePair,
    ) -> Result<RegionStatus, Error> {
        let pairs = &self.services.pairs;
        if pairs.is_detaching(id)? {
            remote.detach().await?;
            pairs.set_detaching(id, false)?;
        }
        remote.status().await
    }
}

impl LoopContext {
    fn pairing(&self) -> Pairing<'_> {
        Pairing {
            services: &self.services,
            events: &self.events,
        }
    }

    /// The text of the invitation for the service `id`, if that is to be created as a standby.
    pub async fn standby_invitation(&self, id: &str) -> anyhow::Result<Option<String>> {
        let pairs = &self.services.pairs;
        if !pairs.is_standby(id)? {
            return Ok(None);
        }

        let found = self.pairing().invitation_for(id).await;
        let error = found.as_ref().err();
        let error = error.map(|error| WORDING.explain(&format!("{error:#}")));
        pairs.observe(id, |observed| observed.start_error = error);
        Ok(Some(serde_json::to_string(&found?)?))
    }

    /// Records the status of the pair of `id`, and keeps the password in its URI valid.
    pub async fn watch_remote_pair(&self, id: &str) -> Result<(), Error> {
        let pairs = &self.services.pairs;
        self.pairing().detach_if_abandoned(id)?;
        self.pairing().refresh(id).await?;

        let users = &self.admin.users;
        if pairs.is_standby(id)? || users.differing_peer_password(id).is_some() {
            users.follow_password(id, false).await?;
        }
        Ok(())
    }

    /// The alert conditions of the pair of `id`.
    pub fn pair_conditions(&self, id: &str) -> Vec<(Subject, BTreeMap<Kind, String>)> {
        let conditions = self.pairing().conditions(id);
        conditions.map(Vec::from).unwrap_or_default()
    }
}
