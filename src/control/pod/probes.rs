//! The readiness and liveness probes, and the client with which the primary probes its standbys.
//!
//! Invariant: a probe only reads what the node's tasks have recorded. It waits for neither the node
//! nor the API server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::pod::Pod;

/// How long a node still reports ready after it was last known to be caught up with the primary.
/// This is long enough that an election or a switchover does not make it unready.
const READY_GRACE: Duration = Duration::from_secs(5);
/// How long the node may be unresponsive before the liveness probe fails.
const HUNG_AFTER: Duration = Duration::from_secs(300);
/// Maximum number of concurrent connections to the probe port. Others wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;
/// Maximum number of bytes that are read from a standby's response to a readiness probe.
const RESPONSE_LEN_MAX: u64 = 4096;
/// How long another pod may take to answer a probe.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(500);
/// A primary of release 0.6.0 routes the service URI to the guests' port only while all other pods
/// serve this path.
const CHOOSES_PORT: &str = "/chooses-port";

/// The body of a successful readiness probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ready {
    pub cluster: String,
    pub id: u64,
    pub machine: String,
}

#[derive(Debug, Clone, Copy)]
struct Observations {
    caught_up_at: Option<Instant>,
    alive_at: Instant,
    is_terminating: bool,
}

impl Observations {
    fn readiness(self, now: Instant) -> Result<(), &'static str> {
        match self.caught_up_at {
            _ if self.is_terminating => Err("the pod is terminating"),
            None => Err("the node is not a voter that has caught up with the primary"),
            Some(at) if now.duration_since(at) > READY_GRACE => {
                Err("the node cannot reach a primary, or has fallen behind")
            }
            Some(_) => Ok(()),
        }
    }

    fn is_alive(self, now: Instant) -> bool {
        now.duration_since(self.alive_at) < HUNG_AFTER
    }
}

/// The node's health, as the probes report it.
pub(crate) struct Health {
    observations: Mutex<Observations>,
    identity: Ready,
}

impl Health {
    pub(crate) fn new(pod: &Pod) -> Health {
        Health {
            observations: Mutex::new(Observations {
                caught_up_at: None,
                alive_at: Instant::now(),
                is_terminating: false,
            }),
            identity: Ready {
                cluster: pod.launch.cluster.clone(),
                id: pod.launch.id,
                machine: pod.machine.clone(),
            },
        }
    }

    /// Records that the node is a voter and has applied everything that the primary committed.
    pub(crate) fn note_caught_up(&self) {
        self.observations.lock().caught_up_at = Some(Instant::now());
    }

    pub(crate) fn note_alive(&self) {
        self.observations.lock().alive_at = Instant::now();
    }

    pub(crate) fn note_terminating(&self) {
        self.observations.lock().is_terminating = true;
    }
}

async fn readyz(State(health): State<Arc<Health>>) -> (StatusCode, String) {
    let observations = *health.observations.lock();
    match observations.readiness(Instant::now()) {
        Ok(()) => (
            StatusCode::OK,
            serde_json::json!(health.identity).to_string(),
        ),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason.into()),
    }
}

async fn livez(State(health): State<Arc<Health>>) -> (StatusCode, &'static str) {
    if health.observations.lock().is_alive(Instant::now()) {
        (StatusCode::OK, "ok")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "the node is unresponsive")
    }
}

/// Serves the probes.
pub(crate) async fn serve(listener: TcpListener, health: Arc<Health>) {
    let routes = Router::new()
        .route("/readyz", get(readyz))
        .route("/livez", get(livez))
        .route(CHOOSES_PORT, get(|| async { "yes" }));
    pontoon_net::http::serve(listener, routes.with_state(health), CONNECTIONS_MAX).await;
}

/// Requests `/readyz` from another pod, and returns `None` if that pod is not ready. The caller
/// must apply a timeout.
pub(crate) async fn probe(addr: SocketAddr) -> std::io::Result<Option<Ready>> {
    let body = fetch(addr, "/readyz").await?;
    Ok(body.and_then(|body| serde_json::from_str(&body).ok()))
}

/// Returns the body of the response, if its status is 200.
async fn fetch(addr: SocketAddr, path: &str) -> std::io::Result<Option<String>> {
    let mut tcp = TcpStream::connect(addr).await?;
    let request = format!("GET {path} HTTP/1.0\r\n\r\n");
    tcp.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    let mut limited = tcp.take(RESPONSE_LEN_MAX);
    limited.read_to_string(&mut response).await?;

    let is_ok = |(head, _): &(&str, &str)| head.split(' ').nth(1) == Some("200");
    let parts = response.split_once("\r\n\r\n").filter(is_ok);
    Ok(parts.map(|(_, body)| body.into()))
}

#[cfg(test)]
mod tests {
    use pontoon_kube::launch::Origin;

    use super::*;
    use crate::pod::testing::example;

    #[test]
    fn readiness_outlasts_an_election_and_liveness_outlasts_minutes() {
        let start = Instant::now();
        let observations = Observations {
            caught_up_at: Some(start),
            alive_at: start,
            is_terminating: false,
        };
        let after = |seconds| {
            let now = start + Duration::from_secs(seconds);
            let is_ready = observations.readiness(now).is_ok();
            (is_ready, observations.is_alive(now))
        };

        let expected = [(true, true), (false, true), (false, true), (false, false)];
        assert_eq!([3, 6, 240, 301].map(after), expected);
    }

    #[tokio::test]
    async fn a_pod_is_ready_from_catching_up_until_it_terminates() {
        let health = Arc::new(Health::new(&example(Origin::Existing).0));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, health.clone()));
        assert_eq!(probe(addr).await.unwrap(), None);
        assert!(fetch(addr, CHOOSES_PORT).await.unwrap().is_some());

        health.note_caught_up();
        assert_eq!(probe(addr).await.unwrap().unwrap().machine, "m1");

        health.note_terminating();
        health.note_caught_up();
        assert_eq!(probe(addr).await.unwrap(), None);
    }
}
