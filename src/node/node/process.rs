//! The settings that apply to the whole process in which a node runs.
//!
//! [`run_on`](crate::run_on) does not apply these settings, because a simulation runs several nodes
//! in one process.

use anyhow::anyhow;

use pontoon_common::memory;
use pontoon_common::rlimit::ensure_open_files;
use pontoon_config as config;
use pontoon_config::open_files::{self, OWN_FILES};

/// Raises the open file limit, sets the memory budget and logs the start of the node.
///
/// # Errors
/// Fails if the open file limit cannot be raised enough for the number of clients that even the
/// smallest plan allows.
pub fn prepare(config: &config::Node) -> anyhow::Result<()> {
    if let Some(warning) = open_files::ensure(config.memory_mib).map_err(|e| anyhow!(e))? {
        tracing::warn!("{warning}");
    }

    let clients = open_files::clients(config.memory_mib);
    // A failure here is only a warning, because it is rare for all clients to connect to the same
    // standby.
    let purpose =
        format!("{clients} clients on a standby, which uses two files per forwarded client");
    if let Err(why) = ensure_open_files(2 * clients + OWN_FILES, &purpose) {
        tracing::warn!("{why}");
    }
    if let Some(addr) = config.insecure_plaintext {
        tracing::warn!(
            %addr,
            "PLAINTEXT listener enabled: connections to it are not encrypted; use it only for \
             development"
        );
    }
    tracing::info!(
        id = config.node_id,
        cluster = config.cluster_id,
        version = env!("CARGO_PKG_VERSION"),
        "node starting"
    );
    memory::set_plan(config.memory_mib);
    Ok(())
}
