//! Docker hosts, on which a cluster's nodes run as containers. The user lists them in a TOML file.
//!
//! - `cluster.json` stores the path of that file and, for each node, the name and address of its
//!   host. Connection details are reread from the file every time, so that certificates can be
//!   replaced.
//! - A host is reached through its Unix socket or with mutual TLS. Unauthenticated access to the
//!   Docker API would be root access to the host.
//! - A host receives the nodes' keys, so only the CA that the file names can vouch for it.

mod file;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bollard::errors::Error;
use bollard::query_parameters::InspectImageOptions;
use bollard::{API_DEFAULT_VERSION, BollardRequest, Docker};
use futures_util::future::join_all;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::sign::SingleCertAndKey;
use serde::{Deserialize, Serialize};

use pontoon_net::tls::{self, files::Pair};

pub use file::check_docker_hosts;

/// The timeout of a request to a Docker host, in seconds.
const REQUEST_TIMEOUT_S: u64 = 10;
/// How long a host may take to confirm that it can run a node, before it is skipped.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The content of the Docker hosts file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DockerHosts {
    /// The default image of the nodes.
    pub image: String,
    /// The hosts, in order of preference.
    pub all: Vec<DockerHost>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DockerHost {
    /// The name by which nodes refer to the host, so it must not change.
    pub name: String,
    /// Its failure domain, such as a rack or a building. The default is the host's name.
    pub zone: String,
    /// `unix:///var/run/docker.sock`, or `tcp://host:port` by mutual TLS.
    pub url: String,
    /// The address on which its nodes listen.
    pub address: IpAddr,
    /// For TCP, the CA of the host's certificate.
    pub ca: Option<PathBuf>,
    /// For TCP, the client certificate.
    pub cert: Option<PathBuf>,
    /// For TCP, the client certificate's key.
    pub key: Option<PathBuf>,
}

/// The Docker host that a node runs on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlacement {
    /// The host's name.
    pub engine: String,
    pub address: IpAddr,
    pub zone: String,
}

impl DockerHosts {
    /// Finds a host by its name.
    ///
    /// # Errors
    /// Fails if the Docker hosts file has no host of that name.
    pub(crate) fn get(&self, name: &str) -> anyhow::Result<&DockerHost> {
        let found = self.all.iter().find(|e| e.name == name);
        found.with_context(|| format!("Docker host {name:?} is no longer in the hosts file"))
    }

    /// Returns the image to run: `program`, or the Docker hosts file's default if `program` is
    /// empty.
    pub(crate) fn image_of<'a>(&'a self, program: &'a str) -> &'a str {
        match program {
            "" => &self.image,
            program => program,
        }
    }

    /// Keeps the hosts that are reachable and have the image for `program`.
    ///
    /// # Errors
    /// Fails if no host qualifies. The error gives the reason for each host.
    pub(crate) fn available(mut self, program: &str) -> anyhow::Result<DockerHosts> {
        let image = self.image_of(program);
        // Use a new thread, because the caller may be inside a runtime, which cannot be nested.
        let results = std::thread::scope(|scope| {
            let ask = || {
                let all = self.all.iter().map(|host| async move {
                    let result =
                        tokio::time::timeout(PLACEMENT_TIMEOUT, host.check_image(image)).await;
                    result.unwrap_or_else(|_| Err(anyhow!("Docker host {} timed out", host.name)))
                });
                anyhow::Ok(pontoon_term::runtime(1)?.block_on(join_all(all)))
            };
            scope.spawn(ask).join()
        });
        let results = results.map_err(|_| anyhow!("the check of the Docker hosts panicked"))??;

        let mut available = Vec::new();
        let mut errors = Vec::new();
        for (host, result) in self.all.into_iter().zip(results) {
            match result {
                Ok(()) => available.push(host),
                Err(why) => errors.push(format!("{why:#}")),
            }
        }

        ensure!(
            !available.is_empty(),
            "no Docker host can run a node: {}",
            errors.join("; ")
        );
        self.all = available;
        Ok(self)
    }

    /// Chooses the host for a new node, given the `placements` of the existing nodes. Picks the
    /// host with the fewest nodes, and breaks ties by the fewest nodes in the host's zone.
    ///
    /// # Errors
    /// Fails if there is no host.
    pub(crate) fn pick<'a>(
        &self,
        placements: impl Iterator<Item = &'a NodePlacement>,
    ) -> anyhow::Result<NodePlacement> {
        let mut zones = BTreeMap::new();
        let mut hosts = BTreeMap::new();
        for placement in placements {
            *zones.entry(placement.zone.as_str()).or_insert(0) += 1;
            *hosts.entry(placement.engine.as_str()).or_insert(0) += 1;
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
    /// Checks that the host is reachable and has `image`.
    pub(crate) async fn check_image(&self, image: &str) -> anyhow::Result<()> {
        let docker = self.connect().await?;
        let found = docker
            .inspect_image(image, None::<InspectImageOptions>)
            .await;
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

    /// Connects to the host and negotiates the API version.
    ///
    /// # Errors
    /// Fails if the host is unreachable or incompatible.
    pub(crate) async fn connect(&self) -> anyhow::Result<Docker> {
        let connect = async {
            let client = match (&self.ca, &self.cert, &self.key) {
                (Some(ca), Some(cert), Some(key)) => {
                    let pair = Pair {
                        cert: cert.clone(),
                        key: key.clone(),
                    };
                    tls_client(&self.url, ca, &pair)?
                }
                _ => Docker::connect_with_unix(&self.url, REQUEST_TIMEOUT_S, API_DEFAULT_VERSION)?,
            };
            anyhow::Ok(client.negotiate_version().await?)
        };

        let connected = tokio::time::timeout(Duration::from_secs(REQUEST_TIMEOUT_S), connect).await;
        connected
            .map_err(anyhow::Error::from)
            .flatten()
            .with_context(|| format!("Docker host {} at {} is unreachable", self.name, self.url))
    }
}

/// Creates a client that trusts only `ca`. Bollard's own TLS client also trusts the system's CAs.
fn tls_client(url: &str, ca: &Path, pair: &Pair) -> anyhow::Result<Docker> {
    let mut config = tls::trusting(tls::files::roots(ca)?)?;
    let identity = tls::files::client_identity(pair)?;
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let client = Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(0)
        .build(HttpsConnector::from((tcp, config)));
    let transport = move |request: BollardRequest| {
        let response = client.request(request);
        async move { response.await.map_err(Error::from) }
    };

    Ok(Docker::connect_with_custom_transport(
        transport,
        Some(url.replacen("tcp://", "https://", 1)),
        REQUEST_TIMEOUT_S,
        API_DEFAULT_VERSION,
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS_FILE: &str = r#"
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

    fn saved(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        file
    }

    fn read(text: &str) -> anyhow::Result<DockerHosts> {
        DockerHosts::read(saved(text).path())
    }

    #[test]
    fn nodes_are_spread_over_hosts_and_then_over_zones() {
        let hosts = read(HOSTS_FILE).unwrap();
        let mut placements: Vec<NodePlacement> = Vec::new();
        for _ in 0..4 {
            let next = hosts.pick(placements.iter()).unwrap();
            placements.push(next);
        }
        let names: Vec<&str> = placements.iter().map(|h| h.engine.as_str()).collect();
        assert_eq!(names, ["a", "c", "b", "c"]);
    }

    #[test]
    fn an_invalid_file_is_refused_with_the_line() {
        for (from, to, line, why) in [
            (
                "name = \"b\"",
                "name = \"a\"",
                9,
                "duplicate Docker host name a",
            ),
            ("key = \"/c/key.pem\"", "", 16, "set ca, cert and key"),
            ("unix:///run/a.sock", "http://a", 6, "set url = "),
            (
                "10.0.0.1",
                "0.0.0.0",
                7,
                "0.0.0.0 is not a reachable address",
            ),
            ("zone = \"west\"", "sone = \"west\"", 15, "unknown field"),
            ("pontoon:1", "", 2, "invalid image"),
            ("[[engine]]", "garbage", 3, "a Docker hosts file is TOML"),
        ] {
            let error = read(&HOSTS_FILE.replacen(from, to, 1))
                .unwrap_err()
                .to_string();
            assert!(error.contains(&format!(", line {line}: ")), "{error}");
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_file_from_windows_with_stray_spaces_means_the_same() {
        let text = HOSTS_FILE.replace("= \"", "= \" ").replace("tcp:", "TCP:");
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_eq!(read(&text).unwrap(), read(HOSTS_FILE).unwrap());
    }

    #[test]
    fn a_check_also_reads_the_tls_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = saved(&HOSTS_FILE.replace("/c/", &format!("{}/", dir.path().display())));
        let error = || check_docker_hosts(file.path()).unwrap_err().to_string();
        assert!(
            error().contains("line 18: Docker host c: cannot read"),
            "{}",
            error()
        );

        let authority = pontoon_net::tls::ca::Authority::create(dir.path(), "test").unwrap();
        let issued = authority.issue_admin("c-1").unwrap();
        let (_, key) = issued.write(dir.path(), "cert").unwrap();
        let key = std::fs::read_to_string(key).unwrap();
        std::fs::write(dir.path().join("key.pem"), format!("\u{feff}{key}")).unwrap();
        check_docker_hosts(file.path()).unwrap();
    }
}
