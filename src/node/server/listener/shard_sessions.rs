//! Accepts the sessions in which the nodes of other shards send their requests.
//!
//! Invariant: only a node of a listed shard gets a session.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_net::shard_transport::{self, Incoming};
use pontoon_net::socket::Registration;

use crate::conn::Conn;
use crate::listener::{Job, Pool, assign_from, is_moved};
use crate::{Server, Session, forward};

/// Returns the function that has the threads of `pool` serve shard sessions.
pub fn shard_receiver(server: &Arc<Server>, pool: Pool) -> shard_transport::Receiver {
    let server = Arc::downgrade(server);
    Arc::new(move |incoming| {
        let server = server.upgrade().ok_or(io::ErrorKind::ConnectionReset)?;
        let addr = Some(incoming.addr);
        assign_from(&pool, accept(server, incoming)?, addr);
        Ok(())
    })
}

/// Fails if the other node belongs to no shard of this service, or if there are too many sessions.
fn accept(server: Arc<Server>, incoming: Incoming) -> io::Result<Job> {
    let cluster_id = &incoming.cluster_id;
    let shards = server.shards();
    let origin = shards.and_then(|shards| shards.directory().number_of(cluster_id));
    let (shards, origin) = shards.zip(origin).ok_or_else(|| {
        io::Error::other(format!(
            "cluster {cluster_id} is not in this node's list of shards"
        ))
    })?;

    let permit = shards.connections.clone().try_acquire_owned();
    let permit = permit.map_err(|_| io::Error::other("too many connections from other shards"))?;
    Ok(Job::Task(Box::pin(async move {
        let task = tokio::task::spawn_local(async move {
            let sockets = Registration::open();
            sockets.scope(serve(server, origin, incoming)).await;
            sockets.close().await;
        });
        let _ = task.await;
        drop(permit);
    })))
}

async fn serve(server: Arc<Server>, origin: u16, incoming: Incoming) {
    let Incoming {
        mut stream,
        addr,
        node_id,
        ..
    } = incoming;
    if !is_moved(stream.rehome()) {
        return;
    }

    let max = server.shards().map_or(0, |shards| shards.sessions_max());
    let Some(client) = server.clients.add_shard(addr.to_string(), max) else {
        return tracing::warn!(%addr, "shard session refused: too many sessions");
    };
    client.about.lock().name = "shard".into();
    let _ = client.lease.router.set((origin, node_id));
    let mut session = Session::new(client.clone());
    session.login.authenticated = true;

    let conn = Conn::open(stream, server.clone(), session);
    let Some(stream) = conn.run_until_link().await else {
        return;
    };
    let is_for_region = client.is_for_region.load(Relaxed);
    drop(client);

    if !is_for_region {
        forward::serve_channels(server, stream).await;
    } else if let Some(receive) = server.region.shard_receiver.get() {
        receive(stream).await;
    }
}
