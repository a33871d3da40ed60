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

/// How many are taken, by address.
#[derive(Debug, Default)]
pub struct Places(Mutex<HashMap<IpAddr, usize>>);

/// One of them. Given back when dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    places: Arc<Places>,
    from: IpAddr,
}

impl Places {
    /// A place for a connection from that address, unless it or all together have as many as there may be.
    pub fn take(self: &Arc<Self>, from: IpAddr) -> Option<Arc<ConnectionPermit>> {
        let from = network(from);
        let mut taken = self.0.lock();
        let all: usize = taken.values().sum();
        let own = taken.get(&from).copied().unwrap_or(0);
        if all >= CONSOLE_CONNECTIONS_MAX || own >= CONSOLE_CONNECTIONS_OF_ONE_MAX {
            return None;
        }
        taken.insert(from, own + 1);
        let places = self.clone();
        Some(Arc::new(ConnectionPermit { places, from }))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.places.0.lock();
        if let Entry::Occupied(mut own) = taken.entry(self.from) {
            *own.get_mut() -= 1;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_leaves_places_to_others_and_all_together_have_no_more_than_there_are() {
        let places = Arc::new(Places::default());
        let address = |n: u8| IpAddr::from([10, 0, 0, n]);
        let mut held = Vec::new();
        for n in 0..u8::MAX {
            let before = held.len();
            held.extend(std::iter::from_fn(|| places.take(address(n))));
            assert!(held.len() - before <= CONSOLE_CONNECTIONS_OF_ONE_MAX);
            assert!(n > 0 || places.take(address(1)).is_some());
        }
        assert_eq!(held.len(), CONSOLE_CONNECTIONS_MAX);
        held.truncate(1);
        assert_eq!(places.0.lock().len(), 1);
        held.clear();
        assert!(places.0.lock().is_empty());
    }
}
