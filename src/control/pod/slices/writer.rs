//! Keeps one EndpointSlice updated with the content that this pod wants it to have (a [`Claim`]).
//!
//! The slice is watched, so that a new primary needs a single request to publish itself. In the
//! steady state the only other request is one read a minute, which keeps a connection open and
//! makes up for a watch that has silently failed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::StreamExt as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use kube::runtime::{WatchStreamExt as _, watcher::watch_object};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use pontoon_common::backoff;
use pontoon_kube::names::slice::RETIRING;

use super::decision::{self, Claim};
use crate::pod::Pod;

/// The timeout of the first attempt at an API request. It is short, because the connection may lead
/// to the machine that just failed. It doubles with each failure, to allow for a slow API server.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(750);
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(6);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// How often the slice is read again. This keeps the connection to the API server open: both sides
/// close it after 90 idle seconds.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How long watch events are left unread after a write. This limits the rate of writes if another
/// client keeps changing the slice.
const REPAIR_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of immediate retries after a write conflict, before the writer backs off.
const CONFLICTS_MAX: u32 = 3;
/// Number of consecutive failures after which a warning is logged.
const FAILURES_TO_WARN: u32 = 3;

/// The parts of a slice that the rest of the pod reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Observed {
    /// The Raft term of the primary that wrote the EndpointSlice; 0 if no primary has written it
    /// yet, or if it is missing or belongs to another cluster.
    pub term: u64,
    pub lists_this_pod: bool,
    pub may_start: bool,
    pub retiring: Option<u64>,
}

pub(super) struct Writer {
    api: Api<EndpointSlice>,
    name: String,
    pod: Arc<Pod>,
    observed: watch::Sender<Option<Observed>>,
    slice: Option<EndpointSlice>,
    /// When `slice` must be read again.
    refresh_at: Instant,
    repair_at: Instant,
    failures: u32,
}

impl Writer {
    pub(super) fn new(
        api: Api<EndpointSlice>,
        name: String,
        pod: Arc<Pod>,
        observed: watch::Sender<Option<Observed>>,
    ) -> Writer {
        Writer {
            api,
            name,
            pod,
            observed,
            slice: None,
            refresh_at: Instant::now(),
            repair_at: Instant::now(),
            failures: 0,
        }
    }

    /// Runs until the sender of `claims` is dropped.
    pub(super) async fn run(mut self, mut claims: watch::Receiver<Claim>) {
        let name = self.name.clone();
        let mut events = pin!(watch_object(self.api.clone(), &name).default_backoff());
        loop {
            let claim = claims.borrow_and_update().clone();
            let round = async {
                let wake_at = self.sync_or_back_off(&claim).await;
                let repair_at = self.repair_at;
                let event = async {
                    sleep_until(repair_at).await;
                    events.next().await
                };
                tokio::select! {
                    () = sleep_until(wake_at) => {}
                    Some(event) = event => match event {
                        Ok(slice) => self.observe(slice),
                        Err(error) => tracing::debug!(slice = name, %error, "watch failed"),
                    },
                }
            };

            // A change of the desired content cancels any request in progress, so that a newly
            // promoted primary never waits for a hung request.
            tokio::select! {
                () = round => {}
                changed = claims.changed() => match changed {
                    Ok(()) => {
                        self.failures = 0;
                        self.refresh_at = Instant::now();
                    }
                    Err(_) => return,
                },
            }
        }
    }

    /// Tries to make the slice match `claim`. Returns when to do so again: at the next refresh
    /// after a success, or after a backoff.
    async fn sync_or_back_off(&mut self, claim: &Claim) -> Instant {
        let Err(error) = self.sync(claim).await else {
            if std::mem::take(&mut self.failures) >= FAILURES_TO_WARN {
                tracing::info!(slice = self.name, "EndpointSlice is accessible again");
            }
            return self.refresh_at;
        };

        self.failures = self.failures.saturating_add(1);
        if self.failures == FAILURES_TO_WARN {
            let error = format!("{error:#}");
            tracing::warn!(slice = self.name, error, "cannot access the EndpointSlice");
        }
        Instant::now() + backoff::doubling(RETRY_DELAY_MIN, RETRY_DELAY_MAX, self.failures)
    }

    async fn sync(&mut self, claim: &Claim) -> anyhow::Result<()> {
        let limit = backoff::doubling(REQUEST_TIMEOUT_MIN, REQUEST_TIMEOUT_MAX, self.failures);
        let timed_out = || format!("no response within {} ms", limit.as_millis());

        for _ in 0..=CONFLICTS_MAX {
            let known = self.slice.as_ref();
            if let Some(next) = known.and_then(|slice| decision::decide(slice, &self.pod, claim)) {
                let params = PostParams::default();
                let request = timeout(limit, self.api.replace(&self.name, &params, &next));
                match request.await.with_context(timed_out)? {
                    Ok(written) => {
                        let addresses = written.endpoints.iter().flat_map(|e| &e.addresses);
                        let addresses: Vec<_> = addresses.collect();
                        tracing::info!(slice = self.name, ?addresses, "EndpointSlice updated");
                        self.repair_at = Instant::now() + REPAIR_INTERVAL;
                        self.refreshed(Some(written));
                        return Ok(());
                    }
                    Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                    Err(error) => return Err(error.into()),
                }
            } else if Instant::now() < self.refresh_at {
                return Ok(());
            }

            let request = timeout(limit, self.api.get_opt(&self.name));
            let slice = request.await.with_context(timed_out)??;
            self.refreshed(slice);
        }
        bail!("the slice keeps changing")
    }

    fn refreshed(&mut self, slice: Option<EndpointSlice>) {
        self.refresh_at = Instant::now() + REFRESH_INTERVAL;
        self.observe(slice);
    }

    fn observe(&mut self, slice: Option<EndpointSlice>) {
        let known = slice.as_ref();
        let term = known.and_then(|slice| decision::term(slice, &self.pod));
        self.observed.send_replace(Some(Observed {
            term: term.unwrap_or(0),
            lists_this_pod: known.is_some_and(|slice| decision::lists(slice, &self.pod)),
            may_start: known.is_some_and(|slice| decision::may_start(slice, &self.pod)),
            retiring: known.and_then(|slice| slice.annotations().get(RETIRING)?.parse().ok()),
        }));
        self.slice = slice;
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::State;
    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use parking_lot::Mutex;
    use serde_json::{Value, json};

    use super::super::decision::testing::{empty, node, primary, written_by};
    use super::*;

    /// An API server with one slice and no watch, so that the writer's copy can be out of date.
    struct Server {
        slice: EndpointSlice,
        updates: u32,
        /// The number of initial update requests that get no response.
        hangs: u32,
    }

    type Shared = Arc<Mutex<Server>>;

    async fn read(State(server): State<Shared>) -> Json<EndpointSlice> {
        Json(server.lock().slice.clone())
    }

    async fn update(
        State(server): State<Shared>,
        Json(slice): Json<EndpointSlice>,
    ) -> (StatusCode, Json<Value>) {
        let hangs = {
            let mut server = server.lock();
            server.updates += 1;
            server.updates <= server.hangs
        };
        if hangs {
            std::future::pending::<()>().await;
        }

        let mut server = server.lock();
        if slice.metadata.resource_version != server.slice.metadata.resource_version {
            let status = json!({"status": "Failure", "reason": "Conflict", "code": 409});
            return (StatusCode::CONFLICT, Json(status));
        }
        server.slice = slice;
        (StatusCode::OK, Json(json!(server.slice)))
    }

    /// Promotes node 1 in term 4, after `meanwhile` has changed the mock API server without the
    /// writer's knowledge. Returns the final state of the slice and the number of update requests.
    async fn promote(meanwhile: impl FnOnce(&mut Server)) -> (Observed, u32) {
        let server = Arc::new(Mutex::new(Server {
            slice: empty("c-1"),
            updates: 0,
            hangs: 0,
        }));
        let path = "/apis/discovery.k8s.io/v1/namespaces/prod/endpointslices/shop";
        let routes = Router::new().route(path, get(read).put(update));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = routes.with_state(server.clone());
        tokio::spawn(pontoon_net::http::serve(listener, routes, 8));

        let client = kube::Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap();
        let api = Api::namespaced(client, "prod");
        let pod = Arc::new(node(1));
        let (claims, claimed) = watch::channel(Claim::Nothing);
        let (observer, mut observed) = watch::channel(None);
        tokio::spawn(Writer::new(api, "shop".into(), pod.clone(), observer).run(claimed));
        observed.wait_for(Option::is_some).await.unwrap();

        meanwhile(&mut server.lock());
        claims.send_replace(primary(&pod, 4));
        let settled = observed.wait_for(|o| o.is_some_and(|o| o.term >= 4));
        let settled = timeout(Duration::from_secs(30), settled).await.unwrap();
        let outcome = settled.unwrap().unwrap();
        (outcome, server.lock().updates)
    }

    fn written_by_node_2(term: u64) -> impl FnOnce(&mut Server) {
        move |server| {
            server.slice = written_by(&node(2), term);
            server.slice.metadata.resource_version = Some("2".into());
        }
    }

    #[tokio::test]
    async fn a_promotion_is_published_after_a_conflict() {
        let (outcome, updates) = promote(written_by_node_2(3)).await;
        assert!(outcome.lists_this_pod && outcome.term == 4);
        assert!(updates >= 2, "{updates}");
    }

    #[tokio::test]
    async fn an_outdated_copy_does_not_overwrite_a_later_term() {
        let (outcome, _) = promote(written_by_node_2(5)).await;
        assert!(!outcome.lists_this_pod && outcome.term == 5);
    }

    #[tokio::test]
    async fn a_request_that_hangs_is_repeated() {
        let (outcome, updates) = promote(|server| server.hangs = 1).await;
        assert!(outcome.lists_this_pod);
        assert!(updates >= 2, "{updates}");
    }
}
