//! How a node reaches the other region: by its link file, or by a simulation's replacement for it.
//!
//! Invariant: the file is read for each connection, so creating, editing or deleting it needs no
//! restart.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use pontoon_common::background;
use pontoon_net::region_link::{End, FORMER_FILE_NAME, Link, Receiver};
use pontoon_net::transport::{BoxFuture, Stream};

use crate::Region;
use crate::wire::{Connection, DETACHED, Error};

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

    /// The link of a pair that has ended, if the next handshake is to use it. A handshake does not
    /// show which link the caller has, so that one is tried after the current one `has_failed`.
    async fn former(&self, has_failed: bool) -> Option<Link> {
        let file = LinkFile(self.0.with_file_name(FORMER_FILE_NAME));
        let former = file.read().await.ok()??;
        (has_failed || matches!(self.read().await, Ok(None))).then_some(former)
    }

    /// Returns the function that has `region` serve the other end's connections, on the caller's
    /// runtime.
    pub fn receiver(self, region: Weak<Region>) -> Receiver {
        let runtime = Handle::current();
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let has_failed = Arc::new(AtomicBool::new(false));

        Arc::new(move |start, revoked| {
            let permit = permits.clone().try_acquire_owned().ok();
            let Some((permit, region)) = permit.zip(region.upgrade()) else {
                return;
            };

            let file = self.clone();
            let has_failed = has_failed.clone();
            runtime.spawn(async move {
                let former = file.former(has_failed.load(Relaxed)).await;
                let handshake = async {
                    match &former {
                        Some(link) => link.accept(start).await,
                        None => file.require().await?.accept(start).await,
                    }
                };
                let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
                has_failed.store(former.is_none() && !matches!(accepted, Ok(Ok(_))), Relaxed);

                match accepted {
                    Ok(Ok(stream)) if former.is_some() => refuse_former_peer(stream).await,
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

/// Tells the other end of a former link that the pair has ended. An old source stops its writes.
async fn refuse_former_peer(stream: Stream) {
    let mut connection = Connection::new(stream);
    if connection.reader.receive().await.is_ok() {
        let text = format!(
            "{DETACHED}; to use this service on its own, force the promotion of this service, and \
             detach it too"
        );
        connection.writer.report(&Error::Refused(text)).await;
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
