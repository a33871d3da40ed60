//! The client for blocking streams.
//!
//! The stream must have a short read timeout, because the client checks its cancellation flag
//! (`halt`) and its idle timeout only between reads.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use pontoon_resp::{Value, put_request};

use crate::decoder::Decoder;
use crate::error::Error;

/// The size of one read, in bytes.
const READ_LEN: usize = 64 * 1024;

/// A pipelined connection on a blocking stream.
pub struct BlockingClient<S> {
    stream: S,
    decoder: Decoder,
    queued: Vec<u8>,
    idle_timeout: Duration,
    halt: Arc<AtomicBool>,
}

impl<S: Read + Write> BlockingClient<S> {
    /// Creates a client on a connected stream. Reading a reply fails if no byte arrives for
    /// `idle_timeout`, or once the cancellation flag `halt` is set.
    pub fn new(
        stream: S,
        reply_len_max: usize,
        idle_timeout: Duration,
        halt: Arc<AtomicBool>,
    ) -> Self {
        BlockingClient {
            stream,
            decoder: Decoder::new(reply_len_max),
            queued: Vec::new(),
            idle_timeout,
            halt,
        }
    }

    pub fn set_reply_len_max(&mut self, len: usize) {
        self.decoder.reply_len_max = len;
    }

    /// Queues a command for the next [`BlockingClient::send_queued`].
    pub fn queue(&mut self, words: &[&[u8]]) {
        put_request(&mut self.queued, words);
    }

    /// The size of the queued commands, in bytes.
    pub fn queued_len(&self) -> usize {
        self.queued.len()
    }

    /// Sends the queued commands. The queue is empty afterwards, even if sending fails.
    pub fn send_queued(&mut self) -> io::Result<()> {
        let queued = std::mem::take(&mut self.queued);
        self.send_bytes(&queued)?;
        self.queued = queued;
        self.queued.clear();
        Ok(())
    }

    /// Sends raw bytes, bypassing the queue.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    pub fn read_reply(&mut self) -> Result<Value, Error> {
        let mut last_read = Instant::now();
        loop {
            if let Some(reply) = self.decoder.next_reply()? {
                self.decoder.shrink_if_empty(READ_LEN);
                return Ok(reply);
            }

            if self.read_more()? {
                last_read = Instant::now();
            } else if last_read.elapsed() >= self.idle_timeout {
                return Err(Error::TimedOut {
                    timeout: self.idle_timeout,
                    source: None,
                });
            }
        }
    }

    /// The bytes that have been received and not yet consumed.
    pub fn buffered(&self) -> &[u8] {
        self.decoder.buffered()
    }

    /// Consumes the first `count` buffered bytes, which the caller has parsed itself.
    pub fn consume(&mut self, count: usize) {
        self.decoder.consume(count);
        self.decoder.shrink_if_empty(READ_LEN);
    }

    /// Reads from the stream once, and returns whether any bytes arrived before its read timeout.
    pub fn read_more(&mut self) -> Result<bool, Error> {
        if self.halt.load(Relaxed) {
            return Err(Error::Halted);
        }

        let buffer = self.decoder.read_buffer();
        let start = buffer.len();
        buffer.resize(start + READ_LEN, 0);
        let result = self.stream.read(&mut buffer[start..]);
        buffer.truncate(start + *result.as_ref().unwrap_or(&0));

        match result {
            Ok(0) => Err(Error::Closed),
            Ok(_) => Ok(true),
            Err(error) if is_read_timeout(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether a blocking read only timed out or was interrupted, and can be repeated.
pub fn is_read_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}
