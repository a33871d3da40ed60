//! Recognizes DER objects by their structure, and unpacks PKCS #7 and TRUSTED CERTIFICATE.

use std::cmp::Reverse;
use std::collections::HashMap;

use crate::der::{
    self, BIT_STRING, Element, FIELD_0, FIELD_1, INTEGER, OCTET_STRING, OID, SEQUENCE,
};
use crate::{Content, Error, Label, Section};

/// The longest chain in a bundle that is put in order.
const CHAIN_LEN_MAX: usize = 16;

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// 1.2.840.113549.1.7.2
const SIGNED_DATA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, 2];
/// 1.3.6.1.5.5.7.3.1
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
/// 1.3.6.1.5.5.7.3.2
const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
/// 2.5.29.37.0
const ANY_USAGE: &[u8] = &[0x55, 0x1d, 37, 0];

/// Splits DER data into its objects. Returns `None` if the bytes are text.
pub(crate) fn sections(bytes: &[u8]) -> Result<Option<Vec<Section>>, Error> {
    // Text can start with the same byte, the digit 0, but continues with neither a long length nor
    // a tag.
    let is_der = matches!(
        bytes,
        [SEQUENCE, 0x80..=0x84, ..] | [SEQUENCE, _, INTEGER | OID, ..]
    );
    if !is_der {
        return Ok(None);
    }

    let mut sections: Vec<Section> = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        let (element, after) = Element::first(rest).ok_or(Error::CorruptDer)?;
        rest = after.trim_ascii_start();

        let label = label_of(element);
        if label.is_none()
            && let Some(previous) = sections.last_mut()
            && previous.label == Label::Certificate
        {
            previous.label = Label::TrustedCertificate;
            previous.der.get_or_insert_default().extend(element.raw);
            continue;
        }
        sections.push(Section {
            label: label.unwrap_or(Label::Other("DER data of an unknown type")),
            der: Some(element.raw.to_vec()),
            is_commented: false,
        });
    }
    Ok(Some(sections))
}

pub(crate) fn is_bundle(bytes: &[u8]) -> bool {
    Element::parse(bytes).and_then(label_of) == Some(Label::Pkcs7)
}

fn label_of(element: Element<'_>) -> Option<Label> {
    let tags = |elements: &[Element<'_>]| elements.iter().map(|one| one.tag).collect::<Vec<u8>>();
    let fields = element.children(SEQUENCE)?;
    Some(match tags(&fields)[..] {
        [SEQUENCE, SEQUENCE, BIT_STRING] => {
            let signed = tags(&fields[0].children(SEQUENCE)?);
            if signed.contains(&UTC_TIME) || signed.contains(&GENERALIZED_TIME) {
                Label::RevocationList
            } else if signed.len() >= 6 {
                Label::Certificate
            } else {
                Label::Other("a certificate signing request")
            }
        }
        [OID, FIELD_0] => Label::Pkcs7,
        [INTEGER, SEQUENCE, ..] if fields[0].content == [3] => Label::Pkcs12,
        [INTEGER, SEQUENCE, OCTET_STRING, ..]
        | [INTEGER, INTEGER, INTEGER, ..]
        | [INTEGER, OCTET_STRING, ..] => Label::PrivateKey,
        [SEQUENCE, OCTET_STRING] => Label::EncryptedKey,
        [SEQUENCE, BIT_STRING] => Label::Other("a public key"),
        _ => return None,
    })
}

/// The content of a PKCS #7 bundle (RFC 5652, section 5.1).
#[derive(Default)]
pub(crate) struct Bundle {
    /// Each certificate comes before its issuer.
    pub certificates: Vec<Vec<u8>>,
    pub revocation_lists: Vec<Vec<u8>>,
}

impl Bundle {
    pub(crate) fn parse(bytes: &[u8]) -> Option<Bundle> {
        let [content_type, content] = der::sequence(bytes)?[..] else {
            return None;
        };
        let mut bundle = Bundle::default();
        if content_type.value(OID)? != SIGNED_DATA {
            return Some(bundle);
        }

        for field in der::sequence(content.value(FIELD_0)?)? {
            let objects = match field.tag {
                FIELD_0 => &mut bundle.certificates,
                FIELD_1 => &mut bundle.revocation_lists,
                _ => continue,
            };
            let children = field.children(field.tag)?;
            objects.extend(children.iter().map(|object| object.raw.to_vec()));
        }
        sort_as_chain(&mut bundle.certificates);
        Some(bundle)
    }
}

/// Puts each certificate before its issuer, as TLS requires. A bundle has no order.
fn sort_as_chain(certificates: &mut [Vec<u8>]) {
    let names = |der: &Vec<u8>| {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let subject = parsed.subject().as_raw().to_vec();
        let issuer = parsed.issuer().as_raw().to_vec();
        (subject != issuer).then_some((subject, issuer))
    };
    let issuers: HashMap<Vec<u8>, Vec<u8>> = certificates.iter().filter_map(names).collect();

    certificates.sort_by_cached_key(|der| {
        let issuer = names(der).map(|(_, issuer)| issuer);
        let ancestors = std::iter::successors(issuer.as_ref(), |name| issuers.get(*name));
        Reverse(ancestors.take(CHAIN_LEN_MAX).count())
    });
}

/// A certificate with OpenSSL's trust settings, which are lists of extended key usages.
pub(crate) struct Trusted<'a> {
    pub certificate: &'a [u8],
    trusted: Option<Vec<Element<'a>>>,
    rejected: Vec<Element<'a>>,
}

impl<'a> Trusted<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Trusted<'a>> {
        let (certificate, settings) = Element::first(bytes)?;
        let mut parsed = Trusted {
            certificate: certificate.raw,
            trusted: None,
            rejected: Vec::new(),
        };
        if settings.is_empty() {
            return Some(parsed);
        }

        for field in der::sequence(settings)? {
            match field.tag {
                SEQUENCE => parsed.trusted = Some(field.children(SEQUENCE)?),
                FIELD_0 => parsed.rejected = field.children(FIELD_0)?,
                _ => {}
            }
        }
        Some(parsed)
    }

    pub(crate) fn allows(&self, content: Content) -> bool {
        let usage = match content {
            Content::ClientAuthorities => CLIENT_AUTH,
            _ => SERVER_AUTH,
        };
        let has_usage = |list: &Vec<Element<'_>>| {
            let mut ids = list.iter().map(|id| id.content);
            ids.any(|id| id == usage || id == ANY_USAGE)
        };
        !has_usage(&self.rejected) && self.trusted.as_ref().is_none_or(has_usage)
    }
}
