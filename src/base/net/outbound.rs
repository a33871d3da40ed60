//! Decides which Redis servers a process may connect to at a user's request: the target of
//! MIGRATE, and the source of REPLICAOF or of an import.
//!
//! Such servers are usually on a private network or on this host, so without an allow-list every
//! address but those of cloud metadata services is allowed.
//!
//! Invariants:
//! - The caller resolves a name once, and connects only to the addresses that [`Policy::select`]
//!   returns. A name that resolves differently later therefore gains nothing.
//! - No allow-list permits a metadata address.

mod allow_list;

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use pontoon_common::input;

use crate::socket::is_metadata_address;
pub use allow_list::{AllowList, AllowedAddress, Denial, InvalidAddress};

/// The environment variable in which a process passes its allow-list to the processes it starts.
pub const VARIABLE: &str = "PONTOON_ALLOW_OUTBOUND";

static CONFIGURED: OnceLock<Policy> = OnceLock::new();

/// Why a process does not connect to a server. It never reveals what a name resolves to.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("connections to cloud metadata addresses are not allowed")]
    Metadata,
    #[error("the address is not allowed; ask the operator to add it to --allow-outbound")]
    NotAllowed,
    #[error(
        "the host resolves to a private address that is not allowed; ask the operator to add that \
         IP address or its network to --allow-outbound"
    )]
    Private,
    #[error("the host has no address")]
    Unresolved,
}

/// The servers that a process may connect to.
#[derive(Debug)]
pub struct Policy {
    /// The allow-list, and the text that it was parsed from.
    list: Option<(AllowList, String)>,
}

impl Policy {
    /// The policy without an allow-list.
    pub const UNRESTRICTED: &Policy = &Policy { list: None };

    /// Parses the values of `--allow-outbound`. Without an entry, there is no allow-list.
    pub fn parse(values: &[String]) -> Result<Policy, InvalidAddress> {
        let entries: Vec<&str> = values.iter().flat_map(|text| input::list(text)).collect();
        let parsed = entries.iter().map(|entry| entry.parse());
        let list = AllowList(parsed.collect::<Result<_, _>>()?);

        let list = (!entries.is_empty()).then(|| (list, entries.join(",")));
        Ok(Policy { list })
    }

    /// Makes this the policy of the process. Only the first call has an effect.
    pub fn install(self) {
        let _ = CONFIGURED.set(self);
    }

    /// The policy of this process.
    pub fn current() -> &'static Policy {
        CONFIGURED.get().unwrap_or(Policy::UNRESTRICTED)
    }

    /// The value of [`VARIABLE`] that gives another process this policy.
    pub fn to_variable(&self) -> Option<&str> {
        self.list.as_ref().map(|(_, text)| text.as_str())
    }

    /// Whether there is an allow-list.
    pub fn is_restricted(&self) -> bool {
        self.list.is_some()
    }

    /// Returns the allowed addresses among those that `host` has resolved to, and at least one.
    pub fn select(
        &self,
        host: &str,
        port: u16,
        mut found: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, Refusal> {
        if let Some((list, _)) = &self.list {
            // An entry for a name does not apply to an IP address.
            let name = host.parse::<IpAddr>().is_err().then(|| host.to_lowercase());
            let allowed = list.select(name.as_deref(), port, found);
            found = allowed.map_err(|denial| match denial {
                Denial::NotAllowed => Refusal::NotAllowed,
                Denial::Private => Refusal::Private,
                Denial::Unresolved => Refusal::Unresolved,
            })?;
        }
        if found.is_empty() {
            return Err(Refusal::Unresolved);
        }

        found.retain(|address| !is_metadata_address(address.ip()));
        if found.is_empty() {
            return Err(Refusal::Metadata);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the allowed addresses among `found`. Nothing is resolved or connected to.
    fn select(list: &str, host: &str, found: &str) -> Result<String, Refusal> {
        let address = |ip: &str| SocketAddr::new(ip.parse().unwrap(), 6379);
        let found = found.split_whitespace().map(address).collect();

        let policy = Policy::parse(&[list.into()]).unwrap();
        let allowed = policy.select(host, 6379, found)?;
        let allowed: Vec<String> = allowed.iter().map(|at| at.ip().to_string()).collect();
        Ok(allowed.join(" "))
    }

    #[test]
    fn without_a_list_ordinary_servers_are_allowed() {
        let all = "127.0.0.1 ::1 10.0.0.1 100.64.0.1 11.0.0.1 fd00::1 fe80::1 64:ff9b::b00:1";
        assert_eq!(select("", "a.test", all).unwrap(), all);
        assert_eq!(select("", "a.test", ""), Err(Refusal::Unresolved));
    }

    #[test]
    fn no_form_of_a_metadata_address_is_ever_allowed() {
        let metadata = "169.254.169.254 169.254.170.2 ::ffff:169.254.169.254 64:ff9b::a9fe:a9fe \
                        fd00:ec2::254 fd20:ce::254 168.63.129.16 100.100.100.200 192.0.0.192";
        for list in ["", "0.0.0.0/0, ::/0"] {
            assert_eq!(select(list, "a.test", metadata), Err(Refusal::Metadata));
            let mixed = format!("{metadata} 10.0.0.1");
            assert_eq!(select(list, "a.test", &mixed).unwrap(), "10.0.0.1");
        }
    }

    #[test]
    fn a_list_applies_to_the_resolved_addresses() {
        let list = "*.a.test, 10.1.0.0/16:6379, 10.2.0.0/16:80";
        let found = "127.0.0.1 10.1.0.1 10.2.0.1 11.0.0.1";
        assert_eq!(
            select(list, "B.A.test", found).unwrap(),
            "10.1.0.1 11.0.0.1"
        );
        assert_eq!(select(list, "other.test", found).unwrap(), "10.1.0.1");

        assert_eq!(select(list, "b.a.test", "127.0.0.1"), Err(Refusal::Private));
        assert_eq!(select(list, "b.a.test", ""), Err(Refusal::Unresolved));
        for (host, found) in [("other.test", ""), ("127.0.0.1", "127.0.0.1")] {
            assert_eq!(select(list, host, found), Err(Refusal::NotAllowed));
        }
    }
}
