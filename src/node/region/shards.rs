//! A pair of services with shards. Each shard follows its counterpart over a connection of its own,
//! and the primary of shard 0 keeps them in step.
//!
//! It regularly sends `orders` to the others, and gets their reports (`overview`). From those it
//! decides up to which time all shards `release` their held batches, and when they change their roles
//! (`lead`). Reads see each such `step` once all shards have taken it. An operator's `requests` go
//! to shard 0 too.
//!
//! Invariants: a change of role is first stored at shard 0, which repeats its orders until all shards
//! have obeyed. Shard 0 becomes the source last. The other region can send no order.

mod lead;
mod orders;
mod overview;
mod release;
pub(crate) mod requests;
mod step;

use std::sync::Arc;

use tokio::sync::{Mutex, Notify, watch};

use pontoon_engine::EngineState;
use pontoon_keyspace::shard::Ownership;
use pontoon_net::transport::{BoxFuture, Stream};

use self::overview::Links;
use crate::wire::{Body, Connection, Error};
use crate::{Region, source};

/// What a node knows about the shards of its own service.
pub trait Service: Send + Sync {
    /// A service without shards counts as shard 0.
    fn own_shard(&self) -> u16;

    fn listed_shards(&self) -> u16;

    /// Connects to [`Region::serve_shard`] at the primary of a shard.
    fn connect(&self, shard: u16) -> BoxFuture<'_, anyhow::Result<Stream>>;

    /// Reports that this shard's role or slot map has changed.
    fn notify(&self);

    /// Changes a setting of the service, if this node can write.
    fn store_setting(&self, core: &mut EngineState, name: &str, value: &str);
}

pub(crate) struct Shards {
    pub service: Box<dyn Service>,
    /// The time up to which all shards have received their source's batches.
    due_ms: watch::Sender<u64>,
    /// Why the held batches cannot be applied.
    release_error: watch::Sender<Option<Error>>,
    /// Held during each decision of shard 0.
    leading: Mutex<Links>,
    /// The connections for an operator's questions, which must not wait for a decision.
    asking: Mutex<Links>,
    has_news: Notify,
}

impl Shards {
    pub(crate) fn new(service: Box<dyn Service>) -> Shards {
        Shards {
            service,
            due_ms: watch::Sender::new(0),
            release_error: watch::Sender::new(None),
            leading: Mutex::default(),
            asking: Mutex::default(),
            has_news: Notify::new(),
        }
    }

    pub(crate) fn own(&self) -> u16 {
        self.service.own_shard()
    }

    pub(crate) fn listed(&self) -> u16 {
        self.service.listed_shards()
    }

    pub(crate) fn due_ms(&self) -> u64 {
        *self.due_ms.borrow()
    }

    /// Makes shard 0 take its next step without waiting.
    pub(crate) fn wake_leader(&self) {
        self.has_news.notify_one();
    }

    /// Fails while the held batches cannot be applied.
    pub(crate) fn check_release(&self) -> Result<(), Error> {
        let error = self.release_error.borrow().clone();
        error.map_or(Ok(()), Err)
    }
}

pub(crate) fn spawn_tasks(region: &Arc<Region>) {
    tokio::spawn(release::run(region.clone()));
    if region.shards.own() == 0 {
        tokio::spawn(lead::run(region.clone()));
    }
}

/// Converts a number of shards from a message.
pub(crate) fn count(number: u32) -> u16 {
    number.try_into().unwrap_or(u16::MAX)
}

/// The number of shards among which the slots are divided, or 0 while they move.
pub(crate) fn settled(own: Option<&Arc<Ownership>>) -> u16 {
    match own {
        None => 1,
        Some(own) if own.map.is_settled() => own.map.goal,
        Some(_) => 0,
    }
}

/// Serves the other region. The service endpoint can lead to any shard, which passes the connection
/// on to the one that the caller asks for.
pub(crate) async fn serve_region(region: &Region, mut connection: Connection) -> Result<(), Error> {
    let Body::Hello(theirs) = connection.reader.receive().await? else {
        return Err(Error::unexpected());
    };
    let number = count(theirs.shard);
    if number == region.shards.own() {
        return source::serve(region, connection, theirs).await;
    }

    let mut onward = match region.shards.service.connect(number).await {
        Ok(stream) => Connection::new(stream),
        Err(cause) => {
            let text = format!("shard {number} of the other region is unavailable: {cause:#}");
            let error = Error::Interrupted(text);
            connection.writer.report(&error).await;
            return Err(error);
        }
    };
    onward.writer.send(Body::Hello(theirs)).await?;
    connection.splice(onward).await
}

/// Serves another shard, which either passes on the other region's call or gives orders.
pub(crate) async fn serve_shard(region: &Region, mut connection: Connection) -> Result<(), Error> {
    match connection.reader.receive().await? {
        Body::Hello(theirs) => source::serve(region, connection, theirs).await,
        Body::Order(order) => orders::serve(region, connection, order).await,
        _ => Err(Error::unexpected()),
    }
}
