//! The settings that apply to the whole process in which a node runs.
//!
//! A simulation runs several nodes in one process, so [`run_on`](crate::run_on) leaves them alone.

use anyhow::anyhow;

use pontoon_common::rlimit::{ensure_open_files, open_files_limit};
use pontoon_common::{limits, memory};
use pontoon_config as config;

/// The files that a node needs besides one for each ordinary client.
const OWN_FILES: u64 = limits::CLIENTS_RESERVED + limits::FILES_RESERVED;

/// The plan's number of clients, or as many as the open file limit allows. It is never less than
/// the smallest plan's.
pub(crate) fn maxclients(config: &config::Node) -> u64 {
    let allowed = open_files_limit().saturating_sub(OWN_FILES);
    allowed.clamp(config::maxclients(0), config.maxclients())
}

/// Raises the open file limit for the plan's clients. Returns a warning if it suffices only for fewer.
pub(crate) fn ensure_files(config: &config::Node) -> anyhow::Result<Option<String>> {
    let planned = config.maxclients();
    let purpose = format!("{planned} clients and the node's own files");
    let Err(why) = ensure_open_files(planned + OWN_FILES, &purpose) else {
        return Ok(None);
    };

    let clients = maxclients(config);
    if clients + OWN_FILES > open_files_limit() {
        return Err(anyhow!(why).context("the open file limit is too low for this node's plan"));
    }
    Ok(Some(format!(
        "maxclients is reduced to {clients}, because {why}"
    )))
}

/// Raises the open file limit, sets the memory budget and logs the start of the node.
///
/// # Errors
/// When the process may not open enough files for the smallest plan's clients.
pub fn prepare(config: &config::Node) -> anyhow::Result<()> {
    if let Some(warning) = ensure_files(config)? {
        tracing::warn!("{warning}");
    }

    let clients = maxclients(config);
    // Only a warning, because all clients rarely connect to the same standby.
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
