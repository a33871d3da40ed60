//! Decides from a service's samples when its threshold alerts fire and resolve. This module does
//! no I/O and reads no clock.
//!
//! Invariant: only samples are evidence. While they are missing, no alert fires or resolves.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::rule::{AlertMetric, AlertRule};
use crate::metrics_history::Metric;
use crate::metrics_history::metric::Reading;

/// How long a value must stay within its threshold before the alert resolves. This keeps a value
/// that hovers around the threshold from raising a series of events.
const RESOLVE_DELAY: Duration = Duration::from_secs(60);
/// Replaces [`RESOLVE_DELAY`] while the samples lack the metric. For example, an idle service has
/// no hit ratio.
const IDLE_RESOLVE_DELAY: Duration = Duration::from_secs(300);
/// The longest time between two samples that count as consecutive. It allows for a failover.
const GAP_MAX: Duration = Duration::from_secs(30);
/// The number of samples over which a ratio is computed, which is about a minute.
const WINDOW_LEN: usize = 12;
/// The fewest lookups in those samples that give a meaningful ratio.
const LOOKUPS_MIN: f64 = 20.0;

/// A service's latest consecutive samples.
#[derive(Default)]
pub(super) struct Window(VecDeque<(Instant, Reading)>);

impl Window {
    pub(super) fn is_current(&self, now: Instant) -> bool {
        self.0
            .back()
            .is_some_and(|(at, _)| now.duration_since(*at) <= GAP_MAX)
    }

    pub(super) fn push(&mut self, now: Instant, reading: Reading) {
        if self.0.len() == WINDOW_LEN {
            self.0.pop_front();
        }
        self.0.push_back((now, reading));
    }

    /// The metric's current value, in the unit of its thresholds.
    pub(super) fn value(&self, metric: AlertMetric) -> Option<f64> {
        let (_, latest) = self.0.back()?;
        match metric {
            // A tiered service always fills its memory, so only its capacity says how full it is.
            AlertMetric::Memory => latest.value(Metric::UsedCapacity).or_else(|| {
                Some(100.0 * latest.value(Metric::UsedMemory)? / latest.value(Metric::Maxmemory)?)
            }),
            AlertMetric::Evictions => latest.value(Metric::Evictions),
            AlertMetric::Lag => latest.value(Metric::Lag),
            AlertMetric::Connections => latest.value(Metric::Connections),
            AlertMetric::HitRatio => self.mean(Metric::HitRate),
            AlertMetric::DiskReads => self.mean(Metric::DiskReads),
            AlertMetric::DiskLatency => Some(self.mean(Metric::DiskReadLatency)? / 1000.0),
        }
    }

    /// The mean over all lookups of the window, if there were enough.
    fn mean(&self, metric: Metric) -> Option<f64> {
        let samples = self.0.iter();
        let all = samples.fold(Reading::default(), |all, (_, next)| all.merge(next));
        all.value(metric)
            .filter(|_| all.weight(metric) >= LOOKUPS_MIN)
    }

    pub(super) fn is_tiered(&self) -> bool {
        let latest = self.0.back();
        latest.is_some_and(|(_, reading)| reading.value(Metric::UsedCapacity).is_some())
    }
}

/// A rule and the state of its alert.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Tracker {
    pub rule: AlertRule,
    pub firing_since_ms: Option<i64>,
    /// Whether the latest sample crossed the threshold, and since when the samples have been on
    /// that side of it.
    #[serde(skip)]
    pub streak: Option<(bool, Instant)>,
}

impl Tracker {
    pub(super) fn new(rule: AlertRule) -> Tracker {
        Tracker {
            rule,
            firing_since_ms: None,
            streak: None,
        }
    }

    /// Records a sample's value, and returns whether the alert is due to fire or, if it is firing,
    /// to resolve.
    pub(super) fn observe(&mut self, now: Instant, value: Option<f64>) -> bool {
        let crossed = value.is_some_and(|value| self.rule.is_crossed_by(value));
        let since = match self.streak {
            Some((before, since)) if before == crossed => since,
            _ => now,
        };
        self.streak = Some((crossed, since));

        let delay = match (self.firing_since_ms, crossed) {
            (None, true) => Duration::from_secs(self.rule.duration_s),
            (Some(_), false) if value.is_some() => RESOLVE_DELAY,
            (Some(_), false) => IDLE_RESOLVE_DELAY,
            _ => return false,
        };
        now.duration_since(since) >= delay
    }
}
