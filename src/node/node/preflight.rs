//! Checks everything outside the configuration that a node needs in order to start: certificates,
//! keys, the data directory, the listen addresses and the open file limit.
//!
//! Invariants: the checks write nothing to disk. Each reported problem names the configuration key
//! at fault. The checks never stop a node that could still serve, so an expired certificate is only
//! a warning at startup.

use std::net::SocketAddr;
use std::path::Path;

use pontoon_common::suggest::nearest;
use pontoon_common::{data_dir, input, preflight};
use pontoon_config::{self as config, Problem, Role};
use pontoon_engine::command::table::by_full_name;
use pontoon_net::allowlist::Allow;
use pontoon_net::shard_directory::Directory;
use pontoon_net::tls::files::{self, Pair};
use pontoon_net::tls::proxy::Key;
use pontoon_net::tls::{Identity, check};

use crate::corruption;

/// Why the node is being inspected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To report on the configuration. The node may be running.
    Check,
    /// To start the node.
    Start,
}

/// The result of [`inspect`].
#[derive(Debug, Default)]
pub struct Findings {
    /// Problems that must be fixed.
    pub errors: Vec<Problem>,
    /// Problems that the operator should know about.
    pub warnings: Vec<Problem>,
}

/// Runs all preflight checks, and returns every problem instead of stopping at the first.
pub fn inspect(config: &config::Node, purpose: Purpose) -> Findings {
    let mut inspection = Inspection {
        config,
        purpose,
        found: Findings::default(),
    };
    inspection.data_dir();
    inspection.certificates();
    inspection.listeners();
    inspection.secrets();
    inspection.found.errors.extend(unknown_commands(config));

    let files = config::open_files::ensure(config.memory_mib).map_err(anyhow::Error::msg);
    // Report the warning only when checking, because `process::prepare` logs it at startup.
    if let (Ok(Some(warning)), Purpose::Check) = (&files, purpose) {
        let warning = problem("memory_mib", warning);
        inspection.found.warnings.push(warning);
    }
    inspection.require("memory_mib", files);
    inspection.found.errors.extend(network_problems(config));
    inspection.found
}

/// Returns the problems of the allow-list and the shard directory.
fn network_problems(config: &config::Node) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Err(error) = config.allow_list.parse::<Allow>() {
        problems.push(problem("allow_list", &error.to_string()));
    }
    if !config.shard_directory.as_os_str().is_empty()
        && let Err(error) = Directory::read(&config.shard_directory)
    {
        problems.push(problem("shard_directory", &format!("{error:#}")));
    }
    problems
}

/// Fails if `config` restricts a command that does not exist.
pub fn check(config: &config::Node) -> anyhow::Result<()> {
    match unknown_commands(config).next() {
        Some(problem) => anyhow::bail!("{problem}"),
        None => Ok(()),
    }
}

/// Returns a problem for each name in `restricted_commands` that is not a command. A misspelling
/// would leave the intended command allowed.
fn unknown_commands(config: &config::Node) -> impl Iterator<Item = Problem> {
    let names = config.restricted_commands.iter();
    let unknown = names.filter(|name| by_full_name(name.as_bytes()).is_none());
    unknown.map(|name| {
        let fix = match nearest(name, config::RESTRICTED) {
            Some(known) => format!("did you mean {known}?"),
            None => "use names such as flushall or config|set".into(),
        };
        problem(
            "restricted_commands",
            &format!("unknown command {name:?}; {fix}"),
        )
    })
}

/// Builds a [`Problem`] for the setting `key` from a message of the form "what is wrong; the fix".
fn problem(key: &str, message: &str) -> Problem {
    let parts = message.rsplit_once("; ");
    let (wrong, right) = parts.unwrap_or((message, "correct this before starting the node"));
    Problem {
        key: key.into(),
        wrong: wrong.into(),
        right: right.into(),
    }
}

struct Inspection<'a> {
    config: &'a config::Node,
    purpose: Purpose,
    found: Findings,
}

impl Inspection<'_> {
    /// Records a failure as an error, and returns whether the check passed.
    fn require<T>(&mut self, key: &str, result: Result<T, impl std::fmt::Display>) -> bool {
        if let Err(error) = &result {
            self.found.errors.push(problem(key, &format!("{error:#}")));
        }
        result.is_ok()
    }

    /// Records `problem` as an error if the inspection's purpose is `is_error_for`, and as a
    /// warning otherwise.
    fn report(&mut self, is_error_for: Purpose, problem: Problem) {
        if self.purpose == is_error_for {
            self.found.errors.push(problem);
        } else {
            self.found.warnings.push(problem);
        }
    }

    fn data_dir(&mut self) {
        let config = self.config;
        if !self.require("data_dir", preflight::directory(&config.data_dir)) {
            return;
        }

        // Report the corruption marker only when checking. A starting node reports it itself,
        // before it reads anything else in the directory.
        if let Err(error) = corruption::refuse(&config.data_dir) {
            if self.purpose == Purpose::Check {
                self.found
                    .errors
                    .push(problem("data_dir", &error.to_string()));
            }
            return;
        }

        let claimed = data_dir::is_claimed(&config.data_dir, &config.cluster_id);
        let with_fix = |error| format!("{error:#}; check data_dir and cluster_id");
        self.require("data_dir", claimed.map_err(with_fix));
    }

    fn certificates(&mut self) {
        let config = self.config;
        if config.role != Role::Witness {
            self.pair(("tls_cert", &config.tls_cert), ("tls_key", &config.tls_key));
        }
        let has_ca = self.require("peer_ca", check::certificate(&config.peer_ca));
        let has_cert = self.pair(
            ("peer_cert", &config.peer_cert),
            ("peer_key", &config.peer_key),
        );
        if has_cert && self.require("peer_cert", identity(config)) && has_ca {
            let issued = check::peer_issuer(&config.peer_cert, &config.peer_ca);
            self.require("peer_cert", issued);
        }
    }

    /// Checks a certificate and its key, and returns whether the certificate can be read.
    fn pair(&mut self, cert: (&str, &Path), key: (&str, &Path)) -> bool {
        if !self.require(cert.0, check::certificate(cert.1)) {
            return false;
        }
        let pair = Pair {
            cert: cert.1.into(),
            key: key.1.into(),
        };
        self.require(key.0, check::pair(&pair));
        if let Err(error) = check::validity(cert.1) {
            self.report(Purpose::Check, problem(cert.0, &error.to_string()));
        }
        true
    }

    fn listeners(&mut self) {
        let config = self.config;
        let has_clients = config.role != Role::Witness;
        let all = [
            ("client_addr", has_clients.then_some(config.client_addr)),
            ("peer_addr", Some(config.peer_addr)),
            ("metrics_addr", config.metrics_addr.parse().ok()),
            (
                "insecure_plaintext",
                config.insecure_plaintext.filter(|_| has_clients),
            ),
        ];

        let mut earlier: Vec<(&str, SocketAddr)> = Vec::new();
        for (key, addr) in all.into_iter().filter_map(|(key, addr)| Some((key, addr?))) {
            if let Some((other, _)) = earlier.iter().find(|e| preflight::overlap(e.1, addr)) {
                let message =
                    format!("same port as {other}; use a different port for each listener");
                self.found.errors.push(problem(key, &message));
            } else if self.require(key, preflight::listen_address(addr))
                && preflight::is_in_use(addr)
            {
                let message = format!(
                    "{addr} is in use, perhaps by this node; stop that process or use another port"
                );
                self.report(Purpose::Start, problem(key, &message));
            }
            earlier.push((key, addr));
        }
    }

    fn secrets(&mut self) {
        let config = self.config;
        if let Some(path) = &config.proxy_key_file {
            let with_fix = |error| format!("{error:#}; use the same key file as the gateways");
            self.require("proxy_key_file", Key::read(path).map_err(with_fix));
        }

        let password = config.password.expose();
        if input::trim(password) != password {
            let key = match config.password_file {
                Some(_) => "password_file",
                None => "password",
            };
            let message = "the password starts or ends with white space, which clients must send \
                           too; remove it if that is not intended";
            self.found.warnings.push(problem(key, message));
        }
    }
}

/// Checks that the peer certificate was issued for this node of this cluster.
fn identity(config: &config::Node) -> anyhow::Result<()> {
    let own = Identity::Node(config.node_id);
    let leaf = &files::certificates(&config.peer_cert)?[0];
    anyhow::ensure!(
        Identity::of(leaf, &config.cluster_id).is_ok_and(|found| found == own),
        "{} was issued for {}, not for {}; use this node's certificate, or correct node_id and \
         cluster_id",
        config.peer_cert.display(),
        files::names(&config.peer_cert)?.join(", "),
        own.dns_name(&config.cluster_id)
    );
    Ok(())
}
