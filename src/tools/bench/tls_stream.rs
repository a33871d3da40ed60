//! A low-overhead TLS stream. It calls rustls directly, without extra tasks, copies or locks.
//!
//! The load generator and the no-op server both use it.

use std::io::{self, BufRead, Write};
use std::ops::DerefMut;

use rustls::ConnectionCommon;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::replies::{Counter, NotResp};

/// The size of one read from the socket, in bytes.
const CHUNK: usize = 32 * 1024;

/// One established connection.
pub(crate) struct DirectTlsStream<T> {
    tcp: TcpStream,
    tls: T,
    ciphertext: Box<[u8]>,
}

/// Adapts a socket to `Write`. A write fails with `WouldBlock` instead of waiting.
struct NonblockingWriter<'a>(&'a TcpStream);

impl Write for NonblockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<T, D> DirectTlsStream<T>
where
    T: DerefMut<Target = ConnectionCommon<D>>,
{
    /// Takes over a connection whose handshake is done.
    pub(crate) fn new(tcp: TcpStream, mut tls: T) -> Self {
        // The send buffer needs no limit: it holds one pipeline at a time, whose size the caller
        // limits.
        tls.set_buffer_limit(None);
        DirectTlsStream {
            tcp,
            tls,
            ciphertext: vec![0; CHUNK].into(),
        }
    }

    /// Encrypts and sends all of `bytes`.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.tls.writer().write_all(bytes)?;
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut NonblockingWriter(&self.tcp)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.tcp.writable().await?,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Waits for data and returns the number of replies that it completed, which may be 0.
    pub(crate) async fn receive(&mut self, counter: &mut Counter) -> io::Result<u64> {
        // Data that arrived with the end of the handshake is already buffered in the TLS session.
        let completed = self.drain_plaintext(counter)?;
        if completed > 0 {
            return Ok(completed);
        }

        let n = self.tcp.read(&mut self.ciphertext).await?;
        if n == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the server closed the connection",
            ));
        }

        let mut from = 0;
        let mut completed = 0;
        while from < n {
            let mut received = &self.ciphertext[from..n];
            from += self.tls.read_tls(&mut received)?;
            self.tls.process_new_packets().map_err(io::Error::other)?;
            completed += self.drain_plaintext(counter)?;
        }
        Ok(completed)
    }

    /// Feeds the session's buffered plaintext to `counter`. Returns the number of completed
    /// replies.
    fn drain_plaintext(&mut self, counter: &mut Counter) -> io::Result<u64> {
        let mut completed = 0;
        let mut reader = self.tls.reader();
        loop {
            match reader.fill_buf() {
                Ok([]) => return Ok(completed),
                Ok(plain) => {
                    let invalid = |e: NotResp| io::Error::new(io::ErrorKind::InvalidData, e);
                    completed += counter.feed(plain).map_err(invalid)?;
                    let len = plain.len();
                    reader.consume(len);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(completed),
                Err(e) => return Err(e),
            }
        }
    }
}
