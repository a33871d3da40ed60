//! Starts a supervisor as a separate process, and converts [`SpecOverrides`] to its command-line
//! flags.
//!
//! Invariant: the supervisor outlives its caller. It runs in its own process group and does not
//! depend on the pipe through which it reports its start.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::io::{AsyncBufReadExt, BufReader};

use pontoon_net::outbound;

use crate::self_exec::{self, Report};
use crate::spec::{ExternalCert, SpecOverrides};
use crate::{Error, region};

/// How long a supervisor may take to start its processes.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The host name that clients connect to, and the TLS certificate that the cluster presents to
/// them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Endpoint {
    /// The saved or default host, with a certificate from the cluster's own CA.
    #[default]
    Default,
    /// This host, with a certificate from the cluster's own CA.
    Host(String),
    /// A certificate that the user supplies, and a host name that it is valid for.
    External(ExternalCert),
}

impl Endpoint {
    /// The host in the service URI, if one was chosen.
    pub fn host(&self) -> Option<&str> {
        match self {
            Endpoint::Default => None,
            Endpoint::Host(host) | Endpoint::External(ExternalCert { host, .. }) => Some(host),
        }
    }

    /// The user-supplied certificate, if there is one.
    pub fn cert(&self) -> Option<&ExternalCert> {
        match self {
            Endpoint::External(cert) => Some(cert),
            _ => None,
        }
    }

    /// Checks that the certificate can be used, and makes its paths absolute.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn checked(self) -> Result<Endpoint, Error> {
        match self {
            Endpoint::External(cert) => Ok(Endpoint::External(cert.checked()?)),
            other => Ok(other),
        }
    }

    /// The `--service-*` flags that select this endpoint.
    pub fn to_args(&self) -> Vec<String> {
        let mut flags = Flags::default();
        flags.endpoint(self.host(), self.cert());
        let text = |flag: &OsString| flag.to_string_lossy().into_owned();
        flags.0.iter().map(text).collect()
    }

    /// The reverse of [`Endpoint::to_args`]. A value may also follow its flag as a separate word.
    ///
    /// # Errors
    /// Fails if a flag is unknown or lacks a value, or if only some of the four flags that an
    /// external certificate needs are given.
    pub fn from_args(args: &[String]) -> anyhow::Result<Endpoint> {
        let mut host = None;
        let mut cert = None;
        let mut key = None;
        let mut ca = None;

        let mut args = args.iter().map(String::as_str);
        while let Some(arg) = args.next() {
            let pair = arg.split_once('=').or_else(|| Some((arg, args.next()?)));
            match pair.with_context(|| format!("{arg} requires a value"))? {
                ("--service-host", value) => host = Some(value.to_string()),
                ("--service-cert", value) => cert = Some(value.into()),
                ("--service-key", value) => key = Some(value.into()),
                ("--service-ca", value) => ca = Some(value.into()),
                (flag, _) => {
                    bail!("unknown flag {flag}; expected --service-host, -cert, -key or -ca")
                }
            }
        }

        Ok(match (host, cert, key, ca) {
            (host, None, None, None) => host.map_or(Endpoint::Default, Endpoint::Host),
            (Some(host), Some(cert), Some(key), Some(ca)) => Endpoint::External(ExternalCert {
                cert,
                key,
                ca,
                host,
            }),
            _ => bail!("--service-cert requires --service-key, --service-ca and --service-host"),
        })
    }
}

/// A command line under construction.
#[derive(Default)]
struct Flags(Vec<OsString>);

impl Flags {
    fn add(&mut self, name: &str, value: Option<impl AsRef<OsStr>>) {
        if let Some(value) = value {
            let mut flag = OsString::from(format!("--{name}="));
            flag.push(value);
            self.0.push(flag);
        }
    }

    fn display(&mut self, name: &str, value: Option<impl ToString>) {
        self.add(name, value.map(|value| value.to_string()));
    }

    fn endpoint(&mut self, host: Option<&str>, cert: Option<&ExternalCert>) {
        self.add("service-cert", cert.map(|c| &c.cert));
        self.add("service-key", cert.map(|c| &c.key));
        self.add("service-ca", cert.map(|c| &c.ca));
        self.add("service-host", host.or(cert.map(|c| c.host.as_str())));
    }
}

impl SpecOverrides {
    /// The flags of `pontoon cluster start` that select these overrides.
    pub fn to_args(&self) -> Vec<OsString> {
        // Destructured, so that a new field cannot be forgotten here.
        let SpecOverrides {
            check: _,
            plan,
            port,
            replica_port,
            memory_mib,
            bind,
            unrestricted,
            settings,
            console,
            program,
            name,
            given,
            service_host,
            cpu_percent,
            disk_mib,
            engines,
            disk_key,
        } = self;

        let mut flags = Flags::default();
        flags.add("plan", plan.map(crate::Plan::name));
        flags.display("port", *port);
        flags.display("replica-port", *replica_port);
        flags.display("memory", *memory_mib);
        flags.display("bind", *bind);
        flags.display("console", *console);
        flags.display("cpu-percent", *cpu_percent);
        flags.display("disk", *disk_mib);
        flags.add("program", program.as_ref());
        flags.add("engines", engines.as_ref());
        flags.add("name", Some(name).filter(|name| !name.is_empty()));
        flags.endpoint(service_host.as_deref(), given.as_ref());
        flags
            .0
            .extend(disk_key.iter().map(|key| key.to_arg().into()));
        for (key, value) in settings {
            flags.add("set", Some(format!("{key}={value}")));
        }
        flags
            .0
            .extend(unrestricted.then(|| "--unrestricted".into()));
        flags.0
    }
}

/// Starts the supervisor of `dir` and waits until it has written `service.json`. If `dir` holds a
/// shard, the service's other shards are not started, unless the service has a bundled console.
pub(crate) async fn spawn(dir: &Path, overrides: &SpecOverrides) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let stderr_path = dir.join("printed.log");
    let stderr = File::create(&stderr_path).with_context(|| stderr_path.display().to_string())?;

    let mut command = self_exec::command()?;
    command.args(["cluster", "start", "--dir"]).arg(dir);
    let has_console = crate::spec::require(dir).is_ok_and(|spec| spec.console_port != 0);
    if crate::shards::root_of(dir).is_some() && !has_console {
        command.arg("--single-shard");
    }
    // Unlike standard error, this log is rotated: a supervisor may run for years.
    command.arg("--log-file").arg(dir.join("supervisor.log"));
    command.args(overrides.to_args()).stderr(stderr);
    // The nodes inherit the variable from the supervisor.
    if let Some(list) = outbound::Policy::current().to_variable() {
        command.env(outbound::VARIABLE, list);
    }
    let child = command.process_group(0).kill_on_drop(false).spawn();
    let mut child = child.context("cannot start the supervisor")?;
    let stdout = child.stdout.take().context("the supervisor has no pipe")?;

    let started = async {
        let mut lines = BufReader::new(stdout).lines();
        let mut reported = None;
        // Only the JSON status reports are used. The supervisor's other output is discarded and
        // never logged, because it contains the password.
        while let Some(line) = lines.next_line().await? {
            match Report::parse(&line) {
                Some(Report::Started) => return anyhow::Ok(()),
                Some(Report::Failed { error }) => reported = Some(error),
                None => {}
            }
        }

        let status = child.wait().await?;
        let stderr = std::fs::read(&stderr_path).unwrap_or_default();
        let crashed = || self_exec::exited("the supervisor", status, &stderr);
        Err(reported.unwrap_or_else(crashed).into())
    };

    let started = {
        let mut started = std::pin::pin!(started);
        loop {
            // A standby's copy takes as long as its source's data needs.
            let is_copying = region::awaits_first_copy(dir)
                || region::interrupted_switch(dir).is_ok_and(|peer| peer.is_some());
            match tokio::time::timeout(START_TIMEOUT, &mut started).await {
                Err(_) if is_copying => {}
                result => break result,
            }
        }
    };
    // Reaps the supervisor if it exits before this process does.
    tokio::spawn(async move { child.wait().await });
    started.map_err(|_| Error::TimedOut {
        operation: "starting the supervisor".into(),
        seconds: START_TIMEOUT.as_secs(),
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_survives_its_flags() {
        let external = Endpoint::External(ExternalCert {
            cert: "/tls/a=b.pem".into(),
            key: "/tls/key.pem".into(),
            ca: "/tls/ca.pem".into(),
            host: "cache.example.com".into(),
        });
        for endpoint in [Endpoint::Default, Endpoint::Host("h".into()), external] {
            assert_eq!(Endpoint::from_args(&endpoint.to_args()).unwrap(), endpoint);
        }

        let parse = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(ToString::to_string).collect();
            Endpoint::from_args(&words).map_err(|error| error.to_string())
        };
        assert_eq!(
            parse(&["--service-host", "h"]),
            Ok(Endpoint::Host("h".into()))
        );

        for (word, expected) in [
            ("--service-host", "requires a value"),
            ("--service-cert=c", "requires --service-key"),
            ("--port=1", "unknown flag --port"),
        ] {
            assert!(parse(&[word]).unwrap_err().contains(expected), "{word}");
        }
    }
}
