//! The flags of `pontoon import` that apply to a running source.

use std::path::PathBuf;

use pontoon_migrate::import::{self, AddressMapping, LiveOptions, SourceOptions};
use pontoon_net::tls::files::Pair;
use pontoon_psync::{TlsOptions, Verify};

/// The environment variable for the source's password. There is no flag for it, because command
/// lines are visible to other users.
const PASSWORD_VARIABLE: &str = "PONTOON_IMPORT_PASSWORD";

#[derive(Debug, clap::Args)]
pub(super) struct ConnectionArgs {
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
    #[arg(long, value_name = "NAME", value_parser = crate::lenient::trimmed)]
    source_sni: Option<String>,
    /// Verify who issued the source's certificate but not its name, as redis-cli does
    #[arg(long)]
    source_skip_name_check: bool,
    /// Do not verify the source's certificate at all
    #[arg(long)]
    source_insecure: bool,
}

impl ConnectionArgs {
    pub(super) fn to_options(&self) -> SourceOptions {
        let mut tls = TlsOptions::default();
        tls.ca.clone_from(&self.source_ca);
        tls.server_name.clone_from(&self.source_sni);
        tls.identity = self.source_cert.as_ref().map(|cert| Pair {
            cert: cert.clone(),
            key: self.source_key.as_ref().unwrap_or(cert).clone(),
        });
        if self.source_insecure {
            tls.verify = Verify::Nothing;
        } else if self.source_skip_name_check {
            tls.verify = Verify::Issuer;
        }

        SourceOptions {
            password_file: self.source_password_file.clone(),
            password: std::env::var(PASSWORD_VARIABLE).ok(),
            tls,
        }
    }
}

/// How a running server is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum Method {
    /// PSYNC, or SCAN if the source refuses PSYNC
    #[default]
    Auto,
    /// Replication only
    Psync,
    /// SCAN and keyspace notifications
    Scan,
}

// A doc comment here would replace the command's description in --help.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct LiveArgs {
    /// How to read a running server
    #[arg(long, value_enum, default_value_t)]
    method: Method,
    /// Confirm that the writers have stopped, if a scanned source cannot show it or be paused
    #[arg(long)]
    writers_stopped: bool,
    /// Connect to TO where a cluster or Sentinel announces FROM (both host:port); repeatable
    #[arg(long, value_name = "FROM=TO", value_parser = AddressMapping::parse)]
    source_address_map: Vec<AddressMapping>,
    /// The primary to import, if the source is a Sentinel that monitors several
    #[arg(long, value_name = "NAME")]
    sentinel_primary: Option<String>,
    /// The Sentinel's own user name; the URI's is for the primary
    #[arg(long, value_name = "NAME", requires = "sentinel_password")]
    sentinel_user: Option<String>,
    /// The Sentinel's own password; the URI's is for the primary
    #[arg(long, value_name = "PASSWORD")]
    #[arg(env = "PONTOON_IMPORT_SENTINEL_PASSWORD", hide_env_values = true)]
    sentinel_password: Option<String>,
}

impl LiveArgs {
    pub(super) fn to_options(&self) -> LiveOptions {
        LiveOptions {
            method: match self.method {
                Method::Auto => import::Method::Auto,
                Method::Psync => import::Method::Psync,
                Method::Scan => import::Method::Scan,
            },
            writers_stopped: self.writers_stopped,
            source_address_map: self.source_address_map.clone(),
            sentinel_primary: self.sentinel_primary.clone(),
            sentinel_user: self.sentinel_user.clone(),
            sentinel_password: self.sentinel_password.clone(),
        }
    }
}
