//! Limits on the console's open connections: one in total, and a lower one for each client address.
//!
//! Invariants:
//! - A connection holds its permit until it has closed and the requests it started have finished.
//! - A single address cannot lock out other clients.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::auth::network;
use crate::limits::{CONSOLE_CONNECTIONS_MAX, CONSOLE_CONNECTIONS_OF_ONE_MAX};

/// The number of open connections from each address.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimiter(Mutex<HashMap<IpAddr, usize>>);

/// The permit for one connection, released when dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    from: IpAddr,
}

impl ConnectionLimiter {
    /// Returns a permit, or `None` if the total limit or that of the address `from` is reached.
    pub(super) fn try_acquire(self: &Arc<Self>, from: IpAddr) -> Option<Arc<ConnectionPermit>> {
        let from = network(from);
        let mut counts = self.0.lock();
        let total: usize = counts.values().sum();
        let count = counts.get(&from).copied().unwrap_or(0);
        if total >= CONSOLE_CONNECTIONS_MAX || count >= CONSOLE_CONNECTIONS_OF_ONE_MAX {
            return None;
        }

        counts.insert(from, count + 1);
        let limiter = self.clone();
        Some(Arc::new(ConnectionPermit { limiter, from }))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        if let Entry::Occupied(mut count) = counts.entry(self.from) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
