//! Measures what a key on disk costs: its memory, and how a restart depends on its value's size.

use anyhow::Context;
use serde_json::{Value, json};

use super::{Args, Limited};
use crate::client::request;
use crate::cluster::READY_TIMEOUT;
use crate::fill::{self, DataArgs};
use crate::goal::Goal;
use crate::pairs::order;
use crate::poll_until;
use crate::restart::{ExpectedValues, restart_pontoon};
use crate::stats::{Spread, rounded};
use crate::workdir::Scratch;
use crate::workload::{long_key, value_of};

/// The values of the second restart are this many times larger.
const LARGER: u32 = 10;
const BYTES_GOAL: Goal = Goal::AtMost(100.0);
const RESTART_GOAL: Goal = Goal::AtMost(1.3);
/// The number of values that must be served after a restart.
const GETS: u32 = 100;

pub(super) struct Figures {
    keys: u64,
    bytes: f64,
    /// The median time of a restart with the smaller values, and the ratio of the larger ones to
    /// it.
    restart_seconds: f64,
    restart_ratio: Spread,
}

impl Figures {
    pub(super) fn text(&self) -> String {
        format!(
            "Memory per key on disk, with a 36-byte name: {:.0} bytes ({})\n\
             Restart with {} keys: {:.2} s; with values {LARGER} times larger: {} times as long ({})",
            self.bytes,
            BYTES_GOAL.text(self.bytes),
            self.keys,
            self.restart_seconds,
            self.restart_ratio.text(),
            RESTART_GOAL.text(self.restart_ratio.median)
        )
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "keys": self.keys,
            "bytes": rounded(self.bytes),
            "bytes_target": BYTES_GOAL.json(self.bytes),
            "restart_s": rounded(self.restart_seconds),
            "restart_ratio": self.restart_ratio.json(),
            "restart_target": RESTART_GOAL.json(self.restart_ratio.median),
        })
    }
}

pub(super) async fn measure(args: &Args, scratch: &Scratch) -> anyhow::Result<Figures> {
    // With the larger values, the keys take as much as the data of the other rows.
    let small = args.data(args.pontoon.memory * args.data_percent / 100 / u64::from(LARGER));
    let large = DataArgs {
        value_size: small.value_size * LARGER,
        ..small
    };
    let bytes = bytes_per_key(args, scratch, small).await?;

    let mut sides = Vec::new();
    for (name, data) in [("large-values", large), ("small-values", small)] {
        let service = Limited::start(args, &scratch.path.join(name), true).await?;
        fill::fill(&service.pontoon.leader()?.1, name, data).await?;
        sides.push((service, data));
    }

    let mut seconds = [Vec::new(), Vec::new()];
    for pair in 0..args.schedule.pairs {
        progress!("restart: pair {} of {}", pair + 1, args.schedule.pairs);
        for side in order(pair) {
            let (Limited { pontoon, .. }, data) = &sides[side];
            pontoon.wait_settled().await?;
            let expected = ExpectedValues::sample(*data, GETS, pair.into());
            seconds[side].push(restart_pontoon(pontoon, &pontoon.leader()?.1, &expected).await?);
        }
    }

    let [large, small_seconds] = seconds;
    let pairs = large.into_iter().zip(small_seconds.iter().copied());
    Ok(Figures {
        keys: small.keys,
        bytes,
        restart_ratio: Spread::of_ratios(pairs).context("nothing was measured")?,
        restart_seconds: Spread::of(small_seconds).map_or(0.0, |spread| spread.median),
    })
}

/// Returns the `used_memory` of one key whose value is on disk.
async fn bytes_per_key(args: &Args, scratch: &Scratch, data: DataArgs) -> anyhow::Result<f64> {
    let service = Limited::start(args, &scratch.path.join("per-key"), true).await?;
    let mut client = service.client().await?;
    let empty = client.info_number("used_memory").await?;

    client.config_set("debug-cool-values", "idle").await?;
    let set = |n| request(&[b"SET", &long_key(n), &value_of(n, data.value_size as usize)]);
    fill::fill_with(&service.pontoon.leader()?.1, "per key", data.keys, &set).await?;
    poll_until("all values to leave memory", 10 * READY_TIMEOUT, || async {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let on_disk = service.client().await?.info_number("keys_on_disk").await?;
        Ok((on_disk == data.keys).then_some(()))
    })
    .await?;

    let used = client.info_number("used_memory").await?;
    Ok(used.saturating_sub(empty) as f64 / data.keys as f64)
}
