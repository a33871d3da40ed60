//! Assembles and runs one node. `serve` lists the steps of startup and shutdown in order, and the
//! modules hold their details.

mod bridge;
mod checkpoints;
pub mod clock_anchor;
mod cluster;
#[doc(hidden)]
pub mod compat;
pub mod corruption;
mod disk_limits;
mod engine;
pub mod env;
pub mod limits;
pub mod preflight;
pub mod process;
pub mod restore;
mod server;
pub mod stopped;
mod storage;
pub mod verify;

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use tokio::sync::mpsc;

use pontoon_common::data_dir;
use pontoon_config as config;
use pontoon_raft::ext::GroupExt;
use pontoon_raft::peers::Peers;

use self::bridge::GroupSlot;
use self::cluster::PeerPort;
use self::env::Env;

pub use self::cluster::member_of;
pub use self::preflight::check;

/// How long a stopping primary waits for a standby to take over.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Like [`run_with_extras`], with the default [`config::Extras`].
pub async fn run_on(
    env: &impl Env,
    config: config::Node,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    run_with_extras(env, config, config::Extras::default(), shutdown).await
}

/// Runs a node until `shutdown` completes, and then stops it gracefully.
///
/// # Errors
/// Returns the error that kept the node from starting or that stopped it. Corruption is also
/// recorded in the data directory, so that the node does not start there again.
pub async fn run_with_extras(
    env: &impl Env,
    config: config::Node,
    extras: config::Extras,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let data_dir = &config.data_dir;
    data_dir::make_folder(data_dir)
        .with_context(|| format!("cannot create the data directory {}", data_dir.display()))?;
    corruption::refuse(data_dir)?;

    let result = serve(env, &config, &extras, shutdown).await;
    result.inspect_err(|error| corruption::note(data_dir, error))
}

async fn serve(
    env: &impl Env,
    config: &config::Node,
    extras: &config::Extras,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    data_dir::claim(&config.data_dir, &config.cluster_id)?;
    let is_new = data_dir::take_new(&config.data_dir);
    tokio::pin!(shutdown);
    let (fatal, mut storage_errors) = mpsc::channel(4);

    // Create the engine and the server, and load the data.
    let engine = engine::start(env, config, extras)?;
    let group_slot = GroupSlot::default();
    let (server, cluster_view) = server::create(env, config, &engine, &group_slot)?;
    server::open_metrics_port(config, &server).await?;
    let (storage, pool) = storage::load_and_accept_clients(env, config, &server, fatal).await?;

    // Start replication.
    let peers = Peers::new(env.dial(config)?)?;
    let group = cluster::start_raft(config, &engine, storage, peers, env.clock()).await?;
    let _ = group_slot.set(group.clone());
    if let Some(pool) = &pool {
        tokio::spawn(bridge::run_proposer(group.clone(), pool.clone()));
    }
    let peer_port = PeerPort::open(env.listen(config).await?, &group, &server, pool)?;

    // Start the background tasks, and report that the node is ready.
    tokio::spawn(bridge::publish_cluster_view(group.clone(), cluster_view));
    tokio::spawn(bridge::serve_wait_commands(group.clone(), server.clone()));
    server::spawn_tasks(config, &server);
    env.serving(&group, &server);
    tracing::info!(
        id = config.node_id,
        clients = %config.client_addr,
        peers = %config.peer_addr,
        "node ready"
    );

    // Run until a shutdown request or a fatal error.
    let result = tokio::select! {
        error = corruption::scrub_if_enabled(config, &group) => Err(error),
        error = cluster::join(config, &group, is_new) => Err(error),
        () = &mut shutdown => {
            group.step_down(SWITCHOVER_TIMEOUT).await;
            Ok(())
        }
        error = storage_errors.recv() => {
            Err(error.unwrap_or_else(|| anyhow!("the log and the store are closed")))
        }
        reason = group.wait_for_stop() => Err(anyhow!("Raft stopped: {reason}")),
    };

    peer_port.begin_shutdown();
    group.stop().await;
    server.replicas.stop().await;
    peer_port.abort();
    result
}
