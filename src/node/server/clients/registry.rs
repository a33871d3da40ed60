//! The registry of a node's clients, which assigns their ids and enforces maxclients.
//!
//! Invariant: no two registered clients have the same id.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::footprint::Footprint;
use super::names::Names;
use super::{Client, ClientInfo, OutputLimits};
use crate::durability::ClientDurability;
use crate::limits::{ADMIN_SESSIONS_MAX, DISCONNECTS_MAX};

/// A client id holds, from its lowest bits: a counter, the shard's number, and the node's id.
const SHARD_SHIFT: u32 = 36;
const NODE_SHIFT: u32 = 40;

/// The shard that has accepted the client with this id.
pub(crate) fn shard_of(id: u64) -> u16 {
    ((id % (1 << NODE_SHIFT)) >> SHARD_SHIFT) as u16
}

/// The node that has accepted the client with this id.
pub(crate) fn node_of(id: u64) -> u64 {
    id >> NODE_SHIFT
}

/// What a new session is. Only a `Client` counts toward maxclients.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Client,
    Operator,
    /// See [`Client::routed_by`].
    Routed(u64),
}

/// All clients of this node.
pub struct Clients {
    all: Mutex<hashbrown::HashMap<u64, Arc<Client>>>,
    /// How many of `all` count toward maxclients. It changes under their lock.
    counted: AtomicUsize,
    next_id: AtomicU64,
    /// The high bits of every id that this node assigns.
    id_prefix: AtomicU64,
    /// The bytes that all clients' subscriptions and watched keys take.
    names: Arc<AtomicUsize>,
    /// The output buffer limits, which all clients share.
    pub(crate) bounds: Arc<OutputLimits>,
    /// Limits the requests to other nodes to disconnect a client that are in progress.
    pub(crate) disconnects: Semaphore,
    /// When a primary last handed a forwarded session back to this node.
    pub(crate) handed_back_at: Mutex<Option<Instant>>,
}

impl Clients {
    /// Creates an empty registry. `node` goes into the high bits of each client id, which makes the
    /// ids unique across the cluster.
    pub fn new(node: u64) -> Self {
        Clients {
            all: Mutex::default(),
            counted: AtomicUsize::new(0),
            next_id: AtomicU64::new(1),
            id_prefix: AtomicU64::new(node << NODE_SHIFT),
            names: Arc::default(),
            bounds: Arc::default(),
            disconnects: Semaphore::new(DISCONNECTS_MAX),
            handed_back_at: Mutex::default(),
        }
    }

    /// Makes later ids unique among all shards, whose nodes can have equal ids.
    pub(crate) fn set_shard(&self, number: u16) {
        let bits = u64::from(number) << SHARD_SHIFT;
        self.id_prefix.fetch_or(bits, Ordering::Relaxed);
    }

    /// Whether this node has accepted the client with this id, and no other has forwarded it.
    pub(crate) fn is_own(&self, id: u64) -> bool {
        id >> NODE_SHIFT == self.id_prefix.load(Ordering::Relaxed) >> NODE_SHIFT
    }

    /// Registers a new client. Returns `None` if there are `max` clients already.
    pub(crate) fn add(
        &self,
        addr: String,
        laddr: String,
        fd: i32,
        max: usize,
    ) -> Option<Arc<Client>> {
        self.insert(self.allocate_id(), (addr, laddr), fd, Kind::Client, max)
    }

    fn allocate_id(&self) -> u64 {
        // Skip ids that are in use: a session from before this node's restart may have been
        // forwarded back here with its old id.
        loop {
            let number = self.next_id.fetch_add(1, Ordering::Relaxed) % (1 << SHARD_SHIFT);
            let id = self.id_prefix.load(Ordering::Relaxed) | number;
            if !self.all.lock().contains_key(&id) {
                return id;
            }
        }
    }

    /// Registers an admin session, which does not count toward maxclients. Returns `None` if there
    /// are `ADMIN_SESSIONS_MAX` admin sessions already, and `extra` more.
    pub(crate) fn add_admin(&self, addr: String, extra: usize) -> Option<Arc<Client>> {
        let operators = self.all.lock().values().filter(|c| c.operator).count();
        if operators >= ADMIN_SESSIONS_MAX + extra {
            return None;
        }
        let id = self.allocate_id();
        self.insert(id, (addr, String::new()), -1, Kind::Operator, usize::MAX)
    }

    /// Registers a routed session, whose router has this `version` of the slot map.
    pub(crate) fn add_routed(&self, addrs: (String, String), version: u64) -> Option<Arc<Client>> {
        self.insert(
            self.allocate_id(),
            addrs,
            -1,
            Kind::Routed(version),
            usize::MAX,
        )
    }

    /// Registers a shard session, unless there are `max` already.
    pub(crate) fn add_shard(&self, addr: String, max: usize) -> Option<Arc<Client>> {
        let is_shard = |client: &&Arc<Client>| client.is_shard.load(Ordering::Relaxed);
        if self.all.lock().values().filter(is_shard).count() >= max {
            return None;
        }

        let client = self.add_admin(addr, max)?;
        client.is_shard.store(true, Ordering::Relaxed);
        Some(client)
    }

    /// Registers the pseudo-client for the Redis server that this service replicates with
    /// REPLICAOF. Neither maxclients nor the allow-list applies to it.
    pub(crate) fn add_source(&self, addr: String) -> Arc<Client> {
        loop {
            let id = self.allocate_id();
            let addr = (addr.clone(), String::new());
            if let Some(client) = self.insert(id, addr, -1, Kind::Operator, usize::MAX) {
                return client;
            }
        }
    }

    /// Admits a client with the id that another node gave it. Returns `None` if that id is in use
    /// or there are `max` clients already.
    pub(crate) fn add_with_id(
        &self,
        id: u64,
        addr: String,
        laddr: String,
        fd: i32,
        max: usize,
    ) -> Option<Arc<Client>> {
        self.insert(id, (addr, laddr), fd, Kind::Client, max)
    }

    fn insert(
        &self,
        id: u64,
        (addr, laddr): (String, String),
        fd: i32,
        kind: Kind,
        max: usize,
    ) -> Option<Arc<Client>> {
        let mut all = self.all.lock();
        if self.counted() >= max || all.contains_key(&id) {
            return None;
        }
        if kind == Kind::Client {
            self.counted.fetch_add(1, Ordering::Relaxed);
        }

        let client = Arc::new(Client {
            id,
            addr,
            laddr,
            operator: kind == Kind::Operator,
            fd,
            since: Instant::now(),
            proto: AtomicU8::new(2),
            about: Mutex::new(ClientInfo {
                user: Bytes::from_static(b"default"),
                last_command: "NULL",
                multi: -1,
                redirect: -1,
                ..ClientInfo::default()
            }),
            inbox: Mutex::default(),
            killed: Arc::default(),
            bounds: self.bounds.clone(),
            names: Names::new(self.names.clone()),
            footprint: Footprint::default(),
            announced: Mutex::default(),
            announced_host: Mutex::default(),
            capa_redirect: AtomicBool::new(false),
            capa_shards: AtomicBool::new(false),
            routed_by: AtomicU64::new(match kind {
                Kind::Routed(version) => version,
                Kind::Client | Kind::Operator => 0,
            }),
            routed_from: OnceLock::new(),
            routed_for: AtomicU64::new(0),
            is_blocked_elsewhere: AtomicBool::new(false),
            was_restricted: AtomicBool::new(false),
            has_published: AtomicBool::new(false),
            awaits_shards: AtomicBool::new(false),
            missing_target: AtomicU64::new(0),
            has_empty_cache: AtomicBool::new(false),
            has_unreachable_script: AtomicBool::new(false),
            shard_tasks: AtomicUsize::new(0),
            is_shard: AtomicBool::new(false),
            becomes_link: AtomicBool::new(false),
            is_for_region: AtomicBool::new(false),
            uses_replica_endpoint: AtomicBool::new(false),
            is_guest: AtomicBool::new(false),
            is_http: AtomicBool::new(false),
            durability: ClientDurability::default(),
            credentials: Default::default(),
            lease: Default::default(),
        });
        all.insert(id, client.clone());
        Some(client)
    }

    /// Copies a name that has subscribers on another shard. It counts toward this node's limit on
    /// subscriptions, which so covers the service.
    pub(crate) fn charge_remote_name(&self, name: &[u8]) -> Bytes {
        Names::new(self.names.clone()).charge(name)
    }

    /// Wakes every client's task, so that it notices a change such as CLIENT UNPAUSE or a failover.
    pub(crate) fn wake_all(&self) {
        let mut all: Vec<_> = self.all.lock().values().cloned().collect();
        // A fixed order keeps simulations deterministic.
        all.sort_unstable_by_key(|c| c.id);
        all.iter().for_each(|c| c.wake());
    }

    /// Disconnects the clients whose unread messages have exceeded the soft output buffer limit for
    /// too long. This catches clients that get no further message, which would trigger the check.
    pub(crate) fn disconnect_slow_readers(&self) {
        let all = self.all.lock();
        let overdue: Vec<_> = all.values().filter(|c| c.is_overdue()).cloned().collect();
        drop(all);
        overdue.iter().for_each(|c| c.evict());
    }

    /// Disconnects a client. It leaves CLIENT LIST at once, and its task exits later.
    pub(crate) fn disconnect(&self, client: &Client) {
        client.kill();
        self.remove(client.id);
    }

    /// Like [`Clients::disconnect`], for a client that holds too much memory.
    pub(crate) fn evict(&self, client: &Client) {
        client.evict();
        self.remove(client.id);
    }

    pub(crate) fn remove(&self, id: u64) {
        let mut all = self.all.lock();
        if all
            .remove(&id)
            .is_some_and(|c| !c.operator && !c.is_routed())
        {
            self.counted.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of clients that count toward maxclients.
    pub(crate) fn counted(&self) -> usize {
        self.counted.load(Ordering::Relaxed)
    }

    /// Returns the sessions that are `wanted`, in any order.
    pub(crate) fn select(&self, wanted: impl Fn(&Client) -> bool) -> Vec<Arc<Client>> {
        let all = self.all.lock();
        all.values().filter(|c| wanted(c)).cloned().collect()
    }

    /// Returns the ids of the clients of any shard that are blocked on this node.
    pub(crate) fn blocked(&self) -> BTreeSet<u64> {
        let sessions = self.select(|c| !c.is_shard.load(Ordering::Relaxed) && !c.killed());
        let blocked = sessions.iter().filter(|c| c.about.lock().blocked);
        blocked.map(|c| c.owner()).collect()
    }

    /// Returns the number of clients, including admin sessions.
    pub(crate) fn len(&self) -> usize {
        self.all.lock().len()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns all clients, sorted by id.
    pub(crate) fn list(&self) -> Vec<Arc<Client>> {
        let mut list: Vec<_> = self.all.lock().values().cloned().collect();
        list.sort_by_key(|c| c.id);
        list
    }

    pub(crate) fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.all.lock().get(&id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_still_in_use_from_before_a_restart_is_skipped() {
        let clients = Clients::new(2);
        let add = |clients: &Clients| clients.add("a".into(), "b".into(), -1, 10).unwrap().id;
        let first = (2 << 40) | 1;
        clients
            .add_with_id(first, "a".into(), "b".into(), -1, 10)
            .unwrap();
        assert_eq!(add(&clients), first + 1);
        assert_eq!(add(&clients), first + 2);
    }

    #[test]
    fn a_kill_before_the_waker_is_registered_is_not_missed() {
        let clients = Clients::new(1);
        let client = clients.add("a".into(), "b".into(), -1, 10).unwrap();
        client.kill();
        let started = Instant::now();
        assert!(client.receive(&pontoon_engine::thread_waker()).is_none());
        std::thread::park_timeout(std::time::Duration::from_secs(10));
        assert!(started.elapsed().as_secs() < 10);
    }
}
