//! Client eviction. It disconnects subscribers that leave messages unread for too long, and the
//! largest clients while all together exceed `maxmemory-clients` (Redis documentation, "Client
//! Eviction"). `memory_guard` closes clients when the node itself runs out of memory.
//!
//! Invariant: a background task does the checks, so requests do not pay for them. Between two
//! checks, each client's own limits apply.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pontoon_common::memory;
use pontoon_engine::command::Settings;

use super::Server;
use super::clients::{Client, Clients};
use crate::limits::CLIENTS_MEMORY_LEAST;

/// How often clients are looked at, and how often while `maxmemory-clients` is set.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL_WITH_LIMIT: Duration = Duration::from_millis(100);

/// Looks at the clients for as long as there is the server.
pub async fn watch(server: Weak<Server>) {
    if memory::is_planned() {
        tokio::spawn(crate::memory_guard::run(server.clone()));
    }
    let mut most = None;
    loop {
        tokio::time::sleep(most.map_or(POLL_INTERVAL, |_| POLL_INTERVAL_WITH_LIMIT)).await;
        let Some(server) = server.upgrade() else {
            return;
        };
        server.clients.end_late();
        // While a script has the engine the setting is what it was.
        if let Some(core) = server.engine.locked_soon().await {
            most = bound(&core.settings);
        }
        let evicted = most.map_or(0, |most| evict(&server.clients, most));
        server.counters.evicted.fetch_add(evicted, Relaxed);
    }
}

/// What all clients together must stay below, bytes; none where that is not set, or is a share of a maxmemory that is not.
pub fn bound(settings: &Settings) -> Option<usize> {
    let text = settings.shown.get("maxmemory-clients")?;
    let bytes = match text.strip_suffix('%') {
        Some(percent) => settings.maxmemory.saturating_mul(percent.parse().ok()?) / 100,
        None => text.parse().ok()?,
    };
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    (bytes > 0).then_some(bytes.max(CLIENTS_MEMORY_LEAST))
}

/// The bytes that all clients hold, and the clients that may be evicted, the largest last.
fn candidates(clients: &Clients) -> (usize, Vec<(usize, Arc<Client>)>) {
    let mut held = 0;
    let mut may_go = Vec::new();
    for client in clients.list() {
        let about = client.about.lock();
        let is_apart = about.replica || client.operator;
        let stays = about.no_evict;
        drop(about);
        if is_apart || client.killed() {
            continue;
        }
        let bytes = client.memory();
        held += bytes;
        if !stays {
            may_go.push((bytes, client));
        }
    }
    may_go.sort_by_key(|(bytes, _)| *bytes);
    (held, may_go)
}

/// Disconnects clients, the largest first, until all hold less than `most` bytes. How many.
fn evict(clients: &Clients, most: usize) -> u64 {
    let (mut held, mut may_go) = candidates(clients);
    let mut evicted = 0;
    while held >= most
        && let Some((bytes, client)) = may_go.pop()
    {
        let id = client.id;
        let addr = &client.addr;
        tracing::info!(
            id,
            addr,
            bytes,
            "client evicted: maxmemory-clients exceeded"
        );
        clients.end(&client);
        held -= bytes;
        evicted += 1;
    }
    evicted
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_bound_is_bytes_or_a_share_of_maxmemory() {
        let of = |text: &str, maxmemory| {
            let mut settings = Settings {
                maxmemory,
                ..Settings::default()
            };
            settings
                .shown
                .insert("maxmemory-clients".into(), text.into());
            bound(&settings)
        };
        assert_eq!(bound(&Settings::default()), None);
        assert_eq!(
            [of("0", 1 << 30), of("50%", 0), of("0%", 1 << 30)],
            [None; 3]
        );
        assert_eq!(of("1048576", 0), Some(MIB));
        assert_eq!(of("25%", 8 << 20), Some(2 * MIB));
        assert_eq!(of("1", 0), Some(CLIENTS_MEMORY_LEAST));
    }

    #[test]
    fn the_largest_go_until_the_rest_is_below_the_bound() {
        let clients = Clients::new(1);
        let [small, middle, large, spared, replica] = [1, 2, 3, 4, 50].map(|mib| {
            let client = clients.add("a".into(), "b".into(), -1, 10).unwrap();
            client.about.lock().input = mib * MIB;
            client
        });
        spared.about.lock().no_evict = true;
        replica.about.lock().replica = true;
        assert_eq!(evict(&clients, 11 * MIB), 0);
        assert_eq!(evict(&clients, 8 * MIB), 1);
        assert!(large.killed() && !middle.killed() && !small.killed());
        assert_eq!(evict(&clients, MIB), 2);
        assert!(small.killed() && !spared.killed() && !replica.killed());
    }
}
