//! Enforces the operator's allow-list on the requests to an organization's destination.
//!
//! Invariants:
//! - The guard is the HTTP client's DNS resolver, so the addresses that it checks are the ones
//!   that the client connects to. The client does not resolve a literal IP address, so
//!   [`Guard::check_host`] must precede every request.
//! - No error reveals the address that a name resolves to.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::net::lookup_host;
use url::{Host, Url};

use pontoon_net::outbound::{AllowList, Denial};

/// How long a DNS lookup may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the console does not connect to a host and port.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0}:{1} is not allowed; ask the console's operator for --allow-destination {0}:{1}")]
    NotAllowed(String, u16),
    #[error(
        "{0} resolves to a private address that is not allowed; ask the console's operator for \
         --allow-destination with that IP address or its network"
    )]
    Private(String),
    #[error("cannot resolve {0}; check the host name")]
    Unresolved(String),
}

/// The allow-list, applied to the URLs of one port. It allows nothing until the list is set.
#[derive(Clone)]
pub(super) struct Guard {
    list: Arc<OnceLock<AllowList>>,
    port: u16,
}

impl Guard {
    pub(super) fn new(list: Arc<OnceLock<AllowList>>, url: &Url) -> Guard {
        let port = url.port_or_known_default().unwrap_or_default();
        Guard { list, port }
    }

    /// Checks as much as is possible without a DNS lookup.
    pub(super) fn check_host(&self, url: &Url) -> Result<(), Refusal> {
        let port = self.port;
        let may_be_allowed = self.list.get().is_some_and(|list| match url.host() {
            Some(Host::Ipv4(ip)) => list.allows(None, ip.into(), port),
            Some(Host::Ipv6(ip)) => list.allows(None, ip.into(), port),
            Some(Host::Domain(name)) => list.has_name(name, port) || list.has_networks(port),
            None => false,
        });
        if may_be_allowed {
            return Ok(());
        }
        Err(Refusal::NotAllowed(
            url.host_str().unwrap_or_default().into(),
            port,
        ))
    }

    /// Checks that a request to `url` would be allowed now, without connecting.
    pub(super) async fn check(&self, url: &Url) -> Result<(), Refusal> {
        self.check_host(url)?;
        match url.domain() {
            Some(name) => self.lookup(name).await.map(drop),
            None => Ok(()),
        }
    }

    async fn lookup(&self, name: &str) -> Result<Vec<SocketAddr>, Refusal> {
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, lookup_host((name, self.port)));
        let found = match lookup.await {
            Ok(Ok(found)) => found.collect(),
            _ => Vec::new(),
        };
        self.keep_allowed(name, found)
    }

    fn keep_allowed(&self, name: &str, found: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, Refusal> {
        let not_allowed = || Refusal::NotAllowed(name.into(), self.port);
        let list = self.list.get().ok_or_else(not_allowed)?;

        let allowed = list.select(Some(name), self.port, found);
        allowed.map_err(|denial| match denial {
            Denial::NotAllowed => not_allowed(),
            Denial::Private => Refusal::Private(name.into()),
            Denial::Unresolved => Refusal::Unresolved(name.into()),
        })
    }
}

impl Resolve for Guard {
    fn resolve(&self, name: Name) -> Resolving {
        let guard = self.clone();
        Box::pin(async move {
            let allowed = guard.lookup(name.as_str()).await?;
            Ok(Box::new(allowed.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard(entry: &str) -> Guard {
        let list = AllowList(vec![entry.parse().unwrap()]);
        Guard {
            list: Arc::new(OnceLock::from(list)),
            port: 80,
        }
    }

    #[test]
    fn every_form_of_an_address_is_checked_as_that_address() {
        for host in "2130706433 0x7f.1 0177.0.0.1 127.1 [::ffff:7f00:1] a.test@127.0.0.1".split(' ')
        {
            let url = Url::parse(&format!("http://{host}/")).unwrap();
            assert!(guard("127.0.0.1").check_host(&url).is_ok(), "{host}");
            for entry in ["10.0.0.0/8", "a.test", "127.0.0.1:81"] {
                assert!(guard(entry).check_host(&url).is_err(), "{host} {entry}");
            }
            assert!(Guard::new(Arc::default(), &url).check_host(&url).is_err());
        }
    }

    #[test]
    fn only_the_allowed_addresses_of_a_name_are_used() {
        let private = SocketAddr::from(([10, 0, 0, 1], 80));
        let public = SocketAddr::from(([11, 0, 0, 1], 80));
        let keep = |found| guard("a.test").keep_allowed("a.test", found);
        assert_eq!(keep(vec![private, public]).unwrap(), [public]);
        assert!(matches!(keep(vec![private]), Err(Refusal::Private(_))));
        assert!(matches!(keep(Vec::new()), Err(Refusal::Unresolved(_))));
    }
}
