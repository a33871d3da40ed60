//! The memory guard: a background task that frees memory when many small allocations together bring
//! the node close to its limit.
//!
//! The guard takes the least disruptive steps first. It returns unused pages to the kernel, then
//! drops the CLIENT TRACKING table and the compiled scripts, then closes the clients with the
//! largest buffers. As a last resort it limits the size of the data. The kernel's buffers have a
//! guard of their own, in `sockets`.
//!
//! Invariant: the guard limits the data to less than `maxmemory` only while the node is close to
//! its cgroup's memory limit, at which the kernel would kill it.

mod sockets;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pontoon_common::background;
use pontoon_common::memory::pressure::{self, CRITICAL, Round};
use pontoon_common::memory::{self, STEP};
use pontoon_engine::command::tracking;

use crate::Server;
use crate::clients::footprint::CONNECTION_BYTES;
use crate::clients::{Client, Clients};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval while memory is plentiful and its use does not change. Connections that take much
/// of it wake the guard themselves.
const STEADY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that the guard waits, before it closes clients, for memory to be freed by sending
/// replies and by writing the store's backlog. Connections run no requests meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time between two reductions of the data limit, which lets the memory of evicted keys be
/// released first.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes that all connections together may use even when memory is short. New connections are
/// refused only if their total fixed overhead exceeds this. Clients with small buffers are closed
/// only if the total size of the closable clients exceeds it.
const CLIENT_ALLOWANCE: usize = 16 * STEP;
/// Minimum bytes that a client must hold for the guard to close it. Idle clients stay below this.
const CLOSABLE_BYTES_MIN: usize = 32 * 1024;

/// Whether the fixed overhead of this many connections exceeds `CLIENT_ALLOWANCE`, which makes them
/// a likely cause of a memory shortage.
pub(crate) fn are_many(connections: usize) -> bool {
    connections * CONNECTION_BYTES > CLIENT_ALLOWANCE
}

/// Returns [`share_of_maxclients`], or 0 while there is no memory for another connection.
pub(crate) fn client_limit(server: &Server) -> usize {
    if pressure::is_low() && are_many(server.clients.len()) {
        return 0;
    }
    share_of_maxclients(server)
}

/// Returns `maxclients` minus the plain clients of the other shards.
pub(crate) fn share_of_maxclients(server: &Server) -> usize {
    let shards = server.shards();
    let elsewhere = shards.map_or(0, |shards| shards.activity.clients());
    server
        .live
        .maxclients
        .load(Relaxed)
        .saturating_sub(elsewhere)
}

/// Guards the node's memory for as long as the server exists.
pub(crate) async fn run(server: Weak<Server>) {
    sockets::start(server.clone());

    let mut data_limit = DataLimit::default();
    let mut interval = POLL_INTERVAL;
    loop {
        let headroom = pressure::headroom();
        let round = Round::next(interval).await;
        let Some(server) = server.upgrade() else {
            return;
        };

        if shortage(&round).await > 0 {
            drop_caches(&server).await;
            shed_clients(&server, &round).await;
        }
        data_limit.update(&server).await;

        let is_steady = pressure::headroom().abs_diff(headroom) < STEP;
        interval = if is_steady && pressure::is_far_from_limits() {
            STEADY_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
    }
}

/// Returns the allocator's unused pages to the kernel. The result is the number of bytes that must
/// still be freed.
async fn shortage(round: &Round) -> usize {
    // Use a blocking thread: releasing pages takes milliseconds, and the caller's thread also sends
    // Raft's heartbeats.
    let excess = background::blocking(|| {
        pressure::read_cgroups();
        memory::relieve()
    });
    let excess = excess.await.unwrap_or(0);
    let spare = pressure::headroom().saturating_sub(CRITICAL);
    excess + round.demand.saturating_sub(spare)
}

async fn drop_caches(server: &Arc<Server>) {
    let server = server.clone();
    let dropping = background::blocking(move || {
        let Some(mut core) = server.engine.try_lock() else {
            return;
        };

        let bytes = tracking::table_bytes(&core.tracking);
        if bytes > STEP {
            tracing::warn!(bytes, "tracking table flushed: the node is out of memory");
            core.tracking.touch_all();
            core.schedule_events();
        }
        server.scripts.shrink();
    });
    let _ = dropping.await;
}

async fn shed_clients(server: &Server, round: &Round) {
    let clients = &server.clients;
    let may_drain =
        pressure::cgroup_headroom() < CRITICAL || closable(clients).0 > CLIENT_ALLOWANCE;
    let deadline = Instant::now() + DRAIN_TIMEOUT;

    let mut missing = shortage(round).await;
    while missing > 0 && may_drain && Instant::now() < deadline {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        missing = shortage(round).await;
    }
    if missing == 0 {
        return;
    }

    let closed = close_largest(clients, missing);
    if closed > 0 {
        server.counters.evicted.fetch_add(closed, Relaxed);
        // Let the closed clients' tasks free their buffers, and measure the memory again before any
        // data is evicted.
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        shortage(round).await;
    }
}

/// Whether a client may be closed for its memory. Some are protected until the kernel is about to
/// kill the node.
fn may_close(client: &Client) -> bool {
    let about = client.about.lock();
    let is_protected =
        about.replica || about.no_evict || client.operator || client.footprint.is_spared();
    !is_protected || pressure::is_exhausted()
}

/// Returns the total bytes held by the clients that may be closed, and those clients with their
/// sizes, sorted with the largest last.
fn closable(clients: &Clients) -> (usize, Vec<(usize, Arc<Client>)>) {
    let mut found = Vec::new();
    for client in clients.list() {
        let is_exempt = client.about.lock().replica || client.operator;
        if is_exempt || client.killed() || !may_close(&client) {
            continue;
        }

        let bytes = client.held_bytes() + client.footprint.socket_bytes();
        if bytes >= CLOSABLE_BYTES_MIN {
            found.push((bytes, client));
        }
    }

    found.sort_by_key(|(bytes, _)| *bytes);
    (found.iter().map(|(bytes, _)| bytes).sum(), found)
}

/// Tries to free `missing` bytes by closing the clients that hold the most memory. Returns the
/// number of clients closed.
fn close_largest(clients: &Clients, missing: usize) -> u64 {
    let (mut held, mut candidates) = closable(clients);
    // Free at least a quarter of what the clients hold. Freeing only the missing bytes would pause
    // all clients again after another megabyte of growth.
    let target = held.saturating_sub(missing.max(held / 4));

    let mut closed = 0;
    while held > target
        && let Some((bytes, client)) = candidates.pop()
        && (bytes >= STEP || held > CLIENT_ALLOWANCE)
    {
        tracing::warn!(
            id = client.id,
            addr = client.addr,
            bytes,
            "client evicted: the node is out of memory"
        );
        clients.evict(&client);
        held -= bytes;
        closed += 1;
    }
    closed
}

/// A temporary limit on the data's size that is lower than `maxmemory`. At this limit, the eviction
/// policy decides whether keys are evicted or writes are refused.
#[derive(Default)]
struct DataLimit(Option<Lowered>);

struct Lowered {
    bytes: u64,
    /// The lowest value of `bytes`: half of the data's size when the limit was first set. Eviction
    /// may not free any pages, so it needs a point at which it stops.
    floor: u64,
    changed_at: Instant,
}

impl DataLimit {
    async fn update(&mut self, server: &Server) {
        let headroom = pressure::cgroup_headroom();
        if headroom > CRITICAL * 3 / 2 || !server.engine.leading() {
            if self.0.take().is_some() {
                tracing::info!("data may grow to maxmemory again");
            }
        } else if headroom < CRITICAL
            && let Some(core) = server.engine.lock_with_timeout().await
        {
            // Evict nothing if other processes use most of the cgroup's memory, because they would
            // take whatever is freed.
            let missing = if pressure::shares_cgroup() {
                0
            } else {
                CRITICAL - headroom + STEP
            };
            self.lower(core.memory(), missing as u64, Instant::now());
        }

        pressure::set_data_limit(self.0.as_ref().map(|limit| limit.bytes));
    }

    /// On the first call, limits the data to its current size `data`. While the shortage lasts,
    /// lowers the limit to `missing` bytes below the data's size once per `EVICTION_INTERVAL`.
    fn lower(&mut self, data: u64, missing: u64, now: Instant) {
        let limit = self.0.get_or_insert_with(|| {
            tracing::warn!(
                bytes = data,
                "data limited below maxmemory: the cgroup is nearly out of memory; raise its limit"
            );
            Lowered {
                bytes: data,
                floor: data / 2,
                changed_at: now,
            }
        });

        if now - limit.changed_at >= EVICTION_INTERVAL {
            limit.bytes = data.saturating_sub(missing).clamp(limit.floor, limit.bytes);
            limit.changed_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn client_holding(clients: &Clients, bytes: usize) -> Arc<Client> {
        let client = clients.add("a".into(), "b".into(), -1, 1000).unwrap();
        client.footprint.buffers.set(bytes);
        client
    }

    #[test]
    fn the_largest_clients_are_closed_unless_they_are_freeing_memory() {
        let clients = Clients::new(1);
        let [small, middle, large, popping] =
            [MIB / 2, 2 * MIB, 8 * MIB, 9 * MIB].map(|bytes| client_holding(&clients, bytes));
        popping.footprint.spare();

        assert_eq!(close_largest(&clients, 5 * MIB), 1);
        assert!(large.killed() && !middle.killed());
        assert_eq!(close_largest(&clients, 100 * MIB), 1);
        assert!(middle.killed() && !small.killed() && !popping.killed());
    }

    #[test]
    fn small_buffers_are_closed_only_down_to_their_allowance() {
        let clients = Clients::new(1);
        let idle = client_holding(&clients, 24 * 1024);
        for _ in 0..100 {
            client_holding(&clients, MIB / 4);
        }

        assert_eq!(close_largest(&clients, 100 * MIB), 36);
        assert!(!idle.killed());
    }

    #[test]
    fn only_a_lasting_shortage_evicts_and_never_more_than_half() {
        let start = Instant::now();
        let mut limit = DataLimit::default();
        let mut lower = |data, ms| {
            limit.lower(data, 30, start + Duration::from_millis(ms));
            limit.0.as_ref().unwrap().bytes
        };

        assert_eq!(lower(100, 0), 100);
        assert_eq!(lower(101, 900), 100);
        assert_eq!(lower(100, 1000), 70);
        assert_eq!(lower(70, 2000), 50);
        assert_eq!(lower(50, 3000), 50);
    }
}
