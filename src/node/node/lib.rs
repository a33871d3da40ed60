//! Assembles and runs one node. `lifecycle` lists the steps of startup and shutdown in order, and
//! the other modules hold their details.

mod bridge;
mod checkpoints;
pub mod clock_anchor;
mod cluster;
pub mod corruption;
mod disk_limits;
mod encryption;
mod engine;
pub mod env;
mod issuer_keys;
mod lifecycle;
mod limits;
pub mod preflight;
pub mod process;
mod region;
pub mod restore;
mod server;
pub mod stopped;
mod storage;
pub mod verify;
pub mod volatile;

use anyhow::Context as _;

use pontoon_common::data_dir;
use pontoon_config as config;

use self::env::Env;
use self::lifecycle::Running;

pub use self::cluster::member_of;
pub use self::preflight::check;
pub use pontoon_server::commands::config::check_value as check_setting;

/// Runs a node until `shutdown` completes, and then stops it gracefully.
///
/// # Errors
/// Returns the error that kept the node from starting or that stopped it. Corruption is also
/// recorded in the data directory, so that the node does not start there again.
pub async fn run(
    env: &impl Env,
    config: config::Node,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let data_dir = &config.data_dir;
    data_dir::make_folder(data_dir)
        .with_context(|| format!("cannot create the data directory {}", data_dir.display()))?;
    let unlocked = encryption::unlock(data_dir, &config).await;
    let _encryption = unlocked.inspect_err(|error| corruption::note(data_dir, error))?;
    corruption::refuse(data_dir)?;

    let result = serve(env, &config, shutdown).await;
    result.inspect_err(|error| corruption::note(data_dir, error))
}

async fn serve(
    env: &dyn Env,
    config: &config::Node,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let mut node = Running::start(env, config).await?;

    let result = tokio::select! {
        error = node.failure(config) => Err(error),
        () = shutdown => Ok(()),
    };
    if result.is_ok() {
        node.step_down().await;
    }

    node.stop().await;
    result
}
