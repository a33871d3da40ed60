//! A blocking, pipelined connection to a Redis server or a Pontoon service, over TCP or TLS.
//!
//! Invariants: no error contains the password. Waiting for a reply stops at a timeout, or as soon as
//! the connection is halted.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};

use pontoon_common::limits::LINE_LEN_MAX;
use pontoon_common::secret::without_arguments;
use pontoon_net::socket::is_clouds_own;
use pontoon_resp::{Value, parse_value, put_request};

use crate::limits::SOURCE_REPLY_LEN_MAX;
use crate::{TlsOptions, Uri};

/// The timeout for connecting and for each reply.
pub const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes read at once.
const CHUNK: usize = 64 * 1024;

/// Bytes both ways.
trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A connection that was authenticated.
pub struct Conn {
    stream: Box<dyn Stream>,
    /// Came and was not taken yet; of no use before `at`.
    input: Vec<u8>,
    at: usize,
    /// Requests that were not sent yet.
    output: Vec<u8>,
    /// Raised by whoever wants no more of it.
    halt: Arc<AtomicBool>,
    /// The longest reply that is taken, bytes: a line, until the other end is known to be a Redis.
    reply_max: usize,
}

impl Conn {
    /// Connects and authenticates. `ca`: what a server's certificate is verified with, PEM. Reads return after
    /// `tick` at the latest, so that the caller of [`Conn::read`] can do something else.
    ///
    /// # Errors
    /// When either fails.
    pub fn open(uri: &Uri, ca: Option<&Path>, tick: Duration) -> anyhow::Result<Conn> {
        Self::open_until(uri, ca, tick, Arc::default())
    }

    /// Likewise; once `halt` is raised, every read fails within a tick.
    ///
    /// # Errors
    /// The same.
    pub fn open_until(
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
    /// When connecting or authenticating fails.
    pub fn open_with(
        uri: &Uri,
        tls: &TlsOptions,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        Self::enter(uri, tls, tick, halt)
            .with_context(|| format!("cannot connect to {}", uri.shown()))
    }

    fn enter(
        uri: &Uri,
        tls: &TlsOptions,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        let tcp = connect(uri, |addr| TcpStream::connect_timeout(&addr, IO_TIMEOUT))?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(tick))?;
        tcp.set_write_timeout(Some(IO_TIMEOUT))?;
        let stream: Box<dyn Stream> = if uri.tls {
            let mut session = tls.session(&uri.host)?;
            // Not left to the first request, which would fail where an answer takes longer than a tick.
            let since = Instant::now();
            while session.is_handshaking() {
                match session.complete_io(&mut &tcp) {
                    Ok((0, 0)) => bail!("the server closed the connection"),
                    Err(e) if !is_tick(&e) => return Err(e.into()),
                    _ => ensure!(!halt.load(Relaxed), "halted"),
                }
                ensure!(
                    since.elapsed() < IO_TIMEOUT,
                    "no reply within {IO_TIMEOUT:?}"
                );
            }
            Box::new(rustls::StreamOwned::new(session, tcp))
        } else {
            Box::new(tcp)
        };
        let mut conn = Conn {
            stream,
            input: Vec::new(),
            at: 0,
            output: Vec::new(),
            halt,
            reply_max: LINE_LEN_MAX,
        };
        if !uri.password.is_empty() {
            // A server that does not know AUTH quotes its arguments.
            let refused = |error| anyhow!("AUTH: {}", without_arguments(&format!("{error:#}")));
            conn.authenticate(uri).map_err(refused)?;
        }
        conn.ask(&[b"PING"]).context("PING")?;
        conn.reply_max = SOURCE_REPLY_LEN_MAX;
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

    /// Appends a request to what the next [`Conn::send`] sends.
    pub fn queue(&mut self, words: &[&[u8]]) {
        put_request(&mut self.output, words);
    }

    /// Bytes queued.
    pub fn queued(&self) -> usize {
        self.output.len()
    }

    /// Sends what is queued.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn send(&mut self) -> anyhow::Result<()> {
        let output = std::mem::take(&mut self.output);
        self.send_bytes(&output)?;
        self.output = output;
        self.output.clear();
        Ok(())
    }

    /// Sends bytes as they are.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()?;
        Ok(())
    }

    /// The next reply, an error too.
    ///
    /// # Errors
    /// When none comes.
    pub fn reply(&mut self) -> anyhow::Result<Value> {
        let mut since = Instant::now();
        loop {
            if let Some((value, taken)) = parse_value(self.buffered())? {
                self.take(taken);
                return Ok(value);
            }
            ensure!(
                self.buffered().len() <= self.reply_max,
                "a reply has more than {} bytes",
                self.reply_max
            );
            if self.read_more()? {
                since = Instant::now();
            }
            ensure!(
                since.elapsed() < IO_TIMEOUT,
                "no reply within {IO_TIMEOUT:?}"
            );
        }
    }

    /// Asks, and waits for the answer.
    ///
    /// # Errors
    /// When it is an error, or does not come.
    pub fn ask(&mut self, words: &[&[u8]]) -> anyhow::Result<Value> {
        self.queue(words);
        self.send()?;
        match self.reply()? {
            Value::Error(text) => bail!(text),
            value => Ok(value),
        }
    }

    /// What INFO says under a name.
    ///
    /// # Errors
    /// When INFO is not answered.
    pub fn info(&mut self, section: &str, name: &str) -> anyhow::Result<Option<String>> {
        let answer = self.ask(&[b"INFO", section.as_bytes()])?;
        let text = String::from_utf8_lossy(answer.as_bytes().unwrap_or_default()).into_owned();
        let line = text
            .lines()
            .find_map(|l| l.strip_prefix(name)?.strip_prefix(':'));
        Ok(line.map(|value| value.trim().to_string()))
    }

    /// The databases that hold keys: number, how many keys, how many of them expire.
    ///
    /// # Errors
    /// When INFO is not answered.
    pub fn databases(&mut self) -> anyhow::Result<Vec<(u32, u64, u64)>> {
        let answer = self.ask(&[b"INFO", b"keyspace"])?;
        let text = String::from_utf8_lossy(answer.as_bytes().unwrap_or_default()).into_owned();
        let database = |line: &str| {
            let (name, facts) = line.trim().split_once(':')?;
            let fact = |name: &str| {
                let mut facts = facts.split(',');
                let fact = facts.find_map(|f| f.strip_prefix(name)?.strip_prefix('='))?;
                fact.parse::<u64>().ok()
            };
            let db = name.strip_prefix("db")?.parse().ok()?;
            Some((db, fact("keys")?, fact("expires")?))
        };
        Ok(text.lines().filter_map(database).collect())
    }

    /// What came and was not taken.
    pub fn buffered(&self) -> &[u8] {
        &self.input[self.at..]
    }

    /// Takes bytes off the front of what came.
    pub fn take(&mut self, count: usize) {
        self.at += count;
        if self.at == self.input.len() {
            self.input.clear();
            self.at = 0;
            self.input.shrink_to(CHUNK);
        }
    }

    /// Waits for bytes, at most a tick; whether some came.
    ///
    /// # Errors
    /// When the connection is gone, or halted.
    pub fn read_more(&mut self) -> anyhow::Result<bool> {
        ensure!(!self.halt.load(Relaxed), "halted");
        if self.at > CHUNK {
            self.input.drain(..self.at);
            self.at = 0;
        }
        let from = self.input.len();
        self.input.resize(from + CHUNK, 0);
        let read = self.stream.read(&mut self.input[from..]);
        self.input.truncate(from + *read.as_ref().unwrap_or(&0));
        match read {
            Ok(0) => bail!("the server closed the connection"),
            Ok(_) => Ok(true),
            Err(e) if is_tick(&e) => Ok(false),
            Err(e) => Err(e.into()),
        }
    }
}

/// Whether a read returned only because its time was over.
fn is_tick(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}

/// Connects with `dial` to the first address of the host that accepts.
fn connect<T>(uri: &Uri, dial: impl Fn(SocketAddr) -> io::Result<T>) -> anyhow::Result<T> {
    let mut failure = None;
    for addr in (uri.host.as_str(), uri.port).to_socket_addrs()? {
        // Whoever names a source must not make this machine request its own cloud credentials.
        if is_clouds_own(addr.ip()) {
            failure = Some(io::Error::other(
                "connections to cloud metadata addresses are not allowed",
            ));
            continue;
        }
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
    fn a_cloud_is_not_asked_about_the_machine() {
        for host in [
            "169.254.169.254",
            "[::ffff:169.254.169.254]",
            "[fd00:ec2::254]",
        ] {
            let uri = Uri::parse(&format!("redis://{host}:80")).unwrap();
            // A stand-in for the network: even a broken check sends nothing to these addresses.
            let error = format!("{:#}", connect(&uri, Ok).unwrap_err());
            assert!(error.contains("cloud metadata addresses"), "{error}");
        }
    }

    #[test]
    fn who_answers_without_an_end_is_given_up() {
        let door = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = Uri::parse(&format!("redis://{}", door.local_addr().unwrap())).unwrap();
        let server = std::thread::spawn(move || {
            let mut client = door.accept().unwrap().0;
            let part = [b'+'; CHUNK];
            (0..256).all(|_| client.write_all(&part).is_ok())
        });
        let error = Conn::open(&uri, None, TICK).err().unwrap();
        let error = format!("{error:#}");
        assert!(error.contains("a reply has more than"), "{error}");
        assert!(!server.join().unwrap(), "all of it was taken");
    }
}
