//! The memory that a client makes its node hold, for `used_memory` and the memory guard.
//!
//! `tot-mem` and `maxmemory-clients` count less: as in Redis, they leave out TLS state and the
//! node's tables.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use pontoon_common::memory::pressure;

use super::Client;

/// Bytes of a connection without its buffers: its task, session and TLS state.
pub(crate) const CONNECTION_BYTES: usize = 20 * 1024;
/// Encrypted bytes that rustls keeps for a socket that is full.
pub(crate) const TLS_BACKLOG_BYTES: usize = 64 * 1024;
/// Bytes that a message in an inbox takes apart from its text.
pub(super) const MESSAGE_OVERHEAD: usize = 96;
/// How long a client gets to finish a large request that frees memory, and to read its reply.
const SPARE_TIME: Duration = Duration::from_secs(30);

/// A number of bytes with one writer at a time. Its growth counts toward memory pressure.
#[derive(Default)]
pub(crate) struct Gauge(AtomicUsize);

impl Gauge {
    #[inline]
    pub(crate) fn set(&self, bytes: usize) {
        pressure::note_growth(bytes.saturating_sub(self.get()));
        self.0.store(bytes, Relaxed);
    }

    fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

#[derive(Default)]
pub(crate) struct Footprint {
    /// Requests and replies, including a transaction's queue.
    pub buffers: Gauge,
    /// The command on which the client is blocked.
    pub blocked: Gauge,
    /// The client's tracking prefixes.
    pub prefixes: Gauge,
    spared_at: Mutex<Option<Instant>>,
}

impl Footprint {
    /// Keeps the memory guard from closing the client for a while, which would lose the elements
    /// that the client has popped.
    pub(crate) fn spare(&self) {
        *self.spared_at.lock() = Some(Instant::now());
    }

    pub(crate) fn is_spared(&self) -> bool {
        self.spared_at
            .lock()
            .is_some_and(|at| at.elapsed() < SPARE_TIME)
    }
}

/// Bytes that the keys of a blocked command, or tracked prefixes, take: three copies of each, and a
/// tree of clients.
pub(crate) fn indexed_bytes<T: AsRef<[u8]>>(names: impl IntoIterator<Item = T>) -> usize {
    names
        .into_iter()
        .map(|name| 3 * name.as_ref().len() + 384)
        .sum()
}

impl Client {
    /// Bytes that closing the client would free, in addition to [`CONNECTION_BYTES`].
    pub(crate) fn held_bytes(&self) -> usize {
        let (messages, message_bytes) = self.unread();
        let inbox = message_bytes + messages * MESSAGE_OVERHEAD;

        let about = self.about.lock();
        let labels = about.name.len() + about.lib_name.len() + about.lib_ver.len();

        let footprint = &self.footprint;
        let tables = footprint.blocked.get() + footprint.prefixes.get() + self.names.bytes();
        footprint.buffers.get() + inbox + labels + tables
    }
}
