//! The options for connecting to a running source: its password and TLS.
//!
//! **Invariant**: an error that an option can resolve names that option, and never the password.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, anyhow};

use pontoon_common::input::read_password;
use pontoon_net::tls::files::Pair;
use pontoon_psync::{TlsOptions, Verify};

use crate::cli::redis::{Conn, Uri};

/// The password of the source. It is not a flag, because command lines are visible to other users.
const PASSWORD_VARIABLE: &str = "PONTOON_IMPORT_PASSWORD";

#[derive(Debug, clap::Args)]
pub struct SourceOptions {
    /// File whose first line is the source's password; or set PONTOON_IMPORT_PASSWORD
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// CA certificate that verifies a TLS source (PEM) [default: the system's]
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Client certificate for a TLS source that requires one (PEM)
    #[arg(long, value_name = "FILE")]
    source_cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM) [default: read from --source-cert]
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Server name to request from a TLS source, and to expect in its certificate
    #[arg(long, value_name = "NAME", value_parser = crate::cli::lenient::trimmed)]
    source_sni: Option<String>,
    /// Verify who issued the source's certificate but not its name, as redis-cli does
    #[arg(long)]
    source_skip_name_check: bool,
    /// Do not verify the source's certificate at all
    #[arg(long)]
    source_insecure: bool,
}

impl SourceOptions {
    /// Parses the source, and adds the password if it was given separately.
    pub fn uri(&self, source: &str) -> anyhow::Result<Uri> {
        let password = match &self.source_password_file {
            Some(file) => {
                let unreadable = || format!("cannot read the password from {}", file.display());
                Some(read_password(file).with_context(unreadable)?)
            }
            None => std::env::var(PASSWORD_VARIABLE).ok(),
        };
        let password = password.filter(|password| !password.is_empty());
        Uri::parse_with_password(source, password.as_deref()).context("invalid source")
    }

    /// Connects to `uri`, which is the server that `source` names or one that it refers to.
    pub fn connect(
        &self,
        source: &str,
        uri: &Uri,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        let mut tls = TlsOptions::default();
        tls.ca.clone_from(&self.source_ca);
        tls.server_name.clone_from(&self.source_sni);
        tls.alias = Uri::parse(source).ok().map(|seed| seed.host);
        tls.identity = self.source_cert.as_ref().map(|cert| Pair {
            cert: cert.clone(),
            key: self.source_key.as_ref().unwrap_or(cert).clone(),
        });
        if self.source_insecure || Uri::is_insecure(source) {
            tls.verify = Verify::Nothing;
        } else if self.source_skip_name_check {
            tls.verify = Verify::Issuer;
        }
        Conn::open_with(uri, &tls, tick, halt).map_err(|error| {
            match advice(&format!("{error:#}"), source, uri) {
                Some(advice) => anyhow!("{error:#}; {advice}"),
                None => error,
            }
        })
    }
}

/// What to do about a failure to connect. It goes by the text, because the errors of rustls and
/// of the server arrive wrapped in several ways.
fn advice(error: &str, source: &str, uri: &Uri) -> Option<&'static str> {
    let has = |texts: &[&str]| texts.iter().any(|text| error.contains(text));
    let was_closed = has(&["closed", "reset by peer", "Broken pipe"]);
    Some(if has(&["not valid for name", "NotValidForName"]) {
        "pass --source-skip-name-check to accept any name, as redis-cli does, or --source-sni NAME \
         for the certificate's name, or --source-insecure to skip verification"
    } else if has(&["invalid peer certificate"]) {
        "pass the CA that issued the certificate with --source-ca FILE, or skip verification with \
         --source-insecure (or ?insecure=true in the URI)"
    } else if uri.tls && (was_closed || has(&["received fatal alert"])) {
        "if the source requires a client certificate, pass --source-cert FILE and --source-key FILE"
    } else if uri.tls && has(&["corrupt message", "no reply within"]) {
        "if the source does not use TLS, use redis://"
    } else if was_closed {
        "if the source uses TLS, use rediss://"
    } else if has(&["NOAUTH"]) {
        "put the password in the URI, in PONTOON_IMPORT_PASSWORD or in --source-password-file FILE"
    } else if has(&["WRONGPASS", "invalid password"]) && source.contains('%') {
        "the URI was percent-decoded: write % as %25, or use --source-password-file FILE"
    } else {
        return None;
    })
}
