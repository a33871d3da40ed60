//! Decides whether a client's certificate is trusted, and which user names it contains.
//!
//! Invariant: a certificate that the cluster's own CA has issued is never trusted, even if that CA
//! is subordinate to a trusted one. Every node has such a certificate.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{GeneralName, X509Certificate};

use pontoon_common::input;

/// The bytes of the certificates that a client presents.
pub const CHAIN_LEN_MAX: usize = 16 * 1024;

/// Why a value of `tls-client-ca` or `tls-client-crl` is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPem {
    #[error("expected PEM text with -----BEGIN {0}-----; give the file's content, not its name")]
    Missing(&'static str),
    #[error("the text contains a private key; remove it")]
    PrivateKey,
    #[error("PEM section {0} is incomplete or corrupt")]
    Corrupt(usize),
    #[error("PEM section {0} does not start with -----BEGIN {1}-----; remove it")]
    Unexpected(usize, &'static str),
}

/// Decodes PEM text whose sections must all have one kind.
fn sections(
    text: &str,
    kind: SectionKind,
    label: &'static str,
) -> Result<Vec<Vec<u8>>, InvalidPem> {
    if text.contains("PRIVATE KEY-----") {
        return Err(InvalidPem::PrivateKey);
    }

    // Text that was copied from YAML is indented, and joined files each have a byte order mark.
    let lines: Vec<&str> = text.lines().map(input::trim).collect();
    let text = lines.join("\n");

    let mut found = Vec::new();
    for (section, number) in <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes()).zip(1..) {
        match section.map_err(|_| InvalidPem::Corrupt(number))? {
            (own, der) if own == kind => found.push(der),
            _ => return Err(InvalidPem::Unexpected(number, label)),
        }
    }
    if found.is_empty() && !text.trim().is_empty() {
        return Err(InvalidPem::Missing(label));
    }
    // The parser skips a section whose first or last line is malformed.
    if text.matches("-----BEGIN").count() != found.len() {
        return Err(InvalidPem::Corrupt(found.len() + 1));
    }
    Ok(found)
}

fn parse_certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(x509_parser::parse_x509_certificate(der).ok()?.1)
}

/// The last Unix second in which a certificate is valid.
fn expiry_s(der: &[u8]) -> u64 {
    let parsed = parse_certificate(der);
    let time = parsed.map_or(0, |parsed| parsed.validity().not_after.timestamp());
    u64::try_from(time).unwrap_or(0)
}

/// How a revocation list names a certificate.
#[derive(Clone)]
struct Serial {
    issuer: Vec<u8>,
    number: Vec<u8>,
}

impl Serial {
    fn of(der: &[u8]) -> Option<Serial> {
        parse_certificate(der).map(|certificate| Serial {
            issuer: certificate.issuer().as_raw().to_vec(),
            number: certificate.serial.to_bytes_be(),
        })
    }
}

/// A list of trusted CAs.
#[derive(Clone, Default)]
pub struct Authorities(Vec<Authority>);

#[derive(Clone)]
struct Authority {
    serial: Option<Serial>,
    anchor: TrustAnchor<'static>,
    expires_s: u64,
}

impl Authorities {
    /// Parses PEM text. An empty text has no CAs.
    pub fn parse(text: &str) -> Result<Authorities, InvalidPem> {
        let sections = sections(text, SectionKind::Certificate, "CERTIFICATE")?;
        Authorities::from_der(sections.into_iter().map(CertificateDer::from).collect())
    }

    pub fn from_der(certificates: Vec<CertificateDer<'static>>) -> Result<Authorities, InvalidPem> {
        let mut authorities = Vec::new();
        for (der, number) in certificates.into_iter().zip(1..) {
            let anchor = webpki::anchor_from_trusted_cert(&der);
            let anchor = anchor.map_err(|_| InvalidPem::Corrupt(number))?.to_owned();
            authorities.push(Authority {
                expires_s: expiry_s(&der),
                serial: Serial::of(&der),
                anchor,
            });
        }
        Ok(Authorities(authorities))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn anchors(&self) -> Vec<TrustAnchor<'static>> {
        self.0.iter().map(|ca| ca.anchor.clone()).collect()
    }

    /// Whether the two lists have a CA's key in common.
    pub fn overlaps(&self, other: &Authorities) -> bool {
        let mut keys = self.0.iter().map(|ca| &ca.anchor.subject_public_key_info);
        keys.any(|key| other.with_key(key).next().is_some())
    }

    fn with_key<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Authority> {
        let has_key = move |ca: &&Authority| *ca.anchor.subject_public_key_info == *key;
        self.0.iter().filter(has_key)
    }
}

/// The serial numbers of the revoked certificates, by the name of their issuer.
///
/// The lists' signatures and dates are not checked: whoever can set a list can also set the CAs,
/// and a list that has become outdated must not lock every client out.
#[derive(Clone, Default)]
pub struct Revocations(HashMap<Vec<u8>, HashSet<Vec<u8>>>);

impl Revocations {
    /// Parses PEM text with any number of certificate revocation lists.
    pub fn parse(text: &str) -> Result<Revocations, InvalidPem> {
        let mut revocations = Revocations::default();
        for (der, number) in sections(text, SectionKind::Crl, "X509 CRL")?
            .iter()
            .zip(1..)
        {
            let parsed = x509_parser::parse_x509_crl(der);
            let (_, list) = parsed.map_err(|_| InvalidPem::Corrupt(number))?;

            let serials = revocations.0.entry(list.issuer().as_raw().to_vec());
            let revoked = list.iter_revoked_certificates();
            let revoked = revoked.map(|certificate| certificate.serial().to_bytes_be());
            serials.or_default().extend(revoked);
        }
        Ok(revocations)
    }

    fn contains(&self, serial: Option<&Serial>) -> bool {
        serial.is_some_and(|serial| {
            let numbers = self.0.get(&serial.issuer);
            numbers.is_some_and(|numbers| numbers.contains(&serial.number))
        })
    }
}

/// Why a client's certificate is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the certificate has been revoked")]
    Revoked,
    #[error("the certificate has expired")]
    Expired,
    #[error("the certificate was not issued by a valid CA in tls-client-ca")]
    UnknownIssuer,
    #[error("the cluster's own CA has issued the certificate")]
    ClusterAuthority,
    #[error("the certificate chain is empty, or larger than 16 KiB")]
    Size,
    #[error(
        "the certificate's signature algorithm is not supported; sign it with RSA PKCS #1, P-256 \
         or P-384 and with SHA-256 or SHA-384, or with Ed25519"
    )]
    Algorithm,
    #[error("the certificate is not a valid X.509 version 3 client certificate ({0})")]
    Invalid(webpki::Error),
}

impl From<webpki::Error> for Refusal {
    fn from(error: webpki::Error) -> Refusal {
        match error {
            webpki::Error::CertExpired { .. } => Refusal::Expired,
            webpki::Error::UnknownIssuer => Refusal::UnknownIssuer,
            webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
                Refusal::Algorithm
            }
            error => Refusal::Invalid(error),
        }
    }
}

/// Chooses the TLS alert that the client gets.
impl From<Refusal> for rustls::Error {
    fn from(refusal: Refusal) -> rustls::Error {
        rustls::Error::InvalidCertificate(match refusal {
            Refusal::Revoked => CertificateError::Revoked,
            Refusal::Expired => CertificateError::Expired,
            Refusal::UnknownIssuer | Refusal::ClusterAuthority => CertificateError::UnknownIssuer,
            Refusal::Algorithm => CertificateError::BadSignature,
            Refusal::Size | Refusal::Invalid(_) => CertificateError::BadEncoding,
        })
    }
}

/// The certificates that a service accepts from its clients.
#[derive(Default)]
pub struct Trust {
    authorities: Authorities,
    revocations: Revocations,
    cluster: Vec<TrustAnchor<'static>>,
}

impl Trust {
    pub fn new(
        mut authorities: Authorities,
        revocations: Revocations,
        cluster: &Authorities,
    ) -> Trust {
        authorities
            .0
            .retain(|ca| !revocations.contains(ca.serial.as_ref()));
        Trust {
            authorities,
            revocations,
            cluster: cluster.anchors(),
        }
    }

    /// The names of the CAs, from which a client chooses its certificate.
    pub fn subjects(&self) -> Vec<DistinguishedName> {
        let subject = |ca: &Authority| DistinguishedName::in_sequence(&ca.anchor.subject);
        self.authorities.0.iter().map(subject).collect()
    }

    /// The part of [`Trust::verify`] that checks no signature, and so is fast.
    pub fn is_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        let is_listed =
            |der: &CertificateDer<'_>| self.revocations.contains(Serial::of(der).as_ref());
        !self.revocations.0.is_empty() && chain.iter().any(is_listed)
    }

    /// Whether the cluster's own CA has issued a chain that is valid for a client.
    pub fn is_from_cluster(&self, chain: &[CertificateDer<'_>], now_s: u64) -> bool {
        chain.split_first().is_some_and(|(leaf, intermediates)| {
            let leaf = EndEntityCert::try_from(leaf);
            leaf.is_ok_and(|leaf| find_path(&leaf, intermediates, &self.cluster, now_s).is_ok())
        })
    }

    /// Verifies a chain, leaf first. Returns the last Unix second in which it is valid.
    pub fn verify(&self, chain: &[CertificateDer<'_>], now_s: u64) -> Result<u64, Refusal> {
        let (leaf, intermediates) = chain.split_first().ok_or(Refusal::Size)?;
        if chain.iter().map(|der| der.len()).sum::<usize>() > CHAIN_LEN_MAX {
            return Err(Refusal::Size);
        }
        if self.is_revoked(chain) {
            return Err(Refusal::Revoked);
        }

        // webpki does not know when a trusted CA expires.
        let current = self.authorities.0.iter().filter(|ca| ca.expires_s >= now_s);
        let anchors: Vec<TrustAnchor<'_>> = current.map(|ca| ca.anchor.clone()).collect();
        let certificate = EndEntityCert::try_from(leaf)?;
        let path = find_path(&certificate, intermediates, &anchors, now_s)?;
        if self.is_from_cluster(chain, now_s) {
            return Err(Refusal::ClusterAuthority);
        }

        let roots = self
            .authorities
            .with_key(&path.anchor().subject_public_key_info);
        let root_expiry = roots.map(|ca| ca.expires_s).max();
        let expiries = path
            .intermediate_certificates()
            .map(|ca| expiry_s(&ca.der()));
        Ok(expiries.chain(root_expiry).fold(expiry_s(leaf), u64::min))
    }
}

fn find_path<'a>(
    leaf: &'a EndEntityCert<'a>,
    intermediates: &'a [CertificateDer<'a>],
    anchors: &'a [TrustAnchor<'a>],
    now_s: u64,
) -> Result<VerifiedPath<'a>, webpki::Error> {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s));
    let usage = KeyUsage::client_auth();
    leaf.verify_for_usage(
        ALL_VERIFICATION_ALGS,
        anchors,
        intermediates,
        now,
        usage,
        None,
        None,
    )
}

/// The field of a certificate that names its user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserField {
    CommonName,
    /// The URIs among the subject's alternative names, such as a SPIFFE ID.
    Uri,
}

/// The values of a [`UserField`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Names {
    pub names: Vec<Vec<u8>>,
    /// The CA may have read the names differently, so none of them signs in.
    pub is_ambiguous: bool,
}

impl UserField {
    pub fn names(self, leaf: &[u8]) -> Names {
        let Some(certificate) = parse_certificate(leaf) else {
            return Names::default();
        };

        let mut names = Vec::new();
        let mut is_ambiguous = false;
        if self == UserField::CommonName {
            for name in certificate.subject().iter_common_name() {
                is_ambiguous |= !names.is_empty() || name.as_str().is_err();
                names.push(name.as_slice().to_vec());
            }
        } else if let Ok(Some(extension)) = certificate.subject_alternative_name() {
            for name in &extension.value.general_names {
                if let GeneralName::URI(uri) = name {
                    names.push(uri.as_bytes().to_vec());
                }
            }
        }

        is_ambiguous |= names.iter().any(|name| name.contains(&0));
        Names {
            names,
            is_ambiguous,
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
        DnType, IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
    };

    use super::*;

    type Ca = CertifiedIssuer<'static, KeyPair>;

    fn year(year: i32) -> u64 {
        date_time_ymd(year, 1, 1).unix_timestamp() as u64
    }

    fn params(name: &str, serial: u64, expires: i32) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        params.not_after = date_time_ymd(expires, 1, 1);
        params
    }

    fn authority(name: &str, expires: i32, parent: Option<&Ca>) -> Ca {
        let mut params = params(name, 1, expires);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        match parent {
            Some(parent) => Ca::signed_by(params, key, parent).unwrap(),
            None => Ca::self_signed(params, key).unwrap(),
        }
    }

    /// Returns a chain with the serial number 200, which expires in 2040.
    fn issue(ca: &Ca, name: &str) -> [CertificateDer<'static>; 2] {
        let leaf = params(name, 200, 2040).signed_by(&KeyPair::generate().unwrap(), ca);
        [leaf.unwrap().der().clone(), ca.der().clone()]
    }

    fn revocation_list(ca: &Ca, serial: u64) -> String {
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(ca).unwrap().pem().unwrap()
    }

    fn trust(authorities: &str, lists: &str, cluster: &str) -> Trust {
        let authorities = Authorities::parse(authorities).unwrap();
        let cluster = Authorities::parse(cluster).unwrap();
        Trust::new(authorities, Revocations::parse(lists).unwrap(), &cluster)
    }

    #[test]
    fn a_chain_expires_with_its_first_certificate() {
        for (root, middle, first) in [(2050, 2050, 2040), (2050, 2035, 2035), (2032, 2035, 2032)] {
            let root = authority("root", root, None);
            let chain = issue(&authority("middle", middle, Some(&root)), "app");
            let trust = trust(&root.pem(), "", "");

            assert_eq!(trust.verify(&chain, year(2030)), Ok(year(first)));
            assert!(trust.verify(&chain, year(first) + 1).is_err());
        }
    }

    #[test]
    fn any_list_revokes_a_certificate_or_its_issuer() {
        let root = authority("root", 2050, None);
        let middle = authority("middle", 2050, Some(&root));
        let chain = issue(&middle, "app");
        let verify = |lists: &str| trust(&root.pem(), lists, "").verify(&chain, year(2030));

        let others = revocation_list(&middle, 7) + &revocation_list(&root, 200);
        assert!(verify(&others).is_ok());
        for list in [revocation_list(&middle, 200), revocation_list(&root, 1)] {
            assert_eq!(verify(&format!("{others}{list}")), Err(Refusal::Revoked));
        }

        let listed = trust(
            &(root.pem() + &middle.pem()),
            &revocation_list(&root, 1),
            "",
        );
        assert_eq!(
            listed.verify(&chain[..1], year(2030)),
            Err(Refusal::UnknownIssuer)
        );
    }

    #[test]
    fn the_clusters_authority_is_not_trusted_below_another_one() {
        let root = authority("root", 2050, None);
        let cluster = authority("cluster", 2050, Some(&root));
        let trust = trust(&root.pem(), "", &cluster.pem());

        let refusal = trust.verify(&issue(&cluster, "app"), year(2030));
        assert_eq!(refusal, Err(Refusal::ClusterAuthority));
        assert!(trust.verify(&issue(&root, "app"), year(2030)).is_ok());
    }

    #[test]
    fn a_name_with_a_nul_is_ambiguous() {
        let ca = authority("root", 2050, None);
        for (name, expected) in [("admin", false), ("admin\0.example.com", true)] {
            let names = UserField::CommonName.names(&issue(&ca, name)[0]);
            assert_eq!(names.is_ambiguous, expected);
        }
    }

    #[test]
    fn pem_text_is_read_as_people_save_it_or_refused_with_the_cause() {
        let ca = authority("root", 2050, None);
        let pem = ca.pem();
        let saved = format!("\u{feff}{pem}# second\n\u{feff}{pem}").replace('\n', "\r\n  ");
        assert_eq!(Authorities::parse(&saved).unwrap().0.len(), 2);

        for (text, expected) in [
            ("/etc/ca.pem".into(), InvalidPem::Missing("CERTIFICATE")),
            (
                format!("{pem}{}", ca.key().serialize_pem()),
                InvalidPem::PrivateKey,
            ),
            (format!("{pem}{}", &pem[..200]), InvalidPem::Corrupt(2)),
            (
                revocation_list(&ca, 1),
                InvalidPem::Unexpected(1, "CERTIFICATE"),
            ),
        ] {
            assert_eq!(Authorities::parse(&text).err(), Some(expected));
        }
    }
}
