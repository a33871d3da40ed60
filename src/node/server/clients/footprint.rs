//! Measures the memory that a node uses for each client. INFO's `used_memory` includes it, and
//! `memory_guard` uses it to choose which clients to close.
//!
//! `tot-mem` of CLIENT LIST and `maxmemory-clients` use a smaller figure. As in Redis, it leaves
//! out TLS state and the engine's indexes of blocked commands and tracking prefixes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::Mutex;

use pontoon_common::memory::pressure;
use pontoon_net::socket::Account;

use super::Client;
use crate::limits::IDLE_BUFFER_MAX;

/// Estimated bytes that a connection uses apart from its buffers: its task, session and TLS state.
pub(crate) const CONNECTION_BYTES: usize = 20 * 1024;
/// Estimated bytes of encrypted output that rustls buffers while a socket's send buffer is full.
pub(crate) const TLS_BACKLOG_BYTES: usize = 64 * 1024;
/// Bytes that a message in an inbox takes apart from its text.
pub(crate) const MESSAGE_OVERHEAD: usize = 96;
/// How long the memory guard avoids closing a client after a large request that frees memory, such
/// as an LPOP of many elements. The client needs this time to finish and to read the reply.
const SPARE_TIME: Duration = Duration::from_secs(30);

/// A byte count that only one thread updates at a time. Each increase is reported to the memory
/// pressure monitor.
#[derive(Default)]
pub(crate) struct Gauge(AtomicUsize);

impl Gauge {
    #[inline]
    pub(crate) fn set(&self, bytes: usize) {
        pressure::note_growth(bytes.saturating_sub(self.get()));
        self.0.store(bytes, Relaxed);
    }

    pub(super) fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

#[derive(Default)]
pub(crate) struct Footprint {
    /// Bytes of buffered requests and replies, including a transaction's queued commands.
    pub buffers: Gauge,
    /// Bytes of an HTTP connection's buffers, apart from those of its session.
    pub http: Gauge,
    /// Bytes of the certificate chain that the client has presented.
    pub certificate: Gauge,
    /// Bytes that the engine uses to index the client's blocked command.
    pub blocked: Gauge,
    /// Bytes that the engine uses to index the client's CLIENT TRACKING prefixes.
    pub prefixes: Gauge,
    spared_at: Mutex<Option<Instant>>,
    /// Unset for a client that has no socket.
    sockets: OnceLock<Account>,
}

impl Footprint {
    /// Protects the client from the memory guard for `SPARE_TIME`. Closing the client before it has
    /// read its reply would lose the elements that it has popped.
    pub(crate) fn spare(&self) {
        *self.spared_at.lock() = Some(Instant::now());
    }

    pub(crate) fn is_spared(&self) -> bool {
        self.spared_at
            .lock()
            .is_some_and(|at| at.elapsed() < SPARE_TIME)
    }

    /// Attributes the sockets of the calling task to this client.
    pub(crate) fn adopt_sockets(&self) {
        if let Some(account) = Account::current() {
            let _ = self.sockets.set(account);
        }
    }

    pub(crate) fn sockets(&self) -> Option<&Account> {
        self.sockets.get()
    }

    /// Returns the kernel memory of the client's sockets at the last measurement, in bytes.
    pub(crate) fn socket_bytes(&self) -> usize {
        self.sockets().map_or(0, Account::queued)
    }

    /// Marks the client as evicted, so that its sockets are reset if they hold data. This makes no
    /// system call, so the caller may hold the engine lock.
    ///
    /// An HTTP client still gets the end of its response, or its SDK would repeat the request. Its
    /// socket holds little, and the socket guard can reset it.
    pub(crate) fn discard_on_close(&self) {
        let is_http = self.http.get() > 0;
        if let Some(sockets) = self.sockets().filter(|_| !is_http) {
            sockets.discard_on_close();
        }
    }

    /// Frees the data in the sockets of an evicted client now.
    pub(crate) fn discard_if_evicted(&self) {
        if let Some(sockets) = self.sockets().filter(|sockets| sockets.discards()) {
            sockets.discard();
        }
    }
}

/// Estimates the bytes needed to index `names`, which are the keys of a blocked command or tracking
/// prefixes. Each name is stored three times and has a tree of clients.
pub(crate) fn indexed_bytes<T: AsRef<[u8]>>(names: impl IntoIterator<Item = T>) -> usize {
    names
        .into_iter()
        .map(|name| 3 * name.as_ref().len() + 384)
        .sum()
}

impl Client {
    /// Returns the number of bytes that closing the client would free, in addition to
    /// [`CONNECTION_BYTES`] and the kernel's buffers.
    pub(crate) fn held_bytes(&self) -> usize {
        let (messages, message_bytes) = self.unread();
        let inbox = message_bytes + messages * MESSAGE_OVERHEAD;

        let about = self.about.lock();
        let labels = about.name.len() + about.lib_name.len() + about.lib_ver.len();

        let footprint = &self.footprint;
        let tables = footprint.blocked.get() + footprint.prefixes.get() + self.names.bytes();
        let channel = footprint.sockets().map_or(0, Account::buffered);
        let protocols = footprint.http.get() + footprint.certificate.get();
        footprint.buffers.get() + protocols + channel + inbox + labels + tables
    }
}

/// Frees a large buffer that is empty.
#[inline]
pub(crate) fn shrink_if_empty(buffer: &mut BytesMut) {
    // Test the size with `try_reclaim`, because `capacity` leaves out the consumed bytes, which are
    // still allocated.
    if buffer.is_empty() && buffer.try_reclaim(IDLE_BUFFER_MAX + 1) {
        *buffer = BytesMut::new();
    }
}
