//! Limits on the console's open connections: one in total, and a lower one for each client address.
//!
//! Invariants:
//! - A connection holds its permit until it has closed and the requests it started have finished.
//! - A single address cannot lock out other clients.
//! - A trusted proxy's connection counts toward the client whose request it last forwarded.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use pontoon_console_controller::auth::network;
use pontoon_console_provisioning::limits::{
    CONSOLE_CONNECTIONS_MAX, CONSOLE_CONNECTIONS_OF_ONE_MAX,
};

/// The number of open connections from each address.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLimiter(Mutex<HashMap<IpAddr, usize>>);

/// The permit for one connection, released when dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    /// Locked only while the limiter is locked.
    from: Mutex<IpAddr>,
}

impl ConnectionLimiter {
    /// Returns a permit, or `None` if the total limit or that of the address `from` is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, from: IpAddr) -> Option<Arc<ConnectionPermit>> {
        self.try_acquire_up_to(from, CONSOLE_CONNECTIONS_OF_ONE_MAX)
    }

    /// Returns a permit for a trusted proxy, to which only the total limit applies.
    pub(crate) fn try_acquire_for_proxy(
        self: &Arc<Self>,
        from: IpAddr,
    ) -> Option<Arc<ConnectionPermit>> {
        self.try_acquire_up_to(from, CONSOLE_CONNECTIONS_MAX)
    }

    fn try_acquire_up_to(
        self: &Arc<Self>,
        from: IpAddr,
        count_max: usize,
    ) -> Option<Arc<ConnectionPermit>> {
        let from = network(from);
        let mut counts = self.0.lock();
        let total: usize = counts.values().sum();
        let count = counts.get(&from).copied().unwrap_or(0);
        if total >= CONSOLE_CONNECTIONS_MAX || count >= count_max {
            return None;
        }

        counts.insert(from, count + 1);
        let limiter = self.clone();
        let from = Mutex::new(from);
        Some(Arc::new(ConnectionPermit { limiter, from }))
    }
}

impl ConnectionPermit {
    /// Counts the connection toward `client` from now on. Returns `false`, and changes nothing, if
    /// that client has reached its limit.
    pub(crate) fn try_transfer(&self, client: IpAddr) -> bool {
        let client = network(client);
        let mut counts = self.limiter.0.lock();
        let mut from = self.from.lock();
        if *from == client {
            return true;
        }

        let count = counts.entry(client).or_default();
        if *count >= CONSOLE_CONNECTIONS_OF_ONE_MAX {
            return false;
        }
        *count += 1;
        release(&mut counts, *from);
        *from = client;
        true
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        release(&mut self.limiter.0.lock(), *self.from.get_mut());
    }
}

fn release(counts: &mut HashMap<IpAddr, usize>, from: IpAddr) {
    if let Entry::Occupied(mut count) = counts.entry(from) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connections_of_a_proxy_are_limited_per_client() {
        let limiter = Arc::new(ConnectionLimiter::default());
        let address = |n: u8| IpAddr::from([10, 0, 0, n]);
        let held: Vec<_> =
            std::iter::from_fn(|| limiter.try_acquire_for_proxy(address(1))).collect();
        assert_eq!(held.len(), CONSOLE_CONNECTIONS_MAX);

        let accepted = held.iter().filter(|permit| permit.try_transfer(address(2)));
        assert_eq!(accepted.count(), CONSOLE_CONNECTIONS_OF_ONE_MAX);
        assert!(held[0].try_transfer(address(2)));
        assert!(held[0].try_transfer(address(3)));
        drop(held);
        assert!(limiter.0.lock().is_empty());
    }

    #[test]
    fn connections_are_limited_per_address_and_in_total() {
        let limiter = Arc::new(ConnectionLimiter::default());
        let address = |n: u8| IpAddr::from([10, 0, 0, n]);
        let mut held = Vec::new();
        for n in 0..u8::MAX {
            let before = held.len();
            held.extend(std::iter::from_fn(|| limiter.try_acquire(address(n))));
            assert!(held.len() - before <= CONSOLE_CONNECTIONS_OF_ONE_MAX);
            assert!(n > 0 || limiter.try_acquire(address(1)).is_some());
        }
        assert_eq!(held.len(), CONSOLE_CONNECTIONS_MAX);

        held.truncate(1);
        assert_eq!(limiter.0.lock().len(), 1);
        held.clear();
        assert!(limiter.0.lock().is_empty());
    }
}
