//! Services as processes of this machine, or as containers of Docker engines: each is a `pontoon dev` in a folder of its own,
//! whose nodes are either (`cli/dev/container.rs`).
//!
//! That process keeps nodes and gateway running and is not a part of the console: it is in a process group of its own, goes
//! on when the console ends, and is found again by its folder.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use futures_util::future::BoxFuture;
use serde::Deserialize;

use pontoon_admin_client::Address;
use pontoon_backup::rules::{self, SavedRules};
use pontoon_common::{fs, lock_file, secret};
use pontoon_control::model::{Connection, Service};
use pontoon_gateway::loading_responder::{LoadingResponder, PROGRESS};
use pontoon_net::allowlist::Allow;
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::Files;
use pontoon_supervisor::self_exec;
use pontoon_supervisor::self_exec::{asked, ours};

use super::{DeployedNode, Deployment, DiscoveredService, NodeTemplate, Provider, RestorePoint};
use crate::ProviderConfig;
use crate::limits::LOG_SHOWN_LEN;

/// The first port that a service's stable address may have, and how many follow it.
const PORTS: std::ops::Range<u16> = 7_100..9_900;
/// How the name of a folder begins that is not a service yet.
const HALF: &str = ".half-";
/// The file in a service's folder that has what people call it.
const NAME: &str = "service-name";
/// How long a restore may take.
const RESTORE: Duration = Duration::from_secs(6 * 3600);
/// How long a command may take.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long a supervisor has to begin its processes.
const START: Duration = Duration::from_secs(30);

/// The provider.
pub struct Local {
    dir: PathBuf,
    bind: IpAddr,
    certificate: Vec<String>,
}

/// What this needs of `service.json`.
#[derive(Deserialize)]
struct Told {
    uri: String,
    host: String,
    port: u16,
    user: String,
    password: String,
    ca: PathBuf,
    cluster_id: String,
    plan: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    memory_mib: u64,
    #[serde(default)]
    program: String,
    nodes: Vec<ToldNode>,
    #[serde(default)]
    engines: Vec<ToldEngine>,
}

/// An engine that answers.
#[derive(Deserialize)]
struct ToldEngine {
    name: String,
    zone: String,
}

#[derive(Deserialize)]
struct ToldNode {
    id: u64,
    pid: Option<u32>,
    client_addr: String,
    /// Empty where a supervisor of an earlier release wrote it.
    #[serde(default)]
    announced: String,
    peer_addr: String,
    #[serde(default)]
    lost: bool,
    #[serde(default)]
    damaged: bool,
    #[serde(default)]
    witness: bool,
    #[serde(default)]
    memory_mib: u64,
    #[serde(default)]
    program: String,
    #[serde(default)]
    engine: String,
    #[serde(default)]
    zone: String,
    #[serde(default)]
    away_since_ms: Option<u64>,
    #[serde(default)]
    left: bool,
}

/// An engine, for people.
fn host(name: &str, zone: &str) -> String {
    match name == zone {
        true => name.to_string(),
        false => format!("{name} in {zone}"),
    }
}

impl Local {
    /// Services live in folders of `dir`.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn open(dir: PathBuf, ground: &ProviderConfig) -> anyhow::Result<Local> {
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        // What a console that was killed had half made. What is still at it is ended by who makes it again.
        for entry in std::fs::read_dir(&dir)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(HALF) && !lock_file::held(&path.join("lock")) {
                std::fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
            }
        }
        Ok(Local {
            dir,
            bind: ground.bind,
            certificate: ground.certificate.clone(),
        })
    }

    fn folder(&self, id: &str) -> PathBuf {
        self.dir.join(id)
    }

    /// Where a service is made.
    fn half(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{HALF}{id}"))
    }

    /// `pontoon dev ACTION --dir FOLDER ...`
    async fn dev(&self, action: &str, id: &str, more: &[String]) -> anyhow::Result<()> {
        let dir = format!("--dir={}", self.folder(id).display());
        let mut args = vec!["dev".to_string(), action.into(), dir];
        args.extend_from_slice(more);
        ours(&args, PATIENCE).await.map(drop)
    }

    async fn begin(&self, service: &Service, birth: &NodeTemplate) -> anyhow::Result<()> {
        let dir = self.folder(&service.id);
        std::fs::create_dir_all(&dir)?;
        let path = dir.join("printed.log");
        let log = File::create(&path)?;
        let mut command = tokio::process::Command::new(self_exec::path()?);
        command.args(["dev", "--dir"]).arg(&dir);
        // It may run for years, and keeps that one to a bounded size.
        command.arg("--log-file").arg(dir.join("supervisor.log"));
        command.args(bounds(birth));
        command.args(&self.certificate);
        command.args(first_program(&dir, birth));
        if !dir.join("cluster.json").exists() {
            command
                .arg(format!("--bind={}", self.bind))
                .args(["--plan", &service.plan, "--port"])
                .arg(service.port.to_string())
                .args(["--memory", &service.memory_mib.to_string()]);
            if !birth.name.is_empty() {
                command.args(["--name", &birth.name]);
            }
            if let Some(engines) = &birth.engines {
                command.arg("--engines").arg(engines);
            }
        }
        let mut child = command
            .stdin(Stdio::null())
            // It prints the URI with its password, which others could read there.
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0)
            .kill_on_drop(false)
            .spawn()?;
        // It writes service.json anew once its processes are begun. A look at its lock could be in its way.
        let began = SystemTime::now();
        let file = dir.join("service.json");
        let written = || std::fs::metadata(&file).and_then(|m| m.modified()).ok();
        let held = async {
            while written().is_none_or(|at| at + Duration::from_millis(20) < began) {
                if let Some(status) = child.try_wait()? {
                    let text = std::fs::read_to_string(&path).unwrap_or_default();
                    let last = text.lines().last().unwrap_or_default();
                    bail!("what keeps its processes running ended at once ({status}): {last}");
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        tokio::time::timeout(START, held)
            .await
            .with_context(|| format!("it did not start in {} s", START.as_secs()))??;
        // Whoever began it hears of its end; when the console ends, it goes on.
        tokio::spawn(async move { child.wait().await });
        Ok(())
    }
}

impl Provider for Local {
    fn start<'a>(
        &'a self,
        service: &'a Service,
        birth: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(self.begin(service, birth))
    }

    fn stop<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(self.dev("stop", id, &[]))
    }

    fn delete<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let dir = self.folder(id);
            ensure!(!lock_file::held(&dir.join("lock")), "it still runs");
            if dir.join("cluster.json").exists() {
                // Of a supervisor that was killed the nodes serve on.
                self.dev("stop", id, &[]).await?;
                // What of it is on engines; of processes there is nothing beside the folder.
                self.dev("purge", id, &[]).await?;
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
            let more = witness.then(|| "--witness".to_string());
            self.dev("add-node", id, more.as_slice()).await
        })
    }

    fn set_plan<'a>(
        &'a self,
        service: &'a Service,
        birth: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let mut more = bounds(birth);
            more.push(format!("--plan={}", service.plan));
            more.push(format!("--memory={}", service.memory_mib));
            if !birth.program.is_empty() {
                more.push(format!("--program={}", birth.program));
            }
            self.dev("set-plan", &service.id, &more).await
        })
    }

    fn restart_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let more = [format!("--node={node}")];
            self.dev("restart-node", id, &more).await
        })
    }

    fn remove_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let more = ["--node".to_string(), node.to_string()];
            self.dev("remove-node", id, &more).await
        })
    }

    fn restore<'a>(
        &'a self,
        id: &'a str,
        port: u16,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        Box::pin(async move {
            let half = self.half(id);
            if half.exists() {
                // A console that was killed began it, and what it asked works on. Where that does not end, the next says so.
                let dir = format!("--dir={}", half.display());
                let _ = ours(&["dev".into(), "stop".into(), dir], PATIENCE).await;
                tokio::fs::remove_dir_all(&half).await?;
            }
            let mut all = vec![
                "backup".to_string(),
                "restore".into(),
                "--output=json".into(),
                format!("--to={}", half.display()),
                format!("--port={port}"),
                format!("--bind={}", self.bind),
            ];
            // The rest it is told when it is begun.
            let named = |arg: &&String| arg.starts_with("--service-host=");
            all.extend(self.certificate.iter().filter(named).cloned());
            all.extend_from_slice(args);
            let said = match ours(&all, RESTORE).await {
                Ok(said) => said,
                Err(error) => {
                    // It removes what it made, but not where it was killed.
                    let _ = tokio::fs::remove_dir_all(&half).await;
                    return Err(error);
                }
            };
            let fork = serde_json::from_slice(&said)?;
            tokio::fs::rename(&half, self.folder(id)).await?;
            Ok(fork)
        })
    }

    fn restore_in_place<'a>(
        &'a self,
        id: &'a str,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        Box::pin(async move {
            let dir = self.folder(id);
            let mut all = vec![
                "backup".to_string(),
                "restore".into(),
                "--output=json".into(),
                format!("--in-place={}", dir.display()),
            ];
            all.extend_from_slice(args);
            Ok(serde_json::from_slice(&ours(&all, RESTORE).await?)?)
        })
    }

    fn recover<'a>(
        &'a self,
        id: &'a str,
        node: u64,
        last: u64,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        /// What `pontoon admin recover` says of the disk.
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
                format!("--dir={}", self.folder(id).display()),
                format!("--id={node}"),
            ];
            let disk: Disk = serde_json::from_slice(&asked(&args, RESTORE).await?)?;
            let index = disk.last_log.index;
            // A console that was killed in the middle left it alone already.
            let is_alone = disk.voters == [node] && index > last;
            ensure!(
                index == last || is_alone,
                "the log of node {node} ends at index {index}, and {last} was confirmed: nothing was changed"
            );
            args.push(format!("--confirm={}", disk.confirm));
            ours(&args, RESTORE).await?;
            Ok(RestorePoint {
                index,
                time_ms: disk.time_ms,
            })
        })
    }

    fn stand_in<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<LoadingResponder>> {
        /// What this needs of `cluster.json`.
        #[derive(Deserialize)]
        struct Spec {
            cluster_id: String,
            bind: IpAddr,
            port: u16,
            #[serde(default)]
            given: Option<Given>,
        }
        /// A certificate that the operator has.
        #[derive(Deserialize)]
        struct Given {
            cert: PathBuf,
            key: PathBuf,
        }
        Box::pin(async move {
            let dir = self.folder(id);
            let spec: Spec = serde_json::from_slice(&std::fs::read(dir.join("cluster.json"))?)?;
            let pair = match spec.given {
                Some(Given { cert, key }) => Pair { cert, key },
                None => Pair {
                    cert: dir.join("server.pem"),
                    key: dir.join("server.key"),
                },
            };
            let at = SocketAddr::new(spec.bind, spec.port);
            let saved = SavedRules::read_of(&dir.join(rules::FILE), &spec.cluster_id)?;
            let list = saved.map_or_else(String::new, |saved| saved.rules.allow_list());
            let allow = Allow::parse(&list).map_err(anyhow::Error::msg)?;
            LoadingResponder::start_for(allow, at, pair, dir.join(PROGRESS)).await
        })
    }

    fn restored_so_far(&self, id: &str) -> Option<String> {
        // One that is being made is not in its folder yet.
        let dirs = [self.folder(id), self.half(id)];
        let mut said = dirs
            .iter()
            .filter_map(|dir| std::fs::read_to_string(dir.join(PROGRESS)).ok());
        said.find(|text| !text.is_empty())
    }

    fn set_password<'a>(
        &'a self,
        id: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let path = self.folder(id).join("service-password");
            secret::write(&path, password).with_context(|| path.display().to_string())?;
            // Its supervisor looks at it several times a second.
            let told = async {
                loop {
                    let place = self.place(id)?.context("it is not there")?;
                    if !place.supervised || place.connection.is_some_and(|c| c.password == password)
                    {
                        return Ok(());
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            tokio::time::timeout(START, told)
                .await
                .context("its supervisor did not take the password")?
        })
    }

    fn keep_name(&self, id: &str, name: &str) -> anyhow::Result<()> {
        let path = self.folder(id).join(NAME);
        // That is wanted at each look.
        if std::fs::read_to_string(&path).is_ok_and(|kept| kept == name) {
            return Ok(());
        }
        fs::replace_unsynced(&path, name.as_bytes(), 0o600)
            .with_context(|| path.display().to_string())
    }

    fn rules_file(&self, id: &str) -> Option<PathBuf> {
        Some(self.folder(id).join(rules::FILE))
    }

    fn found(&self) -> anyhow::Result<Vec<DiscoveredService>> {
        /// What this needs of `cluster.json`.
        #[derive(Deserialize)]
        struct Spec {
            cluster_id: String,
            plan: String,
            port: u16,
            memory_mib: u32,
            #[serde(default)]
            program: String,
            #[serde(default)]
            engines: Option<serde_json::Value>,
        }
        let mut all = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            let id = entry.file_name().to_string_lossy().into_owned();
            if id.starts_with(HALF) {
                // It is being made, perhaps by what a console that was killed had begun.
                continue;
            }
            let path = entry.path().join("cluster.json");
            let Ok(text) = std::fs::read(&path) else {
                continue;
            };
            let spec: Spec = match serde_json::from_slice(&text) {
                Ok(spec) => spec,
                Err(error) => {
                    // The others are no less there for it.
                    tracing::error!(%error, "{} is damaged: that service is not looked at", path.display());
                    continue;
                }
            };
            let name = std::fs::read_to_string(entry.path().join(NAME));
            all.push(DiscoveredService {
                id,
                name: name.unwrap_or_default(),
                cluster: spec.cluster_id,
                plan: spec.plan,
                port: spec.port,
                memory_mib: spec.memory_mib,
                program: spec.program,
                containers: spec.engines.is_some(),
            });
        }
        Ok(all)
    }

    fn kept_elsewhere(&self, id: &str) -> bool {
        // `pontoon dev` links its own folder to here.
        self.folder(id).is_symlink()
    }

    fn log(&self, id: &str, node: u64) -> anyhow::Result<String> {
        let path = self.folder(id).join(format!("node-{node}/log/node.log"));
        let mut file = File::open(&path).with_context(|| path.display().to_string())?;
        let len = file.metadata()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(LOG_SHOWN_LEN)))?;
        let mut end = Vec::new();
        file.take(LOG_SHOWN_LEN).read_to_end(&mut end)?;
        let end = String::from_utf8_lossy(&end).into_owned();
        Ok(match end.split_once('\n') {
            // The first line is a part of one.
            Some((_, whole)) if len > LOG_SHOWN_LEN => whole.to_string(),
            _ => end,
        })
    }

    fn place(&self, id: &str) -> anyhow::Result<Option<Deployment>> {
        let dir = self.folder(id);
        if !dir.exists() {
            return Ok(None);
        }
        let supervised = lock_file::held(&dir.join("lock"));
        let told = match read(&dir) {
            Ok(Some(told)) => told,
            // It was made a moment ago and nothing is known yet.
            Ok(None) => Told::nothing(),
            // It is not synced, and a power cut may leave a part of it: a supervisor writes it anew once it is begun.
            Err(_) if !supervised => Told::nothing(),
            Err(error) => return Err(error),
        };
        // What a supervisor wrote that could not write its end, on a full disk say, may be of processes that ended with it.
        let runs = |pid: u32| supervised || Path::new(&format!("/proc/{pid}")).exists();
        let ca = std::fs::read_to_string(&told.ca).unwrap_or_default();
        let connection = (!told.uri.is_empty()).then_some(Connection {
            uri: told.uri,
            host: told.host,
            port: told.port,
            user: told.user,
            password: told.password,
            ca,
            replica_uri: None,
            name_uri: None,
            replica_name_uri: None,
        });
        // As its engine's file has it now: hosts are told apart by both, and an operator may have moved one since the node began.
        let zone_of = |node: &ToldNode| {
            let engine = told.engines.iter().find(|e| e.name == node.engine);
            engine.map_or_else(|| node.zone.clone(), |e| e.zone.clone())
        };
        Ok(Some(Deployment {
            cluster: told.cluster_id,
            name: told.name,
            operator: Files {
                ca: dir.join("ca.pem"),
                pair: Pair {
                    cert: dir.join("admin.pem"),
                    key: dir.join("admin.key"),
                },
            },
            supervised,
            plan: told.plan,
            memory_mib: told.memory_mib,
            program: told.program,
            hosts: told
                .engines
                .iter()
                .map(|e| host(&e.name, &e.zone))
                .collect(),
            nodes: told
                .nodes
                .into_iter()
                .map(|n| DeployedNode {
                    host: host(&n.engine, &zone_of(&n)),
                    away_since_ms: n.away_since_ms,
                    id: n.id,
                    announced: match n.announced.is_empty() {
                        true => n.client_addr.clone(),
                        false => n.announced,
                    },
                    address: Address {
                        client: n.client_addr,
                        peer: n.peer_addr,
                    },
                    running: n.left || n.pid.is_some_and(runs),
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
        match containers {
            false => &[
                "All nodes are processes of this machine: with it the service is gone until it is back.",
                "The plan's memory and disk are enforced; its share of processors is not.",
            ],
            true => &[
                "The service's address is a gateway on the console's machine: without it clients reach the nodes' own addresses alone.",
                "The plan's memory, disk and share of processors are enforced.",
            ],
        }
    }

    fn port(&self, taken: &[u16]) -> anyhow::Result<u16> {
        let mut free =
            PORTS.filter(|p| !taken.contains(p) && TcpListener::bind((self.bind, *p)).is_ok());
        free.next()
            .with_context(|| format!("no port is free from {} to {}", PORTS.start, PORTS.end - 1))
    }
}

impl Told {
    fn nothing() -> Told {
        Told {
            uri: String::new(),
            host: String::new(),
            port: 0,
            user: String::new(),
            password: String::new(),
            ca: PathBuf::new(),
            cluster_id: String::new(),
            plan: String::new(),
            name: String::new(),
            memory_mib: 0,
            program: String::new(),
            nodes: Vec::new(),
            engines: Vec::new(),
        }
    }
}

/// The program that a service begins with which never ran, also one that was made from a backup: it would begin with the console's own,
/// perhaps a later one, and from that there may be no way back to its release.
fn first_program(dir: &Path, birth: &NodeTemplate) -> Option<String> {
    let is_told = birth.program.is_empty() || dir.join("service.json").exists();
    (!is_told).then(|| format!("--program={}", birth.program))
}

/// The bounds of a plan, as `pontoon dev` takes them.
fn bounds(birth: &NodeTemplate) -> Vec<String> {
    let cpu = birth.cpu_percent.map(|n| format!("--cpu-percent={n}"));
    let disk = birth.disk_mib.map(|n| format!("--disk={n}"));
    cpu.into_iter().chain(disk).collect()
}

fn read(dir: &Path) -> anyhow::Result<Option<Told>> {
    let path = dir.join("service.json");
    match std::fs::read(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => {
            let text = read.with_context(|| path.display().to_string())?;
            let told = serde_json::from_slice(&text);
            Ok(Some(told.with_context(|| {
                format!("{} is damaged", path.display())
            })?))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_fork_begins_with_the_release_of_where_it_comes_from() {
        let dir = tempfile::tempdir().unwrap();
        let birth = NodeTemplate {
            program: "pontoon:0.1.0".into(),
            ..NodeTemplate::default()
        };
        std::fs::write(dir.path().join("cluster.json"), "{}").unwrap();
        let first = first_program(dir.path(), &birth);
        assert_eq!(first.as_deref(), Some("--program=pontoon:0.1.0"));
        assert_eq!(first_program(dir.path(), &NodeTemplate::default()), None);
        // From then on its nodes follow another release one by one.
        std::fs::write(dir.path().join("service.json"), "{}").unwrap();
        assert_eq!(first_program(dir.path(), &birth), None);
    }

    #[test]
    fn a_node_is_at_its_engine_in_whatever_zone_that_is_now() {
        let dir = tempfile::tempdir().unwrap();
        let ground = ProviderConfig {
            bind: Ipv4Addr::LOCALHOST.into(),
            certificate: Vec::new(),
            engines: None,
        };
        let local = Local::open(dir.path().into(), &ground).unwrap();
        std::fs::create_dir(dir.path().join("s-1")).unwrap();
        let node = |engine: &str| serde_json::json!({ "id": 1, "client_addr": "", "peer_addr": "", "engine": engine, "zone": "west", "left": engine == "b" });
        let told = serde_json::json!({
            "uri": "", "host": "", "port": 1, "user": "", "password": "", "ca": "", "cluster_id": "c", "plan": "premium",
            "nodes": [node("a"), node("b")], "engines": [{ "name": "a", "zone": "east" }],
        });
        std::fs::write(dir.path().join("s-1/service.json"), told.to_string()).unwrap();
        let place = local.place("s-1").unwrap().unwrap();
        let hosts: Vec<&str> = place.nodes.iter().map(|n| n.host.as_str()).collect();
        assert_eq!(hosts, ["a in east", "b in west"]);
        assert_eq!(place.hosts, ["a in east"]);
        // It did not answer when the service was stopped.
        let running: Vec<bool> = place.nodes.iter().map(|n| n.running).collect();
        assert_eq!(running, [false, true]);
    }

    #[test]
    fn what_is_being_made_is_no_service() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let spec = r#"{"cluster_id":"c","plan":"startup","port":7100,"memory_mib":64}"#;
        for name in ["s-1", ".half-s-2", ".half-s-3"] {
            std::fs::create_dir(at(name)).unwrap();
            std::fs::write(at(name).join("cluster.json"), spec).unwrap();
        }
        // What a console that was killed had begun is still at this one.
        let _held = lock_file::take(&at(".half-s-2").join("lock"))
            .unwrap()
            .unwrap();
        let ground = ProviderConfig {
            bind: Ipv4Addr::LOCALHOST.into(),
            certificate: Vec::new(),
            engines: None,
        };
        let local = Local::open(dir.path().into(), &ground).unwrap();
        assert!(at(".half-s-2").exists() && !at(".half-s-3").exists());
        for name in ["", "Sessions"] {
            local.keep_name("s-1", name).unwrap();
            let found = local.found().unwrap();
            let found: Vec<_> = found.iter().map(|f| (&f.id[..], &f.name[..])).collect();
            assert_eq!(found, [("s-1", name)]);
        }
    }
}
