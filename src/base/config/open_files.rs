//! Fits a node's client limit to the open file limit of this process.
//!
//! A node does not start unless the open file limit allows 10,000 clients, the client limit of the
//! smallest plan.

use pontoon_common::limits::{CLIENTS_RESERVED, FILES_RESERVED};
use pontoon_common::rlimit::{ensure_open_files, open_files_limit};

use crate::keys::maxclients;

/// Number of file descriptors that a node needs in addition to one for each ordinary client.
pub const OWN_FILES: u64 = CLIENTS_RESERVED + FILES_RESERVED;

/// Returns the client limit for a node with this much memory, reduced to fit the open file limit,
/// but never below the client limit of the smallest plan.
pub fn clients(memory_mib: u64) -> u64 {
    let allowed = open_files_limit().saturating_sub(OWN_FILES);
    allowed.clamp(maxclients(0), maxclients(memory_mib))
}

/// Raises the open file limit to fit the client limit of a node with this much memory. Returns a
/// warning if the client limit has to be reduced instead.
///
/// # Errors
/// Fails if the open file limit cannot be raised enough for the minimum client limit of 10,000.
pub fn ensure(memory_mib: u64) -> Result<Option<String>, String> {
    let ensure_for = |clients: u64| {
        let purpose = format!("{clients} clients and the node's own files");
        ensure_open_files(clients + OWN_FILES, &purpose)
    };
    let Err(why) = ensure_for(maxclients(memory_mib)) else {
        return Ok(None);
    };

    ensure_for(maxclients(0)).map_err(|why| format!("the open file limit is too low: {why}"))?;
    let clients = clients(memory_mib);
    Ok(Some(format!("maxclients is reduced to {clients}; {why}")))
}
