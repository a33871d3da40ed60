//! The workloads of blocking reads, which another client serves.

use std::time::Duration;

use anyhow::{bail, ensure};
use rand::Rng;

use super::client::{Interrupted, request, text};
use super::service::{INSPECTION_TIMEOUT, Service, tag_with_owners};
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
/// The readers of one stream. Each has its own race with the writer.
const READERS: usize = 4;
/// How often blocked readers are looked for, before they count as refused or disconnected.
const INSPECTIONS_MAX: u32 = 15;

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
        let readers = (0..READERS).map(|_| worker.connect(3));
        let mut readers = readers.collect::<anyhow::Result<Vec<_>>>()?;
        let mut inspectors = [owners[1], owners[0], 0].map(|shard| Inspector { shard, conn: None });

        let mut last_id = 0;
        while worker.is_running() {
            let name = worker.new_name();
            for reader in &mut readers {
                reader.call(&format!("CLIENT SETNAME {name}"))?;
                reader.send(&read)?;
            }
            wait_until_blocked(&worker.run.service, &mut inspectors, &name)?;

            let expected = [request(&format!("XREAD COUNT 1 STREAMS {key} {last_id}"))];
            last_id += 1;
            writer.compare(&[request(&format!("XADD {key} {last_id} f v"))])?;
            for reader in &mut readers {
                let replies = reader.results(&read)?;
                reader.check(&expected, &replies)?;
            }
            worker.complete_step();
        }
        Ok(())
    })
}

/// A connection to a shard's own port, because CLIENT LIST covers only one shard.
struct Inspector {
    shard: u16,
    conn: Option<Conn>,
}

impl Inspector {
    fn count_blocked(&mut self, service: &Service, name: &str) -> anyhow::Result<usize> {
        let mut conn = match self.conn.take() {
            Some(conn) => conn,
            None => service.connect(self.shard, INSPECTION_TIMEOUT)?,
        };
        let list = conn.words(&["CLIENT", "LIST", "NAME", name, "FLAGS", "b"])?;
        ensure!(list.kind != b'-', "CLIENT LIST: {list:?}");

        self.conn = Some(conn);
        Ok(text(&list).lines().count())
    }
}

/// Waits until one shard lists all readers as blocked. Only then is the meaning of `$` fixed.
fn wait_until_blocked(
    service: &Service,
    inspectors: &mut [Inspector],
    name: &str,
) -> anyhow::Result<()> {
    for attempt in 1..=INSPECTIONS_MAX {
        std::thread::sleep(STEP_INTERVAL * attempt);
        for inspector in &mut *inspectors {
            if matches!(inspector.count_blocked(service, name), Ok(READERS)) {
                return Ok(());
            }
        }
    }
    bail!(Interrupted("the readers have not blocked".into()))
}
