//! Loads a server with keys whose values can be recomputed later.

use std::time::{Duration, Instant};

use clap::ValueEnum;

use super::client::{Client, Target, request};
use super::workload::{key, value_of};

/// Keys sent at once on a connection.
const BATCH: u64 = 128;
/// Connections that fill.
const CONNECTIONS: u64 = 8;
/// Coprime to every number of keys up to its own size: multiplied by it, the keys come in no order.
const STRIDE: u64 = 1_000_000_007;
/// The most keys, so that `STRIDE` is coprime to every number of them.
pub const KEYS_MAX: u64 = 100_000_000;

/// What a server is filled with.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Wanted {
    /// Number of 16-byte keys to load beforehand
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    pub keys: u64,
    /// Size of each random value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_size: u32,
}

/// As what the keys and values are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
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

/// Fields of a small hash.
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

    /// How many keys the server has then.
    pub fn keys(self, wanted: Wanted) -> u64 {
        match self {
            Kind::Strings | Kind::Hashes => wanted.keys,
            Kind::Hash | Kind::Set | Kind::Zset => 1,
        }
    }
}

/// SETs keys 0 to `keys` - 1, each once, in no order.
///
/// # Errors
/// When one is refused.
pub async fn fill(target: &Target, name: &str, wanted: Wanted) -> anyhow::Result<()> {
    fill_as(Kind::Strings, target, name, wanted).await
}

/// The same with keys and values as another kind of data.
///
/// # Errors
/// The same.
pub async fn fill_as(
    kind: Kind,
    target: &Target,
    name: &str,
    wanted: Wanted,
) -> anyhow::Result<()> {
    let request = |number| kind.request(number, wanted.value_size as usize);
    fill_with(target, name, wanted.keys, &request).await
}

/// Sends one request for each number below `keys`, in no order.
pub async fn fill_with(
    target: &Target,
    name: &str,
    keys: u64,
    request: &impl Fn(u64) -> Vec<u8>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let done = std::sync::atomic::AtomicU64::new(0);
    let one = |part: u64| {
        let done = &done;
        async move {
            let mut client = Client::connect(target).await?;
            let mut at = part * BATCH;
            while at < keys {
                let until = (at + BATCH).min(keys);
                let mut batch = Vec::new();
                for n in at..until {
                    batch.extend_from_slice(&request(n * STRIDE % keys));
                }
                client.ask_many(&batch, until - at).await?;
                done.fetch_add(until - at, std::sync::atomic::Ordering::Relaxed);
                at += BATCH * CONNECTIONS;
            }
            anyhow::Ok(())
        }
    };
    let all = futures_util::future::try_join_all((0..CONNECTIONS).map(one));
    tokio::pin!(all);
    let mut ticks = tokio::time::interval(Duration::from_secs(2));
    ticks.tick().await;
    loop {
        tokio::select! {
            ended = &mut all => {
                ended?;
                progress!("{name}: {keys} keys set in {:.1} s", began.elapsed().as_secs_f64());
                return Ok(());
            }
            _ = ticks.tick() => {
                let n = done.load(std::sync::atomic::Ordering::Relaxed);
                progress!("{name}: {n} of {keys} keys set");
            }
        }
    }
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
