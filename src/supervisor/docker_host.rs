//! Docker hosts, on which a cluster's nodes run as containers. The operator lists them in a file.
//!
//! - `cluster.json` stores the path of that file and, for each node, the name and address of its
//!   host. Connection details are reread from the file every time, so that certificates can be
//!   replaced.
//! - A host is reached through its Unix socket or with mutual TLS. Unauthenticated access to the
//!   Docker API would be root access to the host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bollard::errors::Error;
use bollard::{API_DEFAULT_VERSION, Docker};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

/// How long an engine has to answer, seconds.
const REQUEST_TIMEOUT_S: u64 = 10;
/// How long one has to say that it can run a node, before another is taken for it.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DockerHosts {
    /// The image of a node where the cluster has no other program.
    pub image: String,
    /// The engines, the ones to be used first in front.
    #[serde(rename = "engine")]
    pub all: Vec<DockerHost>,
}

/// One engine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DockerHost {
    /// Its name; nodes are found by it, so it stays.
    pub name: String,
    /// What fails with it: a rack, a building. Left out, it stands for itself.
    #[serde(default)]
    pub zone: String,
    /// `unix:///var/run/docker.sock`, or `tcp://host:port` by mutual TLS.
    pub url: String,
    /// The address of its host at which nodes listen.
    pub address: IpAddr,
    /// The CA of its certificate, with tcp.
    #[serde(default)]
    pub ca: Option<PathBuf>,
    /// What it knows us by, with tcp.
    #[serde(default)]
    pub cert: Option<PathBuf>,
    /// The key of that.
    #[serde(default)]
    pub key: Option<PathBuf>,
}

/// Where a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlacement {
    /// Its engine's name.
    pub engine: String,
    /// Its engine's address.
    pub address: IpAddr,
    /// Its engine's zone.
    pub zone: String,
}

impl DockerHosts {
    /// Reads the file.
    ///
    /// # Errors
    /// When it cannot be read, or what it says cannot be.
    pub fn read(path: &Path) -> anyhow::Result<DockerHosts> {
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        DockerHosts::parse(&text).with_context(|| path.display().to_string())
    }

    fn parse(text: &str) -> anyhow::Result<DockerHosts> {
        let mut engines: DockerHosts = toml::from_str(text)?;
        ensure!(
            !engines.all.is_empty(),
            "no Docker host is listed; add an [[engine]] table"
        );
        let mut names = std::collections::BTreeSet::new();
        for engine in &mut engines.all {
            let name = &engine.name;
            let plain = |b: u8| b.is_ascii_alphanumeric() || b == b'-';
            ensure!(
                !name.is_empty() && name.bytes().all(plain),
                "invalid Docker host name {name:?}: use letters, digits and hyphens"
            );
            ensure!(
                names.insert(name.clone()),
                "duplicate Docker host name {name}"
            );
            let files = [&engine.ca, &engine.cert, &engine.key];
            let given = files.iter().filter(|f| f.is_some()).count();
            if engine.url.starts_with("tcp://") {
                ensure!(
                    given == 3,
                    "Docker host {name}: {} requires mutual TLS; set ca, cert and key",
                    engine.url
                );
            } else {
                ensure!(
                    engine.url.starts_with("unix:///") && given == 0,
                    "Docker host {name}: set url = \"unix:///var/run/docker.sock\" without TLS \
                     files, or \"tcp://host:2376\" with ca, cert and key"
                );
            }
            ensure!(
                !engine.address.is_unspecified(),
                "Docker host {name}: {} is not a reachable address; use the host's IP address",
                engine.address
            );
            if engine.zone.is_empty() {
                engine.zone = name.clone();
            }
        }
        Ok(engines)
    }

    /// The engine of that name.
    ///
    /// # Errors
    /// When there is none.
    pub fn get(&self, name: &str) -> anyhow::Result<&DockerHost> {
        let found = self.all.iter().find(|e| e.name == name);
        found.with_context(|| format!("Docker host {name:?} is no longer in the hosts file"))
    }

    /// The image of nodes with that program: where it is empty, the file's.
    pub fn image_of<'a>(&'a self, program: &'a str) -> &'a str {
        match program {
            "" => &self.image,
            program => program,
        }
    }

    /// Those that can run nodes with that program now: they answer, and have its image.
    ///
    /// # Errors
    /// When there is none, with what is wrong with each.
    pub fn able(mut self, program: &str) -> anyhow::Result<DockerHosts> {
        let image = self.image_of(program);
        // On a thread of its own, since who asks may be on one of a runtime.
        let asked = std::thread::scope(|scope| {
            let ask = || {
                let all = self.all.iter().map(|engine| async move {
                    let said = tokio::time::timeout(PLACEMENT_TIMEOUT, engine.has(image)).await;
                    said.unwrap_or_else(|_| Err(anyhow!("Docker host {} timed out", engine.name)))
                });
                anyhow::Ok(pontoon_term::runtime(1)?.block_on(join_all(all)))
            };
            scope.spawn(ask).join()
        });
        let asked = asked.map_err(|_| anyhow!("the check of the Docker hosts panicked"))??;
        let (mut able, mut wrong) = (Vec::new(), Vec::new());
        for (engine, said) in self.all.into_iter().zip(asked) {
            match said {
                Ok(()) => able.push(engine),
                Err(why) => wrong.push(format!("{why:#}")),
            }
        }
        ensure!(
            !able.is_empty(),
            "no Docker host can run a node: {}",
            wrong.join("; ")
        );
        self.all = able;
        Ok(self)
    }

    /// Where a node is to go, beside those that are at `homes`: to the host and of those in the zone that has the fewest.
    ///
    /// # Errors
    /// When there is no engine.
    pub fn pick<'a>(
        &self,
        homes: impl Iterator<Item = &'a NodePlacement>,
    ) -> anyhow::Result<NodePlacement> {
        let (mut zones, mut hosts) = (BTreeMap::new(), BTreeMap::new());
        for home in homes {
            *zones.entry(home.zone.as_str()).or_insert(0) += 1;
            *hosts.entry(home.engine.as_str()).or_insert(0) += 1;
        }
        let count = |of: &BTreeMap<&str, u32>, name: &str| of.get(name).copied().unwrap_or(0);
        let all = self.all.iter();
        let best = all.min_by_key(|e| (count(&hosts, &e.name), count(&zones, &e.zone)));
        let best = best.context("no Docker host is available")?;
        Ok(NodePlacement {
            engine: best.name.clone(),
            address: best.address,
            zone: best.zone.clone(),
        })
    }
}

impl DockerHost {
    /// Makes sure that it answers and has that image.
    ///
    /// # Errors
    /// Which of them is not so.
    pub async fn has(&self, image: &str) -> anyhow::Result<()> {
        let found = self.connect().await?.inspect_image(image).await;
        if let Err(Error::DockerResponseServerError {
            status_code: 404, ..
        }) = found
        {
            bail!(
                "Docker host {} has no image {image}; build or load it there",
                self.name
            );
        }
        found.with_context(|| format!("Docker host {} is unreachable", self.name))?;
        Ok(())
    }

    /// A client of it that was answered.
    ///
    /// # Errors
    /// When it does not answer, or not as one that this can use.
    pub async fn connect(&self) -> anyhow::Result<Docker> {
        let connect = async {
            let client = match (&self.ca, &self.cert, &self.key) {
                (Some(ca), Some(cert), Some(key)) => Docker::connect_with_ssl(
                    &self.url,
                    key,
                    cert,
                    ca,
                    REQUEST_TIMEOUT_S,
                    API_DEFAULT_VERSION,
                )?,
                _ => Docker::connect_with_unix(&self.url, REQUEST_TIMEOUT_S, API_DEFAULT_VERSION)?,
            };
            client.negotiate_version().await
        };
        let connected = tokio::time::timeout(Duration::from_secs(REQUEST_TIMEOUT_S), connect).await;
        connected
            .map_err(anyhow::Error::from)
            .and_then(|c| c.map_err(Into::into))
            .with_context(|| format!("Docker host {} at {} is unreachable", self.name, self.url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO: &str = r#"
        image = "pontoon:1"
        [[engine]]
        name = "a"
        zone = "east"
        url = "unix:///run/a.sock"
        address = "10.0.0.1"
        [[engine]]
        name = "b"
        zone = "east"
        url = "unix:///run/b.sock"
        address = "10.0.0.2"
        [[engine]]
        name = "c"
        zone = "west"
        url = "tcp://10.0.0.3:2376"
        address = "10.0.0.3"
        ca = "/c/ca.pem"
        cert = "/c/cert.pem"
        key = "/c/key.pem"
    "#;

    #[test]
    fn nodes_are_spread_over_hosts_and_then_over_zones() {
        let engines = DockerHosts::parse(TWO).unwrap();
        let mut homes: Vec<NodePlacement> = Vec::new();
        for _ in 0..4 {
            let next = engines.pick(homes.iter()).unwrap();
            homes.push(next);
        }
        let names: Vec<&str> = homes.iter().map(|h| h.engine.as_str()).collect();
        assert_eq!(names, ["a", "c", "b", "c"]);
    }

    #[test]
    fn a_file_that_cannot_be_says_why() {
        for (from, to, why) in [
            (
                "name = \"b\"",
                "name = \"a\"",
                "duplicate Docker host name a",
            ),
            ("key = \"/c/key.pem\"", "", "set ca, cert and key"),
            ("unix:///run/a.sock", "http://a", "set url = "),
            ("10.0.0.1", "0.0.0.0", "0.0.0.0 is not a reachable address"),
            ("zone = \"west\"", "sone = \"west\"", "unknown field"),
        ] {
            let error = DockerHosts::parse(&TWO.replacen(from, to, 1)).unwrap_err();
            assert!(format!("{error:#}").contains(why), "{error:#}");
        }
    }
}
