//! A stream whose socket counts toward the node's memory.
//!
//! Invariant: reads and writes make the same system calls as those of the stream inside.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use pontoon_common::memory::sockets;

use super::account::Entry;
use crate::transport::PeerStream;

/// A TCP stream, or a TLS stream over one, that belongs to the `Account` of the task that creates
/// it, or of the task that later calls [`PeerStream::rehome`].
pub struct Metered<S> {
    // Declared first, so that it is dropped before the socket is closed.
    entry: Option<Entry>,
    stream: S,
}

impl<S: AsRawFd> Metered<S> {
    pub fn new(stream: S) -> Self {
        Metered {
            entry: Entry::new(stream.as_raw_fd()),
            stream,
        }
    }
}

impl<S: PeerStream + AsRawFd> PeerStream for Metered<S> {
    fn rehome(&mut self) -> io::Result<()> {
        // Moving a socket changes its descriptor. One that has an account is with its task already.
        if self.entry.is_none() {
            self.stream.rehome()?;
            self.entry = Entry::new(self.stream.as_raw_fd());
        }
        Ok(())
    }
}

impl<S: Unpin> Metered<S> {
    #[inline]
    fn poll_counted(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if sockets::holds_writes(cx.waker()) {
            return Poll::Pending;
        }

        let len = ready!(write(Pin::new(&mut self.stream), cx))?;
        if let Some(entry) = &self.entry {
            entry.note_written();
            sockets::note_written(len);
        }
        Poll::Ready(Ok(len))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    #[inline]
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_counted(cx, |stream, cx| stream.poll_write(cx, buf))
    }

    #[inline]
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_counted(cx, |stream, cx| stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    #[inline]
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
