//! Replays requests as a cache-aside client would: a GET, and a SET if it misses.
//!
//! - Requests are pipelined in batches, to save CPU time. Each access in the trace is exactly one
//!   GET. If a key occurs twice in a batch and misses, its second GET is sent after the SET.
//! - A batch has at most a fiftieth as many keys as the cache holds, so reordering requests within
//!   a batch hardly affects eviction.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use pontoon_common::input::MIB;
use pontoon_resp::{Value, put_request};

use super::Side;
use super::sizer::Sizer;
use crate::client::{Client, Target};
use crate::nodes::Nodes;
use crate::redis::Redis;
use crate::workload::{TTL_SECONDS, key};

const BATCH_LEN_MAX: u64 = 64;
const VALUE_LEN_MIN: u64 = 224;
/// Maximum number of retries of failed batches in one run. A batch can fail when a busy machine
/// causes an unplanned election.
const RETRIES_MAX: u32 = 5;
/// Number of keys that `calibrate` inserts, as a multiple of the cache's capacity.
const CALIBRATION_TURNOVERS: u32 = 4;

/// The cache capacity, value length and batch length used for every replay of one trace.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    /// The number of keys that a cache has room for.
    pub capacity: u64,
    pub value_len: u64,
    batch_len: usize,
}

impl Sizes {
    pub(super) fn for_capacity(capacity: u64) -> Sizes {
        Sizes {
            capacity,
            // An empty node already counts 512 KiB toward `maxmemory`. Make the values total about
            // 1 MiB or more, so that the run with half the memory still has room for keys.
            value_len: VALUE_LEN_MIN.max(MIB / capacity),
            batch_len: (capacity / 50).clamp(1, BATCH_LEN_MAX) as usize,
        }
    }

    /// Returns the approximate memory use of one key and its value, in Pontoon or Valkey.
    pub(super) fn bytes_per_key(self) -> u64 {
        self.value_len + 64
    }
}

pub(super) enum Cache {
    Pontoon(Nodes),
    Valkey(Redis),
}

/// The result of one batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Batch {
    pub requests: u32,
    pub misses: u32,
    /// The number of keys in the cache after the batch.
    pub held: u32,
}

/// The INFO counters from which Pontoon estimates its hit ratio at half and at twice the memory.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Estimate {
    pub lookups: f64,
    pub hits_half: f64,
    pub hits_double: f64,
}

impl Estimate {
    /// Reads the counters from INFO, and returns how much they have grown since `earlier`.
    async fn since(earlier: Estimate, client: &mut Client) -> anyhow::Result<Estimate> {
        let mut read = async |field| client.info_number(field).await.map(|count| count as f64);
        Ok(Estimate {
            lookups: read("hit_estimate_lookups").await? - earlier.lookups,
            hits_half: read("hit_estimate_hits_half").await? - earlier.hits_half,
            hits_double: read("hit_estimate_hits_double").await? - earlier.hits_double,
        })
    }
}

/// The result of replaying a trace against one cache.
#[derive(Debug)]
pub(super) struct Outcome {
    pub side: Side,
    pub batches: Vec<Batch>,
    /// The growth of the hit ratio estimator's counters over the second half of the trace. Only set
    /// for `Side::Pontoon`.
    pub estimate: Estimate,
    pub seconds: f64,
    pub retries: u32,
}

/// The state that all runs of a trace share.
pub(super) struct Replay<'a> {
    pub keys: &'a [u32],
    pub sizes: Sizes,
    pub rate: u32,
    /// The number of requests that all runs have sent so far.
    pub sent: Cell<usize>,
}

impl Replay<'_> {
    /// Replays the trace against one cache. Halfway through, `Side::Failover` kills its primary and
    /// `Side::Pontoon` starts measuring its hit ratio estimates.
    pub(super) async fn run(
        &self,
        cache: &mut Cache,
        side: Side,
        repetition: u64,
    ) -> anyhow::Result<Outcome> {
        let target = match cache {
            Cache::Pontoon(nodes) => nodes.primary(),
            Cache::Valkey(valkey) => valkey.target(),
        };
        let mut session = Session::connect(target, self.sizes, repetition).await?;
        let mut sizer = Sizer::new(self.sizes);
        let mut estimate = Estimate::default();
        let mut batches = Vec::new();

        let chunks = self.keys.chunks(self.sizes.batch_len);
        let middle = chunks.len() / 2;
        let mut pace =
            tokio::time::interval(Duration::from_secs(self.sizes.batch_len as u64) / self.rate);
        let started = Instant::now();

        for (index, keys) in chunks.enumerate() {
            pace.tick().await;
            batches.push(match cache {
                Cache::Valkey(_) => {
                    let batch = session.send(keys).await?;
                    sizer.adjust(&mut session.client, batch).await?;
                    batch
                }
                Cache::Pontoon(nodes) => {
                    if index == middle && side == Side::Pontoon {
                        estimate = Estimate::since(estimate, &mut session.client).await?;
                    }
                    if index == middle && side == Side::Failover {
                        nodes.fail_over().await?;
                        session.client = Client::connect(nodes.primary()).await?;
                        pace.reset();
                    }
                    session.send_with_retries(keys, nodes).await?
                }
            });
            self.sent.set(self.sent.get() + keys.len());
        }

        if side == Side::Pontoon {
            estimate = Estimate::since(estimate, &mut session.client).await?;
        }
        Ok(Outcome {
            side,
            batches,
            estimate,
            seconds: started.elapsed().as_secs_f64(),
            retries: session.retries,
        })
    }
}

/// Returns the `maxmemory` at which a server that is evicting holds `sizes.capacity` keys.
pub(super) async fn calibrate(target: &Target, sizes: Sizes) -> anyhow::Result<u64> {
    let mut session = Session::connect(target, sizes, 0).await?;
    let mut sizer = Sizer::new(sizes);

    let keys: Vec<u32> = (0..CALIBRATION_TURNOVERS * sizes.capacity as u32).collect();
    for keys in keys.chunks(sizes.batch_len) {
        let batch = session.send(keys).await?;
        sizer.adjust(&mut session.client, batch).await?;
    }
    sizer
        .maxmemory
        .context("Pontoon does not have enough memory; lower --capacity")
}

/// A cache-aside client.
struct Session {
    client: Client,
    /// An offset that is added to each key's number. It gives each repetition different key names,
    /// so that a server does not sample the same keys every time.
    key_offset: u64,
    value: Vec<u8>,
    retries: u32,
}

impl Session {
    async fn connect(target: &Target, sizes: Sizes, repetition: u64) -> anyhow::Result<Session> {
        Ok(Session {
            client: Client::connect(target).await?,
            key_offset: repetition << 32,
            value: vec![b'v'; sizes.value_len as usize],
            retries: 0,
        })
    }

    async fn send_with_retries(
        &mut self,
        keys: &[u32],
        nodes: &mut Nodes,
    ) -> anyhow::Result<Batch> {
        loop {
            match self.send(keys).await {
                Err(error) if self.retries < RETRIES_MAX => {
                    progress!("repeating a batch: {error:#}")
                }
                result => return result,
            }

            self.retries += 1;
            nodes.find_primary().await?;
            self.client = Client::connect(nodes.primary()).await?;
        }
    }

    /// Replays one batch of requests. This usually takes two round trips: one with the first GET of
    /// each key, and one with the SETs for the misses and the GETs of repeated keys.
    async fn send(&mut self, keys: &[u32]) -> anyhow::Result<Batch> {
        let (mut gets, mut repeats) = split_repeats(keys);
        let mut sets = Vec::new();
        let mut batch = Batch {
            requests: keys.len() as u32,
            misses: 0,
            held: 0,
        };

        while !(gets.is_empty() && sets.is_empty()) {
            let (missed, held) = self.exchange(&sets, &gets).await?;
            // If several GETs of the same key missed in this pipeline, count only one miss.
            sets = split_repeats(&missed).0;
            gets = std::mem::take(&mut repeats);
            batch.misses += sets.len() as u32;
            batch.held = held;
        }
        Ok(batch)
    }

    /// Sends the SETs and then the GETs in one pipeline. Returns the keys of the GETs that missed,
    /// and the number of keys in the cache afterwards.
    async fn exchange(&mut self, sets: &[u32], gets: &[u32]) -> anyhow::Result<(Vec<u32>, u32)> {
        let name = |number: &u32| key(self.key_offset + u64::from(*number));
        let mut requests = Vec::new();
        let mut put = |words: &[&[u8]]| put_request(&mut requests, words);
        for number in sets {
            put(&[b"SET", &name(number), &self.value, b"EX", TTL_SECONDS]);
        }
        for number in gets {
            put(&[b"GET", &name(number)]);
        }
        put(&[b"DBSIZE"]);

        let replies = self
            .client
            .answers(&requests, sets.len() + gets.len() + 1)
            .await?;
        for reply in &replies {
            if let Value::Error(error) = reply {
                bail!("a request failed: {error}");
            }
        }

        let missed = gets
            .iter()
            .zip(&replies[sets.len()..])
            .filter_map(|(number, reply)| matches!(reply, Value::Null).then_some(*number));
        let held = replies
            .last()
            .and_then(Value::as_int)
            .context("DBSIZE did not return a number")?;
        Ok((missed.collect(), held.try_into()?))
    }
}

/// Separates the first use of each key from its later uses.
fn split_repeats(keys: &[u32]) -> (Vec<u32>, Vec<u32>) {
    let mut first = Vec::with_capacity(keys.len());
    let mut repeats = Vec::new();
    for key in keys {
        if first.contains(key) {
            repeats.push(*key);
        } else {
            first.push(*key);
        }
    }
    (first, repeats)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_follow_the_first_uses_and_none_is_dropped() {
        let (first, repeats) = split_repeats(&[5, 3, 5, 5, 8, 3]);
        assert_eq!(first, [5, 3, 8]);
        assert_eq!(repeats, [5, 5, 3]);
    }
}
