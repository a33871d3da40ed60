//! A blocking RESP client that verifies the server's certificate and name, as a driver does.
//!
//! The client never resends a request. Each method documents whether a request may have reached the
//! server when it fails.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use pontoon_net::tls;
use pontoon_resp::{Value, parse_value};

/// The address and credentials of a server.
#[derive(Clone)]
pub(crate) struct Target {
    pub addr: SocketAddr,
    pub password: String,
    pub tls: Arc<ClientConfig>,
}

/// The timeout for each step of connecting, including the handshake and AUTH.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A TLS configuration that trusts only this CA.
pub(crate) fn tls_config(ca: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    Ok(Arc::new(tls::trusting(tls::files::roots(ca)?)?))
}

/// An authenticated connection.
pub(crate) struct Client {
    stream: StreamOwned<ClientConnection, TcpStream>,
    input: Vec<u8>,
    /// How long one reply may take.
    timeout: Duration,
}

/// A request: a command and its arguments.
pub(crate) type Request = Vec<Vec<u8>>;

pub(crate) fn request<const N: usize>(words: [&[u8]; N]) -> Request {
    words.iter().map(|w| w.to_vec()).collect()
}

impl Client {
    /// Connects and authenticates.
    ///
    /// # Errors
    /// Fails if the connection or AUTH fails. No command other than AUTH has been sent in that
    /// case.
    pub(crate) fn connect(target: &Target, timeout: Duration) -> anyhow::Result<Client> {
        let tcp = TcpStream::connect_timeout(&target.addr, CONNECT_TIMEOUT)?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        tcp.set_write_timeout(Some(timeout))?;

        let name = ServerName::try_from("localhost").context("the server's name")?;
        let tls = ClientConnection::new(target.tls.clone(), name)?;
        let mut client = Client {
            stream: StreamOwned::new(tls, tcp),
            input: Vec::new(),
            timeout: CONNECT_TIMEOUT,
        };

        let auth = request([b"AUTH", target.password.as_bytes()]);
        let reply = client.call(&[auth])?;
        ensure!(
            reply == [Value::Simple("OK".into())],
            "not let in: {reply:?}"
        );
        client.timeout = timeout;
        Ok(client)
    }

    /// The certificate that the server presented.
    pub(crate) fn peer_certificate(&self) -> Option<Vec<u8>> {
        let chain = self.stream.conn.peer_certificates()?;
        Some(chain.first()?.to_vec())
    }

    /// Sends requests without waiting.
    ///
    /// # Errors
    /// Fails if the connection breaks. The server may still have received the requests.
    pub(crate) fn send(&mut self, requests: &[Request]) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        for request in requests {
            bytes.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
            for word in request {
                bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
                bytes.extend_from_slice(word);
                bytes.extend_from_slice(b"\r\n");
            }
        }

        self.stream.write_all(&bytes)?;
        self.stream.flush()?;
        Ok(())
    }

    /// Waits for the next reply.
    ///
    /// # Errors
    /// Fails on a disconnect, a timeout or a protocol error. The connection is then unusable.
    pub(crate) fn receive(&mut self) -> anyhow::Result<Value> {
        let deadline = Instant::now() + self.timeout;
        let mut chunk = [0; 16 * 1024];
        loop {
            if let Some((value, used)) = parse_value(&self.input)? {
                self.input.drain(..used);
                return Ok(value);
            }

            let left = deadline.saturating_duration_since(Instant::now());
            ensure!(left > Duration::ZERO, "no reply in time");
            self.stream.sock.set_read_timeout(Some(left))?;
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(anyhow!("the connection was closed")),
                Ok(n) => self.input.extend_from_slice(&chunk[..n]),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// Sends requests as one pipeline and waits for their replies.
    ///
    /// # Errors
    /// See [`Client::receive`]. The outcome of every request is then unknown.
    pub(crate) fn call(&mut self, requests: &[Request]) -> anyhow::Result<Vec<Value>> {
        self.send(requests)?;
        requests.iter().map(|_| self.receive()).collect()
    }
}

/// The outcome of a command that returned an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorOutcome {
    /// The command was not executed.
    NotExecuted,
    /// The command may have taken effect, or may still do so.
    Unknown,
    /// An error that a correct server never returns for the test's commands.
    Unexpected,
}

pub(crate) fn classify_error(error: &str) -> ErrorOutcome {
    match error.split(' ').next().unwrap_or_default() {
        "UNKNOWNOUTCOME" => ErrorOutcome::Unknown,
        "CLUSTERDOWN" | "LOADING" | "EXECABORT" | "MISCONF" | "STALE" | "UNBLOCKED" => {
            ErrorOutcome::NotExecuted
        }
        _ => ErrorOutcome::Unexpected,
    }
}
