//! Parses and validates the file that lists the Docker hosts.
//!
//! Invariants: an error names the file, the line and the fix. [`DockerHosts::read`] does not open
//! the TLS files, so that one host's missing key does not stop the nodes on the other hosts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use serde::Deserialize;
use toml::Spanned;

use pontoon_common::input;
use pontoon_net::tls::check;
use pontoon_net::tls::files::Pair;

use super::{DockerHost, DockerHosts};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    image: Spanned<String>,
    #[serde(default)]
    engine: Vec<Entry>,
}

/// One `[[engine]]` table of the file, before it is validated and converted to a [`DockerHost`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: Spanned<String>,
    #[serde(default)]
    zone: String,
    url: Spanned<String>,
    address: Spanned<String>,
    ca: Option<Spanned<String>>,
    cert: Option<Spanned<String>>,
    key: Option<Spanned<String>>,
}

/// A byte offset in the file, and the error message.
struct Invalid(usize, String);

impl Invalid {
    fn at(value: &Spanned<String>, message: String) -> Invalid {
        Invalid(value.span().start, message)
    }
}

/// Validates a Docker hosts file and the TLS files that it names. No host is contacted.
///
/// # Errors
/// Returns the first problem found, with its file name and line number.
pub fn check_docker_hosts(path: &Path) -> anyhow::Result<()> {
    with_text(path, |text| {
        let file = parse_toml(text)?;
        file.hosts()?;
        file.engine.iter().try_for_each(Entry::check_tls_files)
    })
}

impl DockerHosts {
    /// Reads and validates the Docker hosts file at `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is invalid.
    pub(crate) fn read(path: &Path) -> anyhow::Result<DockerHosts> {
        with_text(path, |text| parse_toml(text)?.hosts())
    }
}

fn with_text<T>(path: &Path, parse: impl Fn(&str) -> Result<T, Invalid>) -> anyhow::Result<T> {
    let shown = path.display();
    let context = || format!("cannot read the Docker hosts file {shown}");
    let text = input::read_text(path).with_context(context)?;
    parse(&text).map_err(|Invalid(offset, message)| {
        anyhow!("{shown}, line {}: {message}", input::line_at(&text, offset))
    })
}

fn parse_toml(text: &str) -> Result<File, Invalid> {
    toml::from_str(text).map_err(|error| {
        let message = format!(
            "{}; a Docker hosts file is TOML with an image, and an [[engine]] table with name, \
             url and address for each host",
            error.message().trim()
        );
        Invalid(error.span().map_or(0, |span| span.start), message)
    })
}

impl File {
    fn hosts(&self) -> Result<DockerHosts, Invalid> {
        let image = input::trim(self.image.get_ref());
        if image.contains(char::is_whitespace) || image.is_empty() {
            let message = format!("invalid image {image:?}; use a name such as pontoon:1.0");
            return Err(Invalid::at(&self.image, message));
        }
        if self.engine.is_empty() {
            let message = "no Docker host is listed; add an [[engine]] table";
            return Err(Invalid(0, message.into()));
        }

        let mut all = Vec::new();
        let mut names = BTreeSet::new();
        for entry in &self.engine {
            let host = entry.host()?;
            if !names.insert(host.name.clone()) {
                let name = host.name;
                let message = format!("duplicate Docker host name {name}; give each its own name");
                return Err(Invalid::at(&entry.name, message));
            }
            all.push(host);
        }
        let image = image.to_string();
        Ok(DockerHosts { image, all })
    }
}

impl Entry {
    fn host(&self) -> Result<DockerHost, Invalid> {
        let name = input::trim(self.name.get_ref());
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            let fix = "use letters, digits and hyphens";
            let message = format!("invalid Docker host name {name:?}: {fix}");
            return Err(Invalid::at(&self.name, message));
        }

        let address = input::trim(self.address.get_ref());
        let reachable = address
            .parse()
            .ok()
            .filter(|ip: &IpAddr| !ip.is_unspecified());
        let Some(address) = reachable else {
            let problem =
                format!("{address} is not a reachable address; use the host's IP address");
            return Err(self.invalid(&self.address, &problem));
        };

        let zone = input::trim(&self.zone);
        Ok(DockerHost {
            name: name.into(),
            zone: if zone.is_empty() { name } else { zone }.into(),
            url: self.url()?,
            address,
            ca: self.ca.as_ref().map(path),
            cert: self.cert.as_ref().map(path),
            key: self.key.as_ref().map(path),
        })
    }

    fn url(&self) -> Result<String, Invalid> {
        let url = input::trim(self.url.get_ref());
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let files = [&self.ca, &self.cert, &self.key];
        let problem = match (scheme.as_str(), files.into_iter().flatten().count()) {
            ("tcp", 3) if !rest.is_empty() => return Ok(format!("tcp://{rest}")),
            ("unix", 0) if rest.starts_with('/') => return Ok(format!("unix://{rest}")),
            ("tcp", 0..3) => format!("{url} requires mutual TLS; set ca, cert and key"),
            _ => "set url = \"unix:///var/run/docker.sock\" without TLS files, or \
                  \"tcp://host:2376\" with ca, cert and key"
                .into(),
        };
        Err(self.invalid(&self.url, &problem))
    }

    fn check_tls_files(&self) -> Result<(), Invalid> {
        let (Some(ca), Some(cert), Some(key)) = (&self.ca, &self.cert, &self.key) else {
            return Ok(());
        };
        let pair = Pair {
            cert: path(cert),
            key: path(key),
        };

        for (value, checked) in [
            (ca, check::certificate(&path(ca))),
            (cert, check::certificate(&pair.cert)),
            (key, check::pair(&pair)),
        ] {
            checked.map_err(|error| self.invalid(value, &format!("{error:#}")))?;
        }
        Ok(())
    }

    fn invalid(&self, value: &Spanned<String>, problem: &str) -> Invalid {
        let name = input::trim(self.name.get_ref());
        Invalid::at(value, format!("Docker host {name}: {problem}"))
    }
}

fn path(value: &Spanned<String>) -> PathBuf {
    input::trim_path(value.get_ref()).into()
}
