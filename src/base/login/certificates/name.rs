//! Distinguished names, compared as RFC 5280 describes in section 7.1.
//!
//! Invariant: two names are equal regardless of their ASN.1 string types, their letter case, their
//! Unicode normalization, and their insignificant spaces (RFC 4518).

use unicode_normalization::UnicodeNormalization;

use pontoon_pem::der::{self, Element, OID, SEQUENCE, SET};

/// 2.5.4.3
pub(crate) const COMMON_NAME: &[u8] = &[0x55, 4, 3];
/// 1.2.840.113549.1.9.1
pub(super) const EMAIL_ADDRESS: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 9, 1];

const UTF8_STRING: u8 = 0x0c;
const NUMERIC_STRING: u8 = 0x12;
const PRINTABLE_STRING: u8 = 0x13;
const TELETEX_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const VISIBLE_STRING: u8 = 0x1a;
const UNIVERSAL_STRING: u8 = 0x1c;
const BMP_STRING: u8 = 0x1e;

/// A name in the form in which it is compared: a sequence of sorted sets of attributes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Name(Vec<Vec<Attribute>>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Attribute {
    id: Vec<u8>,
    value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Value {
    Text(String),
    /// Anything but a valid string, in DER.
    Other(Vec<u8>),
}

impl Name {
    pub(crate) fn parse(bytes: &[u8]) -> Option<Name> {
        let mut sets = Vec::new();
        for set in attribute_sets(bytes)? {
            let attribute = |(id, value): (&[u8], Element<'_>)| Attribute {
                id: id.to_vec(),
                value: match decode(value) {
                    Some(text) => Value::Text(prepare(&text)),
                    None => Value::Other(value.raw.to_vec()),
                },
            };
            let mut attributes: Vec<Attribute> = set.into_iter().map(attribute).collect();
            attributes.sort();
            sets.push(attributes);
        }
        Some(Name(sets))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this name is `base`, or is below it in the directory.
    pub(super) fn is_within(&self, base: &Name) -> bool {
        self.0.starts_with(&base.0)
    }
}

/// An attribute's type and its value.
type RawAttribute<'a> = (&'a [u8], Element<'a>);

fn attribute_sets(name: &[u8]) -> Option<Vec<Vec<RawAttribute<'_>>>> {
    let mut sets = Vec::new();
    for set in der::sequence(name)? {
        let mut attributes = Vec::new();
        for attribute in set.children(SET)? {
            let [id, value] = attribute.children(SEQUENCE)?[..] else {
                return None;
            };
            attributes.push((id.value(OID)?, value));
        }
        sets.push(attributes);
    }
    Some(sets)
}

/// The values of a name's attributes of the type `id`, as they are written. A value that is not a
/// valid string is empty.
pub(crate) fn values(name: &[u8], id: &[u8]) -> Vec<String> {
    let attributes = attribute_sets(name).into_iter().flatten().flatten();
    let found = attributes.filter(|(own, _)| *own == id);
    found
        .map(|(_, value)| decode(value).unwrap_or_default())
        .collect()
}

fn decode(value: Element<'_>) -> Option<String> {
    let bytes = value.content;
    match value.tag {
        UTF8_STRING => String::from_utf8(bytes.to_vec()).ok(),
        // As in OpenSSL, a byte outside ASCII is Latin-1.
        NUMERIC_STRING | PRINTABLE_STRING | TELETEX_STRING | IA5_STRING | VISIBLE_STRING => {
            Some(bytes.iter().copied().map(char::from).collect())
        }
        BMP_STRING => {
            let (pairs, rest) = bytes.as_chunks::<2>();
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16(&units).ok().filter(|_| rest.is_empty())
        }
        UNIVERSAL_STRING => {
            let (units, rest) = bytes.as_chunks::<4>();
            let characters = units.iter().copied().map(u32::from_be_bytes);
            let text: Option<String> = characters.map(char::from_u32).collect();
            text.filter(|_| rest.is_empty())
        }
        _ => None,
    }
}

/// Applies the string preparation of RFC 4518, section 2.
pub(crate) fn prepare(text: &str) -> String {
    let mut folded = String::new();
    for character in text.chars().filter(|c| !is_ignored(*c)).nfkc() {
        // Going through the capital letter folds ß to ss, but must keep the dotless i apart from i.
        if character == '\u{131}' {
            folded.push(character);
        } else {
            folded.extend(character.to_uppercase().flat_map(char::to_lowercase));
        }
    }

    let normalized: String = folded.nfkc().collect();
    normalized.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Whether RFC 4518 maps a character to nothing: a control, a soft hyphen, a joiner or the like.
fn is_ignored(character: char) -> bool {
    let is_format = matches!(
        u32::from(character),
        0xad | 0x34f | 0x6dd | 0x70f | 0x1806 | 0x180b..=0x180e | 0x200b..=0x200f
            | 0x202a..=0x202e | 0x2060..=0x2063 | 0x206a..=0x206f | 0xfe00..=0xfe0f | 0xfeff
            | 0xfff9..=0xfffc | 0x1d173..=0x1d17a | 0xe0001 | 0xe0020..=0xe007f
    );
    is_format || character.is_control() && !character.is_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_spaces_and_normalization_are_insignificant() {
        for (one, other, expected) in [
            ("Clients CA", "  clients \u{a0}\tca ", true),
            ("Société", "SOCIE\u{301}TE\u{301}", true),
            ("Straße", "STRAS\u{ad}SE", true),
            ("Clients CA", "ClientsCA", false),
            ("admin", "adm\u{131}n", false),
        ] {
            assert_eq!(prepare(one) == prepare(other), expected, "{other}");
        }
    }
}
