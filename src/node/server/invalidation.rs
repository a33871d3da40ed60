//! Sends invalidation messages for client-side caching.
//!
//! Invalidations are sent after the change commits, or earlier to clients with `async` durability.
//! Each message is queued behind the client's pending replies, so a client receives a value before
//! the invalidation of that value.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use pontoon_engine::EngineState;
use pontoon_engine::command::tracking::{Invalidation, Options};
use pontoon_resp::{Proto, ReplyBuffer};

use super::clients::footprint::indexed_bytes;
use super::clients::{Client, shard_of};
use super::{Server, Session};
use crate::hooks::ShardMembership;

/// The channel on which RESP2 clients receive invalidations.
pub(crate) const CHANNEL: &[u8] = b"__redis__:invalidate";

/// What precedes the keys in a message of each protocol version.
const RESP2_HEADER: &[u8] = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n";
const RESP3_HEADER: &[u8] = b">2\r\n$10\r\ninvalidate\r\n";

/// A message in RESP3, as shards exchange it. It is converted to RESP2 at most once.
struct Message {
    resp2: Option<Bytes>,
    resp3: Bytes,
}

impl Message {
    fn new(resp3: Bytes) -> Message {
        Message { resp2: None, resp3 }
    }

    /// The encoded keys, or `None` for all.
    fn keys(&self) -> Option<&[u8]> {
        self.resp3
            .strip_prefix(RESP3_HEADER)
            .filter(|keys| keys.starts_with(b"*"))
    }

    fn resp2(&mut self) -> Bytes {
        let resp2 = self.resp2.take().unwrap_or_else(|| match self.keys() {
            Some(keys) => [RESP2_HEADER, keys].concat().into(),
            None => flush_message(Proto::Resp2),
        });
        self.resp2.insert(resp2).clone()
    }

    fn redirect_to(&mut self, target: &Client) {
        if target.resp3() {
            target.send(self.resp3.clone());
        } else if target.about.lock().all_subscriptions() > 0 {
            target.send(self.resp2());
        }
    }
}

fn encode(proto: Proto, keys: Option<&[Bytes]>) -> Bytes {
    let mut out = ReplyBuffer::new(proto);
    out.raw(match proto {
        Proto::Resp2 => RESP2_HEADER,
        Proto::Resp3 => RESP3_HEADER,
    });

    match keys {
        Some(keys) => {
            out.array(keys.len());
            keys.iter().for_each(|key| out.bulk(key));
        }
        None => out.null(),
    }
    out.take().freeze()
}

/// Returns the RESP3 message that invalidates one key.
pub(crate) fn key_message(key: &Bytes) -> Bytes {
    encode(Proto::Resp3, Some(std::slice::from_ref(key)))
}

/// Returns the message that invalidates all keys.
pub(crate) fn flush_message(proto: Proto) -> Bytes {
    encode(proto, None)
}

impl Server {
    /// Sends an invalidation to its clients, or to their redirect targets.
    pub(crate) fn invalidate(&self, invalidation: &Invalidation) {
        let mut message = Message::new(encode(Proto::Resp3, invalidation.keys.as_deref()));
        for &(id, redirect) in &invalidation.to {
            let Some(client) = self.clients.get(id) else {
                continue;
            };

            let keys = invalidation.keys.as_deref();
            match keys.and_then(|keys| self.readable_part(&client, keys)) {
                None => self.notify_tracker(&client, redirect, &mut message),
                Some(keys) if keys.is_empty() => {}
                Some(keys) => {
                    let mut own = Message::new(encode(Proto::Resp3, Some(&keys)));
                    self.notify_tracker(&client, redirect, &mut own);
                }
            }
        }
    }

    /// Returns the keys that a client with BCAST may read, or `None` if it gets all of them. Other
    /// clients are notified only of keys that they have read.
    fn readable_part(&self, client: &Client, keys: &[Bytes]) -> Option<Vec<Bytes>> {
        let about = client.about.lock();
        if !about.broadcast || client.operator && !client.is_routed() {
            return None;
        }

        let users = self.users.load();
        let user = users.get(&about.user);
        let is_readable = |key: &&Bytes| user.is_some_and(|user| user.can_read_key(key));
        let is_partial = !keys.iter().all(|key| is_readable(&key));
        is_partial.then(|| keys.iter().filter(is_readable).cloned().collect())
    }

    /// Delivers a message from one of a client's routed sessions.
    pub(crate) fn pass_on_invalidation(&self, client: &Client, message: Bytes) {
        let redirect = u64::try_from(client.about.lock().redirect).unwrap_or(0);
        self.notify_tracker(client, redirect, &mut Message::new(message));
    }

    /// Empties the cache of a client, if it has CLIENT TRACKING.
    pub(crate) fn invalidate_all_keys(&self, client: &Client) {
        self.pass_on_invalidation(client, flush_message(Proto::Resp3));
    }

    fn notify_tracker(&self, client: &Client, redirect: u64, message: &mut Message) {
        if !client.about.lock().tracking {
            return;
        }
        // A router takes pushes in both protocol versions.
        if client.routed_from.get().is_some() {
            return client.send(message.resp3.clone());
        }
        if message.keys().is_none() && self.is_repeated_flush(client) {
            return;
        }

        if redirect == 0 {
            if client.resp3() {
                client.send(message.resp3.clone());
            }
        } else if let Some(target) = self.redirect_target(redirect) {
            message.redirect_to(&target);
        } else if !self.redirect_to_shard(client.id, redirect, &message.resp3) {
            report_broken_redirect(client, redirect);
        }
    }

    /// Every shard reports a FLUSHALL, but a client that has read nothing since needs only the
    /// first report. With BCAST, it may have read on another connection.
    fn is_repeated_flush(&self, client: &Client) -> bool {
        self.has_shards()
            && !client.about.lock().broadcast
            && client.has_empty_cache.swap(true, Relaxed)
    }

    /// Finds a client on this node. One that is forwarded to the primary cannot be notified here.
    pub(crate) fn redirect_target(&self, id: u64) -> Option<Arc<Client>> {
        self.clients
            .get(id)
            .filter(|client| !client.about.lock().relayed && !client.is_routed())
    }
}

/// Sends a RESP3 `message` to the target of a REDIRECT, in the target's protocol version.
pub(crate) fn send_redirected(target: &Client, message: Bytes) {
    Message::new(message).redirect_to(target);
}

pub(crate) fn report_broken_redirect(client: &Client, redirect: u64) {
    client.about.lock().redirect_broken = true;
    if client.resp3() {
        let mut out = ReplyBuffer::new(Proto::Resp3);
        out.push(2);
        out.bulk(b"tracking-redir-broken");
        out.int(redirect as i64);
        client.send(out.take().freeze());
    }
}

impl Session {
    /// Like [`Session::track`], but keeps none of the earlier prefixes.
    pub(crate) fn replace_tracking(&mut self, core: &mut EngineState, options: Option<Options>) {
        let old = self.tracking.options.as_ref().zip(options.as_ref());
        if old.is_some_and(|(old, new)| !old.prefixes.is_subset(&new.prefixes)) {
            self.track(core, None);
        }
        self.track(core, options);
    }

    /// Turns tracking on with these options, or off for `None`.
    pub(crate) fn track(&mut self, core: &mut EngineState, options: Option<Options>) {
        let id = self.client.id;
        // A client gets the broadcasts of its own shard directly.
        let is_beside_client = self.client.routed_from.get() == Some(&shard_of(id));
        let options = options.filter(|options| !(options.broadcast && is_beside_client));
        self.client.has_empty_cache.store(false, Relaxed);

        let mut about = self.client.about.lock();
        about.tracking = options.is_some();
        about.broadcast = options.as_ref().is_some_and(|o| o.broadcast);
        about.redirect = options.as_ref().map_or(-1, |o| o.redirect as i64);
        about.redirect_broken = false;
        drop(about);

        self.tracking.on = options.is_some();
        self.tracking.redirects = options.as_ref().is_some_and(|o| o.redirect != 0);
        self.tracking.caching &= options.is_some();
        match options {
            Some(options) => core.tracking.enable(id, options),
            None => core.tracking.disable(id),
        }
        // Read the options back from the engine, which has merged them with the prefixes from the
        // client's earlier CLIENT TRACKING commands.
        self.tracking.options = core.tracking.options(id).cloned();

        let prefixes = self
            .tracking
            .options
            .iter()
            .flat_map(|options| &options.prefixes);
        self.client.footprint.prefixes.set(indexed_bytes(prefixes));
    }
}
