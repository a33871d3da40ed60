//! Finds the mistakes in certificate files that would otherwise show only at a handshake.
//!
//! Invariant: every error names the file and suggests a fix. Only [`validity`] checks a
//! certificate's dates. It is separate because an expired certificate can be replaced without a
//! restart.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;

use pontoon_common::time::stamp;

use super::files::{self, Pair};
use super::{Error, provider};

/// Checks that a file holds at least one well-formed certificate.
pub fn certificate(path: &Path) -> anyhow::Result<()> {
    let chain = files::certificates(path).map_err(explain)?;
    ensure!(
        chain.iter().all(|der| files::validity(der).is_some()),
        "{} contains a corrupt certificate; copy the file again",
        path.display()
    );
    Ok(())
}

/// Checks that both files can be read, and that the key belongs to the certificate.
pub fn pair(pair: &Pair) -> anyhow::Result<()> {
    certificate(&pair.cert)?;
    let cert = pair.cert.display();
    let key = pair.key.display();

    match pair.load() {
        Ok(_) => Ok(()),
        Err(Error::Unusable {
            source: rustls::Error::InconsistentKeys(_),
            ..
        }) => bail!(files::mismatch(pair)),
        Err(Error::Unusable { source, .. }) => bail!(
            "cannot use {cert} with the key {key}: {source}; use an X.509 version 3 certificate \
             with an RSA, ECDSA or Ed25519 key"
        ),
        Err(error) => Err(explain(error)),
    }
}

/// Checks that the first certificate of a file is valid now.
pub fn validity(path: &Path) -> anyhow::Result<()> {
    validity_at(path, UnixTime::now().as_secs())
}

fn validity_at(path: &Path, now: u64) -> anyhow::Result<()> {
    let (start, end) = period(&files::certificates(path).map_err(explain)?[0]);
    let path = path.display();
    let format_time = |seconds: u64| stamp(seconds * 1000);
    ensure!(
        now <= end,
        "{path} expired at {}; renew it",
        format_time(end)
    );
    ensure!(
        now >= start,
        "{path} is not valid before {}; check this host's clock",
        format_time(start)
    );
    Ok(())
}

/// Checks that `cert` (a node, gateway or admin certificate) is accepted by peers that trust `ca`.
pub fn peer_issuer(cert: &Path, ca: &Path) -> anyhow::Result<()> {
    let chain = files::certificates(cert).map_err(explain)?;
    let roots = Arc::new(files::cluster_roots(ca).map_err(explain)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build()?;
    let verified =
        verifier.verify_client_cert(&chain[0], &chain[1..], nearest_valid_time(&chain[0]));
    verified.map(drop).map_err(|error| {
        let cert = cert.display();
        let ca = ca.display();
        anyhow!("the CA {ca} does not accept {cert} ({error}); use a certificate that it issued")
    })
}

/// Checks that clients that trust `ca` accept the certificate for `host`.
pub fn server_issuer(cert: &Path, ca: &Path, host: &str) -> anyhow::Result<()> {
    let chain = files::certificates(cert).map_err(explain)?;
    let roots = files::roots(ca).map_err(explain)?;
    let name = ServerName::try_from(host.trim_matches(['[', ']']))
        .with_context(|| format!("invalid host {host:?}"))?;

    let now = nearest_valid_time(&chain[0]);
    let verified = roots.verify_server_cert(&chain[0], &chain[1..], &name, &[], now);
    verified.map(drop).map_err(|error| {
        anyhow!(
            "clients may reject {} ({error}); use a certificate that {} issued for {host}",
            cert.display(),
            ca.display()
        )
    })
}

/// The start and end of a certificate's validity, in Unix seconds.
fn period(der: &CertificateDer<'_>) -> (u64, u64) {
    let (start, end) = files::validity(der).unwrap_or_default();
    (start.try_into().unwrap_or(0), end.try_into().unwrap_or(0))
}

/// Returns the current time, clamped to the certificate's validity period, so that a chain check
/// does not fail on that certificate's dates.
fn nearest_valid_time(der: &CertificateDer<'_>) -> UnixTime {
    let (start, end) = period(der);
    let seconds = UnixTime::now().as_secs().min(end).max(start);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

fn explain(error: Error) -> anyhow::Error {
    match error {
        Error::Io { path, cause } => anyhow!(
            "cannot read {}: {cause}; specify a PEM file that this user can read",
            path.display()
        ),
        other => anyhow!("{other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::ca::Authority;

    /// Creates a CA in `dir`, and issues a server certificate and a node certificate.
    fn issue(dir: &Path) -> (Authority, Pair, Pair) {
        let authority = Authority::create(dir, "test").unwrap();
        let server = authority.issue_server(&[]).unwrap();
        let node = authority.issue_node("c-1", 1).unwrap();
        let [server, node] = [(server, "server"), (node, "node")].map(|(issued, name)| {
            let (cert, key) = issued.write(dir, name).unwrap();
            Pair { cert, key }
        });
        (authority, server, node)
    }

    fn assert_rejected(result: anyhow::Result<()>, reason: &str) {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    #[test]
    fn missing_foreign_and_expired_files_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, server, node) = issue(&dir.path().join("one"));
        let (other, ..) = issue(&dir.path().join("other"));
        let ca = authority.cert_path();
        pair(&server).unwrap();
        validity(&server.cert).unwrap();
        peer_issuer(&node.cert, &ca).unwrap();
        server_issuer(&server.cert, &ca, "[::1]").unwrap();

        let cert = server.cert.clone();
        let key = node.key.clone();
        assert_rejected(pair(&Pair { cert, key }), "node.key is not the private key");
        assert_rejected(certificate(&dir.path().join("missing.pem")), "cannot read");
        assert_rejected(certificate(&server.key), "no certificate found");
        assert_rejected(validity_at(&ca, u64::from(u32::MAX)), "expired at");
        assert_rejected(validity_at(&ca, 0), "is not valid before");
        assert_rejected(
            peer_issuer(&node.cert, &other.cert_path()),
            "does not accept",
        );
        assert_rejected(server_issuer(&server.cert, &ca, "cache.test"), "may reject");
    }

    #[test]
    fn files_saved_on_windows_or_pasted_with_indentation_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, server, _) = issue(dir.path());
        let resaved = |text: &str| format!("\u{feff}{}", text.replace('\n', " \r\n  "));
        for path in [&server.cert, &server.key] {
            let text = resaved(&std::fs::read_to_string(path).unwrap());
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            std::fs::write(path, bytes).unwrap();
        }
        pair(&server).unwrap();

        let bundle = dir.path().join("bundle.pem");
        std::fs::write(&bundle, resaved(authority.cert_pem()).repeat(2)).unwrap();
        assert_eq!(files::certificates(&bundle).unwrap().len(), 2);
        std::fs::write(
            &bundle,
            [&b"# Soci\xe9t\xe9\n"[..], authority.cert_pem().as_bytes()].concat(),
        )
        .unwrap();
        assert_eq!(files::certificates(&bundle).unwrap().len(), 1);
    }
}
