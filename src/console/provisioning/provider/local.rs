//! Runs services as local processes or as containers on Docker hosts. Each service is a cluster
//! directory, managed through [`pontoon_supervisor::Cluster`].
//!
//! **Invariant**: a service's supervisor is not part of the console. It runs in its own process
//! group, outlives the console, and is found again through its directory.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::BoxFuture;
use serde::Deserialize;

use pontoon_admin_client::Address;
use pontoon_backup::rules::{self, SavedRules};
use pontoon_backup::stall::stalled;
use pontoon_common::fs;
use pontoon_control::model::{Connection, Service};
use pontoon_control::shards::service_of;
use pontoon_gateway::loading_responder::LoadingResponder;
use pontoon_net::allowlist::Allow;
use pontoon_net::tls::files::Pair;
use pontoon_supervisor::managed::{self, NAME_FILE};
use pontoon_supervisor::self_exec::{self, asked, watched};
use pontoon_supervisor::shards::RESTORE_PROGRESS;
use pontoon_supervisor::status_file::{self, StatusFile};
use pontoon_supervisor::{
    Cluster, Endpoint, Error, Plan, PlanChange, SpecOverrides, credentials, neighbor_ports,
    replaced, shards, upgrade,
};

use super::applied_plan::{self, AppliedPlan};
use super::host::{self, Host};
use super::ports::{PortRange, Ports};
use super::sharding::Sharding;
use super::{DeployedNode, Deployment, DiscoveredService, NodeTemplate, Provider, RestorePoint};
use crate::catalog;
use crate::limits::LOG_SHOWN_LEN;
use crate::names::member_name;
use crate::provider::ProviderConfig;

/// The name prefix of a directory into which a fork is being restored.
const STAGING_PREFIX: &str = ".half-";
/// The file in a service's directory that holds the ID of its organization, for all its shards.
const ORGANIZATION_FILE: &str = "organization";
/// How long reading a surviving node's log may take before a forced recovery.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The timeout for supervisor operations, such as stopping a service or adding a node.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The provider of services whose supervisors run on this machine.
pub struct Local {
    dir: PathBuf,
    bind: IpAddr,
    endpoint: Endpoint,
    ports: Ports,
}

/// Sets the ports that new services get. Existing services keep theirs.
pub fn set_port_range(provider: &mut Local, range: PortRange) {
    provider.ports.range = range;
}

/// A Docker host's name for display, with its zone.
fn host_label(name: &str, zone: &str) -> String {
    if name == zone {
        name.to_string()
    } else {
        format!("{name} in {zone}")
    }
}

impl Local {
    /// Like [`Local::new`], but parses the endpoint from the `--service-*` flags in `config`.
    ///
    /// # Errors
    /// Fails if the flags are invalid or `dir` cannot be created.
    pub(crate) fn open(dir: PathBuf, config: &ProviderConfig) -> anyhow::Result<Local> {
        Local::new(dir, config.bind, Endpoint::from_args(&config.certificate)?)
    }

    /// A provider with one subdirectory of `dir` per service. New gateways listen on `bind`.
    ///
    /// # Errors
    /// Fails if `dir` cannot be created.
    pub fn new(dir: PathBuf, bind: IpAddr, endpoint: Endpoint) -> anyhow::Result<Local> {
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        // Delete the staging directories of forks that a killed console left unfinished. A locked
        // directory still has a restore running in it, and is cleaned up when the fork is resumed.
        for entry in std::fs::read_dir(&dir)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(STAGING_PREFIX) && !Cluster::at(&path).is_locked() {
                std::fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
            }
        }

        let local = Local {
            dir,
            bind,
            endpoint,
            ports: Ports::default(),
        };
        let used: Vec<u16> = local.found()?.iter().map(|service| service.port).collect();
        local.ports.claim_only(&used);
        Ok(local)
    }

    fn service_dir(&self, id: &str) -> PathBuf {
        let (service, number) = pontoon_control::shards::split(id);
        shards::dir_of(&self.dir.join(service), number)
    }

    /// The IDs of the services in the directory, each followed by those of its other shards.
    fn ids(&self) -> anyhow::Result<Vec<String>> {
        let mut ids = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            let id = entry.file_name().to_string_lossy().into_owned();
            // An unfinished fork is not a service yet.
            if !id.starts_with(STAGING_PREFIX) {
                let count = shards::count(&entry.path()).unwrap_or(1);
                ids.extend(pontoon_control::shards::ids_of(&id, count));
            }
        }
        Ok(ids)
    }

    /// The directory in which a fork is restored before it is renamed into place.
    fn staging_dir(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{STAGING_PREFIX}{id}"))
    }

    fn organization_file(&self, id: &str) -> PathBuf {
        self.service_dir(service_of(id)).join(ORGANIZATION_FILE)
    }

    fn cluster(&self, id: &str) -> Cluster {
        Cluster::at(self.service_dir(id))
    }

    /// The options with which the supervisor of `service` starts.
    fn overrides(
        &self,
        service: &Service,
        template: &NodeTemplate,
    ) -> anyhow::Result<SpecOverrides> {
        let cluster = self.cluster(&service.id);
        let common = SpecOverrides {
            cpu_percent: template.cpu_percent,
            disk_mib: template.disk_mib,
            service_host: self.endpoint.host().map(String::from),
            given: self.endpoint.cert().cloned(),
            program: first_program(&cluster, template),
            ..SpecOverrides::default()
        };
        if cluster.exists() {
            // A power cycle is the only way to skip a release.
            let wanted = program_of(template).or_else(|| self_exec::path().ok());
            let dir = self.service_dir(&service.id);
            let skipping = wanted.filter(|wanted| upgrade::needs_start_with(&dir, wanted));
            return Ok(SpecOverrides {
                program: skipping.or(common.program),
                ..common
            });
        }

        Ok(SpecOverrides {
            bind: Some(self.bind),
            plan: Some(plan_of(service)?),
            port: Some(service.port),
            memory_mib: Some(service.memory_mib.into()),
            name: template.name.clone(),
            engines: template.engines.clone(),
            ..common
        })
    }
}

/// Limits `work` to [`OPERATION_TIMEOUT`].
async fn with_timeout<T>(
    operation: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    let timed_out = |_| Error::TimedOut {
        operation: operation.into(),
        seconds: OPERATION_TIMEOUT.as_secs(),
    };
    let result = tokio::time::timeout(OPERATION_TIMEOUT, work).await;
    Ok(result.map_err(timed_out)??)
}

async fn stop(cluster: &Cluster) -> anyhow::Result<()> {
    // Warnings are only logged here. The reconciler learns from the status file which nodes may
    // still be running, and reports them to the user.
    for warning in with_timeout("stopping the service", cluster.stop())
        .await?
        .warnings
    {
        tracing::debug!(?cluster, "{warning}");
    }
    Ok(())
}

/// Parses the output of `pontoon backup restore` into one point for each restored shard.
fn restore_points(output: &[u8]) -> anyhow::Result<Vec<RestorePoint>> {
    let output: serde_json::Value = serde_json::from_slice(output)?;
    match output
        .get("shards")
        .filter(|shards| shards.get(0).is_some())
    {
        Some(shards) => Ok(Vec::deserialize(shards)?),
        None => Ok(vec![RestorePoint::deserialize(&output)?]),
    }
}

impl Sharding for Local {
    fn check_shards_fit(&self, plan: &catalog::Plan, count: u16) -> Result<(), String> {
        Host::measure(&self.dir).check(&catalog::Plan {
            memory_mib: plan.memory_mib.saturating_mul(count.into()),
            disk_mib: plan.disk_mib.saturating_mul(count.into()),
            ..plan.clone()
        })
    }

    fn ports(&self, taken: &[u16], count: u16) -> anyhow::Result<u16> {
        self.ports.claim_only(taken);
        // The range may include the node and replica ports of services that are powered off.
        let taken = [taken, &neighbor_ports(&self.service_dir("new"))].concat();
        self.ports.choose(self.bind, &taken, count)
    }

    fn prepare(&self, id: &str, count: u16) -> anyhow::Result<()> {
        if self.cluster(id).exists() {
            return Ok(());
        }
        shards::record_count(&self.service_dir(id), count)
    }

    fn restore_all<'a>(
        &'a self,
        id: &'a str,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<Vec<RestorePoint>>> {
        Box::pin(async move {
            let mut command = vec![
                "backup".to_string(),
                "restore".into(),
                "--output=json".into(),
                format!("--in-place={}", self.service_dir(id).display()),
                // The console archives the old nodes' disks itself, unless `args` overrides this.
                "--archive-only".into(),
                "--allow-unencrypted".into(),
            ];
            command.extend_from_slice(args);
            restore_points(&watched(&command, stalled).await?)
        })
    }
}

impl Provider for Local {
    fn start<'a>(
        &'a self,
        service: &'a Service,
        template: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let overrides = self.overrides(service, template)?;
            let cluster = self.cluster(&service.id);
            let is_new = !cluster.was_started();
            if service_of(&service.id) == service.id && !self.kept_elsewhere(&service.id) {
                // A standby's supervisor needs these for the shards of its first copy.
                let dir = self.service_dir(&service.id);
                std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
                managed::record(&dir)?;
                self.keep_organization(service)?;
                self.ports.record_range(&dir)?;
            }

            let started = cluster.start(&overrides).await;
            started.context("cannot start the service")?;
            if !is_new {
                return Ok(());
            }

            let applied = AppliedPlan {
                id: service.plan.clone(),
                ..AppliedPlan::default()
            };
            applied.write(&self.service_dir(&service.id))
        })
    }

    fn stop<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move { stop(&self.cluster(id)).await })
    }

    fn delete<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let dir = self.service_dir(id);
            let cluster = self.cluster(id);
            ensure!(
                !cluster.try_is_locked()?,
                "service {id} is still running; power it off first"
            );
            if cluster.exists() {
                // Stop the nodes even without a running supervisor: they outlive one that was
                // killed.
                stop(&cluster).await?;
                with_timeout("deleting the containers", cluster.purge()).await?;
            }

            match tokio::fs::remove_dir_all(&dir).await {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    Err(e).with_context(|| dir.display().to_string())
                }
                _ => Ok(()),
            }
        })
    }

    fn add_node<'a>(&'a self, id: &'a str, witness: bool) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            with_timeout("adding a node", self.cluster(id).add_node(witness)).await?;
            Ok(())
        })
    }

    fn set_plan<'a>(
        &'a self,
        service: &'a Service,
        template: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let change = PlanChange {
                plan: plan_of(service)?,
                memory_mib: service.memory_mib.into(),
                cpu_percent: template.cpu_percent,
                disk_mib: template.disk_mib,
                program: program_of(template),
            };

            let dir = self.service_dir(&service.id);
            let cluster = self.cluster(&service.id);
            let mut applied = AppliedPlan::read(&dir);
            let disk_mib = cluster.spec()?.disk_mib;
            if change.disk_mib.is_some_and(|new| new != disk_mib) {
                // Record which nodes need a restart before calling `set_plan`. If the console
                // crashed after that call, the retry would no longer see that the disk limit
                // changed.
                applied.outdated_pids = applied_plan::data_pids(&dir);
                applied.write(&dir)?;
            }

            with_timeout("changing the plan", cluster.set_plan(&change)).await?;
            applied.id.clone_from(&service.plan);
            applied.write(&dir)
        })
    }

    fn restart_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            with_timeout("restarting a node", self.cluster(id).restart_node(node)).await
        })
    }

    fn remove_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            with_timeout("removing a node", self.cluster(id).remove_node(node)).await
        })
    }

    fn restore<'a>(
        &'a self,
        id: &'a str,
        port: u16,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        Box::pin(async move {
            let staging_dir = self.staging_dir(id);
            if staging_dir.exists() {
                // A restore process started by a killed console may still be running. Ignore a
                // failure to stop it, because the following steps then fail and report the error.
                let _ = stop(&Cluster::at(&staging_dir)).await;
                tokio::fs::remove_dir_all(&staging_dir).await?;
            }

            let mut command = vec![
                "backup".to_string(),
                "restore".into(),
                "--output=json".into(),
                format!("--to={}", staging_dir.display()),
                format!("--port={port}"),
                format!("--bind={}", self.bind),
            ];
            // Pass only the host name. Its certificate is supplied later, when the service starts.
            command.extend(
                self.endpoint
                    .host()
                    .map(|host| format!("--service-host={host}")),
            );
            command.extend_from_slice(args);

            let output = match watched(&command, stalled).await {
                Ok(output) => output,
                Err(error) => {
                    // The restore cleans up after itself unless it was killed.
                    let _ = tokio::fs::remove_dir_all(&staging_dir).await;
                    return Err(error);
                }
            };

            let fork = restore_points(&output)?[0];
            tokio::fs::rename(&staging_dir, self.service_dir(id)).await?;
            Ok(fork)
        })
    }

    fn restore_in_place<'a>(
        &'a self,
        id: &'a str,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        Box::pin(async move {
            let (service, number) = pontoon_control::shards::split(id);
            let mut args = args.to_vec();
            args.extend(
                shards::root_of(&self.service_dir(id)).map(|_| format!("--shard={number}")),
            );
            // A shard that has lost its disks is restored alone. The console reports the risk.
            args.push("--allow-partial-transactions".into());
            Ok(self.restore_all(service, &args).await?[0])
        })
    }

    fn recover<'a>(
        &'a self,
        id: &'a str,
        node: u64,
        last: u64,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        /// The dry-run output of `pontoon admin recover`.
        #[derive(Deserialize)]
        struct Disk {
            voters: Vec<u64>,
            last_log: LogId,
            time_ms: u64,
            confirm: String,
        }
        #[derive(Deserialize)]
        struct LogId {
            index: u64,
        }

        Box::pin(async move {
            let mut args = vec![
                "admin".to_string(),
                "recover".into(),
                "--output=json".into(),
                format!("--dir={}", self.service_dir(id).display()),
                format!("--id={node}"),
            ];
            let disk: Disk = serde_json::from_slice(&asked(&args, INSPECT_TIMEOUT).await?)?;

            let index = disk.last_log.index;
            // An interrupted recovery may already have made this node the only voter.
            let is_alone = disk.voters == [node] && index > last;
            ensure!(
                index == last || is_alone,
                "the log of node {node} ends at index {index}, not at the confirmed index {last}; \
                 nothing was changed"
            );

            args.push(format!("--confirm={}", disk.confirm));
            watched(&args, stalled).await?;
            Ok(RestorePoint {
                index,
                time_ms: disk.time_ms,
            })
        })
    }

    fn stand_in<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<LoadingResponder>> {
        Box::pin(async move {
            let dir = self.service_dir(id);
            let spec = self.cluster(id).spec()?;
            let pair = match spec.given {
                Some(external) => Pair {
                    cert: external.cert,
                    key: external.key,
                },
                None => Pair {
                    cert: dir.join("server.pem"),
                    key: dir.join("server.key"),
                },
            };

            let saved = SavedRules::read_of(&dir.join(rules::FILE), &spec.cluster_id)?;
            let list = saved.map_or_else(String::new, |saved| saved.rules.allow_list());
            let allow: Allow = list.parse()?;
            let listen = |port: u16| {
                let at = SocketAddr::new(spec.bind, port);
                LoadingResponder::start_for(
                    allow.clone(),
                    at,
                    pair.clone(),
                    dir.join(RESTORE_PROGRESS),
                )
            };

            let mut responder = listen(spec.port).await?;
            if spec.replica_port != 0 {
                match listen(spec.replica_port).await {
                    Ok(replica) => responder.merge(replica),
                    Err(error) => {
                        tracing::warn!(%error, id, "cannot reply LOADING at the replica endpoint");
                    }
                }
            }
            Ok(responder)
        })
    }

    fn restored_so_far(&self, id: &str) -> Option<String> {
        // A fork reports its progress in the staging directory.
        let dirs = [self.service_dir(id), self.staging_dir(id)];
        let mut output = dirs
            .iter()
            .filter_map(|dir| std::fs::read_to_string(dir.join(RESTORE_PROGRESS)).ok());
        output.find(|text| !text.is_empty())
    }

    fn set_password<'a>(
        &'a self,
        id: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move { Ok(self.cluster(id).publish_password(password).await?) })
    }

    fn keep_name(&self, id: &str, name: &str) -> anyhow::Result<()> {
        if !self.kept_elsewhere(id) {
            managed::record(&self.service_dir(id))?;
        }

        let path = self.service_dir(id).join(NAME_FILE);
        // This is called on every reconciler pass, so skip needless writes.
        if std::fs::read_to_string(&path).is_ok_and(|saved| saved == name) {
            return Ok(());
        }
        fs::replace_unsynced(&path, name.as_bytes(), 0o600)
            .with_context(|| path.display().to_string())
    }

    fn keep_organization(&self, service: &Service) -> anyhow::Result<()> {
        let saved = self.organization(&service.id).ok().flatten();
        if saved.as_ref() == Some(&service.org) || self.kept_elsewhere(&service.id) {
            return Ok(());
        }

        let path = self.organization_file(&service.id);
        fs::replace(&path, service.org.as_bytes(), 0o600)
            .with_context(|| path.display().to_string())
    }

    fn organization(&self, id: &str) -> anyhow::Result<Option<String>> {
        let path = self.organization_file(id);
        if !fs::exists(&path)? {
            return Ok(None);
        }

        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        // The ID also names the admin of an organization that has to be created again.
        let org = member_name(&text).ok().with_context(|| {
            let path = path.display();
            format!("{path} is corrupt; write the ID of the service's organization into it")
        })?;
        Ok(Some(org))
    }

    fn rules_file(&self, id: &str) -> Option<PathBuf> {
        Some(self.service_dir(id).join(rules::FILE))
    }

    fn liveness(&self, id: &str) -> Option<pontoon_supervisor::Liveness> {
        pontoon_supervisor::Liveness::of(&self.service_dir(id)).ok()
    }

    fn outdated_nodes(&self, id: &str) -> Vec<u64> {
        applied_plan::outdated_nodes(&self.service_dir(id))
    }

    fn check_size(&self, plan: &catalog::Plan, containers: bool) -> Result<(), String> {
        // Containers use the memory and disks of their Docker hosts.
        if !containers {
            Host::measure(&self.dir).check(plan)?;
        }
        host::check_open_files(plan)
    }

    fn found(&self) -> anyhow::Result<Vec<DiscoveredService>> {
        let mut services = Vec::new();
        for id in self.ids()? {
            let dir = self.service_dir(&id);
            let cluster = self.cluster(&id);
            if !cluster.exists() {
                continue;
            }
            let spec = match cluster.spec() {
                Ok(spec) => spec,
                Err(error) => {
                    tracing::error!(%error, id, "skipping a service with an unreadable spec");
                    continue;
                }
            };

            let name = std::fs::read_to_string(dir.join(NAME_FILE));
            services.push(DiscoveredService {
                id,
                name: name.unwrap_or_default(),
                cluster: spec.cluster_id,
                plan: AppliedPlan::read(&dir).id_for(spec.plan.name()),
                port: spec.port,
                memory_mib: u32::try_from(spec.memory_mib).unwrap_or(u32::MAX),
                program: spec.program,
                containers: spec.engines.is_some(),
            });
        }
        Ok(services)
    }

    fn kept_elsewhere(&self, id: &str) -> bool {
        // A supervisor that starts its own console puts a symlink to its cluster directory here.
        self.service_dir(service_of(id)).is_symlink()
    }

    fn log(&self, id: &str, node: u64) -> anyhow::Result<String> {
        let mut dir = status_file::node_dir(&self.service_dir(id), node);
        if !dir.exists() {
            let mut clusters = replaced::list(&self.service_dir(id))?;
            clusters.retain(|cluster| !replaced::is_removed_shard(&cluster.dir));
            let mut saved = clusters.iter().map(|cluster| cluster.node_dir(node));
            dir = saved.find(|dir| dir.exists()).unwrap_or(dir);
        }

        let path = dir.join("log/node.log");
        let mut file = File::open(&path).with_context(|| path.display().to_string())?;
        let len = file.metadata()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(LOG_SHOWN_LEN)))?;
        let mut tail = Vec::new();
        file.take(LOG_SHOWN_LEN).read_to_end(&mut tail)?;

        let tail = String::from_utf8_lossy(&tail).into_owned();
        Ok(match tail.split_once('\n') {
            // Drop the first line, which is incomplete.
            Some((_, whole)) if len > LOG_SHOWN_LEN => whole.to_string(),
            _ => tail,
        })
    }

    fn place(&self, id: &str) -> anyhow::Result<Option<Deployment>> {
        let dir = self.service_dir(id);
        if !pontoon_common::fs::exists(&dir)? {
            return Ok(None);
        }

        let cluster = self.cluster(id);
        let supervised = cluster.try_is_locked()?;
        let was_started = cluster.was_started();
        let file = match StatusFile::read(&dir) {
            Ok(file) => file,
            // The first supervisor has not written the file yet, or a power failure truncated it:
            // it is not synced. The next supervisor rewrites it.
            Err(_) if !was_started || !supervised => StatusFile::default(),
            Err(error) => return Err(error),
        };

        // A supervisor may have exited without updating the status file, on a full disk for
        // example, so check that its processes still exist.
        let is_running = |pid: u32| supervised || Path::new(&format!("/proc/{pid}")).exists();
        let ca = pontoon_net::tls::files::authorities_text(&file.ca).unwrap_or_default();
        let connection = (!file.uri.is_empty()).then_some(Connection {
            uri: file.uri,
            host: file.host,
            port: file.port,
            user: file.user,
            password: file.password,
            ca,
            replica_uri: file.replica_uri,
            name_uri: None,
            replica_name_uri: None,
        });

        // Use the host's current zone. Hosts are compared by name and zone, and an administrator
        // may have changed the zone since the node started.
        let zone_of = |node: &status_file::Node| {
            let engine = file.engines.iter().find(|e| e.name == node.engine);
            engine.map_or_else(|| node.zone.clone(), |e| e.zone.clone())
        };

        Ok(Some(Deployment {
            cluster: file.cluster_id,
            name: file.name,
            operator: credentials(&dir),
            supervised,
            plan: AppliedPlan::read(&dir).id_for(&file.plan),
            memory_mib: file.memory_mib,
            program: file.program,
            hosts: file
                .engines
                .iter()
                .map(|e| host_label(&e.name, &e.zone))
                .collect(),
            nodes: file
                .nodes
                .into_iter()
                .map(|n| DeployedNode {
                    host: host_label(&n.engine, &zone_of(&n)),
                    away_since_ms: n.away_since_ms,
                    id: n.id,
                    announced: if n.announced.is_empty() {
                        n.client_addr.clone()
                    } else {
                        n.announced
                    },
                    address: Address {
                        client: n.client_addr,
                        peer: n.peer_addr,
                    },
                    running: n.left || n.pid.is_some_and(is_running),
                    lost: n.lost,
                    damaged: n.damaged,
                    witness: n.witness,
                    memory_mib: n.memory_mib,
                    program: n.program,
                })
                .collect(),
            connection,
        }))
    }

    fn limits(&self, containers: bool) -> &'static [&'static str] {
        if !containers {
            &[
                "All nodes run on this machine. If it goes down, so does the service.",
                "The plan's memory and disk limits are enforced; its CPU limit is not.",
            ]
        } else {
            &[
                "The service endpoint is a gateway on the console's machine. If that machine goes \
             down, clients can reach the nodes only at their own addresses.",
                "The plan's memory, disk and CPU limits are enforced.",
            ]
        }
    }

    fn port(&self, taken: &[u16]) -> anyhow::Result<u16> {
        Sharding::ports(self, taken, 1)
    }

    fn sharding(&self) -> Option<&dyn Sharding> {
        Some(self)
    }
}

fn plan_of(service: &Service) -> anyhow::Result<Plan> {
    let plan = Plan::of_id(&service.plan);
    plan.with_context(|| format!("service {} has an invalid plan", service.id))
}

fn program_of(template: &NodeTemplate) -> Option<PathBuf> {
    (!template.program.is_empty()).then(|| PathBuf::from(&template.program))
}

/// Returns the release's binary if the service or fork has never been started. Without it, the
/// nodes would run the console's binary, which may be a later release from which there is no
/// downgrade.
fn first_program(cluster: &Cluster, template: &NodeTemplate) -> Option<PathBuf> {
    program_of(template).filter(|_| !cluster.was_started())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use pontoon_common::lock_file;

    use super::*;

    #[test]
    fn a_fork_starts_with_the_release_of_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let template = NodeTemplate {
            program: "pontoon:0.1.0".into(),
            ..NodeTemplate::default()
        };
        std::fs::write(dir.path().join("cluster.json"), "{}").unwrap();
        let cluster = Cluster::at(dir.path());
        let first = first_program(&cluster, &template);
        assert_eq!(first.as_deref(), Some(Path::new("pontoon:0.1.0")));
        assert_eq!(first_program(&cluster, &NodeTemplate::default()), None);
        // After the first start, the release changes only through a rolling upgrade.
        std::fs::write(dir.path().join("service.json"), "{}").unwrap();
        assert_eq!(first_program(&cluster, &template), None);
    }

    #[test]
    fn a_node_reports_the_current_zone_of_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let config = ProviderConfig {
            bind: Ipv4Addr::LOCALHOST.into(),
            certificate: Vec::new(),
            engines: None,
        };
        let local = Local::open(dir.path().into(), &config).unwrap();
        std::fs::create_dir(dir.path().join("s-1")).unwrap();

        let node = |engine: &str| status_file::Node {
            engine: engine.into(),
            zone: "west".into(),
            left: engine == "b",
            ..status_file::Node::default()
        };
        let file = StatusFile {
            nodes: vec![node("a"), node("b")],
            engines: vec![status_file::Engine {
                name: "a".into(),
                zone: "east".into(),
            }],
            ..StatusFile::default()
        };
        file.write(&dir.path().join("s-1")).unwrap();

        let deployment = local.place("s-1").unwrap().unwrap();
        let hosts: Vec<&str> = deployment.nodes.iter().map(|n| n.host.as_str()).collect();
        assert_eq!(hosts, ["a in east", "b in west"]);
        assert_eq!(deployment.hosts, ["a in east"]);
        // Host `b` was unreachable when the service was stopped, so its node may still be running.
        let running: Vec<bool> = deployment.nodes.iter().map(|n| n.running).collect();
        assert_eq!(running, [false, true]);
    }

    #[test]
    fn unfinished_forks_are_not_discovered() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let spec = r#"{"version":1,"cluster_id":"c","plan":"startup","bind":"127.0.0.1",
            "port":7100,"memory_mib":64,"formed":true,"nodes":[]}"#;
        for name in ["s-1", ".half-s-2", ".half-s-3"] {
            std::fs::create_dir(at(name)).unwrap();
            std::fs::write(at(name).join("cluster.json"), spec).unwrap();
        }
        // Simulate a restore that has outlived its console.
        let _held = lock_file::take(&at(".half-s-2").join("lock"))
            .unwrap()
            .unwrap();

        let config = ProviderConfig {
            bind: Ipv4Addr::LOCALHOST.into(),
            certificate: Vec::new(),
            engines: None,
        };
        let local = Local::open(dir.path().into(), &config).unwrap();
        assert!(at(".half-s-2").exists() && !at(".half-s-3").exists());

        for name in ["", "Sessions"] {
            local.keep_name("s-1", name).unwrap();
            let found = local.found().unwrap();
            let found: Vec<_> = found.iter().map(|f| (&f.id[..], &f.name[..])).collect();
            assert_eq!(found, [("s-1", name)]);
        }
    }
}
