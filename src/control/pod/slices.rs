//! The interface through which a pod reads and updates the EndpointSlices of the primary and
//! replica Services, and a shard's slice of the service URI.
//!
//! A *claim* is the content that this pod wants a slice to have.
//!
//! Invariant: setting a claim never waits for the API server. A background task per slice does the
//! writing, and retries until it succeeds or the claim changes.

mod decision;
mod writer;

use std::sync::Arc;

use anyhow::Context as _;
use kube::Api;
use tokio::sync::watch;

use pontoon_kube::launch::Restored;

use self::decision::Claim;
pub(crate) use self::decision::{Backend, HELD_PROGRESS};
use self::writer::{Observed, Writer};
use crate::pod::Pod;
use crate::uri_port::Choice;

#[derive(Default)]
struct Slice {
    claim: watch::Sender<Claim>,
    /// The last known state of the EndpointSlice; `None` until it has been read from the API
    /// server.
    observed: watch::Sender<Option<Observed>>,
}

impl Slice {
    fn set(&self, claim: Claim) {
        let replace = |current: &mut Claim| std::mem::replace(current, claim.clone()) != claim;
        self.claim.send_if_modified(replace);
    }
}

#[derive(Default)]
pub(crate) struct Slices {
    primary: Slice,
    replica: Slice,
    guests: Slice,
}

impl Slices {
    /// Spawns one writer task per EndpointSlice on the current runtime, without waiting for the API
    /// server.
    pub(crate) fn start(&self, pod: &Arc<Pod>) -> anyhow::Result<()> {
        let mut config = kube::Config::incluster()
            .context("cannot read the credentials of the pod's service account")?;
        config.default_retry = false;
        let api = Api::namespaced(kube::Client::try_from(config)?, &pod.launch.namespace);

        let names = pod.names();
        let mut slices = vec![
            (&self.primary, names.primary()),
            (&self.replica, names.replica()),
        ];
        if pod.takes_guests() {
            self.guests.set(Claim::Withdrawn);
            slices.push((&self.guests, names.guests()));
        }
        for (slice, name) in slices {
            let writer = Writer::new(api.clone(), name, pod.clone(), slice.observed.clone());
            tokio::spawn(writer.run(slice.claim.subscribe()));
        }
        Ok(())
    }

    fn both(&self) -> [&Slice; 2] {
        [&self.primary, &self.replica]
    }

    /// Returns the Raft term on the primary Service's EndpointSlice, or 0 if this cluster has not
    /// had a primary. Waits until the slice has been read from the API server.
    pub(crate) async fn published_term(&self) -> u64 {
        tracing::info!("volume is empty; checking whether the cluster has had a primary");
        let mut observed = self.primary.observed.subscribe();
        let observed = observed.wait_for(Option::is_some).await;
        observed.ok().and_then(|o| *o).map_or(0, |o| o.term)
    }

    /// Whether any EndpointSlice, as last observed, routes clients to this pod.
    pub(crate) fn list_this_pod(&self) -> bool {
        let lists = |slice: &Slice| slice.observed.borrow().is_some_and(|o| o.lists_this_pod);
        self.both().into_iter().chain([&self.guests]).any(lists)
    }

    /// The standby that the operator is about to remove.
    pub(crate) fn retiring(&self) -> Option<u64> {
        self.replica.observed.borrow().and_then(|o| o.retiring)
    }

    pub(crate) fn claim_for_restore(&self, progress: String) {
        let progress = Some(progress);
        self.primary.set(Claim::Restoring { progress });
        self.replica.set(Claim::Restoring { progress: None });
    }

    /// Publishes that the volume is ready, and waits until the operator lets this cluster start.
    pub(crate) async fn wait_while_held(&self, restored: Option<Restored>) -> anyhow::Result<()> {
        self.primary.set(Claim::Held { restored });
        self.replica.set(Claim::Restoring { progress: None });

        let mut observed = self.primary.observed.subscribe();
        observed
            .wait_for(|o| o.is_some_and(|o| o.may_start))
            .await?;
        Ok(())
    }

    pub(crate) fn claim_own_address(&self) {
        self.both()
            .into_iter()
            .for_each(|s| s.set(Claim::OwnAddress));
    }

    /// Routes the primary Service to `own`, which is the primary in `term`.
    pub(crate) fn claim_primary(
        &self,
        term: u64,
        own: Backend,
        port: Choice,
        restored: Option<Restored>,
    ) {
        self.primary.set(Claim::Primary {
            term,
            backends: vec![own],
            port,
            restored,
        });
    }

    /// Routes the replica Service to `backends`, as the primary in `term`.
    pub(crate) fn claim_replicas(&self, term: u64, backends: Vec<Backend>) {
        self.replica.set(Claim::Primary {
            term,
            backends,
            port: Choice::ClientPort,
            restored: None,
        });
    }

    /// Routes a share of the service URI to `own` or to no node, as the primary in `term`.
    pub(crate) fn claim_guests(&self, term: u64, own: Option<Backend>) {
        self.guests.set(Claim::Primary {
            term,
            backends: own.into_iter().collect(),
            port: Choice::Unchanged,
            restored: None,
        });
    }

    /// The IDs of the nodes that this primary routes the replica Service to.
    pub(crate) fn replicas(&self) -> Vec<u64> {
        match &*self.replica.claim.borrow() {
            Claim::Primary { backends, .. } => backends.iter().map(|b| b.id).collect(),
            _ => Vec::new(),
        }
    }

    /// Ends the claims of a primary. Its address stays in the primary and replica Services, but is
    /// removed from the service URI, which the other shards can serve.
    pub(crate) fn release(&self) {
        self.guests.set(Claim::Withdrawn);
        self.both().into_iter().for_each(|s| s.set(Claim::Nothing));
    }
}
