//! The keys under load, and the history of operations on each.
//!
//! Each history must stay small enough for the linearizability checker. A key is therefore shared
//! by at most [`CLIENTS_PER_KEY_MAX`] clients, and is replaced by a new key after [`OPS_MAX`]
//! operations, or after [`UNKNOWN_MAX`] writes with an unknown outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Instant;

use parking_lot::Mutex;
use rand::RngExt;

use crate::client::{Request, request};
use crate::model::{NEVER, Op, Operation, Reply};
use crate::order::StandbyRead;

/// Maximum number of load clients that share one key.
pub(crate) const CLIENTS_PER_KEY_MAX: usize = 8;
/// Maximum number of operations that the load clients perform on one key. Together with the reads
/// by fault injectors and final checks, a key's history stays within 500 operations.
pub(crate) const OPS_MAX: usize = 440;
/// Number of operations with an unknown outcome after which a key is replaced by a new one.
pub(crate) const UNKNOWN_MAX: usize = 10;

/// The type of a key, which determines the operations on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A string that is used with SET, GET and compare-and-swap (WATCH and EXEC).
    Register,
    /// An integer that is used with INCRBY and GET.
    Counter,
    /// A string that is used with APPEND and GET.
    Text,
    /// A list that is used with RPUSH and LRANGE. A replicated push is not idempotent, so the list
    /// reveals a log entry that was applied twice.
    List,
}

/// A key and the recorded history of the operations on it.
pub(crate) struct TrackedKey {
    pub name: String,
    pub kind: Kind,
    issued: AtomicUsize,
    unknown: AtomicUsize,
    ops: Mutex<Vec<Operation>>,
    /// Reads at standbys, which may be stale and are checked separately.
    standby_reads: Mutex<Vec<StandbyRead>>,
}

impl TrackedKey {
    /// Adds an operation to the key's history. `reply` is `None` if the outcome is unknown. A read
    /// without a reply is skipped, because it gives the checker no information.
    pub(crate) fn record(&self, client: usize, op: Op, reply: Option<Reply>, call: u64, end: u64) {
        if reply.is_none() {
            if op == Op::Get {
                return;
            }
            self.unknown.fetch_add(1, SeqCst);
        }

        let end = if reply.is_none() { NEVER } else { end };
        self.ops.lock().push(Operation {
            client,
            op,
            reply,
            call,
            end,
        });
    }

    /// The request that reads the key.
    pub(crate) fn get(&self) -> Request {
        match self.kind {
            Kind::List => request([b"LRANGE", self.name.as_bytes(), b"0", b"-1"]),
            _ => request([b"GET", self.name.as_bytes()]),
        }
    }

    /// How many operations are in the history so far.
    pub(crate) fn history_len(&self) -> usize {
        self.ops.lock().len()
    }

    /// Records a read at a standby that is allowed to be stale.
    pub(crate) fn record_standby_read(&self, read: StandbyRead) {
        self.standby_reads.lock().push(read);
    }

    /// Returns a copy of the operations recorded for this key so far.
    pub(crate) fn history(&self) -> Vec<Operation> {
        self.ops.lock().clone()
    }

    pub(crate) fn standby_reads(&self) -> Vec<StandbyRead> {
        self.standby_reads.lock().clone()
    }

    /// Reserves room for one more operation in this key's history. Returns false if the key has
    /// reached `OPS_MAX` or `UNKNOWN_MAX` and must be replaced.
    fn try_reserve(&self) -> bool {
        self.unknown.load(SeqCst) < UNKNOWN_MAX && self.issued.fetch_add(1, SeqCst) < OPS_MAX
    }
}

/// A monotonic clock that all test clients share, so that their timestamps are comparable.
#[derive(Clone, Copy)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Nanoseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}

/// The keys whose histories are checked: the live ones, which clients currently use, and the
/// retired ones, which were replaced when their histories reached a limit.
pub(crate) struct Keys {
    live: Vec<Mutex<Arc<TrackedKey>>>,
    all: Mutex<Vec<Arc<TrackedKey>>>,
    count: AtomicU64,
    prefix: String,
    clients: usize,
}

impl Keys {
    /// Creates `live` keys of each kind. Their names start with `prefix`, which must be new to this
    /// cluster so that the keys start out empty.
    pub(crate) fn new(prefix: &str, live: usize, kinds: &[Kind], clients: usize) -> Keys {
        let mut keys = Keys {
            live: Vec::new(),
            all: Mutex::default(),
            count: AtomicU64::new(0),
            prefix: prefix.to_string(),
            clients,
        };
        for _ in 0..live {
            for kind in kinds {
                let key = keys.create_key(*kind);
                keys.live.push(Mutex::new(key));
            }
        }
        keys
    }

    fn create_key(&self, kind: Kind) -> Arc<TrackedKey> {
        let number = self.count.fetch_add(1, SeqCst);
        let key = Arc::new(TrackedKey {
            name: format!("{}:{kind:?}:{number}", self.prefix).to_lowercase(),
            kind,
            issued: AtomicUsize::new(0),
            unknown: AtomicUsize::new(0),
            ops: Mutex::default(),
            standby_reads: Mutex::default(),
        });
        self.all.lock().push(key.clone());
        key
    }

    /// Chooses the key for a client's next operation, among the keys assigned to that client.
    pub(crate) fn pick(&self, client: usize, rng: &mut impl RngExt) -> Arc<TrackedKey> {
        let slot = loop {
            let slot = rng.random_range(0..self.live.len());
            if (slot + client) % self.clients < CLIENTS_PER_KEY_MAX {
                break slot;
            }
        };

        let mut live = self.live[slot].lock();
        if !live.try_reserve() {
            *live = self.create_key(live.kind);
            live.try_reserve();
        }
        live.clone()
    }

    /// Returns the keys that the clients currently use.
    pub(crate) fn live(&self) -> Vec<Arc<TrackedKey>> {
        self.live.iter().map(|t| t.lock().clone()).collect()
    }

    /// Returns every key, including those that were replaced because their history reached its
    /// limit.
    pub(crate) fn all(&self) -> Vec<Arc<TrackedKey>> {
        self.all.lock().clone()
    }
}
