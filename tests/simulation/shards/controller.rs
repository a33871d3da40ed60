//! Plays the controller of the simulation with shards: it sets the goal, and has the targets of
//! moves archived. It asks random nodes, because it does not know the primaries.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::timeout;

use pontoon_net::shard_requests::ControllerRequest;
use pontoon_net::shard_status::{Stage, Status};
use pontoon_resp::Value;
use pontoon_resp_client::AsyncClient;

use super::clients::Shared;
use super::{SHARDS, nodes_of};
use crate::net::CLIENTS;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);

/// Offers the goal to all nodes. Only the holder of the map accepts it.
pub(super) async fn set_goals(shared: Rc<Shared>, has_archives: bool) {
    loop {
        shared.pause(60).await;
        let request = ControllerRequest::Goal {
            count: shared.goal.get(),
            awaits_archive: has_archives,
            may_evict: false,
        };
        ask(&shared, random_node(&shared), request).await;
    }
}

/// Has the target of a move archived once its source waits for that.
pub(super) async fn archive_targets(shared: Rc<Shared>) {
    loop {
        shared.pause(20).await;
        let node = random_node(&shared);
        let reply = ask(&shared, node, ControllerRequest::Status).await;
        let status = reply.and_then(|reply| serde_json::from_slice(reply.as_bytes()?).ok());
        let moving = status.and_then(|status: Status| status.moving);
        let Some(moving) = moving.filter(|moving| moving.stage == Stage::AwaitingArchive) else {
            continue;
        };

        shared.to_archive.set(Some(moving.target));
        while shared.to_archive.get().is_some() {
            shared.pause(5).await;
        }
        ask(
            &shared,
            node,
            ControllerRequest::Archived {
                epoch: moving.epoch,
            },
        )
        .await;
    }
}

fn random_node(shared: &Shared) -> u64 {
    let shard = shared.random(0..SHARDS.into()) as u16;
    nodes_of(shard)[shared.random(0..2)]
}

async fn ask(shared: &Shared, node: u64, request: ControllerRequest) -> Option<Value> {
    let command = request.encode();
    let exchange = async {
        let socket = shared.net.admin(CLIENTS, node).await?;
        let mut session = AsyncClient::new(socket, usize::MAX, None);
        session.send(&[&command[..]]).await?;
        session.read_reply().await
    };
    timeout(REQUEST_TIMEOUT, exchange).await.ok()?.ok()
}
