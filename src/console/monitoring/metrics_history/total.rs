//! Combines the metric histories of a service's shards into one.
//!
//! Amounts and rates are added, and ratios and medians are averaged by their weights. Tail
//! latencies, lags and the used capacity are those of the worst shard.

use super::metric::{Metric, Reading};

/// Combines `histories`, which cover the same points in time.
pub(crate) fn of(histories: &[Vec<Reading>]) -> Vec<Reading> {
    let len = histories.iter().map(Vec::len).min().unwrap_or(0);
    let point = |at: usize| {
        Reading::new(|metric| combine(metric, histories.iter().map(|history| &history[at])))
    };
    let mut points: Vec<Reading> = (0..len).map(point).collect();

    // Shards are sampled at different moments. A sum of only some would look like a sudden drop.
    let is_sampled = |reading: &Reading| reading.value(Metric::Operations).is_some();
    let is_pending = |history: &Vec<Reading>| match &history[..] {
        [.., previous, last] => is_sampled(previous) && !is_sampled(last),
        _ => false,
    };
    if let Some(last) = points.last_mut()
        && histories.iter().any(is_pending)
    {
        *last = Reading::default();
    }
    points
}

fn combine<'a>(metric: Metric, readings: impl Iterator<Item = &'a Reading>) -> Option<(f64, f64)> {
    use Metric::*;
    let measured = readings.filter_map(|r| Some((r.value(metric)?, r.weight(metric))));
    measured.reduce(|(a, a_weight), (b, b_weight)| {
        let weight = a_weight + b_weight;
        let value = match metric {
            Operations | UsedMemory | Maxmemory | Evictions | Connections | Cpu | Disk
            | NetworkIn | NetworkOut | UsedData | Maxdata | LockWaits | StandbyLagBytes => a + b,
            CommitP99 | ExecutionP99 | Lag | AsyncLag | UsedCapacity | StandbyLag => a.max(b),
            CommitP50 | ExecutionP50 | HitRate | HitRateHalf | HitRateDouble | DiskReads
            | DiskReadLatency | CrossingRequests | LockWaitTime => {
                (a * a_weight + b * b_weight) / weight
            }
        };
        (value, weight)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_total_adds_amounts_weighs_ratios_and_waits_for_the_last_shard() {
        let busy = Reading::new(|_| Some((100.0, 3.0)));
        let idle = Reading::new(|_| Some((20.0, 1.0)));
        let none = Reading::default();
        let total = of(&[vec![busy; 3], vec![none, idle, none]]);

        let shown = [Metric::UsedMemory, Metric::HitRate, Metric::CommitP99];
        assert_eq!(
            shown.map(|m| total[1].value(m)),
            [120.0, 80.0, 100.0].map(Some)
        );
        assert_eq!([total[0], total[2]], [busy, none]);
    }
}
