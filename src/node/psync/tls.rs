//! The TLS client of a connection to a Redis server: which certificates it trusts and presents.
//!
//! Redis servers often have certificates that the Web PKI refuses and OpenSSL accepts: X.509
//! version 1, a self-signed CA certificate used as the server certificate, or a common name without
//! alternative names. These are accepted from an explicitly given CA, never from the system's CAs.
//!
//! Invariant: with [`Verify::Full`], the server must hold the key of an unexpired certificate. That
//! certificate must either be in the CA file itself, or be issued by a trusted CA for the server's
//! name.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use pontoon_net::tls::{Roots, files, provider};

/// How much of a server's certificate is verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Verify {
    /// Verify the certificate's issuer and host name.
    #[default]
    Full,
    /// Verify only the certificate's issuer, as redis-cli does.
    Issuer,
    /// Skip verification. The connection is encrypted, but the server can be impersonated.
    Nothing,
}

/// The TLS options of a connection.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TlsOptions {
    /// A PEM file of trusted CA certificates. `None` uses the system's trust store.
    pub ca: Option<PathBuf>,
    /// A directory of further CA certificates, as OpenSSL reads it. It too replaces the system's.
    pub ca_dir: Option<PathBuf>,
    /// The client's certificate and key.
    pub identity: Option<files::Pair>,
    /// The server name to send with SNI instead of the host name. A certificate for either name is
    /// accepted.
    pub server_name: Option<String>,
    /// Another name that the certificate may have. The nodes of a cluster announce IP addresses,
    /// but usually share a certificate for the name under which the cluster was reached.
    pub alias: Option<String>,
    pub verify: Verify,
}

impl TlsOptions {
    /// Starts a session with `host`.
    pub(crate) fn session(&self, host: &str) -> anyhow::Result<ClientConnection> {
        let name_of = |name: &str| {
            // The zone of an IPv6 address is not part of any certificate.
            let name = name.split('%').next().unwrap_or_default();
            let parsed = ServerName::try_from(name.to_string());
            parsed.with_context(|| format!("invalid server name {name:?}"))
        };
        let requested = name_of(self.server_name.as_deref().unwrap_or(host))?;
        let others = [Some(host), self.alias.as_deref()].into_iter().flatten();

        let mut roots = Roots::default();
        let mut given = Vec::new();
        if self.ca.is_some() || self.ca_dir.is_some() {
            let in_dir = self.ca_dir.as_deref().map(files::hashed).transpose()?;
            for path in self.ca.iter().chain(in_dir.iter().flatten()) {
                given.extend(files::authorities(path)?);
            }
            roots.add_parsable(given.clone());
        } else if self.verify != Verify::Nothing {
            roots.add_parsable(rustls_native_certs::load_native_certs().certs);
        }
        let verifier = Verifier {
            roots: roots.into_authorities(),
            given,
            names: others.filter_map(|name| name_of(name).ok()).collect(),
            verify: self.verify,
            algorithms: provider().signature_verification_algorithms,
        };

        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match &self.identity {
            Some(pair) => {
                let identity = SingleCertAndKey::from(files::client_identity(pair)?);
                builder.with_client_cert_resolver(Arc::new(identity))
            }
            None => builder.with_no_client_auth(),
        };
        Ok(ClientConnection::new(Arc::new(config), requested)?)
    }
}

#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    /// The certificates in the user's CA file; empty if no CA file was given.
    given: Vec<CertificateDer<'static>>,
    /// Host names that the certificate may have instead of the name sent with SNI.
    names: Vec<ServerName<'static>>,
    verify: Verify,
    algorithms: WebPkiSupportedAlgorithms,
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let parsed = x509_parser::parse_x509_certificate(der);
    Ok(parsed.map_err(|_| CertificateError::BadEncoding)?.1)
}

fn is_v1(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() == X509Version::V1
}

fn check_dates(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let validity = certificate.validity();
    let now = now.as_secs().cast_signed();
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet.into())
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired.into())
    } else {
        Ok(())
    }
}

/// Whether the key of `signer` made `signature` with one of the algorithms.
fn has_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    let mut algorithms = algorithms.iter();
    algorithms.any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

impl Verifier {
    /// Verifies a server certificate that the Web PKI rejects because it is X.509 version 1 or a CA
    /// certificate. Its issuer must be in the CA file.
    fn check_issuer(&self, leaf: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
        check_dates(leaf, now)?;
        let may_serve = leaf.extended_key_usage().is_ok_and(|usage| {
            usage.is_none_or(|usage| usage.value.server_auth || usage.value.any)
        });
        if !may_serve {
            return Err(CertificateError::InvalidPurpose.into());
        }

        let message = leaf.tbs_certificate.as_ref();
        let signature = &leaf.signature_value.data;
        let mut issuers = self.given.iter().filter_map(|der| parse(der).ok());
        let issuer = issuers.find(|issuer| {
            let is_root = issuer.subject().as_raw() == issuer.issuer().as_raw();
            (issuer.is_ca() || is_v1(issuer) && is_root)
                && matches!(issuer.name_constraints(), Ok(None))
                && issuer.subject().as_raw() == leaf.issuer().as_raw()
                && has_signed(issuer, self.algorithms.all, message, signature)
        });
        check_dates(&issuer.ok_or(CertificateError::UnknownIssuer)?, now)
    }

    fn check_name(&self, der: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        let leaf = parse(der)?;
        if self.given.is_empty() || !matches!(leaf.subject_alternative_name(), Ok(None)) {
            return verify_server_name(&ParsedCertificate::try_from(der)?, name);
        }

        let common = leaf.subject().iter_common_name();
        let common: Vec<&str> = common.filter_map(|name| name.as_str().ok()).collect();
        let wanted = name.to_str();
        if common.iter().any(|name| name.eq_ignore_ascii_case(&wanted)) {
            return Ok(());
        }
        Err(CertificateError::NotValidForNameContext {
            expected: name.to_owned(),
            presented: common.iter().map(|name| format!("{name:?}")).collect(),
        }
        .into())
    }

    /// Verifies the handshake's signature. Handles X.509 version 1 certificates, which rustls
    /// cannot parse, and uses `default_check` for all others.
    fn check_handshake(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
        default_check: impl FnOnce() -> Result<HandshakeSignatureValid, Error>,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.verify == Verify::Nothing {
            return Ok(HandshakeSignatureValid::assertion());
        }
        let leaf = parse(der)?;
        if !is_v1(&leaf) {
            return default_check();
        }

        let mut schemes = self.algorithms.mapping.iter();
        match schemes.find(|(scheme, _)| *scheme == signed.scheme) {
            Some((_, all)) if has_signed(&leaf, all, message, signed.signature()) => {
                Ok(HandshakeSignatureValid::assertion())
            }
            _ => Err(CertificateError::BadSignature.into()),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        requested: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verify == Verify::Nothing {
            return Ok(ServerCertVerified::assertion());
        }

        let leaf = parse(der)?;
        if self.given.iter().any(|given| given[..] == der[..]) {
            // The CA file pins this exact certificate, so the issuer and name need no check.
            return check_dates(&leaf, now).map(|()| ServerCertVerified::assertion());
        }

        if is_v1(&leaf) || leaf.is_ca() {
            self.check_issuer(&leaf, now)?;
        } else {
            let parsed = ParsedCertificate::try_from(der)?;
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                all,
            )?;
        }

        let mut others = self.names.iter();
        if self.verify == Verify::Full && !others.any(|name| self.check_name(der, name).is_ok()) {
            self.check_name(der, requested)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let default_check =
            || crypto::verify_tls12_signature(message, der, signed, &self.algorithms);
        self.check_handshake(message, der, signed, default_check)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let default_check =
            || crypto::verify_tls13_signature(message, der, signed, &self.algorithms);
        self.check_handshake(message, der, signed, default_check)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
