//! Runs one node as a Docker container. A local proxy process (`hold`) starts the container on its
//! host and exits when the container exits.
//!
//! - The supervisor treats the proxy like any other process and knows nothing about containers. If
//!   the proxy is killed, the container keeps running and the next proxy adopts it.
//! - The node's data is in a Docker volume. A node that has been a member never starts on a volume
//!   other than its original one.
//! - Certificates, password and configuration are copied in before every start, and again whenever
//!   they change.
//! - Only the CPU limit follows a plan change while the container runs (`cpu_quota.rs`). Everything
//!   else takes effect at the next restart.
//! - A node's volume does not count as lost merely because its Docker host is unreachable. The file
//!   `away` in the node's directory records when the host became unreachable.
//! - A new image, whether from a release or from the hosts file, applies to containers that start
//!   later. A running container is left alone.

mod cleanup;
mod cpu_quota;
pub(crate) mod disk_key;
mod fetch_volume;
mod placement;
mod seed_volume;
mod sync_volume;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, bail};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, HealthConfig, HostConfig, HostConfigLogConfig, Mount, MountType,
    MountVolumeOptions, PortBinding, ResourcesUlimits,
};
use bollard::query_parameters::{
    ContainerArchiveInfoOptions, CreateContainerOptions, LogsOptions, RemoveContainerOptions,
    RemoveVolumeOptions, StopContainerOptions, UploadToContainerOptions,
};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use pontoon_common::clock::Clock;
use pontoon_common::telemetry::file::Rotating;
use pontoon_disk_key::Keys;
use pontoon_net::{outbound, region_link};
use pontoon_term::shutdown_signal;

use super::cluster_dir::{PROXY_KEY, config_text};
use super::docker_host::{DockerHosts, NodePlacement};
use super::spec::{Node, Spec, read_spec, replace, require};
use super::status_file::node_dir;
use crate::certs;
use crate::limits;

pub(crate) use cleanup::{stop_containers, sweep, sweep_removed_shards};
pub use fetch_volume::fetch;
pub(crate) use placement::{has_refused, without_refusals};

/// The marker file in a node's directory that records that its volume is lost.
pub(crate) const LOST_MARKER: &str = "gone";
/// The file in the first node's local directory that shows that its volume has been marked as new.
const PREPARED_MARKER: &str = "volume-prepared";
/// The file in a node's directory with the time since which its Docker host has been unreachable,
/// in Unix milliseconds.
pub(crate) const UNREACHABLE_MARKER: &str = "away";
/// The user ID and group ID that the Pontoon image runs as.
const UID: u64 = 10_001;
/// The container's directory for the configuration and certificates.
const ETC: &str = "/etc/pontoon";
/// The mount point of the node's volume.
const VOLUME: &str = "/var/lib/pontoon";
/// The node's data directory in the container.
const DATA: &str = "/var/lib/pontoon/data";
/// How long Docker waits for a node to stop before killing it, in seconds. This is shorter than the
/// time that the supervisor allows the container's proxy process to stop.
const STOP_TIMEOUT_S: i32 = 15;
/// How often the container's state and the configuration files are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive failed polls after which the Docker host counts as unreachable.
const MISSED_POLLS_MAX: usize = 5;
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long creating or starting a container may take. A busy disk delays both.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long copying a node's data to or from its volume may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

// The labels of containers and volumes.
const SERVICE: &str = "pontoon.service";
const CLUSTER: &str = "pontoon.cluster";
const NODE: &str = "pontoon.node";
const CONFIG_HASH: &str = "pontoon.made";

/// The Docker hosts of a cluster, and the labels of its containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The path of the Docker hosts file.
    pub file: PathBuf,
    /// The label of the cluster's containers and volumes. Unlike the cluster ID, it survives a
    /// restore.
    pub label: String,
    /// Earlier values of `label`, each replaced by a forced recovery. Containers with these labels
    /// are stopped, but their volumes are kept.
    #[serde(default)]
    pub given_up: Vec<String>,
}

/// A node's container.
struct Container {
    dir: PathBuf,
    spec: Spec,
    node: Node,
    docker: Docker,
    /// The name of both the container and its volume.
    name: String,
    body: ContainerCreateBody,
}

/// Starts and monitors the container of node `id` of the cluster in `dir`. This is the body of the
/// local proxy process, which the supervisor manages in place of the container. Returns when the
/// container exits, or after stopping it on a shutdown signal.
///
/// # Errors
/// Fails if the container cannot be started, or exits by itself.
pub async fn hold(dir: &Path, id: u64, settings: &[(String, String)]) -> anyhow::Result<()> {
    let shutdown = shutdown_signal();
    let mut shutdown = pin!(shutdown);
    let container = tokio::select! {
        opened = Container::open(dir, id, settings) => opened?,
        shutdown = &mut shutdown => return shutdown,
    };

    // Starting the container can be interrupted at any step, because the next attempt inspects the
    // state of the container and its volume first.
    let mut delivered_keys = None;
    let copied_config = tokio::select! {
        started = container.start(&mut delivered_keys) => container.record_start(started)?,
        shutdown = &mut shutdown => {
            shutdown?;
            return container.stop().await;
        }
    };

    tokio::select! {
        result = container.monitor(copied_config, delivered_keys) => result,
        shutdown = &mut shutdown => {
            shutdown?;
            container.stop().await
        }
    }
}

impl Container {
    async fn open(dir: &Path, id: u64, settings: &[(String, String)]) -> anyhow::Result<Container> {
        let spec = require(dir)?;
        let placement = spec
            .engines
            .clone()
            .context("the cluster does not use containers")?;
        let node = spec.nodes.iter().find(|n| n.id == id).cloned();
        let node = node.with_context(|| format!("the cluster has no node {id}"))?;
        let home = node
            .home
            .clone()
            .context("the node does not run in a container")?;

        let hosts = DockerHosts::read(&placement.file)?;
        let marker_path = node_dir(dir, id).join(UNREACHABLE_MARKER);
        let docker = match hosts.get(&home.engine) {
            Ok(host) => host.connect().await,
            Err(error) => Err(error),
        };
        let docker = match docker {
            Ok(docker) => docker,
            Err(error) => {
                mark_unreachable(&marker_path, Clock::system().wall_ms());
                return Err(error);
            }
        };

        let name = name_of(&spec, id);
        let image = hosts.image_of(spec.program_of(&node));
        let names = (image, placement.label.as_str(), name.as_str());
        let variables = crate::node_variables::of(&spec, dir);
        let body = body(&spec, &node, &home, names, settings, &variables)?;
        Ok(Container {
            dir: dir.to_path_buf(),
            spec,
            node,
            docker,
            name,
            body,
        })
    }

    fn node_dir(&self) -> PathBuf {
        node_dir(&self.dir, self.node.id)
    }

    /// Starts the container, or adopts a running one that is up to date. Returns the tar archive of
    /// the configuration files that were copied into the container, or no bytes if it was adopted.
    /// `delivered_keys` gets the disk keys that the container was given.
    async fn start(&self, delivered_keys: &mut Option<Keys>) -> anyhow::Result<Vec<u8>> {
        if let Some(found) = optional(self.docker.inspect_container(&self.name, None).await)? {
            let running = found.state.and_then(|s| s.running).unwrap_or(false);
            let config_hash = found
                .config
                .and_then(|c| c.labels?.get(CONFIG_HASH).cloned());
            let expected_hash = self.body.labels.as_ref().and_then(|l| l.get(CONFIG_HASH));
            if running && config_hash.as_ref() == expected_hash {
                return Ok(Vec::new());
            }
            self.stop_gracefully().await?;
            self.remove(false).await?;
        }

        let keys = self.read_keys().await?;

        // A restore leaves its data in this local directory, from which the volume is seeded.
        let local = self.node_dir().join("data");
        let is_seeded = pontoon_common::fs::exists(&local.join("cluster"))?;
        let had_volume = optional(self.docker.inspect_volume(&self.name).await)?.is_some();
        if !had_volume && self.node.began && !is_seeded {
            return Err(self.mark_lost());
        }

        let created = self.create().await;
        created.map_err(|error| self.handle_refusal(error, had_volume || is_seeded))?;
        let has_data = had_volume && self.has_file("cluster").await?;
        if had_volume && !has_data && is_seeded {
            // An earlier attempt seeded only part of the volume, so start over.
            self.remove(true).await?;
            self.create().await?;
        }

        if !has_data && is_seeded {
            self.seed_volume(&local).await?;
        } else if !has_data && self.node.began {
            self.remove(false).await?;
            return Err(self.mark_lost());
        } else if !has_data && self.spec.bootstraps(&self.node) {
            // A node creates a cluster only in a volume that is marked as new. One that has been
            // marked before, and is empty, may have lost data.
            let prepared = self.node_dir().join(PREPARED_MARKER);
            if !had_volume || !pontoon_common::fs::exists(&prepared)? {
                self.mark_new().await?;
                replace(&prepared, b"", true)?;
            }
        }

        crate::replaced::unless_missing(std::fs::remove_dir_all(&local), &local)?;

        self.check_corruption().await?;
        let mut copied_config = Vec::new();
        self.copy_config(&mut copied_config).await?;
        let docker = self.docker.clone().with_timeout(START_TIMEOUT);
        let started = docker.start_container(&self.name, None).await;
        started.map_err(|error| self.handle_refusal(error.into(), has_data || is_seeded))?;

        if let Some(keys) = keys
            && let Err(error) = self.deliver_keys(&keys, delivered_keys).await
        {
            tracing::warn!("cannot give the disk key to the container (will retry): {error:#}");
        }
        Ok(copied_config)
    }

    /// Records the result of starting the container. A timeout marks the Docker host as
    /// unreachable, even though connecting to it succeeded. Any error is also written to the node's
    /// log, where users can see it.
    fn record_start<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        let node_path = self.node_dir();
        let marker_path = node_path.join(UNREACHABLE_MARKER);
        let log = node_path.join("log/node.log");
        let failed = result.as_ref().err();
        let why = failed.and_then(|error| error.downcast_ref::<Error>());
        if matches!(why, Some(Error::RequestTimeoutError)) {
            mark_unreachable(&marker_path, Clock::system().wall_ms())
        } else {
            drop(std::fs::remove_file(&marker_path))
        }

        if let Some(error) = failed
            && let Ok(mut log) = Rotating::open(&log, limits::LOG_FILE_LEN_MAX)
        {
            let _ =
                log.write_all(format!("ERROR cannot start the container: {error:#}\n").as_bytes());
        }
        result
    }

    /// Records that the node's volume is lost, and returns the error to report.
    fn mark_lost(&self) -> anyhow::Error {
        let path = self.node_dir().join(LOST_MARKER);
        if let Err(error) = replace(&path, b"", true) {
            return error;
        }
        anyhow::anyhow!("volume {} is missing", self.name)
    }

    /// Whether `file` exists in the node's data directory inside the container.
    async fn has_file(&self, file: &str) -> anyhow::Result<bool> {
        let path = format!("{DATA}/{file}");
        let options = ContainerArchiveInfoOptions { path };
        let docker = &self.docker;
        let found = docker.get_container_archive_info(&self.name, Some(options));
        Ok(optional(found.await)?.is_some())
    }

    async fn check_corruption(&self) -> anyhow::Result<()> {
        let mark = pontoon_common::data_dir::CORRUPT_MARKER;
        if self.has_file(mark).await? {
            replace(&self.node_dir().join(mark), b"", true)?;
            bail!("the data in volume {} is corrupt", self.name);
        }
        Ok(())
    }

    /// Creates the container, and its volume if that does not exist.
    async fn create(&self) -> anyhow::Result<()> {
        let mut body = self.body.clone();
        if self.spec.cpu_percent > 0
            && let Some(host) = &mut body.host_config
        {
            host.nano_cpus = Some(self.nano_cpus(self.spec.cpu_percent).await?);
        }
        self.create_as(body).await
    }

    async fn create_as(&self, body: ContainerCreateBody) -> anyhow::Result<()> {
        let options = CreateContainerOptions {
            name: Some(self.name.clone()),
            ..CreateContainerOptions::default()
        };
        let docker = self.docker.clone().with_timeout(START_TIMEOUT);
        let created = docker.create_container(Some(options), body);
        created
            .await
            .with_context(|| format!("cannot create container {}", self.name))?;
        Ok(())
    }

    /// Removes the container and, with `with_volume`, its volume.
    async fn remove(&self, with_volume: bool) -> anyhow::Result<()> {
        remove(&self.docker, &self.name, with_volume).await
    }

    /// Copies the configuration and certificates into the container, unless they equal
    /// `copied_config`.
    async fn copy_config(&self, copied_config: &mut Vec<u8>) -> anyhow::Result<()> {
        let archive = self.config()?;
        if archive != *copied_config {
            self.upload(ETC, archive.clone()).await?;
            *copied_config = archive;
        }
        Ok(())
    }

    fn config(&self) -> anyhow::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        let config_dir = Path::new(ETC);
        let text = config_text(
            &self.spec,
            &self.node,
            &self.dir,
            config_dir,
            Path::new(DATA),
        )?;
        append_file(&mut archive, "node.toml", text.as_bytes())?;

        let id = self.node.id;
        let own = [format!("node-{id}.pem"), format!("node-{id}.key")];
        let mut cert = self.dir.join("server.pem");
        let mut key = self.dir.join("server.key");
        if let Some(given) = &self.spec.given {
            cert = given.cert.clone();
            key = given.key.clone();
        }

        let others = ["ca.pem", certs::PASSWORD, PROXY_KEY];
        let kept = own.iter().map(String::as_str).chain(others);
        let kept = kept.map(|name| (name, self.dir.join(name)));
        for (name, path) in kept.chain([("server.pem", cert), ("server.key", key)]) {
            let content = std::fs::read(&path).with_context(|| path.display().to_string())?;
            append_file(&mut archive, name, &content)?;
        }
        for (name, content) in crate::shards::directory::files_for(&self.dir)? {
            append_file(&mut archive, &name, &content)?;
        }

        for name in [region_link::FORMER_FILE_NAME, region_link::FILE_NAME] {
            let link = self.dir.join(name);
            match std::fs::read(&link) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    append_absence(&mut archive, name)?;
                }
                read => {
                    let content = read.with_context(|| link.display().to_string())?;
                    append_file(&mut archive, name, &content)?;
                }
            }
        }
        Ok(archive.into_inner()?)
    }

    async fn upload(&self, to: &str, archive: Vec<u8>) -> anyhow::Result<()> {
        let body = bollard::body_full(archive.into());
        let result = self
            .docker
            .upload_to_container(&self.name, Some(upload_to(to)), body);
        result
            .await
            .with_context(|| format!("cannot write to {to} in container {}", self.name))
    }

    /// Copies the node's output to its log and keeps its configuration current, until the container
    /// exits or its Docker host becomes unreachable.
    async fn monitor(
        &self,
        mut copied_config: Vec<u8>,
        mut delivered_keys: Option<Keys>,
    ) -> anyhow::Result<()> {
        let open_logs = |tail: &str| {
            let options = LogsOptions {
                follow: true,
                stdout: true,
                stderr: true,
                tail: tail.into(),
                ..LogsOptions::default()
            };
            self.docker.logs(&self.name, Some(options))
        };
        let mut logs = open_logs("100");

        // Write the container's output to the same log file that a local node would use.
        let path = self.node_dir().join("log/node.log");
        let mut log_file = Rotating::open(&path, limits::LOG_FILE_LEN_MAX)?;
        let mut missed = Vec::new();
        let mut is_stream_closed = false;
        // If the container was already running, its CPU limit is unknown: the plan may have changed
        // since it started.
        let mut cpu_percent = (!copied_config.is_empty()).then_some(self.spec.cpu_percent);
        let mut config_error = String::new();
        let mut cpu_error = String::new();
        let mut key_error = String::new();
        let poller = self.docker.clone().with_timeout(POLL_TIMEOUT);
        let mut ticks = tokio::time::interval(POLL_INTERVAL);

        loop {
            tokio::select! {
                line = logs.next(), if !is_stream_closed => match line {
                    Some(Ok(line)) => {
                        // A full disk on this machine must not stop the node.
                        let _ = log_file.write_all(&line.into_bytes());
                        continue;
                    }
                    // The container exited or the connection broke. The inspection below tells
                    // which.
                    _ => is_stream_closed = true,
                },
                // Reconnect a broken log stream, as after a restart of the Docker daemon.
                _ = ticks.tick() => if std::mem::take(&mut is_stream_closed) { logs = open_logs("0") },
            }

            match optional(poller.inspect_container(&self.name, None).await) {
                Ok(Some(found)) => {
                    missed.clear();
                    let state = found.state.unwrap_or_default();
                    if state.running != Some(true) {
                        self.check_corruption().await?;
                        let code = state.exit_code.unwrap_or(-1);
                        if code == i64::from(pontoon_disk_key::EXIT_CODE) {
                            return Err(self.key_refusal(delivered_keys.as_ref()));
                        }
                        let killed = state.oom_killed == Some(true);
                        let why = if killed { " (out of memory)" } else { "" };
                        bail!("the container exited with code {code}{why}");
                    }
                }
                Ok(None) => bail!("the container was removed"),
                Err(error) => {
                    missed.push(Clock::system().wall_ms());
                    if missed.len() == MISSED_POLLS_MAX {
                        mark_unreachable(&self.node_dir().join(UNREACHABLE_MARKER), missed[0]);
                        return Err(error);
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
            }

            // Copying can fail while certificates are being replaced. The container then keeps its
            // previous files until the next poll.
            let result = self.copy_config(&mut copied_config).await;
            let context = "cannot copy the configuration into the container (will retry)";
            log_failure_once(&mut config_error, context, result);

            let result = self.update_cpu_limit(&mut cpu_percent).await;
            let context = "cannot apply the plan's CPU limit (will retry)";
            log_failure_once(&mut cpu_error, context, result);

            let result = self.update_keys(&mut delivered_keys).await;
            let context = "cannot give the disk key to the container (will retry)";
            log_failure_once(&mut key_error, context, result);
        }
    }

    async fn stop_gracefully(&self) -> anyhow::Result<()> {
        stop_gracefully(&self.docker, &self.name).await
    }

    /// Stops the container. If the node was removed from the cluster, also deletes it and its
    /// volume.
    async fn stop(&self) -> anyhow::Result<()> {
        self.stop_gracefully().await?;
        let is_listed = |s: &Spec| s.nodes.iter().any(|n| n.id == self.node.id);
        if read_spec(&self.dir)?.is_some_and(|s| !is_listed(&s)) {
            self.remove(true).await?;
        }
        Ok(())
    }
}

/// Logs a failure unless it equals `last_error`, because a poll may fail every second for months.
/// Returns whether it was logged.
fn log_failure_once(last_error: &mut String, context: &str, result: anyhow::Result<()>) -> bool {
    let message = result.map_or_else(|error| format!("{error:#}"), |()| String::new());
    let is_new = !message.is_empty() && message != *last_error;
    if is_new {
        tracing::warn!("{context}: {message}");
    }
    *last_error = message;
    is_new
}

/// The name of a node's container and volume.
fn name_of(spec: &Spec, id: u64) -> String {
    format!("pontoon-{}-node-{id}", spec.cluster_id)
}

/// The cluster's definition, the placement of node `id` and the path of the Docker hosts file;
/// `None` for a local node.
fn locate(dir: &Path, id: u64) -> anyhow::Result<Option<(Spec, NodePlacement, PathBuf)>> {
    let spec = require(dir)?;
    let node = spec.nodes.iter().find(|n| n.id == id);
    let home = node.and_then(|n| n.home.clone());
    let file = spec
        .engines
        .as_ref()
        .map(|placement| placement.file.clone());
    Ok(home.zip(file).map(|(home, file)| (spec, home, file)))
}

/// Checks that node `id` could start again, before it is stopped for a restart.
///
/// # Errors
/// Fails if its Docker host is unreachable or lacks the image.
pub(crate) async fn check_restartable(dir: &Path, id: u64) -> anyhow::Result<()> {
    let Some((spec, home, file)) = locate(dir, id)? else {
        return Ok(());
    };
    let hosts = DockerHosts::read(&file)?;
    // A restart switches the node to the cluster's image.
    let image = hosts.image_of(&spec.program);
    hosts.get(&home.engine)?.check_image(image).await
}

/// The request that creates a node's container.
fn body(
    spec: &Spec,
    node: &Node,
    home: &NodePlacement,
    (image, label, name): (&str, &str, &str),
    settings: &[(String, String)],
    variables: &[(&str, String)],
) -> anyhow::Result<ContainerCreateBody> {
    let mut cmd = vec!["node".to_string(), format!("--config={ETC}/node.toml")];
    for (key, value) in settings {
        cmd.push(format!("--{}={value}", key.replace('_', "-")));
    }

    let memory_mib = spec.memory_of(node) + pontoon_common::memory::OVERHEAD_MIB;
    let ports = [node.client_port, node.peer_port].map(|p| format!("{p}/tcp"));
    let binding = |port: &String| {
        let (number, _) = port.split_once('/').unwrap_or_default();
        let at = PortBinding {
            host_ip: Some(home.address.to_string()),
            host_port: Some(number.to_string()),
        };
        (port.clone(), Some(vec![at]))
    };
    let files = i64::try_from(pontoon_common::rlimit::open_files_limit())?;

    // The container is recreated when the hash of this string changes. The string omits the CPU
    // limit, which is updated in place. It also omits the default image in the Docker hosts file,
    // because editing that file would otherwise restart all nodes at once.
    let program = spec.program_of(node);
    let outbound = std::env::var(outbound::VARIABLE).ok();
    let outbound = outbound.map(|list| format!("{}={list}", outbound::VARIABLE));
    let mut config = format!("{program} {cmd:?} {memory_mib} {ports:?} {}", node.restarts);
    config.extend(outbound.as_deref());
    let labels = [
        (SERVICE, label.to_string()),
        (CLUSTER, spec.cluster_id.clone()),
        (NODE, node.id.to_string()),
        (
            CONFIG_HASH,
            format!("{:016x}", xxhash_rust::xxh3::xxh3_64(config.as_bytes())),
        ),
    ];
    let labels: HashMap<String, String> = labels.map(|(k, v)| (k.to_string(), v)).into();

    let rotated = [("max-size", "10m"), ("max-file", "3")];
    let text = |(k, v): (&str, &str)| (k.to_string(), v.to_string());
    let mut env = vec![format!(
        "PONTOON_HEALTH_ADDR=localhost:{}",
        node.client_port
    )];
    env.extend(outbound);
    env.extend(
        variables
            .iter()
            .map(|(name, value)| format!("{name}={value}")),
    );

    Ok(ContainerCreateBody {
        image: Some(image.to_string()),
        cmd: Some(cmd),
        hostname: Some(format!("node-{}", node.id)),
        env: Some(env),
        // Disable the image's health check where it cannot pass: it cannot verify an external
        // certificate, and a witness has no client port.
        healthcheck: (spec.given.is_some() || spec.is_witness(node)).then(|| HealthConfig {
            test: Some(vec!["NONE".into()]),
            ..HealthConfig::default()
        }),
        exposed_ports: Some(ports.to_vec()),
        labels: Some(labels.clone()),
        host_config: Some(HostConfig {
            memory: Some(i64::try_from(memory_mib)? << 20),
            // Disable swap. The node refuses writes before it reaches the limit.
            memory_swap: Some(i64::try_from(memory_mib)? << 20),
            mounts: Some(vec![Mount {
                target: Some(VOLUME.into()),
                source: Some(name.to_string()),
                typ: Some(MountType::VOLUME),
                // The labels let `sweep` find the volume even without its container.
                volume_options: Some(MountVolumeOptions {
                    labels: Some(labels.clone()),
                    ..MountVolumeOptions::default()
                }),
                ..Mount::default()
            }]),
            tmpfs: node.disk_key.is_some().then(disk_key::tmpfs),
            port_bindings: Some(ports.iter().map(binding).collect()),
            cap_drop: Some(vec!["ALL".into()]),
            security_opt: Some(vec!["no-new-privileges".into()]),
            ulimits: Some(vec![ResourcesUlimits {
                name: Some("nofile".into()),
                soft: Some(files),
                hard: Some(files),
            }]),
            log_config: Some(HostConfigLogConfig {
                typ: Some("json-file".into()),
                config: Some(rotated.map(text).into()),
            }),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    })
}

async fn stop_gracefully(docker: &Docker, name: &str) -> anyhow::Result<()> {
    let docker = docker
        .clone()
        .with_timeout(Duration::from_secs(STOP_TIMEOUT_S as u64 + 5));
    let options = StopContainerOptions {
        t: Some(STOP_TIMEOUT_S),
        ..StopContainerOptions::default()
    };
    optional(docker.stop_container(name, Some(options)).await)?;
    Ok(())
}

async fn remove(docker: &Docker, name: &str, with_volume: bool) -> anyhow::Result<()> {
    let options = RemoveContainerOptions {
        // Also remove the anonymous volume that holds the configuration.
        v: true,
        force: true,
        ..RemoveContainerOptions::default()
    };
    optional(docker.remove_container(name, Some(options)).await)?;

    if with_volume {
        optional(
            docker
                .remove_volume(name, None::<RemoveVolumeOptions>)
                .await,
        )?;
    }
    Ok(())
}

/// Maps the responses Not Found and Not Modified to `None`.
fn optional<T>(response: Result<T, Error>) -> anyhow::Result<Option<T>> {
    match response {
        Ok(found) => Ok(Some(found)),
        Err(Error::DockerResponseServerError {
            status_code: 304 | 404,
            ..
        }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn upload_to(path: &str) -> UploadToContainerOptions {
    UploadToContainerOptions {
        path: path.to_string(),
        ..UploadToContainerOptions::default()
    }
}

/// Records since when a Docker host has been unreachable, unless that is already recorded.
fn mark_unreachable(path: &Path, since_ms: u64) {
    if !path.exists()
        && let Err(error) = replace(path, since_ms.to_string().as_bytes(), false)
    {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

/// Since when a node's Docker host has been unreachable, in Unix milliseconds.
pub(crate) fn unreachable_since(node_dir: &Path) -> Option<u64> {
    std::fs::read_to_string(node_dir.join(UNREACHABLE_MARKER))
        .ok()?
        .trim()
        .parse()
        .ok()
}

fn header(len: u64, mode: u32) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_size(len);
    header.set_mode(mode);
    header.set_uid(UID);
    header.set_gid(UID);
    header
}

/// Makes the file `name` missing. An upload cannot delete a file, but can replace it with a symbolic
/// link to nothing.
fn append_absence<W: Write>(archive: &mut tar::Builder<W>, name: &str) -> std::io::Result<()> {
    let mut header = header(0, 0o777);
    header.set_entry_type(tar::EntryType::Symlink);
    archive.append_link(&mut header, name, "absent")
}

fn append_file<W: Write>(
    archive: &mut tar::Builder<W>,
    name: &str,
    content: &[u8],
) -> std::io::Result<()> {
    let mut header = header(content.len() as u64, 0o600);
    archive.append_data(&mut header, name, content)
}
