//! The identity in a certificate: a node of this cluster, an admin or a gateway.
//!
//! The identity is one of the certificate's DNS names: `node-<id>.<cluster id>.pontoon`,
//! `admin.<cluster id>.pontoon` or `gateway.<cluster id>.pontoon`. A certificate is rejected if it
//! has no such name, more than one, or one of another cluster.

use super::Error;
use rustls::pki_types::CertificateDer;

/// The suffix of all identity names. Not a registered top-level domain, so no public CA signs it.
const SUFFIX: &str = ".pontoon";

/// The owner of a verified certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Identity {
    /// The node with this id.
    Node(u64),
    /// A holder of the cluster's admin certificate, such as `pontoon admin`.
    Admin,
    /// A gateway, which may only ask which node is the primary.
    Gateway,
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Admin => f.write_str("admin"),
            Self::Gateway => f.write_str("gateway"),
        }
    }
}

impl Identity {
    /// The DNS name that encodes this identity in `cluster`.
    pub fn dns_name(self, cluster: &str) -> String {
        match self {
            Self::Node(id) => format!("node-{id}.{cluster}{SUFFIX}"),
            Self::Admin => format!("admin.{cluster}{SUFFIX}"),
            Self::Gateway => format!("gateway.{cluster}{SUFFIX}"),
        }
    }

    /// Reads the identity in `cluster` out of a certificate that is already verified.
    pub fn of(certificate: &CertificateDer<'_>, cluster: &str) -> Result<Self, Error> {
        let invalid = |reason: String| Error::Identity {
            cluster: cluster.to_owned(),
            reason,
        };
        let parsed =
            webpki::EndEntityCert::try_from(certificate).map_err(|e| invalid(e.to_string()))?;

        let mut found = None;
        for name in parsed.valid_dns_names().filter(|n| n.ends_with(SUFFIX)) {
            let identity = Self::from_dns_name(name, cluster).ok_or_else(|| {
                invalid(format!(
                    "it was issued for {name}; expected node-<id>.{cluster}{SUFFIX}"
                ))
            })?;
            if found.replace(identity).is_some() {
                return Err(invalid("it has more than one identity".into()));
            }
        }

        found.ok_or_else(|| invalid(format!("it has no DNS name node-<id>.{cluster}{SUFFIX}")))
    }

    fn from_dns_name(name: &str, cluster: &str) -> Option<Self> {
        let label = name
            .strip_suffix(SUFFIX)?
            .strip_suffix(cluster)?
            .strip_suffix('.')?;
        match label {
            "admin" => return Some(Self::Admin),
            "gateway" => return Some(Self::Gateway),
            _ => {}
        }

        let id: u64 = label.strip_prefix("node-")?.parse().ok()?;
        // Accept only the canonical spelling of an id, not "+1" or "01".
        (id > 0 && Self::Node(id).dns_name(cluster) == name).then_some(Self::Node(id))
    }
}

/// Reads the cluster and the node id out of a verified certificate. Returns `None` unless it is a
/// node's.
pub(super) fn node_of(certificate: &CertificateDer<'_>) -> Option<(String, u64)> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let name = parsed
        .valid_dns_names()
        .find_map(|name| name.strip_suffix(SUFFIX))?;
    let (_, cluster) = name.split_once('.')?;
    match Identity::of(certificate, cluster) {
        Ok(Identity::Node(id)) => Some((cluster.into(), id)),
        _ => None,
    }
}

/// Checks that a cluster id is a valid DNS label.
pub(crate) fn check_cluster_id(id: &str) -> Result<(), Error> {
    let is_valid = (1..=63).contains(&id.len())
        && id
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !id.starts_with('-')
        && !id.ends_with('-');
    if is_valid {
        Ok(())
    } else {
        Err(Error::ClusterId(id.to_owned()))
    }
}

/// Whether a DNS name is under `.pontoon`. Such names encode an [`Identity`], so a client
/// listener's certificate must not have one.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.trim_end_matches('.')
        .to_ascii_lowercase()
        .ends_with(SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_identity_names_are_parsed() {
        let nodes = [1, u64::MAX].map(Identity::Node);
        let others = [Identity::Admin, Identity::Gateway];
        for identity in nodes.into_iter().chain(others) {
            assert_eq!(
                Identity::from_dns_name(&identity.dns_name("c-1"), "c-1"),
                Some(identity)
            );
            assert_eq!(
                Identity::from_dns_name(&identity.dns_name("c-1"), "c-2"),
                None
            );
        }

        for name in [
            "node-01.c.pontoon",
            "node-+1.c.pontoon",
            "node-0.c.pontoon",
            "node-.c.pontoon",
            "node-1.x.c.pontoon",
            "node-1c.pontoon",
            "x.admin.c.pontoon",
            "gateway-1.c.pontoon",
            "node-18446744073709551616.c.pontoon",
        ] {
            assert_eq!(Identity::from_dns_name(name, "c"), None, "{name}");
        }
    }

    #[test]
    fn cluster_ids_are_dns_labels() {
        assert!(check_cluster_id("a1-b").is_ok());
        for bad in ["", "-a", "a-", "A", "a.b", "a_b", &"x".repeat(64)] {
            assert!(check_cluster_id(bad).is_err(), "{bad:?}");
        }
    }
}
