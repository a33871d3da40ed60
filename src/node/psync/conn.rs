//! A blocking, pipelined connection to a Redis server or a Pontoon service, over TCP or TLS.
//!
//! This adds connecting, TLS and authentication to [`BlockingClient`].
//!
//! Invariants: no error contains the password. Waiting for a reply stops at a timeout, or when the
//! caller sets the connection's `halt` flag.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};

use pontoon_common::input;
use pontoon_common::limits::LINE_LEN_MAX;
use pontoon_common::secret::without_arguments;
use pontoon_net::outbound::Policy;
use pontoon_resp::Value;
use pontoon_resp_client::{BlockingClient, Error, info_field, is_read_timeout};

use crate::limits::SOURCE_REPLY_LEN_MAX;
use crate::renewal::{Renewal, SharedStream};
use crate::{TlsOptions, Uri};

/// The timeout for connecting and for each reply.
pub const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// A TCP or TLS stream.
pub(crate) trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// An authenticated connection.
pub struct Conn {
    client: BlockingClient<SharedStream>,
    stream: SharedStream,
    renewal: Option<Renewal>,
}

impl Conn {
    /// Connects and authenticates. `ca` is the PEM file that verifies the server's certificate.
    /// [`Conn::read_more`] waits at most `tick`, so that its caller can do other work.
    ///
    /// # Errors
    /// Fails if connecting or authenticating fails.
    pub fn open(uri: &Uri, ca: Option<&Path>, tick: Duration) -> anyhow::Result<Conn> {
        Self::open_until(uri, ca, tick, Arc::default())
    }

    /// Like [`Conn::open`], but setting `halt` cancels reads: they fail after at most `tick`.
    ///
    /// # Errors
    /// Fails if connecting or authenticating fails.
    fn open_until(
        uri: &Uri,
        ca: Option<&Path>,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        let tls = TlsOptions {
            ca: ca.map(Path::to_path_buf),
            ..TlsOptions::default()
        };
        Self::open_with(uri, &tls, tick, halt)
    }

    /// Like [`Conn::open_until`], with all TLS options.
    ///
    /// # Errors
    /// Fails if connecting or authenticating fails.
    pub fn open_with(
        uri: &Uri,
        tls: &TlsOptions,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        open_within(Policy::UNRESTRICTED, uri, tls, tick, halt)
    }

    fn establish(
        policy: &Policy,
        uri: &Uri,
        tls: &TlsOptions,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        let tcp = connect(policy, uri, |addr| {
            TcpStream::connect_timeout(&addr, IO_TIMEOUT)
        })?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(tick))?;
        tcp.set_write_timeout(Some(IO_TIMEOUT))?;

        let stream: Box<dyn Stream> = if uri.tls {
            let mut session = tls.session(&uri.host)?;
            // Complete the handshake now. If it were left to the first write, it would fail
            // whenever the server took longer than the short read timeout, `tick`.
            let started = Instant::now();
            while session.is_handshaking() {
                match session.complete_io(&mut &tcp) {
                    Ok((0, 0)) => bail!("the server closed the connection"),
                    Err(e) if !is_read_timeout(&e) => return Err(e.into()),
                    _ => ensure!(!halt.load(Relaxed), "halted"),
                }
                ensure!(
                    started.elapsed() < IO_TIMEOUT,
                    "no reply within {IO_TIMEOUT:?}"
                );
            }
            Box::new(rustls::StreamOwned::new(session, tcp))
        } else {
            Box::new(tcp)
        };

        // Accept only short replies until the peer has proved to be a Redis server.
        let stream = SharedStream::new(stream);
        let mut conn = Conn {
            client: BlockingClient::new(stream.clone(), LINE_LEN_MAX, IO_TIMEOUT, halt),
            stream,
            renewal: None,
        };
        if !uri.password.is_empty() {
            // A server that does not know AUTH quotes the arguments in its error. Remove them,
            // because they include the password.
            let refused = |error| anyhow!("AUTH: {}", without_arguments(&format!("{error:#}")));
            conn.authenticate(uri).map_err(refused)?;
        }
        conn.ask(&[b"PING"]).context("PING")?;
        conn.client.set_reply_len_max(SOURCE_REPLY_LEN_MAX);
        Ok(conn)
    }

    fn authenticate(&mut self, uri: &Uri) -> anyhow::Result<Value> {
        let user = uri.user.as_bytes();
        let password = uri.password.as_bytes();
        if !user.is_empty() {
            match self.ask(&[b"AUTH", user, password]) {
                // Servers before Redis 6 have only the default user, and accept no name.
                Err(e) if user == b"default" && e.to_string().contains("wrong number") => {}
                reply => return reply,
            }
        }
        self.ask(&[b"AUTH", password])
    }

    /// Queues a request for the next [`Conn::send`].
    pub fn queue(&mut self, words: &[&[u8]]) {
        self.client.queue(words);
        if let Some(renewal) = &mut self.renewal {
            renewal.note_queued(words);
        }
    }

    /// The size of the queued requests, in bytes.
    pub fn queued(&self) -> usize {
        self.client.queued_len()
    }

    /// Sends the queued requests.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub fn send(&mut self) -> anyhow::Result<()> {
        let Some(renewal) = &self.renewal else {
            return Ok(self.client.send_queued()?);
        };
        let sent = renewal.send(|| self.client.send_queued());
        sent.with_context(|| renewal.advice())
    }

    /// Sends raw bytes, bypassing the queue. No token is renewed afterwards.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        if let Some(renewal) = &self.renewal {
            renewal.pause();
        }
        self.discard_renewal_replies()?;
        self.renewal = None;
        Ok(self.client.send_bytes(bytes)?)
    }

    /// Reads the next reply, which may be an error reply.
    ///
    /// # Errors
    /// Fails if the connection is lost or times out, its `halt` flag is set, or the reply is
    /// invalid or too large.
    pub fn reply(&mut self) -> anyhow::Result<Value> {
        let discarded = self.discard_renewal_replies();
        let reply = discarded.and_then(|()| self.client.read_reply());
        let Some(renewal) = &mut self.renewal else {
            return Ok(reply?);
        };
        if let Err(Error::Closed | Error::Io(_)) = reply {
            return reply.with_context(|| renewal.advice());
        }

        let reply = reply?;
        renewal.note_answered();
        // This leaves nothing foreign in the buffer. The next read would fail in the same way.
        let _ = self.discard_renewal_replies();
        Ok(reply)
    }

    /// A refused token is no error, because the session lasts as long as the previous one.
    fn discard_renewal_replies(&mut self) -> Result<(), Error> {
        while self.renewal.as_ref().is_some_and(Renewal::take_due) {
            self.client.read_reply()?;
        }
        Ok(())
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// Fails in the same cases as [`Conn::reply`], and if the server replies with an error.
    pub fn ask(&mut self, words: &[&[u8]]) -> anyhow::Result<Value> {
        self.queue(words);
        self.send()?;
        match self.reply()? {
            Value::Error(text) => bail!(text),
            value => Ok(value),
        }
    }

    /// Reads one field of INFO.
    ///
    /// # Errors
    /// Fails if INFO fails.
    pub fn info(&mut self, section: &str, name: &str) -> anyhow::Result<Option<String>> {
        let reply = self.ask(&[b"INFO", section.as_bytes()])?;
        Ok(info_field(&reply, name))
    }

    /// Returns the number, key count and expiring key count of each database that holds keys.
    ///
    /// # Errors
    /// Fails if INFO fails.
    pub fn databases(&mut self) -> anyhow::Result<Vec<(u32, u64, u64)>> {
        let reply = self.ask(&[b"INFO", b"keyspace"])?;
        let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned();

        let database = |line: &str| {
            let (name, attributes) = line.trim().split_once(':')?;
            let attribute = |name: &str| {
                let mut attributes = attributes.split(',');
                let attribute = attributes.find_map(|f| f.strip_prefix(name)?.strip_prefix('='))?;
                attribute.parse::<u64>().ok()
            };
            let db = name.strip_prefix("db")?.parse().ok()?;
            Some((db, attribute("keys")?, attribute("expires")?))
        };
        Ok(text.lines().filter_map(database).collect())
    }

    /// The bytes that have been received and not yet consumed.
    pub fn buffered(&self) -> &[u8] {
        self.client.buffered()
    }

    /// Consumes the first `count` buffered bytes.
    pub fn take(&mut self, count: usize) {
        self.client.consume(count);
    }

    /// Waits for more bytes for at most the read timeout (`tick`), and returns whether any arrived.
    ///
    /// # Errors
    /// Fails if the connection is lost or its `halt` flag is set.
    pub fn read_more(&mut self) -> anyhow::Result<bool> {
        Ok(self.client.read_more()?)
    }
}

/// Like [`Conn::open_with`], for a source that a user has named. The outbound policy of the process
/// applies.
///
/// # Errors
/// Fails if the address is not allowed, or connecting or authenticating fails.
pub fn open_source(
    uri: &Uri,
    tls: &TlsOptions,
    tick: Duration,
    halt: Arc<AtomicBool>,
) -> anyhow::Result<Conn> {
    open_within(Policy::current(), uri, tls, tick, halt)
}

/// Like [`Conn::open_with`], with the token in the file `path` instead of the URI's password. The
/// connection signs in again whenever the file changes.
///
/// # Errors
/// Fails if the file cannot be read, or connecting or authenticating fails.
pub fn open_with_token(
    uri: &Uri,
    path: &Path,
    tls: &TlsOptions,
    tick: Duration,
    halt: Arc<AtomicBool>,
) -> anyhow::Result<Conn> {
    let mut uri = uri.clone();
    uri.password = input::read_token(path)
        .with_context(|| format!("cannot read the token in {}", path.display()))?;
    anyhow::ensure!(
        !uri.password.is_empty(),
        "the token file {} is empty; write the token to it first",
        path.display()
    );

    let mut conn = Conn::open_with(&uri, tls, tick, halt)?;
    let stream = conn.stream.clone();
    conn.renewal = Some(Renewal::start(stream, path, &uri.user, &uri.password)?);
    Ok(conn)
}

fn open_within(
    policy: &Policy,
    uri: &Uri,
    tls: &TlsOptions,
    tick: Duration,
    halt: Arc<AtomicBool>,
) -> anyhow::Result<Conn> {
    Conn::establish(policy, uri, tls, tick, halt)
        .with_context(|| format!("cannot connect to {}", uri.shown()))
}

/// Resolves the URI's host, and calls `dial` on each allowed address until a connection succeeds.
fn connect<T>(
    policy: &Policy,
    uri: &Uri,
    dial: impl Fn(SocketAddr) -> io::Result<T>,
) -> anyhow::Result<T> {
    let found = match (uri.host.as_str(), uri.port).to_socket_addrs() {
        Ok(found) => found.collect(),
        // The resolver's error would reveal which internal names exist.
        Err(_) if policy.is_restricted() => Vec::new(),
        Err(error) => return Err(error.into()),
    };

    let mut failure = None;
    for addr in policy.select(&uri.host, uri.port, found)? {
        match dial(addr) {
            Ok(connection) => return Ok(connection),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.context("the host has no address")?.into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const TICK: Duration = Duration::from_millis(20);

    #[test]
    fn cloud_metadata_addresses_are_refused() {
        for host in [
            "169.254.169.254",
            "[::ffff:169.254.169.254]",
            "[fd00:ec2::254]",
        ] {
            let uri = Uri::parse(&format!("redis://{host}:80")).unwrap();
            // `Ok` replaces the dial function, so even a broken check sends nothing to these
            // addresses.
            let error = format!("{:#}", connect(Policy::UNRESTRICTED, &uri, Ok).unwrap_err());
            assert!(error.contains("cloud metadata addresses"), "{error}");
        }
    }

    #[test]
    fn an_endless_reply_is_rejected() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = Uri::parse(&format!("redis://{}", listener.local_addr().unwrap())).unwrap();
        let server = std::thread::spawn(move || {
            let mut client = listener.accept().unwrap().0;
            let part = [b'+'; 64 * 1024];
            (0..256).all(|_| client.write_all(&part).is_ok())
        });

        let error = Conn::open(&uri, None, TICK).err().unwrap();
        let error = format!("{error:#}");
        assert!(error.contains("a reply has more than"), "{error}");
        assert!(!server.join().unwrap(), "the client read the whole reply");
    }
}
