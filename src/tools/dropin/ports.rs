//! The client ports and the Unix socket.
//!
//! They are bound first, so that a conflict is reported before any data is touched.
//!
//! Invariant: no connection reaches the server before the [`Gate`] opens. Until then the stored
//! users may be those of an earlier configuration.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Semaphore, watch};

use pontoon_server::listener::{self, Pool};

use crate::config::Config;

const BACKLOG: i32 = 4096;
/// Clients wait this long in the kernel's queue before they get an error, so that they do not
/// notice a quick start.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How many clients can be told at once that the server is loading, and how long each has to send
/// its request.
const LOADING_REPLIES_MAX: usize = 128;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

const LOADING: &[u8] = b"-LOADING Redis is loading the dataset in memory\r\n";

/// Holds the client threads once the server is ready.
pub(crate) type Gate = watch::Sender<Option<Pool>>;

/// The bound sockets. The Unix socket's file is removed when this is dropped.
pub(crate) struct Ports {
    plain: Vec<std::net::TcpListener>,
    tls: Vec<std::net::TcpListener>,
    unix: Option<Socket>,
    unix_path: Option<PathBuf>,
}

impl Ports {
    pub(crate) fn bind(config: &Config) -> anyhow::Result<Ports> {
        let bind = |name, kind| match config.port(name) {
            // Redis's test suite looks for the start of this message.
            Some(port) => bind_all(config.text("bind"), port)
                .with_context(|| format!("Failed listening on port {port} ({kind})")),
            None => Ok(Vec::new()),
        };
        let mut ports = Ports {
            plain: bind("port", "tcp")?,
            tls: bind("tls-port", "tls")?,
            unix: None,
            unix_path: None,
        };

        if let Some(path) = config.path("unixsocket") {
            let socket = bind_unix(path, config);
            let failed = || format!("unixsocket: cannot listen on {}", path.display());
            ports.unix = Some(socket.with_context(failed)?);
            ports.unix_path = Some(path.into());
        }
        ensure!(
            !ports.kinds().is_empty(),
            "the server would listen nowhere; check `bind`"
        );
        Ok(ports)
    }

    /// The kinds of sockets, as Redis's ready lines name them.
    pub(crate) fn kinds(&self) -> Vec<&'static str> {
        let kinds = [
            ("tcp", !self.plain.is_empty()),
            ("tls", !self.tls.is_empty()),
            ("unix", self.unix.is_some()),
        ];
        let present = kinds.into_iter().filter(|(_, is_present)| *is_present);
        present.map(|(kind, _)| kind).collect()
    }

    /// Starts to accept connections.
    pub(crate) fn serve(&self, gate: &Gate) -> io::Result<()> {
        for (sockets, is_plain) in [(&self.plain, true), (&self.tls, false)] {
            for socket in sockets {
                let socket = TcpListener::from_std(socket.try_clone()?)?;
                let gate = gate.subscribe();
                // A TLS client could not read the reply.
                let reply = if is_plain { LOADING } else { b"" };
                tokio::spawn(async move {
                    let pool = refuse_until_open(gate, reply, || socket.accept()).await;
                    pool.accept(socket, is_plain).await;
                });
            }
        }

        if let Some(socket) = &self.unix {
            let socket = UnixListener::from_std(socket.try_clone()?.into())?;
            let gate = gate.subscribe();
            tokio::spawn(async move {
                let pool = refuse_until_open(gate, LOADING, || socket.accept()).await;
                listener::accept_unix(pool, socket).await;
            });
        }
        Ok(())
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        if let Some(path) = &self.unix_path {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Listens on each address in a value of `bind`. One that starts with `-` may be unavailable.
pub(crate) fn bind_all(addresses: &str, port: u16) -> anyhow::Result<Vec<std::net::TcpListener>> {
    let mut sockets = Vec::new();
    for word in addresses.split_whitespace() {
        let name = word.strip_prefix('-').unwrap_or(word);
        match resolve(name, port).and_then(bind_tcp) {
            Ok(socket) => sockets.push(socket),
            Err(error) if name != word && error.kind() != io::ErrorKind::AddrInUse => {}
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
            Err(error) => return Err(error).with_context(|| format!("address {name}")),
        }
    }
    Ok(sockets)
}

fn resolve(name: &str, port: u16) -> io::Result<SocketAddr> {
    match name {
        "*" => Ok((Ipv4Addr::UNSPECIFIED, port).into()),
        "::*" => Ok((Ipv6Addr::UNSPECIFIED, port).into()),
        // Like Redis, prefer the IPv4 address of a host name.
        _ => (name, port)
            .to_socket_addrs()?
            .min_by_key(SocketAddr::is_ipv6)
            .ok_or_else(|| io::ErrorKind::AddrNotAvailable.into()),
    }
}

fn bind_tcp(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bind_unix(path: &Path, config: &Config) -> anyhow::Result<Socket> {
    if path
        .symlink_metadata()
        .is_ok_and(|found| found.file_type().is_socket())
    {
        let is_in_use = std::os::unix::net::UnixStream::connect(path).is_ok();
        ensure!(!is_in_use, "another server listens there");
        std::fs::remove_file(path)?;
    }

    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SockAddr::unix(path)?)?;

    // Nobody can connect before `listen`, so the default permissions never admit a client.
    let mode = u32::from_str_radix(config.text("unixsocketperm"), 8)?;
    if mode != 0 {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
    }
    let group = config.text("unixsocketgroup");
    if !group.is_empty() {
        let id = group_id(group).with_context(|| format!("unknown unixsocketgroup {group}"))?;
        std::os::unix::fs::chown(path, None, Some(id)).context("unixsocketgroup")?;
    }

    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// Finds a group by its name in `/etc/group`, or by its number.
fn group_id(name: &str) -> Option<u32> {
    let groups = std::fs::read_to_string("/etc/group").unwrap_or_default();
    let mut entries = groups
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>());
    match entries.find(|fields| fields[0] == name) {
        Some(fields) => fields.get(2)?.parse().ok(),
        None => name.parse().ok(),
    }
}

/// Answers each client with `reply` and disconnects it, until the gate opens.
async fn refuse_until_open<S, A, F>(
    mut gate: watch::Receiver<Option<Pool>>,
    reply: &'static [u8],
    accept: impl Fn() -> F,
) -> Pool
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<(S, A)>>,
{
    let refuse = async {
        tokio::time::sleep(QUIET_PERIOD).await;
        let permits = Arc::new(Semaphore::new(LOADING_REPLIES_MAX));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok((mut stream, _)) = accept().await else {
                tokio::time::sleep(QUIET_PERIOD).await;
                continue;
            };
            tokio::spawn(async move {
                // Some clients treat a reply without a request as a protocol error.
                let request = tokio::time::timeout(REQUEST_TIMEOUT, stream.read_u8()).await;
                if request.is_ok() {
                    listener::refuse(stream, reply).await;
                }
                drop(permit);
            });
        }
    };
    let opened = async { gate.wait_for(Option::is_some).await.ok()?.clone() };

    tokio::select! {
        Some(pool) = opened => pool,
        () = refuse => std::future::pending().await,
    }
}
