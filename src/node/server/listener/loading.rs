//! Serves the clients of a drop-in server that is loading its data, and has no [`Server`] yet.
//!
//! As in Redis, they can sign in and run INFO; `commands` has the replies. Once the server is open,
//! each connection moves to it with its user, protocol, name and database.
//!
//! Invariant: what a client was granted here counts for nothing. The server checks its address, its
//! certificate and its password again, because a group's users may differ from those of the file.

mod commands;
mod empty_member;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::anyhow;
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use pontoon_common::limits::HANDSHAKE_SECONDS_MAX;
use pontoon_engine::command::CommandError;
use pontoon_engine::command::acl::{Operator, User};
use pontoon_net::allowlist::Allow;
use pontoon_net::socket::{Metered, tune};
use pontoon_net::tls::client::Certificate;
use pontoon_net::tls::files::Pair;
use pontoon_net::transport::Stream;
use pontoon_resp::{Parser, Proto, ReplyBuffer};

use super::unix::{self, UnixClient};
use super::{Job, Origin, Pool, admit, assign, is_moved, refuse, starts_tls_handshake};
use crate::dropin::{self, Configuration, Renames};
use crate::limits::PRIMARY_WAIT_SECONDS_MAX;
use crate::logins::certificates::{self, Handshake, Mode, Policy};
use crate::tls_policy::Versions;
use crate::{Server, Session};

/// A longer request is answered with LOADING, and its connection is closed.
const REQUEST_LEN_MAX: usize = 64 * 1024;
/// How much is read at once. It bounds the replies that wait for a client to read them.
const READ_LEN: usize = 1024;
/// The default of `tcp-keepalive`, in seconds.
const KEEPALIVE_S: u64 = 120;

/// Holds the client threads once the server is open.
pub type Gate = watch::Receiver<Option<Pool>>;

/// What the configuration says about clients.
pub struct Terms {
    pub configuration: Configuration,
    pub renames: Renames,
    /// The commands that `rename-command` has disabled.
    pub disabled: BTreeSet<String>,
    pub port: u16,
    /// The certificate of the TLS port, if there is one.
    pub certificate: Option<Pair>,
    /// Whether the server is in a group, whose settings and users may be newer than the file.
    pub is_member: bool,
}

/// Answers clients according to the configuration.
pub struct Reception {
    terms: Terms,
    users: BTreeMap<Vec<u8>, User>,
    allow: Allow,
    policy: Arc<Policy>,
    tls: Option<TlsAcceptor>,
    /// The server, while it is a member that has neither data nor a primary.
    empty_member: Mutex<Option<Arc<Server>>>,
}

/// What a client has set up on its connection.
#[derive(Default)]
pub(super) struct Greeting {
    /// The user of the connection. It is `None` until the client has signed in.
    user: Option<Vec<u8>>,
    /// The password, if the client has signed in with one.
    password: Option<Vec<u8>>,
    is_resp3: bool,
    name: String,
    library_name: String,
    library_version: String,
    db: u32,
    /// MULTI was refused, and the commands that follow it must not run one by one.
    is_in_transaction: bool,
    is_closing: bool,
    /// The next request subscribes, so it waits for the server. Drivers would not repeat it after
    /// an error.
    is_subscribing: bool,
    /// That request, and those behind it.
    held: BytesMut,
}

/// A connection on its way to the server.
pub struct EarlyClient {
    stream: Stream,
    origin: Origin,
}

/// Waits until the server is open. Returns `None` if it stops first.
pub async fn opened(gate: &mut Gate) -> Option<Pool> {
    gate.wait_for(Option::is_some).await.ok()?.clone()
}

impl Reception {
    /// Prepares the users and the TLS handshake.
    ///
    /// # Errors
    /// Fails if the certificate or a user is unusable.
    pub fn new(terms: Terms) -> anyhow::Result<Reception> {
        let mut users = BTreeMap::new();
        for (name, row) in &terms.configuration.users {
            let user = User::parse(name, row, &Operator::default());
            users.insert(name.clone(), user.map_err(|error| anyhow!(error.text()))?);
        }

        let mut reception = Reception {
            policy: Arc::new(Policy::of_file(&terms.configuration.settings)),
            terms,
            users,
            allow: Allow::default(),
            tls: None,
            empty_member: Mutex::default(),
        };
        reception.allow = reception.setting("allow-list").parse()?;

        if let Some(pair) = reception.terms.certificate.clone() {
            let versions: Versions = reception.setting("tls-protocols").parse()?;
            let mut config = Certificate::open(pair)?.server_config_for(&versions.supported())?;
            if reception.policy.mode != Mode::No {
                config =
                    certificates::verifying_config(None, versions, &reception.policy, &config)?;
            }
            reception.tls = Some(config.into());
        }
        Ok(reception)
    }

    /// The value of a setting, or an empty string.
    fn setting(&self, name: &str) -> &str {
        let settings = &self.terms.configuration.settings;
        settings.get(name).map_or("", String::as_str)
    }

    /// The state of a new connection, which is signed in if the default user needs no password.
    fn greeting(&self) -> Greeting {
        let default = self.users.get(&b"default"[..]);
        let default = default.filter(|user| user.enabled && user.no_password);
        Greeting {
            user: default.map(|user| user.name.to_vec()),
            ..Greeting::default()
        }
    }

    /// Whether the configuration lets clients in without a password.
    pub fn is_open(&self) -> bool {
        self.greeting().user.is_some()
    }

    /// Serves a client of a TCP port, until the connection closes or moves to the server.
    pub async fn serve_tcp(&self, tcp: TcpStream, addr: SocketAddr, is_plain: bool, gate: Gate) {
        if !self.allow.allows(addr.ip()) {
            return;
        }
        let _ = tune(
            &tcp,
            self.setting("tcp-keepalive").parse().unwrap_or(KEEPALIVE_S),
        );

        // The descriptor changes when the socket moves to another thread.
        let mut origin = Origin::of(&tcp, addr);
        origin.fd = -1;
        let mut greeting = self.greeting();
        let is_protected = self.setting("protected-mode") == "yes" && greeting.user.is_some();

        let stream: Stream = if is_plain {
            Box::new(Metered::new(tcp))
        } else {
            let timeout = Duration::from_secs(HANDSHAKE_SECONDS_MAX);
            let handshake = self.accept_tls(tcp, &mut origin, &mut greeting);
            match tokio::time::timeout(timeout, handshake).await {
                Ok(Some(stream)) => stream,
                _ => return,
            }
        };

        if is_protected && !addr.ip().to_canonical().is_loopback() {
            return refuse(stream, dropin::DENIED).await;
        }
        self.serve(EarlyClient { stream, origin }, greeting, gate)
            .await;
    }

    /// Like [`Reception::serve_tcp`], for a client of the Unix socket.
    pub async fn serve_unix(&self, stream: UnixStream, gate: Gate) {
        let origin = Origin::piped(unix::ADDRESS, String::new());
        let stream = Box::new(UnixClient::uncounted(stream));
        self.serve(EarlyClient { stream, origin }, self.greeting(), gate)
            .await;
    }

    async fn accept_tls(
        &self,
        tcp: TcpStream,
        origin: &mut Origin,
        greeting: &mut Greeting,
    ) -> Option<Stream> {
        if !starts_tls_handshake(&tcp).await {
            return None;
        }
        let stream = self.tls.as_ref()?.accept(tcp).await.ok()?;

        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default();
        let names = chain.first().map(|leaf| self.policy.user_names(leaf));
        let is_user = |name: &Vec<u8>| self.users.get(name).is_some_and(|user| user.enabled);
        if let Some(user) = names.into_iter().flatten().find(is_user) {
            greeting.user = Some(user);
        }

        origin.tls_version = session.protocol_version();
        origin.handshake = Some(Handshake {
            mode: self.policy.mode,
            chain: chain.into(),
        });
        Some(Box::new(Metered::new(stream)))
    }

    async fn serve(&self, mut client: EarlyClient, mut greeting: Greeting, gate: Gate) {
        let Some(pool) = self
            .answer_until_open(&mut client.stream, &mut greeting, gate)
            .await
        else {
            return;
        };
        if let Some(permit) = pool.reserve_connection() {
            client.origin.greeting = Some(Box::new(greeting));
            assign(&pool, Job::Early(Box::new(client), permit));
        }
    }

    /// Returns the client threads if the connection can move to them, and `None` if it must close.
    async fn answer_until_open(
        &self,
        stream: &mut Stream,
        greeting: &mut Greeting,
        mut gate: Gate,
    ) -> Option<Pool> {
        let mut parser = Parser::new();
        let mut input = BytesMut::new();
        let mut out = ReplyBuffer::new(Proto::Resp2);
        loop {
            let mut chunk = [0; READ_LEN];
            let len = tokio::select! {
                biased;
                pool = opened(&mut gate) => {
                    return pool.filter(|_| input.is_empty() && !greeting.is_in_transaction);
                }
                len = stream.read(&mut chunk) => len.ok().filter(|len| *len > 0)?,
            };
            input.extend_from_slice(&chunk[..len]);

            self.answer_all(&mut parser, &mut input, greeting, &mut out);
            if greeting.is_closing {
                refuse(stream, out.as_slice()).await;
                return None;
            }
            stream.write_all(&out.take()).await.ok()?;
            stream.flush().await.ok()?;

            if greeting.is_subscribing {
                greeting.held = input;
                let timeout = Duration::from_secs(PRIMARY_WAIT_SECONDS_MAX);
                let pool = tokio::time::timeout(timeout, opened(&mut gate)).await;
                return pool.ok()?;
            }
        }
    }

    /// Answers the complete requests, and removes them from `input`.
    fn answer_all(
        &self,
        parser: &mut Parser,
        input: &mut BytesMut,
        greeting: &mut Greeting,
        out: &mut ReplyBuffer,
    ) {
        while !greeting.is_closing {
            let request = match parser.next(input, greeting.user.is_some()) {
                Ok(Some(request)) => request,
                Ok(None) if input.len() <= REQUEST_LEN_MAX => return,
                Ok(None) => {
                    out.error(CommandError::LOADING.as_str());
                    break;
                }
                Err(error) => {
                    out.error_bytes(&error.message());
                    break;
                }
            };

            let args = request.words(input);
            if !args.is_empty()
                && let Err(error) = self.answer(greeting, &args, out)
            {
                out.error(error.as_str());
            }
            if greeting.is_subscribing {
                return;
            }
            drop(args);
            input.advance(request.consumed);
        }
        greeting.is_closing = true;
    }
}

impl EarlyClient {
    pub(super) fn addr(&self) -> SocketAddr {
        self.origin.addr
    }

    /// Continues the connection on one of the server's threads.
    pub(super) async fn resume(mut self: Box<Self>, server: Arc<Server>) {
        if self.origin.addr == unix::ADDRESS {
            self.origin.laddr = dropin::unix_address(&server).unwrap_or_default();
        }
        if is_moved(self.stream.rehome()) {
            admit(self.stream, self.origin, server).await;
        }
    }
}

impl Greeting {
    /// Removes the requests that the server must answer.
    pub(super) fn take_held(&mut self) -> BytesMut {
        std::mem::take(&mut self.held)
    }

    /// Sets up a new session in the same way. Returns false if the password is no longer valid.
    pub(super) fn restore(self, server: &Server, session: &mut Session) -> bool {
        if let (Some(name), Some(password)) = (&self.user, &self.password) {
            let users = server.users.load();
            let Some(user) = users.login(name, password) else {
                return false;
            };
            session.log_in(&user.name);
        }

        session.db = self.db;
        let proto = if self.is_resp3 { 3 } else { 2 };
        session.client.proto.store(proto, Relaxed);

        let mut about = session.client.about.lock();
        about.name = self.name;
        about.lib_name = self.library_name;
        about.lib_ver = self.library_version;
        true
    }
}
