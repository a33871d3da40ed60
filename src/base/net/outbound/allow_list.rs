//! The addresses that an operator allows for alert destinations, or for connections to Redis
//! servers. This module does no I/O.
//!
//! Invariants:
//! - An empty list allows nothing.
//! - An entry for a name allows only public addresses, because the name's owner can point it
//!   anywhere. Any other address needs an entry for an IP address or a network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};
use url::Host;

use pontoon_common::input;

/// One value of `--allow-destination` or `--allow-outbound`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedAddress {
    hosts: Hosts,
    /// `None` allows every port.
    port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Hosts {
    Name(String),
    /// The names that end with this suffix, which starts with a dot.
    Subdomains(String),
    Network(IpNet),
}

/// A malformed [`AllowedAddress`]. The value is not quoted, because it may be a secret URL.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a host name, *.domain, IP address or CIDR network with an optional port and no \
     scheme or path, such as hooks.slack.com, *.example.com:443, 10.0.0.0/8 or [fd00::/8]:443"
)]
pub struct InvalidAddress;

impl FromStr for AllowedAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let text = input::trim(text);
        if let Some(hosts) = Hosts::parse(text) {
            return Ok(AllowedAddress { hosts, port: None });
        }

        let (hosts, port) = text.rsplit_once(':').ok_or(InvalidAddress)?;
        let port = port.parse::<u16>().ok().filter(|port| *port != 0);
        Ok(AllowedAddress {
            hosts: Hosts::parse(hosts).ok_or(InvalidAddress)?,
            port: Some(port.ok_or(InvalidAddress)?),
        })
    }
}

impl Hosts {
    fn parse(text: &str) -> Option<Hosts> {
        let in_brackets = text
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let address = in_brackets.unwrap_or(text);
        if let Ok(ip) = address.parse::<IpAddr>() {
            return Some(Hosts::Network(ip.to_canonical().into()));
        }
        if let Ok(network) = address.parse() {
            return canonical_network(network).map(Hosts::Network);
        }

        // Parse the name as a URL's host, so that letter case and Unicode are normalized alike.
        let domain = text.strip_prefix("*.");
        let Ok(Host::Domain(name)) = Host::parse(domain.unwrap_or(text)) else {
            return None;
        };
        let name = name.trim_end_matches('.');
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        let is_label = |label: &str| !label.is_empty() && label.chars().all(is_allowed);
        name.split('.').all(is_label).then(|| match domain {
            Some(_) => Hosts::Subdomains(format!(".{name}")),
            None => Hosts::Name(name.into()),
        })
    }

    fn has_name(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.');
        match self {
            Hosts::Name(allowed) => name == allowed,
            Hosts::Subdomains(suffix) => name.ends_with(suffix.as_str()),
            Hosts::Network(_) => false,
        }
    }
}

/// Converts a network of IPv4-mapped addresses to IPv4, the form in which addresses are compared.
fn canonical_network(network: IpNet) -> Option<IpNet> {
    match (network, network.addr().to_canonical()) {
        (IpNet::V6(_), IpAddr::V4(ip)) => {
            let prefix_len = network.prefix_len().checked_sub(96)?;
            Ipv4Net::new(ip, prefix_len).ok().map(IpNet::V4)
        }
        _ => Some(network),
    }
}

/// Why an [`AllowList`] allows none of a host's addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// No entry applies. Whether the name exists is not revealed, which hides internal names.
    NotAllowed,
    /// The name is allowed, but has only private addresses.
    Private,
    /// The name is allowed, but has no address.
    Unresolved,
}

/// All values of one such flag.
#[derive(Debug)]
pub struct AllowList(pub Vec<AllowedAddress>);

impl AllowList {
    fn hosts_at(&self, port: u16) -> impl Iterator<Item = &Hosts> {
        let entries = self.0.iter();
        let entries = entries.filter(move |entry| entry.port.is_none_or(|only| only == port));
        entries.map(|entry| &entry.hosts)
    }

    pub fn has_name(&self, name: &str, port: u16) -> bool {
        self.hosts_at(port).any(|hosts| hosts.has_name(name))
    }

    pub fn has_networks(&self, port: u16) -> bool {
        self.hosts_at(port)
            .any(|hosts| matches!(hosts, Hosts::Network(_)))
    }

    /// Returns the allowed addresses among those that `name` has resolved to, and at least one.
    pub fn select(
        &self,
        name: Option<&str>,
        port: u16,
        mut found: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, Denial> {
        let is_resolved = !found.is_empty();
        found.retain(|address| self.allows(name, address.ip(), port));

        if !found.is_empty() {
            Ok(found)
        } else if !name.is_some_and(|name| self.has_name(name, port)) {
            Err(Denial::NotAllowed)
        } else if is_resolved {
            Err(Denial::Private)
        } else {
            Err(Denial::Unresolved)
        }
    }

    /// Whether a connection to `ip` is allowed. `name` is the host name that resolved to it.
    pub fn allows(&self, name: Option<&str>, ip: IpAddr, port: u16) -> bool {
        let ip = ip.to_canonical();
        self.hosts_at(port).any(|hosts| match hosts {
            Hosts::Network(network) => network.contains(&ip),
            _ => is_public(ip) && name.is_some_and(|name| hosts.has_name(name)),
        })
    }
}

/// Whether `ip` is a unicast address on the internet.
fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => match ip.octets() {
            // "This network", multicast and reserved addresses.
            [0 | 224..=255, ..] => false,
            // Carrier-grade NAT, protocol assignments and benchmarking, used inside clouds.
            [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] => false,
            // Azure's host agent.
            [168, 63, 129, 16] => false,
            _ => {
                !(ip.is_loopback()
                    || ip.is_private()
                    || ip.is_link_local()
                    || ip.is_documentation())
            }
        },
        IpAddr::V6(ip) => match ip.segments() {
            // NAT64 forwards to the IPv4 address in the last 32 bits.
            [0x64, 0xff9b, 0, 0, 0, 0, ..] => is_public(Ipv4Addr::from(ip.to_bits() as u32).into()),
            // Protocol assignments such as Teredo, documentation, and 6to4.
            [0x2001, 0..=0x1ff | 0xdb8, ..] | [0x2002, ..] => false,
            [first, ..] => (0x2000..0x3fff).contains(&first),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(entry: &str, name: &str, ip: &str) -> bool {
        AllowList(vec![entry.parse().unwrap()]).allows(Some(name), ip.parse().unwrap(), 443)
    }

    #[test]
    fn a_name_allows_only_public_addresses() {
        for ip in ["11.0.0.1", "::ffff:11.0.0.1", "2600::1", "64:ff9b::b00:1"] {
            assert!(allows("a.test", "a.test", ip), "{ip}");
        }

        let internal = "127.0.0.2 0.0.0.0 10.0.0.1 172.31.0.1 192.168.0.1 169.254.0.1 100.64.0.1 \
                        224.0.0.1 :: ::1 fe80::1 fd00::1 ::ffff:127.0.0.1 ::7f00:1 2002:a00:1:: \
                        64:ff9b::a00:1";
        for ip in internal.split(' ') {
            assert!(!allows("a.test", "a.test", ip), "{ip}");
            assert!(allows(ip, "a.test", ip), "{ip}");
        }
    }

    #[test]
    fn entries_match_whole_labels_networks_and_ports() {
        for (entry, name, ip, expected) in [
            (" A.Test.:443 ", "a.test.", "11.0.0.1", true),
            ("a.test:80", "a.test", "11.0.0.1", false),
            ("a.test", "b.a.test", "11.0.0.1", false),
            ("*.a.test", "c.b.a.test", "11.0.0.1", true),
            ("*.a.test", "ba.test", "11.0.0.1", false),
            ("*.a.test", "a.test", "11.0.0.1", false),
            ("10.0.0.0/8:443", "a.test", "::ffff:10.1.1.1", true),
            ("10.0.0.0/8", "a.test", "11.0.0.1", false),
            ("::ffff:10.0.0.0/104", "a.test", "10.1.1.1", true),
            ("::/0", "a.test", "::ffff:127.0.0.1", false),
            ("[fd00::/8]:443", "a.test", "fd00::1", true),
            ("[::1]:80", "a.test", "::1", false),
        ] {
            assert_eq!(allows(entry, name, ip), expected, "{entry} {name} {ip}");
        }
    }

    #[test]
    fn malformed_entries_are_refused() {
        for text in "* *. a.*.test https://a.test a.test/x a:0 a:65536 10.0.0.0/33 443".split(' ') {
            assert!(text.parse::<AllowedAddress>().is_err(), "{text}");
        }
    }
}
