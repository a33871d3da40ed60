//! The client's end of the in-memory stream to an HTTP connection's session.
//!
//! Invariant: requests are sent only after all earlier replies have been read, so that no response
//! contains a reply to another request.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncReadExt, AsyncWrite, DuplexStream};

use pontoon_net::transport::Stream;
use pontoon_rest::Encoder;

use super::failure::Failure;

/// The bytes in transit in each direction. A large reply is thus encoded in slices, between which
/// the thread serves other clients.
const CAPACITY: usize = 16 * 1024;
const READ_LEN: usize = 2 * 1024;

pub(super) struct Pipe {
    stream: DuplexStream,
    unsent: Bytes,
    /// The size of the allocation of `unsent`.
    request_bytes: usize,
    replies: Vec<u8>,
    is_busy: bool,
}

impl Pipe {
    /// Returns a pipe and the session's end of it.
    pub(super) fn open() -> (Pipe, Stream) {
        let (stream, other_end) = tokio::io::duplex(CAPACITY);
        let pipe = Pipe {
            stream,
            unsent: Bytes::new(),
            request_bytes: 0,
            replies: Vec::new(),
            is_busy: false,
        };
        (pipe, Box::new(other_end))
    }

    /// Whether some replies have yet to be read.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    pub(super) fn bytes(&self) -> usize {
        self.request_bytes + self.replies.capacity()
    }

    /// Queues RESP requests, which are sent while their replies are polled.
    pub(super) fn send(&mut self, requests: Bytes) {
        debug_assert!(!self.is_busy, "all earlier replies have been read");
        self.is_busy = !requests.is_empty();
        self.request_bytes = requests.len();
        self.unsent = requests;
    }

    /// Reads a reply of one line. Returns `None` if the session has ended.
    pub(super) fn poll_line(&mut self, cx: &mut Context<'_>) -> Poll<Option<String>> {
        while !self.replies.ends_with(b"\r\n") {
            if !ready!(self.poll_exchange(cx)) {
                return Poll::Ready(None);
            }
        }

        let line = String::from_utf8_lossy(self.replies.trim_ascii_end()).into_owned();
        self.replies.clear();
        self.is_busy = false;
        Poll::Ready(Some(line))
    }

    /// Appends the next slice of the replies to a response's `body`.
    pub(super) fn poll_encode(
        &mut self,
        cx: &mut Context<'_>,
        encoder: &mut Encoder,
        body: &mut Vec<u8>,
    ) -> Poll<Result<(), Failure>> {
        if self.is_busy && !ready!(self.poll_exchange(cx)) {
            return Poll::Ready(Err(Failure::UnknownOutcome));
        }
        let Ok(len) = encoder.push(&self.replies, body) else {
            return Poll::Ready(Err(Failure::UnknownOutcome));
        };

        self.replies.drain(..len);
        self.is_busy = !(encoder.is_done() && self.replies.is_empty() && self.unsent.is_empty());
        Poll::Ready(Ok(()))
    }

    /// Sends requests until some replies have arrived. Returns false if the session has ended.
    fn poll_exchange(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        // A failed write is ignored, because the session's last reply may state the cause.
        while !self.unsent.is_empty()
            && let Poll::Ready(Ok(len)) = Pin::new(&mut self.stream).poll_write(cx, &self.unsent)
        {
            self.unsent.advance(len);
        }
        if self.unsent.is_empty() {
            self.unsent = Bytes::new();
            self.request_bytes = 0;
        }

        self.replies.reserve(READ_LEN);
        let read = pin!(self.stream.read_buf(&mut self.replies));
        read.poll(cx).map(|read| matches!(read, Ok(1..)))
    }
}
