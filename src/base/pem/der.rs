//! Splits ASN.1 data into its elements.
//!
//! x509-parser takes a malformed optional field for a missing one, which would drop a CA's
//! constraints or a list's entries. Invariant: here, every byte belongs to an element, or the whole
//! input is refused.

use x509_parser::asn1_rs::{Any, FromBer};

pub const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OID: u8 = 0x06;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;
/// The tag of the constructed field `[0]`.
pub const FIELD_0: u8 = 0xa0;
pub const FIELD_1: u8 = 0xa1;

/// An ASN.1 element.
#[derive(Debug, Clone, Copy)]
pub struct Element<'a> {
    /// The first byte, with the class and the number of the tag.
    pub tag: u8,
    pub content: &'a [u8],
    /// The whole element.
    pub raw: &'a [u8],
}

impl<'a> Element<'a> {
    /// Returns the first element, and the bytes after it.
    pub fn first(bytes: &'a [u8]) -> Option<(Element<'a>, &'a [u8])> {
        let (rest, any) = Any::from_ber(bytes).ok()?;
        let element = Element {
            tag: *bytes.first()?,
            content: any.data,
            raw: &bytes[..bytes.len() - rest.len()],
        };
        Some((element, rest))
    }

    /// Parses exactly one element.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Element<'a>> {
        let (element, rest) = Element::first(bytes)?;
        rest.is_empty().then_some(element)
    }

    /// The content, if the element has this tag.
    pub fn value(self, tag: u8) -> Option<&'a [u8]> {
        (self.tag == tag).then_some(self.content)
    }

    /// The elements inside this one, if it has this tag.
    pub fn children(self, tag: u8) -> Option<Vec<Element<'a>>> {
        let mut children = Vec::new();
        let mut rest = self.value(tag)?;
        while !rest.is_empty() {
            let (child, after) = Element::first(rest)?;
            children.push(child);
            rest = after;
        }
        Some(children)
    }
}

/// Parses exactly one SEQUENCE, and returns its elements.
pub fn sequence(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    Element::parse(bytes)?.children(SEQUENCE)
}
