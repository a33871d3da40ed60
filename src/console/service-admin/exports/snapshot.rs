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
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_net::tls::peer::{ALPN_RELAY, Credentials};
use pontoon_resp::put_request;

/// The timeout for connecting to the primary.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the primary may send nothing, or the client may read nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a reply line before the file, in bytes.
const LINE_LEN_MAX: usize = 4096;
/// Maximum number of bytes that are read at once.
const CHUNK_LEN: usize = 64 * 1024;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens an admin session on `node`.
pub(super) async fn connect(
    deployment: &Deployment,
    node: &DeployedNode,
) -> anyhow::Result<Box<dyn Stream>> {
    let credentials = Credentials::open(&deployment.cluster, deployment.operator.clone())?;
    let connect = async {
        let tcp = TcpStream::connect(&node.address.peer).await?;
        let stream = credentials.connect(node.id, tcp, ALPN_RELAY).await?;
        anyhow::Ok(Box::new(stream) as Box<dyn Stream>)
    };
    timeout(CONNECT_TIMEOUT, connect)
        .await
        .context("the primary did not respond")?
}

/// Sends a few short requests, whose words are separated by spaces.
pub(super) async fn send_requests(
    stream: &mut Box<dyn Stream>,
    requests: &[&str],
) -> anyhow::Result<()> {
    let mut bytes: Vec<u8> = Vec::new();
    for request in requests {
        put_request(&mut bytes, &request.split(' ').collect::<Vec<_>>());
    }

    stream.write_all(&bytes).await?;
    Ok(stream.flush().await?)
}

/// Queues a part of the file for the HTTP client.
pub(super) async fn pass_on(client: &mpsc::Sender<Bytes>, chunk: Bytes) -> anyhow::Result<()> {
    let sent = timeout(STALL_TIMEOUT, client.send(chunk)).await;
    let sent = sent.ok().context("the client stopped reading")?;
    sent.ok().context("the client disconnected")
}

/// A connection on which a primary is preparing or sending an RDB file.
pub(super) struct Snapshot {
    reader: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    /// The part of the current reply line that has been read.
    line: Vec<u8>,
    /// When the current wait for the primary times out. It sends a newline every second while it
    /// prepares.
    deadline: Option<Instant>,
    /// The number of the file's bytes that have been read.
    received: u64,
    /// The file's length, once the primary has announced it.
    pub len: Option<u64>,
}

impl Snapshot {
    fn new(stream: impl AsyncRead + Send + Unpin + 'static) -> Snapshot {
        let stream: Box<dyn AsyncRead + Send + Unpin> = Box::new(stream);
        Snapshot {
            reader: BufReader::with_capacity(CHUNK_LEN, stream),
            line: Vec::new(),
            deadline: None,
            received: 0,
            len: None,
        }
    }

    /// Asks a primary for a snapshot of its committed data.
    pub(super) async fn request(
        mut stream: Box<dyn Stream>,
        is_joined: bool,
    ) -> anyhow::Result<Snapshot> {
        // DBSIZE waits for a shard's part of each transaction that has been acknowledged.
        let first = if is_joined {
            "REPLCONF capa joined"
        } else {
            "DBSIZE"
        };
        let requests = [first, "REPLCONF rdb-only 1 capa exact", "SYNC"];
        send_requests(&mut stream, &requests).await?;
        Ok(Snapshot::new(stream))
    }

    /// Waits for at least one byte. The timeout continues if this is cancelled and called again.
    async fn fill(&mut self) -> anyhow::Result<&[u8]> {
        let deadline = *self.deadline.get_or_insert(Instant::now() + STALL_TIMEOUT);
        let read = timeout_at(deadline, self.reader.fill_buf()).await;
        let read = read.ok().context("the primary stopped responding")?;
        let read = read.unwrap_or_default();
        ensure!(!read.is_empty(), "the primary closed the connection");

        self.deadline = None;
        Ok(read)
    }

    /// Reads until the primary announces the file's length. This is cancel safe.
    pub(super) async fn read_len(&mut self) -> anyhow::Result<()> {
        while self.len.is_none() {
            let byte = self.fill().await?[0];
            self.reader.consume(1);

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

    /// Returns the next bytes of the file, or `None` at its end. This is cancel safe.
    pub(super) async fn next_chunk(&mut self) -> anyhow::Result<Option<Bytes>> {
        let remaining = self.len.context("the file is not ready")? - self.received;
        if remaining == 0 {
            return Ok(None);
        }

        let read = self.fill().await?;
        let len = remaining.min(read.len() as u64);
        let chunk = Bytes::copy_from_slice(&read[..len as usize]);
        self.reader.consume(chunk.len());
        self.received += len;
        Ok(Some(chunk))
    }

    /// Passes the file to `client`, as fast as the client reads it.
    pub(super) async fn send(mut self, client: &mpsc::Sender<Bytes>) -> anyhow::Result<()> {
        while let Some(chunk) = self.next_chunk().await? {
            pass_on(client, chunk).await?;
        }
        Ok(())
    }
}

/// Parses a line before the file. Returns `None` for a keep-alive, and for the replies to DBSIZE
/// and REPLCONF.
fn announced_len(line: &str) -> anyhow::Result<Option<u64>> {
    if line.is_empty() || line == "+OK" || line.starts_with(':') {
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
