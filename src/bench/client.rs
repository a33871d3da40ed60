//! A RESP2 client for the servers under test.
//!
//! Both sides get the same client, and so the same cipher suite: TLS 1.3 with
//! TLS_AES_128_GCM_SHA256.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use pontoon_net::tls;
use pontoon_resp::{Value, parse_value, put_request};

use super::replies::Counter;

/// What is printed as the cipher of both sides.
pub const CIPHER: &str = "TLS 1.3, TLS_AES_128_GCM_SHA256";
/// How long connecting, or one answer to a question, may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a server is and how it is entered.
#[derive(Clone)]
pub struct Target {
    /// On this machine.
    pub addr: SocketAddr,
    /// Trusts the server's CA.
    pub tls: Arc<ClientConfig>,
    /// The password of the default user; empty where none is asked for.
    pub password: String,
}

/// The client's side of TLS, with the CA of `ca`.
///
/// # Errors
/// When the file cannot be read.
pub fn tls_config(ca: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let mut provider = tls::provider().as_ref().clone();
    provider
        .cipher_suites
        .retain(|s| s.suite() == rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(tls::files::roots(ca)?)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// A request's bytes.
pub fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_request(&mut bytes, words);
    bytes
}

/// A connection that asks and waits.
pub struct Client {
    stream: TlsStream<TcpStream>,
    buffer: Vec<u8>,
}

impl Client {
    /// Connects and authenticates.
    ///
    /// # Errors
    /// When either fails or takes too long.
    pub async fn connect(target: &Target) -> anyhow::Result<Client> {
        let connect = async {
            let tcp = TcpStream::connect(target.addr).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::from(target.addr.ip());
            let stream = TlsConnector::from(target.tls.clone())
                .connect(name, tcp)
                .await?;
            let buffer = Vec::new();
            let mut client = Client { stream, buffer };
            if !target.password.is_empty() {
                client
                    .ask(&[b"AUTH", b"default", target.password.as_bytes()])
                    .await
                    .context("AUTH")?;
            }
            anyhow::Ok(client)
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, connect).await {
            Ok(done) => done.with_context(|| format!("cannot connect to {}", target.addr)),
            Err(_) => bail!(
                "connecting to {} timed out after {REQUEST_TIMEOUT:?}",
                target.addr
            ),
        }
    }

    /// The parts, for a connection driven by hand.
    pub fn into_parts(self) -> (TcpStream, rustls::ClientConnection) {
        self.stream.into_inner()
    }

    /// Asks and waits for the answer.
    ///
    /// # Errors
    /// When it is an error, or does not come.
    pub async fn ask(&mut self, words: &[&[u8]]) -> anyhow::Result<Value> {
        match self.answers(&request(words), 1).await?.remove(0) {
            Value::Error(text) => bail!(text),
            reply => Ok(reply),
        }
    }

    /// Sends `requests` at once and waits for their `count` answers, errors among them.
    ///
    /// # Errors
    /// When one does not come.
    pub async fn answers(&mut self, requests: &[u8], count: usize) -> anyhow::Result<Vec<Value>> {
        self.stream.write_all(requests).await?;
        self.stream.flush().await?;

        let mut values = Vec::with_capacity(count);
        loop {
            let mut parsed = 0;
            while values.len() < count
                && let Some((value, len)) = parse_value(&self.buffer[parsed..])?
            {
                values.push(value);
                parsed += len;
            }
            self.buffer.drain(..parsed);
            if values.len() == count {
                return Ok(values);
            }

            let read =
                tokio::time::timeout(REQUEST_TIMEOUT, self.stream.read_buf(&mut self.buffer));
            let len = read
                .await
                .with_context(|| format!("no reply within {REQUEST_TIMEOUT:?}"))??;
            ensure!(len > 0, "the server closed the connection");
        }
    }

    /// Sends `requests` at once and waits until `count` answers came, none of them an error.
    ///
    /// # Errors
    /// When that is not so.
    pub async fn ask_many(&mut self, requests: &[u8], count: u64) -> anyhow::Result<()> {
        self.stream.write_all(requests).await?;
        self.stream.flush().await?;
        let mut counter = Counter::default();
        let mut came = 0;
        let mut piece = vec![0; 16 * 1024];
        while came < count {
            let n = tokio::time::timeout(REQUEST_TIMEOUT, self.stream.read(&mut piece))
                .await
                .with_context(|| format!("no reply within {REQUEST_TIMEOUT:?}"))??;
            ensure!(n > 0, "the server closed the connection");
            came += counter.feed(&piece[..n])?;
        }
        if let Some(error) = counter.first_error() {
            bail!("{} of {count} requests failed: {error}", counter.errors());
        }
        Ok(())
    }

    pub async fn config_set(&mut self, name: &str, value: &str) -> anyhow::Result<()> {
        let words = ["CONFIG", "SET", name, value];
        let reply = self.ask(&words.map(str::as_bytes)).await;
        reply.map(drop).with_context(|| words.join(" "))
    }

    /// A numeric field of INFO that the server must have.
    pub async fn info_number(&mut self, field: &str) -> anyhow::Result<u64> {
        let number = self.info(field).await?.and_then(|text| text.parse().ok());
        number.with_context(|| format!("INFO does not report {field}"))
    }

    /// A number of INFO; `None` where the server does not give it.
    ///
    /// # Errors
    /// When INFO is not answered.
    pub async fn info(&mut self, field: &str) -> anyhow::Result<Option<String>> {
        let answer = self.ask(&[b"INFO", b"everything"]).await?;
        let text = String::from_utf8_lossy(answer.as_bytes().unwrap_or_default()).into_owned();
        let line = text
            .lines()
            .find_map(|l| l.strip_prefix(field)?.strip_prefix(':'));
        Ok(line.map(|v| v.trim().to_string()))
    }
}
