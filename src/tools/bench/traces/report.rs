//! Computes and formats the results for one trace. A run is compared only with runs from the same
//! repetition.
//!
//! - Misses count over the whole trace, including the first use of each key.
//! - An estimated hit ratio is compared with the measured one over the second half of the trace,
//!   when the caches are warm.
//! - The loss of hit ratio after a failover is measured until the cache that had no failover has
//!   inserted as many keys as it holds. A longer window would hide the loss in a long trace.

use serde_json::{Value, json};

use pontoon_term::table;

use super::Side;
use super::file::Trace;
use super::replay::{Batch, Estimate, Outcome, Sizes};
use crate::stats::{Spread, rate, rounded};

/// Maximum difference between the key counts of the compared caches, in percent. A larger
/// difference makes the result invalid.
const HELD_TOLERANCE_PERCENT: f64 = 2.0;
const MISS_RATIO_TARGET: f64 = 0.95;
/// Maximum acceptable error of a hit ratio estimate, and maximum acceptable loss of hit ratio after
/// a failover, in percentage points.
const POINTS_TARGET: f64 = 3.0;

pub(super) struct Report<'a> {
    pub trace: &'a Trace,
    pub sizes: Sizes,
    /// The `maxmemory` of `Side::Pontoon`.
    pub maxmemory: u64,
    /// The results of all caches, ordered by repetition.
    pub outcomes: Vec<Outcome>,
}

/// A reported metric and the limit that it should not exceed.
struct Figure {
    field: &'static str,
    title: String,
    /// The metric's median and range over the repetitions. `None` if the metric is undefined in any
    /// run, for example because Pontoon's hit ratio estimator sampled no lookups.
    spread: Option<Spread>,
    at_most: f64,
}

fn miss_percent(batches: &[Batch]) -> f64 {
    let misses: u32 = batches.iter().map(|batch| batch.misses).sum();
    let requests: u32 = batches.iter().map(|batch| batch.requests).sum();
    100.0 * f64::from(misses) / f64::from(requests)
}

impl Outcome {
    fn miss_percent(&self) -> f64 {
        miss_percent(&self.batches)
    }

    fn second_half(&self) -> &[Batch] {
        &self.batches[self.batches.len() / 2..]
    }

    fn warm_hit_percent(&self) -> f64 {
        100.0 - miss_percent(self.second_half())
    }

    /// Returns the mean number of keys in the cache since the first eviction, or the final number
    /// of keys if nothing was evicted.
    fn keys_held(&self) -> f64 {
        let mut inserted = 0;
        let first_eviction = self.batches.iter().position(|batch| {
            inserted += batch.misses;
            batch.held < inserted
        });

        let full = &self.batches[first_eviction.unwrap_or(self.batches.len() - 1)..];
        full.iter().map(|batch| f64::from(batch.held)).sum::<f64>() / full.len() as f64
    }
}

impl Estimate {
    fn hit_percent(self, side: Side) -> f64 {
        let hits = match side {
            Side::Half => self.hits_half,
            Side::Double => self.hits_double,
            _ => f64::NAN,
        };
        100.0 * hits / self.lookups
    }
}

/// Returns the hit ratio that a failover cost, in percentage points. The runs `with` and `without`
/// a failover are compared until the latter has inserted `capacity` keys.
fn failover_loss(without: &[Batch], with: &[Batch], capacity: u64) -> f64 {
    let mut inserted = 0;
    let last = without.iter().position(|batch| {
        inserted += u64::from(batch.misses);
        inserted >= capacity
    });

    let window = last.map_or(without.len(), |last| last + 1);
    miss_percent(&with[..window]) - miss_percent(&without[..window])
}

impl Report<'_> {
    fn runs(&self, side: Side) -> impl Iterator<Item = &Outcome> {
        self.outcomes.iter().filter(move |run| run.side == side)
    }

    fn spread(&self, side: Side, of: impl Fn(&Outcome) -> f64) -> Option<Spread> {
        Spread::of(self.runs(side).map(of))
    }

    fn median(&self, side: Side, of: impl Fn(&Outcome) -> f64) -> f64 {
        self.spread(side, of).map_or(0.0, |spread| spread.median)
    }

    /// Compares each run of `Side::Pontoon` with the run of `other` in the same repetition.
    fn compare(&self, other: Side, of: impl Fn(&Outcome, &Outcome) -> f64) -> Option<Spread> {
        let pairs = self.runs(Side::Pontoon).zip(self.runs(other));
        Spread::of(pairs.map(|(ours, other)| of(ours, other)))
    }

    fn estimated_hit_percent(&self, side: Side) -> Option<Spread> {
        self.spread(Side::Pontoon, |run| run.estimate.hit_percent(side))
    }

    fn rate(&self, side: Side) -> f64 {
        self.trace.keys.len() as f64 / self.median(side, |run| run.seconds)
    }

    fn better_peer(&self) -> Side {
        let misses = |side| self.median(side, Outcome::miss_percent);
        if misses(Side::ValkeyLfu) < misses(Side::ValkeyLru) {
            Side::ValkeyLfu
        } else {
            Side::ValkeyLru
        }
    }

    /// Whether the comparison was fair: both Valkey caches and the failover cluster held as many
    /// keys as `Side::Pontoon`, within `HELD_TOLERANCE_PERCENT`.
    pub(super) fn is_valid(&self) -> bool {
        let held = |side| self.median(side, Outcome::keys_held);
        let percent_more = |side| 100.0 * (held(side) / held(Side::Pontoon) - 1.0);
        [Side::ValkeyLru, Side::ValkeyLfu, Side::Failover]
            .into_iter()
            .all(|side| percent_more(side).abs() <= HELD_TOLERANCE_PERCENT)
    }

    fn figures(&self) -> [Figure; 4] {
        let peer = self.better_peer();
        let misses = Figure {
            field: "miss_ratio",
            title: format!("Misses / {}", peer.name()),
            spread: self.compare(peer, |ours, peer| ours.miss_percent() / peer.miss_percent()),
            at_most: MISS_RATIO_TARGET,
        };

        let error = |field, size: &str, side| Figure {
            field,
            title: format!("Error of the estimate at {size} the memory, points"),
            spread: self.compare(side, |ours, real| {
                (ours.estimate.hit_percent(side) - real.warm_hit_percent()).abs()
            }),
            at_most: POINTS_TARGET,
        };

        let loss = Figure {
            field: "failover_loss_points",
            title: "Loss of hit ratio after a failover, points".into(),
            spread: self.compare(Side::Failover, |without, with| {
                failover_loss(
                    without.second_half(),
                    with.second_half(),
                    self.sizes.capacity,
                )
            }),
            at_most: POINTS_TARGET,
        };
        [
            misses,
            error("half_error_points", "half", Side::Half),
            error("double_error_points", "twice", Side::Double),
            loss,
        ]
    }

    pub(super) fn text(&self) -> String {
        let shown = |spread: Option<Spread>| spread.map_or("-".into(), |spread| spread.text());
        let header = [
            "",
            "keys held",
            "rate/s",
            "misses %",
            "2nd half: hits %",
            "estimated",
        ];
        let mut sides = vec![header.map(String::from).to_vec()];
        sides.extend(Side::ALL.map(|side| {
            vec![
                side.name().into(),
                format!("{:.0}", self.median(side, Outcome::keys_held)),
                rate(self.rate(side)),
                shown(self.spread(side, Outcome::miss_percent)),
                format!("{:.2}", self.median(side, Outcome::warm_hit_percent)),
                shown(self.estimated_hit_percent(side)),
            ]
        }));

        let figures = self.figures().map(|figure| {
            let target = format!("target at most {}", figure.at_most);
            vec![figure.title, shown(figure.spread), target]
        });
        let mut text = format!(
            "{}: {} requests, {} distinct keys, room for {}\n{}\n\n{}",
            self.trace.name,
            self.trace.keys.len(),
            self.trace.distinct,
            self.sizes.capacity,
            table(&sides),
            table(&figures)
        );

        if !self.is_valid() {
            text +=
                &format!("\nINVALID: the keys held differ by more than {HELD_TOLERANCE_PERCENT} %");
        }
        text
    }

    pub(super) fn json(&self) -> Value {
        let shown = |spread: Option<Spread>| spread.map(|spread| spread.json());
        let sides = Side::ALL.map(|side| {
            json!({
                "side": side.name(),
                "keys_held": shown(self.spread(side, Outcome::keys_held)),
                "rate": rounded(self.rate(side)),
                "miss_percent": shown(self.spread(side, Outcome::miss_percent)),
                "second_half_hit_percent": shown(self.spread(side, Outcome::warm_hit_percent)),
                "estimated_hit_percent": shown(self.estimated_hit_percent(side)),
                "retries": self.runs(side).map(|run| run.retries).sum::<u32>(),
            })
        });

        let mut json = json!({
            "trace": self.trace.name,
            "requests": self.trace.keys.len(),
            "distinct_keys": self.trace.distinct,
            "capacity": self.sizes.capacity,
            "value_size": self.sizes.value_len,
            "maxmemory": self.maxmemory,
            "sides": sides,
            "better_peer": self.better_peer().name(),
            "sound": self.is_valid(),
        });
        for figure in self.figures() {
            json[figure.field] = json!(shown(figure.spread));
            json["targets"][figure.field] = json!({ "at_most": figure.at_most });
        }
        json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a result with four batches of 1,000 requests. Eviction starts in the second batch.
    fn outcome(side: Side, misses: [u32; 4]) -> Outcome {
        let mut batches = misses.map(|misses| Batch {
            requests: 1000,
            misses,
            held: 200,
        });
        batches[0].held = misses[0];
        Outcome {
            side,
            batches: batches.to_vec(),
            estimate: Estimate {
                lookups: 100.0,
                hits_half: 68.0,
                hits_double: 91.0,
            },
            seconds: 1.0,
            retries: 0,
        }
    }

    #[test]
    fn each_figure_compares_its_own_runs_and_window() {
        let trace = Trace {
            name: "test".into(),
            keys: vec![0; 4000],
            distinct: 1000,
        };
        let mut report = Report {
            trace: &trace,
            sizes: Sizes::for_capacity(200),
            maxmemory: 0,
            outcomes: vec![
                outcome(Side::ValkeyLru, [100, 400, 400, 400]),
                outcome(Side::ValkeyLfu, [100, 300, 300, 300]),
                outcome(Side::Pontoon, [100, 400, 200, 200]),
                outcome(Side::Half, [100, 500, 300, 300]),
                outcome(Side::Double, [100, 200, 100, 100]),
                outcome(Side::Failover, [100, 400, 250, 200]),
            ],
        };

        let medians = report
            .figures()
            .map(|figure| rounded(figure.spread.unwrap().median));
        assert_eq!(medians, [0.9, 2.0, 1.0, 5.0]);
        assert_eq!(report.outcomes[0].keys_held(), 200.0);
        assert!(report.is_valid());

        report.outcomes[0].batches[3].held = 170;
        assert!(report.text().contains("INVALID"));

        report.outcomes[2].estimate = Estimate::default();
        assert!(report.json()["half_error_points"].is_null());
    }
}
