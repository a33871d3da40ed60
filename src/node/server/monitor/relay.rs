//! The lines that wait to be sent to the monitors of other shards; see `shards::activity`.
//!
//! Invariant: a command never waits for a monitor. Lines beyond a limit are dropped, and each such
//! gap is counted, so that the monitors learn of it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use pontoon_common::memory::pressure;
use pontoon_net::shard_directory::SHARDS_MAX;

use crate::clients::footprint::MESSAGE_OVERHEAD;

/// The bytes that can wait for one shard. All queues share a line's contents.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The bytes after which no further line is added to a report.
const REPORT_BYTES: usize = 256 * 1024;

#[derive(Default)]
pub(crate) struct Relay {
    /// One bit for each shard that has monitors. It changes under the lock of that shard's queue.
    subscribers: AtomicU32,
    queues: [Mutex<Queue>; SHARDS_MAX as usize],
    added: [Notify; SHARDS_MAX as usize],
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Bytes>,
    bytes: usize,
    gaps: u64,
    /// The number of times that the shard has subscribed.
    subscription: u64,
}

impl Relay {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.subscribers.load(Relaxed) != 0
    }

    fn has_subscribed(&self, shard: u16) -> bool {
        self.subscribers.load(Relaxed) & (1 << shard) != 0
    }

    pub(crate) fn subscribe(&self, shard: u16) {
        let mut queue = self.queues[usize::from(shard)].lock();
        queue.subscription += 1;
        self.subscribers.fetch_or(1 << shard, Relaxed);
    }

    pub(super) fn push(&self, line: &Bytes) {
        let bytes = line.len() + MESSAGE_OVERHEAD;
        for shard in (0..SHARDS_MAX).filter(|shard| self.has_subscribed(*shard)) {
            let mut queue = self.queues[usize::from(shard)].lock();
            if queue.bytes + bytes > QUEUE_BYTES_MAX {
                queue.gaps += 1;
                continue;
            }

            pressure::note_growth(bytes);
            queue.bytes += bytes;
            queue.lines.push_back(line.clone());
            self.added[usize::from(shard)].notify_one();
        }
    }

    pub(crate) fn gaps(&self, shard: u16) -> u64 {
        self.queues[usize::from(shard)].lock().gaps
    }

    pub(crate) fn has_lines(&self, shard: u16) -> bool {
        self.queues[usize::from(shard)].lock().bytes > 0
    }

    pub(crate) async fn await_lines(&self, shard: u16) {
        self.added[usize::from(shard)].notified().await;
    }

    /// Removes the lines for one report, and returns them with the subscription's number.
    pub(crate) fn take(&self, shard: u16) -> (Vec<Bytes>, u64) {
        let mut queue = self.queues[usize::from(shard)].lock();
        let mut lines = Vec::new();
        let mut bytes = 0;
        while bytes < REPORT_BYTES
            && let Some(line) = queue.lines.pop_front()
        {
            bytes += line.len() + MESSAGE_OVERHEAD;
            lines.push(line);
        }
        queue.bytes -= bytes;
        (lines, queue.subscription)
    }

    /// Applies the answer to a report: whether the shard has monitors, or `None` after a failure.
    pub(crate) fn settle(&self, shard: u16, subscription: u64, is_wanted: Option<bool>) {
        let mut queue = self.queues[usize::from(shard)].lock();
        queue.gaps += u64::from(is_wanted.is_none() && self.has_subscribed(shard));

        if is_wanted == Some(true) {
            self.subscribers.fetch_or(1 << shard, Relaxed);
        } else if queue.subscription == subscription {
            self.subscribers.fetch_and(!(1 << shard), Relaxed);
            queue.lines = VecDeque::new();
            queue.bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_counts_a_gap_and_an_old_answer_ends_no_new_subscription() {
        let relay = Relay::default();
        let (_, before) = relay.take(1);
        relay.subscribe(1);
        relay.settle(1, before, Some(false));

        let line = Bytes::from(vec![0; QUEUE_BYTES_MAX / 2]);
        relay.push(&line);
        relay.push(&line);
        let (lines, current) = relay.take(1);
        assert_eq!((lines.len(), relay.gaps(1)), (1, 1));

        relay.settle(1, current, Some(false));
        assert!(!relay.is_active());
    }
}
