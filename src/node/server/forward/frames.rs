//! The frames that a primary sends for a forwarded session. They carry replies and, between them,
//! the session's state and how much input has been answered. With these, another primary can take
//! the session over.
//!
//! Invariants: a state update reports a number of input bytes as answered. It is sent after all
//! replies to those bytes and before any reply to later input, so it never falls inside a reply.
//! Requests to the primary are not framed: the client's bytes pass unchanged.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use pontoon_net::transport::Stream;
use pontoon_resp::Proto;

use super::{Capabilities, Preamble};
use crate::Session;
use crate::clients::footprint::shrink_if_empty;
use crate::limits::{FORWARD_FRAME_LEN_MAX, SESSION_STATE_LEN_MAX, UNANSWERED_BYTES_MAX};

/// The frame types. A frame starts with its type and its payload's length, a big-endian `u32`.
const DATA: u8 = 0;
const SESSION: u8 = 1;
const ANSWERED: u8 = 2;
const BYE: u8 = 3;
const BACK: u8 = 4;
const HEADER_LEN: usize = 5;

/// The session state that a primary reports between two replies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SessionState {
    /// The total number of input bytes whose requests have been answered or are blocked.
    pub consumed: u64,
    /// The last request is blocked, on a key or in WAIT.
    pub blocked: bool,
    /// The session cannot move to another primary, for example during MONITOR or replication.
    pub stays: bool,
    pub session: Preamble,
    #[serde(default)]
    pub(super) capabilities: Capabilities,
}

/// A decoded frame. A data frame may be returned in several pieces.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Data(Bytes),
    Session(Box<SessionState>),
    /// Updates only `consumed` and `blocked` of the last [`SessionState`].
    Answered(u64, bool),
    /// The session ended.
    Bye,
    /// The primary hands the session back to the forwarding node, and has run no input beyond the
    /// last reported `consumed`. The payload is the blocked request to resume at the next primary,
    /// or empty.
    Back(Bytes),
}

fn put_frame(out: &mut BytesMut, kind: u8, payload: &[u8]) {
    out.extend_from_slice(&[kind]);
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes());
    out.extend_from_slice(payload);
}

/// Encodes the frames that reject a session: the reply `bytes` unless it is empty, and then `BYE`.
pub(super) fn refusal(bytes: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    if !bytes.is_empty() {
        put_frame(&mut out, DATA, bytes);
    }
    put_frame(&mut out, BYE, &[]);
    out
}

/// Reports a session's state to the forwarding node. Each report is queued in order with the
/// replies, and sent with the next flush.
#[derive(Default)]
pub(crate) struct StateSender {
    out: Arc<Mutex<BytesMut>>,
    /// The last reported state.
    last: Option<SessionState>,
    /// The version of the session's subscriptions at the last report.
    subscriptions_version: u64,
}

impl StateSender {
    /// Reports how many input bytes have been answered and whether a request is blocked. Includes
    /// the session's full state if that has changed. `force` sends the report even if nothing has
    /// changed, which tells the forwarding node that the replies sent since the last report are
    /// complete. Returns whether there is something to flush.
    pub(crate) fn report(
        &mut self,
        (consumed, blocked): (u64, bool),
        session: &Session,
        proto: Proto,
        force: bool,
    ) -> bool {
        let unchanged = self.last.as_mut().filter(|last| {
            self.subscriptions_version == session.subscriptions.version
                && last.stays == session.is_pinned()
                && last.session.matches_session(session, proto)
                && last.capabilities == Capabilities::of(&session.client)
        });
        if let Some(last) = unchanged {
            if !force && (last.consumed, last.blocked) == (consumed, blocked) {
                return false;
            }
            last.consumed = consumed;
            last.blocked = blocked;
            let mut payload = [0; 9];
            payload[..8].copy_from_slice(&consumed.to_be_bytes());
            payload[8] = u8::from(blocked);
            put_frame(&mut self.out.lock(), ANSWERED, &payload);
            return true;
        }

        self.subscriptions_version = session.subscriptions.version;
        let mut state = SessionState {
            consumed,
            blocked,
            stays: session.is_pinned(),
            session: Preamble::capture(session, proto),
            capabilities: Capabilities::of(&session.client),
        };

        let mut json = serde_json::to_vec(&state).unwrap_or_default();
        if json.len() > SESSION_STATE_LEN_MAX {
            state.session.names = Default::default();
            let stays = std::mem::replace(&mut state.stays, true);
            json = serde_json::to_vec(&state).unwrap_or_default();
            state.stays = stays;
        }

        put_frame(&mut self.out.lock(), SESSION, &json);
        self.last = Some(state);
        true
    }

    /// Reports that the session has ended.
    pub(crate) fn end_session(&self) {
        put_frame(&mut self.out.lock(), BYE, &[]);
    }

    /// Gives up the session because this node is no longer the primary and cannot confirm the
    /// pending replies. Normally no `BYE` frame is sent, so the forwarding node treats this node as
    /// lost and retries the reads. A blocked session does get `BYE`, which closes it, because an
    /// older forwarding node would answer its request with an error.
    pub(crate) fn abandon(&self) {
        if self.last.as_ref().is_some_and(|state| state.blocked) {
            self.end_session();
        }
    }

    /// Returns the session to the forwarding node, with its blocked request if there is one.
    pub(crate) fn hand_back(&self, blocked_request: &[u8]) {
        put_frame(&mut self.out.lock(), BACK, blocked_request);
    }
}

/// A stream whose outgoing bytes are put into frames.
pub(crate) struct Framed {
    inner: Stream,
    out: Arc<Mutex<BytesMut>>,
}

impl Framed {
    pub(crate) fn new(inner: Stream) -> (Framed, StateSender) {
        let state_sender = StateSender::default();
        let out = state_sender.out.clone();
        (Framed { inner, out }, state_sender)
    }

    fn drain(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let mut out = self.out.lock();
        while !out.is_empty() {
            match Pin::new(&mut self.inner).poll_write(cx, &out) {
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()));
                }
                Poll::Ready(Ok(n)) => out.advance(n),
                Poll::Ready(Err(e)) => return Poll::Ready(Err(e)),
                Poll::Pending => return Poll::Pending,
            }
        }
        shrink_if_empty(&mut out);
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Framed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Framed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        if self.out.lock().len() >= FORWARD_FRAME_LEN_MAX {
            match self.drain(cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(e)) => return Poll::Ready(Err(e)),
                Poll::Pending => return Poll::Pending,
            }
        }

        let len = bytes.len().min(FORWARD_FRAME_LEN_MAX);
        put_frame(&mut self.out.lock(), DATA, &bytes[..len]);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        match self.drain(cx) {
            Poll::Ready(Ok(())) => Pin::new(&mut self.inner).poll_flush(cx),
            other => other,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        match self.drain(cx) {
            Poll::Ready(Ok(())) => Pin::new(&mut self.inner).poll_shutdown(cx),
            other => other,
        }
    }
}

/// The size of a session's next read. It starts small, because most of thousands of sessions never
/// need more, and doubles whenever a read fills it.
#[derive(Clone, Copy)]
pub(super) struct ReadLen(usize);

impl Default for ReadLen {
    fn default() -> ReadLen {
        ReadLen(1024)
    }
}

impl ReadLen {
    pub(super) const MAX: usize = 8 * 1024;

    pub(super) fn get(self) -> usize {
        self.0
    }

    pub(super) fn record(&mut self, len: usize) {
        if len >= self.0 {
            self.0 = ReadLen::MAX.min(2 * self.0);
        }
    }
}

/// Reads frames.
pub(super) struct FrameReader<R> {
    inner: R,
    buffer: BytesMut,
    read_len: ReadLen,
    /// The bytes that remain of the current data frame.
    data_left: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(inner: R) -> FrameReader<R> {
        FrameReader {
            inner,
            buffer: BytesMut::new(),
            read_len: ReadLen::default(),
            data_left: 0,
        }
    }

    /// Returns the next frame, or `None` at the end of the stream. This is cancel safe.
    ///
    /// # Errors
    /// Fails if reading from the stream fails or a frame is invalid.
    pub(super) async fn next(&mut self) -> std::io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.parse()? {
                return Ok(Some(frame));
            }
            self.buffer.reserve(self.read_len.get());
            match self.inner.read_buf(&mut self.buffer).await? {
                0 => return Ok(None),
                len => self.read_len.record(len),
            }
        }
    }

    fn parse(&mut self) -> std::io::Result<Option<Frame>> {
        if self.data_left == 0 {
            if self.buffer.len() < HEADER_LEN {
                return Ok(None);
            }
            let kind = self.buffer[0];
            let len = u32::from_be_bytes([
                self.buffer[1],
                self.buffer[2],
                self.buffer[3],
                self.buffer[4],
            ]) as usize;

            let max = match kind {
                DATA => FORWARD_FRAME_LEN_MAX,
                BACK => UNANSWERED_BYTES_MAX,
                _ => SESSION_STATE_LEN_MAX,
            };
            if len > max || kind > BACK {
                return Err(std::io::Error::other(format!(
                    "invalid forwarding frame of kind {kind} and {len} bytes; expected kind 0 to {BACK} and at most {max} bytes"
                )));
            }

            if kind == DATA {
                self.buffer.advance(HEADER_LEN);
                self.data_left = len;
            } else {
                if self.buffer.len() < HEADER_LEN + len {
                    return Ok(None);
                }
                self.buffer.advance(HEADER_LEN);
                let payload = self.buffer.split_to(len);
                return decode_control_frame(kind, &payload).map(Some);
            }
        }

        if self.buffer.is_empty() {
            return Ok(None);
        }
        let len = self.data_left.min(self.buffer.len());
        self.data_left -= len;
        Ok(Some(Frame::Data(self.buffer.split_to(len).freeze())))
    }
}

fn decode_control_frame(kind: u8, payload: &[u8]) -> std::io::Result<Frame> {
    Ok(match kind {
        SESSION => Frame::Session(serde_json::from_slice(payload).map_err(std::io::Error::other)?),
        ANSWERED => match payload.split_first_chunk::<8>() {
            Some((consumed, [blocked])) => {
                Frame::Answered(u64::from_be_bytes(*consumed), *blocked != 0)
            }
            _ => {
                return Err(std::io::Error::other(
                    "invalid length of an acknowledgement frame",
                ));
            }
        },
        BYE => Frame::Bye,
        _ => Frame::Back(Bytes::copy_from_slice(payload)),
    })
}
