//! Attributes the kernel memory of sockets to the connections that they serve.
//!
//! The task of each connection has an [`Account`], and every `Metered` socket that the task creates
//! or takes over belongs to it. A link has an account of its own.
//!
//! Invariant: a socket stays in its account until the kernel has freed its queues. If the node
//! closed a socket with undelivered replies, they would stay charged to its cgroup for minutes,
//! and could be neither measured nor freed.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::queues::{self, Descriptor};

/// A socket whose queues take fewer bytes than this counts as empty.
pub const QUEUED_BYTES_MIN: usize = 4096;
/// How long the peer of a closed connection may read nothing before the connection is reset.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The bounds of the interval at which a closed connection checks whether it has delivered all.
const DELIVERY_POLL_MIN: Duration = Duration::from_millis(5);
const DELIVERY_POLL_MAX: Duration = Duration::from_secs(1);

/// The accounts of all connections, by their IDs.
static ACCOUNTS: Mutex<BTreeMap<usize, Account>> = Mutex::new(BTreeMap::new());

tokio::task_local! {
    static CURRENT: Account;
}

/// The sockets of one connection.
#[derive(Clone, Default)]
pub struct Account(Arc<State>);

#[derive(Default)]
struct State {
    sockets: Mutex<Vec<Socket>>,
    /// The result of the last measurement.
    queued: AtomicUsize,
    /// Whether a socket was written to since then.
    is_written: AtomicBool,
    /// Whether undelivered bytes are to be discarded.
    discards: AtomicBool,
    was_reset: AtomicBool,
    /// The bytes that the connection's channel on a link has buffered.
    buffered: AtomicUsize,
    is_shared: AtomicBool,
}

enum Socket {
    Open(Descriptor),
    /// A socket that its task has closed, and that is still delivering.
    Closed(OwnedFd),
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Socket::Open(socket) => socket.as_fd(),
            Socket::Closed(socket) => socket.as_fd(),
        }
    }
}

fn holds_data(socket: &Socket) -> bool {
    queues::queued_bytes(socket.as_fd()) >= QUEUED_BYTES_MIN
}

impl Account {
    /// Returns the account of the calling task, if that serves a connection.
    pub fn current() -> Option<Account> {
        CURRENT.try_with(Account::clone).ok()
    }

    /// Makes this the account of a connection's further task.
    pub fn scope<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, task)
    }

    /// Records that the calling task's socket carries the sessions of many clients.
    pub fn mark_current_as_shared() {
        let _ = CURRENT.try_with(|account| account.0.is_shared.store(true, Relaxed));
    }

    /// Whether resetting the socket would disconnect many clients.
    pub fn is_shared(&self) -> bool {
        self.0.is_shared.load(Relaxed)
    }

    /// Returns the bytes that the connection's channel on a link has buffered. Unlike
    /// [`Account::queued`], they are part of the process's own memory.
    pub fn buffered(&self) -> usize {
        self.0.buffered.load(Relaxed)
    }

    pub(crate) fn set_buffered(&self, bytes: usize) {
        self.0.buffered.store(bytes, Relaxed);
    }

    /// Returns the accounts of all connections.
    pub fn all() -> Vec<Account> {
        ACCOUNTS.lock().values().cloned().collect()
    }

    /// Returns a number that no other account has while this one exists.
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Returns the bytes in the sockets' queues at the last measurement.
    pub fn queued(&self) -> usize {
        self.0.queued.load(Relaxed)
    }

    /// Whether the sockets held data at the last measurement, or were written to since. Those of
    /// other accounts can hold only input that has arrived meanwhile.
    pub fn is_active(&self) -> bool {
        self.queued() > 0 || self.0.is_written.load(Relaxed)
    }

    /// Measures the bytes in the sockets' queues, with one system call per socket.
    pub fn measure(&self) -> usize {
        self.0.is_written.store(false, Relaxed);

        let mut total = 0;
        let mut sockets = self.0.sockets.lock();
        sockets.retain(|socket| {
            let bytes = queues::queued_bytes(socket.as_fd());
            let stays = matches!(socket, Socket::Open(_)) || bytes >= QUEUED_BYTES_MIN;
            total += if stays { bytes } else { 0 };
            stays
        });
        self.0.queued.store(total, Relaxed);
        total
    }

    /// Makes writes wait while a socket holds `bytes` that it cannot send yet. Unlike a smaller
    /// buffer, this does not limit the bytes in flight, and so the throughput.
    pub fn limit_unsent(&self, bytes: u32) {
        for socket in self.0.sockets.lock().iter() {
            // Without the option, the socket only holds more.
            let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes);
        }
    }

    /// Makes the sockets discard their queues when they close, instead of delivering them.
    pub fn discard_on_close(&self) {
        self.0.discards.store(true, Relaxed);
    }

    /// Whether [`Account::discard_on_close`] was called.
    pub fn discards(&self) -> bool {
        self.0.discards.load(Relaxed)
    }

    /// Resets the sockets that hold data, which frees it at once. The connection must be closing.
    pub fn discard(&self) {
        let sockets = self.0.sockets.lock();
        for socket in sockets.iter().filter(|socket| holds_data(socket)) {
            self.0.was_reset.store(true, Relaxed);
            queues::reset(socket.as_fd());
        }
        self.0.queued.store(0, Relaxed);
    }

    /// Whether [`Account::discard`] has reset a socket.
    pub fn was_reset(&self) -> bool {
        self.0.was_reset.load(Relaxed)
    }
}

/// An open socket's place in an account. It must be dropped before the socket is closed.
pub(super) struct Entry {
    account: Account,
    descriptor: Descriptor,
}

impl Entry {
    /// Adds a socket to the calling task's account, if it has one.
    pub(super) fn new(fd: RawFd) -> Option<Entry> {
        let account = Account::current()?;
        account.0.sockets.lock().push(Socket::Open(Descriptor(fd)));
        Some(Entry {
            account,
            descriptor: Descriptor(fd),
        })
    }

    #[inline]
    pub(super) fn note_written(&self) {
        self.account.0.is_written.store(true, Relaxed);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut sockets = self.account.0.sockets.lock();
        sockets.retain(|socket| !matches!(socket, Socket::Open(open) if *open == self.descriptor));

        let socket = self.descriptor.as_fd();
        if queues::queued_bytes(socket) < QUEUED_BYTES_MIN {
            return;
        }
        if self.account.discards() {
            return queues::reset(socket);
        }

        // The kernel resets a socket that is closed with unread input, and keeps nothing.
        if rustix::io::ioctl_fionread(socket) == Ok(0)
            && let Ok(socket) = socket.try_clone_to_owned()
        {
            // The peer cannot tell this from a close: further input makes the kernel reset it.
            let _ = socket2::SockRef::from(&socket).shutdown(Shutdown::Both);
            sockets.push(Socket::Closed(socket));
        }
    }
}

/// Keeps a new account in [`Account::all`] for the life of a connection.
pub struct Registration(Account);

impl Registration {
    pub fn open() -> Registration {
        let account = Account::default();
        ACCOUNTS.lock().insert(account.id(), account.clone());
        Registration(account)
    }

    /// Runs `task` with this account as the current one.
    pub fn scope<F: Future>(&self, task: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.0.clone(), task)
    }

    /// Waits until the sockets that the task has closed have delivered their last bytes. Resets
    /// them if their peer reads nothing for `DELIVERY_TIMEOUT`.
    pub async fn close(self) {
        self.deliver(DELIVERY_TIMEOUT).await;
    }

    async fn deliver(&self, timeout: Duration) {
        let mut interval = DELIVERY_POLL_MIN;
        let mut least = usize::MAX;
        let mut progress_at = Instant::now();

        while let queued @ 1.. = self.0.measure() {
            if queued < least {
                least = queued;
                progress_at = Instant::now();
            } else if progress_at.elapsed() >= timeout {
                return self.0.discard();
            }
            tokio::time::sleep(interval).await;
            interval = DELIVERY_POLL_MAX.min(interval * 2);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        ACCOUNTS.lock().remove(&self.0.id());
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::socket::Metered;

    /// A socket in a new account that has written all it can to a peer that does not read.
    struct Stalled {
        registration: Registration,
        account: Account,
        socket: Metered<TcpStream>,
        peer: TcpStream,
        written: usize,
    }

    async fn stalled() -> Stalled {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap());
        let peer = peer.await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();

        let registration = Registration::open();
        let mut socket = registration.scope(async { Metered::new(tcp) }).await;
        let mut written = socket.write(b"x").await.unwrap();
        while let Some(len) = socket.write(&[0; 1 << 16]).now_or_never() {
            written += len.unwrap();
        }

        Stalled {
            account: registration.0.clone(),
            registration,
            socket,
            peer,
            written,
        }
    }

    async fn read_all(peer: &mut TcpStream) -> Result<usize, ErrorKind> {
        let read = peer.read_to_end(&mut Vec::new()).await;
        read.map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn a_closed_socket_is_counted_until_it_has_delivered_everything() {
        let mut stalled = stalled().await;
        drop(stalled.socket);
        assert!(stalled.account.measure() > stalled.written / 4);

        let (read, ()) = tokio::join!(read_all(&mut stalled.peer), stalled.registration.close());
        assert_eq!(read, Ok(stalled.written));
        assert_eq!(stalled.account.measure(), 0);

        let id = stalled.account.id();
        assert!(Account::all().iter().all(|account| account.id() != id));
    }

    #[tokio::test]
    async fn discarding_frees_a_socket_that_is_still_open() {
        let mut stalled = stalled().await;
        stalled.account.discard();

        assert_eq!(stalled.account.measure(), 0);
        assert!(stalled.account.was_reset());
        let read = read_all(&mut stalled.peer).await;
        assert_eq!(read, Err(ErrorKind::ConnectionReset));
    }

    #[tokio::test]
    async fn a_closed_socket_whose_peer_never_reads_is_reset() {
        let mut stalled = stalled().await;
        drop(stalled.socket);
        stalled.registration.deliver(DELIVERY_POLL_MIN).await;

        let read = read_all(&mut stalled.peer).await;
        assert_eq!(read, Err(ErrorKind::ConnectionReset));
    }
}
