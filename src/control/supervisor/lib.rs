//! The supervisor of one cluster: its directory, its processes and containers, and its
//! certificates.
//!
//! [`Cluster`] is the API for managing a cluster, used by the console and by `pontoon cluster`.
//! [`run()`] is the main loop of the supervisor process.
//!
//! - The cluster directory holds everything: certificates, password, ports and data. Starting it
//!   again resumes the same cluster under the same URI.
//! - Nodes and gateways run in their own process groups, and the supervisor restarts those that
//!   exit. When asked to stop, it stops them all. If it is killed, they keep serving, and the next
//!   supervisor adopts them.
//! - The crate links neither RocksDB nor openraft. Work that needs them runs in a child process
//!   ([`self_exec`]).

pub mod archive_key;
pub mod certs;
mod cluster;
mod cluster_dir;
mod container;
mod copies;
pub mod deletion;
mod docker_host;
pub mod encryption;
mod error;
mod launch;
mod limits;
mod liveness;
pub mod managed;
mod node_variables;
mod preflight;
mod process;
pub mod region;
pub mod replaced;
mod replica_port;
pub mod restore_warnings;
mod run;
mod saved_settings;
pub mod self_exec;
pub mod shards;
mod spec;
pub mod status_file;
mod supervise;
mod unlisted;
pub mod upgrade;

use std::net::Ipv6Addr;
use std::path::PathBuf;

use anyhow::anyhow;
use pontoon_common::input;

pub use cluster::{AddedNode, Cluster, PlanChange, Status, Stopped};
pub use cluster_dir::{ClusterDir, credentials, hold, hold_for_fork};
pub use container::{fetch, hold as run_container};
pub use docker_host::check_docker_hosts;
pub use encryption::DiskKey;
pub use error::Error;
pub use launch::Endpoint;
pub use liveness::{Liveness, SupervisorState};
pub use node_variables::set_initial_allow_list;
pub use pontoon_control::plan::Plan;
pub use process::Identity as ProcessIdentity;
pub use replica_port::SERVICE_PORTS;
pub use saved_settings::SavedSettings;
pub use spec::{
    ExternalCert, Node as NodeSpec, Spec, SpecOverrides, ephemeral_ports, free_ports,
    neighbor_ports, new_cluster_id, read_spec, refuse_copies, refuse_copy, replace,
};
pub use status_file::StatusFile;

/// Parses a `KEY=VALUE` configuration override.
pub fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| format!("expected KEY=VALUE, got {text:?}"))?;
    Ok((setting_key(key), value.to_string()))
}

/// Normalizes the name of a configuration key.
pub fn setting_key(name: &str) -> String {
    input::trim(name).to_ascii_lowercase().replace('-', "_")
}

/// Parses a host into the form used in a URI, where an IPv6 address has brackets.
pub fn parse_host(text: &str) -> Result<String, String> {
    let text = input::trim(text);
    if let Ok(ip) = text.replace(['[', ']'], "").parse::<Ipv6Addr>() {
        return Ok(format!("[{ip}]"));
    }
    let is_known = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    if !text.is_empty() && text.bytes().all(is_known) {
        Ok(text.to_string())
    } else {
        Err("expected a host name or an IP address, without a port".into())
    }
}

/// The default cluster directory.
pub fn default_dir() -> anyhow::Result<PathBuf> {
    let data = std::env::var_os("XDG_DATA_HOME")
        .map(PathBuf::from)
        .filter(|p| p.is_absolute());
    let home = || std::env::var_os("HOME").map(|h| PathBuf::from(h).join(".local/share"));
    Ok(data
        .or_else(home)
        .ok_or_else(|| anyhow!("HOME is not set; specify the cluster directory with --dir"))?
        .join("pontoon/dev"))
}

#[cfg(test)]
mod tests {
    use super::parse_host;

    #[test]
    fn a_host_is_parsed_into_its_uri_form_without_a_port() {
        for (given, host) in [
            ("cache.example.com", "cache.example.com"),
            (" 192.0.2.7\r", "192.0.2.7"),
            ("2001:db8::7", "[2001:db8::7]"),
            ("[2001:db8::7]", "[2001:db8::7]"),
        ] {
            assert_eq!(parse_host(given).unwrap(), host);
        }
        for wrong in ["", "cache:6379", "rediss://cache", "a b"] {
            assert!(parse_host(wrong).is_err(), "{wrong}");
        }
    }
}
