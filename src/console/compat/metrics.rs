//! The released form of a service's metric history.
//!
//! Invariant: [`Metric`] must not gain variants, because callers match on it exhaustively. Its
//! variants are the first ones of `metrics_history::Metric`, in the same order.

use serde::Serialize;
use strum::{EnumCount, VariantArray};
use utoipa::ToSchema;

use pontoon_console_db::Marker;
use pontoon_console_monitoring::metrics_history::{self, Range, Unit};

/// A metric of a service's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, EnumCount, VariantArray)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    Operations,
    CommitP50,
    CommitP99,
    ExecutionP50,
    ExecutionP99,
    UsedMemory,
    Maxmemory,
    Evictions,
    HitRate,
    Connections,
    Cpu,
    Disk,
    NetworkIn,
    NetworkOut,
    Lag,
}

impl Metric {
    /// The unit of the metric's values.
    pub fn unit(self) -> Unit {
        self.current().unit()
    }

    fn current(self) -> metrics_history::Metric {
        metrics_history::Metric::VARIANTS[self as usize]
    }
}

/// A service's metric history; see `metrics_history::Metrics`.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
pub struct Metrics {
    pub range: Range,
    pub start_ms: i64,
    pub step_ms: i64,
    pub series: Vec<Series>,
    pub markers: Vec<Marker>,
}

/// One metric over time.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
pub struct Series {
    pub name: Metric,
    pub unit: Unit,
    pub values: Vec<Option<f64>>,
}

impl Metrics {
    pub(crate) fn of(all: metrics_history::Metrics) -> Metrics {
        let series = |&name: &Metric| Series {
            name,
            unit: name.unit(),
            values: all.values(name.current()).to_vec(),
        };
        Metrics {
            range: all.range,
            start_ms: all.start_ms,
            step_ms: all.step_ms,
            series: Metric::VARIANTS.iter().map(series).collect(),
            markers: all.markers,
        }
    }

    /// The values of one metric, oldest first.
    pub fn values(&self, metric: Metric) -> &[Option<f64>] {
        let series = self.series.iter().find(|series| series.name == metric);
        series.map_or(&[], |series| &series.values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_metrics_keep_their_positions() {
        for metric in Metric::VARIANTS {
            assert_eq!(format!("{metric:?}"), format!("{:?}", metric.current()));
        }
    }
}
