//! Samples a database to find its largest keys and its memory use by key prefix.
//!
//! Invariants:
//! - Sampling sends only small batches of constant-time commands. After each batch, it pauses for
//!   as long as the batch took, to limit the load on the service.
//! - The sample is uniform, because SCAN visits keys in the order of a seeded hash.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::Error;

use super::blob::Blob;
use super::database::{Database, bytes, command, count};
use super::keys::KeySummary;
use crate::browser::Browser;

/// The default time limit for sampling a database's memory use, in milliseconds.
pub const SAMPLE_MS: u64 = 2000;
/// The maximum time limit that a request can specify, in milliseconds.
pub const SAMPLE_MS_MAX: u64 = 10_000;
/// Approximate number of keys measured in one SCAN step.
const STEP_LEN: usize = 250;
/// Maximum number of keys in a report's list of the largest keys.
const LARGEST_MAX: usize = 20;
/// Maximum number of prefixes in a report. Those that use less memory are summed up in `other`.
const PREFIXES_SHOWN_MAX: usize = 50;
/// Maximum number of distinct prefixes tracked while sampling. Keys with further prefixes are
/// counted in `other`.
const PREFIXES_MAX: usize = 10_000;
/// Maximum length of a prefix, in bytes. Keys with a longer prefix are counted in `other`.
const PREFIX_LEN_MAX: usize = 256;

/// The parameters of a memory sample.
#[derive(Debug)]
pub struct Sampling {
    /// Only keys that start with these bytes are measured.
    pub prefix: Vec<u8>,
    /// Keys are grouped by their name up to the first occurrence of this separator after `prefix`.
    pub separator: String,
    /// The time limit for sampling, in milliseconds.
    pub time_limit_ms: u64,
}

/// A number of keys and their memory, extrapolated to the whole database if the sample is partial.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct KeyUsage {
    /// The number of keys.
    pub keys: u64,
    /// Their memory, in bytes.
    pub memory_bytes: u64,
}

impl KeyUsage {
    fn add(&mut self, other: KeyUsage) {
        self.keys += other.keys;
        self.memory_bytes += other.memory_bytes;
    }

    fn scaled(self, factor: f64) -> KeyUsage {
        KeyUsage {
            keys: (self.keys as f64 * factor).round() as u64,
            memory_bytes: (self.memory_bytes as f64 * factor).round() as u64,
        }
    }
}

/// The keys that share a prefix.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PrefixUsage {
    /// The prefix, including its separator.
    pub prefix: Blob,
    /// The keys with this prefix.
    pub usage: KeyUsage,
}

/// The result of sampling a database's memory use.
#[derive(Debug, Serialize, ToSchema)]
pub struct MemoryReport {
    /// The number of keys in the database.
    pub keys_total: u64,
    /// The number of keys that were examined.
    pub keys_sampled: u64,
    /// Whether every key was examined. Otherwise the usage figures are estimates.
    pub complete: bool,
    /// How long sampling took, in milliseconds.
    pub elapsed_ms: u64,
    /// The 20 largest keys in the sample, largest first.
    pub largest: Vec<KeySummary>,
    /// The 50 prefixes that use the most memory, largest first.
    pub prefixes: Vec<PrefixUsage>,
    /// The keys that have none of those prefixes.
    pub other: KeyUsage,
}

/// The running totals of a sample.
#[derive(Default)]
struct Tally {
    prefixes: HashMap<Vec<u8>, KeyUsage>,
    other: KeyUsage,
    /// The memory sizes and names of the largest keys so far, largest first.
    largest: Vec<(u64, Vec<u8>)>,
}

impl Tally {
    fn add(&mut self, sampling: &Sampling, name: &[u8], memory_bytes: u64) {
        let start = sampling.prefix.len();
        let separator = sampling.separator.as_bytes();
        let head = &name[..name.len().min(PREFIX_LEN_MAX)];
        let mut windows = head.windows(separator.len()).skip(start);
        let found = windows.position(|window| window == separator);
        let prefix = found.map(|at| &name[..start + at + separator.len()]);

        let has_room = self.prefixes.len() < PREFIXES_MAX;
        let usage = match prefix {
            Some(prefix) if has_room || self.prefixes.contains_key(prefix) => {
                self.prefixes.entry(prefix.to_vec()).or_default()
            }
            _ => &mut self.other,
        };
        usage.add(KeyUsage {
            keys: 1,
            memory_bytes,
        });

        let rank = self.largest.partition_point(|key| key.0 >= memory_bytes);
        if rank < LARGEST_MAX {
            self.largest.insert(rank, (memory_bytes, name.to_vec()));
            self.largest.truncate(LARGEST_MAX);
        }
    }

    /// Returns the prefixes that use the most memory, and the total of all other keys. The figures
    /// are multiplied by `factor` to extrapolate from the sample to the whole database.
    fn ranked(mut self, factor: f64) -> (Vec<PrefixUsage>, KeyUsage) {
        let mut all: Vec<_> = self.prefixes.into_iter().collect();
        all.sort_by_cached_key(|(prefix, usage)| (Reverse(usage.memory_bytes), prefix.clone()));
        for (_, usage) in all.split_off(all.len().min(PREFIXES_SHOWN_MAX)) {
            self.other.add(usage);
        }
        let shown = all.into_iter().map(|(prefix, usage)| PrefixUsage {
            prefix: Blob(prefix),
            usage: usage.scaled(factor),
        });
        (shown.collect(), self.other.scaled(factor))
    }
}

impl Browser {
    /// Measures the memory use of a database's keys, until all keys have been scanned or the time
    /// limit is reached.
    pub async fn sample_memory(
        &self,
        id: &str,
        db: u32,
        sampling: &Sampling,
    ) -> Result<MemoryReport, Error> {
        let limit_ms = sampling.time_limit_ms;
        if !(1..=SAMPLE_MS_MAX).contains(&limit_ms) {
            return Err(Error::Invalid(format!(
                "invalid time limit of {limit_ms} ms; use 1 to {SAMPLE_MS_MAX} ms"
            )));
        }
        if sampling.separator.is_empty() {
            let message = "the separator is empty; use a character such as a colon";
            return Err(Error::Invalid(message.into()));
        }

        let ids = self.services.store.shard_ids(id)?;
        let started = Instant::now();
        let time_limit = Duration::from_millis(limit_ms) / ids.len() as u32;
        let mut tally = Tally::default();
        let mut largest = Vec::new();
        let mut keys_sampled = 0;
        let mut keys_total = 0;
        let mut complete = true;
        for id in &ids {
            let mut database = Database::open(&self.services, id, db).await?;
            let (sampled, is_complete) = database.sample(sampling, time_limit, &mut tally).await?;
            keys_sampled += sampled;
            keys_total += if is_complete {
                sampled
            } else {
                count(&database.ask(&[b"DBSIZE"]).await?).max(sampled)
            };
            complete &= is_complete;

            let names: Vec<_> = tally.largest.drain(..).map(|(_, name)| name).collect();
            largest.extend(database.describe(&names).await?);
        }

        largest.sort_by_key(|key| Reverse(key.memory_bytes));
        largest.truncate(LARGEST_MAX);
        let (prefixes, other) = tally.ranked(keys_total as f64 / keys_sampled.max(1) as f64);
        Ok(MemoryReport {
            keys_total,
            keys_sampled,
            complete,
            elapsed_ms: started.elapsed().as_millis() as u64,
            largest,
            prefixes,
            other,
        })
    }
}

impl Database {
    /// Adds keys to `tally` for up to `time_limit`. Returns how many were examined, and whether
    /// those are all.
    async fn sample(
        &mut self,
        sampling: &Sampling,
        time_limit: Duration,
        tally: &mut Tally,
    ) -> Result<(u64, bool), Error> {
        let started = Instant::now();
        let mut cursor = 0;
        let mut keys_sampled = 0;
        loop {
            let step = Instant::now();
            // Scan all keys and filter by prefix here. Filtering with MATCH would hide the number
            // of visited keys, which is needed to extrapolate from the sample.
            let (next, found) = self.scan_step(&[b"SCAN"], cursor, &[], STEP_LEN).await?;
            cursor = next;
            keys_sampled += found.len() as u64;

            let mut names: Vec<&[u8]> = found.iter().map(bytes).collect();
            names.retain(|name| name.starts_with(&sampling.prefix));
            let measure = |name: &&[u8]| command(&[b"MEMORY", b"USAGE", name]);
            let commands: Vec<_> = names.iter().map(measure).collect();
            let sizes = self.pipeline(&commands).await?;
            for (name, size) in names.iter().zip(&sizes) {
                // The reply is null for a key that was deleted in the meantime.
                if size.as_int().is_some() {
                    tally.add(sampling, name, count(size));
                }
            }

            if cursor == 0 || started.elapsed() >= time_limit {
                return Ok((keys_sampled, cursor == 0));
            }
            tokio::time::sleep(step.elapsed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(prefix: &str, keys: impl IntoIterator<Item = (String, u64)>) -> Tally {
        let sampling = Sampling {
            prefix: prefix.into(),
            separator: ":".into(),
            time_limit_ms: SAMPLE_MS,
        };
        let mut tally = Tally::default();
        for (name, size) in keys {
            tally.add(&sampling, name.as_bytes(), size);
        }
        tally
    }

    #[test]
    fn keys_are_grouped_by_the_segment_after_the_prefix_and_extrapolated() {
        let keys = [("a:x:1", 10), ("a:x:2", 20), ("a:y:1", 40), ("a:z", 5)];
        let (prefixes, other) = tally("a:", keys.map(|(n, size)| (n.into(), size))).ranked(2.0);
        let rows: Vec<_> = prefixes
            .iter()
            .map(|p| (&p.prefix.0[..], p.usage.keys, p.usage.memory_bytes))
            .collect();
        assert_eq!(rows, [(&b"a:y:"[..], 2, 80), (&b"a:x:"[..], 4, 60)]);
        assert_eq!((other.keys, other.memory_bytes), (2, 10));
    }

    #[test]
    fn the_tally_is_bounded_and_loses_no_key() {
        let total = PREFIXES_MAX as u64 + 500;
        let tally = tally("", (1..=total).map(|n| (format!("{n}:k"), n)));
        assert_eq!(tally.prefixes.len(), PREFIXES_MAX);
        let sizes = tally.largest.iter().map(|key| key.0);
        assert!(sizes.eq((1..=total).rev().take(LARGEST_MAX)));
        let (prefixes, other) = tally.ranked(1.0);
        assert_eq!(prefixes.len(), PREFIXES_SHOWN_MAX);
        assert_eq!(other.keys + PREFIXES_SHOWN_MAX as u64, total);
    }
}
