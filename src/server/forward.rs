//! Forwarding: a standby passes a client's session on to the primary.
//!
//! The standby authenticates the client. It connects to the primary with mutual TLS and sends the
//! client's identity and session state ahead of the client's bytes. The primary's replies come back
//! with updates of the session state (`frames`), so the session can continue on the next primary if
//! this one is lost (`proxy`). Reads that were in flight are retried (`retry`); a write that may
//! have run is never sent twice.

mod close;
mod frames;
mod proxy;
mod retry;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use pontoon_engine::command::tracking::Options;
use pontoon_net::transport::Stream;
use pontoon_resp::Proto;

use super::clients::Client;
use super::conn::Conn;
use super::pubsub::Kind;
use super::session::{Multi, ReplyMode};
use super::{Server, Session, invalidation};
use crate::durability::Choice;
use crate::limits::{RELAY_TRY_MAX, RELAY_WAIT_SECONDS_MAX};

pub use frames::{Framed, StateSender};
pub use proxy::{After, Returned, carry};

pub(crate) use close::{CLOSE_TIMEOUT, close, disconnect};
pub use proxy::forward;
pub(crate) use retry::starts_with_blocking;

/// Reaches other nodes.
pub trait Dial: Send + Sync {
    /// Connects to a node.
    fn dial(&self, node: u64)
    -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>>;

    /// Asks the primary for an index that makes a read linearizable, and waits until this node has applied it. The
    /// error says why there is none.
    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>>;
}

/// Where the primary is.
pub enum Primary {
    /// This node leads now.
    Here,
    /// At this node.
    At(u64, Stream),
    /// None was found in time.
    None,
}

/// Finds the primary, waiting for one to be elected up to a bound.
pub async fn primary(server: &Server) -> Primary {
    let search = async {
        let mut view = server.view.clone();
        let own = view.borrow().node_id;
        loop {
            if server.engine.leading() {
                return Primary::Here;
            }
            // One look at a time: a second one waits behind a writer that waits for the first, for ever.
            let leader = view.borrow_and_update().leader.as_ref().map(|l| l.id);
            if let Some(id) = leader.filter(|&id| id != own)
                && let Some(stream) = dial_primary(server, id).await
            {
                return Primary::At(id, stream);
            }
            // Woken by a change of leader; the pause is for a leader that does not answer yet, or for this node's own epoch.
            let _ = tokio::time::timeout(Duration::from_millis(20), view.changed()).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(RELAY_WAIT_SECONDS_MAX), search)
        .await
        .unwrap_or(Primary::None)
}

/// Connects to the primary. Gives up when it is replaced: a hung node never finishes a handshake.
async fn dial_primary(server: &Server, id: u64) -> Option<Stream> {
    let mut view = server.view.clone();
    let replaced = async {
        let changed = view.wait_for(|view| view.leader.as_ref().is_none_or(|l| l.id != id));
        changed.await.is_ok()
    };
    tokio::select! {
        biased;
        dialed = server.relay.dial(id) => dialed.ok(),
        true = replaced => None,
    }
}

/// The primary, if it is known and answers at once.
pub async fn primary_now(server: &Server) -> Primary {
    if server.engine.leading() {
        return Primary::Here;
    }
    let leader = server.view.borrow().leader.as_ref().map(|l| l.id);
    let Some(id) = leader.filter(|&id| id != server.view.borrow().node_id) else {
        return Primary::None;
    };
    match tokio::time::timeout(RELAY_TRY_MAX, server.relay.dial(id)).await {
        Ok(Ok(stream)) => Primary::At(id, stream),
        _ => Primary::None,
    }
}

/// Has clients look where they are when this node begins or ceases to lead: a subscriber hears nothing at a standby.
pub async fn wake_on_change(server: Weak<Server>) {
    let Some(mut leads) = server.upgrade().map(|s| s.engine.follow_role()) else {
        return;
    };
    while leads.changed().await.is_ok() {
        let Some(server) = server.upgrade() else {
            return;
        };
        server.clients.wake_all();
    }
}

/// What the primary is told of a relayed client.
/// What a node of an earlier version does not say is as it was then.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Preamble {
    /// The client keeps its id.
    pub id: u64,
    pub addr: String,
    pub laddr: String,
    pub authenticated: bool,
    /// The user's name; the primary knows what it may do.
    pub user: Vec<u8>,
    pub db: u32,
    pub resp3: bool,
    pub readonly: bool,
    pub name: String,
    pub lib_name: String,
    pub lib_ver: String,
    pub no_touch: bool,
    /// Keys were watched: nobody guarded them on the way here.
    pub watching: bool,
    /// A MULTI was open: what it had queued stays behind.
    pub multi: bool,
    /// How it tracks.
    pub tracking: Option<Options>,
    /// The replies shall come in frames, with notes.
    pub framed: bool,
    /// With the session this node takes back a request that waited, and has it wait on at the next primary.
    pub takes_back: bool,
    /// CLIENT REPLY OFF.
    pub silent: bool,
    /// CLIENT REPLY SKIP: the next command has no reply.
    pub skips: bool,
    /// CLIENT CACHING was given for the next command.
    pub caching: bool,
    /// CLIENT NO-EVICT.
    pub no_evict: bool,
    /// What it subscribed to: channels, patterns, shard channels.
    pub names: [Vec<Bytes>; 3],
}

/// Session state that is sent in the same JSON object as a [`Preamble`]. Older nodes ignore it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Capabilities {
    /// CLIENT CAPA REDIRECT.
    capa_redirect: bool,
    /// CLIENT DURABILITY.
    durability: Option<Choice>,
    /// The client may have seen uncommitted writes, so it must be closed if the primary is lost.
    exposed: bool,
}

impl Capabilities {
    fn of(client: &Client) -> Capabilities {
        Capabilities {
            capa_redirect: client.capa_redirect.load(Relaxed),
            durability: Some(client.durability.choice()),
            exposed: client.durability.is_exposed(),
        }
    }

    /// Adds these to a client's. An older node sends none, which must not clear them.
    fn grant(self, client: &Client) {
        client.capa_redirect.fetch_or(self.capa_redirect, Relaxed);
        if let Some(choice) = self.durability {
            client.durability.choose(choice);
        }
    }

    /// The first message of a forwarded session.
    fn encode_with(self, preamble: &Preamble) -> Vec<u8> {
        #[derive(Serialize)]
        struct Opening<'a> {
            #[serde(flatten)]
            preamble: &'a Preamble,
            #[serde(flatten)]
            capabilities: Capabilities,
        }
        length_prefixed(&Opening {
            preamble,
            capabilities: self,
        })
    }
}

/// A preamble longer than this is refused, bytes.
const PREAMBLE_MAX: u32 = 512 * 1024;

const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];

impl Preamble {
    /// What a session has set.
    pub fn of(session: &Session, proto: Proto) -> Preamble {
        let about = session.client.about.lock();
        let names = |set: &BTreeSet<Bytes>| set.iter().cloned().collect();
        Preamble {
            id: session.client.id,
            addr: session.client.addr.clone(),
            laddr: session.client.laddr.clone(),
            authenticated: session.authenticated,
            user: session.identity.user().to_vec(),
            db: session.db,
            resp3: proto == Proto::Resp3,
            readonly: session.readonly,
            name: about.name.clone(),
            lib_name: about.lib_name.clone(),
            lib_ver: about.lib_ver.clone(),
            no_touch: session.no_touch,
            watching: !session.watch.keys.is_empty() || session.watch.dirty(),
            multi: session.multi.is_some(),
            tracking: session.tracked.clone(),
            framed: true,
            takes_back: true,
            silent: session.reply == ReplyMode::Off,
            skips: session.reply == ReplyMode::Skip,
            caching: session.tracking.caching,
            no_evict: about.no_evict,
            names: [
                names(&session.channels),
                names(&session.patterns),
                names(&session.shards),
            ],
        }
    }

    /// Whether it is what a session has set, but for its subscriptions.
    fn shows(&self, session: &Session, proto: Proto) -> bool {
        let about = session.client.about.lock();
        self.authenticated == session.authenticated
            && self.user[..] == session.identity.user()[..]
            && self.db == session.db
            && self.resp3 == (proto == Proto::Resp3)
            && self.readonly == session.readonly
            && self.name == about.name
            && self.lib_name == about.lib_name
            && self.lib_ver == about.lib_ver
            && self.no_touch == session.no_touch
            && self.watching == (!session.watch.keys.is_empty() || session.watch.dirty())
            && self.multi == session.multi.is_some()
            && self.silent == (session.reply == ReplyMode::Off)
            && self.skips == (session.reply == ReplyMode::Skip)
            && self.caching == session.tracking.caching
            && self.no_evict == about.no_evict
            && self.tracking == session.tracked
    }

    /// Length and JSON.
    pub fn encode(&self) -> Vec<u8> {
        length_prefixed(self)
    }
}

/// The first message on a connection between two nodes: its length, then JSON.
fn length_prefixed(message: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_vec(message).unwrap_or_default();
    let mut bytes = (json.len() as u32).to_be_bytes().to_vec();
    bytes.extend_from_slice(&json);
    bytes
}

/// Reads the first message. Returns `None` if it opens no session and has been carried out.
async fn read_preamble(
    server: &Server,
    stream: &mut Stream,
) -> std::io::Result<Option<(Preamble, Capabilities)>> {
    let len = stream.read_u32().await?;
    if len > PREAMBLE_MAX {
        return Err(std::io::Error::other(format!(
            "the forwarding preamble has {len} bytes; the limit is {PREAMBLE_MAX}"
        )));
    }
    let mut json = vec![0; len as usize];
    stream.read_exact(&mut json).await?;
    if let Ok(message) = serde_json::from_slice::<close::Disconnect>(&json) {
        message.apply(server);
        return Ok(None);
    }
    let preamble = serde_json::from_slice(&json).map_err(std::io::Error::other)?;
    let capabilities = serde_json::from_slice(&json).map_err(std::io::Error::other)?;
    Ok(Some((preamble, capabilities)))
}

/// Turns a forwarded session away with `reply`, which may be empty.
async fn refuse(mut stream: Stream, framed: bool, reply: &[u8]) {
    let _ = if framed {
        stream.write_all(&frames::refusal(reply)).await
    } else {
        stream.write_all(reply).await
    };
    close(&mut stream).await;
}

/// Serves an operator, known by certificate: as the user `default`, and policy refuses it nothing.
pub async fn operate(server: Arc<Server>, stream: Stream, addr: std::net::SocketAddr) {
    let Some(client) = server.clients.add_operator(addr.to_string()) else {
        return tracing::warn!(%addr, "admin connection refused: too many admin connections");
    };
    client.about.lock().name = "operator".into();
    let mut session = Session::new(client);
    (session.authenticated, session.operator) = (true, true);
    Conn::new(stream, server, session).run().await;
}

/// Serves a session that another node relays to this one.
pub async fn accept(server: Arc<Server>, mut stream: Stream) {
    let read = tokio::time::timeout(
        Duration::from_secs(RELAY_WAIT_SECONDS_MAX),
        read_preamble(&server, &mut stream),
    )
    .await;
    let (preamble, capabilities) = match read {
        Ok(Ok(Some(opening))) => opening,
        Ok(Ok(None)) => return,
        Ok(Err(e)) => return tracing::warn!(error = %e, "forwarded connection refused"),
        Err(_) => return tracing::warn!("forwarded connection timed out before its preamble"),
    };
    let max = crate::memory_guard::client_limit(&server);
    let addr = preamble.addr.clone();
    let laddr = preamble.laddr.clone();
    let clients = &server.clients;
    // A node that was started anew counts from the beginning: its client may have the id of one that is about to be
    // noticed as gone. Then it gets another, here.
    let known = clients.add_as(preamble.id, addr.clone(), laddr.clone(), -1, max);
    let Some(client) = known.or_else(|| clients.add(addr, laddr, -1, max)) else {
        server.counters.rejected.fetch_add(1, Relaxed);
        return refuse(stream, preamble.framed, super::listener::TOO_MANY).await;
    };
    // The other node may not have heard of the newest list yet. From here on a new one finds the client.
    if !server.live.allow.load().holds_client(&client.addr) {
        clients.remove(client.id);
        tracing::debug!(
            addr = client.addr,
            "forwarded connection refused: not on the allow-list"
        );
        return refuse(stream, preamble.framed, b"").await;
    }
    capabilities.grant(&client);
    let mut session = Session::new(client);
    let framed = preamble.framed;
    let takes_back = preamble.takes_back;
    session.become_that_of(&server, preamble).await;
    if framed {
        Conn::<Framed>::relayed(stream, server, session, takes_back)
            .run()
            .await;
    } else {
        Conn::new(stream, server, session).run().await
    }
}

impl Session {
    /// Takes over what another node says of the session of this client.
    pub async fn become_that_of(&mut self, server: &Server, told: Preamble) {
        let proto = if told.resp3 { 3 } else { 2 };
        self.client.proto.store(proto, Relaxed);
        {
            let mut about = self.client.about.lock();
            about.name = told.name;
            about.lib_name = told.lib_name;
            about.lib_ver = told.lib_ver;
            about.no_evict = told.no_evict;
        }
        self.authenticated = told.authenticated;
        self.speak_for(told.user.into());
        self.db = told.db;
        self.readonly = told.readonly;
        self.no_touch = told.no_touch;
        self.reply = match (told.silent, told.skips) {
            (true, _) => ReplyMode::Off,
            (_, true) => ReplyMode::Skip,
            _ => ReplyMode::On,
        };
        self.tracking.caching = told.caching;
        if told.tracking.is_some() || self.tracking.on {
            self.track(&mut *server.engine.locked().await, told.tracking);
        }
        for (kind, names) in KINDS.into_iter().zip(told.names) {
            for name in names {
                server.hub.subscribe(kind, &name, &self.client);
                self.names(kind).insert(name);
            }
        }
        // The next EXEC is refused: for the watch by a null reply, for the lost queue by EXECABORT.
        self.unwatch();
        self.watch.dirty.store(told.watching, Relaxed);
        self.multi = told.multi.then(|| Multi {
            aborted: true,
            ..Multi::default()
        });
        // Nobody watched over what those have cached for whom it listens.
        if self.channels.contains(invalidation::CHANNEL) {
            let proto = if self.client.resp3() {
                Proto::Resp3
            } else {
                Proto::Resp2
            };
            self.client.send(invalidation::forget_all(proto));
        }
        // Whoever looks for subscribers, or lists clients, finds what it is before it sends anything.
        self.show();
        self.leave_unless_welcome(server);
    }

    /// Disconnects the client if its user was deleted, or lost one of its channels, while the
    /// session had no primary. Only the primary checks: a standby's users may be out of date.
    pub fn leave_unless_welcome(&self, server: &Server) {
        if self.operator || !server.engine.leading() {
            return;
        }
        let users = server.users.load();
        let user = users.get(self.identity.user());
        let may = |names: &BTreeSet<Bytes>, is_pattern: bool| {
            let mut names = names.iter();
            names.all(|name| user.is_some_and(|u| u.allows_channel(name, is_pattern)))
        };
        if user.is_none()
            || !may(&self.channels, false)
            || !may(&self.shards, false)
            || !may(&self.patterns, true)
        {
            self.client.kill();
        }
    }
}
