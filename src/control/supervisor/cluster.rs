//! The Rust API for managing one cluster, used by the console and by `pontoon cluster`.
//!
//! - An operation edits files in the cluster directory and then waits until the supervisor's status
//!   file, `service.json`, shows the result. Files are the only means of communication, so this
//!   also works with a supervisor of an earlier release.
//! - An operation may run inside a long-lived process such as the console. It prints nothing, and
//!   it never records its pid in the lock file, where `stop` would find it and terminate that
//!   process.
//! - Every edit is atomic, so an operation may be cancelled at any point.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use pontoon_admin_client::grpc;
use pontoon_common::{fs, secret};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::Empty;

use crate::cluster_dir::DirLock;
use crate::process::{Identity, Running};
use crate::run::{PROCESSES, read_processes};
use crate::spec::{self, Node, Spec, SpecOverrides, replace};
use crate::status_file::{self, StatusFile, gateway_name, node_name};
use crate::supervise::STOP_TIMEOUT;
use crate::{Error, Plan, cluster_dir, container, encryption, launch, upgrade};

/// How long a supervisor may take to apply a change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a supervisor may take to pick up a new password.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a supervisor may take to stop its processes before it is killed.
const SUPERVISOR_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the status file and the lock are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node may take to report the membership.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a removed member may still be listed, while the change propagates.
const REMOVAL_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for a primary that can report the membership.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the nodes are asked for the membership.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A handle to the cluster in a directory. The cluster need not exist yet or be running.
#[derive(Debug, Clone)]
pub struct Cluster {
    dir: PathBuf,
}

/// A new plan for a cluster.
#[derive(Debug, Clone)]
pub struct PlanChange {
    pub plan: Plan,
    /// Memory per node, MiB.
    pub memory_mib: u64,
    /// CPU limit per container in percent of one core, 0 for unlimited; `None` keeps the limit.
    pub cpu_percent: Option<u64>,
    /// Disk limit per data node in MiB, 0 for unlimited; `None` keeps the limit.
    pub disk_mib: Option<u64>,
    /// The nodes' binary or image; `None` is the supervisor's binary, or the hosts file's image.
    pub program: Option<PathBuf>,
}

/// A node that [`Cluster::add_node`] created.
#[derive(Debug, Clone)]
pub struct AddedNode {
    pub id: u64,
    /// The address of its client listener.
    pub client_addr: String,
    /// The address of its peer listener.
    pub peer_addr: String,
    /// The address that is advertised to clients.
    pub announced: String,
}

/// The current state of a cluster.
#[derive(Debug, Clone)]
pub struct Status {
    /// The supervisor's pid, if one is running.
    pub supervisor: Option<u32>,
    /// The status file. Without a supervisor, roles are unknown and only live pids are listed.
    pub file: StatusFile,
}

/// The result of [`Cluster::stop`].
#[derive(Debug, Default)]
pub struct Stopped {
    /// Whether any process was running.
    pub was_running: bool,
    /// Problems that did not prevent the stop, such as an unreachable Docker host.
    pub warnings: Vec<String>,
}

impl Cluster {
    /// The cluster in `dir`.
    pub fn at(dir: impl Into<PathBuf>) -> Cluster {
        Cluster { dir: dir.into() }
    }

    /// Whether the directory defines a cluster. True if that is unknown, so that no caller replaces
    /// or deletes a cluster that it cannot read.
    pub fn exists(&self) -> bool {
        fs::may_exist(&self.dir.join(spec::FILE))
    }

    /// Whether a supervisor has ever run the cluster. False for a newly restored cluster directory.
    pub fn was_started(&self) -> bool {
        self.dir.join(status_file::FILE).exists()
    }

    /// Whether a process holds the directory's lock: the supervisor, or an offline operation.
    ///
    /// # Errors
    /// Fails if the lock cannot be tested.
    pub fn try_is_locked(&self) -> Result<bool, Error> {
        Ok(cluster_dir::try_held(&self.dir)?)
    }

    /// Like [`Cluster::try_is_locked`], but true unless the lock is known to be free.
    pub fn is_locked(&self) -> bool {
        cluster_dir::held(&self.dir)
    }

    /// Reads the cluster's definition.
    ///
    /// # Errors
    /// Returns [`Error::NoCluster`] if `cluster.json` is missing. Also fails if it is unreadable.
    pub fn spec(&self) -> Result<Spec, Error> {
        Ok(spec::require(&self.dir)?)
    }

    /// Reads the cluster's current state.
    ///
    /// # Errors
    /// Returns [`Error::NoCluster`] if the directory has no cluster. Also fails if the status file
    /// is unreadable.
    pub fn status(&self) -> Result<Status, Error> {
        let spec = self.spec()?;
        let mut file = StatusFile::read(&self.dir)?;
        let is_locked = self.try_is_locked()?;
        let supervisor = cluster_dir::lock_holder(&self.dir).filter(|_| is_locked);

        if supervisor.is_none() {
            // The file is stale, and its pids may have been reused.
            file.running = false;
            let left = read_processes(&self.dir)?;
            let pid = |name: String| left.get(&name).filter(|i| i.is_running()).map(|i| i.pid);
            for node in &mut file.nodes {
                node.role = "unknown".into();
                node.pid = pid(node_name(node.id));
                let listed = spec.nodes.iter().find(|n| n.id == node.id);
                node.disk_key_id = listed.and_then(|n| encryption::key_id(&self.dir, n));
            }
            for (i, gateway) in file.gateways.iter_mut().enumerate() {
                gateway.pid = pid(gateway_name(i + 1));
            }
        }
        Ok(Status { supervisor, file })
    }

    /// Starts the supervisor as a separate process that outlives this one, creating the cluster if
    /// necessary. Returns once the status file is current; a primary may not be elected yet.
    ///
    /// # Errors
    /// Returns the supervisor's startup error, such as [`Error::AlreadyRunning`], or
    /// [`Error::TimedOut`] if the supervisor does not start in time.
    pub async fn start(&self, overrides: &SpecOverrides) -> Result<(), Error> {
        Ok(launch::spawn(&self.dir, overrides).await?)
    }

    /// Stops the supervisor and all processes and containers, including those that a killed
    /// supervisor left behind. The status file marks nodes whose Docker host was unreachable.
    ///
    /// # Errors
    /// Returns [`Error::NoCluster`] if the directory has no cluster. Also fails if the directory
    /// cannot be locked.
    pub async fn stop(&self) -> Result<Stopped, Error> {
        self.spec()?;
        let dir = &self.dir;
        let mut stopped = Stopped::default();

        let lock = loop {
            if let Some(mut supervisor) = self.lock_holder() {
                stopped.was_running = true;
                if !supervisor.stop(SUPERVISOR_STOP_TIMEOUT).await {
                    let warning = "the supervisor did not stop in time and was killed";
                    stopped.warnings.push(warning.into());
                }
            }
            match blocking(dir, cluster_dir::try_lock).await? {
                Some(lock) => break lock,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };

        let leftovers = self.stop_leftovers(&lock).await?;
        stopped.was_running |= leftovers.was_running;
        stopped.warnings.extend(leftovers.warnings);
        Ok(stopped)
    }

    /// Waits until no process holds the directory's lock, and takes it. Unlike [`Cluster::stop`],
    /// this never signals the holder, which may also supervise other shards.
    pub(crate) async fn wait_for_lock(&self) -> anyhow::Result<DirLock> {
        loop {
            if let Some(lock) = blocking(&self.dir, cluster_dir::try_lock).await? {
                return Ok(lock);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the processes and containers that a killed supervisor left behind.
    pub(crate) async fn stop_leftovers(&self, _lock: &DirLock) -> anyhow::Result<Stopped> {
        let dir = &self.dir;
        let mut stopped = Stopped::default();

        // Stop the processes concurrently, because a primary needs its standbys to commit its
        // asynchronous writes.
        let mut orphans = tokio::task::JoinSet::new();
        for identity in read_processes(dir)?.into_values() {
            if let Some(mut orphan) = Running::find(&identity) {
                stopped.was_running = true;
                orphans.spawn(async move { orphan.stop(STOP_TIMEOUT).await });
            }
        }
        orphans.join_all().await;

        // Stop the containers even after an orderly stop. The supervisor stops a container through
        // a local proxy process, and misses it if that process had just exited.
        let left = container::stop_containers(dir)
            .await
            .unwrap_or_else(|error| {
                let warning = format!("containers may still be running: {error:#}");
                stopped.warnings.push(warning);
                Vec::new()
            });
        for (id, error) in &left {
            let warning = format!("the container of node {id} may still be running: {error:#}");
            stopped.warnings.push(warning);
        }

        let left: Vec<u64> = left.iter().map(|(id, _)| *id).collect();
        if let Err(error) = record_stop(dir, &left) {
            let warning = format!("the cluster stopped, but its files were not updated: {error:#}");
            stopped.warnings.push(warning);
        }
        Ok(stopped)
    }

    /// Adds an empty node to `cluster.json`, and waits until the supervisor lists it. The node is
    /// not a Raft member yet.
    ///
    /// # Errors
    /// Returns [`Error::NotFormed`] if the cluster has never had a primary, and
    /// [`Error::TooManyNodes`] at the node limit. Also fails if no port or Docker host is
    /// available.
    pub async fn add_node(&self, witness: bool) -> Result<AddedNode, Error> {
        let program = self.spec()?.program;
        upgrade::check(&self.dir, Path::new(&program), None).await?;

        let (spec, node) = blocking(&self.dir, move |dir| spec::add_node(dir, witness)).await?;
        let is_listed = |file: &StatusFile| file.nodes.iter().any(|n| n.id == node.id);
        self.wait_until(APPLY_TIMEOUT, is_listed).await?;
        Ok(AddedNode {
            id: node.id,
            client_addr: spec.client_addr(&node),
            peer_addr: spec.peer_addr(&node),
            announced: spec.announced(&node),
        })
    }

    /// Removes a node that is no longer a member. The supervisor stops it and deletes its data.
    ///
    /// # Errors
    /// Fails with [`Error::StillMember`], [`Error::MembershipUnknown`], [`Error::NoSuchNode`] or
    /// [`Error::OnlyNode`].
    pub async fn remove_node(&self, id: u64) -> Result<(), Error> {
        self.ensure_not_member(id).await?;
        blocking(&self.dir, move |dir| spec::remove_node(dir, id)).await?;
        let is_gone = |file: &StatusFile| file.nodes.iter().all(|n| n.id != id);
        self.wait_until(APPLY_TIMEOUT, is_gone).await
    }

    /// Restarts a node with the cluster's current memory and binary, and waits for its new process.
    ///
    /// # Errors
    /// Fails with [`Error::NotRunning`], [`Error::NoSuchNode`] or [`Error::NodeCorrupt`]. Also
    /// fails if the node's Docker host is unreachable or lacks the image.
    pub async fn restart_node(&self, id: u64) -> Result<(), Error> {
        self.ensure_startable(id)?;
        if !self.try_is_locked()? {
            let dir = self.dir.clone();
            return Err(Error::NotRunning { dir });
        }
        container::check_restartable(&self.dir, id).await?;
        let program = self.spec()?.program;
        upgrade::check(&self.dir, Path::new(&program), Some(id)).await?;

        let pid = |file: &StatusFile| file.nodes.iter().find(|n| n.id == id)?.pid;
        let before = pid(&StatusFile::read(&self.dir)?);
        blocking(&self.dir, move |dir| spec::restart_node(dir, id)).await?;

        // Also stop waiting if the node is removed, or finds its data corrupt at startup.
        let is_over = |file: &StatusFile| {
            pid(file).is_some_and(|now| Some(now) != before) || self.ensure_startable(id).is_err()
        };
        self.wait_until(APPLY_TIMEOUT, is_over).await?;
        self.ensure_startable(id)
    }

    /// Changes the plan. Existing nodes keep their memory and binary until they are restarted, and
    /// no node is added or removed.
    ///
    /// # Errors
    /// Fails if the binary is invalid or skips a release, or a node would not start with these
    /// limits.
    pub async fn set_plan(&self, change: &PlanChange) -> Result<(), Error> {
        let wanted = change.program.clone().unwrap_or_default();
        upgrade::check(&self.dir, &wanted, None).await?;

        let plan = change.plan;
        let program = change.program.clone();
        let sizes = (change.memory_mib, change.cpu_percent, change.disk_mib);
        let edit = move |dir: &Path| cluster_dir::set_plan(dir, plan, sizes, program.as_deref());
        blocking(&self.dir, edit).await?;

        let is_current = |file: &StatusFile| {
            file.plan == plan.name()
                && file.memory_mib == change.memory_mib
                && Path::new(&file.program) == wanted
        };
        self.wait_until(APPLY_TIMEOUT, is_current).await
    }

    /// Changes the password that the status file gives to clients. The caller must make the nodes
    /// accept it.
    ///
    /// # Errors
    /// Fails if the password file cannot be written. Returns [`Error::NotApplied`] if the
    /// supervisor does not update the status file in time.
    pub async fn publish_password(&self, password: &str) -> Result<(), Error> {
        let path = self.dir.join(status_file::SERVICE_PASSWORD);
        secret::write(&path, password).with_context(|| path.display().to_string())?;
        let is_current = |file: &StatusFile| file.password == password;
        self.wait_until(PASSWORD_TIMEOUT, is_current).await
    }

    /// Deletes the containers and volumes of a stopped cluster. The directory is left alone.
    ///
    /// # Errors
    /// Returns [`Error::NotStopped`] or [`Error::Orphans`] if any of the cluster's processes still
    /// run. Also fails if a Docker host is unreachable.
    pub async fn purge(&self) -> Result<(), Error> {
        let _lock = blocking(&self.dir, cluster_dir::lock_stopped).await?;
        let (_, failure) = container::sweep(&self.dir, true).await?;
        container::sweep_removed_shards(&self.dir, true).await?;
        failure.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Returns the process that holds the directory's lock, unless it is the current process.
    fn lock_holder(&self) -> Option<Running> {
        // The file of a free lock names an earlier holder, whose pid may have been reused.
        let is_locked = self.try_is_locked().ok()?;
        let pid = cluster_dir::lock_holder(&self.dir).filter(|_| is_locked)?;
        Running::find(&Identity::of(pid).filter(|_| pid != std::process::id())?)
    }

    /// Waits until the status file satisfies `done`, or no supervisor is running.
    async fn wait_until(
        &self,
        timeout: Duration,
        done: impl Fn(&StatusFile) -> bool,
    ) -> Result<(), Error> {
        let start = Instant::now();
        while self.is_locked() && !StatusFile::read(&self.dir).is_ok_and(|file| done(&file)) {
            if start.elapsed() > timeout {
                let dir = self.dir.clone();
                let seconds = timeout.as_secs();
                return Err(Error::NotApplied { dir, seconds });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn ensure_startable(&self, id: u64) -> Result<(), Error> {
        let Some(node) = self.spec()?.nodes.into_iter().find(|n| n.id == id) else {
            let dir = self.dir.clone();
            return Err(Error::NoSuchNode { dir, id });
        };
        // Check the corruption marker itself and not the status file, which is stale if a user has
        // just deleted the marker.
        if cluster_dir::corrupt_marker(&self.dir, &node).exists() {
            return Err(Error::NodeCorrupt { id });
        }
        Ok(())
    }

    /// Checks that the primary no longer lists node `id` as a member. Deleting a member's data
    /// could leave the cluster without a majority.
    async fn ensure_not_member(&self, id: u64) -> Result<(), Error> {
        let spec = self.spec()?;
        let files = cluster_dir::credentials(&self.dir);
        let credentials =
            Credentials::open(&spec.cluster_id, files).map_err(anyhow::Error::from)?;
        let others: Vec<&Node> = spec.nodes.iter().filter(|n| n.id != id).collect();
        if others.is_empty() || others.len() == spec.nodes.len() {
            // This is the only node or an unknown one. `spec::remove_node` reports both as errors.
            return Ok(());
        }

        let start = Instant::now();
        loop {
            let mut has_primary = false;
            let mut is_member = false;
            for node in &others {
                let addr = spec.peer_addr(node);
                let client = grpc::connect(&credentials, &addr, Some(node.id), STATUS_TIMEOUT);
                let Ok(mut client) = client.await else {
                    continue;
                };
                let reply = tokio::time::timeout(STATUS_TIMEOUT, client.status(Empty {}));
                let Ok(Ok(reply)) = reply.await else {
                    continue;
                };

                let reply = reply.into_inner();
                has_primary |= reply.leader == reply.id;
                let is_authoritative = reply.leader == reply.id || reply.leader == id;
                is_member |= is_authoritative && reply.members.iter().any(|m| m.id == id);
            }

            if has_primary && !is_member {
                return Ok(());
            }
            if is_member && start.elapsed() >= REMOVAL_GRACE {
                return Err(Error::StillMember { id });
            }
            if start.elapsed() >= PRIMARY_TIMEOUT {
                return Err(Error::MembershipUnknown { id });
            }
            tokio::time::sleep(MEMBERSHIP_POLL_INTERVAL).await;
        }
    }
}

/// Runs `work` off the async runtime: edits wait for locks, sync files and probe ports.
async fn blocking<T: Send + 'static>(
    dir: &Path,
    work: impl FnOnce(&Path) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let dir = dir.to_path_buf();
    tokio::task::spawn_blocking(move || work(&dir)).await?
}

/// Updates the process list and the status file after a stop. `left` has the IDs of the nodes whose
/// containers could not be stopped and may still be running.
fn record_stop(dir: &Path, left: &[u64]) -> anyhow::Result<()> {
    replace(&dir.join(PROCESSES), b"{}", false)?;
    if let Ok(mut file) = StatusFile::read(dir) {
        file.running = false;
        for node in &mut file.nodes {
            node.pid = None;
            node.role = "unknown".into();
            node.left = left.contains(&node.id);
        }
        file.gateways.iter_mut().for_each(|g| g.pid = None);
        file.write(dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterDir, free_ports};

    fn create(dir: &Path) -> ClusterDir {
        let overrides = SpecOverrides {
            plan: Some(Plan::Startup),
            port: free_ports(1).unwrap().pop(),
            ..SpecOverrides::default()
        };
        ClusterDir::open(dir, &overrides).unwrap()
    }

    #[tokio::test]
    async fn refusals_are_typed() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().canonicalize().unwrap();
        let cluster = Cluster::at(&dir);
        let dir = || dir.clone();
        let error = cluster.stop().await.unwrap_err();
        assert_eq!(error, Error::NoCluster { dir: dir() });

        let held = create(&dir());
        assert_eq!(cluster.purge().await, Err(Error::NotStopped { dir: dir() }));
        let marker = held.corrupt_marker(&held.spec.nodes[0]);
        drop(held);

        let error = cluster.add_node(false).await.unwrap_err();
        assert_eq!(error, Error::NotFormed { dir: dir() });
        let unknown = Err(Error::NoSuchNode { dir: dir(), id: 9 });
        assert_eq!(cluster.remove_node(9).await, unknown);
        assert_eq!(cluster.restart_node(9).await, unknown);
        assert_eq!(cluster.remove_node(1).await, Err(Error::OnlyNode { id: 1 }));

        let stopped = Err(Error::NotRunning { dir: dir() });
        assert_eq!(cluster.restart_node(1).await, stopped);
        std::fs::write(marker, "").unwrap();
        let corrupt = Err(Error::NodeCorrupt { id: 1 });
        assert_eq!(cluster.restart_node(1).await, corrupt);
    }

    #[tokio::test]
    async fn an_unreadable_file_does_not_prove_a_stop() {
        for name in [cluster_dir::LOCK, PROCESSES] {
            let top = tempfile::tempdir().unwrap();
            drop(create(top.path()));
            let cluster = Cluster::at(top.path());
            cluster.stop().await.unwrap();

            // Unlike missing permissions, a loop of links also fails for root.
            let path = top.path().join(name);
            std::fs::remove_file(&path).unwrap();
            std::os::unix::fs::symlink(&path, &path).unwrap();

            assert!(cluster.purge().await.is_err(), "{name}");
            assert!(crate::Liveness::of(top.path()).is_err(), "{name}");
            let error = cluster.stop().await.unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
    }

    #[tokio::test]
    async fn the_calling_process_is_never_a_target_of_stop() {
        let top = tempfile::tempdir().unwrap();
        let held = create(top.path());
        let cluster = Cluster::at(top.path());
        let recorded = || cluster_dir::lock_holder(top.path());
        assert_eq!(recorded(), Some(std::process::id()));
        assert!(cluster.is_locked() && cluster.lock_holder().is_none());

        drop(held);
        assert!(!cluster.stop().await.unwrap().was_running);
        assert_eq!(recorded(), None);
        cluster.purge().await.unwrap();
        assert_eq!(recorded(), None);
    }
}
