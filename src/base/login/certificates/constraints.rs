//! The names in a certificate, and a CA's constraints on them (RFC 5280, section 4.2.1.10).
//!
//! Invariant: a name that cannot be compared with a constraint of its type is refused, whether the
//! constraint permits or excludes.

use pontoon_pem::der::{self, Element, FIELD_0, FIELD_1, OID, SEQUENCE};

use super::name::Name;

/// A subject's name, or the base of a constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum GeneralName {
    Email(String),
    Dns(String),
    Directory(Name),
    Uri(String),
    /// An address, which in a constraint is followed by its mask.
    Ip(Vec<u8>),
    /// A name that is never compared: its tag, and the identifier of its type if it has one.
    Other(u8, Vec<u8>),
}

impl GeneralName {
    /// Parses a SEQUENCE of names.
    pub(super) fn parse_all(bytes: &[u8]) -> Option<Vec<GeneralName>> {
        der::sequence(bytes)?
            .into_iter()
            .map(GeneralName::parse)
            .collect()
    }

    fn parse(element: Element<'_>) -> Option<GeneralName> {
        let text = || String::from_utf8_lossy(element.content).into_owned();
        Some(match element.tag {
            0xa0 => {
                let (id, _) = Element::first(element.content)?;
                GeneralName::Other(element.tag, id.value(OID)?.to_vec())
            }
            0x81 => GeneralName::Email(text()),
            0x82 => GeneralName::Dns(text()),
            0xa4 => GeneralName::Directory(Name::parse(element.content)?),
            0x86 => GeneralName::Uri(text()),
            0x87 => GeneralName::Ip(element.content.to_vec()),
            0xa3 | 0xa5 | 0x88 => GeneralName::Other(element.tag, Vec::new()),
            _ => return None,
        })
    }

    fn has_type_of(&self, other: &GeneralName) -> bool {
        match self {
            GeneralName::Other(..) => self == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }

    /// Returns `None` if the name cannot be compared with `base`.
    fn is_within(&self, base: &GeneralName) -> Option<bool> {
        match (self, base) {
            (Self::Directory(name), Self::Directory(base)) => Some(name.is_within(base)),
            (Self::Dns(name), Self::Dns(base)) => is_in_zone(name, base),
            (Self::Uri(uri), Self::Uri(base)) => is_host_within(host_of(uri)?, base),
            (Self::Email(address), Self::Email(base)) => {
                let (mailbox, host) = address.rsplit_once('@')?;
                let (only, base) = base.rsplit_once('@').unwrap_or(("", base));
                Some(is_host_within(host, base)? && (only.is_empty() || only == mailbox))
            }
            (Self::Ip(address), Self::Ip(base)) => is_in_network(address, base),
            _ => None,
        }
    }
}

/// Whether a text has the form of a host name, without a dot at its end.
fn is_host(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '*');
    text.split('.')
        .all(|label| !label.is_empty() && label.chars().all(is_allowed))
}

/// Whether OpenSSL applies the constraints for DNS names to this common name.
pub(super) fn resembles_dns_name(common_name: &str) -> bool {
    let has_outer_hyphen = |label: &str| label.starts_with('-') || label.ends_with('-');
    is_host(common_name)
        && common_name.contains('.')
        && !common_name.contains('*')
        && !common_name.split('.').any(has_outer_hyphen)
}

/// A base that starts with a dot stands for the hosts below it, and any other for one host.
fn is_host_within(host: &str, base: &str) -> Option<bool> {
    let host = is_host(host).then(|| host.to_ascii_lowercase())?;
    let base = base.to_ascii_lowercase();
    Some(host == base || base.starts_with('.') && host.ends_with(&base))
}

/// For a DNS name, every base also stands for the names below it.
fn is_in_zone(name: &str, base: &str) -> Option<bool> {
    let is_below = is_host_within(name, &format!(".{base}"))?;
    Some(base.is_empty() || is_below || is_host_within(name, base)?)
}

/// The host of a URI. Anything else in its authority but a port makes it an invalid host name.
fn host_of(uri: &str) -> Option<&str> {
    let (_, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    port.bytes()
        .all(|byte| byte.is_ascii_digit())
        .then_some(host)
}

fn is_in_network(address: &[u8], base: &[u8]) -> Option<bool> {
    if !matches!((address.len(), base.len()), (4 | 16, 8 | 32)) {
        return None;
    }
    let (network, mask) = base.split_at(base.len() / 2);
    let mut bytes = address.iter().zip(network).zip(mask);
    let is_same = bytes.all(|((own, other), mask)| own & mask == other & mask);
    Some(address.len() == network.len() && is_same)
}

/// The name constraints of a CA.
#[derive(Default)]
pub(super) struct Constraints {
    permitted: Vec<GeneralName>,
    excluded: Vec<GeneralName>,
}

impl Constraints {
    pub(super) fn parse(bytes: &[u8]) -> Option<Constraints> {
        let mut constraints = Constraints::default();
        for field in der::sequence(bytes)? {
            let bases = match field.tag {
                FIELD_0 => &mut constraints.permitted,
                FIELD_1 => &mut constraints.excluded,
                _ => return None,
            };
            for subtree in field.children(field.tag)? {
                // RFC 5280 forbids a maximum distance, and any minimum but the default of zero.
                let fields = subtree.children(SEQUENCE)?;
                let (base, distances) = fields.split_first()?;
                if distances
                    .iter()
                    .any(|distance| distance.raw != [0x80, 1, 0])
                {
                    return None;
                }
                bases.push(GeneralName::parse(*base)?);
            }
        }
        Some(constraints)
    }

    /// The number of comparisons that [`Constraints::allow`] may take.
    pub(super) fn cost(&self) -> usize {
        self.permitted.len() + self.excluded.len()
    }

    pub(super) fn allow(&self, name: &GeneralName) -> bool {
        let compare = |bases: &[GeneralName]| -> Option<Vec<bool>> {
            let relevant = bases.iter().filter(|base| name.has_type_of(base));
            relevant.map(|base| name.is_within(base)).collect()
        };
        let results = compare(&self.permitted).zip(compare(&self.excluded));
        results.is_some_and(|(permitted, excluded)| {
            (permitted.is_empty() || permitted.contains(&true)) && !excluded.contains(&true)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_is_judged_by_its_host_alone() {
        let base = GeneralName::Uri("example.org".into());
        for (uri, expected) in [
            ("spiffe://Example.org/ns/a:b", Some(true)),
            ("https://example.org:8443?x", Some(true)),
            ("spiffe://a.example.org/web", Some(false)),
            ("spiffe://other.org/example.org", Some(false)),
            ("spiffe://example.org:x@other.org/", None),
            ("spiffe://example.org./web", None),
            ("spiffe://%65xample.org/web", None),
            ("urn:x://example.org", None),
        ] {
            let name = GeneralName::Uri(uri.into());
            assert_eq!(name.is_within(&base), expected, "{uri}");
        }
    }
}
