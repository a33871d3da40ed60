//! How a node reaches the other region: by its link file, or by a simulation's replacement for it.
//!
//! Invariant: the file is read for each connection, so creating, editing or deleting it needs no
//! restart.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use pontoon_common::background;
use pontoon_net::region_link::{End, Link, Receiver};
use pontoon_net::transport::{BoxFuture, Stream};

use crate::Region;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most connections from the other region, including handshakes. Further ones are closed.
const CONNECTIONS_MAX: usize = 64;

/// The other end of a link.
#[derive(Debug, Clone)]
pub struct Peer {
    pub link: u64,
    /// Its service endpoint, or empty if the link leaves that to its announcement.
    pub endpoint: String,
    /// The endpoint that this service announces to it, if any.
    pub own_endpoint: String,
    /// Whether it stays the source if both services claim the same generation.
    pub wins_ties: bool,
}

impl Peer {
    /// Uses the endpoint that the other service has `announced`, unless the link names one.
    pub(crate) fn or_at(mut self, announced: &str) -> Peer {
        if self.endpoint.is_empty() {
            self.endpoint = announced.into();
        }
        self
    }
}

pub trait Connector: Send + Sync {
    /// Returns `None` if this service has no link.
    fn peer(&self) -> BoxFuture<'_, anyhow::Result<Option<Peer>>>;

    /// Opens an authenticated connection to the other service. The caller applies a timeout.
    fn connect<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, anyhow::Result<Stream>>;
}

/// The [`Connector`] of a real machine: the path of its link file.
#[derive(Clone)]
pub struct LinkFile(pub PathBuf);

impl LinkFile {
    async fn read(&self) -> anyhow::Result<Option<Link>> {
        let path = self.0.clone();
        background::blocking(move || Link::read(&path)).await?
    }

    async fn require(&self) -> anyhow::Result<Link> {
        let link = self.read().await?;
        link.with_context(|| format!("{} does not exist", self.0.display()))
    }

    /// Returns the function that has `region` serve the other end's connections, on the caller's
    /// runtime.
    pub fn receiver(self, region: Weak<Region>) -> Receiver {
        let runtime = Handle::current();
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));

        Arc::new(move |start, revoked| {
            let permit = permits.clone().try_acquire_owned().ok();
            let Some((permit, region)) = permit.zip(region.upgrade()) else {
                return;
            };

            let file = self.clone();
            runtime.spawn(async move {
                let handshake = async { file.require().await?.accept(start).await };
                match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
                    Ok(Ok(stream)) => tokio::select! {
                        () = region.clone().serve(stream) => {}
                        () = revoked => region.changed.notify_one(),
                    },
                    Ok(Err(error)) => tracing::debug!("region link refused: {error:#}"),
                    Err(_) => tracing::debug!("region link refused: its handshake timed out"),
                }
                drop(permit);
            });
        })
    }
}

impl Connector for LinkFile {
    fn peer(&self) -> BoxFuture<'_, anyhow::Result<Option<Peer>>> {
        Box::pin(async {
            Ok(self.read().await?.map(|link| Peer {
                link: link.id,
                wins_ties: link.end == End::First,
                endpoint: link.peer,
                own_endpoint: link.own,
            }))
        })
    }

    fn connect<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, anyhow::Result<Stream>> {
        Box::pin(async { self.require().await?.connect(endpoint).await })
    }
}
