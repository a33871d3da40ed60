//! Checks that a cluster can start, before any of its processes does.
//!
//! Invariants: nothing is written. A fault in the files of one node or one Docker host does not
//! keep an existing cluster from starting, because its other nodes may serve.

use std::path::Path;

use anyhow::{anyhow, bail, ensure};

use pontoon_common::{fs, preflight};
use pontoon_config as config;
use pontoon_net::allowlist::Allow;
use pontoon_net::tls::check;
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::proxy::Key;

use crate::cluster_dir::{PROXY_KEY, config_text, refuse_console_dir, try_held};
use crate::docker_host::{DockerHosts, check_docker_hosts};
use crate::process::Identity;
use crate::run::{check_ports, read_processes};
use crate::spec::{self, Spec, SpecOverrides};
use crate::status_file::node_dir;
use crate::{certs, deletion, replica_port};

/// The problems in a cluster's files. Each names the file and the fix.
#[derive(Debug, Default)]
struct Findings {
    /// Problems that prevent all nodes from serving.
    errors: Vec<String>,
    /// Problems that break only a part of the cluster, such as one node.
    faults: Vec<String>,
    /// Problems that may prevent some clients from connecting.
    warnings: Vec<String>,
}

/// Checks everything that [`ClusterDir::open`](crate::ClusterDir::open) and a start would need,
/// and returns warnings.
///
/// # Errors
/// Fails if the cluster, or a part of it, would not start.
pub(crate) fn check_start(dir: &Path, overrides: &SpecOverrides) -> anyhow::Result<Vec<String>> {
    refuse_console_dir(dir)?;
    preflight::directory(dir).map_err(|error| anyhow!("--dir: {error}"))?;
    let mut settings = node_settings(dir, overrides)?;
    deletion::refuse_start(dir)?;

    let mut spec = match spec::read_spec(dir)? {
        Some(found) => spec::resume(found, overrides, dir)?,
        None => spec::create(overrides, dir)?,
    };
    spec.replica_port = replica_port::choose(&spec, overrides.replica_port, dir)?;
    if !try_held(dir)? && !read_processes(dir)?.values().any(Identity::is_running) {
        check_ports(&spec)?;
    }

    // The password file is generated at the first start, so validate with a placeholder.
    let awaits_password =
        !fs::exists(&dir.join(certs::PASSWORD))? && last(&settings, "password_file").is_none();
    if awaits_password {
        settings.push(("password".into(), "generated".into()));
    }
    for node in &spec.nodes {
        let data = node_dir(dir, node.id).join("data");
        let mut keys: toml::Table = config_text(&spec, node, dir, dir, &data)?.parse()?;
        if awaits_password {
            keys.remove("password_file");
        }
        check_node(&toml::to_string(&keys)?, &settings, overrides.check)?;
    }

    let mut found = inspect(dir, &spec);
    if let Some(key) = &spec.disk_key {
        record(
            &mut found.errors,
            crate::encryption::checked(key, &spec, dir),
        );
    }
    found.errors.append(&mut found.faults);
    found.into_warnings(dir)
}

/// Returns the settings that override each node's configuration, for both a check and a start.
///
/// # Errors
/// Fails if one of them replaces something that the supervisor manages, or if the allow-list is
/// invalid.
pub(crate) fn node_settings(
    dir: &Path,
    overrides: &SpecOverrides,
) -> anyhow::Result<Vec<(String, String)>> {
    let mut settings = overrides.settings.clone();
    ensure!(
        !settings.iter().any(|(key, _)| key.starts_with("disk_key")),
        "the disk key cannot be given with --set; use --disk-key or --disk-key-command"
    );
    ensure!(
        last(&settings, "password").is_none_or(str::is_empty)
            || last(&settings, "password_file").is_some(),
        "the password cannot be given with --set; write it to {} before the first start",
        dir.join(certs::PASSWORD).display()
    );
    if let Some(Err(error)) = last(&settings, "allow_list").map(str::parse::<Allow>) {
        bail!("--set allow_list: {error}");
    }

    if overrides.unrestricted {
        settings.push(("unrestricted".into(), "true".into()));
    }
    Ok(settings)
}

/// The value of `key` that takes effect.
fn last<'a>(settings: &'a [(String, String)], key: &str) -> Option<&'a str> {
    let found = settings.iter().rfind(|(name, _)| name == key);
    found.map(|(_, value)| value.as_str())
}

/// Validates the configuration `text` of one node, for both a check and a start.
pub(crate) fn check_node(
    text: &str,
    settings: &[(String, String)],
    check: Option<spec::ConfigCheck>,
) -> anyhow::Result<()> {
    let parsed = config::Node::parse(text, &[], settings)?;
    check.map_or(Ok(()), |check| check(&parsed))
}

/// Checks the files of a cluster that is about to start, and returns warnings.
///
/// # Errors
/// Fails only on a problem that prevents all nodes from serving. Other problems become warnings.
pub(crate) fn check_files(dir: &Path, spec: &Spec) -> anyhow::Result<Vec<String>> {
    inspect(dir, spec).into_warnings(dir)
}

/// Checks the cluster's certificates, keys, Docker hosts file and open-file limit. Files that are
/// missing from `dir` are skipped, because starting the cluster generates them.
fn inspect(dir: &Path, spec: &Spec) -> Findings {
    let mut found = Findings::default();
    let ca = dir.join("ca.pem");
    let pair = |name: &str| Pair {
        cert: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}.key")),
    };

    let has_ca = ca.exists() && record(&mut found.errors, check::pair(&pair("ca")));
    let peer = |name: &str| {
        let pair = pair(name);
        if has_ca && pair.cert.exists() {
            check::pair(&pair)?;
            check::peer_issuer(&pair.cert, &ca)?;
        }
        anyhow::Ok(())
    };
    record(&mut found.errors, peer("admin"));
    record(&mut found.faults, peer("gateway"));
    for node in &spec.nodes {
        record(&mut found.faults, peer(&format!("node-{}", node.id)));
    }

    if let Some(given) = &spec.given {
        let cert = given.cert.clone();
        let key = given.key.clone();
        if record(&mut found.errors, check::pair(&Pair { cert, key })) {
            record(&mut found.faults, check::validity(&given.cert));
            let issued = check::server_issuer(&given.cert, &given.ca, &given.host);
            record(&mut found.warnings, issued);
        }
    } else if pair("server").cert.exists() {
        record(&mut found.errors, check::pair(&pair("server")));
    }

    if dir.join(PROXY_KEY).exists() {
        record(&mut found.errors, Key::read(&dir.join(PROXY_KEY)));
    }
    if let Some(placement) = &spec.engines
        && record(&mut found.errors, DockerHosts::read(&placement.file))
    {
        record(&mut found.faults, check_docker_hosts(&placement.file));
    }

    // Local nodes inherit this process's open-file limit. A limit that is too low is fatal only for
    // a new cluster, because an existing cluster's nodes may already be running.
    if spec.engines.is_none() {
        match config::open_files::ensure(spec.memory_mib) {
            Ok(warning) => found.warnings.extend(warning),
            Err(error) if spec.formed => found.faults.push(error),
            Err(error) => found.errors.push(error),
        }
    }
    found
}

/// Adds a failure to `list`, and returns whether the check passed.
fn record<T>(list: &mut Vec<String>, result: anyhow::Result<T>) -> bool {
    list.extend(result.as_ref().err().map(|error| format!("{error:#}")));
    result.is_ok()
}

impl Findings {
    fn into_warnings(self, dir: &Path) -> anyhow::Result<Vec<String>> {
        if !self.errors.is_empty() {
            let errors = self.errors.join("\n  ");
            bail!(
                "the cluster in {} failed its checks:\n  {errors}",
                dir.display()
            );
        }
        Ok([self.faults, self.warnings].concat())
    }
}
