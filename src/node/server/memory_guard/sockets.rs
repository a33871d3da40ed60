//! The socket guard: a thread that measures the kernel memory of the node's connections, and resets
//! those that hold the most when the node runs short of memory.
//!
//! It acts before the memory guard does and on a thread of its own, because pausing requests does
//! not stop clients from filling their sockets.
//!
//! Invariant: it resets no connection while all sockets together are within their allowance.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pontoon_common::memory::pressure::{self, CRITICAL};
use pontoon_common::memory::sockets::{self, Watcher};
use pontoon_common::memory::{self, STEP};
use pontoon_net::socket::{Account, QUEUED_BYTES_MIN};

use crate::Server;
use crate::clients::{Client, Clients};

/// The guard keeps this many bytes free, as far as resetting connections can.
const HEADROOM_MIN: usize = CRITICAL * 3 / 2;
/// Replaces [`sockets::ALLOWANCE`] when a cgroup that counts sockets is close to its limit.
const CRITICAL_ALLOWANCE: usize = 4 * STEP;

/// How often all sockets are measured while nothing suggests that they are filling up.
const FULL_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Estimated bytes that a client can send to a node that is not reading.
const RECEIVE_BUFFER_BYTES: usize = 256 * 1024;
/// The cgroup is read about twice in the time that clients need to fill its free memory at this
/// rate.
const FILL_BYTES_PER_MILLISECOND: usize = 2 * STEP;

/// Starts the thread, which runs for as long as the server exists.
pub(super) fn start(server: Weak<Server>) {
    let thread = std::thread::Builder::new().name("socket-guard".into());
    if let Err(error) = thread.spawn(move || Guard::new(server).run()) {
        tracing::warn!(%error, "cannot start a thread; socket buffers are not limited");
    }
}

struct Guard {
    server: Weak<Server>,
    watcher: Watcher,
    /// The number of connections at the last measurement.
    connections: usize,
    measured_at: Instant,
    all_measured_at: Instant,
    /// The socket memory that the cgroup counts, or `None` if it counts none.
    charged: Option<usize>,
    /// The lowest value of `charged` since all sockets were last measured.
    least_charged: usize,
}

impl Guard {
    fn new(server: Weak<Server>) -> Guard {
        Guard {
            server,
            watcher: Watcher::register(),
            connections: 0,
            measured_at: Instant::now(),
            all_measured_at: Instant::now(),
            charged: None,
            least_charged: 0,
        }
    }

    fn run(mut self) {
        while self.server.strong_count() > 0 {
            let flood_interval = self.flood_interval();
            let is_calm = sockets::queued() <= STEP && pressure::is_far_from_limits();
            let interval = match flood_interval {
                Some(interval) => interval,
                None if is_calm => {
                    FULL_MEASUREMENT_INTERVAL.saturating_sub(self.all_measured_at.elapsed())
                }
                None => POLL_INTERVAL_MAX,
            };
            let has_written = self.watcher.wait(interval);
            let is_due = self.all_measured_at.elapsed() >= FULL_MEASUREMENT_INTERVAL;
            if is_due || flood_interval.is_some() {
                self.read_cgroups();
            }

            // Input arrives without any action by the node, so only the cgroup shows its growth.
            let has_grown = self.charged > Some(self.least_charged + STEP);
            // An old figure would keep the memory from being used for anything else.
            let is_stale =
                sockets::queued() > STEP && self.measured_at.elapsed() >= POLL_INTERVAL_MAX;

            if is_due || has_grown && pressure::headroom() < HEADROOM_MIN {
                self.measure_all();
            } else if has_written || is_stale {
                self.measure(Account::is_active);
            } else {
                continue;
            }
            self.free_memory();
        }
    }

    /// Returns how often to read the cgroup's usage, if the receive buffers of the connections
    /// could take it to its limit.
    fn flood_interval(&self) -> Option<Duration> {
        let headroom = pressure::cgroup_headroom();
        let exposure = self.connections * RECEIVE_BUFFER_BYTES;
        let is_exposed = self.charged.is_some() && exposure > headroom / 2;

        let interval = Duration::from_millis((headroom / FILL_BYTES_PER_MILLISECOND / 2) as u64);
        is_exposed.then(|| interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX))
    }

    fn read_cgroups(&mut self) {
        self.charged = pressure::read_cgroups_now();
        self.least_charged = self.least_charged.min(self.charged.unwrap_or(0));
    }

    fn measure_all(&mut self) {
        self.least_charged = self.charged.unwrap_or(0);
        self.measure(|_| true);
        self.all_measured_at = self.measured_at;
    }

    /// Measures the accounts that `may_hold_data` selects. The others count as empty.
    fn measure(&mut self, may_hold_data: impl Fn(&Account) -> bool) {
        self.watcher.measure(|| {
            let accounts = Account::all();
            self.connections = accounts.len();
            let selected = accounts.iter().filter(|account| may_hold_data(account));
            selected.map(Account::measure).sum()
        });
        self.measured_at = Instant::now();
    }

    /// Resets connections until enough memory is free, or the others are within the allowance.
    fn free_memory(&mut self) {
        while sockets::queued() > CRITICAL_ALLOWANCE {
            self.read_cgroups();
            if pressure::headroom() >= HEADROOM_MIN || sockets::queued() <= self.allowance() {
                return;
            }

            // Unused pages of the allocator are no reason to close a connection.
            memory::relieve();
            let missing = HEADROOM_MIN.saturating_sub(pressure::headroom());
            let Some(server) = self.server.upgrade().filter(|_| missing > 0) else {
                return;
            };
            if !reset_largest(&server, missing, self.allowance()) {
                return;
            }
            self.measure(Account::is_active);
        }
    }

    fn allowance(&self) -> usize {
        let is_charged = self.charged > Some(CRITICAL_ALLOWANCE);
        if is_charged && pressure::cgroup_headroom() < CRITICAL {
            CRITICAL_ALLOWANCE
        } else {
            sockets::ALLOWANCE
        }
    }
}

/// A connection that may be reset.
struct Candidate {
    bytes: usize,
    account: Account,
    /// `None` during the TLS handshake, and after the connection was closed.
    client: Option<Arc<Client>>,
}

fn candidates(clients: &Clients) -> Vec<Candidate> {
    let with_id = |client: Arc<Client>| Some((client.footprint.sockets()?.id(), client));
    let mut owners: HashMap<_, _> = clients.list().into_iter().filter_map(with_id).collect();

    let all = Account::all().into_iter().map(|account| Candidate {
        bytes: account.queued(),
        client: owners.remove(&account.id()),
        account,
    });
    all.filter(|candidate| candidate.bytes >= QUEUED_BYTES_MIN && !candidate.account.is_shared())
        .filter(|candidate| candidate.client.as_deref().is_none_or(super::may_close))
        .collect()
}

/// Resets the connections whose sockets hold the most, to free `missing` bytes. It leaves them
/// `allowance` bytes in total. Returns whether it reset any.
fn reset_largest(server: &Server, missing: usize, allowance: usize) -> bool {
    let mut candidates = candidates(&server.clients);
    candidates.sort_by_key(|candidate| candidate.bytes);

    // Free at least a quarter, so that a steady inflow does not need a measurement per megabyte.
    let before: usize = candidates.iter().map(|candidate| candidate.bytes).sum();
    let target = before
        .saturating_sub(missing.max(before / 4))
        .max(allowance);

    let mut held = before;
    let mut connections = 0;
    while held > target
        && let Some(candidate) = candidates.pop()
    {
        if let Some(client) = &candidate.client {
            server.clients.evict(client);
            server.counters.evicted.fetch_add(1, Relaxed);
        }
        candidate.account.discard();
        held -= candidate.bytes;
        connections += 1;
    }

    if connections > 0 {
        tracing::warn!(
            connections,
            bytes = before - held,
            "connections reset: their socket buffers do not fit in the node's memory"
        );
    }
    connections > 0
}
