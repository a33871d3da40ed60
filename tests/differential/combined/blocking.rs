//! The workloads of blocking reads, which another client serves.

use std::time::Duration;

use anyhow::{bail, ensure};
use rand::RngExt;

use super::client::{Interrupted, request, text};
use super::pushes::shard_of;
use super::service::{Service, tag_with_owners};
use super::worker::{STEP_INTERVAL, Worker};
use crate::wire::Conn;

/// A blocking command, the write that serves it, and a read of what remains. `@` is the key.
const POPS: &[[&str; 3]] = &[
    ["BLPOP @:empty @ 0", "RPUSH @ a b c", "LRANGE @ 0 -1"],
    [
        "BLMOVE @ @:taken LEFT RIGHT 600",
        "RPUSH @ a b c",
        "LRANGE @:taken 0 -1",
    ],
    ["BZPOPMIN @ 600", "ZADD @ 1 a 2 b 3 c", "ZRANGE @ 0 -1"],
    [
        "XREADGROUP GROUP g c BLOCK 0 STREAMS @:log >",
        "XADD @:log 1-1 f v",
        "XPENDING @:log g",
    ],
];
/// More than the sockets and a connection's reply buffer take together.
const UNREAD_REPLY_LEN: usize = 8 << 20;
/// How often a blocked reader is looked for, before it counts as refused or disconnected.
const INSPECTIONS_MAX: u32 = 25;

/// A blocked consumer must get one element, and take no other.
pub(super) fn pops(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    worker.retry(|worker| {
        let resp = worker.rng.random_range(2..=3);
        let mut consumer = worker.connect(resp)?;
        let mut producer = worker.connect(2)?;
        while worker.is_running() {
            let key = worker.new_key();
            let with_key = |command: &str| [request(&command.replace('@', &key))];
            let [pop, push, read] = POPS[worker.rng.random_range(0..POPS.len())].map(with_key);
            producer.compare(&with_key("XGROUP CREATE @:log g 0 MKSTREAM"))?;

            // The replies are the same whichever request arrives first.
            consumer.send(&pop)?;
            std::thread::sleep(Duration::from_millis(worker.rng.random_range(0..200)));
            producer.compare(&push)?;

            let replies = consumer.results(&pop)?;
            consumer.check(&pop, &replies)?;
            consumer.compare(&read)?;
            worker.complete_step();
        }
        Ok(())
    })
}

/// A reader that is blocked with the ID `$` must get the next entry. See [`tag_with_owners`].
pub(super) fn streams(worker: &mut Worker<'_>, owners: [u16; 2]) -> anyhow::Result<()> {
    let tag = tag_with_owners(owners);
    worker.retry(|worker| {
        let key = format!("{tag}{}", worker.new_name());
        let read = [request(&format!("XREAD COUNT 1 BLOCK 0 STREAMS {key} $"))];
        let mut writer = worker.connect(2)?;
        let mut reader = worker.connect(3)?;
        let mut inspectors = [owners[1], owners[0], 0].map(|shard| Inspector { shard, conn: None });

        let mut last_id = 0;
        while worker.is_running() {
            let name = worker.new_name();
            reader.call(&format!("CLIENT SETNAME {name}"))?;
            reader.send(&read)?;
            wait_until_blocked(&worker.run.service, &mut inspectors, &name)?;

            let expected = [request(&format!("XREAD COUNT 1 STREAMS {key} {last_id}"))];
            last_id += 1;
            writer.compare(&[request(&format!("XADD {key} {last_id} f v"))])?;
            let replies = reader.results(&read)?;
            reader.check(&expected, &replies)?;
            worker.complete_step();
        }
        Ok(())
    })
}

/// Like [`streams`], but the entry is added only once the shard has another primary. The reader
/// leaves a large reply unread until then, so its router sends the request again after the write.
pub(super) fn slow_reader(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    let service = &worker.run.service;
    let tag = tag_with_owners([1, 1]);
    let primary = || service.node(1, "primary").ok();
    worker.retry(|worker| {
        let mut writer = worker.connect(2)?;
        let mut inspectors = [1, 0].map(|shard| Inspector { shard, conn: None });
        while worker.is_running() {
            let key = format!("{tag}{}", worker.new_name());
            let mut reads = vec![request(&format!("XREAD BLOCK 0 STREAMS {key} $"))];
            let first_primary = primary();
            // Without shards, no request would start behind an unread reply.
            if first_primary.is_some() {
                let script = format!("return(string.rep('x',{UNREAD_REPLY_LEN}))");
                reads.insert(0, request(&format!("EVAL_RO {script} 1 {key}")));
            }

            // The kernel enlarges the buffer of a socket that has been read quickly.
            let mut reader = worker.connect(2)?;
            if shard_of(&mut reader)?.as_deref() == Some("1") {
                bail!(Interrupted("the reader needs no router".into()));
            }
            reader.call(&format!("CLIENT SETNAME {key}"))?;
            reader.send(&reads)?;
            wait_until_blocked(service, &mut inspectors, &key)?;
            while worker.is_running() && primary() == first_primary {
                worker.complete_idle_step();
            }

            writer.compare(&[request(&format!("XADD {key} 1 f v"))])?;
            let replies = reader.results(&reads)?;
            let expected = [request(&format!("XREAD STREAMS {key} 0"))];
            reader.check(&expected, &replies[reads.len() - 1..])?;
            worker.complete_step();
        }
        Ok(())
    })
}

/// A connection to a shard's port, on which CLIENT LIST runs.
struct Inspector {
    shard: u16,
    conn: Option<Conn>,
}

impl Inspector {
    fn count_blocked(&mut self, service: &Service, name: &str) -> anyhow::Result<usize> {
        let mut conn = match self.conn.take() {
            Some(conn) => conn,
            None => service.inspect(self.shard)?,
        };
        let list = conn.words(&["CLIENT", "LIST", "NAME", name, "FLAGS", "b"])?;
        ensure!(list.kind != b'-', "CLIENT LIST: {list:?}");

        self.conn = Some(conn);
        Ok(text(&list).lines().count())
    }
}

/// Waits until one shard lists the reader as blocked. Only then is the meaning of `$` fixed.
fn wait_until_blocked(
    service: &Service,
    inspectors: &mut [Inspector],
    name: &str,
) -> anyhow::Result<()> {
    for attempt in 1..=INSPECTIONS_MAX {
        std::thread::sleep(STEP_INTERVAL * attempt);
        for inspector in &mut *inspectors {
            if matches!(inspector.count_blocked(service, name), Ok(1..)) {
                return Ok(());
            }
        }
    }
    bail!(Interrupted("the reader has not blocked".into()))
}
