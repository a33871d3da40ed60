//! One byte stream of a link.
//!
//! Invariant: a write is queued for the link's driver at once, so there is nothing to flush.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frame::Frame;
use super::state::State;
use crate::socket::Account;
use crate::transport::PeerStream;

/// One end of a channel. After it is dropped, the other end reads the remaining bytes and then the
/// end of the stream, and its writes fail.
pub struct Channel {
    link: Arc<Mutex<State>>,
    id: u64,
}

impl Channel {
    pub(super) fn new(link: Arc<Mutex<State>>, id: u64) -> Channel {
        Channel { link, id }
    }

    /// Counts the channel's unread bytes toward the connection that the calling task serves.
    pub fn charge_to_current_task(&self) {
        self.link.lock().set_account(self.id, Account::current());
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.link.lock().remove(self.id);
    }
}

impl PeerStream for Channel {}

impl AsyncRead for Channel {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.link.lock().poll_read(self.id, cx, buffer)
    }
}

impl AsyncWrite for Channel {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.link.lock().poll_write(self.id, cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.link.lock().send(self.id, Frame::End);
        Poll::Ready(Ok(()))
    }
}
