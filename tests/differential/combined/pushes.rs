//! The workloads of client-side caches and of subscribers.
//!
//! Pushed messages are checked against what any single server guarantees: a changed key is
//! invalidated, and a connection's messages arrive once and in order.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rand::RngExt;

use super::client::{Client, Interrupted, request, text, transaction};
use super::service::{SHARDS_MAX, Service, tag_of};
use super::worker::{STEP_INTERVAL, Worker};
use super::{Run, documented};
use crate::wire::{Reply, Request, line};

const MESSAGES_PER_STEP: usize = 8;
/// How long a subscriber waits for a message before it looks for a reason for its loss.
const LOSS_SUSPICION_TIME: Duration = Duration::from_secs(1);
/// How long a publisher's own shard can stall before its subscribers lose the order of messages.
const STALL_TIME: Duration = Duration::from_secs(5);

/// Caches a key of each shard, which must be invalidated when another client changes it. With
/// `is_blocked`, the caching connection waits in BLPOP meanwhile.
pub(super) fn tracking(worker: &mut Worker<'_>, is_blocked: bool) -> anyhow::Result<()> {
    worker.retry(|worker| {
        let keys: Vec<String> = (0..SHARDS_MAX)
            .map(|shard| tag_of(shard) + &worker.new_name())
            .collect();
        let mut cached = BTreeSet::new();
        let mut writer = worker.connect(2)?;
        let mut reader = worker.connect(3)?;
        reader.call("CLIENT TRACKING ON")?;

        while worker.is_running() {
            for key in &keys {
                if !cached.contains(key) {
                    reader.compare(&[request(&format!("GET {key}"))])?;
                    for push in reader.pushes.drain(..) {
                        invalidate(worker.run, &mut cached, &push)?;
                    }
                    cached.insert(key.clone());
                }
            }

            let queue = worker.new_key();
            let pop = [request(&format!("BLPOP {queue} 0"))];
            if is_blocked {
                reader.send(&pop)?;
            }

            let key = &keys[worker.rng.random_range(0..keys.len())];
            writer.compare(&[request(&format!("INCR {key}"))])?;
            let mut is_named = false;
            while cached.contains(key) {
                let push = reader
                    .receive()
                    .with_context(|| format!("the invalidation of {key}"))?;
                reader.require_run(&push)?;
                invalidate(worker.run, &mut cached, &push)?;
                is_named = push.has(key.as_bytes());
            }

            if is_blocked {
                writer.call(&format!("RPUSH {queue} job"))?;
                reader.results(&pop)?;
            }
            if is_named {
                worker.complete_step();
            }
        }
        Ok(())
    })
}

fn invalidate(run: &Run, cached: &mut BTreeSet<String>, push: &Reply) -> anyhow::Result<()> {
    ensure!(
        push.has(b"invalidate") && push.items.len() == 2,
        "not an invalidation: {push:?}"
    );
    if push.items[1].kind == b'_' {
        run.accepted.add(documented::CACHE_FLUSHED, 1);
        cached.clear();
    }
    cached.retain(|key| !push.has(key.as_bytes()));
    Ok(())
}

/// Publishes numbered messages on one connection: directly, in transactions and from scripts.
pub(super) fn messages(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    let run = worker.run;
    let mut is_first_session = true;
    worker.retry(|worker| {
        let follows_fault = !std::mem::take(&mut is_first_session);
        let channel = worker.new_name();
        let mut publisher = worker.connect(2)?;
        let mut subscriber = subscribe(worker, &channel)?;
        while shard_of(&mut publisher)? != shard_of(&mut subscriber)? {
            publisher = worker.connect(2)?;
        }

        let connected = Instant::now();
        let dropped = count_dropped(&run.service);
        let mut numbers = 1..;
        while worker.is_running() {
            let phase = run.fault_phase.load(SeqCst);
            let primaries = run.service.primaries();
            let is_loss_explained = || {
                phase % 2 == 1
                    || run.fault_phase.load(SeqCst) != phase
                    || run.service.primaries() != primaries
                    || count_dropped(&run.service) != dropped
            };

            // The messages of the previous session may still be stalled.
            let is_recovering = follows_fault && connected.elapsed() < STALL_TIME;
            let started = Instant::now();
            let batch = numbers.by_ref().take(MESSAGES_PER_STEP).collect();
            let sent = publish(worker, &mut publisher, &channel, &batch)?;
            let may_have_stalled = is_recovering || started.elapsed() >= STALL_TIME;

            let received = receive(run, &mut subscriber, batch, is_loss_explained);
            let received = received.with_context(|| sent.clone())?;
            if received.is_sorted() {
                worker.complete_step();
            } else {
                ensure!(
                    may_have_stalled,
                    "the messages arrived as {received:?} {sent}"
                );
                run.accepted.add(documented::MESSAGE_OVERTAKEN, 1);
            }
        }
        Ok(())
    })
}

fn subscribe<'a>(worker: &mut Worker<'a>, channel: &str) -> anyhow::Result<Client<'a>> {
    let verb = ["SUBSCRIBE", "PSUBSCRIBE"][worker.rng.random_range(0..2)];
    let mut subscriber = worker.connect(3)?;
    subscriber.send(&[request(&format!("{verb} {channel}"))])?;

    let confirmation = subscriber.receive()?;
    subscriber.require_run(&confirmation)?;
    Ok(subscriber)
}

/// The shard that a client is connected to, if the service has shards.
pub(super) fn shard_of(client: &mut Client<'_>) -> anyhow::Result<Option<String>> {
    let info = text(&client.call("INFO cluster")?);
    let number = info
        .lines()
        .find_map(|line| line.strip_prefix("cluster_shard:"));
    Ok(number.map(String::from))
}

/// Returns a description of the pipelines, for the report of a difference.
fn publish(
    worker: &mut Worker<'_>,
    publisher: &mut Client<'_>,
    channel: &str,
    numbers: &BTreeSet<usize>,
) -> anyhow::Result<String> {
    let mut units: Vec<Vec<Request>> = Vec::new();
    for number in numbers {
        // The key chooses the shard that runs the transaction or script.
        let key = worker.new_key();
        let publish = request(&format!("PUBLISH {channel} {number}"));
        let script = "return(redis.call('PUBLISH',ARGV[1],ARGV[2]))";
        units.push(match worker.rng.random_range(0..3) {
            0 => vec![publish],
            1 => transaction([
                request(&format!("INCR {key}")),
                request(&format!("DEL {key}")),
                publish,
            ]),
            _ => vec![request(&format!(
                "EVAL {script} 1 {key} {channel} {number}"
            ))],
        });
    }

    let mut sent = String::from("after these pipelines");
    for pipeline in units.chunks(worker.rng.random_range(1..=units.len())) {
        let requests = pipeline.concat();
        let started = Instant::now();
        let replies = publisher.pipeline(&requests)?;
        ensure!(
            replies.iter().all(|reply| reply.kind != b'-'),
            "PUBLISH: {replies:?}"
        );

        let lines: Vec<String> = requests.iter().map(|request| line(request)).collect();
        sent += &format!("\n  {} ({:?})", lines.join("; "), started.elapsed());
    }
    Ok(sent)
}

/// Waits for each of the `missing` messages, and returns them in the order of their arrival.
fn receive(
    run: &Run,
    subscriber: &mut Client<'_>,
    mut missing: BTreeSet<usize>,
    is_loss_explained: impl Fn() -> bool,
) -> anyhow::Result<Vec<usize>> {
    let started = Instant::now();
    let mut received = Vec::new();
    loop {
        subscriber.call("PING")?;
        for push in subscriber.pushes.drain(..) {
            let number = push
                .items
                .last()
                .and_then(|payload| text(payload).parse().ok());
            let number = number.filter(|number| missing.remove(number));
            received.push(number.with_context(|| format!("a surplus message: {push:?}"))?);
        }
        if missing.is_empty() {
            return Ok(received);
        }

        if started.elapsed() > LOSS_SUSPICION_TIME && is_loss_explained() {
            run.accepted
                .add(documented::MESSAGE_LOST, missing.len() as u64);
            bail!(Interrupted("messages were lost".into()));
        }
        ensure!(
            started.elapsed() < run.service.timeout,
            "the messages {missing:?} were lost without a fault"
        );
        std::thread::sleep(STEP_INTERVAL);
    }
}

/// The messages that the reachable shards report as dropped.
fn count_dropped(service: &Service) -> u64 {
    let count = |shard| {
        service
            .figure(shard, "cluster", "cluster_messages_dropped:")
            .ok()
    };
    (0..service.count()).filter_map(count).sum()
}
