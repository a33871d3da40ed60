//! Moves frames between a link's connection and its channels. The frames that all channels have
//! queued since the last write share one write, and so one system call.
//!
//! Invariants: the link's lock is not held during I/O. When the driver is dropped, for whatever
//! reason, every channel fails.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use pontoon_common::memory::pressure;

use super::channel::Channel;
use super::frame::{self, PAYLOAD_LEN_MAX};
use super::state::State;
use crate::transport::Stream;

const READ_LEN: usize = 4 * PAYLOAD_LEN_MAX;
/// The number of reads after which the driver lets the channels consume what has arrived.
const READS_PER_TURN_MAX: usize = 8;
/// The capacity that a write buffer keeps under a light load.
const IDLE_BUFFER_LEN: usize = 32 * 1024;

pub(super) struct Driver {
    stream: Stream,
    state: Arc<Mutex<State>>,
    input: Box<[u8]>,
    /// The length of the incomplete frame at the start of `input`.
    input_len: usize,
    output: Vec<u8>,
    /// The length of the part of `output` that has been written.
    written: usize,
}

impl Driver {
    pub(super) fn new(stream: Stream, state: Arc<Mutex<State>>) -> Driver {
        Driver {
            stream,
            state,
            input: vec![0; READ_LEN].into(),
            input_len: 0,
            output: Vec::new(),
            written: 0,
        }
    }

    /// Reads and writes what it can. Becomes ready when the link has closed.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        accept: &mut impl FnMut(Channel),
    ) -> Poll<io::Result<()>> {
        if self.poll_receive(cx, accept)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_send(cx))?;

        // The other node closes its side in answer, which ends `poll_receive`. Dropping the socket
        // before that could reset it, and lose what is still on its way.
        if self.state.lock().is_finished() {
            ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
        }
        Poll::Pending
    }

    /// Delivers the frames that have arrived. Becomes ready at the end of the stream.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        accept: &mut impl FnMut(Channel),
    ) -> Poll<io::Result<()>> {
        for _ in 0..READS_PER_TURN_MAX {
            // The windows of all channels together can exceed the node's memory.
            if pressure::is_paused(cx.waker()) {
                return Poll::Pending;
            }

            let mut buffer = ReadBuf::new(&mut self.input[self.input_len..]);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.input_len += buffer.filled().len();
            self.deliver_frames(accept)?;
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn deliver_frames(&mut self, accept: &mut impl FnMut(Channel)) -> io::Result<()> {
        let mut rest = &self.input[..self.input_len];
        while let Some((id, frame)) = frame::decode(&mut rest)? {
            let is_new = self.state.lock().receive(id, frame)?;
            if is_new {
                accept(Channel::new(self.state.clone(), id));
            }
        }

        let delivered = self.input_len - rest.len();
        self.input.copy_within(delivered..self.input_len, 0);
        self.input_len -= delivered;
        Ok(())
    }

    /// Writes the queued frames. Becomes ready once the connection has taken them all.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_output(cx))?;
        self.state.lock().take_queue(&mut self.output, cx);
        ready!(self.poll_output(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest @ [_, ..]) = self.output.get(self.written..) {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                len => self.written += len,
            }
        }

        if (1..IDLE_BUFFER_LEN / 2).contains(&self.output.len()) {
            self.output.shrink_to(IDLE_BUFFER_LEN);
        }
        self.output.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.state.lock().close();
    }
}
