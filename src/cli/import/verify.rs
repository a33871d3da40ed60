//! Compares the service with the imported data: all key counts, and a sample of the values.

use anyhow::{Context, bail};
use rand::Rng;
use rand::rngs::SmallRng;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use pontoon_keyspace::rdb::{Value, file::Key, payload};
use pontoon_keyspace::types::{Hash, Limits, Stream};

use super::large;
use super::report::{Compared, Report};
use crate::cli::redis::Conn;

/// Keys that are read from a server in one round trip.
pub const BATCH_KEYS: usize = 100;
/// How far the clocks of two machines may differ, in milliseconds.
const CLOCK_SLACK_MS: u64 = 5_000;
/// Expiring fields of one hash that are compared. Beyond: those that expire last.
const EXPIRING_FIELDS_MAX: usize = 4096;

/// A key's value and expiry time.
#[derive(Debug, Clone)]
pub struct Found {
    /// `None`: the type is one that Pontoon lacks. Of a hash, it covers the fields that never expire.
    pub fingerprint: Option<[u8; 32]>,
    /// The earliest and the latest that the expiry time can be.
    expiry: Option<(u64, u64)>,
    /// The expiry time and a digest of each expiring field, in ascending order. They are kept apart
    /// because a field may expire between the reading of one side and of the other.
    fields: Vec<(u64, u64)>,
    /// When a hash loses its last field.
    vanishes_at: Option<u64>,
    /// The fingerprint of a stream if its entries had been released in the order of their IDs.
    released_by_id: Option<[u8; 32]>,
    /// It was read in pages, which do not show the order in which entries were released.
    is_paged: bool,
}

impl Found {
    /// `value` is `None` if it cannot be read; `expiry` has the earliest and latest possible time.
    pub fn of(value: Option<&Value>, expiry: Option<(u64, u64)>) -> Found {
        let mut found = Found {
            fingerprint: None,
            expiry,
            fields: Vec::new(),
            vanishes_at: None,
            released_by_id: match value {
                Some(Value::Stream(stream)) if stream.has_released() => {
                    Some(released_by_id(stream))
                }
                _ => None,
            },
            is_paged: false,
        };
        match value {
            Some(Value::Hash(hash)) if hash.expiring() > 0 => found.split(hash),
            _ => found.fingerprint = value.map(|value| value.view().replicated_fingerprint()),
        }
        found
    }

    fn split(&mut self, hash: &Hash) {
        let mut lasting = Hash::new();
        let limits = Limits::default();
        for (field, value, at) in hash.iter_with_expiry() {
            if at == 0 {
                lasting.set(field, value, &limits);
            } else {
                let digest = xxh3_64_with_seed(value, xxh3_64(field));
                self.fields.push((at, digest));
            }
        }
        self.fields.sort_unstable();
        let excess = self.fields.len().saturating_sub(EXPIRING_FIELDS_MAX);
        self.fields = self.fields.split_off(excess);
        let last = self.fields.last().map(|field| field.0);
        self.vanishes_at = last.filter(|_| lasting.is_empty());
        self.fingerprint = Some(Value::Hash(lasting).view().replicated_fingerprint());
    }

    /// Whether the key may have expired by now.
    fn is_due(&self) -> bool {
        let times = [self.expiry.map(|expiry| expiry.0), self.vanishes_at];
        let horizon = now_ms() + CLOCK_SLACK_MS;
        times.into_iter().flatten().any(|at| at < horizon)
    }

    /// The expiring fields that cannot have expired before `horizon`.
    fn fields_from(&self, horizon: u64) -> &[(u64, u64)] {
        &self.fields[self.fields.partition_point(|field| field.0 < horizon)..]
    }
}

fn released_by_id(stream: &Stream) -> [u8; 32] {
    let mut copy = stream.clone();
    for (name, group) in stream.groups() {
        for (&id, pending) in &group.pending {
            if stream.is_released(name, id) {
                copy.release(name, id, pending.count);
            }
        }
    }
    Value::Stream(copy).view().replicated_fingerprint()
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
        if self.max == 0 {
            return;
        }
        self.seen += 1;
        let place = self.rng.random_range(0..self.seen);
        let full = self.chosen.len() >= self.max;
        if full && place >= self.max as u64 {
            return;
        }
        let expiry = (key.expire_at != 0).then_some((key.expire_at, key.expire_at));
        let sample = Sample {
            db: key.db,
            key: key.key.clone(),
            expected: Found::of(Some(&key.value), expiry),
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
    payload::open_any(dump).context("wrong checksum in a DUMP payload")?;
    // The payload is intact, so a failure concerns only this value.
    let decoded = payload::read(dump, &Limits::default());
    Ok(decoded.map(|d| d.value).map_err(|why| why.to_string()))
}

/// Reads keys from a server; `None` for each that does not exist.
///
/// # Errors
/// When the server does not answer, or its answer cannot be understood.
pub fn read(server: &mut Conn, db: u32, keys: &[&[u8]]) -> anyhow::Result<Vec<Option<Found>>> {
    server.ask(&[b"SELECT", db.to_string().as_bytes()])?;
    let oversized = large::oversized(server, keys)?;
    for (key, is_large) in keys.iter().zip(&oversized) {
        if !is_large {
            server.queue(&[b"DUMP", key]);
        }
        server.queue(&[b"PTTL", key]);
    }
    let sent = now_ms();
    server.send()?;

    let mut all = Vec::new();
    let mut paged = Vec::new();
    for (key, is_large) in keys.iter().zip(oversized) {
        let dump = (!is_large).then(|| server.reply()).transpose()?;
        let dump = dump.filter(|dump| !dump.as_error().is_some_and(large::is_size_refusal));
        let ttl = server.reply()?;
        if let Some(error) = dump.iter().chain([&ttl]).find_map(|reply| reply.as_error()) {
            bail!("cannot compare the key {}: {error}", key.escape_ascii());
        }

        let ttl = ttl.as_int().unwrap_or(-1);
        let expiry = u64::try_from(ttl)
            .ok()
            .map(|ttl| (sent + ttl, now_ms() + ttl));
        if dump.is_none() {
            paged.push((all.len(), expiry));
        }
        // -2: it expired between the two requests.
        let payload = dump.as_ref().and_then(|dump| dump.as_bytes());
        let value = payload.filter(|_| ttl != -2).map(decode).transpose()?;
        all.push(value.map(|value| Found::of(value.as_ref().ok(), expiry)));
    }

    for (index, expiry) in paged {
        all[index] = large::read(server, keys[index])?.map(|value| Found {
            is_paged: true,
            ..Found::of(Some(&value), expiry)
        });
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
    let horizon = now_ms() + CLOCK_SLACK_MS;
    let reordered = expected.released_by_id.filter(|_| found.is_paged);
    if reordered.or(expected.fingerprint)? != found.fingerprint.unwrap_or_default() {
        return Some("different value".into());
    }
    let differs = expected.fields_from(horizon) != found.fields_from(horizon);
    differs.then(|| "different expiring fields".into())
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
        let stay = found - found_expiring.min(found);
        let should = expected - expiring;
        let vanishing = report.vanishing.get(&db).copied().unwrap_or(0);
        let least = should.saturating_sub(report.skipped() + vanishing);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(fields: &[(&str, u64)]) -> Found {
        let mut hash = Hash::new();
        for (field, at) in fields {
            hash.set(field.as_bytes(), b"value", &Limits::default());
            hash.set_expiry(field.as_bytes(), *at);
        }
        Found::of(Some(&Value::Hash(hash)), None)
    }

    #[test]
    fn field_times_are_compared_unless_they_may_have_passed() {
        let soon = now_ms();
        let later = now_ms() + 3_600_000;
        let source = hash(&[("a", 0), ("b", soon), ("c", later)]);
        let differs = |fields: &[_]| difference(Some(&source), Some(&hash(fields))).is_some();
        assert!(!differs(&[("a", 0), ("c", later)]));
        assert!(differs(&[("a", 0), ("c", later + 1)]));
        assert!(differs(&[("a", 0), ("c", 0)]));
        assert!(differs(&[("a", 0)]));
        assert!(difference(Some(&hash(&[("b", soon)])), None).is_none());
        assert!(difference(Some(&hash(&[("b", soon), ("c", later)])), None).is_some());
    }
}
