//! Validates a configuration as a whole: ranges, required keys, and relations between keys.
//!
//! For a path, this module checks only that it is set. The node checks the files at startup.

use std::collections::HashSet;
use std::net::SocketAddr;

use pontoon_common::{input, limits};

use super::keys::Node;
use super::load::Problem;
use super::types::Role;

/// The maximum length of a cluster ID. It is one label of the certificate name
/// `node-<id>.<cluster_id>.pontoon`, and DNS limits a label to 63 bytes.
const CLUSTER_ID_LEN_MAX: usize = 40;
const CLUSTER_ID_RULE: &str = "use 1 to 40 lower-case letters, digits and hyphens";
const ASYNC_LAG_MS_MAX: u64 = 10_000;

impl Node {
    pub(super) fn check(&self, problems: &mut Vec<Problem>) {
        let mut problem = |key: &str, wrong: String, right: &str| {
            problems.push(Problem::new(key, wrong, right.to_string()))
        };

        // Identity, files and password.
        if self.node_id == 0 {
            problem(
                "node_id",
                "missing or 0".into(),
                "use a number of 1 or more",
            );
        }
        if let Some(wrong) = cluster_id_problem(&self.cluster_id) {
            problem("cluster_id", wrong, CLUSTER_ID_RULE);
        }

        let witness = self.role == Role::Witness;
        for (name, path) in [
            ("data_dir", &self.data_dir),
            ("tls_cert", &self.tls_cert),
            ("tls_key", &self.tls_key),
            ("peer_cert", &self.peer_cert),
            ("peer_key", &self.peer_key),
            ("peer_ca", &self.peer_ca),
        ] {
            let for_clients = name.starts_with("tls_");
            if path.as_os_str().is_empty() && !(witness && for_clients) {
                problem(name, "missing".into(), "set a path");
            }
        }

        let password = self.password.expose();
        if password.is_empty() && !witness {
            problem(
                "password",
                "missing".into(),
                "set password_file (or password) to a non-empty password",
            );
        } else if password.len() > 512 {
            problem(
                "password",
                format!("{} bytes long", password.len()),
                "use at most 512 bytes",
            );
        }

        // Addresses.
        if self.client_addr.port() != 0 && self.client_addr.port() == self.peer_addr.port() {
            problem(
                "peer_addr",
                "same port as client_addr".into(),
                "use a different port for each listener",
            );
        }
        if !self.metrics_addr.is_empty() && self.metrics_addr.parse::<SocketAddr>().is_err() {
            problem(
                "metrics_addr",
                format!("{:?} is not an IP address and port", self.metrics_addr),
                "use an address such as 127.0.0.1:9121, or leave it empty",
            );
        }
        if !self.announced.is_empty() && !is_host_port(&self.announced) {
            problem(
                "announced",
                format!("{:?} is not host:port", self.announced),
                "use an address such as db1.example:6379",
            );
        }
        if self.redirect && self.announced.is_empty() && self.client_addr.ip().is_unspecified() {
            problem(
                "announced",
                "redirect is on, but clients cannot be redirected to an unspecified address".into(),
                "set the host:port at which clients reach this node",
            );
        }
        if let Some(addr) = self.insecure_plaintext.filter(|a| !is_loopback(a)) {
            problem(
                "insecure_plaintext",
                format!("{addr} is reachable from other machines"),
                "use a loopback address such as 127.0.0.1:6380, or remove the key",
            );
        }

        self.check_members(&mut problem);
        self.check_numbers(&mut problem);
        self.check_async_lag(&mut problem);
        self.check_disk_key(&mut problem);
        self.check_endpoints(&mut problem);
    }

    fn check_async_lag(&self, problem: &mut impl FnMut(&str, String, &str)) {
        if !(1..=ASYNC_LAG_MS_MAX).contains(&self.async_lag_ms) {
            let wrong = format!("{} is out of range", self.async_lag_ms);
            let right = format!("use 1 to {ASYNC_LAG_MS_MAX} milliseconds");
            problem("async_lag_ms", wrong, &right);
        }
    }

    fn check_disk_key(&self, problem: &mut impl FnMut(&str, String, &str)) {
        let disk_key = self.disk_key.to_string_lossy();
        if !disk_key.is_empty() && !self.disk_key_command.is_empty() {
            let right = "set only one of disk_key and disk_key_command";
            problem("disk_key", "disk_key_command is also set".into(), right);
        }
        // Later errors would print the path, and with it the key.
        if disk_key.len() >= 64 && disk_key.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let right = "write the key to a file, and give the file's path";
            problem("disk_key", "this is a key, not a path".into(), right);
        }
    }

    fn check_endpoints(&self, problem: &mut impl FnMut(&str, String, &str)) {
        for (key, address) in [
            ("service_endpoint", &self.service_endpoint),
            ("replica_endpoint", &self.replica_endpoint),
        ] {
            let is_valid =
                |(host, port): (&str, &str)| !host.is_empty() && port.parse::<u16>().is_ok();
            if !address.is_empty() && !address.rsplit_once(':').is_some_and(is_valid) {
                let wrong = format!("{address:?} is not an address");
                problem(key, wrong, "use HOST:PORT");
            }
        }
    }

    fn check_members(&self, problem: &mut impl FnMut(&str, String, &str)) {
        let mut seen = HashSet::new();
        for member in &self.members {
            if member.id == 0 || !seen.insert(member.id) {
                problem(
                    "members",
                    format!("id {} is 0 or a duplicate", member.id),
                    "give each member a unique id of 1 or more",
                );
            }
            for (field, addr) in [
                ("peer_addr", &member.peer_addr),
                ("client_addr", &member.client_addr),
            ] {
                if !is_host_port(addr) {
                    problem(
                        "members",
                        format!("{field} {addr:?} of id {} is not host:port", member.id),
                        "use an address such as db1:7379",
                    );
                }
            }
            if !member.announced.is_empty() && !is_host_port(&member.announced) {
                problem(
                    "members",
                    format!(
                        "announced {:?} of id {} is not host:port",
                        member.announced, member.id
                    ),
                    "use an address such as db1.example:6379",
                );
            }
        }

        let listed = self.members.iter().find(|member| member.id == self.node_id);
        if let Some(own) = listed.filter(|member| member.data == (self.role == Role::Witness)) {
            problem(
                "role",
                format!("members has data = {} for this node", own.data),
                "set data = false for a witness and data = true for a data node",
            );
        }
        if self.role == Role::Witness && self.bootstrap {
            problem(
                "bootstrap",
                "a witness cannot bootstrap a cluster".into(),
                "set bootstrap on a data node",
            );
        }
        if self.role == Role::Witness && !self.members.iter().any(|member| member.data) {
            problem(
                "members",
                "role is witness, but no data node is listed".into(),
                "list the data nodes, which a witness with an empty log asks before it joins",
            );
        }

        if self.bootstrap && !self.members.iter().any(|member| member.id == self.node_id) {
            problem(
                "members",
                format!(
                    "bootstrap is on, but this node (id {}) is not listed",
                    self.node_id
                ),
                "add it to members",
            );
        }
        if self.bootstrap
            && !self.members.is_empty()
            && !self.members.iter().any(|member| member.data)
        {
            problem(
                "members",
                "all members are witnesses".into(),
                "set data = true for at least one member",
            );
        }
    }

    fn check_numbers(&self, problem: &mut impl FnMut(&str, String, &str)) {
        let mut check_range = |name: &str, value: u64, min: u64, max: u64| {
            if value < min || value > max {
                problem(
                    name,
                    format!("{value} is out of range"),
                    &format!("use {min} to {max}"),
                );
            }
        };

        check_range("memory_mib", self.memory_mib, 32, 1 << 24);
        check_range("maxmemory_percent", self.maxmemory_percent, 10, 90);
        check_range("databases", self.databases, 1, limits::DATABASES_MAX as u64);
        check_range(
            "standby_staleness_ms",
            self.standby_staleness_ms,
            10,
            3_600_000,
        );
        check_range("idle_timeout_s", self.idle_timeout_s, 0, 31_536_000);
        check_range("heartbeat_ms", self.heartbeat_ms, 10, 10_000);
        check_range(
            "election_timeout_min_ms",
            self.election_timeout_min_ms,
            50,
            60_000,
        );
        check_range(
            "election_timeout_max_ms",
            self.election_timeout_max_ms,
            51,
            60_000,
        );
        check_range("io_threads", self.io_threads, 0, 256);
        check_range(
            "log_segment_bytes",
            self.log_segment_bytes,
            1 << 20,
            1 << 30,
        );
        check_range(
            "log_disk_cap_bytes",
            self.log_disk_cap_bytes,
            8 << 20,
            1 << 50,
        );
        check_range("scrub_interval_s", self.scrub_interval_s, 0, 31_536_000);
        check_range("disk_mib", self.disk_mib, 0, 1 << 30);
        check_range("disk_low_mib", self.disk_low_mib, 0, 1 << 20);
        check_range("disk_ballast_mib", self.disk_ballast_mib, 0, 1 << 20);
        check_range(
            "store_window_bytes",
            self.store_window_bytes,
            1 << 20,
            1 << 30,
        );
        check_range(
            "store_backlog_bytes",
            self.store_backlog_bytes,
            2 << 20,
            1 << 32,
        );
        check_range(
            "store_flush_interval_ms",
            self.store_flush_interval_ms,
            100,
            3_600_000,
        );

        if self.election_timeout_min_ms >= self.election_timeout_max_ms {
            problem(
                "election_timeout_max_ms",
                format!(
                    "{} is too small when election_timeout_min_ms is {}",
                    self.election_timeout_max_ms, self.election_timeout_min_ms
                ),
                "use more than election_timeout_min_ms, so that nodes rarely start elections at the same time",
            );
        }
        if self.election_timeout_min_ms < self.heartbeat_ms.saturating_mul(2) {
            problem(
                "election_timeout_min_ms",
                format!(
                    "{} is too small when heartbeat_ms is {}",
                    self.election_timeout_min_ms, self.heartbeat_ms
                ),
                "use at least twice heartbeat_ms, so that one late heartbeat does not cause a failover",
            );
        }

        if self.disk_mib != 0 && self.disk_mib <= self.disk_low_mib {
            problem(
                "disk_mib",
                format!(
                    "{} is too small when disk_low_mib is {}",
                    self.disk_mib, self.disk_low_mib
                ),
                "use more than disk_low_mib, or commands that add data are always refused",
            );
        }
        if self.log_disk_cap_bytes < self.log_segment_bytes.saturating_mul(4) {
            problem(
                "log_disk_cap_bytes",
                format!(
                    "{} is too small when log_segment_bytes is {}",
                    self.log_disk_cap_bytes, self.log_segment_bytes
                ),
                "allow at least 4 segments",
            );
        }
        if self.store_backlog_bytes < self.store_window_bytes.saturating_mul(2) {
            problem(
                "store_backlog_bytes",
                format!(
                    "{} is too small when store_window_bytes is {}",
                    self.store_backlog_bytes, self.store_window_bytes
                ),
                "use at least twice store_window_bytes, so that one buffer can fill while another is written",
            );
        }

        for name in &self.restricted_commands {
            if name.is_empty()
                || !name
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || matches!(b, b'-' | b'_' | b'|' | b'.'))
            {
                problem(
                    "restricted_commands",
                    format!("{name:?} is not a valid command name"),
                    "use names such as flushall or config|set",
                );
            }
        }
    }
}

/// Checks a cluster's id.
///
/// # Errors
/// Returns a message that says why the ID is invalid.
pub fn check_cluster_id(id: &str) -> Result<(), String> {
    cluster_id_problem(id).map_or(Ok(()), Err)
}

/// Parses a cluster id, in any letter case.
///
/// # Errors
/// Returns a message that says why the ID is invalid and how to fix it.
pub fn parse_cluster_id(text: &str) -> Result<String, String> {
    let id = input::trim(text).to_ascii_lowercase();
    match cluster_id_problem(&id) {
        Some(wrong) => Err(format!("{wrong}; {CLUSTER_ID_RULE}")),
        None => Ok(id),
    }
}

fn cluster_id_problem(id: &str) -> Option<String> {
    if id.is_empty() {
        return Some("missing".into());
    }

    let is_valid = id.len() <= CLUSTER_ID_LEN_MAX
        && id
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !id.starts_with('-')
        && !id.ends_with('-');
    (!is_valid).then(|| format!("{id:?} is not valid in a certificate name"))
}

fn is_loopback(addr: &SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

/// Whether `text` is a host (a name, an IPv4 address, or an IPv6 address in brackets) and a port.
pub fn is_host_port(text: &str) -> bool {
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return addr.port() != 0;
    }
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };

    let is_host_name = !host.is_empty()
        && host.len() <= 253
        && host
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.' || b == b'_');
    is_host_name && port.parse::<u16>().is_ok_and(|p| p != 0)
}
