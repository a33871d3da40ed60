//! The flags that select the service for `pontoon import` and `pontoon export`.

use std::path::PathBuf;

use pontoon_migrate::Service;

use crate::client_certificate::ClientCertificateArgs;

/// The service to import into or export from.
#[derive(Debug, clap::Args)]
pub(super) struct ServiceArgs {
    /// Service URI; alternatively, use --dir
    #[arg(long, value_name = "URI", env = "PONTOON_URI", hide_env_values = true)]
    #[arg(value_parser = crate::lenient::trimmed)]
    service: Option<String>,
    /// CA certificate that verifies the service (PEM)
    #[arg(long, value_name = "FILE", env = "PONTOON_CA")]
    ca: Option<PathBuf>,
    #[command(flatten)]
    certificate: ClientCertificateArgs,
    /// File with a signed token to sign in with; it is read again for each connection
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Cluster directory from which to read the service URI and CA
    #[arg(long, value_name = "DIR", conflicts_with_all = ["service", "ca", "cert", "token_file"])]
    dir: Option<PathBuf>,
    /// Addresses of all shards in order, if this host cannot reach the announced ones
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with = "dir"
    )]
    shard_addresses: Vec<String>,
}

impl ServiceArgs {
    /// Fails for a copy of a cluster directory, whose URI leads to the original.
    pub(super) fn to_service(&self) -> anyhow::Result<Service> {
        Ok(match (&self.service, &self.dir) {
            (Some(uri), _) => Service::Uri {
                uri: uri.clone(),
                ca: self.ca.clone(),
                shard_addresses: self.shard_addresses.clone(),
                identity: self.certificate.to_pair(),
                token_file: self.token_file.clone(),
            },
            (None, Some(dir)) => {
                pontoon_supervisor::refuse_copy(dir)?;
                Service::Directory(dir.clone())
            }
            (None, None) => Service::Unspecified,
        })
    }
}
