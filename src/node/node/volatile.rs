//! Runs a node that has no log, store or peers. Its data is lost when it stops.

use std::sync::Arc;

use pontoon_config as config;
use pontoon_engine::volatile::Committer;
use pontoon_server::listener::run_on_each_thread;
use pontoon_server::{Peer, Server};

use crate::bridge::GroupSlot;
use crate::env::Env;
use crate::{engine, server};

/// Starts the node, which then serves its clients until the process exits.
///
/// # Errors
/// Fails if a thread cannot be started, or the environment cannot serve clients.
pub async fn start(env: &dyn Env, config: &config::Node) -> anyhow::Result<Arc<Server>> {
    let engine = engine::start(env, config)?;
    let (server, view) = server::create(env, config, &engine, &GroupSlot::default())?;
    let committer = Committer::start(engine, config.databases as u32)?;

    let own = Peer {
        id: config.node_id,
        announced: config.announced(),
        voter: true,
    };
    view.send_modify(|view| {
        view.leader = Some(own.clone());
        view.members = vec![own];
    });

    let pool = env.clients(config, &server).await?;
    run_on_each_thread(&pool, |_| Box::pin(committer.clone().commit_batches()));
    server::spawn_tasks(config, &server);
    tokio::spawn(async move {
        // The server's tasks end when the view's sender is dropped.
        let _view = view;
        committer.maintain().await;
    });
    Ok(server)
}
