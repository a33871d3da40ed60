//! Finds the invitation that a new standby accepts.
//!
//! Invariant: an endpoint that a user has supplied is used only if `--allow-outbound` permits it.

use std::time::Duration;

use anyhow::{Context, bail};

use pontoon_console_provisioning::Error;
use pontoon_control::model::DesiredState;
use pontoon_net::outbound::{Policy, Refusal};
use pontoon_net::region_link::End;
use pontoon_supervisor::region::{self, Invitation};

use super::{Pairing, parse_invitation};

/// How long the host name in an invitation may take to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails unless `--allow-outbound` permits the source's `endpoint`. The pods of a standby
/// `in_kubernetes` can resolve names that the console cannot.
async fn check_outbound(endpoint: &str, in_kubernetes: bool) -> anyhow::Result<()> {
    let parts = endpoint.rsplit_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.context("the invitation has an invalid endpoint")?;

    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(endpoint)).await;
    let found = found.into_iter().flatten().flatten().collect();
    let policy = Policy::current();
    match policy.select(host.trim_matches(['[', ']']), port, found) {
        Err(Refusal::Unresolved)
            if in_kubernetes && is_internal(endpoint) && !policy.is_restricted() =>
        {
            Ok(())
        }
        allowed => allowed
            .map(drop)
            .with_context(|| format!("cannot connect to the source at {endpoint}")),
    }
}

/// Whether `endpoint` is the name of a Kubernetes Service, which resolves only in its own cluster.
pub(super) fn is_internal(endpoint: &str) -> bool {
    let parts = endpoint.rsplit_once(':');
    parts.is_some_and(|(host, _)| host.ends_with(".svc"))
}

impl Pairing<'_> {
    /// Fails if a service of this console shows that `invitation` has been used. Otherwise, the
    /// source refuses the copy of a second standby.
    pub(crate) fn check_unused(&self, invitation: &Invitation) -> Result<(), Error> {
        let pairs = &self.services.pairs;
        for service in self.services.store.services()? {
            let id = &service.id;
            let pair = pairs.get(id)?;
            let Some(pair) = pair.filter(|_| service.wanted != DesiredState::Gone) else {
                continue;
            };

            let link = match pairs.invitation(id)? {
                Some(text) => parse_invitation(&text).ok().map(|own| own.link.clone()),
                None => self.dir(id).ok().and_then(|dir| region::link(&dir).ok()?),
            };
            let link = link.filter(|link| link.id == invitation.link.id);
            if link.is_some_and(|link| link.end == End::Second || pair.generation > 0) {
                return Err(Error::Conflict(
                    "the invitation has been used, and serves only one standby; to replace that \
                     standby, detach the source, and create a new invitation"
                        .into(),
                ));
            }
        }
        Ok(())
    }

    /// The invitation for the new standby `id`. A source on this console creates one.
    pub(crate) async fn invitation_for(&self, id: &str) -> anyhow::Result<Invitation> {
        let pairs = &self.services.pairs;
        let source = pairs.get(id)?.and_then(|pair| pair.peer_service);

        match (source, pairs.invitation(id)?) {
            (Some(source), _) => {
                let invited = self.invite(&source, Some(id)).await;
                invited.with_context(|| format!("cannot pair with the source {source}"))
            }
            (None, Some(text)) => {
                let invitation = parse_invitation(&text)?;
                let in_kubernetes = self.services.remotes.of(id).is_some();
                check_outbound(&invitation.link.peer, in_kubernetes).await?;
                Ok(invitation)
            }
            (None, None) => {
                bail!("the standby has neither data nor a source; delete it, and create another")
            }
        }
    }
}
