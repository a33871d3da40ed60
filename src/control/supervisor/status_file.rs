//! `service.json`: how to connect to a cluster, and the current state of its nodes.
//!
//! - The supervisor replaces the file atomically whenever anything in it changes.
//! - It contains the password, so only its owner can read it.
//! - The writer and the reader may be of different releases. A new field needs a default.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use pontoon_admin_client::Topology;
use pontoon_common::input;
use pontoon_control::http::{self, HttpAccess};
use pontoon_net::uri::service_uri;

use super::cluster_dir::ClusterDir;
use super::container::unreachable_since;
use super::process::Identity;
use super::spec::replace;
use crate::{certs, encryption};

/// The file's name.
pub(crate) const FILE: &str = "service.json";

/// The content of `service.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusFile {
    /// The URI with which clients connect.
    pub uri: String,
    /// This field and the next three are the parts of the URI.
    pub host: String,
    pub port: u16,
    pub user: String,
    pub password: String,
    /// The URI of the replica endpoint. Left out by the supervisor of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_uri: Option<String>,
    /// The port of the replica endpoint; `None` if an earlier release wrote the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_port: Option<u16>,
    /// The URL and token for HTTP clients, if the cluster was started with `--set http=yes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpAccess>,
    /// The file of the CA's certificate.
    pub ca: PathBuf,
    pub plan: String,
    /// The cluster's domain name, if it has one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The plan's memory per node, in MiB.
    #[serde(default)]
    pub memory_mib: u64,
    /// The nodes' binary or image; empty for the default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub program: String,
    pub nodes: Vec<Node>,
    /// Whether a supervisor is running the cluster.
    pub running: bool,
    /// Whether the previous supervisor did not stop cleanly.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_crash: bool,
    pub cluster_id: String,
    /// The gateway's processes.
    pub gateways: Vec<Gateway>,
    /// The Docker hosts that could run a new node at the last check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engines: Vec<Engine>,
    /// The bundled console, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<Console>,
    /// Whether the supervisor can give its nodes a disk key; false for earlier releases.
    #[serde(default)]
    pub supports_disk_keys: bool,
}

/// A Docker host that can run nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Engine {
    pub name: String,
    pub zone: String,
}

/// The console that comes with a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Console {
    /// Its address.
    pub url: String,
    /// The path of the file that contains an API token for the console.
    pub token_file: PathBuf,
    /// The path of the file that contains the initial password of the console's `operator` user.
    pub password_file: PathBuf,
    /// The path of the CA certificate with which clients verify the console.
    pub ca: PathBuf,
}

/// One node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: u64,
    /// `None` if the node is not running.
    pub pid: Option<u32>,
    /// primary, standby, learner, witness or unknown.
    pub role: String,
    pub client_addr: String,
    /// The address in `-MOVED` and CLUSTER replies; empty if an early release wrote the file.
    #[serde(default)]
    pub announced: String,
    pub peer_addr: String,
    pub dir: PathBuf,
    /// The address that serves `/metrics` over plain HTTP; empty if there is none.
    #[serde(default)]
    pub metrics: String,
    /// The memory that the node runs with, in MiB. After a plan change, it differs from the plan's
    /// until the node is restarted.
    #[serde(default)]
    pub memory_mib: u64,
    /// The binary or image that it runs; empty for the default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub program: String,
    /// Whether it is a witness, which stores only the log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Whether the node's data is missing. The supervisor does not restart such a node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Whether the node's data is corrupt. The supervisor does not restart such a node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
    /// The name of its Docker host; empty for a local node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub engine: String,
    /// The failure domain of its Docker host.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Since when its Docker host has been unreachable, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub away_since_ms: Option<u64>,
    /// Its Docker host was unreachable when the cluster stopped, so its container may still be
    /// running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub left: bool,
    /// The fingerprint of the master key that its disk needs, if it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_key_id: Option<String>,
    /// Why it cannot start, if its disk key is missing or wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_key_error: Option<String>,
}

/// One process of the gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    /// `None` if the process is not running.
    pub pid: Option<u32>,
}

/// A node's directory within the cluster directory `dir`.
pub fn node_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("node-{id}"))
}

/// The name of a node's process.
pub(crate) fn node_name(id: u64) -> String {
    format!("node {id}")
}

/// The name of a gateway's process.
pub(crate) fn gateway_name(number: usize) -> String {
    format!("gateway {number}")
}

impl StatusFile {
    /// Builds the current status from the running processes (`pids`, keyed by process name) and the
    /// nodes' roles in `topology`.
    pub(crate) fn of(
        cluster_dir: &ClusterDir,
        password: &str,
        pids: &BTreeMap<String, Identity>,
        topology: &Topology,
        gateways: usize,
        running: bool,
    ) -> StatusFile {
        let spec = &cluster_dir.spec;
        let now = Instant::now();
        let pid = |name: String| pids.get(&name).map(|i| i.pid);
        let role = |id: u64, is_running: bool| match topology.nodes.get(&id).map(|o| o.role(now)) {
            // A deposed primary keeps reporting that role until it learns of its successor.
            Some("primary") if topology.primary.map(|(p, _)| p) != Some(id) => "unknown",
            Some(role)
                if is_running && matches!(role, "primary" | "standby" | "learner" | "witness") =>
            {
                role
            }
            _ => "unknown",
        };

        let host = spec.host();
        let port = spec.port;
        let uri = |port: u16| service_uri("default", password, &host, port);
        StatusFile {
            uri: uri(port),
            replica_uri: Some(uri(spec.replica_port)),
            replica_port: Some(spec.replica_port),
            http: starts_with_http(cluster_dir).then(|| HttpAccess::new(&host, port, password)),
            host,
            port,
            user: "default".into(),
            password: password.into(),
            ca: match &spec.given {
                Some(given) => given.ca.clone(),
                None => cluster_dir.dir.join("ca.pem"),
            },
            plan: spec.plan.name().into(),
            name: spec.name.clone(),
            memory_mib: spec.memory_mib,
            program: spec.program.clone(),
            nodes: spec
                .nodes
                .iter()
                .map(|n| {
                    let pid = pid(node_name(n.id));
                    Node {
                        id: n.id,
                        pid,
                        role: role(n.id, pid.is_some()).into(),
                        client_addr: spec.client_addr(n),
                        announced: spec.announced(n),
                        peer_addr: spec.peer_addr(n),
                        dir: cluster_dir.node_dir(n.id),
                        metrics: spec.metrics_addr(n),
                        memory_mib: spec.memory_of(n),
                        program: spec.program_of(n).into(),
                        witness: spec.is_witness(n),
                        lost: cluster_dir.is_gone(n),
                        damaged: cluster_dir.corrupt_marker(n).exists(),
                        engine: n.home.as_ref().map_or(String::new(), |h| h.engine.clone()),
                        zone: n.home.as_ref().map_or(String::new(), |h| h.zone.clone()),
                        away_since_ms: n
                            .home
                            .as_ref()
                            .and_then(|_| unreachable_since(&cluster_dir.node_dir(n.id))),
                        left: false,
                        disk_key_id: encryption::key_id(&cluster_dir.dir, n),
                        disk_key_error: encryption::key_error(&cluster_dir.dir, n),
                    }
                })
                .collect(),
            running,
            after_crash: false,
            cluster_id: spec.cluster_id.clone(),
            gateways: (1..=gateways)
                .map(|n| Gateway {
                    pid: pid(gateway_name(n)),
                })
                .collect(),
            engines: Vec::new(),
            supports_disk_keys: true,
            console: (spec.console_port != 0).then(|| {
                let dir = cluster_dir.console_dir();
                Console {
                    url: format!("https://localhost:{}", spec.console_port),
                    token_file: dir.join("token"),
                    password_file: dir.join("operator-password"),
                    ca: dir.join("ca.pem"),
                }
            }),
        }
    }

    /// Atomically replaces `service.json` in `dir`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec_pretty(self)?;
        text.push(b'\n');
        replace(&dir.join(FILE), &text, false)
    }

    /// Reads `service.json` in `dir`.
    ///
    /// # Errors
    /// Fails if the file is missing or corrupt.
    pub fn read(dir: &Path) -> anyhow::Result<StatusFile> {
        let path = dir.join(FILE);
        let text = std::fs::read(&path).with_context(|| path.display().to_string())?;
        serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))
    }

    /// The connection details, formatted for display.
    pub fn text(&self) -> String {
        let replicas = self.replica_uri.as_ref();
        let replicas = replicas.map_or(String::new(), |uri| format!("\n  replicas    {uri}"));

        let text = format!(
            "  plan        {} ({} {})\n  URI         {}{replicas}\n  CA          {}\n  redis-cli   redis-cli --cacert {} -u {}",
            self.plan,
            self.nodes.len(),
            if self.nodes.len() == 1 {
                "node"
            } else {
                "nodes"
            },
            self.uri,
            self.ca.display(),
            quoted(&self.ca.display().to_string()),
            self.uri,
        );
        text + &self.http_text() + &self.console_text()
    }

    /// Like [`StatusFile::text`], for the first of `count` shards.
    pub fn text_for_shards(&self, count: usize) -> String {
        let ca = self.ca.display().to_string();
        format!(
            "  plan        {} for each of {count} shards\n  URI         {uri}\n  CA          {ca}\n  redis-cli   redis-cli -c --cacert {} -u {uri}{}{}",
            self.plan,
            quoted(&ca),
            self.http_text(),
            self.console_text(),
            uri = self.uri,
        )
    }

    /// The line for the bundled console, preceded by a line break.
    fn console_text(&self) -> String {
        self.console.as_ref().map_or(String::new(), |c| {
            format!(
                "\n  console     {} (user: operator, password file: {}, CA: {})",
                c.url,
                c.password_file.display(),
                c.ca.display()
            )
        })
    }

    /// The lines for HTTP clients, each preceded by a line break.
    fn http_text(&self) -> String {
        let Some(access) = &self.http else {
            return String::new();
        };

        let assignment = |(name, value): (&str, &str)| format!("{name}={}", quoted(value));
        let [url, token] = access.variables().map(assignment);
        let ca = self.ca.display().to_string();
        let node_ca = assignment((http::NODE_CA_VARIABLE, &ca));
        let curl = access.curl(&quoted(&ca));
        let variables = [url, token, node_ca].join("\n              ");
        format!("\n  HTTP        {variables}\n  curl        {curl}")
    }
}

fn starts_with_http(cluster_dir: &ClusterDir) -> bool {
    let mut settings = cluster_dir.settings.iter();
    let last = settings.rfind(|(key, _)| key == http::SETTING);
    last.is_some_and(|(_, value)| input::switch(value) == Ok(true))
}

/// Quotes a path for a shell, if necessary.
fn quoted(path: &str) -> String {
    let plain = path
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"/._-+=:@,".contains(&b));
    if plain {
        path.to_string()
    } else {
        format!("'{}'", path.replace('\'', "'\\''"))
    }
}

/// The file with the password for clients, once it differs from the initial one.
pub(crate) const SERVICE_PASSWORD: &str = "service-password";

/// The current password for clients.
pub(crate) fn password(cluster_dir: &ClusterDir) -> anyhow::Result<String> {
    let path = cluster_dir.dir.join(SERVICE_PASSWORD);
    match std::fs::read_to_string(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => certs::password(&cluster_dir.dir),
        read => Ok(read
            .with_context(|| path.display().to_string())?
            .trim()
            .to_string()),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_admin_client::{Address, ObservedNode};
    use pontoon_proto::StatusReply;
    use serde_json::json;

    use super::super::spec::SpecOverrides;
    use super::*;

    #[test]
    fn the_file_has_the_connection_details_and_the_node_states() {
        let dir = tempfile::tempdir().unwrap();
        let any = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = any.local_addr().unwrap().port();
        drop(any);
        let cluster_dir = ClusterDir::open(
            dir.path(),
            &SpecOverrides {
                port: Some(port),
                ..SpecOverrides::default()
            },
        )
        .unwrap();

        let me = Identity::of(std::process::id()).unwrap();
        let pids = BTreeMap::from([(node_name(1), me.clone()), (node_name(2), me.clone())]);
        let mut topology = Topology::default();
        for (id, role) in [(1, "primary"), (2, "standby"), (3, "standby")] {
            let status = StatusReply {
                role: role.into(),
                serving: id == 1,
                term: 1,
                ..Default::default()
            };
            let mut seen = ObservedNode::new(Address {
                client: "c".into(),
                peer: "p".into(),
            });
            seen.connected = true;
            seen.heard = Some(Instant::now());
            seen.status = Some(status);
            topology.nodes.insert(id, seen);
        }
        topology.settle(Instant::now());
        let status_file = StatusFile::of(&cluster_dir, "pw", &pids, &topology, 1, true);
        status_file.write(dir.path()).unwrap();

        let text = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        let doc: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(doc["uri"], format!("rediss://default:pw@localhost:{port}"));
        assert_eq!(
            (&doc["host"], &doc["port"]),
            (&json!("localhost"), &json!(port))
        );
        assert_eq!(
            (&doc["user"], &doc["password"]),
            (&json!("default"), &json!("pw"))
        );
        assert_eq!(
            (&doc["plan"], doc["nodes"].as_array().unwrap().len()),
            (&json!("premium"), 3)
        );

        let replica = format!(
            "rediss://default:pw@localhost:{}",
            cluster_dir.spec.replica_port
        );
        assert_eq!(doc["replica_uri"], replica);
        assert_eq!(doc["replica_port"], cluster_dir.spec.replica_port);
        assert!(
            status_file.text().contains(&replica),
            "{}",
            status_file.text()
        );
        let ca = doc["ca"].as_str().unwrap();
        assert!(Path::new(ca).is_absolute() && Path::new(ca).exists());

        let first = doc["nodes"][0].as_object().unwrap();
        assert_eq!(
            first
                .keys()
                .map(String::as_str)
                .collect::<std::collections::BTreeSet<_>>(),
            [
                "id",
                "pid",
                "role",
                "client_addr",
                "announced",
                "peer_addr",
                "dir",
                "memory_mib",
                "metrics"
            ]
            .into()
        );
        assert_eq!(
            (&first["id"], &first["pid"], &first["role"]),
            (&json!(1), &json!(me.pid), &json!("primary"))
        );
        assert_eq!(doc["nodes"][1]["role"], "standby");
        // A node that is not running has no pid and an unknown role, whatever it last reported.
        assert_eq!(
            (&doc["nodes"][2]["pid"], &doc["nodes"][2]["role"]),
            (&json!(null), &json!("unknown"))
        );

        assert_eq!(StatusFile::read(dir.path()).unwrap(), status_file);
        assert!(
            status_file.text().contains("redis-cli --cacert"),
            "{}",
            status_file.text()
        );
    }

    #[test]
    fn paths_are_quoted_for_a_shell_where_needed() {
        assert_eq!(quoted("/a/b-c.pem"), "/a/b-c.pem");
        assert_eq!(quoted("/my cluster/it's"), "'/my cluster/it'\\''s'");
    }
}
