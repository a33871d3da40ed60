//! Compares the memory that a key takes in Pontoon and in Valkey, for common shapes of cached data.
//!
//! New servers are started for each shape. The result is the growth in memory since the server was
//! empty, divided by the number of keys, so it includes buffers that stay allocated after loading.

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print, table};

use super::client::{Client, request};
use super::cluster::{self, Pontoon};
use super::fill;
use super::pairs::Server;
use super::process::resident;
use super::redis::Redis;
use super::stats::rounded;
use super::valkey_args::ValkeyArgs;
use super::workload::{TTL_SECONDS, value_of};

/// Compare memory per key with Valkey, for common shapes of data
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench per-key
  pontoon bench per-key --shape counter,hash --keys 500000 --output json")]
pub(crate) struct Args {
    /// Shapes to measure [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    shape: Vec<KeyShape>,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..=fill::KEYS_MAX))]
    keys: u64,
    /// Idle time before memory is measured, in seconds
    #[arg(long, value_name = "S", default_value_t = 15, value_parser = clap::value_parser!(u64).range(0..=600))]
    settle: u64,
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    common: ValkeyArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum KeyShape {
    /// An 18-byte key, a 37-byte value and a TTL
    Small,
    /// A 36-byte key, a 224-byte value and a TTL
    Median,
    /// A 44-byte key, an integer and a TTL
    Counter,
    /// A 16-byte key and a 100-byte value
    Plain,
    /// A 24-byte key and a hash of four fields of up to 12 bytes
    Hash,
    /// A 24-byte key and a sorted set of three 13-byte members
    Zset,
    /// A 24-byte key and a list of three 16-byte items
    List,
}

impl KeyShape {
    /// The request that creates the key with this number.
    fn request(self, number: u64) -> Vec<u8> {
        let key = |len: usize| format!("key:{number:0digits$}", digits = len - 4).into_bytes();
        let value = |len| value_of(number, len);
        let items = |len| [0, 1, 2].map(|item| value_of(number * 3 + item, len));
        let count = (number % 1000).to_string().into_bytes();

        match self {
            Self::Small => request(&[b"SET", &key(18), &value(37), b"EX", TTL_SECONDS]),
            Self::Median => request(&[b"SET", &key(36), &value(224), b"EX", TTL_SECONDS]),
            Self::Counter => request(&[b"SET", &key(44), &count, b"EX", TTL_SECONDS]),
            Self::Plain => request(&[b"SET", &key(16), &value(100)]),
            Self::Hash => {
                let [name, token, _] = items(12);
                request(&[
                    b"HSET",
                    &key(24),
                    b"name",
                    &name,
                    b"token",
                    &token,
                    b"role",
                    b"viewer",
                    b"visits",
                    &count,
                ])
            }
            Self::Zset => {
                let [first, second, third] = items(13);
                request(&[b"ZADD", &key(24), b"1", &first, b"2", &second, b"3", &third])
            }
            Self::List => {
                let [first, second, third] = items(16);
                request(&[b"RPUSH", &key(24), &first, &second, &third])
            }
        }
    }
}

/// A server's memory use in bytes, as reported by the kernel and by the server's INFO.
struct Usage {
    resident: f64,
    used_memory: f64,
}

impl Usage {
    async fn of(server: &Server<'_>) -> anyhow::Result<Usage> {
        let pid = server.pids()?.pop().context("the server has stopped")?;
        let mut client = Client::connect(&server.target()?).await?;
        Ok(Usage {
            used_memory: client.info_number("used_memory").await? as f64,
            resident: resident(pid)?.0 as f64,
        })
    }

    fn json(&self) -> serde_json::Value {
        json!({ "resident": rounded(self.resident), "used_memory": rounded(self.used_memory) })
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let shapes = match args.shape.as_slice() {
        [] => KeyShape::value_variants(),
        chosen => chosen,
    };
    let header = ["", "resident", "valkey", "ratio", "used_memory", "valkey"];
    let mut cells = vec![header.map(String::from).to_vec()];
    let mut rows = Vec::new();
    let mut version = String::new();

    for &shape in shapes {
        let name = format!("{shape:?}").to_lowercase();
        let scratch = args.common.io.scratch()?;
        let mut peer = Redis::start(
            &args.common.valkey_server,
            &scratch.create_dir("peer")?,
            None,
        )
        .await?;
        let pontoon =
            Pontoon::start(&scratch.path.join("pontoon"), Plan::Hobbyist, &args.pontoon).await?;
        version = peer.version().await?;

        progress!("shape {name}");
        let (ours, valkey) = tokio::try_join!(
            measure(args, shape, "pontoon", Server::Pontoon(&pontoon)),
            measure(args, shape, "valkey", Server::Peer(&mut peer)),
        )?;

        let ratio = ours.resident / valkey.resident;
        rows.push(json!({
            "shape": name, "pontoon": ours.json(), "valkey": valkey.json(), "ratio": rounded(ratio),
        }));
        cells.push(vec![
            name,
            format!("{:.0}", ours.resident),
            format!("{:.0}", valkey.resident),
            format!("{ratio:.2}"),
            format!("{:.0}", ours.used_memory),
            format!("{:.0}", valkey.used_memory),
        ]);
    }

    let keys = args.keys;
    print(
        args.common.io.output,
        || {
            format!(
                "Bytes per key with {keys} keys, beside Valkey {version}\n\n{}",
                table(&cells)
            )
        },
        || json!({ "valkey_version": version, "keys": keys, "rows": rows }),
    );
    Ok(ExitStatus::Yes)
}

/// Loads the keys into an empty server, and returns the growth of its memory use per key.
async fn measure(
    args: &Args,
    shape: KeyShape,
    name: &str,
    mut server: Server<'_>,
) -> anyhow::Result<Usage> {
    let target = server.target()?;
    let empty = Usage::of(&server).await?;
    fill::fill_with(&target, name, args.keys, &|number| shape.request(number)).await?;
    server.wait_settled().await?;
    tokio::time::sleep(Duration::from_secs(args.settle)).await;
    let loaded = Usage::of(&server).await?;

    let held = Client::connect(&target).await?.ask(&[b"DBSIZE"]).await?;
    let held = held.as_int().unwrap_or(0).cast_unsigned();
    ensure!(
        held == args.keys,
        "{name} holds {held} of {} keys; raise --memory",
        args.keys
    );
    Ok(Usage {
        resident: (loaded.resident - empty.resident) / args.keys as f64,
        used_memory: (loaded.used_memory - empty.used_memory) / args.keys as f64,
    })
}
