//! Compares a live source with the service: key counts, recently changed keys, then a scan.
//!
//! The source's writers may be paused meanwhile, so the scan compares values only until it has
//! both `--samples` of them and used up [`VALUES_BUDGET`]. A small data set is compared whole.
//!
//! **Invariant**: unless the counts prove that no key is missing, every key is looked for.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::bail;

use pontoon_keyspace::IMPORT;

use super::Args;
use super::follower::Follower;
use super::report::Compared;
use super::verify::{self, BATCH_KEYS, Found};
use crate::cli::redis::Conn;

/// How long values are compared beyond the requested number.
const VALUES_BUDGET: Duration = Duration::from_secs(2);
/// How often the replication stream is read during a comparison.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Differences after which the comparison stops.
const DIFFERENCES_MAX: usize = 1000;

/// A database's keys, and how many of them have an expiry time.
#[derive(Clone, Copy, Default)]
struct Counts {
    keys: u64,
    expiring: u64,
}

/// The key counts of a server's databases, without the key that holds the checkpoint.
fn counts(server: &mut Conn) -> anyhow::Result<Vec<(u32, Counts)>> {
    server.ask(&[b"SELECT", b"0"])?;
    // A cluster node answers with a redirection unless it owns the key's slot.
    let ttl = server.ask(&[b"PTTL", IMPORT]).ok();
    let ttl = ttl.and_then(|ttl| ttl.as_int()).unwrap_or(-2);
    let without_checkpoint = |(db, keys, expiring): (u32, u64, u64)| {
        let keys = keys.saturating_sub(u64::from(db == 0 && ttl != -2));
        let expiring = expiring.saturating_sub(u64::from(db == 0 && ttl >= 0));
        (db, Counts { keys, expiring })
    };
    Ok(server
        .databases()?
        .into_iter()
        .map(without_checkpoint)
        .collect())
}

struct Comparison<'a> {
    follower: &'a mut Follower,
    result: Compared,
    stepped: Instant,
}

/// Compares both sides once.
pub fn run(follower: &mut Follower, args: &Args) -> anyhow::Result<Compared> {
    let source = counts(&mut follower.control.conn)?;
    let service = counts(&mut follower.loader.service)?;
    let total = source.iter().map(|(_, db)| db.keys).sum::<u64>().max(1);
    let every_value = !follower.control.has_byte_offsets;
    let mut comparison = Comparison {
        follower,
        result: Compared::default(),
        stepped: Instant::now(),
    };
    let databases: BTreeSet<u32> = source.iter().chain(&service).map(|db| db.0).collect();
    for db in databases {
        let of = |all: &[(u32, Counts)]| all.iter().find(|d| d.0 == db).map(|d| d.1);
        let (expected, found) = (
            of(&source).unwrap_or_default(),
            of(&service).unwrap_or_default(),
        );
        // Each side deletes expired keys in its own time, so only the others must match exactly.
        let lasting = |counts: Counts| counts.keys.saturating_sub(counts.expiring);
        let right =
            lasting(found) == lasting(expected) || args.merge && lasting(found) > lasting(expected);
        comparison
            .result
            .databases
            .push((db, expected.keys, found.keys, right));
        let share = expected.keys as f64 / total as f64;
        let extent = Extent {
            values: if every_value {
                usize::MAX
            } else {
                (args.samples as f64 * share).ceil() as usize
            },
            budget: VALUES_BUDGET.mul_f64(if args.samples > 0 { share } else { 0.0 }),
            every_key: args.merge || found.expiring < expected.expiring,
        };
        comparison.database(db, &extent)?;
    }
    Ok(comparison.result)
}

/// How much of a database is compared.
struct Extent {
    /// Values to compare at least.
    values: usize,
    /// Time in which to compare more.
    budget: Duration,
    /// Check that the remaining keys exist.
    every_key: bool,
}

impl Comparison<'_> {
    fn database(&mut self, db: u32, extent: &Extent) -> anyhow::Result<()> {
        let recent = self.follower.recent.keys.iter();
        let recent = recent.filter(|name| name.0 == db && extent.values > 0);
        let recent: BTreeSet<Vec<u8>> = recent.map(|name| name.1.clone()).collect();
        for keys in recent.iter().collect::<Vec<_>>().chunks(BATCH_KEYS) {
            self.values(db, keys.iter().map(|key| &key[..]).collect())?;
        }
        let (began, before) = (Instant::now(), self.result.samples);
        let (mut cursor, count) = (b"0".to_vec(), BATCH_KEYS.to_string());
        // After a write the result is not final, whatever the rest of the scan finds.
        while self.result.differing.len() < DIFFERENCES_MAX && !self.follower.written {
            let by_value =
                self.result.samples - before < extent.values || began.elapsed() < extent.budget;
            if !by_value && !extent.every_key {
                break;
            }
            let source = &mut self.follower.control.conn;
            source.ask(&[b"SELECT", db.to_string().as_bytes()])?;
            let page = source.ask(&[b"SCAN", &cursor, b"COUNT", count.as_bytes()])?;
            let [next, keys] = page.as_slice().unwrap_or_default() else {
                bail!("unexpected reply to SCAN at the source");
            };
            let keys = keys.as_slice().unwrap_or_default().iter();
            let keys = keys.filter_map(|key| key.as_bytes());
            let mut keys: Vec<&[u8]> = keys.filter(|key| !recent.contains(*key)).collect();
            if !by_value {
                keys = missing(&mut self.follower.loader.service, db, keys)?;
            }
            self.values(db, keys)?;
            cursor = next.as_bytes().unwrap_or(b"0").to_vec();
            if cursor == b"0" {
                break;
            }
        }
        Ok(())
    }

    fn values(&mut self, db: u32, mut keys: Vec<&[u8]>) -> anyhow::Result<()> {
        keys.retain(|key| (db, *key) != (0, IMPORT));
        let expected = verify::read(&mut self.follower.control.conn, db, &keys)?;
        let found = verify::read(&mut self.follower.loader.service, db, &keys)?;
        for ((key, expected), found) in keys.iter().zip(expected).zip(found) {
            let is_readable = matches!(
                expected,
                Some(Found {
                    fingerprint: Some(_),
                    ..
                })
            );
            self.result.samples += usize::from(is_readable);
            if let Some(how) = verify::difference(expected.as_ref(), found.as_ref()) {
                self.result.differing.push((db, key.to_vec(), how));
            }
        }
        if self.stepped.elapsed() >= STEP_INTERVAL {
            self.follower.step()?;
            self.stepped = Instant::now();
        }
        self.follower.check_stop()
    }
}

/// Those of the keys that the service does not have.
fn missing<'k>(service: &mut Conn, db: u32, keys: Vec<&'k [u8]>) -> anyhow::Result<Vec<&'k [u8]>> {
    service.ask(&[b"SELECT", db.to_string().as_bytes()])?;
    keys.iter().for_each(|key| service.queue(&[b"EXISTS", key]));
    service.send()?;
    let mut missing = Vec::new();
    for key in keys {
        if service.reply()?.as_int() != Some(1) {
            missing.push(key);
        }
    }
    Ok(missing)
}
