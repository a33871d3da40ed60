//! Counts the subscribers of a whole service. Each shard's primary has a copy of the others'
//! counts, which `shards::feed` keeps current, so PUBLISH and PUBSUB ask no other shard.
//!
//! Invariant: a feed gets all counts when it starts, and then every change in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;

use pontoon_resp::glob;

use super::{Kind, Maps, PubSub, State, Subscribers};

/// The number of one shard's subscribers for each name, by [`Kind`].
type Counts = [HashMap<Bytes, usize>; 3];

/// Takes this node's numbers of subscribers to another shard.
pub(crate) trait CountFeed: Send + Sync {
    /// Replaces the queued counts with all `counts`.
    fn restart(&self, counts: &mut dyn Iterator<Item = (Kind, Bytes, usize)>);

    fn push_count(&self, kind: Kind, name: Bytes, count: usize);
}

#[derive(Default)]
pub(super) struct Census {
    remote: BTreeMap<u16, Counts>,
    feeds: BTreeMap<u16, Arc<dyn CountFeed>>,
}

impl Census {
    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &HashMap<Bytes, usize>> {
        self.remote
            .values()
            .map(move |counts| &counts[kind as usize])
    }

    fn subscribers(&self, kind: Kind, name: &[u8]) -> usize {
        self.of_kind(kind)
            .filter_map(|counts| counts.get(name))
            .sum()
    }

    /// Tells the other shards how many subscribers a name has now.
    pub(super) fn report(&self, current: &Maps, kind: Kind, name: &[u8]) {
        if self.feeds.is_empty() {
            return;
        }

        let subscribers = match kind {
            Kind::Pattern => current.patterns.get(name),
            _ => current.direct(name, kind == Kind::Shard),
        };
        let count = subscribers.map_or(0, Subscribers::len);
        let name = Bytes::copy_from_slice(name);
        for feed in self.feeds.values() {
            feed.push_count(kind, name.clone(), count);
        }
    }
}

fn kind_of(sharded: bool) -> Kind {
    if sharded { Kind::Shard } else { Kind::Channel }
}

impl PubSub {
    /// Gives `feed` all counts of this node, and their changes from now on.
    pub(crate) fn start_feed(&self, shard: u16, feed: Arc<dyn CountFeed>) {
        let State {
            current, census, ..
        } = &mut *self.state.lock();
        let counts = current.all();
        feed.restart(
            &mut counts.map(|(kind, name, subscribers)| (kind, name.clone(), subscribers.len())),
        );
        census.feeds.insert(shard, feed);
    }

    pub(crate) fn stop_feed(&self, shard: u16) {
        self.state.lock().census.feeds.remove(&shard);
    }

    pub(crate) fn set_remote_count(&self, shard: u16, kind: Kind, name: Bytes, count: usize) {
        let remote = &mut self.state.lock().census.remote;
        let counts = &mut remote.entry(shard).or_default()[kind as usize];
        if count == 0 {
            counts.remove(&name);
        } else {
            counts.insert(name, count);
        }
    }

    /// Removes a shard's counts. They are freed later, because the caller may hold a lock.
    pub(crate) fn forget_shard(&self, shard: u16) {
        if let Some(counts) = self.state.lock().census.remote.remove(&shard) {
            tokio::spawn(async move { drop(counts) });
        }
    }

    /// Like [`PubSub::subscribers`], for the other shards.
    pub(crate) fn remote_subscribers(&self, channel: &[u8], sharded: bool) -> usize {
        self.state
            .lock()
            .census
            .subscribers(kind_of(sharded), channel)
    }

    /// Like [`PubSub::receivers`], for the other shards.
    pub(crate) fn remote_receivers(&self, channel: &[u8], sharded: bool) -> usize {
        let census = &self.state.lock().census;
        let direct = census.subscribers(kind_of(sharded), channel);
        if sharded {
            return direct;
        }

        let patterns = census.of_kind(Kind::Pattern).flatten();
        let matching = patterns.filter(|(pattern, _)| glob::matches(pattern, channel));
        direct + matching.map(|(_, count)| count).sum::<usize>()
    }

    /// Like [`PubSub::channels`], for all shards.
    pub(crate) fn service_channels(&self, pattern: Option<&[u8]>, sharded: bool) -> Vec<Bytes> {
        let mut names = self.channels(pattern, sharded);

        let state = self.state.lock();
        let remote = state
            .census
            .of_kind(kind_of(sharded))
            .flat_map(|counts| counts.keys());
        names.extend(
            remote
                .filter(|name| pattern.is_none_or(|p| glob::matches(p, name)))
                .cloned(),
        );
        drop(state);

        names.sort();
        names.dedup();
        names
    }

    /// Like [`PubSub::patterns`], for all shards.
    pub(crate) fn service_patterns(&self) -> usize {
        let State {
            current, census, ..
        } = &*self.state.lock();
        let remote = census
            .of_kind(Kind::Pattern)
            .flat_map(|counts| counts.keys());
        let only_remote = remote.filter(|name| !current.patterns.contains_key(*name));
        current.patterns.len() + only_remote.collect::<BTreeSet<_>>().len()
    }
}
