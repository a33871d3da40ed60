//! The console's connections to the nodes of one `Cache`: a tunnel to each peer port, the admin
//! certificate, and the status streams.
//!
//! The result is a [`Deployment`] whose peer addresses are on loopback, so admin sessions work as
//! they do for a local service. Invariant: the certificate's files are readable by the owner only.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;

use pontoon_admin_client::{Address, Topology, Watcher};
use pontoon_common::fs;
use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_control::model::Connection;
use pontoon_kube::names::{Names, PEER_PORT};
use pontoon_kube::status::NodeReport;
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::{Credentials, Files};

use crate::cluster::Cluster;
use crate::manifest::Resource;
use crate::tunnel::Tunnel;

/// How long new status streams may take to deliver their first reports.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Nodes {
    dir: PathBuf,
    /// The ID of the Pontoon cluster that the admin certificate is for; empty until the certificate
    /// has been read.
    cluster_id: String,
    connection: Option<Connection>,
    tunnels: BTreeMap<u64, Tunnel>,
    /// The ID of the watched Pontoon cluster, and the watcher that streams its nodes' statuses.
    watcher: Option<(String, Watcher)>,
}

fn names<'a>(cluster: &'a Cluster, cache: &'a Resource) -> Names<'a> {
    Names {
        cache: &cache.name,
        namespace: &cluster.config().namespace,
    }
}

impl Nodes {
    /// Starts without connections. The admin certificate will be stored in `dir`.
    pub(crate) fn new(dir: PathBuf) -> Nodes {
        Nodes {
            dir,
            cluster_id: String::new(),
            connection: None,
            tunnels: BTreeMap::new(),
            watcher: None,
        }
    }

    pub(crate) fn watcher(&self) -> Option<&Watcher> {
        self.watcher.as_ref().map(|(_, watcher)| watcher)
    }

    /// The latest statuses that the nodes have reported.
    pub(crate) fn view(&self) -> Topology {
        let view = self
            .watcher()
            .map(|watcher| watcher.view().borrow().clone());
        view.unwrap_or_default()
    }

    /// Returns the error of the first tunnel that cannot reach its node, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        self.tunnels.values().find_map(Tunnel::failure)
    }

    /// Closes all connections and deletes the certificate.
    pub(crate) fn clear(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
        *self = Nodes::new(self.dir.clone());
    }

    fn files(&self) -> Files {
        Files {
            ca: self.dir.join("ca.crt"),
            pair: Pair {
                cert: self.dir.join("tls.crt"),
                key: self.dir.join("tls.key"),
            },
        }
    }

    /// Reads the connection details and the admin certificate from their Secrets. A Secret that
    /// does not exist yet is not an error.
    pub(crate) async fn read_secrets(
        &mut self,
        cluster: &Cluster,
        cache: &Resource,
    ) -> anyhow::Result<()> {
        let names = names(cluster, cache);
        self.connection = connection_of(&cluster.api.secret(&names.connection()).await?);
        let admin = cluster.api.secret(&names.admin()).await?;
        let Some(cluster_id) = admin.get("cluster-id") else {
            return Ok(());
        };

        let mut builder = std::fs::DirBuilder::new();
        let created = builder.recursive(true).mode(0o700).create(&self.dir);
        created.with_context(|| format!("cannot create {}", self.dir.display()))?;
        for key in ["ca.crt", "tls.crt", "tls.key"] {
            let missing = || format!("the Secret {} has no {key}", names.admin());
            let path = self.dir.join(key);
            let text = admin.get(key).with_context(missing)?;
            if !std::fs::read_to_string(&path).is_ok_and(|saved| saved == *text) {
                let written = fs::replace_unsynced(&path, text.as_bytes(), 0o600);
                written.with_context(|| format!("cannot write {}", path.display()))?;
            }
        }

        self.cluster_id.clone_from(cluster_id);
        Ok(())
    }

    /// Opens and closes tunnels and status streams to match the nodes in the status of `cache`.
    pub(crate) async fn follow(
        &mut self,
        cluster: &Arc<Cluster>,
        cache: &Resource,
    ) -> anyhow::Result<()> {
        let is_up = !cache.is_stopped() && !self.cluster_id.is_empty();
        let reports = cache.status.nodes.iter();
        let reports: Vec<_> = reports.filter(|n| is_up && !n.machine.is_empty()).collect();
        if reports.is_empty() {
            self.watcher = None;
            self.tunnels.clear();
            return Ok(());
        }

        let is_same_cluster = self.watcher.as_ref().map(|(id, _)| id) == Some(&self.cluster_id);
        if is_same_cluster
            && reports.len() == self.tunnels.len()
            && reports.iter().all(|n| self.tunnels.contains_key(&n.id))
        {
            return Ok(());
        }

        let credentials = Credentials::open(&self.cluster_id, self.files())?;
        let names = names(cluster, cache);
        // Clear the watcher first, so that the next pass starts over if anything below fails.
        self.watcher = None;
        self.tunnels
            .retain(|id, _| reports.iter().any(|n| n.id == *id));

        let mut addresses = BTreeMap::new();
        for node in &reports {
            if let Entry::Vacant(entry) = self.tunnels.entry(node.id) {
                let pod = names.node(node.id);
                let target = Box::new(move || Some(pod.clone()));
                let tunnel = Tunnel::open(cluster.clone(), PEER_PORT, target);
                entry.insert(tunnel.context("cannot listen on loopback")?);
            }
            addresses.insert(node.id, self.address(names, node.id));
        }

        // Restrict the watcher to the tunnels' addresses: the addresses that the nodes advertise
        // resolve only inside Kubernetes.
        let watcher = Watcher::start(credentials, addresses, true);
        // Wait for the first reports, or a healthy service would briefly appear to have no primary.
        let has_all = |view: &Topology| {
            let answers = |id| {
                view.nodes
                    .get(id)
                    .is_some_and(|n| n.answers(Instant::now()))
            };
            reports.iter().all(|n| !n.ready || answers(&n.id))
        };
        let mut view = watcher.view();
        drop(tokio::time::timeout(FIRST_REPORT_TIMEOUT, view.wait_for(has_all)).await);
        self.watcher = Some((self.cluster_id.clone(), watcher));
        Ok(())
    }

    fn address(&self, names: Names<'_>, id: u64) -> Address {
        let tunnel = self.tunnels.get(&id);
        Address {
            client: names.client_addr(id),
            peer: tunnel.map_or_else(String::new, |tunnel| tunnel.addr.to_string()),
        }
    }

    /// Describes the service as a [`Deployment`]. Fields that only the planner needs are left
    /// empty.
    pub(crate) fn deployment(&self, cluster: &Cluster, cache: &Resource) -> Deployment {
        let names = names(cluster, cache);
        let node = |report: &NodeReport| DeployedNode {
            id: report.id,
            address: self.address(names, report.id),
            announced: names.client_addr(report.id),
            running: report.running,
            lost: report.lost,
            damaged: false,
            witness: report.witness,
            memory_mib: report.memory_mib,
            program: String::new(),
            host: match report.zone.as_str() {
                "" => report.machine.clone(),
                zone => format!("{} in {zone}", report.machine),
            },
            away_since_ms: None,
        };

        Deployment {
            cluster: self.cluster_id.clone(),
            name: String::new(),
            operator: self.files(),
            supervised: !cache.is_stopped(),
            plan: String::new(),
            memory_mib: 0,
            program: String::new(),
            nodes: cache.status.nodes.iter().map(node).collect(),
            hosts: Vec::new(),
            connection: self.connection.clone(),
        }
    }
}

fn connection_of(secret: &BTreeMap<String, String>) -> Option<Connection> {
    let entry = |key: &str| secret.get(key).cloned();
    Some(Connection {
        uri: entry("uri")?,
        host: entry("host")?,
        port: entry("port")?.parse().ok()?,
        user: entry("username")?,
        password: entry("password")?,
        ca: entry("ca.crt").unwrap_or_default(),
        replica_uri: entry("replica-uri"),
        name_uri: None,
        replica_name_uri: None,
    })
}
