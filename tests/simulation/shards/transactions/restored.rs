//! Restores all shards to random times, and runs the restored service until it has resolved its
//! intents. It must then have each transaction whole or not at all, and all of the earlier ones.
//!
//! As in a real restore, each shard becomes a new cluster with a single node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use rand::seq::IndexedRandom;
use tokio::task::LocalSet;

use pontoon_keyspace::mutation::entry::time_in;
use pontoon_raft::types::Membership;
use pontoon_testkit::serializability::{self, Transaction};
use pontoon_wal::{self as wal, Entry, Id, Log};

use super::bank::{Bank, Statement};
use super::settle;
use crate::node::{self, Node};
use crate::shards::clients::Client;
use crate::shards::{Layout, SKEW_MAX_US, World};

const RESTORES_PER_SEED: usize = 2;
/// How far the time of a log entry can be from the true time, including the error of a failover.
const CLOCK_ERROR_MAX_MS: u64 = SKEW_MAX_US as u64 / 1000 + 50;

/// `last` is the final state of the accounts in `world`.
pub(super) fn check(
    world: &mut World,
    bank: &Bank,
    last: &Statement,
    seed: u64,
    dir: &Path,
) -> anyhow::Result<()> {
    let history = bank.history.borrow();
    let started = SystemTime::now() - Duration::from_nanos(world.shared.now());
    let started_ms = started.duration_since(UNIX_EPOCH)?.as_millis() as u64;

    // The times of entries make the busy periods more likely.
    let opened_ms = started_ms + history[0].call / 1_000_000 + CLOCK_ERROR_MAX_MS;
    let entries = world.archives.iter().flat_map(|archive| &archive.entries);
    let times = entries.filter_map(time_of).filter(|ms| *ms > opened_ms);
    let times: Vec<u64> = times.collect();

    for number in 0..RESTORES_PER_SEED {
        let time_ms = *times.choose(&mut world.rng).context("the logs are empty")?;
        let since_start_ms = time_ms - started_ms;
        world
            .trace
            .record(|| format!("restoring to {since_start_ms} ms"));

        let mut copy = restore(world, time_ms, seed, &dir.join(format!("copy-{number}")))?;
        let copied_bank = Rc::new(Bank::new(&copy.shared));
        let client = Client::at(&copy.shared, copy.nodes[0].id);
        let statement = settle(&mut copy, &copied_bank, client);

        let until = (since_start_ms - CLOCK_ERROR_MAX_MS) * 1_000_000;
        let mut violations = copy.shared.violations.take();
        violations.extend(statement.and_then(|found| compare(&history, &found, last, until)));
        for violation in violations {
            let text = format!("restore: at {since_start_ms} ms: {violation}");
            world.shared.violate(text);
        }
        world.shared.count("restores");
        std::mem::forget(copy);
    }
    Ok(())
}

fn compare(
    history: &[Transaction],
    restored: &Statement,
    last: &Statement,
    until: u64,
) -> Option<String> {
    let mut lists = restored.iter().zip(last);
    match lists.find(|(restored, last)| !last.starts_with(restored)) {
        Some((restored, last)) => Some(format!("{restored:?} is not the start of {last:?}")),
        None => serializability::check_atomicity(history, restored, until),
    }
}

fn time_of(entry: &Entry) -> Option<u64> {
    let body = (entry.kind == wal::KIND_NORMAL).then_some(&entry.body)?;
    time_in(body).ok()?
}

/// Starts a service on another network, with the logs of `world` up to `time_ms`.
fn restore(world: &World, time_ms: u64, seed: u64, dir: &Path) -> anyhow::Result<World> {
    let layout = Layout {
        service: "restored",
        nodes_per_shard: 1,
        ..world.layout
    };
    std::fs::create_dir(dir)?;
    let mut copy = World::new(seed, dir, layout, world.trace.clone())?;

    for (node, archive) in copy.nodes.iter_mut().zip(&world.archives) {
        let is_included = |entry: &&Entry| time_of(entry).is_none_or(|ms| ms <= time_ms);
        let entries = archive.entries.iter().take_while(is_included);
        write_log(node, entries.cloned().collect())?;
        node.start();
    }
    Ok(copy)
}

/// Gives a node a log with `entries`, and makes it the only voter. The product's restore does the
/// same (`raft/force_recover.rs`), but needs threads and RocksDB.
fn write_log(node: &Node, mut entries: Vec<Entry>) -> anyhow::Result<()> {
    let last = entries.last().context("the archive is empty")?.id;
    let term = last.term + 1;
    let member = pontoon_node::member_of(&node::member_of(node.id, false));
    let membership = Membership::new(vec![BTreeSet::from([node.id])], BTreeMap::from([member]))?;
    let body = serde_json::to_vec(&membership)?;
    let membership_at = |term, index| Entry {
        id: Id { term, index },
        kind: wal::KIND_MEMBERSHIP,
        body: body.clone().into(),
    };
    entries.insert(0, membership_at(0, 0));
    entries.push(membership_at(term, last.index + 1));

    let mut committed_vote = [term, node.id].map(u64::to_le_bytes).concat();
    committed_vote.push(1);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()?;
    let options = wal::Options {
        segment_len: node::SEGMENT_BYTES as u32,
        ballast_len: 0,
        disk: Arc::new(node.disk.clone()),
        pace: Some(node.disk.latency()),
        ..wal::Options::default()
    };
    node.disk.start();
    let log = runtime.block_on(async { Log::open(node.dir.join("log"), options) })?;

    let (done, results) = mpsc::channel();
    log.save_vote(committed_vote.into(), Box::new(drop))?;
    log.append(entries, Box::new(move |result| drop(done.send(result))))?;
    loop {
        std::thread::sleep(Duration::from_millis(1));
        node::run_turn(&runtime, &LocalSet::new());
        match results.try_recv() {
            Err(mpsc::TryRecvError::Empty) => {}
            result => return Ok(result??),
        }
    }
}
