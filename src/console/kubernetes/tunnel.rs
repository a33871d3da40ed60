//! A loopback listener whose connections are forwarded to a pod through the API server.
//!
//! The tunnel only copies bytes, so TLS is end to end between the caller and the node. Invariant:
//! during the backoff after a failure, new connections are closed immediately, so that callers'
//! rapid retries do not overload the API server.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use pontoon_common::backoff::doubling;
use pontoon_console_provisioning::limits::TUNNEL_CONNECTIONS_MAX;

use crate::cluster::Cluster;

/// How long new connections are rejected after a failure. It doubles with each further failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Chooses the pod for a new connection.
type Target = Box<dyn Fn() -> Option<String> + Send>;

/// A loopback listener that forwards connections to a pod. Dropping it closes the listener and all
/// connections.
pub(crate) struct Tunnel {
    pub addr: SocketAddr,
    failure: Arc<Mutex<Option<Failure>>>,
    task: JoinHandle<()>,
}

/// The backoff state after failed connections. It is cleared when the pod sends any data.
struct Failure {
    count: u32,
    retry_at: Instant,
    reason: String,
}

impl Tunnel {
    pub(crate) fn open(cluster: Arc<Cluster>, port: u16, target: Target) -> io::Result<Tunnel> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let failure = Arc::default();
        Ok(Tunnel {
            addr: listener.local_addr()?,
            task: tokio::spawn(serve(listener, cluster, port, target, Arc::clone(&failure))),
            failure,
        })
    }

    /// Why the last connection failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().as_ref().map(|f| f.reason.clone())
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    listener: TcpListener,
    cluster: Arc<Cluster>,
    port: u16,
    target: Target,
    failure: Arc<Mutex<Option<Failure>>>,
) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((caller, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };

        while connections.try_join_next().is_some() {}
        let retry_at = failure.lock().as_ref().map(|f| f.retry_at);
        if connections.len() >= TUNNEL_CONNECTIONS_MAX || retry_at > Some(Instant::now()) {
            continue;
        }

        let Some(pod) = target() else { continue };
        let cluster = cluster.clone();
        let failure = failure.clone();
        connections.spawn(async move {
            let on_reply = || *failure.lock() = None;
            if let Err(reason) = forward(caller, &cluster, &pod, port, on_reply).await {
                let mut failure = failure.lock();
                let count = failure.as_ref().map_or(0, |f| f.count.saturating_add(1));
                *failure = Some(Failure {
                    count,
                    retry_at: Instant::now() + doubling(RETRY_DELAY, RETRY_DELAY_MAX, count),
                    reason,
                });
            }
        });
    }
}

/// Copies bytes between the caller and the pod until either side closes. Fails if the pod sent
/// nothing, because the API server accepts a port forward before it knows whether the port is open.
async fn forward(
    mut caller: TcpStream,
    cluster: &Cluster,
    pod: &str,
    port: u16,
    on_reply: impl FnOnce(),
) -> Result<(), String> {
    let _ = caller.set_nodelay(true);
    let opened = cluster.api.forward(pod, port).await;
    let mut opened = opened.map_err(|error| error.to_string())?;
    let (from_pod, mut to_pod) = tokio::io::split(&mut opened.stream);
    let (mut from_caller, mut to_caller) = caller.split();
    let mut from_pod = BufReader::new(from_pod);

    let mut has_replied = false;
    let replies = async {
        has_replied = from_pod.fill_buf().await.is_ok_and(|b| !b.is_empty());
        if has_replied {
            on_reply();
            let _ = tokio::io::copy_buf(&mut from_pod, &mut to_caller).await;
        }
    };
    tokio::select! {
        () = replies => {}
        _ = tokio::io::copy(&mut from_caller, &mut to_pod) => {}
    }

    if !has_replied {
        return Err(format!("the pod {pod} does not reply on port {port}"));
    }
    Ok(())
}
