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
//! - An unreachable host is not a lost disk. The file `away` records since when it is unreachable.
//! - A new image, whether from a release or from the hosts file, applies to containers that start
//!   later. A running container is left alone.

mod cpu_quota;
mod placement;
mod seed_volume;
mod sync_volume;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io::{Read, Write};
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
    ContainerArchiveInfoOptions, CreateContainerOptions, DownloadFromContainerOptions,
    ListContainersOptions, ListVolumesOptions, LogsOptions, RemoveContainerOptions,
    RemoveVolumeOptions, StopContainerOptions, UploadToContainerOptions,
};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use pontoon_common::clock::Clock;
use pontoon_common::telemetry::file::Rotating;
use pontoon_term::shutdown_signal;

use super::cluster_dir::{PROXY_KEY, config_text};
use super::docker_host::{DockerHosts, NodePlacement};
use super::spec::{Node, Spec, read_spec, replace, require};
use super::status_file::{self, node_dir};
use crate::certs;
use crate::limits;

pub use placement::{has_refused, willing};

/// The file in a node's folder that says that its volume is gone.
pub const GONE: &str = "gone";
/// The file in a node's folder that says since when its engine does not answer, Unix milliseconds.
pub const AWAY: &str = "away";
/// The user of the image.
const UID: u64 = 10_001;
/// Where the image has what was carried over.
const ETC: &str = "/etc/pontoon";
/// Where the image has the node's volume.
const VOLUME: &str = "/var/lib/pontoon";
/// Where the image has the node's data.
const DATA: &str = "/var/lib/pontoon/data";
/// How long a node may take to stop in order, seconds: less than what supervises this waits.
const STOP_TIMEOUT_S: i32 = 15;
/// How often the engine is asked, and the files are looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// So many times without an answer and the engine is away.
const MISSED_POLLS_MAX: usize = 5;
/// How long it has for each answer.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it has to make a container and to start it, which a busy disk holds up.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long carrying over a node's data may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

const SERVICE: &str = "pontoon.service";
const CLUSTER: &str = "pontoon.cluster";
const NODE: &str = "pontoon.node";
const MADE: &str = "pontoon.made";

/// Which engines a cluster's nodes are at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The file of the engines.
    pub file: PathBuf,
    /// What containers and volumes of the cluster are found by, whatever it is called later.
    pub label: String,
    /// What it was before the other voters were given up: what still runs of that is stopped, and its volumes stay.
    #[serde(default)]
    pub given_up: Vec<String>,
}

/// A node's container.
struct Container {
    dir: PathBuf,
    spec: Spec,
    node: Node,
    docker: Docker,
    /// Of the container and of its volume.
    name: String,
    body: ContainerCreateBody,
}

/// Stands for node `id` of the cluster in `dir`: returns once its container has ended, or, told to stop, has been stopped.
///
/// # Errors
/// When the container could not be begun or ended by itself, with why.
pub async fn hold(dir: &Path, id: u64, settings: &[(String, String)]) -> anyhow::Result<()> {
    let told = shutdown_signal();
    let mut told = pin!(told);
    let container = tokio::select! {
        opened = Container::open(dir, id, settings) => opened?,
        told = &mut told => return told,
    };
    // Between its steps nothing is lost by an end: the next one finds what is there.
    let carried = tokio::select! {
        begun = container.begin() => container.heard(begun)?,
        told = &mut told => {
            told?;
            return container.stop().await;
        }
    };
    tokio::select! {
        ended = container.follow(carried) => ended,
        told = &mut told => {
            told?;
            container.stop().await
        }
    }
}

impl Container {
    async fn open(dir: &Path, id: u64, settings: &[(String, String)]) -> anyhow::Result<Container> {
        let spec = require(dir)?;
        let ground = spec
            .engines
            .clone()
            .context("the cluster does not use containers")?;
        let node = spec.nodes.iter().find(|n| n.id == id).cloned();
        let node = node.with_context(|| format!("the cluster has no node {id}"))?;
        let home = node
            .home
            .clone()
            .context("the node does not run in a container")?;
        let engines = DockerHosts::read(&ground.file)?;
        let away = node_dir(dir, id).join(AWAY);
        let docker = match engines.get(&home.engine) {
            Ok(engine) => engine.connect().await,
            Err(error) => Err(error),
        };
        let docker = match docker {
            Ok(docker) => docker,
            Err(error) => {
                note_away(&away, Clock::system().wall_ms());
                return Err(error);
            }
        };
        let name = name_of(&spec, id);
        let image = engines.image_of(spec.program_of(&node));
        let names = (image, ground.label.as_str(), name.as_str());
        let body = body(&spec, &node, &home, names, settings)?;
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

    /// Leaves the container running as it is to be; the configuration that was carried over, if any was.
    async fn begin(&self) -> anyhow::Result<Vec<u8>> {
        if let Some(found) = optional(self.docker.inspect_container(&self.name, None).await)? {
            let running = found.state.and_then(|s| s.running).unwrap_or(false);
            let made = found.config.and_then(|c| c.labels?.get(MADE).cloned());
            let wanted = self.body.labels.as_ref().and_then(|l| l.get(MADE));
            if running && made.as_ref() == wanted {
                return Ok(Vec::new());
            }
            self.halt().await?;
            self.remove(false).await?;
        }
        // What a restore made on this machine.
        let local = self.node_dir().join("data");
        let is_seeded = local.join("cluster").exists();
        let had_volume = optional(self.docker.inspect_volume(&self.name).await)?.is_some();
        if !had_volume && self.node.began && !is_seeded {
            return Err(self.gone());
        }
        let made = self.create().await;
        made.map_err(|error| self.refused(error, had_volume || is_seeded))?;
        let is_there = had_volume && self.has("cluster").await?;
        if had_volume && !is_there && is_seeded {
            // Carried over in part.
            self.remove(true).await?;
            self.create().await?;
        }
        if !is_there && is_seeded {
            self.carry_data(&local).await?;
        } else if !is_there && self.node.began {
            self.remove(false).await?;
            return Err(self.gone());
        } else if !had_volume && !self.spec.formed && self.spec.nodes.len() == 1 {
            // It is to make a cluster of itself, and would listen for others first.
            self.tell_new().await?;
        }
        match std::fs::remove_dir_all(&local) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(e).with_context(|| local.display().to_string());
            }
            _ => {}
        }
        self.note_damage().await?;
        let mut carried = Vec::new();
        self.carry_config(&mut carried).await?;
        let docker = self.docker.clone().with_timeout(START_TIMEOUT);
        let started = docker.start_container(&self.name, None).await;
        started.map_err(|error| self.refused(error.into(), is_there || is_seeded))?;
        Ok(carried)
    }

    /// Notes whether its engine is away, by how it took what it was asked for: one can say who it is, and hang at all else. Why a
    /// container is not begun is in the node's own log, too, which people are shown.
    fn heard<T>(&self, done: anyhow::Result<T>) -> anyhow::Result<T> {
        let own = self.node_dir();
        let away = own.join(AWAY);
        let log = own.join("log/node.log");
        let failed = done.as_ref().err();
        let why = failed.and_then(|error| error.downcast_ref::<Error>());
        if matches!(why, Some(Error::RequestTimeoutError)) {
            note_away(&away, Clock::system().wall_ms())
        } else {
            drop(std::fs::remove_file(&away))
        }
        if let Some(error) = failed
            && let Ok(mut log) = Rotating::open(&log, limits::LOG_FILE_LEN_MAX)
        {
            let _ =
                log.write_all(format!("ERROR cannot start the container: {error:#}\n").as_bytes());
        }
        done
    }

    /// Notes that what the node voted and wrote is not there.
    fn gone(&self) -> anyhow::Error {
        let path = self.node_dir().join(GONE);
        if let Err(error) = replace(&path, b"", true) {
            return error;
        }
        anyhow::anyhow!("volume {} is missing", self.name)
    }

    /// Whether there is such a file in the node's data.
    async fn has(&self, file: &str) -> anyhow::Result<bool> {
        let path = format!("{DATA}/{file}");
        let options = ContainerArchiveInfoOptions { path };
        let docker = &self.docker;
        let found = docker.get_container_archive_info(&self.name, Some(options));
        Ok(optional(found.await)?.is_some())
    }

    async fn note_damage(&self) -> anyhow::Result<()> {
        let mark = pontoon_common::data_dir::CORRUPT_MARKER;
        if self.has(mark).await? {
            replace(&self.node_dir().join(mark), b"", true)?;
            bail!("the data in volume {} is corrupt", self.name);
        }
        Ok(())
    }

    /// Makes the container, and its volume where there is none.
    async fn create(&self) -> anyhow::Result<()> {
        let mut body = self.body.clone();
        if self.spec.cpu_percent > 0
            && let Some(host) = &mut body.host_config
        {
            host.nano_cpus = Some(self.share(self.spec.cpu_percent).await?);
        }
        self.create_as(body).await
    }

    async fn create_as(&self, body: ContainerCreateBody) -> anyhow::Result<()> {
        let options = CreateContainerOptions {
            name: Some(self.name.clone()),
            ..CreateContainerOptions::default()
        };
        let docker = self.docker.clone().with_timeout(START_TIMEOUT);
        let made = docker.create_container(Some(options), body);
        made.await
            .with_context(|| format!("cannot create container {}", self.name))?;
        Ok(())
    }

    /// Removes the container, and the disk too where that is asked.
    async fn remove(&self, disk: bool) -> anyhow::Result<()> {
        remove(&self.docker, &self.name, disk).await
    }

    /// Carries configuration and certificates over, unless they are what was `carried`.
    async fn carry_config(&self, carried: &mut Vec<u8>) -> anyhow::Result<()> {
        let archive = self.config()?;
        if archive != *carried {
            self.upload(ETC, archive.clone()).await?;
            *carried = archive;
        }
        Ok(())
    }

    fn config(&self) -> anyhow::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        let text = config_text(&self.spec, &self.node, Path::new(ETC), Path::new(DATA))?;
        put(&mut archive, "node.toml", text.as_bytes())?;
        let id = self.node.id;
        let own = [format!("node-{id}.pem"), format!("node-{id}.key")];
        let mut cert = self.dir.join("server.pem");
        let mut key = self.dir.join("server.key");
        if let Some(given) = &self.spec.given {
            (cert, key) = (given.cert.clone(), given.key.clone());
        }
        let others = ["ca.pem", certs::PASSWORD, PROXY_KEY];
        let kept = own.iter().map(String::as_str).chain(others);
        let kept = kept.map(|name| (name, self.dir.join(name)));
        for (name, path) in kept.chain([("server.pem", cert), ("server.key", key)]) {
            let content = std::fs::read(&path).with_context(|| path.display().to_string())?;
            put(&mut archive, name, &content)?;
        }
        Ok(archive.into_inner()?)
    }

    async fn upload(&self, to: &str, archive: Vec<u8>) -> anyhow::Result<()> {
        let body = bollard::body_full(archive.into());
        let done = self
            .docker
            .upload_to_container(&self.name, Some(upload_to(to)), body);
        done.await
            .with_context(|| format!("cannot write to {to} in container {}", self.name))
    }

    /// Passes on what the node prints, until it ends or its engine is away.
    async fn follow(&self, mut carried: Vec<u8>) -> anyhow::Result<()> {
        let listen = |tail: &str| {
            let options = LogsOptions {
                follow: true,
                stdout: true,
                stderr: true,
                tail: tail.into(),
                ..LogsOptions::default()
            };
            self.docker.logs(&self.name, Some(options))
        };
        let mut logs = listen("100");
        // As a node that is a process writes its own.
        let path = self.node_dir().join("log/node.log");
        let mut printed = Rotating::open(&path, limits::LOG_FILE_LEN_MAX)?;
        let mut missed = Vec::new();
        let mut is_over = false;
        // Of one that was found running, to which nothing was carried, it is not known: the plan may have changed meanwhile.
        let mut share = (!carried.is_empty()).then_some(self.spec.cpu_percent);
        let mut said = [String::new(), String::new()];
        let asked = self.docker.clone().with_timeout(POLL_TIMEOUT);
        let mut look = tokio::time::interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                line = logs.next(), if !is_over => match line {
                    Some(Ok(line)) => {
                        // The node does not end because this machine's disk is full.
                        let _ = printed.write_all(&line.into_bytes());
                        continue;
                    }
                    // It has ended, or is not heard: the next look says which.
                    _ => is_over = true,
                },
                // It runs still, and is heard again: its engine was begun anew, say.
                _ = look.tick() => if std::mem::take(&mut is_over) { logs = listen("0") },
            }
            match optional(asked.inspect_container(&self.name, None).await) {
                Ok(Some(found)) => {
                    missed.clear();
                    let state = found.state.unwrap_or_default();
                    if state.running != Some(true) {
                        self.note_damage().await?;
                        let code = state.exit_code.unwrap_or(-1);
                        let killed = state.oom_killed == Some(true);
                        let why = if killed { " (out of memory)" } else { "" };
                        bail!("the container exited with code {code}{why}");
                    }
                }
                Ok(None) => bail!("the container was removed"),
                Err(error) => {
                    missed.push(Clock::system().wall_ms());
                    if missed.len() == MISSED_POLLS_MAX {
                        note_away(&self.node_dir().join(AWAY), missed[0]);
                        return Err(error);
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
            }
            // Files that are being replaced: the node goes on with what it has, and the next look finds them whole.
            let done = self.carry_config(&mut carried).await;
            let what = "cannot copy the configuration into the container (will retry)";
            tell(&mut said[0], what, done);
            let done = self.follow_share(&mut share).await;
            let what = "cannot apply the plan's CPU limit (will retry)";
            tell(&mut said[1], what, done);
        }
    }

    /// Stops the node in order.
    async fn halt(&self) -> anyhow::Result<()> {
        halt(&self.docker, &self.name).await
    }

    /// Stops it, and removes it with its disk where it was taken out of the cluster.
    async fn stop(&self) -> anyhow::Result<()> {
        self.halt().await?;
        let stays = |s: &Spec| s.nodes.iter().any(|n| n.id == self.node.id);
        if read_spec(&self.dir)?.is_some_and(|s| !stays(&s)) {
            self.remove(true).await?;
        }
        Ok(())
    }
}

/// Logs what cannot be done, unless that was `said` at the last look: they come each second, perhaps for months. Whether it did.
fn tell(said: &mut String, what: &str, done: anyhow::Result<()>) -> bool {
    let why = done.map_or_else(|error| format!("{error:#}"), |()| String::new());
    let is_new = !why.is_empty() && why != *said;
    if is_new {
        tracing::warn!("{what}: {why}");
    }
    *said = why;
    is_new
}

/// What the container and the volume of a node are called.
fn name_of(spec: &Spec, id: u64) -> String {
    format!("pontoon-{}-node-{id}", spec.cluster_id)
}

/// Stops containers that outlived what stood for them. The nodes whose containers may run on, since their engines do not answer, and
/// why.
///
/// # Errors
/// When the file of engines cannot be read.
pub async fn halt_left(dir: &Path) -> anyhow::Result<Vec<(u64, anyhow::Error)>> {
    let mut left = Vec::new();
    let Some(spec) = read_spec(dir)? else {
        return Ok(left);
    };
    let Some(ground) = &spec.engines else {
        return Ok(left);
    };
    let engines = DockerHosts::read(&ground.file)?;
    for node in &spec.nodes {
        // What an engine has that was taken out of the file is its operator's.
        let home = node.home.as_ref().map(|home| engines.get(&home.engine));
        let Some(Ok(engine)) = home else { continue };
        let name = name_of(&spec, node.id);
        let halted = async { halt(&engine.connect().await?, &name).await };
        if let Err(error) = halted.await {
            left.push((node.id, error));
        }
    }
    Ok(left)
}

/// The cluster of `dir`, on which engine its node `id` is, and the engines' file; nothing where it is a process.
fn located(dir: &Path, id: u64) -> anyhow::Result<Option<(Spec, NodePlacement, PathBuf)>> {
    let spec = require(dir)?;
    let node = spec.nodes.iter().find(|n| n.id == id);
    let home = node.and_then(|n| n.home.clone());
    let file = spec.engines.as_ref().map(|ground| ground.file.clone());
    Ok(home.zip(file).map(|(home, file)| (spec, home, file)))
}

/// Makes sure that node `id` can be begun anew before it is stopped for that: its engine answers, and has the image. Of a process it can.
///
/// # Errors
/// What is missing.
pub async fn ready(dir: &Path, id: u64) -> anyhow::Result<()> {
    let Some((spec, home, file)) = located(dir, id)? else {
        return Ok(());
    };
    let engines = DockerHosts::read(&file)?;
    // Not what it runs now.
    let image = engines.image_of(&spec.program);
    engines.get(&home.engine)?.has(image).await
}

/// Copies the data of node `id`, which does not run, from its volume into its folder in `dir`, where it can be worked on. Of a
/// process it is there.
///
/// # Errors
/// When the engine does not give it.
pub async fn fetch(dir: &Path, id: u64) -> anyhow::Result<()> {
    let Some((spec, home, file)) = located(dir, id)? else {
        return Ok(());
    };
    let own = node_dir(dir, id);
    let (data, half) = (own.join("data"), own.join("data.half"));
    if data.join("cluster").exists() {
        return Ok(());
    }
    for left in [&data, &half] {
        if left.exists() {
            std::fs::remove_dir_all(left).with_context(|| left.display().to_string())?;
        }
    }
    let engines = DockerHosts::read(&file)?;
    let docker = engines.get(&home.engine)?.connect().await?;
    let name = name_of(&spec, id);
    // What stood for it may have been killed: then it runs still.
    halt(&docker, &name).await?;
    let docker = docker.with_timeout(COPY_TIMEOUT);
    let options = DownloadFromContainerOptions { path: DATA.into() };
    let mut stream = docker.download_from_container(&name, Some(options));
    let (chunks, inbox) = mpsc::channel(limits::CARRIED_CHUNKS_MAX);
    let to = half.clone();
    let unpacking = tokio::task::spawn_blocking(move || {
        let from = Inbox(inbox, bytes::Bytes::new());
        tar::Archive::new(from).unpack(to)
    });
    while let Some(chunk) = stream.next().await {
        let chunk =
            chunk.with_context(|| format!("cannot copy the data out of container {name}"))?;
        if chunks.send(chunk).await.is_err() {
            break;
        }
    }
    drop(chunks);
    unpacking
        .await?
        .with_context(|| half.display().to_string())?;
    std::fs::rename(half.join("data"), &data).with_context(|| data.display().to_string())?;
    Ok(std::fs::remove_dir(&half)?)
}

/// What the container is made with.
fn body(
    spec: &Spec,
    node: &Node,
    home: &NodePlacement,
    (image, label, name): (&str, &str, &str),
    settings: &[(String, String)],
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
    // Without its share of the processors, which one that runs is given too, and without the image of the file: where another is put
    // there all nodes would be stopped at once.
    let program = spec.program_of(node);
    let made = format!("{program} {cmd:?} {memory_mib} {ports:?} {}", node.restarts);
    let labels = [
        (SERVICE, label.to_string()),
        (CLUSTER, spec.cluster_id.clone()),
        (NODE, node.id.to_string()),
        (
            MADE,
            format!("{:016x}", xxhash_rust::xxh3::xxh3_64(made.as_bytes())),
        ),
    ];
    let labels: HashMap<String, String> = labels.map(|(k, v)| (k.to_string(), v)).into();
    let rotated = [("max-size", "10m"), ("max-file", "3")];
    let text = |(k, v): (&str, &str)| (k.to_string(), v.to_string());
    Ok(ContainerCreateBody {
        image: Some(image.to_string()),
        cmd: Some(cmd),
        hostname: Some(format!("node-{}", node.id)),
        env: Some(vec![format!(
            "PONTOON_HEALTH_ADDR=localhost:{}",
            node.client_port
        )]),
        // What verifies a certificate that was given is not there, and a witness listens for no client.
        healthcheck: (spec.given.is_some() || spec.is_witness(node)).then(|| HealthConfig {
            test: Some(vec!["NONE".into()]),
            ..HealthConfig::default()
        }),
        exposed_ports: Some(ports.to_vec()),
        labels: Some(labels.clone()),
        host_config: Some(HostConfig {
            memory: Some(i64::try_from(memory_mib)? << 20),
            // No swap: what does not fit is refused by the node before the kernel ends it.
            memory_swap: Some(i64::try_from(memory_mib)? << 20),
            mounts: Some(vec![Mount {
                target: Some(VOLUME.into()),
                source: Some(name.to_string()),
                typ: Some(MountType::VOLUME),
                // By which it is found, whoever makes it.
                volume_options: Some(MountVolumeOptions {
                    labels: Some(labels.clone()),
                    ..MountVolumeOptions::default()
                }),
                ..Mount::default()
            }]),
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

/// Removes what engines that answer have of the cluster in `dir` and is not in its `cluster.json` any more; all of it where
/// the cluster itself is to go.
///
/// Those that can run its nodes, and the last failure of the others.
///
/// # Errors
/// When the file of engines cannot be read.
pub async fn sweep(
    dir: &Path,
    all: bool,
) -> anyhow::Result<(Vec<status_file::Engine>, Option<anyhow::Error>)> {
    let mut answered = Vec::new();
    let mut failed = None;
    let Some(spec) = read_spec(dir)? else {
        return Ok((answered, failed));
    };
    let Some(ground) = &spec.engines else {
        return Ok((answered, failed));
    };
    let engines = DockerHosts::read(&ground.file)?;
    for engine in &engines.all {
        let swept = async {
            let docker = engine.connect().await?;
            // Of an engine that was out of reach they may be a majority still, which serves clients beside the cluster.
            for label in &ground.given_up {
                for name in listed(&docker, label).await?.into_keys() {
                    halt(&docker, &name).await?;
                    if all {
                        remove(&docker, &name, true).await?;
                    }
                }
            }
            for (name, labels) in listed(&docker, &ground.label).await? {
                // Read after it was seen there: whatever is begun is in the file before.
                let spec = read_spec(dir)?.context("cluster.json was deleted")?;
                let stays = |n: &Node| {
                    labels.get(NODE) == Some(&n.id.to_string())
                        && n.home.as_ref().is_some_and(|h| h.engine == engine.name)
                };
                let known = labels.get(CLUSTER) == Some(&spec.cluster_id);
                if !all && known && spec.nodes.iter().any(stays) {
                    continue;
                }
                let cluster = labels.get(CLUSTER).map_or("", String::as_str);
                if !all && crate::replaced::needs_volumes(dir, cluster)? {
                    halt(&docker, &name).await?;
                    continue;
                }
                tracing::info!(
                    name,
                    engine = engine.name,
                    "removing a container and volume that no longer belong to the cluster"
                );
                halt(&docker, &name).await?;
                remove(&docker, &name, true).await?;
            }
            if all {
                Ok(())
            } else {
                // No node is to move to where it cannot run.
                engine.has(engines.image_of(&spec.program)).await
            }
        };
        match swept.await {
            Ok(()) => answered.push(status_file::Engine {
                name: engine.name.clone(),
                zone: engine.zone.clone(),
            }),
            Err(error) => failed = Some(error),
        }
    }
    Ok((answered, failed))
}

/// The containers and volumes of that label, by name; each node's have the same.
async fn listed(
    docker: &Docker,
    label: &str,
) -> anyhow::Result<HashMap<String, HashMap<String, String>>> {
    let filters = HashMap::from([("label".to_string(), vec![format!("{SERVICE}={label}")])]);
    let containers = docker
        .list_containers(Some(ListContainersOptions {
            all: true,
            filters: Some(filters.clone()),
            ..ListContainersOptions::default()
        }))
        .await?;
    let mut found = HashMap::new();
    for container in containers {
        let name = container.names.and_then(|n| n.into_iter().next());
        if let Some(name) = name {
            found.insert(
                name.trim_start_matches('/').to_string(),
                container.labels.unwrap_or_default(),
            );
        }
    }
    let filters = Some(filters);
    let volumes = docker
        .list_volumes(Some(ListVolumesOptions { filters }))
        .await?;
    for volume in volumes.volumes.unwrap_or_default() {
        found.insert(volume.name, volume.labels);
    }
    Ok(found)
}

async fn halt(docker: &Docker, name: &str) -> anyhow::Result<()> {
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

async fn remove(docker: &Docker, name: &str, disk: bool) -> anyhow::Result<()> {
    let options = RemoveContainerOptions {
        // Those without a name: the one with what was carried over.
        v: true,
        force: true,
        ..RemoveContainerOptions::default()
    };
    optional(docker.remove_container(name, Some(options)).await)?;
    if disk {
        optional(
            docker
                .remove_volume(name, None::<RemoveVolumeOptions>)
                .await,
        )?;
    }
    Ok(())
}

/// What is not there is none.
fn optional<T>(answer: Result<T, Error>) -> anyhow::Result<Option<T>> {
    match answer {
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

/// Notes since when an engine does not answer, if that is new.
fn note_away(path: &Path, since_ms: u64) {
    if !path.exists()
        && let Err(error) = replace(path, since_ms.to_string().as_bytes(), false)
    {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

/// Since when a node's engine does not answer, Unix milliseconds.
pub fn away_since(node_dir: &Path) -> Option<u64> {
    std::fs::read_to_string(node_dir.join(AWAY))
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

fn put<W: Write>(archive: &mut tar::Builder<W>, name: &str, content: &[u8]) -> std::io::Result<()> {
    let mut header = header(content.len() as u64, 0o600);
    archive.append_data(&mut header, name, content)
}

/// Reads a stream of chunks.
struct Inbox(mpsc::Receiver<bytes::Bytes>, bytes::Bytes);

impl Read for Inbox {
    fn read(&mut self, to: &mut [u8]) -> std::io::Result<usize> {
        while self.1.is_empty() {
            match self.0.blocking_recv() {
                Some(chunk) => self.1 = chunk,
                None => return Ok(0),
            }
        }
        let len = to.len().min(self.1.len());
        to[..len].copy_from_slice(&self.1.split_to(len));
        Ok(len)
    }
}
