//! Copies data between two sockets, in both directions, in one task.
//!
//! An idle connection holds no buffer: data is read into a per-thread buffer and written
//! immediately. Only data that the destination does not accept is kept, at most `GATEWAY_CHUNK`
//! bytes, and nothing more is read until it has been written. The kernel keeps about
//! `UNSENT_BYTES_MAX` more.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use pontoon_admin_client::Topology;
use pontoon_net::tls::proxy::Key;

use crate::limits;

/// How often the connection to the node is checked while the client does not read.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    static CHUNK: RefCell<Vec<u8>> = RefCell::new(vec![0; limits::GATEWAY_CHUNK]);
}

/// Builds the PROXY header that starts a connection to `node`. It has that node's time, or a node
/// with clock skew would reject every client.
pub(crate) fn header(
    key: &Key,
    topology: &Topology,
    node: u64,
    from: SocketAddr,
    to: SocketAddr,
) -> Vec<u8> {
    match topology.wall_ms(node, Instant::now()) {
        Some(now_ms) => key.header_at(from, to, now_ms),
        None => key.header(from, to),
    }
}

/// The state of the copy in one direction.
#[derive(Default)]
struct Direction {
    /// Data that the destination did not accept immediately. `pending[sent..]` remains to be
    /// written.
    pending: Vec<u8>,
    sent: usize,
    /// Whether the source has reached end of file.
    eof: bool,
    /// Whether the end of file has been passed on, by shutting down writes to the destination.
    done: bool,
}

/// Proxies a client to a node; see [`copy_bidirectional`].
pub(crate) async fn proxy(client: &mut TcpStream, node: &mut TcpStream) -> io::Result<()> {
    for socket in [&*client, &*node] {
        // Without the option, the kernel only buffers more.
        let _ = SockRef::from(socket).set_tcp_notsent_lowat(limits::UNSENT_BYTES_MAX);
    }
    copy_bidirectional(client, node, pass_on_reset).await
}

/// Fails if the node has reset the connection, as it does to free the memory of a client that does
/// not read. The client's socket then discards its data too.
fn pass_on_reset(client: &TcpStream, node: &TcpStream) -> io::Result<()> {
    let Some(error) = node.take_error()? else {
        return Ok(());
    };
    SockRef::from(client).set_linger(Some(Duration::ZERO))?;
    Err(error)
}

/// Copies data in both directions until `node` closes its side or either socket fails. It does not
/// wait for `client` to close, which could otherwise hold a connection slot indefinitely.
///
/// While the client does not read, neither is the node's socket read, so its errors would go
/// unnoticed. `check_stalled` is called at intervals to find them.
///
/// # Errors
/// Fails on an I/O error on either socket. The caller then drops both sockets.
pub(crate) async fn copy_bidirectional<A, B>(
    client: &mut A,
    node: &mut B,
    check_stalled: fn(&A, &B) -> io::Result<()>,
) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    let mut up = Direction::default();
    let mut down = Direction::default();
    let mut stall_timer = None;

    poll_fn(|cx| {
        CHUNK.with_borrow_mut(|chunk| {
            // Copy from the node to the client first. If the node has closed its socket, writing to
            // it fails, and that error would discard its last replies.
            let finished = down.poll(cx, node, client, chunk);
            if finished.is_ready() {
                return finished;
            }
            let _ = up.poll(cx, client, node, chunk)?;

            if down.pending.is_empty() {
                stall_timer = None;
                return Poll::Pending;
            }
            loop {
                let new_timer = || Box::pin(tokio::time::sleep(STALL_CHECK_INTERVAL));
                ready!(stall_timer.get_or_insert_with(new_timer).as_mut().poll(cx));
                stall_timer = None;
                check_stalled(client, node)?;
            }
        })
    })
    .await
}

impl Direction {
    /// Copies until a socket would block. Returns `Ready` when this direction is finished.
    fn poll<R, W>(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut R,
        to: &mut W,
        chunk: &mut [u8],
    ) -> Poll<io::Result<()>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        if self.done {
            return Poll::Ready(Ok(()));
        }

        loop {
            while self.sent < self.pending.len() {
                let n = ready!(Pin::new(&mut *to).poll_write(cx, &self.pending[self.sent..]))?;
                if n == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.sent += n;
            }
            if self.sent > 0 {
                self.pending = Vec::new();
                self.sent = 0;
            }

            if self.eof {
                ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                self.done = true;
                return Poll::Ready(Ok(()));
            }

            let mut buffer = ReadBuf::new(chunk);
            ready!(Pin::new(&mut *from).poll_read(cx, &mut buffer))?;
            let read = buffer.filled();
            if read.is_empty() {
                self.eof = true;
                continue;
            }

            let written = match Pin::new(&mut *to).poll_write(cx, read) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(n)) => n,
                Poll::Ready(Err(e)) => return Poll::Ready(Err(e)),
                Poll::Pending => 0,
            };
            if written < read.len() {
                self.pending = read[written..].to_vec();
            }
        }
    }
}
