//! The console's public URL, its trusted reverse proxies, and the client behind a request.
//!
//! Invariants:
//! - An `X-Forwarded-For` entry is used only if every hop to its right is a trusted proxy.
//! - A proxy's own address is marked as shared, as is a forwarded loopback address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Once;

use anyhow::{Context, ensure};
use axum::http::{HeaderMap, Version};
use url::Url;

use pontoon_common::input;
use pontoon_net::allowlist::Allow;

/// The header with which an API client asks for heartbeats during a long request, and with which
/// the console marks a response that has them.
pub const HEARTBEAT_HEADER: &str = "pontoon-heartbeat";
const FORWARDED_FOR: &str = "x-forwarded-for";
/// Request headers that proxies add and browsers do not.
const PROXY_HEADERS: [&str; 6] = [
    FORWARDED_FOR,
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "forwarded",
    "via",
];
/// Maximum number of `X-Forwarded-For` entries that are read, from the right.
const HOPS_MAX: usize = 16;

/// How clients reach the console.
#[derive(Debug, Default)]
pub struct Options {
    public_url: Option<Url>,
    /// `None` if no proxy is trusted, because an empty list would match every address.
    trusted: Option<Allow>,
}

/// Where a request came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress {
    /// The client's address if it is known, or else that of a proxy.
    pub ip: IpAddr,
    /// Whether `ip` stands for all users of a proxy. Such an address never gets the exemptions of
    /// loopback or of a known address.
    pub is_shared: bool,
    /// Whether `ip` gets the higher sign-in limit: it is a trusted proxy, or a peer on a private
    /// network, which may be a load balancer. A request's headers never raise the limit.
    pub may_be_shared: bool,
}

impl Options {
    /// Validates the values of `--public-url` and `--trusted-proxy`.
    ///
    /// # Errors
    /// Fails if a value is invalid, with a message that names the flag.
    pub fn parse(public_url: Option<&str>, trusted: &[String]) -> anyhow::Result<Options> {
        let public_url = public_url.map(input::trim).filter(|url| !url.is_empty());
        let public_url = public_url.map(parse_public_url).transpose();
        Ok(Options {
            public_url: public_url.context("invalid --public-url")?,
            trusted: parse_trusted(&trusted.join(",")).context("invalid --trusted-proxy")?,
        })
    }

    /// The URL that users open. Its path is `/`.
    pub fn public_url(&self) -> Option<&Url> {
        self.public_url.as_ref()
    }

    /// Whether `ip` is the address of a trusted proxy.
    pub fn trusts(&self, ip: IpAddr) -> bool {
        self.trusted.as_ref().is_some_and(|list| list.allows(ip))
    }

    /// Identifies the client of a request that arrived on a connection from `peer`.
    pub fn client(&self, peer: IpAddr, version: Version, headers: &HeaderMap) -> ClientAddress {
        if !self.trusts(peer) {
            // A public URL may lead to a proxy on this machine that leaves no trace in requests.
            let may_be_local_proxy = peer.is_loopback() && self.public_url.is_some();
            let is_shared = may_be_local_proxy || looks_proxied(version, headers);
            return ClientAddress {
                ip: peer,
                is_shared,
                may_be_shared: is_private(peer),
            };
        }

        let mut ip = peer;
        for hop in forwarded_hops(headers) {
            ip = hop;
            if !self.trusts(hop) {
                break;
            }
        }
        let is_shared = self.trusts(ip) || ip.is_loopback();
        ClientAddress {
            ip,
            is_shared,
            may_be_shared: is_shared,
        }
    }

    /// Warns if a request from the proxy at `peer` has no usable client address. Each warning is
    /// logged once, because any client can provoke it.
    pub fn warn_if_misconfigured(&self, peer: IpAddr, headers: &HeaderMap) {
        static UNDECLARED: Once = Once::new();
        static NO_ADDRESS: Once = Once::new();

        if !self.trusts(peer) {
            UNDECLARED.call_once(|| {
                tracing::warn!(
                    %peer,
                    "a request seems to come from an undeclared proxy, whose users share one \
                     address; if the proxy is yours, make it set X-Forwarded-For, and pass \
                     --trusted-proxy and --public-url"
                );
            });
        } else if forwarded_hops(headers).next().is_none() {
            NO_ADDRESS.call_once(|| {
                tracing::warn!(
                    %peer,
                    "a trusted proxy forwarded no client address, so clients may be able to forge \
                     one; in nginx, add `proxy_set_header X-Forwarded-For \
                     $proxy_add_x_forwarded_for;`"
                );
            });
        }
    }
}

/// Whether a request shows signs of a proxy. By default nginx adds no header, but it uses HTTP/1.0,
/// which no browser does. A client can imitate these signs, so they grant no trust.
pub fn looks_proxied(version: Version, headers: &HeaderMap) -> bool {
    version == Version::HTTP_10 || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_private(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local(),
    }
}

/// The addresses in `X-Forwarded-For` from right to left, up to the first invalid entry.
fn forwarded_hops(headers: &HeaderMap) -> impl Iterator<Item = IpAddr> {
    // Split before decoding, so that a client's invalid bytes cannot hide the proxy's entry.
    let lines = headers.get_all(FORWARDED_FOR).into_iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    entries.take(HOPS_MAX).map_while(parse_hop)
}

/// Parses an IP address with optional brackets and port.
fn parse_hop(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?.trim();
    let ip = match text.parse::<SocketAddr>() {
        Ok(addr) => addr.ip(),
        Err(_) => text.trim_matches(['[', ']']).parse::<IpAddr>().ok()?,
    };
    Some(ip.to_canonical())
}

/// Parses an HTTPS origin. Errors do not repeat the text, which may contain a password.
fn parse_public_url(text: &str) -> anyhow::Result<Url> {
    let url = Url::parse(text).ok().filter(|url| url.scheme() == "https");
    let url = url.context("expected https://HOST or https://HOST:PORT")?;
    ensure!(
        url.username().is_empty() && url.password().is_none(),
        "remove the user name and password"
    );
    ensure!(
        url.path() == "/" && url.query().is_none() && url.fragment().is_none(),
        "the console must be at the root of its host; use {}",
        url.origin().ascii_serialization()
    );
    Ok(url)
}

fn parse_trusted(text: &str) -> anyhow::Result<Option<Allow>> {
    let list: Allow = input::trim(text).parse()?;
    let blocks = list.to_string();
    ensure!(
        !blocks.contains("/0"),
        "a /0 block would let every client forge its address; list only the proxies"
    );
    Ok((!blocks.is_empty()).then_some(list))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn client(peer: &str, lines: &[&str]) -> String {
        let options = Options::parse(None, &["10.0.0.0/8, fd00::1".into()]).unwrap();
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(
                FORWARDED_FOR,
                HeaderValue::from_bytes(line.as_bytes()).unwrap(),
            );
        }
        let found = options.client(peer.parse().unwrap(), Version::HTTP_11, &headers);
        let suffix = if found.is_shared { " shared" } else { "" };
        format!("{}{suffix}", found.ip)
    }

    #[test]
    fn the_client_is_the_rightmost_untrusted_entry() {
        for (line, expected) in [
            ("192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
            ("é,192.0.2.1:4711", "192.0.2.1"),
            ("::ffff:192.0.2.1", "192.0.2.1"),
            ("[2001:DB8::1]:443, [fd00::1]", "2001:db8::1"),
            ("192.0.2.9, unknown", "10.0.0.1 shared"),
            ("10.0.0.2", "10.0.0.2 shared"),
            ("127.0.0.1", "127.0.0.1 shared"),
        ] {
            assert_eq!(client("10.0.0.1", &[line]), expected, "{line}");
        }
        assert_eq!(client("fd00::1", &["192.0.2.9", "192.0.2.1"]), "192.0.2.1");
        assert_eq!(client("10.0.0.1", &[]), "10.0.0.1 shared");
    }

    #[test]
    fn other_peers_cannot_name_a_client() {
        assert_eq!(client("192.0.2.1", &[]), "192.0.2.1");
        assert_eq!(client("192.0.2.1", &["192.0.2.9"]), "192.0.2.1 shared");
        let empty = Options::parse(None, &[" ".into()]).unwrap();
        assert!(!empty.trusts([127, 0, 0, 1].into()));
    }

    #[test]
    fn a_public_peer_gains_nothing_by_imitating_a_proxy() {
        let client =
            |ip: [u8; 4]| Options::default().client(ip.into(), Version::HTTP_10, &HeaderMap::new());
        assert!(!client([192, 0, 2, 1]).may_be_shared);
        assert!(client([10, 0, 0, 1]).may_be_shared);
        assert!(client([127, 0, 0, 1]).may_be_shared);
    }

    #[test]
    fn a_public_url_is_normalized() {
        let options = Options::parse(Some(" HTTPS://Console.Test:443\r\n"), &[]).unwrap();
        assert_eq!(
            options.public_url().unwrap().as_str(),
            "https://console.test/"
        );
    }
}
