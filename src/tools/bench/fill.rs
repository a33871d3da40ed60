//! Loads a server with keys whose values can be recomputed later.

use std::time::{Duration, Instant};

use clap::ValueEnum;

use super::client::{Client, Target, request};
use super::workload::{key, value_of};

/// The pipeline depth of each connection.
const BATCH: u64 = 128;
const CONNECTIONS: u64 = 8;
/// The keys in one MSET of [`fill_in_groups`].
const GROUP_KEYS: u64 = 32;
/// A prime. Multiplying by it modulo the number of keys visits every key exactly once, in a
/// scattered order.
const STRIDE: u64 = 1_000_000_007;
/// The maximum number of keys. It is less than `STRIDE`, so that the two are always coprime.
pub(crate) const KEYS_MAX: u64 = 100_000_000;

/// The options for the data that is loaded before a benchmark.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct DataArgs {
    /// Number of 16-byte keys to load beforehand
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    pub keys: u64,
    /// Size of each random value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_size: u32,
}

/// The data type in which the keys and values are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// One string per key
    Strings,
    /// Fields of one hash
    Hash,
    /// Members of one set, without the values
    Set,
    /// Members of one sorted set, each with a score, without the values
    Zset,
    /// One hash per key, with the value split over five fields
    Hashes,
}

/// The number of fields in each hash of [`Kind::Hashes`].
const FIELDS: usize = 5;

impl Kind {
    fn request(self, number: u64, size: usize) -> Vec<u8> {
        let key = key(number);
        let value = value_of(number, size);
        match self {
            Kind::Strings => request(&[b"SET", &key, &value]),
            Kind::Hash => request(&[b"HSET", b"hash", &key, &value]),
            Kind::Set => request(&[b"SADD", b"set", &key]),
            Kind::Zset => request(&[b"ZADD", b"zset", number.to_string().as_bytes(), &key]),
            Kind::Hashes => {
                let mut words = vec![b"HSET".as_slice(), &key];
                let parts = value.chunks(size.div_ceil(FIELDS));
                for (field, part) in [b"a", b"b", b"c", b"d", b"e"].iter().zip(parts) {
                    words.extend([field.as_slice(), part]);
                }
                request(&words)
            }
        }
    }

    /// The number of top-level keys after `data` has been loaded.
    pub(crate) fn keys(self, data: DataArgs) -> u64 {
        match self {
            Kind::Strings | Kind::Hashes => data.keys,
            Kind::Hash | Kind::Set | Kind::Zset => 1,
        }
    }
}

/// Sets each key once, as a string, in a scattered order.
pub(crate) async fn fill(target: &Target, name: &str, data: DataArgs) -> anyhow::Result<()> {
    fill_as(Kind::Strings, target, name, data).await
}

/// Like [`fill`], with MSET, for a server that syncs once for each command. Progress is counted in
/// groups of keys.
pub(crate) async fn fill_in_groups(
    target: &Target,
    name: &str,
    data: DataArgs,
) -> anyhow::Result<()> {
    let groups = data.keys.div_ceil(GROUP_KEYS);
    let set_group = |group| {
        let numbers = (group..data.keys).step_by(groups as usize);
        let pair = |number| {
            [
                key(number).to_vec(),
                value_of(number, data.value_size as usize),
            ]
        };
        let pairs: Vec<_> = numbers.flat_map(pair).collect();

        let mut words = vec![b"MSET".as_slice()];
        words.extend(pairs.iter().map(Vec::as_slice));
        request(&words)
    };
    fill_with(
        target,
        &format!("{name}, in groups of {GROUP_KEYS}"),
        groups,
        &set_group,
    )
    .await
}

/// Like [`fill`], for any data type.
pub(crate) async fn fill_as(
    kind: Kind,
    target: &Target,
    name: &str,
    data: DataArgs,
) -> anyhow::Result<()> {
    let request = |number| kind.request(number, data.value_size as usize);
    fill_with(target, name, data.keys, &request).await
}

/// Sends one request for each number below `keys`, in a scattered order.
pub(crate) async fn fill_with(
    target: &Target,
    name: &str,
    keys: u64,
    request: &impl Fn(u64) -> Vec<u8>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let done = std::sync::atomic::AtomicU64::new(0);
    let run_connection = |part: u64| {
        let done = &done;
        async move {
            let mut client = Client::connect(target).await?;
            let mut start = part * BATCH;
            while start < keys {
                let end = (start + BATCH).min(keys);
                let mut batch = Vec::new();
                for n in start..end {
                    batch.extend_from_slice(&request(n * STRIDE % keys));
                }
                client.ask_many(&batch, end - start).await?;
                done.fetch_add(end - start, std::sync::atomic::Ordering::Relaxed);
                start += BATCH * CONNECTIONS;
            }
            anyhow::Ok(())
        }
    };

    let all = futures_util::future::try_join_all((0..CONNECTIONS).map(run_connection));
    tokio::pin!(all);
    let mut ticks = tokio::time::interval(Duration::from_secs(2));
    ticks.tick().await;

    loop {
        tokio::select! {
            result = &mut all => {
                result.map_err(|error| explain(error, name))?;
                progress!("{name}: {keys} keys written in {:.1} s", started.elapsed().as_secs_f64());
                return Ok(());
            }
            _ = ticks.tick() => {
                let n = done.load(std::sync::atomic::Ordering::Relaxed);
                progress!("{name}: {n} of {keys} keys written");
            }
        }
    }
}

fn explain(error: anyhow::Error, name: &str) -> anyhow::Error {
    if !error.to_string().contains("OOM") {
        return error;
    }
    error.context(format!(
        "{name}: the data does not fit; raise --memory, or load fewer or smaller keys"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_set_once() {
        for keys in [1, 2, 7, 1000, 4096] {
            let mut seen: Vec<u64> = (0..keys).map(|n| n * STRIDE % keys).collect();
            seen.sort_unstable();
            assert!(seen.into_iter().eq(0..keys), "{keys}");
        }
    }
}
