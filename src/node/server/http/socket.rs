//! The socket that hyper uses. It repeats the bytes by which HTTP was recognized, and reports its
//! progress to the connection's timeouts.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::ClientStream;
use super::connection::Connection;

pub(super) struct Socket<'a> {
    pub stream: &'a mut dyn ClientStream,
    pub first_bytes: Bytes,
    pub connection: &'a Connection,
    /// A write has had to wait since the last flush.
    pub was_full: bool,
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first_bytes.is_empty() {
            ready!(Pin::new(&mut *self.stream).poll_read(cx, buf))?;
        } else {
            let len = self.first_bytes.len().min(buf.remaining());
            buf.put_slice(&self.first_bytes.split_to(len));
        }
        self.connection.note_read();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut *self.stream).poll_write_vectored(cx, bufs);
        if written.is_ready() {
            self.connection.note_written();
        } else {
            self.was_full = true;
        }
        written
    }

    // Otherwise hyper would copy each body to a buffer that never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.stream).poll_flush(cx))?;
        // hyper flushes only after it has written all that it has queued.
        self.connection.note_flushed();
        // hyper starts a pipelined request that has waited for this flush only at its next poll.
        if std::mem::take(&mut self.was_full) {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
