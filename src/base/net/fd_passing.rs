//! Passes sockets between processes on one machine (unix(7), SCM_RIGHTS). A gateway uses this to
//! give a client's socket to the node that serves it, so that the traffic bypasses the gateway.
//!
//! The processes connect through a Unix socket in Linux's abstract namespace, so they must share a
//! network namespace.
//!
//! Invariants: both ends run as the same user, as reported by the kernel. Each message carries one
//! socket and a number that identifies it. The receiver sends that number back when it no longer
//! uses the socket.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};

/// The length in bytes of the number that identifies a passed socket in a message.
pub const NUMBER_LEN: usize = 8;

/// Returns the abstract Unix socket address at which a node receives clients' sockets.
fn address(cluster: &str, node: u64) -> OsString {
    format!("\0pontoon/{cluster}/{node}").into()
}

fn check_same_user(stream: &UnixStream) -> io::Result<()> {
    let peer_uid = stream.peer_cred()?.uid();
    if peer_uid == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let message = format!("the peer runs as a different user (uid {peer_uid})");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

/// Listens for socket handoffs to the given node.
///
/// # Errors
/// Fails if another process already listens at the node's address.
pub fn listen(cluster: &str, node: u64) -> io::Result<UnixListener> {
    UnixListener::bind(address(cluster, node))
}

/// Accepts the next connection from a sending process. Processes of other users are refused.
///
/// # Errors
/// Fails if the listener fails.
pub async fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    loop {
        let (stream, _) = listener.accept().await?;
        match check_same_user(&stream) {
            Ok(()) => return Ok(stream),
            Err(e) => tracing::warn!(error = %e, "socket handoff connection refused"),
        }
    }
}

/// Connects to the Unix socket on which a node receives clients' sockets.
///
/// # Errors
/// Fails if the node does not run on this machine, or runs as another user.
pub async fn connect(cluster: &str, node: u64) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(address(cluster, node)).await?;
    check_same_user(&stream)?;
    Ok(stream)
}

/// Sends a socket, identified by `number`. The sender keeps its own descriptor. If the future is
/// cancelled, nothing was sent.
///
/// # Errors
/// Fails if the receiver has disconnected, or the kernel has too many descriptors in flight.
pub async fn send(stream: &UnixStream, number: u64, socket: BorrowedFd<'_>) -> io::Result<()> {
    let sockets = [socket];
    let number = number.to_le_bytes();
    let sent = stream.async_io(Interest::WRITABLE, || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&sockets));
        let data = [IoSlice::new(&number)];
        Ok(rustix::net::sendmsg(
            stream,
            &data,
            &mut control,
            SendFlags::NOSIGNAL,
        )?)
    });

    match sent.await? {
        NUMBER_LEN => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// Receives the next socket and its number. Returns `None` when the sender has disconnected.
///
/// # Errors
/// Fails if the message is malformed.
pub async fn receive(stream: &UnixStream) -> io::Result<Option<(u64, OwnedFd)>> {
    let mut number = [0; NUMBER_LEN];
    let received = stream.async_io(Interest::READABLE, || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut data = [IoSliceMut::new(&mut number)];
        let flags = RecvFlags::CMSG_CLOEXEC;
        let read = rustix::net::recvmsg(stream, &mut data, &mut control, flags)?.bytes;
        let socket = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
            _ => None,
        });
        Ok((read, socket))
    });

    match received.await? {
        (0, _) => Ok(None),
        (NUMBER_LEN, Some(socket)) => Ok(Some((u64::from_le_bytes(number), socket))),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid handoff message: expected a number and a socket",
        )),
    }
}
