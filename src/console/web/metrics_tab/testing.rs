//! A metric history for the unit tests of the Metrics tab.

use pontoon_console_db::Marker;
use pontoon_console_monitoring::metrics_history::metric::Reading;
use pontoon_console_monitoring::metrics_history::{Metrics, Range};

/// Builds an hour of history with one failover, in which every metric ends with the values `last`.
pub(crate) fn hour(last: &[Option<f64>]) -> Metrics {
    let mut points = vec![Reading::default(); 240 - last.len()];
    points.extend(last.iter().map(|v| Reading::new(|_| Some(((*v)?, 1.0)))));
    let marker = Marker {
        at_ms: 60_000,
        event: "failover".into(),
        text: "<script>alert(1)</script>".into(),
    };
    Metrics::new(Range::Hour, 0, &points, vec![marker])
}
