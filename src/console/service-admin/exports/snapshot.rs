//! Reads an RDB file from a primary with SYNC, as `redis-cli --rdb` does.
//!
//! The connection is an admin session, so the allow-list, the restricted commands and the service's
//! passwords do not apply. It does not announce `capa eof`. The primary therefore measures the file
//! before sending it, and the download can declare its length, which is the only way to detect
//! truncation over HTTP/1.0.
//!
//! Invariant: a file that ends before its declared length is an error.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_net::tls::peer::{ALPN_RELAY, Credentials};
use pontoon_resp::put_request;

/// The timeout for connecting to the primary and sending the request.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the primary may send nothing, or the client may read nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a reply line before the file, in bytes.
const LINE_LEN_MAX: usize = 4096;
/// Maximum number of bytes that are read at once.
const CHUNK_LEN: usize = 64 * 1024;

/// A connection on which a primary is preparing or sending an RDB file.
pub(super) struct Snapshot {
    reader: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    /// The part of the current reply line that has been read.
    line: Vec<u8>,
    /// When the primary last sent something. It sends a newline every second while it prepares.
    heard: Instant,
    /// The file's length, once the primary has announced it.
    pub len: Option<u64>,
}

impl Snapshot {
    fn new(stream: impl AsyncRead + Send + Unpin + 'static) -> Snapshot {
        let stream: Box<dyn AsyncRead + Send + Unpin> = Box::new(stream);
        Snapshot {
            reader: BufReader::with_capacity(CHUNK_LEN, stream),
            line: Vec::new(),
            heard: Instant::now(),
            len: None,
        }
    }

    /// Asks `node` for a snapshot of its committed data.
    pub(super) async fn request(
        deployment: &Deployment,
        node: &DeployedNode,
    ) -> anyhow::Result<Snapshot> {
        let credentials = Credentials::open(&deployment.cluster, deployment.operator.clone())?;
        let mut request: Vec<u8> = Vec::new();
        put_request(&mut request, &["REPLCONF", "rdb-only", "1"]);
        put_request(&mut request, &["SYNC"]);

        let connect = async {
            let tcp = TcpStream::connect(&node.address.peer).await?;
            let mut stream = credentials.connect(node.id, tcp, ALPN_RELAY).await?;
            stream.write_all(&request).await?;
            stream.flush().await?;
            anyhow::Ok(Snapshot::new(stream))
        };
        timeout(CONNECT_TIMEOUT, connect)
            .await
            .context("the primary did not respond")?
    }

    /// Reads until the primary announces the file's length. This is cancel safe.
    pub(super) async fn read_len(&mut self) -> anyhow::Result<()> {
        while self.len.is_none() {
            let byte = timeout_at(self.heard + STALL_TIMEOUT, self.reader.read_u8()).await;
            let byte = byte.context("the primary stopped responding")?;
            let byte = byte.ok().context("the primary closed the connection")?;
            self.heard = Instant::now();

            if byte == b'\n' {
                self.len = announced_len(String::from_utf8_lossy(&self.line).trim_end())?;
                self.line.clear();
            } else {
                ensure!(
                    self.line.len() < LINE_LEN_MAX,
                    "the primary's reply is too long"
                );
                self.line.push(byte);
            }
        }
        Ok(())
    }

    /// Passes the file to `client`, as fast as the client reads it.
    pub(super) async fn send(mut self, client: &mpsc::Sender<Bytes>) -> anyhow::Result<()> {
        let mut remaining = self.len.context("the file is not ready")?;
        while remaining > 0 {
            let read = timeout(STALL_TIMEOUT, self.reader.fill_buf()).await;
            let read = read.ok().context("the primary stopped responding")?;
            let read = read.unwrap_or_default();
            ensure!(!read.is_empty(), "the primary closed the connection");

            let len = remaining.min(read.len() as u64);
            let chunk = Bytes::copy_from_slice(&read[..len as usize]);
            self.reader.consume(chunk.len());
            remaining -= len;

            let sent = timeout(STALL_TIMEOUT, client.send(chunk)).await;
            let sent = sent.ok().context("the client stopped reading")?;
            sent.ok().context("the client disconnected")?;
        }
        Ok(())
    }
}

/// Parses a line before the file. Returns `None` for a keep-alive and for the reply to REPLCONF.
fn announced_len(line: &str) -> anyhow::Result<Option<u64>> {
    if line.is_empty() || line == "+OK" {
        return Ok(None);
    }
    if let Some(error) = line.strip_prefix('-') {
        bail!("{}", error.trim_start_matches("ERR "));
    }
    let len = line
        .strip_prefix('$')
        .and_then(|len| len.parse::<u64>().ok());
    len.map(Some)
        .context("the primary sent an unexpected reply")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(reply: &'static str) -> anyhow::Result<Bytes> {
        let mut snapshot = Snapshot::new(reply.as_bytes());
        let (client, mut chunks) = mpsc::channel(1);
        snapshot.read_len().await?;
        snapshot.send(&client).await?;
        Ok(chunks.try_recv()?)
    }

    #[tokio::test]
    async fn only_the_file_is_passed_on() {
        let file = receive("+OK\r\n\n\n$6\r\nREDIS\nmore").await.unwrap();
        assert_eq!(file, "REDIS\n");
    }

    #[tokio::test]
    async fn a_refusal_or_a_short_file_is_an_error() {
        for (reply, expected) in [
            ("+OK\r\n\n-ERR no memory\r\n", "no memory"),
            ("+OK\r\n$9\r\nREDIS", "the primary closed the connection"),
            ("+OK\r\n\n", "the primary closed the connection"),
            ("$EOF:ab\r\n", "the primary sent an unexpected reply"),
        ] {
            assert_eq!(receive(reply).await.unwrap_err().to_string(), expected);
        }
    }
}
