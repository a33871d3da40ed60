//! The settings that apply to the whole process in which a node runs.
//!
//! A simulation runs several nodes in one process, so [`run_on`](crate::run_on) leaves them alone.

use anyhow::{Context as _, anyhow};

use pontoon_common::rlimit::ensure_open_files;
use pontoon_common::{limits, memory};
use pontoon_config as config;

/// Raises the open file limit to what the plan's clients need, and returns that number.
pub(crate) fn ensure_files(config: &config::Node) -> anyhow::Result<u64> {
    let clients = config.maxclients();
    let files = clients + limits::CLIENTS_RESERVED + limits::FILES_RESERVED;
    let purpose = format!("{clients} clients and the node's own files");
    ensure_open_files(files, &purpose)
        .map_err(|e| anyhow!(e))
        .context("the open file limit is too low for this node's plan")?;
    Ok(files)
}

/// Raises the open file limit, sets the memory budget and logs the start of the node.
///
/// # Errors
/// When the process may not open enough files for the plan's clients.
pub fn prepare(config: &config::Node) -> anyhow::Result<()> {
    let (clients, files) = (config.maxclients(), ensure_files(config)?);
    // Only a warning, because all clients rarely connect to the same standby.
    let purpose =
        format!("{clients} clients on a standby, which uses two files per forwarded client");
    if let Err(why) = ensure_open_files(files + clients, &purpose) {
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
