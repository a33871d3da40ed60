//! Measures and discards the kernel's queues of a TCP socket, from any thread.
//!
//! Invariant: a [`Descriptor`] is used only while its socket is open. `Metered`, which owns the
//! socket, takes the descriptor back under a lock before it closes the socket.

#![allow(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};

/// The file descriptor of a socket that another task owns.
#[derive(PartialEq, Eq)]
pub(super) struct Descriptor(pub(super) RawFd);

impl AsFd for Descriptor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the socket is open, by this module's invariant.
        unsafe { BorrowedFd::borrow_raw(self.0) }
    }
}

/// Returns the kernel memory of the socket's unread input and unacknowledged output, in bytes, or 0
/// if the kernel does not report it.
pub(super) fn queued_bytes(socket: BorrowedFd<'_>) -> usize {
    let mut counters = [0u32; libc::SK_MEMINFO_DROPS as usize + 1];
    let mut len = size_of_val(&counters) as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `counters`, and none if the call fails.
    unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            counters.as_mut_ptr().cast(),
            &raw mut len,
        );
    }

    let queues = [libc::SK_MEMINFO_RMEM_ALLOC, libc::SK_MEMINFO_WMEM_QUEUED];
    queues
        .iter()
        .map(|&at| counters[at as usize] as usize)
        .sum()
}

/// Resets the connection and frees its queues at once. Closing it with a linger time of 0 would do
/// so only after the gateway has closed its descriptor of the socket too.
pub(super) fn reset(socket: BorrowedFd<'_>) {
    if let Err(error) = rustix::net::connect_unspec(socket) {
        tracing::debug!(%error, "cannot reset a connection now; it is reset when it closes");
        let _ = rustix::net::sockopt::set_socket_linger(socket, Some(std::time::Duration::ZERO));
    }
}
