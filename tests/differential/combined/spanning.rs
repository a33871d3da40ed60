//! The workloads of commands that span shards.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::client::{Client, request, request_with, text};
use super::documented;
use super::service::tag_with_owners;
use super::worker::Worker;
use crate::wire::Request;

/// Enough data that a move takes a while, in values that are large enough to leave memory.
const PAGES: usize = 1000;
const PAGE_LEN: usize = 1000;
const PAGES_PER_LOAD: usize = 250;
/// How long a second client looks for the effect of a FLUSHALL, which may have been refused.
const FLUSH_OBSERVATION_TIME: Duration = Duration::from_secs(1);

/// The keys whose last write was acknowledged. No other key is compared.
#[derive(Default)]
struct Pages {
    stored: Vec<String>,
    deleted: Vec<String>,
}

/// Writes, reads, lists and deletes keys of many slots at once.
pub(super) fn many_keys(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    let mut pages = Pages::default();
    worker.retry(|worker| {
        let mut client = worker.connect(2)?;
        while worker.is_running() {
            while pages.stored.len() < PAGES {
                let keys = (0..PAGES_PER_LOAD)
                    .map(|_| worker.new_key() + ":page")
                    .collect();
                pages.store(worker, &mut client, keys)?;
            }

            let keys = pages.take_some(worker);
            if worker.rng.random() {
                pages.store(worker, &mut client, keys)?;
            } else {
                write(worker, &mut client, request_with("DEL", &keys))?;
                pages.deleted.extend(keys);
            }

            let mut keys: Vec<&String> = pages.stored.sample(&mut worker.rng, 6).collect();
            keys.extend(pages.deleted.choose(&mut worker.rng));
            client.compare(&[request_with("MGET", &keys), request_with("EXISTS", &keys)])?;
            if worker.rng.random_ratio(1, 10) {
                pages.check_listings(&mut client)?;
            }
            worker.complete_step();
        }
        Ok(())
    })?;

    worker.retry(|worker| {
        let mut client = worker.connect(3)?;
        for keys in pages.stored.chunks(PAGES_PER_LOAD) {
            client.compare(&[request_with("MGET", keys)])?;
        }
        pages.check_listings(&mut client)
    })
}

/// Compares a write that spans shards. After an error, the caller must not rely on its outcome.
pub(super) fn write(
    worker: &Worker<'_>,
    client: &mut Client<'_>,
    request: Request,
) -> anyhow::Result<()> {
    let requests = [request];
    let replies = client
        .pipeline(&requests)
        .inspect_err(|_| worker.run.accepted.add(documented::PARTIAL, 1))?;
    client.check(&requests, &replies)
}

impl Pages {
    fn take_some(&mut self, worker: &mut Worker<'_>) -> Vec<String> {
        let take = |_| {
            let at = worker.rng.random_range(0..self.stored.len());
            self.stored.swap_remove(at)
        };
        (0..4).map(take).collect()
    }

    fn store(
        &mut self,
        worker: &mut Worker<'_>,
        client: &mut Client<'_>,
        keys: Vec<String>,
    ) -> anyhow::Result<()> {
        let pairs = keys
            .iter()
            .flat_map(|key| [key.clone(), format!("{:.<PAGE_LEN$}", worker.new_name())]);
        let request = request_with("MSET", pairs);
        write(worker, client, request)?;
        self.stored.extend(keys);
        Ok(())
    }

    fn check_listings(&self, client: &mut Client<'_>) -> anyhow::Result<()> {
        let keys = client.call("KEYS *:page")?.items;
        let listed: BTreeSet<String> = keys.iter().map(text).collect();
        ensure!(listed.len() == keys.len(), "KEYS returns a key twice");
        self.check_listing("KEYS", &listed)?;

        let mut scanned = BTreeSet::new();
        let mut cursor = String::from("0");
        loop {
            let reply = client.call(&format!("SCAN {cursor} MATCH *:page COUNT 500"))?;
            ensure!(reply.items.len() == 2, "SCAN: {reply:?}");
            cursor = text(&reply.items[0]);
            scanned.extend(reply.items[1].items.iter().map(text));
            if cursor == "0" {
                return self.check_listing("SCAN", &scanned);
            }
        }
    }

    fn check_listing(&self, command: &str, listed: &BTreeSet<String>) -> anyhow::Result<()> {
        for key in &self.stored {
            ensure!(listed.contains(key), "{command} misses {key}");
        }
        for key in &self.deleted {
            ensure!(
                !listed.contains(key),
                "{command} returns the deleted key {key}"
            );
        }
        Ok(())
    }
}

/// FLUSHALL must delete each key exactly once. A second client writes a key again as soon as it has
/// disappeared, and that value must survive.
pub(super) fn flushes(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    // No key is on shard 1, so a pause of that shard always delays the FLUSHALL itself.
    let tags = [[0, 0], [0, 2], [0, 3]].map(tag_with_owners);
    let flush = [request("FLUSHALL")];
    worker.retry(|worker| {
        let mut flusher = worker.connect(2)?;
        let mut writer = worker.connect(3)?;
        // This queues behind an interrupted FLUSHALL that a hung shard has yet to run.
        flusher.compare(&flush)?;

        while worker.is_running() {
            let keys = tags.clone().map(|tag| tag + &worker.new_name());
            let pairs = keys.iter().flat_map(|key| [key.as_str(), "before"]);
            writer.compare(&[request_with("MSET", pairs)])?;

            flusher.send(&flush)?;
            let deadline = Instant::now() + FLUSH_OBSERVATION_TIME;
            let mut rewrites = Vec::new();
            for key in &keys {
                let rewrite = format!("SETNX {key} after");
                while Instant::now() < deadline {
                    if writer.call(&rewrite)?.text == b"1" {
                        rewrites.push(request(&rewrite));
                        break;
                    }
                }
            }

            let replies = flusher.results(&flush)?;
            flusher.check(&flush, &replies)?;
            writer.replay(&rewrites)?;
            writer.compare(&[request_with("MGET", &keys)])?;
            worker.complete_step();
        }
        Ok(())
    })
}
