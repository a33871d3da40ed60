//! Publish/subscribe: this node's subscriptions. Only the primary has subscribers, because standbys
//! forward their sessions to it.
//!
//! The engine releases messages only at commit, so nothing uncommitted is ever published.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use parking_lot::Mutex;

use pontoon_engine::command::batch::Event;
use pontoon_engine::command::settings::notify;
use pontoon_resp::glob;
use pontoon_resp::{Proto, ReplyBuffer};

use super::clients::Client;

type Subscribers = BTreeMap<u64, Arc<Client>>;

/// The three kinds of subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Channel,
    Pattern,
    Shard,
}

#[derive(Default)]
struct Maps {
    channels: HashMap<Bytes, Subscribers>,
    patterns: BTreeMap<Bytes, Subscribers>,
    shards: HashMap<Bytes, Subscribers>,
}

/// All subscriptions of this node.
#[derive(Default)]
pub struct PubSub {
    maps: Mutex<Maps>,
    notify_flags: Mutex<u32>,
}

impl PubSub {
    /// Sets the flags of notify-keyspace-events.
    pub fn set_notify(&self, flags: u32) {
        *self.notify_flags.lock() = flags;
    }

    /// Subscribes a client.
    pub fn subscribe(&self, kind: Kind, name: &[u8], client: &Arc<Client>) {
        let mut maps = self.maps.lock();
        let name = Bytes::copy_from_slice(name);
        let subscribers = match kind {
            Kind::Channel => maps.channels.entry(name).or_default(),
            Kind::Pattern => maps.patterns.entry(name).or_default(),
            Kind::Shard => maps.shards.entry(name).or_default(),
        };
        subscribers.insert(client.id, client.clone());
    }

    /// Ends a subscription.
    pub fn unsubscribe(&self, kind: Kind, name: &[u8], client: u64) {
        let mut maps = self.maps.lock();
        match kind {
            Kind::Channel => remove_subscriber(&mut maps.channels, name, client),
            Kind::Shard => remove_subscriber(&mut maps.shards, name, client),
            Kind::Pattern => {
                if let Some(subscribers) = maps.patterns.get_mut(name) {
                    subscribers.remove(&client);
                    if subscribers.is_empty() {
                        maps.patterns.remove(name);
                    }
                }
            }
        }
    }

    /// Returns the number of subscriptions that a message to `channel` is delivered to.
    pub fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        let maps = self.maps.lock();
        if sharded {
            return maps.shards.get(channel).map_or(0, Subscribers::len);
        }

        let direct = maps.channels.get(channel).map_or(0, Subscribers::len);
        direct
            + maps
                .patterns
                .iter()
                .filter(|(p, _)| glob::matches(p, channel))
                .map(|(_, s)| s.len())
                .sum::<usize>()
    }

    /// Returns the sorted channels that match `pattern` and have subscribers. Pattern subscriptions
    /// do not count.
    pub fn channels(&self, pattern: Option<&[u8]>, sharded: bool) -> Vec<Bytes> {
        let maps = self.maps.lock();
        let map = if sharded {
            &maps.shards
        } else {
            &maps.channels
        };

        let mut names: Vec<_> = map
            .keys()
            .filter(|name| pattern.is_none_or(|p| glob::matches(p, name)))
            .cloned()
            .collect();
        names.sort();
        names
    }

    /// Returns the number of a channel's subscribers, without pattern subscriptions.
    pub fn subscribers(&self, channel: &[u8], sharded: bool) -> usize {
        let maps = self.maps.lock();
        let map = if sharded {
            &maps.shards
        } else {
            &maps.channels
        };
        map.get(channel).map_or(0, Subscribers::len)
    }

    /// Calls `visit` for every subscription.
    pub fn each(&self, mut visit: impl FnMut(Kind, &[u8], &Client)) {
        let maps = self.maps.lock();
        let channels = maps.channels.iter().map(|(n, s)| (Kind::Channel, n, s));
        let patterns = maps.patterns.iter().map(|(n, s)| (Kind::Pattern, n, s));
        let shards = maps.shards.iter().map(|(n, s)| (Kind::Shard, n, s));
        for (kind, name, subscribers) in channels.chain(patterns).chain(shards) {
            subscribers.values().for_each(|c| visit(kind, name, c));
        }
    }

    /// Returns the number of patterns with subscribers.
    pub fn patterns(&self) -> usize {
        self.maps.lock().patterns.len()
    }

    /// Delivers a committed event to its subscribers.
    pub fn release(&self, event: Event) {
        match event {
            // These events are handled by `invalidation` and `replicas`.
            Event::Invalidate(_) | Event::Propagate(_) | Event::StreamEnds => {}
            Event::Publish {
                channel,
                payload,
                sharded,
            } => self.deliver(&channel, &payload, sharded),
            Event::Keyspace { event, db, key, .. } => {
                let flags = *self.notify_flags.lock();
                if flags & notify::KEYSPACE != 0 {
                    let mut channel = format!("__keyspace@{db}__:").into_bytes();
                    channel.extend_from_slice(&key);
                    self.deliver(&channel, event.as_bytes(), false);
                }
                if flags & notify::KEYEVENT != 0 {
                    self.deliver(format!("__keyevent@{db}__:{event}").as_bytes(), &key, false);
                }
            }
        }
    }

    fn deliver(&self, channel: &[u8], payload: &[u8], sharded: bool) {
        let maps = self.maps.lock();
        let kind: &[u8] = if sharded { b"smessage" } else { b"message" };
        let direct = if sharded {
            maps.shards.get(channel)
        } else {
            maps.channels.get(channel)
        };
        if let Some(subscribers) = direct {
            send_all(subscribers, &[kind, channel, payload]);
        }

        if !sharded {
            for (pattern, subscribers) in maps
                .patterns
                .iter()
                .filter(|(p, _)| glob::matches(p, channel))
            {
                send_all(subscribers, &[b"pmessage", pattern, channel, payload]);
            }
        }
    }
}

fn remove_subscriber(map: &mut HashMap<Bytes, Subscribers>, name: &[u8], client: u64) {
    if let Some(subscribers) = map.get_mut(name) {
        subscribers.remove(&client);
        if subscribers.is_empty() {
            map.remove(name);
        }
    }
}

/// Sends a message to all `subscribers`, encoding it at most once per RESP version.
fn send_all(subscribers: &Subscribers, parts: &[&[u8]]) {
    let encode = |proto| {
        let mut out = ReplyBuffer::new(proto);
        out.push(parts.len());
        parts.iter().for_each(|p| out.bulk(p));
        out.take().freeze()
    };

    let mut resp2 = None;
    let mut resp3 = None;
    for client in subscribers.values() {
        let message = if client.resp3() {
            resp3.get_or_insert_with(|| encode(Proto::Resp3))
        } else {
            resp2.get_or_insert_with(|| encode(Proto::Resp2))
        };
        client.send(message.clone());
    }
}
