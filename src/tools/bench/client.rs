//! A RESP2 client for the servers under test.
//!
//! Pontoon and the server that it is compared with get the same client, and so the same cipher
//! suite: TLS 1.3 with TLS_AES_128_GCM_SHA256.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use pontoon_net::tls;
use pontoon_resp::{Value, put_request};
use pontoon_resp_client::{AsyncClient, info_field};

use super::replies::Counter;

/// The cipher suite as it is shown in reports.
pub(crate) const CIPHER: &str = "TLS 1.3, TLS_AES_128_GCM_SHA256";
/// The timeout for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for each read. A server that is being loaded may wait for its compactions.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A server's address and credentials.
#[derive(Clone)]
pub(crate) struct Target {
    /// An address on this machine.
    pub addr: SocketAddr,
    /// A TLS client configuration that trusts the server's CA.
    pub tls: Arc<ClientConfig>,
    /// The password of the default user; empty if none is required.
    pub password: String,
}

/// Builds a TLS client configuration that trusts the CA in the file `ca`.
///
/// # Errors
/// Fails if the CA file cannot be read.
pub(crate) fn tls_config(ca: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let mut provider = tls::provider().as_ref().clone();
    provider
        .cipher_suites
        .retain(|s| s.suite() == rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    let builder = tls::files::roots(ca)?.configure(builder);
    Ok(Arc::new(builder.with_no_client_auth()))
}

/// Encodes a request.
pub(crate) fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_request(&mut bytes, words);
    bytes
}

/// A connection that sends requests and waits for their replies.
pub(crate) struct Client<S = TlsStream<TcpStream>> {
    inner: AsyncClient<S>,
}

impl Client<TcpStream> {
    /// Like [`Client::connect`], without TLS.
    pub(crate) async fn connect_plain(addr: SocketAddr, password: &str) -> anyhow::Result<Self> {
        let tcp = TcpStream::connect(addr).await;
        let tcp = tcp.with_context(|| format!("cannot connect to {addr}"))?;
        tcp.set_nodelay(true)?;
        Client::log_in(tcp, password).await
    }
}

impl Client {
    /// Connects and authenticates.
    ///
    /// # Errors
    /// Fails if the connection or the AUTH command fails or times out.
    pub(crate) async fn connect(target: &Target) -> anyhow::Result<Client> {
        let connect = async {
            let tcp = TcpStream::connect(target.addr).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::from(target.addr.ip());
            let stream = TlsConnector::from(target.tls.clone())
                .connect(name, tcp)
                .await?;
            Client::log_in(stream, &target.password).await
        };

        match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
            Ok(result) => result.with_context(|| format!("cannot connect to {}", target.addr)),
            Err(_) => bail!(
                "connecting to {} timed out after {CONNECT_TIMEOUT:?}",
                target.addr
            ),
        }
    }

    /// Returns the socket and the TLS session, for a caller that does its own I/O.
    pub(crate) fn into_parts(self) -> (TcpStream, rustls::ClientConnection) {
        self.inner.into_stream().into_inner()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    async fn log_in(stream: S, password: &str) -> anyhow::Result<Self> {
        let inner = AsyncClient::new(stream, usize::MAX, Some(READ_TIMEOUT));
        let mut client = Client { inner };
        if !password.is_empty() {
            let reply = client.ask(&[b"AUTH", password.as_bytes()]).await;
            reply.context("AUTH")?;
        }
        Ok(client)
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// Fails if the server replies with an error, or does not reply.
    pub(crate) async fn ask(&mut self, words: &[&[u8]]) -> anyhow::Result<Value> {
        match self.answers(&request(words), 1).await?.remove(0) {
            Value::Error(text) => bail!(text),
            reply => Ok(reply),
        }
    }

    /// Sends encoded `requests` at once and returns their `count` replies, including error replies.
    ///
    /// # Errors
    /// Fails if the connection breaks or a reply times out.
    pub(crate) async fn answers(
        &mut self,
        requests: &[u8],
        count: usize,
    ) -> anyhow::Result<Vec<Value>> {
        self.inner.send_bytes(requests).await?;
        Ok(self.inner.read_replies(count).await?)
    }

    /// Sends encoded `requests` at once and counts their `count` replies without decoding them.
    ///
    /// # Errors
    /// Fails if any reply is an error or does not arrive.
    pub(crate) async fn ask_many(&mut self, requests: &[u8], count: u64) -> anyhow::Result<()> {
        self.count_blanks(requests, count).await.map(drop)
    }

    /// Like [`Client::ask_many`], and returns how many of the replies were blank.
    pub(crate) async fn count_blanks(
        &mut self,
        requests: &[u8],
        count: u64,
    ) -> anyhow::Result<u64> {
        self.inner.send_bytes(requests).await?;

        let mut counter = Counter::default();
        let mut received = 0;
        let mut chunk = vec![0; 16 * 1024];
        while received < count {
            let len = self.inner.read_bytes(&mut chunk).await?;
            received += counter.feed(&chunk[..len])?;
        }

        if let Some(error) = counter.first_error() {
            bail!("{} of {count} requests failed: {error}", counter.errors());
        }
        Ok(counter.blanks())
    }

    pub(crate) async fn config_set(&mut self, name: &str, value: &str) -> anyhow::Result<()> {
        let words = ["CONFIG", "SET", name, value];
        let reply = self.ask(&words.map(str::as_bytes)).await;
        reply.map(drop).with_context(|| words.join(" "))
    }

    /// Reads a numeric field of INFO. Fails if the server does not report the field.
    pub(crate) async fn info_number(&mut self, field: &str) -> anyhow::Result<u64> {
        let number = self.info(field).await?.and_then(|text| text.parse().ok());
        number.with_context(|| format!("INFO does not report {field}"))
    }

    /// Reads a field of INFO; `None` if the server does not report it.
    ///
    /// # Errors
    /// Fails if the INFO request fails.
    pub(crate) async fn info(&mut self, field: &str) -> anyhow::Result<Option<String>> {
        let reply = self.ask(&[b"INFO", b"everything"]).await?;
        Ok(info_field(&reply, field))
    }
}
