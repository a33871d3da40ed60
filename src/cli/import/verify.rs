//! Compares the service with the imported data: all key counts, and a sample of the values.

use anyhow::{Context, bail};
use rand::Rng;
use rand::rngs::SmallRng;

use pontoon_keyspace::rdb::{Error, Value, file::Key, payload};
use pontoon_keyspace::types::Limits;

use super::report::{Compared, Report};
use crate::cli::redis::Conn;

/// Keys that are read from a server in one round trip.
pub const BATCH_KEYS: usize = 100;
/// How far the clocks of two machines may differ, in milliseconds.
const CLOCK_SLACK_MS: u64 = 5_000;

/// A key's value and expiry time.
#[derive(Debug, Clone)]
pub struct Found {
    /// `None`: the encoding is a module's or a newer server's.
    pub fingerprint: Option<[u8; 32]>,
    /// The earliest and the latest that the expiry time can be.
    expiry: Option<(u64, u64)>,
}

impl Found {
    /// Whether the key may have expired by now.
    fn is_due(&self) -> bool {
        self.expiry
            .is_some_and(|(at, _)| at < now_ms() + CLOCK_SLACK_MS)
    }
}

/// A key that will be looked at again.
#[derive(Debug, Clone)]
pub struct Sample {
    pub db: u32,
    pub key: Vec<u8>,
    expected: Found,
}

/// A choice of keys, all equally likely, made while they pass by.
pub struct Samples {
    chosen: Vec<Sample>,
    max: usize,
    seen: u64,
    rng: SmallRng,
}

impl Samples {
    /// At most `max` of them.
    pub fn new(max: usize) -> Samples {
        Samples {
            chosen: Vec::new(),
            max,
            seen: 0,
            rng: rand::SeedableRng::seed_from_u64(rand::random()),
        }
    }

    /// A key passes by.
    pub fn offer(&mut self, key: &Key) {
        self.seen += 1;
        let place = self.rng.random_range(0..self.seen);
        let full = self.chosen.len() >= self.max;
        if full && place >= self.max as u64 {
            return;
        }
        let sample = Sample {
            db: key.db,
            key: key.key.clone(),
            expected: Found {
                fingerprint: Some(key.value.view().replicated_fingerprint()),
                expiry: (key.expire_at != 0).then_some((key.expire_at, key.expire_at)),
            },
        };
        if full {
            self.chosen[place as usize] = sample;
        } else {
            self.chosen.push(sample);
        }
    }

    /// Those chosen.
    pub fn take(self) -> Vec<Sample> {
        self.chosen
    }
}

/// The value in a DUMP payload, or why it cannot be imported.
///
/// # Errors
/// When the payload is corrupt.
pub fn decode(dump: &[u8]) -> anyhow::Result<Result<Value, String>> {
    let (_, body) = payload::open_any(dump).context("wrong checksum in a DUMP payload")?;
    match payload::decode(body, &Limits::default()) {
        Err(why @ (Error::Module(_) | Error::Unknown(_))) => Ok(Err(why.to_string())),
        decoded => Ok(Ok(decoded?)),
    }
}

/// Reads keys from a server; `None` for each that does not exist.
///
/// # Errors
/// When the server does not answer, or its answer cannot be understood.
pub fn read(server: &mut Conn, db: u32, keys: &[&[u8]]) -> anyhow::Result<Vec<Option<Found>>> {
    server.ask(&[b"SELECT", db.to_string().as_bytes()])?;
    for key in keys {
        server.queue(&[b"DUMP", key]);
        server.queue(&[b"PTTL", key]);
    }
    let sent = now_ms();
    server.send()?;
    let mut all = Vec::new();
    for key in keys {
        let (dump, ttl) = (server.reply()?, server.reply()?);
        if let Some(error) = dump.as_error().or(ttl.as_error()) {
            bail!("cannot compare the key {}: {error}", key.escape_ascii());
        }
        let ttl = ttl.as_int().unwrap_or(-1);
        let expiry = u64::try_from(ttl)
            .ok()
            .map(|ttl| (sent + ttl, now_ms() + ttl));
        // -2: it expired between the two requests.
        let value = dump
            .as_bytes()
            .filter(|_| ttl != -2)
            .map(decode)
            .transpose()?;
        all.push(value.map(|value| Found {
            fingerprint: value.ok().map(|v| v.view().replicated_fingerprint()),
            expiry,
        }));
    }
    Ok(all)
}

/// How a key at the service differs from what it should be; `None`: it does not.
pub fn difference(expected: Option<&Found>, found: Option<&Found>) -> Option<String> {
    let (expected, found) = match (expected, found) {
        (Some(expected), Some(found)) => (expected, found),
        (Some(expected), None) => return (!expected.is_due()).then(|| "absent".into()),
        (None, found) => return (!found?.is_due()).then(|| "absent at the source".into()),
    };
    let same_expiry = match (expected.expiry, found.expiry) {
        (Some(a), Some(b)) => a.0.max(b.0) <= a.1.min(b.1) + CLOCK_SLACK_MS,
        (a, b) => a == b,
    };
    if !same_expiry {
        let [at, should] = [found, expected].map(|key| key.expiry.map_or(0, |e| e.0));
        return Some(format!("expires at {at} instead of {should} ms"));
    }
    let differs = expected.fingerprint.is_some() && expected.fingerprint != found.fingerprint;
    differs.then(|| "different value".into())
}

/// Milliseconds since 1970.
pub fn now_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |t| t.as_millis() as u64)
}

/// Compares the service with what was written into it.
///
/// # Errors
/// When the service does not answer.
pub fn written(
    service: &mut Conn,
    mut samples: Vec<Sample>,
    merged: bool,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut compared = Compared {
        samples: samples.len(),
        ..Compared::default()
    };
    let databases = service.databases()?;
    for (&db, &expected) in &report.keys {
        let found = databases.iter().find(|d| d.0 == db);
        let (found, found_expiring) = found.map_or((0, 0), |d| (d.1, d.2));
        let expiring = report.expiring.get(&db).copied().unwrap_or(0);
        // Keys may have expired since; those that stay are counted exactly.
        let (stay, should) = (found - found_expiring.min(found), expected - expiring);
        let least = should.saturating_sub(report.skipped());
        // What was there before is on top.
        let right = stay >= least && (merged || stay <= should);
        compared.databases.push((db, expected, found, right));
    }
    samples.sort_by_key(|sample| sample.db);
    let by_database = samples.chunk_by(|a, b| a.db == b.db);
    for batch in by_database.flat_map(|samples| samples.chunks(BATCH_KEYS)) {
        let keys: Vec<&[u8]> = batch.iter().map(|sample| &sample.key[..]).collect();
        for (sample, found) in batch.iter().zip(read(service, batch[0].db, &keys)?) {
            if let Some(how) = difference(Some(&sample.expected), found.as_ref()) {
                compared
                    .differing
                    .push((sample.db, sample.key.clone(), how));
            }
        }
    }
    report.compared = Some(compared);
    Ok(())
}
