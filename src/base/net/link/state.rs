//! The state that the channels of a link share with its driver: buffers, flow control and wakers.
//!
//! Invariants:
//! - A channel has an entry from its creation until it is dropped. Ids are never reused, so a frame
//!   for an id without an entry is ignored.
//! - A channel's unread bytes, its unreported ones, and the other end's credit add up to at most
//!   `LINK_WINDOW_LEN`.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::ReadBuf;
use tokio::time::Instant;

use pontoon_common::memory::pressure;

use super::frame::{Frame, PAYLOAD_LEN_MAX};
use crate::limits::{LINK_CHANNELS_MAX, LINK_QUEUE_LEN, LINK_WINDOW_LEN};
use crate::socket::Account;

/// A reader returns credit once it has consumed this many bytes.
const CREDIT_STEP: usize = LINK_WINDOW_LEN / 4;
/// The capacity that the buffer of a channel keeps while it is empty.
const IDLE_BUFFER_LEN: usize = 1024;
/// How many writers are woken at once when the queue has room again. Waking thousands would take
/// quadratic time, because most of them would find it full.
const WRITERS_WOKEN_MAX: usize = 64;

#[derive(Default)]
pub(super) struct State {
    channels: BTreeMap<u64, ChannelState>,
    last_id: u64,
    /// The frames that the driver has not taken yet.
    queue: Vec<u8>,
    /// The tasks that wait for room in `queue`, oldest first.
    queued_writers: VecDeque<Waker>,
    driver: Option<Waker>,
    /// When the first channel was requested since anything last arrived.
    silent_since: Option<Instant>,
    /// No further channel will be opened.
    is_retired: bool,
    is_closed: bool,
}

#[derive(Default)]
struct ChannelState {
    unread: VecDeque<u8>,
    /// The bytes that were read, and for which no credit has been returned yet.
    unreported: usize,
    /// The bytes that were sent, and for which no credit has come back yet.
    in_flight: usize,
    is_accepted: bool,
    /// The other end writes no more.
    has_ended: bool,
    /// The other end has dropped the channel.
    is_abandoned: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// The connection whose memory `unread` counts toward.
    account: Option<Account>,
}

impl ChannelState {
    fn wake(&mut self) {
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    fn update_account(&self) {
        if let Some(account) = &self.account {
            account.set_buffered(self.unread.capacity());
        }
    }

    fn receive(&mut self, frame: Frame<'_>) -> io::Result<()> {
        match frame {
            Frame::Data(payload) => {
                if self.unread.len() + self.unreported + payload.len() > LINK_WINDOW_LEN {
                    return Err(violation("a channel exceeded its window"));
                }
                self.unread.extend(payload);
                self.update_account();
                pressure::note_growth(payload.len());
                wake(&mut self.reader);
                return Ok(());
            }
            Frame::Credit(len) => {
                let in_flight = self.in_flight.checked_sub(len);
                self.in_flight = in_flight.ok_or_else(|| violation("credit for unsent bytes"))?;
            }
            Frame::Open => return Err(violation("a channel was opened twice")),
            Frame::Accept => self.is_accepted = true,
            Frame::End => self.has_ended = true,
            Frame::Close => {
                self.has_ended = true;
                self.is_abandoned = true;
            }
        }
        self.wake();
        Ok(())
    }

    fn read(&mut self, buffer: &mut ReadBuf<'_>) {
        let (front, back) = self.unread.as_slices();
        let len = self.unread.len().min(buffer.remaining());
        let front_len = len.min(front.len());
        buffer.put_slice(&front[..front_len]);
        buffer.put_slice(&back[..len - front_len]);

        self.unread.drain(..len);
        self.unreported += len;
        if self.unread.is_empty() && self.unread.capacity() > IDLE_BUFFER_LEN {
            self.unread = VecDeque::new();
            self.update_account();
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

fn violation(what: &str) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("link protocol error: {what}"),
    )
}

fn link_closed() -> io::Error {
    io::Error::new(ErrorKind::ConnectionReset, "the link has closed")
}

/// The operations of channels.
impl State {
    fn channel(&mut self, id: u64) -> &mut ChannelState {
        let channel = self.channels.get_mut(&id);
        channel.expect("a channel has an entry until it is dropped")
    }

    pub(super) fn send(&mut self, id: u64, frame: Frame<'_>) {
        if !self.is_closed {
            frame.encode(id, &mut self.queue);
            wake(&mut self.driver);
        }
    }

    /// Requests a new channel, and returns its id.
    pub(super) fn open(&mut self) -> u64 {
        self.last_id += 1;
        self.channels.insert(self.last_id, ChannelState::default());
        self.silent_since.get_or_insert_with(Instant::now);
        self.send(self.last_id, Frame::Open);
        self.last_id
    }

    pub(super) fn poll_accepted(&mut self, id: u64, cx: &Context<'_>) -> Poll<io::Result<()>> {
        if self.is_closed {
            return Poll::Ready(Err(link_closed()));
        }

        let channel = self.channel(id);
        if channel.is_accepted {
            Poll::Ready(Ok(()))
        } else if channel.is_abandoned {
            Poll::Ready(Err(ErrorKind::ConnectionRefused.into()))
        } else {
            channel.writer = Some(cx.waker().clone());
            Poll::Pending
        }
    }

    pub(super) fn set_account(&mut self, id: u64, account: Option<Account>) {
        self.channel(id).account = account;
    }

    pub(super) fn poll_read(
        &mut self,
        id: u64,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let is_closed = self.is_closed;
        let channel = self.channel(id);
        if channel.unread.is_empty() && !channel.has_ended {
            if is_closed {
                return Poll::Ready(Err(link_closed()));
            }
            channel.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }

        channel.read(buffer);
        if channel.unreported >= CREDIT_STEP {
            let credit = std::mem::take(&mut channel.unreported);
            self.send(id, Frame::Credit(credit));
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(
        &mut self,
        id: u64,
        cx: &Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_closed || self.channel(id).is_abandoned {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        if self.queue.len() >= LINK_QUEUE_LEN {
            self.queued_writers.push_back(cx.waker().clone());
            return Poll::Pending;
        }

        let channel = self.channel(id);
        let credit = LINK_WINDOW_LEN - channel.in_flight;
        if credit == 0 {
            channel.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }

        let len = bytes.len().min(credit).min(PAYLOAD_LEN_MAX);
        channel.in_flight += len;
        self.send(id, Frame::Data(&bytes[..len]));
        Poll::Ready(Ok(len))
    }

    pub(super) fn remove(&mut self, id: u64) {
        let account = self
            .channels
            .remove(&id)
            .and_then(|channel| channel.account);
        if let Some(account) = account {
            account.set_buffered(0);
        }
        self.send(id, Frame::Close);
    }
}

/// The operations of the link and its driver.
impl State {
    /// Handles a frame from the other node. Returns whether it created the channel `id`.
    pub(super) fn receive(&mut self, id: u64, frame: Frame<'_>) -> io::Result<bool> {
        self.silent_since = None;
        if let Some(channel) = self.channels.get_mut(&id) {
            return channel.receive(frame).map(|()| false);
        }
        if frame != Frame::Open {
            return Ok(false);
        }

        if self.channels.len() >= LINK_CHANNELS_MAX {
            self.send(id, Frame::Close);
            return Ok(false);
        }
        self.channels.insert(id, ChannelState::default());
        self.send(id, Frame::Accept);
        Ok(true)
    }

    /// Swaps the queued frames with the empty `buffer`. The driver is woken when there are more.
    pub(super) fn take_queue(&mut self, buffer: &mut Vec<u8>, cx: &Context<'_>) {
        std::mem::swap(&mut self.queue, buffer);
        self.driver = Some(cx.waker().clone());

        let woken = self.queued_writers.len().min(WRITERS_WOKEN_MAX);
        self.queued_writers.drain(..woken).for_each(Waker::wake);
        // The woken tasks may write nothing, and the others must still get their turn.
        if !self.queued_writers.is_empty() {
            cx.waker().wake_by_ref();
        }
    }

    pub(super) fn retire(&mut self) {
        self.is_retired = true;
        wake(&mut self.driver);
    }

    /// Whether the link is of no further use.
    pub(super) fn is_finished(&self) -> bool {
        self.is_retired && self.channels.is_empty()
    }

    pub(super) fn is_closed_or_silent_for(&self, time: Duration) -> bool {
        self.is_closed || self.silent_since.is_some_and(|at| at.elapsed() >= time)
    }

    /// Fails every channel, once it has read the bytes that have arrived.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.queue = Vec::new();
        self.channels.values_mut().for_each(ChannelState::wake);
        self.queued_writers.drain(..).for_each(Waker::wake);
    }
}
