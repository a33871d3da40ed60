//! The certificates by which a TLS client verifies a server.
//!
//! webpki takes every root for a CA, whatever its extensions say. Invariant: here, a certificate
//! that is not a CA vouches only for itself, so its holder cannot issue certificates for others.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};
use x509_parser::x509::X509Version;

use super::provider;

/// Trusted CAs, and servers' own self-signed certificates.
#[derive(Debug, Clone)]
pub struct Roots {
    authorities: RootCertStore,
    pinned: Vec<CertificateDer<'static>>,
}

impl Default for Roots {
    fn default() -> Roots {
        Roots {
            authorities: RootCertStore::empty(),
            pinned: Vec::new(),
        }
    }
}

impl Roots {
    /// Reads CAs in any form that `pontoon_pem` accepts.
    pub fn parse(text: &str) -> anyhow::Result<Roots> {
        let mut roots = Roots::default();
        for certificate in pontoon_pem::server_authorities(text.as_bytes())? {
            roots.add(certificate)?;
        }
        Ok(roots)
    }

    /// Trusts a certificate. Fails if it is corrupt.
    pub(crate) fn add(
        &mut self,
        certificate: CertificateDer<'static>,
    ) -> Result<(), rustls::Error> {
        if may_issue(&certificate) {
            return self.authorities.add(certificate);
        }
        RootCertStore::empty().add(certificate.clone())?;
        self.pinned.push(certificate);
        Ok(())
    }

    /// Trusts those of the certificates that are not corrupt, as suits a system's store.
    pub fn add_parsable(&mut self, certificates: Vec<CertificateDer<'static>>) {
        for certificate in certificates {
            let _ = self.add(certificate);
        }
    }

    /// Whether nothing is trusted.
    pub fn is_empty(&self) -> bool {
        self.authorities.is_empty() && self.pinned.is_empty()
    }

    /// Only the CAs.
    pub fn into_authorities(self) -> RootCertStore {
        self.authorities
    }

    /// Completes a client's configuration, so that it verifies servers by these roots.
    pub fn configure(
        self,
        builder: rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier>,
    ) -> rustls::ConfigBuilder<rustls::ClientConfig, rustls::client::WantsClientCert> {
        builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
    }
}

/// Whether a trusted certificate may issue others. As in OpenSSL, one without basic constraints may
/// do so if it has the key usage for it, or is a root of X.509 version 1.
fn may_issue(der: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else {
        return false;
    };
    let (Ok(constraints), Ok(usage)) = (certificate.basic_constraints(), certificate.key_usage())
    else {
        return false;
    };

    let is_old_root = certificate.version() == X509Version::V1
        && certificate.subject().as_raw() == certificate.issuer().as_raw();
    let is_ca = constraints.map_or(is_old_root || usage.is_some(), |found| found.value.ca);
    is_ca && usage.is_none_or(|usage| usage.value.key_cert_sign())
}

impl ServerCertVerifier for Roots {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = provider().signature_verification_algorithms.all;
        let verify = |roots: &RootCertStore, chain: &[CertificateDer<'_>]| {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, algorithms)
        };

        let mut verified = verify(&self.authorities, intermediates);
        if verified.is_err() && self.pinned.iter().any(|pinned| pinned[..] == leaf[..]) {
            let mut itself = RootCertStore::empty();
            itself.add(leaf.clone())?;
            verified = verify(&itself, &[]);
        }
        verified?;

        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls12_signature(message, leaf, signed, &algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature(message, leaf, signed, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
