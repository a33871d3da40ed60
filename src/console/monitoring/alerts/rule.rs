//! Alert rules: the metrics that can have a threshold, and the valid thresholds and durations.
//!
//! Invariant: a rule that passes [`AlertRule::check`] has a threshold that its metric can cross.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};
use strum::{IntoStaticStr, VariantArray};
use utoipa::ToSchema;

use pontoon_common::input;
use pontoon_console_provisioning::Error;

/// The duration of a rule that specifies none, in seconds.
pub const DEFAULT_DURATION_S: u64 = 60;
/// The longest duration of a rule, in seconds.
const DURATION_MAX_S: u64 = 24 * 3600;
/// The largest threshold of a metric that is not a percentage.
const THRESHOLD_MAX: f64 = 1e9;

/// A metric that can have an alert threshold.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    ToSchema,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum AlertMetric {
    Memory,
    Evictions,
    HitRatio,
    Lag,
    Connections,
    DiskReads,
    DiskLatency,
}

impl<'de> Deserialize<'de> for AlertMetric {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mut all = Self::VARIANTS.iter().copied();
        all.find(|metric| input::same(metric.name(), &text))
            .ok_or_else(|| {
                serde::de::Error::custom(format!(
                    "invalid metric {text:?}: use memory, evictions, hit_ratio, lag, connections, \
                     disk_reads or disk_latency"
                ))
            })
    }
}

impl AlertMetric {
    /// The metric's name in the API and in forms.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The metric's name in messages.
    pub fn label(self) -> &'static str {
        match self {
            Self::Memory => "memory usage",
            Self::Evictions => "evictions",
            Self::HitRatio => "hit ratio",
            Self::Lag => "replication lag",
            Self::Connections => "connections",
            Self::DiskReads => "reads from disk",
            Self::DiskLatency => "disk read latency",
        }
    }

    /// Whether only a tiered service has this metric.
    pub(super) fn needs_tiering(self) -> bool {
        matches!(self, Self::DiskReads | Self::DiskLatency)
    }

    /// The side of the threshold on which the alert fires.
    pub fn direction(self) -> &'static str {
        if self == Self::HitRatio {
            "below"
        } else {
            "above"
        }
    }

    /// The text that follows a value.
    fn unit(self) -> &'static str {
        match self {
            Self::Memory | Self::HitRatio | Self::DiskReads => "%",
            Self::DiskLatency => " ms",
            Self::Evictions => "/s",
            Self::Lag => " entries",
            Self::Connections => "",
        }
    }

    /// Formats a measured value with its unit and at most two decimals.
    pub fn format(self, value: f64) -> String {
        format!("{}{}", (value * 100.0).round() / 100.0, self.unit())
    }

    /// Parses and checks a threshold, which may be followed by the metric's unit.
    pub fn parse_threshold(self, text: &str) -> Result<f64, Error> {
        let number = input::trim(text).to_lowercase().replace('_', "");
        let number = number.strip_suffix(self.unit().trim()).unwrap_or(&number);
        let threshold = number.trim().parse().unwrap_or(f64::NAN);
        self.check_threshold(threshold, text)?;
        Ok(threshold)
    }

    fn check_threshold(self, threshold: f64, text: &str) -> Result<(), Error> {
        let expected = match self {
            Self::Memory | Self::DiskReads if !(0.0..100.0).contains(&threshold) => {
                "a percentage below 100"
            }
            Self::HitRatio if !(f64::MIN_POSITIVE..=100.0).contains(&threshold) => {
                "a percentage above 0 and up to 100"
            }
            _ if !(0.0..=THRESHOLD_MAX).contains(&threshold) => "a number from 0 to one billion",
            _ => return Ok(()),
        };
        let label = self.label();
        Err(Error::Invalid(format!(
            "invalid threshold {text:?} for {label}: use {expected}"
        )))
    }
}

/// The condition under which an alert fires.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertRule {
    /// The metric to watch.
    pub metric: AlertMetric,
    /// Percent for `memory`, `hit_ratio` and `disk_reads`, keys per second for `evictions`, log
    /// entries for `lag`, clients for `connections`, and milliseconds for `disk_latency`.
    /// `hit_ratio` fires below it, and the others above it.
    pub threshold: f64,
    /// How long the threshold must be crossed, from 0 to 86400 seconds; 60 by default.
    #[serde(default = "default_duration_s")]
    pub duration_s: u64,
}

fn default_duration_s() -> u64 {
    DEFAULT_DURATION_S
}

impl AlertRule {
    pub fn check(&self) -> Result<(), Error> {
        self.metric
            .check_threshold(self.threshold, &self.threshold.to_string())?;
        if self.duration_s > DURATION_MAX_S {
            let duration = format_duration(self.duration_s);
            return Err(Error::Invalid(format!(
                "invalid duration {duration}: use 0 to 24 hours"
            )));
        }
        Ok(())
    }

    pub(super) fn is_crossed_by(&self, value: f64) -> bool {
        match self.metric {
            AlertMetric::HitRatio => value < self.threshold,
            _ => value > self.threshold,
        }
    }

    /// Describes the rule without its metric, such as `above 80% for 5m`.
    pub(super) fn condition(&self) -> String {
        let metric = self.metric;
        let limit = format!("{} {}{}", metric.direction(), self.threshold, metric.unit());
        match self.duration_s {
            0 => limit,
            seconds => format!("{limit} for {}", format_duration(seconds)),
        }
    }
}

impl fmt::Display for AlertRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.metric.label(), self.condition())
    }
}

/// Formats seconds in the largest unit that divides them.
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0 => "0".into(),
        _ if seconds.is_multiple_of(3600) => format!("{}h", seconds / 3600),
        _ if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    }
}
