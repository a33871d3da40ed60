//! Passes a stream of bytes between a task and a thread, or between two threads, in large buffers.
//!
//! Invariant: a pipe holds a fixed number of buffers, so a slow reader slows the writer down.

use std::io::{self, BufRead, Read, Write};

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;

use pontoon_common::background;

/// The size of the buffers that a [`Writer`] sends.
pub(crate) const BUFFER_LEN: usize = 256 << 10;

/// The end to which a task sends buffers. Dropping it ends the stream.
pub(crate) struct Sender(mpsc::Sender<Bytes>);

/// The end from which a thread reads. Reading blocks.
pub(crate) struct Reader {
    buffers: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

/// The end to which a thread writes. Writing blocks, and bytes that were not flushed are dropped.
pub(crate) struct Writer {
    out: Sender,
    buffer: Vec<u8>,
}

/// Creates a pipe that holds at most `buffers` buffers.
pub(crate) fn new(buffers: usize) -> (Sender, Reader) {
    let (out, buffers) = mpsc::channel(buffers);
    let rest = Bytes::new();
    (Sender(out), Reader { buffers, rest })
}

fn broken<T>(_: T) -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl Sender {
    /// Fails with `BrokenPipe` if the reader is gone.
    pub(crate) async fn send(&self, buffer: Bytes) -> io::Result<()> {
        self.0.send(buffer).await.map_err(broken)
    }

    /// Like [`Self::send`], for a thread.
    pub(crate) fn blocking_send(&self, buffer: Bytes) -> io::Result<()> {
        self.0.blocking_send(buffer).map_err(broken)
    }

    pub(crate) fn blocking(self) -> Writer {
        Writer {
            out: self,
            buffer: Vec::new(),
        }
    }
}

impl Reader {
    /// Returns the next buffer, or `None` at the end of the stream.
    pub(crate) fn next_buffer(&mut self) -> Option<Bytes> {
        while self.rest.is_empty() {
            self.rest = self.buffers.blocking_recv()?;
        }
        Some(std::mem::take(&mut self.rest))
    }
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.rest.is_empty() {
            background::maybe_yield();
            self.rest = self.next_buffer().unwrap_or_default();
        }
        Ok(&self.rest[..])
    }

    fn consume(&mut self, len: usize) {
        self.rest.advance(len);
    }
}

impl Read for Reader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = out.len().min(self.fill_buf()?.len());
        self.rest.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() + bytes.len() > BUFFER_LEN {
            self.flush()?;
        }
        self.buffer
            .reserve(BUFFER_LEN.saturating_sub(self.buffer.len()));
        self.buffer.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.buffer) {
            buffer if buffer.is_empty() => Ok(()),
            buffer => self.out.blocking_send(buffer.into()),
        }
    }
}
