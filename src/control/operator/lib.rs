//! The Kubernetes operator: creates, repairs, changes and backs up the nodes of each `Cache`.
//!
//! Invariants: failovers and clients do not depend on the operator, because the nodes elect a
//! primary and update the Services' EndpointSlices themselves. One operator replica reconciles at a
//! time. It may be killed at any moment, because it records each decision in a ConfigMap (see
//! `state`) before it changes other objects.

mod actions;
mod advice;
mod backups;
mod certificates;
mod clock;
mod configure;
mod context;
mod copies;
mod creation;
mod definition;
mod deletion;
mod durability;
mod encryption;
mod last_writes;
mod lease;
mod limits;
mod machines;
mod metrics;
mod nodes;
mod observe;
mod owned;
mod passwords;
mod permissions;
mod pods;
mod readiness;
mod reconcile;
mod region;
mod replacement;
mod resize;
mod restore;
mod services;
mod shards;
mod state;
mod status;
mod watches;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::{StreamExt, stream};
use kube::runtime::controller::{self, Controller};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use context::Context;
use lease::Election;
use metrics::Metrics;

/// The operator's configuration.
#[derive(Debug, Clone)]
pub struct Options {
    /// The repository of the nodes' image.
    pub repository: String,
    /// The tag or digest of the nodes' image, for caches without `spec.version`.
    pub tag: String,
    /// The pull policy of the nodes' image.
    pub pull_policy: String,
    /// The names of image pull Secrets, which must exist in each cache's namespace.
    pub pull_secrets: Vec<String>,
    /// The only namespace whose caches are reconciled; `None` for all.
    pub watch_namespace: Option<String>,
    /// The operator's own namespace, which holds the Lease.
    pub namespace: String,
    /// This replica's name in the Lease.
    pub identity: String,
    /// The address of the probes and metrics.
    pub listen: SocketAddr,
    /// Whether the operator runs on OpenShift, which assigns the pods' user ID itself and requires
    /// an extra permission to write EndpointSlices.
    pub openshift: bool,
    /// Whether a cache without `spec.networkPolicy` admits no clients.
    pub default_deny: bool,
}

/// Waits for the Lease, then reconciles until `shutdown` completes.
///
/// # Errors
/// Fails if there is no Kubernetes configuration, or the Lease is lost. The process must then exit,
/// so that none of its tasks overlaps with the next leader's.
pub fn run(
    options: Options,
    shutdown: BoxFuture<'_, ()>,
) -> LocalBoxFuture<'_, anyhow::Result<()>> {
    // Boxing the futures makes the compiler generate the operator's code in this crate instead of
    // the caller's. That saves build time, because this crate has a lower optimization level.
    Box::pin(run_until(options, shutdown))
}

async fn run_until(options: Options, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
    let metrics = Arc::new(Metrics::default());
    let client = metrics.counting_client().await?;
    let listener = TcpListener::bind(options.listen).await;
    let listener = listener.with_context(|| format!("cannot listen on {}", options.listen))?;
    tokio::spawn(metrics.clone().serve(listener));

    let mut election = Election::new(client.clone(), &options);
    let lead = async {
        election.acquire().await;
        metrics.leader.set(1);
        tokio::select! {
            lost = election.hold() => Err(lost),
            () = control(client, options, metrics.clone()) => {
                Err(anyhow::anyhow!("the controller stopped unexpectedly"))
            }
        }
    };
    tokio::select! {
        result = lead => return result,
        () = shutdown => {}
    }

    election.release().await;
    Ok(())
}

async fn control(client: kube::Client, options: Options, metrics: Arc<Metrics>) {
    let (wakes, mut woken) = mpsc::channel(limits::WAKES_QUEUED_MAX);
    let stores = watches::start(&client, &options, &wakes, &metrics.readiness).await;
    let caches = stores.caches.clone();
    tracing::info!(caches = caches.len(), "reconciling");
    let ctx = Arc::new(Context::new(client, options, stores, metrics, wakes));

    let config = controller::Config::default()
        .debounce(limits::DEBOUNCE)
        .concurrency(limits::RECONCILES_MAX);
    let controller = Controller::for_stream(stream::pending(), caches)
        .with_config(config)
        .reconcile_on(stream::poll_fn(move |cx| woken.poll_recv(cx)))
        .run(
            reconcile::reconcile,
            |_, never, _| match *never {},
            ctx.clone(),
        )
        // The only errors are requests for a cache that has been deleted meanwhile.
        .for_each(|_| async {});

    tokio::select! {
        () = controller => {}
        () = backups::collect(ctx.clone()) => {}
        () = ctx.forget_deleted() => {}
    }
}
