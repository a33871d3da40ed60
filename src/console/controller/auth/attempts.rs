//! Limits sign-in attempts by address and name together, so that one user's wrong passwords do not
//! block the other users of the same proxy.
//!
//! Invariant: a refused attempt is not counted, so retrying one name cannot use up the allowance of
//! its address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Instant;

use parking_lot::Mutex;

use pontoon_console_provisioning::limits::SIGN_IN_ADDRESSES_MAX;

use super::{ADDRESS_FAILURES_MAX, ADDRESS_WINDOW, Refused, hash_of, network};
use crate::proxy::ClientAddress;

/// Maximum number of failed sign-ins from one address within [`ADDRESS_WINDOW`], for all names. At
/// this rate, one address cannot fill the table of names within that table's window.
const ALL_NAMES_FAILURES_MAX: usize = 60;

/// The recent attempts of each source.
#[derive(Default)]
pub(super) struct Attempts(Mutex<HashMap<Source, Window>>);

#[derive(PartialEq, Eq, Hash)]
enum Source {
    /// A user on this machine. These are counted separately, so that the failures of the users
    /// behind a proxy on loopback cannot block them.
    Local(IpAddr),
    Remote(IpAddr),
}

impl From<ClientAddress> for Source {
    fn from(client: ClientAddress) -> Source {
        if client.ip.is_loopback() && !client.is_shared {
            Source::Local(client.ip)
        } else {
            Source::Remote(network(client.ip))
        }
    }
}

struct Window {
    ends: Instant,
    /// The hash of each attempt's name.
    names: Vec<u64>,
}

impl Attempts {
    /// Counts an attempt, or refuses it if a limit is reached.
    pub(super) fn count(
        &self,
        client: ClientAddress,
        name: &str,
        now: Instant,
    ) -> Result<(), Refused> {
        let source = Source::from(client);
        let mut windows = self.0.lock();
        windows.retain(|_, window| now < window.ends);
        if windows.len() >= SIGN_IN_ADDRESSES_MAX && !windows.contains_key(&source) {
            return Err(Refused::TooMany(ADDRESS_WINDOW.as_secs()));
        }

        let window = windows.entry(source).or_insert_with(|| Window {
            ends: now + ADDRESS_WINDOW,
            names: Vec::new(),
        });
        let name = hash_of(name);
        let of_name = window.names.iter().filter(|tried| **tried == name).count();
        if of_name >= ADDRESS_FAILURES_MAX as usize || window.names.len() >= ALL_NAMES_FAILURES_MAX
        {
            return Err(Refused::TooMany((window.ends - now).as_secs() + 1));
        }
        window.names.push(name);
        Ok(())
    }

    /// Removes one counted attempt that turned out not to be a failure.
    pub(super) fn refund(&self, client: ClientAddress, name: &str) {
        let name = hash_of(name);
        if let Some(window) = self.0.lock().get_mut(&Source::from(client))
            && let Some(index) = window.names.iter().position(|tried| *tried == name)
        {
            window.names.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{NAME_FAILURES_MAX, OPERATOR};
    use crate::operations::Operations;
    use crate::testing::console;

    fn local() -> ClientAddress {
        ClientAddress {
            ip: [127, 0, 0, 1].into(),
            is_shared: false,
            may_be_shared: false,
        }
    }

    fn proxy() -> ClientAddress {
        ClientAddress {
            is_shared: true,
            may_be_shared: true,
            ..local()
        }
    }

    #[test]
    fn guesses_through_a_proxy_are_limited_per_name_and_in_total() {
        let attempts = Attempts::default();
        let now = Instant::now();
        let accepts = |name: &str| attempts.count(proxy(), name, now).is_ok();
        assert_eq!((0..100).filter(|_| accepts("ada")).count(), 5);

        assert!(accepts("bob"));
        attempts.refund(proxy(), "bob");
        assert!(!accepts("ada"));
        let others = (0..100).filter(|n| accepts(&format!("user-{n}"))).count();
        assert_eq!(others, ALL_NAMES_FAILURES_MAX - 5);

        attempts.count(local(), "ada", now).unwrap();
        attempts
            .count(proxy(), "ada", now + ADDRESS_WINDOW)
            .unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_proxy_is_exempt_neither_as_loopback_nor_as_a_known_address() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        console.store.signed_in(OPERATOR, "127.0.0.1", 0).unwrap();
        let throttle = &console.auth.throttle;
        for _ in 0..NAME_FAILURES_MAX {
            throttle
                .count_name(OPERATOR, false, Instant::now())
                .unwrap();
        }

        let proxied = console.auth.check_client(proxy(), OPERATOR, "guess").await;
        assert!(matches!(proxied, Ok(Err(Refused::TooMany(_)))));
        let direct = console.auth.check_client(local(), OPERATOR, "guess").await;
        assert!(matches!(direct, Ok(Err(Refused::Wrong))));

        let (admin, _) = console.store.member(OPERATOR).unwrap().unwrap();
        let operations = Operations::new(console.clone(), admin);
        let password = operations.reset_password(OPERATOR).unwrap();
        let after_reset = console
            .auth
            .check_client(proxy(), OPERATOR, &password)
            .await;
        assert!(matches!(after_reset, Ok(Ok(_))));
    }
}
