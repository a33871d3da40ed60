//! Sends invalidation messages for client-side caching.
//!
//! Invalidations are sent after the change commits, or earlier to clients with `async` durability.
//! Each message is queued behind the client's pending replies, so a client receives a value before
//! the invalidation of that value.

use bytes::Bytes;

use pontoon_engine::EngineState;
use pontoon_engine::command::tracking::{Invalidation, Options};
use pontoon_resp::{Proto, ReplyBuffer};

use super::clients::Client;
use super::clients::footprint::indexed_bytes;
use super::{Server, Session};

/// The channel on which RESP2 clients receive invalidations.
pub const CHANNEL: &[u8] = b"__redis__:invalidate";

/// A message that is encoded lazily, once per protocol version.
#[derive(Default)]
struct Message {
    resp2: Option<Bytes>,
    resp3: Option<Bytes>,
}

impl Message {
    fn encoded(&mut self, proto: Proto, keys: Option<&[Bytes]>) -> Bytes {
        let slot = match proto {
            Proto::Resp2 => &mut self.resp2,
            Proto::Resp3 => &mut self.resp3,
        };
        slot.get_or_insert_with(|| encode(proto, keys)).clone()
    }
}

fn encode(proto: Proto, keys: Option<&[Bytes]>) -> Bytes {
    let mut out = ReplyBuffer::new(proto);
    match proto {
        Proto::Resp2 => {
            out.array(3);
            out.bulk(b"message");
            out.bulk(CHANNEL);
        }
        Proto::Resp3 => {
            out.push(2);
            out.bulk(b"invalidate");
        }
    }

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
pub fn key_message(key: &Bytes) -> Bytes {
    encode(Proto::Resp3, Some(std::slice::from_ref(key)))
}

/// Returns the message that invalidates all keys.
pub fn flush_message(proto: Proto) -> Bytes {
    encode(proto, None)
}

impl Server {
    /// Sends an invalidation to its clients, or to their redirect targets.
    pub fn invalidate(&self, invalidation: &Invalidation) {
        let mut message = Message::default();
        for &(id, redirect) in &invalidation.to {
            let Some(client) = self.clients.get(id) else {
                continue;
            };
            if !client.about.lock().tracking {
                continue;
            }

            let mut target = client;
            if redirect != 0 {
                // A client that is forwarded to the primary cannot be notified from here.
                let other = self.clients.get(redirect);
                match other.filter(|c| !c.about.lock().relayed) {
                    Some(other) => target = other,
                    None => {
                        report_broken_redirect(&target, redirect);
                        continue;
                    }
                }
            }

            if target.resp3() {
                target.send(message.encoded(Proto::Resp3, invalidation.keys.as_deref()));
            } else if redirect != 0 && target.about.lock().all_subscriptions() > 0 {
                target.send(message.encoded(Proto::Resp2, invalidation.keys.as_deref()));
            }
        }
    }
}

fn report_broken_redirect(client: &Client, redirect: u64) {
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
    /// Turns tracking on with these options, or off for `None`.
    pub fn track(&mut self, core: &mut EngineState, options: Option<Options>) {
        let id = self.client.id;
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
