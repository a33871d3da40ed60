//! The cluster directory: its lock, and the certificates and configuration files that the
//! cluster's processes read.
//!
//! - `cluster.json` defines the cluster (see `spec.rs`).
//! - At most one process holds `lock`. The kernel releases it when that process exits, for whatever
//!   reason.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use pontoon_common::data_dir;
use pontoon_common::{fs, lock_file, secret};
use pontoon_config as config;
use pontoon_control::plan::Plan;
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::Files;
use pontoon_net::tls::proxy;

use super::container;
use super::process::Identity;
use super::run::read_processes;
use super::spec::{self, Node, Spec, SpecOverrides, change, edit, read_spec, replace};
use super::status_file::{node_dir, node_name};
use crate::{DiskKey, Error, certs, limits, preflight, replaced, replica_port, shards};

/// The file of the key with which the gateway signs its PROXY headers.
pub(crate) const PROXY_KEY: &str = "proxy.key";
pub(crate) const LOCK: &str = "lock";

/// A cluster directory that this process has locked.
#[derive(Debug)]
pub struct ClusterDir {
    /// Its absolute path.
    pub dir: PathBuf,
    /// The cluster's definition.
    pub spec: Spec,
    /// Configuration overrides for every node.
    pub settings: Vec<(String, String)>,
    check: Option<spec::ConfigCheck>,
    _lock: DirLock,
}

impl ClusterDir {
    /// Creates a cluster in `dir`, or opens the existing one and applies `overrides` to it.
    ///
    /// # Errors
    /// Fails if the directory is locked, `overrides` conflicts with its cluster, or a file cannot
    /// be written.
    pub fn open(dir: &Path, overrides: &SpecOverrides) -> anyhow::Result<ClusterDir> {
        refuse_console_dir(dir)?;
        let settings = preflight::node_settings(dir, overrides)?;
        shards::create_dir(dir)?;
        let dir = dir.canonicalize()?;

        let running = || Error::AlreadyRunning { dir: dir.clone() };
        let lock = try_lock(&dir)?.ok_or_else(running)?.with_pid()?;
        crate::deletion::refuse_start(&dir)?;

        let found = read_spec(&dir)?;
        let is_new = found.is_none();
        let mut spec = match found {
            Some(found) => spec::resume(found, overrides, &dir)?,
            None => spec::create(overrides, &dir)?,
        };
        spec.replica_port = replica_port::choose(&spec, overrides.replica_port, &dir)?;

        let cluster_dir = ClusterDir {
            dir,
            spec,
            settings,
            check: overrides.check,
            _lock: lock,
        };

        if is_new {
            // A first start that failed may have left certificates for another cluster ID.
            cluster_dir.remove_certificates()?;
        }
        cluster_dir.prepare()?;
        let spec = cluster_dir.spec.clone();
        change(&cluster_dir.dir, |_| Ok((spec, ())))?;
        Ok(cluster_dir)
    }

    /// Writes the certificates and the nodes' configuration files, and renews expiring
    /// certificates.
    pub(crate) fn prepare(&self) -> anyhow::Result<()> {
        let ids: Vec<u64> = self.spec.nodes.iter().map(|n| n.id).collect();
        let mut names = Vec::new();
        if !self.spec.local().is_loopback() {
            names.push(self.spec.bind.to_string());
        }
        if self.spec.bind.is_unspecified()
            && let Ok(name) = std::fs::read_to_string("/proc/sys/kernel/hostname")
        {
            names.push(name.trim().to_string());
        }
        if !self.spec.name.is_empty() {
            // The wildcard covers subdomains such as `replica.`.
            names.extend([self.spec.name.clone(), format!("*.{}", self.spec.name)]);
        }
        if let (Some(host), None) = (&self.spec.service_host, &self.spec.given) {
            names.push(host.replace(['[', ']'], ""));
        }
        names.extend(self.spec.hosts());
        names.extend(shards::names_of_uri(&self.dir));
        let renew = certs::Renew::Ending;
        certs::complete(&self.dir, &self.spec.cluster_id, &ids, &names, renew)?;

        let key = self.dir.join(PROXY_KEY);
        if !fs::exists(&key)? {
            secret::write(&key, &proxy::generate_key_file())
                .with_context(|| key.display().to_string())?;
        }

        if self.spec.console_port != 0 {
            // Link this cluster into the bundled console's services directory, so that the console
            // lists it.
            let services = self.console_dir().join("services");
            shards::create_dir(&services)?;
            match std::os::unix::fs::symlink("../..", services.join("dev")) {
                Err(e) if e.kind() != std::io::ErrorKind::AlreadyExists => {
                    return Err(e).with_context(|| services.display().to_string());
                }
                _ => {}
            }
        }

        for node in &self.spec.nodes {
            let dir = self.node_dir(node.id);
            std::fs::create_dir_all(dir.join("log"))?;
            let path = self.config_path(node.id);
            let text = config_text(&self.spec, node, &self.dir, &self.dir, &dir.join("data"))?;
            // Validate before writing, so that the user sees the error and the node keeps its
            // previous file.
            preflight::check_node(&text, &self.settings, self.check)?;
            replace(&path, text.as_bytes(), false)?;
            // Create the marker file without which a node does not create a cluster.
            if self.spec.bootstraps(node) && node.home.is_none() {
                data_dir::make_new(&dir.join("data"))?;
            }
        }
        Ok(())
    }

    /// Records that the cluster has elected a primary and has these `members`. From then on, no
    /// node bootstraps the cluster again, and none of these members is started if its data is
    /// missing.
    ///
    /// A new node whose directory has vanished is recorded like a member. It can never start, so it
    /// must be reported as lost.
    pub fn set_formed(&mut self, members: &[u64]) -> anyhow::Result<()> {
        let unrecorded: Vec<u64> = self
            .spec
            .nodes
            .iter()
            .filter(|n| !n.began && (members.contains(&n.id) || has_vanished(&self.dir, n)))
            .map(|n| n.id)
            .collect();
        if self.spec.formed && unrecorded.is_empty() {
            return Ok(());
        }

        let spec = edit(&self.dir, |spec| {
            spec.formed = true;
            for node in &mut spec.nodes {
                node.began |= members.contains(&node.id) || unrecorded.contains(&node.id);
            }
            Ok(spec.clone())
        })?;
        self.apply_spec(spec)
    }

    /// Rereads `cluster.json`, and prepares the files of new nodes. Returns whether it has changed.
    pub(crate) fn reload(&mut self) -> anyhow::Result<bool> {
        match read_spec(&self.dir)? {
            Some(spec) if spec != self.spec => self.apply_spec(spec).map(|()| true),
            _ => Ok(false),
        }
    }

    /// Switches to `spec` and prepares its files. After a failure, the next reload tries again.
    fn apply_spec(&mut self, mut spec: Spec) -> anyhow::Result<()> {
        if spec.replica_port != self.spec.replica_port {
            // Write `replica_port` back: an earlier release drops that field when it edits
            // `cluster.json`.
            spec = edit(&self.dir, |spec| {
                spec.replica_port = self.spec.replica_port;
                Ok(spec.clone())
            })?;
        }
        let before = std::mem::replace(&mut self.spec, spec);
        self.prepare().inspect_err(|_| self.spec = before)
    }

    /// Makes node `id` the only node of the new `cluster`, and reissues the certificates. The other
    /// nodes' directories and volumes are kept, but never used again.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The call can then be repeated.
    pub fn become_one(mut self, id: u64, cluster: &str) -> anyhow::Result<()> {
        // A changed port means that this is a fork, which must not use the original's link to
        // another region.
        if spec::read_unchecked(&self.dir)?.is_some_and(|saved| saved.port != self.spec.port) {
            crate::region::remove_link(&self.dir)?;
        }

        self.spec.nodes.retain(|n| n.id == id);
        if let Some(placement) = &mut self.spec.engines {
            // Record the old Docker label. Containers that have it are later stopped, but not
            // removed.
            let before = std::mem::replace(&mut placement.label, cluster.to_string());
            placement.given_up.push(before);
        }
        self.set_cluster_id(cluster)
    }

    /// Allocates the ID and ports of a new node, for [`ClusterDir::become_restored`].
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn prepare_node(&mut self) -> anyhow::Result<Node> {
        self.spec.new_node(&self.dir, false, true)
    }

    /// Makes the restored `node` the only node of the new `cluster`. The previous nodes' files are
    /// kept for up to [`replaced::GRACE_DAYS`] days.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The call can then be repeated.
    pub fn become_restored(self, node: Node, cluster: &str) -> anyhow::Result<()> {
        replaced::record(&self.dir, &self.spec)?;
        self.adopt_nodes(vec![node], cluster)
    }

    /// Like [`ClusterDir::become_restored`], for the `nodes` of a copy from another region.
    pub(crate) fn become_copy(self, nodes: Vec<Node>, cluster: &str) -> anyhow::Result<()> {
        if self.spec.formed {
            replaced::record(&self.dir, &self.spec)?;
        }
        self.adopt_nodes(nodes, cluster)
    }

    /// Makes `nodes`, which already have their data, the members of `cluster`.
    fn adopt_nodes(mut self, mut nodes: Vec<Node>, cluster: &str) -> anyhow::Result<()> {
        nodes.iter_mut().for_each(|node| node.began = true);
        self.spec.nodes = nodes;
        self.spec.formed = true;
        let dir = self.dir.clone();
        self.set_cluster_id(cluster)?;

        replaced::tidy(&dir);
        Ok(())
    }

    fn set_cluster_id(mut self, cluster: &str) -> anyhow::Result<()> {
        self.spec.cluster_id = cluster.to_string();
        let spec = self.spec.clone();
        self.remove_certificates()?;
        // Save the new ID first. After an interruption, the next start issues the certificates for
        // it.
        change(&self.dir, |_| Ok((spec, ())))?;
        self.prepare()
    }

    /// Removes the certificates that contain the cluster ID, so that they are reissued.
    fn remove_certificates(&self) -> anyhow::Result<()> {
        let nodes = self.spec.nodes.iter().map(|n| format!("node-{}", n.id));
        for name in nodes.chain(["admin".to_string()]) {
            for extension in ["pem", "key"] {
                let path = self.dir.join(format!("{name}.{extension}"));
                replaced::unless_missing(std::fs::remove_file(&path), &path)?;
            }
        }
        Ok(())
    }

    /// Whether a node's data is missing. For a container node, this reads a marker file that the
    /// container's local proxy process writes.
    pub fn is_gone(&self, node: &Node) -> bool {
        is_gone(&self.dir, node)
    }

    /// Returns the path of the marker file that exists if the node's data was found to be corrupt.
    pub fn corrupt_marker(&self, node: &Node) -> PathBuf {
        corrupt_marker(&self.dir, node)
    }

    /// Returns a check to run before each start of the process `name`. If that process is a node
    /// whose data is missing or corrupt, the check returns the reason not to start it.
    pub fn data_loss_check(&self, name: &str) -> impl Fn() -> Option<&'static str> + use<> {
        let node = self.spec.nodes.iter().find(|n| node_name(n.id) == name);
        let node = node.cloned();
        let dir = self.dir.clone();
        move || {
            let node = node.as_ref()?;
            if corrupt_marker(&dir, node).exists() {
                return Some("its data is corrupt");
            }

            // The order matters: `set_formed` records a vanished node in `cluster.json`, and then
            // writes its configuration again.
            let gone = |spec: Spec| {
                spec.nodes
                    .iter()
                    .any(|n| n.id == node.id && is_gone(&dir, n))
            };
            let gone = has_vanished(&dir, node)
                || read_spec(&dir).is_ok_and(|spec| spec.is_some_and(gone));
            gone.then_some("its data is missing")
        }
    }

    /// Handles the exit of the process `name`: deletes its files if it is a removed node.
    pub(crate) fn forget(&self, name: &str) {
        let Some(id) = name.strip_prefix("node ").and_then(|id| id.parse().ok()) else {
            return;
        };
        if self.spec.next_id > id && self.spec.nodes.iter().all(|n| n.id != id) {
            remove_node_files(&self.dir, id);
        }
    }

    /// The directory of the cluster's bundled console.
    pub(crate) fn console_dir(&self) -> PathBuf {
        self.dir.join("console")
    }

    pub fn node_dir(&self, id: u64) -> PathBuf {
        node_dir(&self.dir, id)
    }

    /// The file of a node's configuration.
    pub fn config_path(&self, id: u64) -> PathBuf {
        self.node_dir(id).join("node.toml")
    }

    /// The paths of the cluster's admin certificate, its key and the CA certificate.
    pub(crate) fn credentials(&self) -> Files {
        credentials(&self.dir)
    }
}

/// Fails if `dir` is a console's directory. A cluster cannot share it, because both use the same
/// file names for their CA and lock.
pub(crate) fn refuse_console_dir(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !dir.join("console.db").exists(),
        "{} is a console directory; choose another --dir",
        dir.display()
    );
    Ok(())
}

/// Removes the directory and certificate of a removed node. Leftovers are harmless, so a failure is
/// only logged.
pub(crate) fn remove_node_files(dir: &Path, id: u64) {
    let path = node_dir(dir, id);
    let files =
        ["pem", "key"].map(|extension| std::fs::remove_file(path.with_extension(extension)));
    // Delete the data first. Data that is left without its configuration would be mistaken for that
    // of an abandoned node.
    let dirs = [&path.join("data"), &path].map(std::fs::remove_dir_all);
    for removed in files.into_iter().chain(dirs) {
        if let Err(error) = removed
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete all files of {}", path.display());
        }
    }
}

/// The TOML configuration of a `node` of the cluster in `dir`, with its certificates in `config_dir`
/// and its data in `data`.
pub(crate) fn config_text(
    spec: &Spec,
    node: &Node,
    dir: &Path,
    config_dir: &Path,
    data: &Path,
) -> anyhow::Result<String> {
    let path = |name: &str| config_dir.join(name).display().to_string();
    let members: Vec<config::Member> = spec
        .nodes
        .iter()
        .map(|n| config::Member {
            id: n.id,
            peer_addr: spec.peer_addr(n),
            client_addr: spec.client_addr(n),
            announced: spec.announced(n),
            data: !spec.is_witness(n),
        })
        .collect();

    let mut table = toml::Table::new();
    let mut set = |key: &str, value: toml::Value| table.insert(key.into(), value);
    let number = |n: u64| i64::try_from(n).map(toml::Value::Integer);
    set("node_id", number(node.id)?);
    if spec.is_witness(node) {
        set("role", "witness".into());
    }
    set("cluster_id", spec.cluster_id.clone().into());
    set("data_dir", data.display().to_string().into());
    set("client_addr", spec.client_bind(node).to_string().into());
    set("announced", spec.announced(node).into());

    // In a container, an external certificate is copied to the standard file names.
    let given = spec.given.as_ref().filter(|_| node.home.is_none());
    let (cert, key) = match given {
        Some(g) => (g.cert.display().to_string(), g.key.display().to_string()),
        None => (path("server.pem"), path("server.key")),
    };
    set("tls_cert", cert.into());
    set("tls_key", key.into());

    set("peer_addr", spec.peer_bind(node).to_string().into());
    set("peer_cert", path(&format!("node-{}.pem", node.id)).into());
    set("peer_key", path(&format!("node-{}.key", node.id)).into());
    set("peer_ca", path("ca.pem").into());
    set("password_file", path(certs::PASSWORD).into());
    set("metrics_addr", spec.metrics_addr(node).into());
    set("proxy_key_file", path(PROXY_KEY).into());
    // A node of an earlier release refuses to start with this key. That is intended, because it
    // would serve every slot.
    if let Some(root) = shards::root_of(dir) {
        let holder = if config_dir == dir { &root } else { config_dir };
        let directory = holder.join(shards::DIRECTORY).display().to_string();
        set("shard_directory", directory.into());
    }

    // A node of an earlier release refuses to start with these keys. That is intended, because it
    // would write unencrypted data.
    if let Some(key) = &node.disk_key {
        let (name, value) = match key {
            _ if node.home.is_some() => ("disk_key_command", container::disk_key::read_command()),
            DiskKey::File(path) => ("disk_key", path.display().to_string()),
            DiskKey::Command(command) => ("disk_key_command", command.clone()),
        };
        set(name, value.into());
    }

    set("memory_mib", number(spec.memory_of(node))?);
    // A witness gets no disk quota, because it must retain all entries that a standby lacks.
    if spec.disk_mib > 0 && !spec.is_witness(node) {
        set("disk_mib", number(spec.disk_mib)?);
        // Limit the log to a quarter of the quota. The store shares the quota, and needs twice its
        // size during a compaction.
        let log = (spec.disk_mib << 20) / 4;
        let log = log.max(limits::LOG_CAP_LEAST);
        set("log_disk_cap_bytes", number(log)?);
    }

    set("bootstrap", spec.bootstraps(node).into());
    set("members", toml::Value::try_from(members)?);

    Ok(format!(
        "# Generated by the supervisor at every start. Manual changes are overwritten.\n{}",
        toml::to_string(&table)?
    ))
}

/// Changes the plan, sizes and binary of the cluster in `dir`; see [`Spec::set_plan`].
///
/// # Errors
/// Fails if there is no cluster, the binary is invalid, or a node of these sizes would not start.
pub(crate) fn set_plan(
    dir: &Path,
    plan: Plan,
    sizes: (u64, Option<u64>, Option<u64>),
    program: Option<&Path>,
) -> anyhow::Result<()> {
    edit(dir, |spec| {
        spec.set_plan(plan, sizes, program)?;
        for node in &spec.nodes {
            let restarted = Node {
                memory_mib: None,
                ..node.clone()
            };
            let data = node_dir(dir, node.id).join("data");
            let text = config_text(spec, &restarted, dir, dir, &data)?;
            config::Node::parse(&text, &[], &[])?;
        }
        Ok(())
    })
}

/// Whether a node that has been a member has lost its data. Also true for a new container node that
/// was abandoned because its Docker host refused to start it.
fn is_gone(dir: &Path, node: &Node) -> bool {
    let dir = node_dir(dir, node.id);
    match node.home {
        Some(_) => dir.join(container::LOST_MARKER).exists(),
        None => node.began && !fs::may_exist(&dir.join("data/cluster")),
    }
}

/// Whether the directory of a process node has lost the configuration that the supervisor wrote.
fn has_vanished(dir: &Path, node: &Node) -> bool {
    let config = node_dir(dir, node.id).join("node.toml");
    node.home.is_none() && matches!(config.try_exists(), Ok(false))
}

/// Whether a node must be replaced, because its data is missing or corrupt.
pub(super) fn is_lost(dir: &Path, node: &Node) -> bool {
    is_gone(dir, node) || corrupt_marker(dir, node).exists()
}

/// Locks the directory of a stopped cluster, so that it cannot start.
///
/// # Errors
/// Fails if the cluster is running or does not exist.
pub fn hold(dir: &Path) -> anyhow::Result<ClusterDir> {
    let lock = lock_stopped(dir)?.with_pid()?;
    let dir = dir.canonicalize()?;
    let spec = spec::require(&dir)?;
    Ok(ClusterDir {
        check: None,
        dir,
        spec,
        settings: Vec::new(),
        _lock: lock,
    })
}

/// Locks the directory of a stopped cluster, or a copy of one, for a recovery that moves the
/// service to `port`. The new ports are not saved until [`ClusterDir::become_one`] is called.
///
/// # Errors
/// Fails if the cluster is running or has container nodes, or the port is taken.
pub fn hold_for_fork(dir: &Path, port: u16) -> anyhow::Result<ClusterDir> {
    let spec = spec::read_unchecked(dir)?;
    let mut spec = spec.ok_or_else(|| Error::NoCluster { dir: dir.into() })?;
    spec.move_to_port(port, dir)?;

    let lock = if spec::refuse_copy(dir).is_ok() {
        lock_stopped(dir)?
    } else {
        let lock = try_lock(dir)?.ok_or_else(|| Error::NotStopped { dir: dir.into() })?;
        // Clear the copied process list and status file, which describe the original's processes.
        replace(&dir.join(crate::run::PROCESSES), b"{}", false)?;
        let _ = std::fs::remove_file(dir.join(crate::status_file::FILE));
        lock
    };

    Ok(ClusterDir {
        check: None,
        dir: dir.canonicalize()?,
        spec,
        settings: Vec::new(),
        _lock: lock.with_pid()?,
    })
}

/// See [`ClusterDir::corrupt_marker`].
pub(crate) fn corrupt_marker(dir: &Path, node: &Node) -> PathBuf {
    let own = node_dir(dir, node.id);
    let holder = match node.home {
        Some(_) => own,
        None => own.join("data"),
    };
    holder.join(pontoon_common::data_dir::CORRUPT_MARKER)
}

/// The paths of the admin certificate, its key and the CA certificate in a cluster directory.
pub fn credentials(dir: &Path) -> Files {
    Files {
        ca: dir.join("ca.pem"),
        pair: Pair {
            cert: dir.join("admin.pem"),
            key: dir.join("admin.key"),
        },
    }
}

/// The lock of a cluster directory, held until it is dropped.
#[derive(Debug)]
pub(crate) struct DirLock(File);

impl DirLock {
    /// Writes this process's pid into the lock file. `Cluster::stop` terminates the process named
    /// there.
    fn with_pid(mut self) -> std::io::Result<DirLock> {
        writeln!(self.0, "{}", std::process::id())?;
        Ok(self)
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file would not release the lock while a forked child still
        // shares the descriptor, which it does until its exec.
        let _ = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

/// Locks the directory of a cluster that has no running process.
pub(crate) fn lock_stopped(dir: &Path) -> anyhow::Result<DirLock> {
    spec::require(dir)?;
    let lock = try_lock(dir)?.ok_or_else(|| Error::NotStopped { dir: dir.into() })?;
    // A free lock does not prove that nothing runs: the nodes of a killed supervisor keep serving.
    let has_orphans = read_processes(dir)?.values().any(Identity::is_running);
    ensure!(!has_orphans, Error::Orphans { dir: dir.into() });
    Ok(lock)
}

/// Locks `dir` without recording a pid; `None` if it is already locked.
pub(crate) fn try_lock(dir: &Path) -> anyhow::Result<Option<DirLock>> {
    let path = dir.join(LOCK);
    let Some(file) = lock_file::take(&path).with_context(|| path.display().to_string())? else {
        return Ok(None);
    };
    file.set_len(0)?;
    Ok(Some(DirLock(file)))
}

/// The pid that the holder of the lock recorded in the lock file.
pub(crate) fn lock_holder(dir: &Path) -> Option<u32> {
    std::fs::read_to_string(dir.join(LOCK))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Whether a process holds the lock of `dir`. Fails if that is unknown.
pub(crate) fn try_held(dir: &Path) -> anyhow::Result<bool> {
    let path = dir.join(LOCK);
    lock_file::try_held(&path).with_context(|| format!("cannot test the lock {}", path.display()))
}

/// Like [`try_held`], but true unless the lock is known to be free.
pub(crate) fn held(dir: &Path) -> bool {
    lock_file::held(&dir.join(LOCK))
}

#[cfg(test)]
mod tests {
    use super::super::spec::{add_node, free_port, neighbor_ports, remove_node, restart_node};
    use super::*;
    use std::net::{Ipv4Addr, TcpListener};

    /// Each test thread gets its own port, so that concurrent tests do not collide.
    fn overrides() -> SpecOverrides {
        thread_local!(static PORT: u16 =
            free_port(Ipv4Addr::LOCALHOST.into(), true, &mut Vec::new()).unwrap());
        SpecOverrides {
            plan: Some(Plan::Premium),
            port: Some(PORT.with(|p| *p)),
            ..SpecOverrides::default()
        }
    }

    #[test]
    fn a_port_in_use_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = other.local_addr().unwrap().port();
        let taken = SpecOverrides {
            port: Some(port),
            ..overrides()
        };
        let error = format!("{:#}", ClusterDir::open(dir.path(), &taken).unwrap_err());
        assert!(error.contains("choose another --port"), "{error}");

        let taken = SpecOverrides {
            console: Some(port),
            ..overrides()
        };
        let error = format!("{:#}", ClusterDir::open(dir.path(), &taken).unwrap_err());
        assert!(error.contains("choose another --console"), "{error}");
        assert!(read_spec(dir.path()).unwrap().is_none());

        ClusterDir::open(dir.path(), &overrides()).unwrap();
        let own = SpecOverrides {
            console: overrides().port,
            ..overrides()
        };
        let error = format!("{:#}", ClusterDir::open(dir.path(), &own).unwrap_err());
        assert!(error.contains("choose another --console"), "{error}");
    }

    #[test]
    fn a_foreign_directory_is_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        for other in [dir.path().to_path_buf(), dir.path().join("nowhere")] {
            let error = add_node(&other, false).unwrap_err().to_string();
            assert!(error.contains("is not a cluster directory"), "{error}");
        }
        assert_eq!(files(), 0);

        std::fs::write(dir.path().join("console.db"), "").unwrap();
        let error = ClusterDir::open(dir.path(), &overrides())
            .unwrap_err()
            .to_string();
        assert!(error.contains("is a console directory"), "{error}");
        assert_eq!(files(), 1);
    }

    #[test]
    fn reopening_a_directory_resumes_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let first = ClusterDir::open(dir.path(), &overrides()).unwrap();
        let spec = first.spec.clone();
        let ca = read("ca.pem");
        let password = read("password");
        let node = read("node-2/node.toml");
        drop(first);

        let again = ClusterDir::open(dir.path(), &SpecOverrides::default()).unwrap();
        assert_eq!(again.spec, spec);
        assert_eq!(
            (read("ca.pem"), read("password"), read("node-2/node.toml")),
            (ca, password, node)
        );
    }

    #[test]
    fn a_flag_cannot_change_the_plan_port_or_address() {
        let dir = tempfile::tempdir().unwrap();
        drop(ClusterDir::open(dir.path(), &overrides()).unwrap());
        for (other, what) in [
            (
                SpecOverrides {
                    plan: Some(Plan::Hobbyist),
                    ..overrides()
                },
                "--plan hobbyist",
            ),
            (
                SpecOverrides {
                    port: Some(1),
                    ..overrides()
                },
                "--port 1",
            ),
            (
                SpecOverrides {
                    bind: Some("0.0.0.0".parse().unwrap()),
                    ..overrides()
                },
                "--bind 0.0.0.0",
            ),
        ] {
            let error = ClusterDir::open(dir.path(), &other)
                .unwrap_err()
                .to_string();
            assert!(error.contains(what), "{error}");
        }

        let more = ClusterDir::open(
            dir.path(),
            &SpecOverrides {
                memory_mib: Some(2048),
                ..overrides()
            },
        )
        .unwrap();
        assert_eq!(more.spec.memory_mib, 2048);
    }

    #[test]
    fn the_service_host_is_announced_to_clients() {
        let dir = tempfile::tempdir().unwrap();
        let any = SpecOverrides {
            bind: Some("0.0.0.0".parse().unwrap()),
            ..overrides()
        };
        let before = ClusterDir::open(dir.path(), &any).unwrap();
        assert_eq!(before.spec.host(), "localhost");
        drop(before);

        let named = SpecOverrides {
            service_host: Some("cache.example.com".into()),
            ..SpecOverrides::default()
        };
        drop(ClusterDir::open(dir.path(), &named).unwrap());

        let cluster_dir = ClusterDir::open(dir.path(), &SpecOverrides::default()).unwrap();
        assert_eq!(cluster_dir.spec.host(), "cache.example.com");
        let shown = pontoon_net::tls::files::names(&dir.path().join("server.pem")).unwrap();
        assert!(shown.iter().any(|n| n == "cache.example.com"), "{shown:?}");

        let node = config::Node::load(Some(&cluster_dir.config_path(2)), &[], &[]).unwrap();
        let port = cluster_dir.spec.nodes[0].client_port;
        let first = &node.members[0];
        assert_eq!(first.announced(), format!("cache.example.com:{port}"));
        assert_eq!(first.client_addr, format!("127.0.0.1:{port}"));
    }

    #[test]
    fn one_process_at_a_time_locks_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let held = ClusterDir::open(dir.path(), &overrides()).unwrap();
        let error = ClusterDir::open(dir.path(), &overrides())
            .unwrap_err()
            .to_string();
        assert!(error.contains("is already running"), "{error}");
        assert_eq!(lock_holder(dir.path()), Some(std::process::id()));
        drop(held);
        ClusterDir::open(dir.path(), &overrides()).unwrap();
    }

    #[test]
    fn one_node_bootstraps_the_cluster_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster_dir = ClusterDir::open(dir.path(), &overrides()).unwrap();
        let bootstrappers = |cluster_dir: &ClusterDir| -> Vec<u64> {
            let load =
                |id| config::Node::load(Some(&cluster_dir.config_path(id)), &[], &[]).unwrap();
            (1..=3)
                .map(load)
                .filter(|c| c.bootstrap)
                .map(|c| c.node_id)
                .collect()
        };
        assert_eq!(bootstrappers(&cluster_dir), [1]);

        cluster_dir.set_formed(&[1, 2]).unwrap();
        assert!(bootstrappers(&cluster_dir).is_empty());
        drop(cluster_dir);
        assert!(bootstrappers(&ClusterDir::open(dir.path(), &overrides()).unwrap()).is_empty());
    }

    #[test]
    fn a_single_node_is_marked_as_new_until_it_has_served() {
        let dir = tempfile::tempdir().unwrap();
        let one = SpecOverrides {
            plan: Some(Plan::Hobbyist),
            ..overrides()
        };
        let mut cluster_dir = ClusterDir::open(dir.path(), &one).unwrap();
        let data = cluster_dir.node_dir(1).join("data");
        assert!(data_dir::take_new(&data) && !data_dir::take_new(&data));

        cluster_dir.set_formed(&[1]).unwrap();
        drop(cluster_dir);
        drop(ClusterDir::open(dir.path(), &one).unwrap());
        assert!(!data_dir::take_new(&data));
    }

    #[test]
    fn a_node_that_loses_its_directory_before_it_joins_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster_dir = ClusterDir::open(dir.path(), &overrides()).unwrap();
        cluster_dir.set_formed(&[1, 2, 3]).unwrap();
        add_node(dir.path(), false).unwrap();
        cluster_dir.reload().unwrap();
        let data_loss = cluster_dir.data_loss_check("node 4");

        cluster_dir.set_formed(&[1, 2, 3]).unwrap();
        assert_eq!(data_loss(), None);

        std::fs::remove_dir_all(cluster_dir.node_dir(4)).unwrap();
        assert_eq!(data_loss(), Some("its data is missing"));
        cluster_dir.set_formed(&[1, 2, 3]).unwrap();
        assert_eq!(data_loss(), Some("its data is missing"));
        assert!(cluster_dir.is_gone(&cluster_dir.spec.nodes[3]));
    }

    #[test]
    fn node_ids_are_never_reused() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster_dir = ClusterDir::open(dir.path(), &overrides()).unwrap();
        let early = add_node(dir.path(), false).unwrap_err().to_string();
        assert!(early.contains("has never had a primary"), "{early}");

        cluster_dir.set_formed(&[1, 2, 3]).unwrap();
        assert!(!cluster_dir.reload().unwrap());
        let (_, node) = add_node(dir.path(), false).unwrap();
        assert_eq!((node.id, node.began), (4, false));
        assert!(cluster_dir.reload().unwrap() && cluster_dir.config_path(4).exists());

        remove_node(dir.path(), 4).unwrap();
        // Node 4 stays removed even if an outdated member list still includes it.
        cluster_dir.set_formed(&[1, 2, 3, 4]).unwrap();
        assert_eq!(cluster_dir.spec.nodes.len(), 3);

        let own = [cluster_dir.node_dir(4), dir.path().join("node-4.pem")];
        assert!(own.iter().all(|path| path.exists()));
        cluster_dir.forget("node 4");
        assert!(!own.iter().any(|path| path.exists()));
        assert!(cluster_dir.spec.nodes.iter().all(|n| n.began));

        assert_eq!(add_node(dir.path(), false).unwrap().1.id, 5);
        assert!(remove_node(dir.path(), 4).is_err());
    }

    #[test]
    fn a_plan_changes_and_nodes_follow_one_by_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster_dir = ClusterDir::open(dir.path(), &overrides()).unwrap();
        cluster_dir.set_formed(&[1, 2, 3]).unwrap();
        set_plan(dir.path(), Plan::Business, (2048, None, None), None).unwrap();
        cluster_dir.reload().unwrap();
        let memory = |cluster_dir: &ClusterDir| -> Vec<u64> {
            let spec = &cluster_dir.spec;
            spec.nodes.iter().map(|n| spec.memory_of(n)).collect()
        };

        assert_eq!(memory(&cluster_dir), [1024; 3]);
        let witnesses =
            |f: &ClusterDir| f.spec.nodes.iter().filter(|n| f.spec.is_witness(n)).count();
        assert_eq!(witnesses(&cluster_dir), 0, "no data node becomes a witness");

        restart_node(dir.path(), 2).unwrap();
        add_node(dir.path(), true).unwrap();
        cluster_dir.reload().unwrap();
        assert_eq!(memory(&cluster_dir), [1024, 2048, 1024, 2048]);
        assert_eq!(witnesses(&cluster_dir), 1);
        let loaded = config::Node::load(Some(&cluster_dir.config_path(4)), &[], &[]).unwrap();
        assert!(loaded.role == config::Role::Witness);

        set_plan(dir.path(), Plan::Business, (1024, None, None), None).unwrap();
        cluster_dir.reload().unwrap();
        assert_eq!(memory(&cluster_dir), [1024, 2048, 1024, 2048]);
        drop(cluster_dir);

        // A start with `--memory` applies it to all nodes.
        let asked = SpecOverrides {
            memory_mib: Some(4096),
            ..SpecOverrides::default()
        };
        let cluster_dir = ClusterDir::open(dir.path(), &asked).unwrap();
        assert_eq!(memory(&cluster_dir), [4096; 4]);
    }

    #[test]
    fn an_invalid_setting_is_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        for (key, value, expected) in [
            ("databases", "0", "databases: 0 is out of range"),
            ("databases", "3", "refused by the caller"),
        ] {
            let bad = SpecOverrides {
                settings: vec![(key.into(), value.into())],
                check: Some(|node| {
                    ensure!(node.databases != 3, "refused by the caller");
                    Ok(())
                }),
                ..overrides()
            };
            let error = ClusterDir::open(dir.path(), &bad).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }

        // The files that the failed starts left do not break the next one.
        let cluster_dir = ClusterDir::open(dir.path(), &overrides()).unwrap();
        pontoon_net::tls::peer::Credentials::open(
            &cluster_dir.spec.cluster_id,
            cluster_dir.credentials(),
        )
        .unwrap();
    }

    #[test]
    fn invalid_sizes_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = ClusterDir::open(dir.path(), &overrides()).unwrap();
        for sizes in [(16, None, None), (1024, None, Some(1))] {
            set_plan(dir.path(), Plan::Premium, sizes, None).unwrap_err();
        }
        assert_eq!(read_spec(dir.path()).unwrap().unwrap(), cluster_dir.spec);
    }

    #[test]
    fn a_cluster_that_is_stopped_keeps_its_ports() {
        let top = tempfile::tempdir().unwrap();
        let cluster_dir = ClusterDir::open(&top.path().join("one"), &overrides()).unwrap();
        let spec = &cluster_dir.spec;
        let mut kept = vec![spec.port, spec.replica_port, spec.console_port];
        kept.extend(spec.nodes.iter().flat_map(Node::ports));
        drop(cluster_dir);
        assert_eq!(neighbor_ports(&top.path().join("two")), kept);
    }

    #[test]
    fn ports_differ_and_are_not_those_of_outgoing_connections() {
        let mut taken = vec![10_000];
        for _ in 0..20 {
            free_port(Ipv4Addr::LOCALHOST.into(), true, &mut taken).unwrap();
        }
        taken.sort_unstable();
        taken.dedup();
        assert_eq!(taken.len(), 21);
    }
}
