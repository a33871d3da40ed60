//! The fields of an X.509 certificate on which the validation of a path depends.
//!
//! Invariant: an extension that is malformed, repeated, or critical and unknown, is recorded as a
//! defect. It is never taken for a missing extension.

use std::collections::BTreeSet;

use rustls::pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use webpki::{ALL_VERIFICATION_ALGS, RawPublicKeyEntity};
use x509_parser::oid_registry::{
    OID_X509_EXT_CRL_DISTRIBUTION_POINTS, OID_X509_EXT_POLICY_MAPPINGS,
};
use x509_parser::oid_registry::{OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_SUBJECT_ALT_NAME};
use x509_parser::prelude::{KeyUsage, ParsedExtension, X509Extension, X509Version};

use pontoon_pem::der::{self, Element, SEQUENCE};

use super::constraints::{Constraints, GeneralName};
use super::name::{self, COMMON_NAME, EMAIL_ADDRESS, Name};
use super::policies::Policies;

pub(super) struct Certificate {
    /// The part that the issuer has signed.
    pub signed: Vec<u8>,
    /// The content of the signature's AlgorithmIdentifier.
    algorithm: Vec<u8>,
    signature: Vec<u8>,
    pub public_key: SubjectPublicKeyInfoDer<'static>,
    pub serial: Vec<u8>,
    pub issuer: Name,
    pub subject: Name,
    pub common_names: Vec<String>,
    /// The subject, its email addresses, and its alternative names.
    pub names: Vec<GeneralName>,
    /// The first and the last Unix second in which the certificate is valid.
    pub starts_s: u64,
    pub expires_s: u64,
    pub is_version_1: bool,
    pub extensions: Extensions,
}

#[derive(Default)]
pub(super) struct Extensions {
    pub has_defect: bool,
    /// `None` without basic constraints.
    pub is_ca: Option<bool>,
    pub path_len: Option<u32>,
    pub key_usage: Option<KeyUsage>,
    /// The extended key usages lack client authentication.
    pub excludes_clients: bool,
    /// Netscape's certificate type, which OpenSSL still obeys, is not that of a client.
    pub has_other_type: bool,
    pub name_constraints: Option<Constraints>,
    pub policies: Policies,
    alternative_names: Vec<GeneralName>,
    key_id: Option<Vec<u8>>,
    issuer_key_id: Option<Vec<u8>>,
}

/// The result of checking a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signature {
    Valid,
    Invalid,
    Unsupported,
}

impl Certificate {
    pub(super) fn parse(bytes: &[u8]) -> Option<Certificate> {
        let [signed, algorithm, _] = der::sequence(bytes)?[..] else {
            return None;
        };
        let (_, parsed) = x509_parser::parse_x509_certificate(bytes).ok()?;
        if parsed.signature_algorithm != parsed.tbs_certificate.signature {
            return None;
        }

        let mut extensions = Extensions::default();
        let mut ids = BTreeSet::new();
        for extension in parsed.extensions() {
            let is_new = ids.insert(extension.oid.as_bytes());
            extensions.has_defect |= !is_new || extensions.add(extension).is_none();
        }
        extensions.has_defect |= count_extensions(signed)? != ids.len();

        let raw_subject = parsed.subject().as_raw();
        let subject = Name::parse(raw_subject)?;
        let mut names = std::mem::take(&mut extensions.alternative_names);
        let addresses = name::values(raw_subject, EMAIL_ADDRESS).into_iter();
        names.extend(addresses.map(GeneralName::Email));
        if !subject.is_empty() {
            names.push(GeneralName::Directory(subject.clone()));
        }

        let validity = parsed.validity();
        Some(Certificate {
            signed: signed.raw.to_vec(),
            algorithm: algorithm.content.to_vec(),
            signature: parsed.signature_value.data.to_vec(),
            public_key: parsed.public_key().raw.to_vec().into(),
            serial: serial_number(parsed.raw_serial()),
            issuer: Name::parse(parsed.issuer().as_raw())?,
            subject,
            common_names: name::values(raw_subject, COMMON_NAME),
            names,
            starts_s: validity.not_before.timestamp().try_into().unwrap_or(0),
            expires_s: validity.not_after.timestamp().try_into().unwrap_or(0),
            is_version_1: parsed.version() == X509Version::V1,
            extensions,
        })
    }

    /// Whether the subject is also the issuer, as in a root, or in a CA that has changed its key.
    pub(super) fn is_self_issued(&self) -> bool {
        self.subject == self.issuer
    }

    /// As in OpenSSL, this does not check the signature, which proves nothing about a root.
    pub(super) fn is_self_signed(&self) -> bool {
        self.names_as_issuer(self)
    }

    /// Whether the name and the key identifier of the issuer are those of `issuer`.
    pub(super) fn names_as_issuer(&self, issuer: &Certificate) -> bool {
        let wanted = self.extensions.issuer_key_id.as_ref();
        let ids = wanted.zip(issuer.extensions.key_id.as_ref());
        self.issuer == issuer.subject && ids.is_none_or(|(wanted, actual)| wanted == actual)
    }

    pub(super) fn signature_by(&self, issuer: &Certificate) -> Signature {
        let algorithms = ALL_VERIFICATION_ALGS.iter().copied();
        let named = algorithms.filter(|one| *one.signature_alg_id() == *self.algorithm);
        check_signature(&issuer.public_key, named, &self.signed, &self.signature)
    }
}

/// Checks a signature with the first of the algorithms that fits the key.
pub(super) fn check_signature<'a>(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: impl Iterator<Item = &'a dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> Signature {
    let Ok(key) = RawPublicKeyEntity::try_from(key) else {
        return Signature::Invalid;
    };
    for algorithm in algorithms {
        match key.verify_signature(algorithm, message, signature) {
            Ok(()) => return Signature::Valid,
            Err(webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_)) => {}
            Err(_) => return Signature::Invalid,
        }
    }
    Signature::Unsupported
}

/// A serial number without its leading zeros, which not every CA writes alike.
pub(super) fn serial_number(integer: &[u8]) -> Vec<u8> {
    integer
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect()
}

/// Counts the extensions, because x509-parser stops at a malformed one without an error.
fn count_extensions(signed: Element<'_>) -> Option<usize> {
    const EXTENSIONS: u8 = 0xa3;

    let fields = signed.children(SEQUENCE)?;
    match fields.iter().find_map(|field| field.value(EXTENSIONS)) {
        Some(list) => Some(der::sequence(list)?.len()),
        None => Some(0),
    }
}

impl Extensions {
    /// Returns `None` if the extension is a defect.
    fn add(&mut self, extension: &X509Extension<'_>) -> Option<()> {
        if extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME {
            self.alternative_names = GeneralName::parse_all(extension.value)?;
        } else if extension.oid == OID_X509_EXT_NAME_CONSTRAINTS {
            self.name_constraints = Some(Constraints::parse(extension.value)?);
        } else if extension.oid == OID_X509_EXT_POLICY_MAPPINGS {
            self.policies.set_mappings(extension.value)?;
        } else if extension.oid != OID_X509_EXT_CRL_DISTRIBUTION_POINTS {
            self.add_parsed(extension)?;
        }
        Some(())
    }

    fn add_parsed(&mut self, extension: &X509Extension<'_>) -> Option<()> {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => {
                self.is_ca = Some(constraints.ca);
                self.path_len = constraints.path_len_constraint;
            }
            ParsedExtension::KeyUsage(usage) => self.key_usage = Some(*usage),
            ParsedExtension::ExtendedKeyUsage(usage) => self.excludes_clients = !usage.client_auth,
            ParsedExtension::NSCertType(kind) => self.has_other_type = !kind.ssl_client(),
            ParsedExtension::CertificatePolicies(policies) => {
                let ids = policies.iter().map(|policy| policy.policy_id.as_bytes());
                self.policies.asserted = ids.map(<[u8]>::to_vec).collect();
            }
            ParsedExtension::PolicyConstraints(constraints) => {
                self.policies.require_explicit = constraints.require_explicit_policy;
                self.policies.inhibit_mapping = constraints.inhibit_policy_mapping;
            }
            ParsedExtension::InhibitAnyPolicy(inhibit) => {
                self.policies.inhibit_any = Some(inhibit.skip_certs);
            }
            _ if extension.critical => return None,
            ParsedExtension::SubjectKeyIdentifier(id) => self.key_id = Some(id.0.to_vec()),
            ParsedExtension::AuthorityKeyIdentifier(authority) => {
                self.issuer_key_id = authority.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
            ParsedExtension::ParseError { .. } if is_restriction(extension) => return None,
            _ => {}
        }
        Some(())
    }
}

/// Whether ignoring an extension could admit a client: key usage, basic constraints, policy
/// constraints, extended key usage, and the inhibition of anyPolicy.
fn is_restriction(extension: &X509Extension<'_>) -> bool {
    matches!(
        extension.oid.as_bytes(),
        [0x55, 0x1d, 15 | 19 | 36 | 37 | 54]
    )
}
