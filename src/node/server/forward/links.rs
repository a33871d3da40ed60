//! Carries forwarded sessions over shared links (`pontoon_net::link`), so that moving thousands of
//! sessions to a new primary takes no TLS handshakes.
//!
//! Each client thread has one link to each node that it forwards to, and one client thread of that
//! node serves all of the link's sessions. A node of release 0.3 or earlier knows no links, and
//! gets one connection per session.
//!
//! Invariant: a channel carries exactly the bytes that a session's own connection would.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use pontoon_common::memory::pressure;
use pontoon_net::link::{self, Link};
use pontoon_net::socket::{Account, Registration};
use pontoon_net::transport::{BoxFuture, Stream};

use super::Dial;
use crate::clients::footprint::CONNECTION_BYTES;
use crate::limits::{PRIMARY_CONNECT_TIMEOUT, SESSION_HANDSHAKES_MAX};
use crate::{ClusterView, Server};

/// The first message of a link. An older node reads it as a request to disconnect a client that
/// does not exist, or as the preamble of a session, and answers at once in either case.
pub(super) const GREETING: &[u8] = br#"{"link":1,"disconnect":0,"addr":"","framed":true}"#;
/// The answer to [`GREETING`]. It is neither a frame type nor the start of a RESP reply.
const WELCOME: u8 = b'L';
/// How long a node that did not accept a link is not asked again. It may only have been stopping.
const REFUSAL_TTL: Duration = Duration::from_secs(10);

/// A [`Dial`] that opens channels on links, where another opens connections.
pub struct Links {
    direct: Arc<dyn Dial>,
    view: watch::Receiver<ClusterView>,
    routes: Mutex<HashMap<(ThreadId, u64), watch::Receiver<Route>>>,
    /// Limits the handshakes with older nodes.
    handshakes: Semaphore,
}

/// How a thread reaches another node.
#[derive(Clone)]
enum Route {
    Connecting,
    Link(Arc<Link>),
    /// The node did not accept a link at this time, in this Raft term. It cannot be upgraded and
    /// become the primary again within a term.
    Direct(Instant, u64),
    Failed(Arc<io::Error>),
}

impl Route {
    fn is_current(&self, term: u64) -> bool {
        match self {
            Route::Connecting => true,
            Route::Link(link) => !link.is_broken(),
            Route::Direct(at, in_term) => *in_term == term && at.elapsed() < REFUSAL_TTL,
            Route::Failed(_) => false,
        }
    }
}

impl Links {
    /// `direct` opens the connections to other nodes.
    pub fn new(direct: Arc<dyn Dial>, view: watch::Receiver<ClusterView>) -> Links {
        Links {
            direct,
            view,
            routes: Mutex::default(),
            handshakes: Semaphore::new(SESSION_HANDSHAKES_MAX),
        }
    }

    /// Returns this thread's route to `node`, and starts to connect if there is none. All sessions
    /// that ask meanwhile share that attempt.
    fn route_to(&self, node: u64) -> watch::Receiver<Route> {
        let term = self.view.borrow().term;
        let mut routes = self.routes.lock();
        routes.retain(|_, route| route.borrow().is_current(term));

        let route = routes.entry((thread::current().id(), node));
        let route = route.or_insert_with(|| {
            let (sender, route) = watch::channel(Route::Connecting);
            tokio::spawn(run_link(self.direct.clone(), node, term, sender));
            route
        });
        route.clone()
    }

    async fn open(&self, node: u64) -> io::Result<Stream> {
        let mut route = self.route_to(node);
        let settled = route.wait_for(|route| !matches!(route, Route::Connecting));
        let route = settled.await.map_err(io::Error::other)?.clone();

        match route {
            Route::Link(link) => Ok(Box::new(link.open().await?)),
            Route::Failed(error) => Err(io::Error::new(error.kind(), error)),
            Route::Direct(..) | Route::Connecting => {
                let _permit = self.handshakes.acquire().await;
                self.direct.dial(node).await
            }
        }
    }
}

impl Dial for Links {
    fn dial(&self, node: u64) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(self.open(node))
    }

    fn read_index(&self) -> BoxFuture<'_, Result<u64, String>> {
        self.direct.read_index()
    }
}

/// Connects to `node`, publishes the outcome as the `route`, and runs the link until it closes.
async fn run_link(direct: Arc<dyn Dial>, node: u64, term: u64, route: watch::Sender<Route>) {
    let sockets = Registration::open();
    let connecting = sockets.scope(connect(&*direct, node));
    let stream = match connecting.await {
        Ok(Some(stream)) => stream,
        Ok(None) => return drop(route.send(Route::Direct(Instant::now(), term))),
        Err(error) => return drop(route.send(Route::Failed(Arc::new(error)))),
    };

    let (link, driver) = Link::new(stream);
    let _ = route.send(Route::Link(Arc::new(link)));
    // The link closes once nobody refers to it, and the sender would.
    drop((route, direct));

    if let Err(error) = driver.await {
        tracing::debug!(node, %error, "link for forwarded sessions closed");
    }
}

/// Opens a connection for a link. Returns `None` if the node does not accept one.
async fn connect(direct: &dyn Dial, node: u64) -> io::Result<Option<Stream>> {
    Account::mark_current_as_shared();
    let mut stream = direct.dial(node).await?;

    let greet = async {
        stream.write_all(&super::with_length(GREETING)).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    let answer = tokio::time::timeout(PRIMARY_CONNECT_TIMEOUT, greet).await?;
    Ok(matches!(answer, Ok(WELCOME)).then_some(stream))
}

/// Serves a link whose greeting has been read.
pub(super) async fn serve(server: Arc<Server>, mut stream: Stream) {
    if stream.write_u8(WELCOME).await.is_ok() {
        serve_channels(server, stream).await;
    }
}

/// Runs each session of a link in a task of this thread.
pub(crate) async fn serve_channels(server: Arc<Server>, stream: Stream) {
    Account::mark_current_as_shared();
    let accept = |channel: link::Channel| {
        pressure::note_growth(CONNECTION_BYTES);
        let server = server.clone();
        tokio::task::spawn_local(async move {
            let sockets = Registration::open();
            let session = async {
                channel.charge_to_current_task();
                super::accept_session(server, Box::new(channel)).await;
            };
            sockets.scope(session).await;
        });
    };

    if let Err(error) = link::serve(stream, accept).await {
        tracing::debug!(%error, "link for forwarded sessions closed");
    }
}
