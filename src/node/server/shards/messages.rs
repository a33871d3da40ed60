//! Relays each committed PUBLISH to the primaries of the other shards, and notices which of them
//! are unavailable.
//!
//! Invariants: a message reaches a shard at most once, and in the order in which this primary
//! published it. A slow shard never delays a publisher: its messages are dropped and counted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use pontoon_common::memory::{STEP, pressure, share_of_plan};
use pontoon_engine::command::batch::Event;
use pontoon_net::shard_requests::{Publication, ShardRequest};

use super::Shards;
use super::link::{Link, RETRY_INTERVAL};
use crate::Server;

/// How often an idle link is checked.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a message waits for a shard that has no primary.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The bytes after which no further message is added to a request.
const REQUEST_BYTES: usize = 128 * 1024;
/// The bytes that a waiting message counts beyond its contents.
const MESSAGE_OVERHEAD: usize = 256;

/// The bytes that can wait for one shard: 1/32 of the plan's memory, from 4 to 128 MiB. All
/// outboxes share a message's contents.
fn outbox_bytes_max() -> usize {
    // Otherwise the memory guard would close clients to make room for waiting messages.
    if pressure::is_low() {
        return STEP;
    }
    share_of_plan(32)
        .unwrap_or(usize::MAX)
        .clamp(4 << 20, 128 << 20)
}

struct Message {
    channel: Bytes,
    payload: Bytes,
    is_sharded: bool,
    published: Instant,
}

/// The messages that wait for one shard.
#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    added: Notify,
    dropped: AtomicU64,
    is_down: AtomicBool,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl Message {
    fn publication(&self) -> Publication<'_> {
        Publication {
            channel: &self.channel,
            payload: &self.payload,
            is_sharded: self.is_sharded,
        }
    }

    fn bytes(&self) -> usize {
        self.channel.len() + self.payload.len() + MESSAGE_OVERHEAD
    }
}

impl Queue {
    fn pop_if(&mut self, is_wanted: impl FnOnce(&Message) -> bool) -> Option<Message> {
        self.messages.front().filter(|message| is_wanted(message))?;
        let message = self.messages.pop_front()?;
        self.bytes -= message.bytes();
        if self.messages.is_empty() {
            self.messages.shrink_to(64);
        }
        Some(message)
    }
}

impl Outbox {
    fn push(&self, message: Message, bytes_max: usize) {
        let mut queue = self.queue.lock();
        // A message that exceeds the limit by itself is still sent.
        if queue.bytes >= bytes_max {
            self.dropped.fetch_add(1, Relaxed);
            return;
        }

        queue.bytes += message.bytes();
        queue.messages.push_back(message);
        self.added.notify_one();
    }

    fn is_empty(&self) -> bool {
        self.queue.lock().messages.is_empty()
    }

    /// Removes the messages for one request.
    fn take(&self) -> Vec<Message> {
        let mut queue = self.queue.lock();
        let mut messages = Vec::new();
        let mut bytes = 0;
        while let Some(message) = queue.pop_if(|_| bytes < REQUEST_BYTES) {
            bytes += message.bytes();
            messages.push(message);
        }
        messages
    }

    fn drop_overdue(&self) {
        let mut queue = self.queue.lock();
        while queue
            .pop_if(|message| message.published.elapsed() > WAIT_MAX)
            .is_some()
        {
            self.dropped.fetch_add(1, Relaxed);
        }
    }

    /// Sends all messages, including those that arrive meanwhile.
    async fn send(&self, link: &mut Link) -> anyhow::Result<()> {
        while !self.is_empty() {
            let messages = self.take();
            let request =
                ShardRequest::Publish(messages.iter().map(Message::publication).collect());
            if let Err(error) = link.require(request).await {
                // The messages may have arrived, so they are not sent again.
                self.dropped.fetch_add(messages.len() as u64, Relaxed);
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Shards {
    /// Queues a committed `event` for the other shards, if their subscribers expect it. Plain
    /// clients see one server, so they also expect its shard channels and keyspace notifications.
    pub(crate) fn relay(&self, server: &Server, event: &Event) {
        let is_plain = !server.live.redirects();
        match event {
            Event::Publish {
                channel,
                payload,
                sharded,
            } if is_plain || !sharded => {
                self.queue_message(channel.clone(), payload.clone(), *sharded);
            }
            Event::Keyspace { .. } if is_plain => {
                server.hub.each_notification(event, |channel, payload| {
                    let [channel, payload] = [channel, payload].map(Bytes::copy_from_slice);
                    self.queue_message(channel, payload, false);
                });
            }
            _ => {}
        }
    }

    fn queue_message(&self, channel: Bytes, payload: Bytes, is_sharded: bool) {
        let published = Instant::now();
        let bytes_max = outbox_bytes_max();
        for number in self.others() {
            let message = Message {
                channel: channel.clone(),
                payload: payload.clone(),
                is_sharded,
                published,
            };
            self.outbox(number).push(message, bytes_max);
        }
    }

    /// The number of times that a message may not have reached a shard.
    pub(crate) fn dropped_messages(&self) -> u64 {
        self.outboxes
            .iter()
            .map(|outbox| outbox.dropped.load(Relaxed))
            .sum()
    }

    /// Whether this node, as a primary, has failed to find the primary of shard `number`.
    pub(crate) fn is_down(&self, number: u16) -> bool {
        self.outbox(number).is_down.load(Relaxed)
    }

    fn outbox(&self, number: u16) -> &Outbox {
        &self.outboxes[usize::from(number)]
    }

    /// Keeps a link to shard `number` while this node is a primary, and sends its messages.
    pub(super) async fn send_messages(self: Arc<Self>, number: u16) {
        let outbox = self.outbox(number);
        let mut link = None;
        while let Some(is_primary) = self.is_primary() {
            if number >= self.listed() {
                *outbox.queue.lock() = Queue::default();
                link = None;
            } else if is_primary || !outbox.is_empty() {
                link = self.send_once(number, link).await;
            } else {
                link = None;
                outbox.is_down.store(false, Relaxed);
            }

            if outbox.is_empty() {
                let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, outbox.added.notified()).await;
            } else if link.is_none() {
                outbox.drop_overdue();
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Empties the outbox of shard `number`. Returns the link, unless it has failed.
    async fn send_once(&self, number: u16, known: Option<Link>) -> Option<Link> {
        let outbox = self.outbox(number);
        // Check the link first. A message that is sent to a former primary would be lost.
        let opened = self.reuse_link(known, number).await;
        match (&opened, outbox.is_down.swap(opened.is_err(), Relaxed)) {
            (Err(error), false) => tracing::warn!(shard = number, "shard unavailable: {error:#}"),
            (Ok(_), true) => tracing::info!(shard = number, "shard available"),
            _ => {}
        }

        let mut link = opened.ok()?;
        self.note_primary(number, link.term);
        if number == 0 {
            self.end_diversion();
        }

        outbox.send(&mut link).await.ok()?;
        Some(link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(payload: Vec<u8>, age: Duration) -> Message {
        Message {
            channel: "news".into(),
            payload: payload.into(),
            is_sharded: false,
            published: Instant::now() - age,
        }
    }

    #[test]
    fn a_full_outbox_drops_new_messages_and_keeps_the_order() {
        let outbox = Outbox::default();
        for number in 0..5 {
            outbox.push(
                message(vec![number; REQUEST_BYTES], Duration::ZERO),
                3 * REQUEST_BYTES,
            );
        }
        assert_eq!(outbox.dropped.load(Relaxed), 2);

        for number in 0..3 {
            let taken = outbox.take();
            assert_eq!((taken.len(), taken[0].payload[0]), (1, number));
        }
        assert_eq!(outbox.queue.lock().bytes, 0);
    }

    #[test]
    fn only_overdue_messages_are_dropped() {
        let outbox = Outbox::default();
        outbox.push(message(b"old".into(), 2 * WAIT_MAX), usize::MAX);
        outbox.push(message(b"new".into(), Duration::ZERO), usize::MAX);

        outbox.drop_overdue();
        let taken = outbox.take();
        assert_eq!((taken.len(), &taken[0].payload[..]), (1, &b"new"[..]));
        assert_eq!(outbox.dropped.load(Relaxed), 1);
    }
}
