//! Reads one certificate revocation list (RFC 5280, section 5).
//!
//! Invariant: a list is read with all of its revocations, or not at all.

use pontoon_pem::der::{self, Element, INTEGER, OCTET_STRING, OID, SEQUENCE};

/// 2.5.29.29, with which an indirect list names the issuer of this and the following entries.
const CERTIFICATE_ISSUER: &[u8] = &[0x55, 0x1d, 29];
/// 2.5.29.21
const REASON_CODE: &[u8] = &[0x55, 0x1d, 21];
/// The encoded reason `removeFromCRL`, with which a delta list reports that a hold has ended.
const REMOVE_FROM_CRL: &[u8] = &[0x0a, 1, 8];
/// The tag of a directory name among general names.
const DIRECTORY_NAME: u8 = 0xa4;

/// A revocation list. Its names and times are in DER.
pub(crate) struct List<'a> {
    pub der: &'a [u8],
    pub issuer: &'a [u8],
    pub entries: Vec<Entry<'a>>,
}

/// A revoked certificate.
pub(crate) struct Entry<'a> {
    pub issuer: &'a [u8],
    /// The content of the INTEGER.
    pub serial: &'a [u8],
    pub revoked_at: &'a [u8],
}

impl<'a> List<'a> {
    /// Returns `None` if the list is malformed.
    pub(crate) fn parse(der: &'a [u8]) -> Option<List<'a>> {
        x509_parser::parse_x509_crl(der).ok()?;

        // The sequences are the signature's algorithm, the issuer, and the entries if there are any.
        let (list, _) = Element::first(der)?;
        let fields = list.children(SEQUENCE)?.first()?.children(SEQUENCE)?;
        let mut sequences = fields.into_iter().filter(|field| field.tag == SEQUENCE);
        let mut list = List {
            der,
            issuer: sequences.nth(1)?.raw,
            entries: Vec::new(),
        };
        let Some(entries) = sequences.next() else {
            return Some(list);
        };

        let mut issuer = list.issuer;
        for entry in entries.children(SEQUENCE)? {
            let fields = entry.children(SEQUENCE)?;
            if let Some(extensions) = fields.get(2)
                && let Some(names) = extension(*extensions, CERTIFICATE_ISSUER)
            {
                let mut names = der::sequence(names)?.into_iter();
                issuer = names.find_map(|name| name.value(DIRECTORY_NAME))?;
            }

            let reason = fields.get(2).and_then(|all| extension(*all, REASON_CODE));
            if reason == Some(REMOVE_FROM_CRL) {
                continue;
            }
            list.entries.push(Entry {
                issuer,
                serial: fields.first()?.value(INTEGER)?,
                revoked_at: fields.get(1)?.raw,
            });
        }
        Some(list)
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
