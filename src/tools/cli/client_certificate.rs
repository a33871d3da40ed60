//! The flags with which a command presents a client certificate to a service.

use std::path::PathBuf;

use pontoon_net::tls::files::Pair;

#[derive(Debug, clap::Args)]
pub(crate) struct ClientCertificateArgs {
    /// Client certificate, for a service that requests one (PEM)
    #[arg(long, value_name = "FILE", env = "PONTOON_CLIENT_CERT")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM) [default: read from --cert]
    #[arg(
        long,
        value_name = "FILE",
        env = "PONTOON_CLIENT_KEY",
        requires = "cert"
    )]
    key: Option<PathBuf>,
}

impl ClientCertificateArgs {
    pub(crate) fn to_pair(&self) -> Option<Pair> {
        let cert = self.cert.clone()?;
        let key = self.key.clone().unwrap_or_else(|| cert.clone());
        Some(Pair { cert, key })
    }
}
