//! The client for Tokio streams.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use pontoon_resp::{Value, put_request};

use crate::decoder::Decoder;
use crate::error::Error;

/// A pipelined connection on an asynchronous stream.
pub struct AsyncClient<S> {
    stream: S,
    decoder: Decoder,
    idle_timeout: Option<Duration>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncClient<S> {
    /// Creates a client on a connected stream. A read fails if no byte arrives for `idle_timeout`.
    /// With `None`, reads never time out, so the caller must apply its own deadline.
    pub fn new(stream: S, reply_len_max: usize, idle_timeout: Option<Duration>) -> Self {
        AsyncClient {
            stream,
            decoder: Decoder::new(reply_len_max),
            idle_timeout,
        }
    }

    /// Returns the stream, and discards any buffered bytes.
    pub fn into_stream(self) -> S {
        self.stream
    }

    /// Sends the commands as one pipeline.
    pub async fn send<C: AsRef<[W]>, W: AsRef<[u8]>>(&mut self, commands: &[C]) -> io::Result<()> {
        let mut requests = Vec::new();
        for words in commands {
            put_request(&mut requests, words.as_ref());
        }
        self.send_bytes(&requests).await
    }

    /// Sends requests that are already encoded.
    pub async fn send_bytes(&mut self, requests: &[u8]) -> io::Result<()> {
        self.stream.write_all(requests).await?;
        // Flush, because a TLS stream may still buffer the end of a large request after `write_all`
        // returns.
        self.stream.flush().await
    }

    pub async fn read_reply(&mut self) -> Result<Value, Error> {
        self.read_with(Decoder::next_reply).await
    }

    pub async fn read_replies(&mut self, count: usize) -> Result<Vec<Value>, Error> {
        let mut replies = Vec::with_capacity(count);
        while replies.len() < count {
            replies.push(self.read_reply().await?);
        }
        Ok(replies)
    }

    /// Reads one line without parsing it, so that the reply of any kind of server can be shown.
    pub async fn read_line(&mut self) -> Result<String, Error> {
        self.read_with(Decoder::next_line).await
    }

    /// Reads at least one byte into `out`, bypassing the decoder. The replies to all earlier
    /// commands must have been read.
    pub async fn read_bytes(&mut self, out: &mut [u8]) -> Result<usize, Error> {
        await_read(self.idle_timeout, self.stream.read(out)).await
    }

    async fn read_with<T>(
        &mut self,
        decode: fn(&mut Decoder) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        loop {
            if let Some(item) = decode(&mut self.decoder)? {
                return Ok(item);
            }
            let read = self.stream.read_buf(self.decoder.read_buffer());
            await_read(self.idle_timeout, read).await?;
        }
    }
}

/// Awaits one read, and turns a timeout or the end of the stream into an error.
async fn await_read(
    timeout: Option<Duration>,
    read: impl Future<Output = io::Result<usize>>,
) -> Result<usize, Error> {
    let result = match timeout {
        Some(timeout) => {
            let timed_out = |elapsed| Error::TimedOut {
                timeout,
                source: Some(elapsed),
            };
            tokio::time::timeout(timeout, read)
                .await
                .map_err(timed_out)?
        }
        None => read.await,
    };

    match result? {
        0 => Err(Error::Closed),
        len => Ok(len),
    }
}
