//! The certificates that revocation lists name (RFC 5280, section 5).
//!
//! The lists' signatures and dates are not checked: whoever can set a list can also set the CAs,
//! and a list that has become outdated must not lock every client out.
//!
//! Invariant: every entry of a list that is accepted takes effect.

use std::collections::{HashMap, HashSet};

use pontoon_pem::Content;
use pontoon_pem::der::{self, Element, INTEGER, OCTET_STRING, OID, SEQUENCE};

use super::InvalidPem;
use super::certificate::{Certificate, serial_number};
use super::constraints::GeneralName;
use super::name::Name;

/// 2.5.29.29, with which an indirect list names the issuer of this and the following entries.
const CERTIFICATE_ISSUER: &[u8] = &[0x55, 0x1d, 29];

/// The serial numbers of the revoked certificates, by the name of their issuer.
#[derive(Clone, Default)]
pub struct Revocations(HashMap<Name, HashSet<Vec<u8>>>);

impl Revocations {
    /// Parses PEM text with any number of certificate revocation lists.
    pub fn parse(text: &str) -> Result<Revocations, InvalidPem> {
        let lists = pontoon_pem::only(text.as_bytes(), Content::RevocationLists)?;
        let mut revocations = Revocations::default();
        for (list, number) in lists.iter().zip(1..) {
            revocations.add(list).ok_or(InvalidPem::Corrupt(number))?;
        }
        Ok(revocations)
    }

    /// Adds the entries of a list in DER. Returns `None` if it is malformed.
    fn add(&mut self, list: &[u8]) -> Option<()> {
        x509_parser::parse_x509_crl(list).ok()?;

        // The sequences are the signature's algorithm, the issuer, and the entries if there are any.
        let (list, _) = Element::first(list)?;
        let fields = list.children(SEQUENCE)?.first()?.children(SEQUENCE)?;
        let mut sequences = fields.into_iter().filter(|field| field.tag == SEQUENCE);
        let issuer = Name::parse(sequences.nth(1)?.raw)?;
        let Some(entries) = sequences.next() else {
            return Some(());
        };

        let mut serials = self.0.entry(issuer).or_default();
        for entry in entries.children(SEQUENCE)? {
            let fields = entry.children(SEQUENCE)?;
            if let Some(extensions) = fields.get(2)
                && let Some(issuer) = extension(*extensions, CERTIFICATE_ISSUER)
            {
                serials = self.0.entry(directory_name(issuer)?).or_default();
            }
            serials.insert(serial_number(fields.first()?.value(INTEGER)?));
        }
        Some(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        let serials = self.0.get(&certificate.issuer);
        serials.is_some_and(|serials| serials.contains(&certificate.serial))
    }
}

/// The value of the extension with this identifier.
fn extension<'a>(extensions: Element<'a>, id: &[u8]) -> Option<&'a [u8]> {
    extensions.children(SEQUENCE)?.iter().find_map(|extension| {
        let fields = der::sequence(extension.raw)?;
        let is_wanted = fields.first()?.value(OID)? == id;
        fields.last()?.value(OCTET_STRING).filter(|_| is_wanted)
    })
}

fn directory_name(general_names: &[u8]) -> Option<Name> {
    let mut names = GeneralName::parse_all(general_names)?.into_iter();
    names.find_map(|name| match name {
        GeneralName::Directory(name) => Some(name),
        _ => None,
    })
}
