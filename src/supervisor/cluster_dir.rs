//! The cluster directory: its lock, and the certificates and configuration files that the
//! cluster's processes read.
//!
//! - `cluster.json` defines the cluster (see `spec.rs`).
//! - At most one process holds `lock`. The kernel releases it when that process exits, for whatever
//!   reason.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use pontoon_common::data_dir;
use pontoon_common::{lock_file, secret};
use pontoon_config as config;
use pontoon_control::plan::Plan;
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::Files;
use pontoon_net::tls::proxy::Key;

use super::container;
use super::process::Identity;
use super::run::read_processes;
use super::spec::{self, Node, Spec, SpecOverrides, change, edit, read_spec, replace};
use super::status_file::{node_dir, node_name};
use crate::{Error, certs, limits, replaced, replica_port};

/// What the gateway proves its clients' addresses with.
pub const PROXY_KEY: &str = "proxy.key";
const LOCK: &str = "lock";

/// The folder, held by this process.
#[derive(Debug)]
pub struct ClusterDir {
    /// Its absolute path.
    pub dir: PathBuf,
    /// What the cluster is.
    pub spec: Spec,
    /// Keys of every node's configuration beyond what the folder decides.
    pub settings: Vec<(String, String)>,
    check: Option<spec::ConfigCheck>,
    /// Held for as long as this exists.
    _lock: DirLock,
}

impl ClusterDir {
    /// Makes `dir` as `wanted`, or opens it where it exists and checks that `wanted` fits.
    ///
    /// # Errors
    /// When another process holds it, when `wanted` is for another cluster, or a file cannot be written.
    pub fn open(dir: &Path, wanted: &SpecOverrides) -> anyhow::Result<ClusterDir> {
        refuse_console_dir(dir)?;
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .with_context(|| format!("cannot create directory {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let running = || Error::AlreadyRunning { dir: dir.clone() };
        let lock = try_lock(&dir)?.ok_or_else(running)?.with_pid()?;
        let found = read_spec(&dir)?;
        let is_new = found.is_none();
        let mut spec = match found {
            Some(found) => spec::resume(found, wanted, &dir)?,
            None => spec::create(wanted, &dir)?,
        };
        spec.replica_port = replica_port::choose(&spec, wanted.replica_port, &dir)?;
        let mut settings = wanted.settings.clone();
        if wanted.unrestricted {
            settings.push(("unrestricted".into(), "true".into()));
        }
        let folder = ClusterDir {
            dir,
            spec,
            settings,
            check: wanted.check,
            _lock: lock,
        };
        if is_new {
            // A first start that was refused or killed issued them for a cluster that never was.
            folder.forget_certificates()?;
        }
        folder.prepare()?;
        let spec = folder.spec.clone();
        change(&folder.dir, |_| Ok((spec, ())))?;
        Ok(folder)
    }

    /// Makes the certificates and the nodes' configurations, and renews certificates that end soon.
    pub fn prepare(&self) -> anyhow::Result<()> {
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
            // What is before it, too: `replica.`.
            names.extend([self.spec.name.clone(), format!("*.{}", self.spec.name)]);
        }
        if let (Some(host), None) = (&self.spec.service_host, &self.spec.given) {
            names.push(host.replace(['[', ']'], ""));
        }
        names.extend(self.spec.hosts());
        let renew = certs::Renew::Ending;
        certs::complete(&self.dir, &self.spec.cluster_id, &ids, &names, renew)?;
        let key = self.dir.join(PROXY_KEY);
        if !key.exists() {
            secret::write(&key, &Key::make()).with_context(|| key.display().to_string())?;
        }
        if self.spec.console_port != 0 {
            // The console finds this cluster among its services.
            let services = self.console_dir().join("services");
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&services)?;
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
            let text = config_text(&self.spec, node, &self.dir, &dir.join("data"))?;
            // What a node would refuse is refused here, where someone sees it, and what it has stays.
            let parsed = config::Node::parse(&text, &[], &self.settings)?;
            self.check.map_or(Ok(()), |check| check(&parsed))?;
            replace(&path, text.as_bytes(), false)?;
            // Where it is to make a cluster of itself it would listen for a second first.
            if !self.spec.formed && self.spec.nodes.len() == 1 && node.home.is_none() {
                data_dir::make_new(&dir.join("data"))?;
            }
        }
        Ok(())
    }

    /// Notes that the cluster exists, and that these of its nodes are members: whatever happens to a disk, no node makes the
    /// cluster anew, and none comes back without what it had.
    pub fn set_formed(&mut self, members: &[u64]) -> anyhow::Result<()> {
        let known = |n: &Node| n.began || !members.contains(&n.id);
        if self.spec.formed && self.spec.nodes.iter().all(known) {
            return Ok(());
        }
        let spec = edit(&self.dir, |spec| {
            spec.formed = true;
            for node in &mut spec.nodes {
                node.began |= members.contains(&node.id);
            }
            Ok(spec.clone())
        })?;
        self.take(spec)
    }

    /// Reads `cluster.json` again, and makes what new nodes need. Whether it changed.
    pub fn reload(&mut self) -> anyhow::Result<bool> {
        match read_spec(&self.dir)? {
            Some(spec) if spec != self.spec => self.take(spec).map(|()| true),
            _ => Ok(false),
        }
    }

    /// Makes what `cluster.json` asks for now. Where that fails it is tried again.
    fn take(&mut self, mut spec: Spec) -> anyhow::Result<()> {
        if spec.replica_port != self.spec.replica_port {
            // A command of an earlier release drops the field when it edits the file.
            spec = edit(&self.dir, |spec| {
                spec.replica_port = self.spec.replica_port;
                Ok(spec.clone())
            })?;
        }
        let before = std::mem::replace(&mut self.spec, spec);
        self.prepare().inspect_err(|_| self.spec = before)
    }

    /// The cluster is node `id` alone from now on, under another name: what was issued for the old one goes, and what
    /// the new one needs is made. The other nodes' folders, and volumes, stay and are never used again.
    ///
    /// # Errors
    /// When a file cannot be written; then it can be done again.
    pub fn become_one(mut self, id: u64, cluster: &str) -> anyhow::Result<()> {
        self.spec.nodes.retain(|n| n.id == id);
        if let Some(ground) = &mut self.spec.engines {
            // What has the old label is no part of this: it is stopped, and not removed.
            let before = std::mem::replace(&mut ground.label, cluster.to_string());
            ground.given_up.push(before);
        }
        self.rename(cluster)
    }

    /// A node beside those that there are, for [`ClusterDir::become_restored`].
    ///
    /// # Errors
    /// When no port is free.
    pub fn beside(&mut self) -> anyhow::Result<Node> {
        self.spec.new_node(&self.dir, false, true)
    }

    /// Makes the restored `node` the only node of the new `cluster`. The others are kept for the
    /// grace period; see [`replaced`].
    ///
    /// # Errors
    /// When a file cannot be written; then it can be done again.
    pub fn become_restored(mut self, mut node: Node, cluster: &str) -> anyhow::Result<()> {
        replaced::record(&self.dir, &self.spec)?;

        node.began = true;
        self.spec.nodes = vec![node];
        self.spec.formed = true;
        let dir = self.dir.clone();
        self.rename(cluster)?;

        replaced::tidy(&dir);
        Ok(())
    }

    fn rename(mut self, cluster: &str) -> anyhow::Result<()> {
        self.spec.cluster_id = cluster.to_string();
        let spec = self.spec.clone();
        self.forget_certificates()?;
        // Before certificates are made: those that are missing are made at the next start, too, for whatever it says.
        change(&self.dir, |_| Ok((spec, ())))?;
        self.prepare()
    }

    /// Removes the certificates that name the cluster: each is made anew for the one that there is now.
    fn forget_certificates(&self) -> anyhow::Result<()> {
        let nodes = self.spec.nodes.iter().map(|n| format!("node-{}", n.id));
        for name in nodes.chain(["admin".to_string()]) {
            for end in ["pem", "key"] {
                let path = self.dir.join(format!("{name}.{end}"));
                match std::fs::remove_file(&path) {
                    Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                        return Err(e).with_context(|| path.display().to_string());
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Whether what a node had is gone: of a container, what stands for it found that.
    pub fn is_gone(&self, node: &Node) -> bool {
        is_gone(&self.dir, node)
    }

    /// The file in which a node, or what stands for its container, says that its disk was found damaged.
    pub fn damage(&self, node: &Node) -> PathBuf {
        damage(&self.dir, node)
    }

    /// Why the process of that name must not be begun, if it must not: a node that was a member, whose disk is gone, or lost
    /// something.
    pub fn lost(&self, name: &str) -> impl Fn() -> Option<&'static str> + use<> {
        let node = self.spec.nodes.iter().find(|n| node_name(n.id) == name);
        let files = |n: &Node| (n.id, self.damage(n));
        let dir = self.dir.clone();
        let node = node.map(files);
        move || {
            let (id, damage) = node.as_ref()?;
            if damage.exists() {
                return Some("its data is corrupt");
            }
            let gone = |spec: Spec| spec.nodes.iter().any(|n| n.id == *id && is_gone(&dir, n));
            let gone = read_spec(&dir).is_ok_and(|spec| spec.is_some_and(gone));
            gone.then_some("its data is missing")
        }
    }

    /// The process of that name has ended: where it was a node that was taken out, its folder goes.
    pub fn forget(&self, name: &str) {
        let Some(id) = name.strip_prefix("node ").and_then(|id| id.parse().ok()) else {
            return;
        };
        if self.spec.next_id > id && self.spec.nodes.iter().all(|n| n.id != id) {
            clear(&self.dir, id);
        }
    }

    /// The folder of the console that comes with it.
    pub fn console_dir(&self) -> PathBuf {
        self.dir.join("console")
    }

    /// A node's own folder.
    pub fn node_dir(&self, id: u64) -> PathBuf {
        node_dir(&self.dir, id)
    }

    /// The file of a node's configuration.
    pub fn config_path(&self, id: u64) -> PathBuf {
        self.node_dir(id).join("node.toml")
    }

    /// The operator's certificate of this cluster.
    pub fn credentials(&self) -> Files {
        credentials(&self.dir)
    }
}

/// A console and a cluster both keep a CA and a lock, in files of the same names.
pub(crate) fn refuse_console_dir(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !dir.join("console.db").exists(),
        "{} is a console directory; choose another --dir",
        dir.display()
    );
    Ok(())
}

/// Removes the folder and the certificate of a node that is no more. That they stay is in nobody's way.
pub(crate) fn clear(dir: &Path, id: u64) {
    let own = node_dir(dir, id);
    let files = ["pem", "key"].map(|end| std::fs::remove_file(own.with_extension(end)));
    for removed in files.into_iter().chain([std::fs::remove_dir_all(&own)]) {
        if let Err(error) = removed
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete all files of {}", own.display());
        }
    }
}

/// The configuration of `node`, TOML: what it reads is in `base`, what it keeps in `data`.
pub fn config_text(spec: &Spec, node: &Node, base: &Path, data: &Path) -> anyhow::Result<String> {
    let path = |name: &str| base.join(name).display().to_string();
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
    let mut t = toml::Table::new();
    let number = |n: u64| i64::try_from(n).map(toml::Value::Integer);
    t.insert("node_id".into(), number(node.id)?);
    if spec.is_witness(node) {
        t.insert("role".into(), "witness".into());
    }
    t.insert("cluster_id".into(), spec.cluster_id.clone().into());
    t.insert("data_dir".into(), data.display().to_string().into());
    t.insert(
        "client_addr".into(),
        spec.client_bind(node).to_string().into(),
    );
    t.insert("announced".into(), spec.announced(node).into());
    // In a container both have the same name, whoever made them.
    let given = spec.given.as_ref().filter(|_| node.home.is_none());
    let (cert, key) = match given {
        Some(g) => (g.cert.display().to_string(), g.key.display().to_string()),
        None => (path("server.pem"), path("server.key")),
    };
    t.insert("tls_cert".into(), cert.into());
    t.insert("tls_key".into(), key.into());
    t.insert("peer_addr".into(), spec.peer_bind(node).to_string().into());
    t.insert(
        "peer_cert".into(),
        path(&format!("node-{}.pem", node.id)).into(),
    );
    t.insert(
        "peer_key".into(),
        path(&format!("node-{}.key", node.id)).into(),
    );
    t.insert("peer_ca".into(), path("ca.pem").into());
    t.insert("password_file".into(), path(certs::PASSWORD).into());
    t.insert("metrics_addr".into(), spec.metrics_addr(node).into());
    t.insert("proxy_key_file".into(), path(PROXY_KEY).into());
    t.insert("memory_mib".into(), number(spec.memory_of(node))?);
    // A witness keeps its log for as long as a standby lacks it.
    if spec.disk_mib > 0 && !spec.is_witness(node) {
        t.insert("disk_mib".into(), number(spec.disk_mib)?);
        // The store needs room beside the log, and again as much while it merges.
        let log = (spec.disk_mib << 20) / 4;
        let log = log.max(limits::LOG_CAP_LEAST);
        t.insert("log_disk_cap_bytes".into(), number(log)?);
    }
    let first = spec.nodes.first().map(|n| n.id);
    t.insert(
        "bootstrap".into(),
        (!spec.formed && first == Some(node.id)).into(),
    );
    t.insert("members".into(), toml::Value::try_from(members)?);
    Ok(format!(
        "# Generated by the supervisor at every start. Manual changes are overwritten.\n{}",
        toml::to_string(&t)?
    ))
}

/// Gives the cluster of `dir` another plan, memory and program; see [`Spec::take_plan`].
///
/// # Errors
/// Where there is no cluster, the program is none, or a node of these sizes would not start.
pub fn set_plan(
    dir: &Path,
    plan: Plan,
    sizes: (u64, Option<u64>, Option<u64>),
    program: Option<&Path>,
) -> anyhow::Result<()> {
    edit(dir, |spec| {
        spec.take_plan(plan, sizes, program)?;
        for node in &spec.nodes {
            let anew = Node {
                memory_mib: None,
                ..node.clone()
            };
            let text = config_text(spec, &anew, dir, &node_dir(dir, node.id).join("data"))?;
            config::Node::parse(&text, &[], &[])?;
        }
        Ok(())
    })
}

/// A node that was a member, and what it had is gone: the file that its disk holds from its first start on is not there. Also a new
/// container that its engine refuses, while another engine could have one in its place.
fn is_gone(dir: &Path, node: &Node) -> bool {
    let dir = node_dir(dir, node.id);
    match node.home {
        Some(_) => dir.join(container::GONE).exists(),
        None => node.began && !dir.join("data/cluster").exists(),
    }
}

/// Whether another node is to take the place of that one: its disk is gone, or was found damaged.
pub(super) fn is_lost(dir: &Path, node: &Node) -> bool {
    is_gone(dir, node) || damage(dir, node).exists()
}

/// The folder of a cluster that does not run, held so that it does not start meanwhile.
///
/// # Errors
/// When it runs, or there is none.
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

/// Holds a stopped cluster, or a copy of one, for a recovery that moves it to `port`. Nothing is
/// saved before [`ClusterDir::become_one`].
///
/// # Errors
/// When it runs, has container nodes, or the port is taken.
pub fn hold_for_fork(dir: &Path, port: u16) -> anyhow::Result<ClusterDir> {
    let spec = spec::read_unchecked(dir)?;
    let mut spec = spec.ok_or_else(|| Error::NoCluster { dir: dir.into() })?;
    spec.move_to_port(port, dir)?;

    let lock = if spec::refuse_copy(dir).is_ok() {
        lock_stopped(dir)?
    } else {
        let lock = try_lock(dir)?.ok_or_else(|| Error::NotStopped { dir: dir.into() })?;
        // The processes that a copy lists are the original's.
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

/// See [`ClusterDir::damage`].
pub fn damage(dir: &Path, node: &Node) -> PathBuf {
    let own = node_dir(dir, node.id);
    let holder = match node.home {
        Some(_) => own,
        None => own.join("data"),
    };
    holder.join(pontoon_common::data_dir::CORRUPT_MARKER)
}

/// The operator's certificate in a cluster's folder.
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
    /// Records this process as the holder, which `stop` terminates.
    fn with_pid(mut self) -> std::io::Result<DirLock> {
        writeln!(self.0, "{}", std::process::id())?;
        Ok(self)
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that is being spawned shares the file until its exec.
        let _ = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

/// Locks the directory of a cluster that has no running process.
pub(crate) fn lock_stopped(dir: &Path) -> anyhow::Result<DirLock> {
    spec::require(dir)?;
    let lock = try_lock(dir)?.ok_or_else(|| Error::NotStopped { dir: dir.into() })?;
    // The nodes of a killed supervisor keep serving.
    let has_orphans = read_processes(dir).values().any(Identity::runs);
    ensure!(!has_orphans, Error::Orphans { dir: dir.into() });
    Ok(lock)
}

/// Locks `dir` without recording a pid; `None` if it is already locked.
pub(crate) fn try_lock(dir: &Path) -> anyhow::Result<Option<DirLock>> {
    let path = dir.join(LOCK);
    let take = || lock_file::take(&path).with_context(|| path.display().to_string());
    let mut taken = take()?;
    if taken.is_none() {
        // Perhaps someone only looked whether it is held.
        std::thread::sleep(std::time::Duration::from_millis(20));
        taken = take()?;
    }
    let Some(file) = taken else {
        return Ok(None);
    };
    file.set_len(0)?;
    Ok(Some(DirLock(file)))
}

/// The process that holds the lock of `dir`, as it wrote itself down.
pub fn lock_holder(dir: &Path) -> Option<u32> {
    std::fs::read_to_string(dir.join(LOCK))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Whether a process holds the lock of `dir`.
pub fn held(dir: &Path) -> bool {
    lock_file::held(&dir.join(LOCK))
}

#[cfg(test)]
mod tests {
    use super::super::spec::{add_node, free_port, ports_beside, remove_node, restart_node};
    use super::*;
    use std::net::{Ipv4Addr, TcpListener};

    /// A port for each test, which has a thread of its own: tests that run at once do not meet.
    fn wanted() -> SpecOverrides {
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
            ..wanted()
        };
        let error = format!("{:#}", ClusterDir::open(dir.path(), &taken).unwrap_err());
        assert!(error.contains("choose another --port"), "{error}");
        let taken = SpecOverrides {
            console: Some(port),
            ..wanted()
        };
        let error = format!("{:#}", ClusterDir::open(dir.path(), &taken).unwrap_err());
        assert!(error.contains("choose another --console"), "{error}");
        assert!(read_spec(dir.path()).unwrap().is_none());
        ClusterDir::open(dir.path(), &wanted()).unwrap();
        let own = SpecOverrides {
            console: wanted().port,
            ..wanted()
        };
        let error = format!("{:#}", ClusterDir::open(dir.path(), &own).unwrap_err());
        assert!(error.contains("choose another --console"), "{error}");
    }

    #[test]
    fn a_folder_of_something_else_is_left_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        for other in [dir.path().to_path_buf(), dir.path().join("nowhere")] {
            let error = add_node(&other, false).unwrap_err().to_string();
            assert!(error.contains("is not a cluster directory"), "{error}");
        }
        assert_eq!(files(), 0);
        std::fs::write(dir.path().join("console.db"), "").unwrap();
        let error = ClusterDir::open(dir.path(), &wanted())
            .unwrap_err()
            .to_string();
        assert!(error.contains("is a console directory"), "{error}");
        assert_eq!(files(), 1);
    }

    #[test]
    fn the_same_folder_is_the_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let first = ClusterDir::open(dir.path(), &wanted()).unwrap();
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
    fn what_a_cluster_keeps_for_life_cannot_be_changed_by_a_flag() {
        let dir = tempfile::tempdir().unwrap();
        drop(ClusterDir::open(dir.path(), &wanted()).unwrap());
        for (other, what) in [
            (
                SpecOverrides {
                    plan: Some(Plan::Hobbyist),
                    ..wanted()
                },
                "--plan hobbyist",
            ),
            (
                SpecOverrides {
                    port: Some(1),
                    ..wanted()
                },
                "--port 1",
            ),
            (
                SpecOverrides {
                    bind: Some("0.0.0.0".parse().unwrap()),
                    ..wanted()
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
                ..wanted()
            },
        )
        .unwrap();
        assert_eq!(more.spec.memory_mib, 2048);
    }

    #[test]
    fn clients_are_led_by_the_host_that_was_named() {
        let dir = tempfile::tempdir().unwrap();
        let any = SpecOverrides {
            bind: Some("0.0.0.0".parse().unwrap()),
            ..wanted()
        };
        let before = ClusterDir::open(dir.path(), &any).unwrap();
        assert_eq!(before.spec.host(), "localhost");
        drop(before);
        let named = SpecOverrides {
            service_host: Some("cache.example.com".into()),
            ..SpecOverrides::default()
        };
        drop(ClusterDir::open(dir.path(), &named).unwrap());
        let folder = ClusterDir::open(dir.path(), &SpecOverrides::default()).unwrap();
        assert_eq!(folder.spec.host(), "cache.example.com");
        let shown = pontoon_net::tls::files::names(&dir.path().join("server.pem")).unwrap();
        assert!(shown.iter().any(|n| n == "cache.example.com"), "{shown:?}");
        let node = config::Node::load(Some(&folder.config_path(2)), &[], &[]).unwrap();
        let port = folder.spec.nodes[0].client_port;
        let first = &node.members[0];
        assert_eq!(first.announced(), format!("cache.example.com:{port}"));
        assert_eq!(first.client_addr, format!("127.0.0.1:{port}"));
    }

    #[test]
    fn one_process_at_a_time_holds_a_folder() {
        let dir = tempfile::tempdir().unwrap();
        let held = ClusterDir::open(dir.path(), &wanted()).unwrap();
        let error = ClusterDir::open(dir.path(), &wanted())
            .unwrap_err()
            .to_string();
        assert!(error.contains("is already running"), "{error}");
        assert_eq!(lock_holder(dir.path()), Some(std::process::id()));
        drop(held);
        ClusterDir::open(dir.path(), &wanted()).unwrap();
    }

    #[test]
    fn one_node_makes_the_cluster_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut folder = ClusterDir::open(dir.path(), &wanted()).unwrap();
        let makers = |folder: &ClusterDir| -> Vec<u64> {
            let load = |id| config::Node::load(Some(&folder.config_path(id)), &[], &[]).unwrap();
            (1..=3)
                .map(load)
                .filter(|c| c.bootstrap)
                .map(|c| c.node_id)
                .collect()
        };
        assert_eq!(makers(&folder), [1]);
        folder.set_formed(&[1, 2]).unwrap();
        assert!(makers(&folder).is_empty());
        drop(folder);
        assert!(makers(&ClusterDir::open(dir.path(), &wanted()).unwrap()).is_empty());
    }

    #[test]
    fn a_single_node_is_told_that_it_is_new_until_it_has_served() {
        let dir = tempfile::tempdir().unwrap();
        let one = SpecOverrides {
            plan: Some(Plan::Hobbyist),
            ..wanted()
        };
        let mut folder = ClusterDir::open(dir.path(), &one).unwrap();
        let data = folder.node_dir(1).join("data");
        assert!(data_dir::take_new(&data) && !data_dir::take_new(&data));
        folder.set_formed(&[1]).unwrap();
        drop(folder);
        drop(ClusterDir::open(dir.path(), &one).unwrap());
        assert!(!data_dir::take_new(&data));
    }

    #[test]
    fn nodes_come_and_go_and_no_id_comes_twice() {
        let dir = tempfile::tempdir().unwrap();
        let mut folder = ClusterDir::open(dir.path(), &wanted()).unwrap();
        let early = add_node(dir.path(), false).unwrap_err().to_string();
        assert!(early.contains("has never had a primary"), "{early}");
        folder.set_formed(&[1, 2, 3]).unwrap();
        assert!(!folder.reload().unwrap());
        let (_, node) = add_node(dir.path(), false).unwrap();
        assert_eq!((node.id, node.began), (4, false));
        assert!(folder.reload().unwrap() && folder.config_path(4).exists());
        remove_node(dir.path(), 4).unwrap();
        // What the supervisor notes does not bring it back.
        folder.set_formed(&[1, 2, 3, 4]).unwrap();
        assert_eq!(folder.spec.nodes.len(), 3);
        let own = [folder.node_dir(4), dir.path().join("node-4.pem")];
        assert!(own.iter().all(|path| path.exists()));
        folder.forget("node 4");
        assert!(!own.iter().any(|path| path.exists()));
        assert!(folder.spec.nodes.iter().all(|n| n.began));
        assert_eq!(add_node(dir.path(), false).unwrap().1.id, 5);
        assert!(remove_node(dir.path(), 4).is_err());
    }

    #[test]
    fn a_plan_changes_and_nodes_follow_one_by_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut folder = ClusterDir::open(dir.path(), &wanted()).unwrap();
        folder.set_formed(&[1, 2, 3]).unwrap();
        set_plan(dir.path(), Plan::Business, (2048, None, None), None).unwrap();
        folder.reload().unwrap();
        let memory = |folder: &ClusterDir| -> Vec<u64> {
            let spec = &folder.spec;
            spec.nodes.iter().map(|n| spec.memory_of(n)).collect()
        };
        assert_eq!(memory(&folder), [1024; 3]);
        let witnesses =
            |f: &ClusterDir| f.spec.nodes.iter().filter(|n| f.spec.is_witness(n)).count();
        assert_eq!(witnesses(&folder), 0, "no data node becomes a witness");
        restart_node(dir.path(), 2).unwrap();
        add_node(dir.path(), true).unwrap();
        folder.reload().unwrap();
        assert_eq!(memory(&folder), [1024, 2048, 1024, 2048]);
        assert_eq!(witnesses(&folder), 1);
        let loaded = config::Node::load(Some(&folder.config_path(4)), &[], &[]).unwrap();
        assert!(loaded.role == config::Role::Witness);
        set_plan(dir.path(), Plan::Business, (1024, None, None), None).unwrap();
        folder.reload().unwrap();
        assert_eq!(memory(&folder), [1024, 2048, 1024, 2048]);
        drop(folder);
        // All are begun anew then.
        let asked = SpecOverrides {
            memory_mib: Some(4096),
            ..SpecOverrides::default()
        };
        let folder = ClusterDir::open(dir.path(), &asked).unwrap();
        assert_eq!(memory(&folder), [4096; 4]);
    }

    #[test]
    fn a_setting_that_no_node_would_take_is_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        for (key, value, wrong) in [
            ("databases", "0", "databases: 0 is out of range"),
            ("databases", "3", "refused by the caller"),
        ] {
            let bad = SpecOverrides {
                settings: vec![(key.into(), value.into())],
                check: Some(|node| {
                    ensure!(node.databases != 3, "refused by the caller");
                    Ok(())
                }),
                ..wanted()
            };
            let error = ClusterDir::open(dir.path(), &bad).unwrap_err().to_string();
            assert!(error.contains(wrong), "{error}");
        }
        // What that start made for a cluster that never was is in nobody's way.
        let folder = ClusterDir::open(dir.path(), &wanted()).unwrap();
        pontoon_net::tls::peer::Credentials::open(&folder.spec.cluster_id, folder.credentials())
            .unwrap();
    }

    #[test]
    fn sizes_that_no_node_would_take_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let folder = ClusterDir::open(dir.path(), &wanted()).unwrap();
        for sizes in [(16, None, None), (1024, None, Some(1))] {
            set_plan(dir.path(), Plan::Premium, sizes, None).unwrap_err();
        }
        assert_eq!(read_spec(dir.path()).unwrap().unwrap(), folder.spec);
    }

    #[test]
    fn a_cluster_that_is_stopped_keeps_its_ports() {
        let top = tempfile::tempdir().unwrap();
        let folder = ClusterDir::open(&top.path().join("one"), &wanted()).unwrap();
        let spec = &folder.spec;
        let mut kept = vec![spec.port, spec.replica_port, spec.console_port];
        kept.extend(spec.nodes.iter().flat_map(Node::ports));
        drop(folder);
        assert_eq!(ports_beside(&top.path().join("two")), kept);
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
