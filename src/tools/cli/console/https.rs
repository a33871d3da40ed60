//! The flags that say how clients reach the console, and the choice of its certificate.
//!
//! **Invariant**: the built-in certificate, which the console's CA issues, stays available beside
//! that of `--tls-cert`, so `pontoon service --dir` does not depend on the operator's files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use rustls::ServerConfig;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use pontoon_console_controller::proxy;
use pontoon_net::tls::check;
use pontoon_net::tls::client::Certificate;
use pontoon_net::tls::files::{self, Pair};

/// The ALPN name with which a client asks for the built-in certificate. The host name alone cannot
/// decide this, because both certificates may cover it.
pub(crate) const BUILT_IN_ALPN: &[u8] = b"pontoon-console-ca";

// A doc comment here would replace the command's description.
#[derive(Debug, clap::Args)]
pub(super) struct HttpsArgs {
    /// URL at which users open the console, such as https://console.example.com
    #[arg(long, value_name = "URL", env = "PONTOON_PUBLIC_URL")]
    public_url: Option<String>,
    /// IP address or CIDR block of a reverse proxy that sets X-Forwarded-For (repeatable, or
    /// separated by commas)
    #[arg(long, value_name = "CIDR", env = "PONTOON_TRUSTED_PROXY")]
    trusted_proxy: Vec<String>,
    /// Certificate chain (PEM) of the console, reloaded when it changes [default: one from the
    /// console's own CA]
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_key",
        env = "PONTOON_CONSOLE_TLS_CERT"
    )]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) of --tls-cert
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_cert",
        env = "PONTOON_CONSOLE_TLS_KEY"
    )]
    tls_key: Option<PathBuf>,
}

impl HttpsArgs {
    /// Validates the public URL and the trusted proxies.
    pub(super) fn proxy_options(&self) -> anyhow::Result<proxy::Options> {
        proxy::Options::parse(self.public_url.as_deref(), &self.trusted_proxy)
    }

    /// The operator's certificate and key, if any.
    pub(super) fn pair(&self) -> Option<Pair> {
        Some(Pair {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
        })
    }

    fn public_host(&self) -> Option<String> {
        let options = self.proxy_options().ok()?;
        let host = options.public_url()?.host_str()?;
        Some(host.trim_matches(['[', ']']).to_string())
    }

    /// Checks that browsers can accept the operator's certificate now.
    pub(super) fn check_certificate(&self) -> anyhow::Result<()> {
        let Some(pair) = self.pair() else {
            return Ok(());
        };
        check::validity(&pair.cert).context("--tls-cert")?;

        // This is only a warning, because an undeclared proxy may serve the public URL.
        if let Some(host) = self.public_host()
            && self.trusted_proxy.is_empty()
            && !covers(&pair.load()?, &host)
        {
            tracing::warn!("--tls-cert does not cover {host}, the host of --public-url");
        }
        Ok(())
    }

    /// Adds the public URL's host to the `names` for the built-in certificate in the file `cert`.
    /// If `names` is empty, the certificate's existing names are kept.
    pub(super) fn built_in_names(&self, names: &[String], cert: &Path) -> Vec<String> {
        let mut names = names.to_vec();
        if let Some(host) = self.public_host() {
            if names.is_empty() {
                names = files::names(cert).unwrap_or_default();
            }
            names.push(host);
        }
        names
    }

    /// Builds the listener's TLS configuration, and starts to watch the operator's files.
    pub(super) fn server_config(
        &self,
        built_in: &Arc<Certificate>,
    ) -> anyhow::Result<Arc<ServerConfig>> {
        let mut config = built_in.server_config()?;
        if let Some(pair) = self.pair() {
            let external = Certificate::open(pair).context("--tls-cert")?;
            let _reloading = files::watch(&external, files::POLL_EVERY);
            let built_in = built_in.clone();
            Arc::make_mut(&mut config).cert_resolver = Arc::new(Resolver { built_in, external });
        }
        Ok(config)
    }
}

/// Presents the operator's certificate, unless the client asks for the built-in one or uses a name
/// that only the built-in one covers.
struct Resolver {
    built_in: Arc<Certificate>,
    external: Arc<Certificate>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let built_in = self.built_in.current();
        let external = self.external.current();
        let is_requested = hello
            .alpn()
            .is_some_and(|mut names| names.any(|name| name == BUILT_IN_ALPN));
        let use_built_in = match hello.server_name() {
            Some(host) => covers(&built_in, host) && (is_requested || !covers(&external, host)),
            None => is_requested,
        };
        Some(if use_built_in { built_in } else { external })
    }
}

fn covers(certificate: &CertifiedKey, host: &str) -> bool {
    let leaf = certificate
        .end_entity_cert()
        .and_then(ParsedCertificate::try_from);
    match (leaf, ServerName::try_from(host)) {
        (Ok(leaf), Ok(name)) => rustls::client::verify_server_name(&leaf, &name).is_ok(),
        _ => false,
    }
}
