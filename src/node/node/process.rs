//! The settings that apply to the whole process in which a node runs.
//!
//! [`crate::run`] does not apply these settings, because a simulation runs several nodes in one
//! process.

use anyhow::anyhow;

use pontoon_common::memory;
use pontoon_config as config;
use pontoon_config::open_files;

/// Raises the open file limit, sets the memory budget and logs the start of the node.
///
/// # Errors
/// Fails if the open file limit cannot be raised enough for the number of clients that even the
/// smallest plan allows.
pub fn prepare(config: &config::Node) -> anyhow::Result<()> {
    if let Some(warning) = open_files::ensure(config.memory_mib).map_err(|e| anyhow!(e))? {
        tracing::warn!("{warning}");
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
