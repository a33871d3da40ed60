//! Limits the rate of events about short outages, of which an overloaded host can cause thousands.
//!
//! Invariant: every interruption (short outage) is counted in exactly one event. The first
//! interruption with a given cause is reported at once, and later ones are summarized at growing
//! intervals.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use pontoon_common::backoff::doubling;
use pontoon_common::time::stamp;
use pontoon_console_service_state::Report;
use pontoon_control::events::{Cause, Details, INTERRUPTION, Outage};

use super::describe;

/// The minimum time between the first two events about interruptions with the same cause. It
/// doubles with each further event.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum interval between summaries. After this long without an interruption, the interval is
/// reset, and the next interruption is reported at once.
const SUMMARY_INTERVAL_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Interruptions(BTreeMap<Cause, Series>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Series {
    events: u32,
    last_event_ms: i64,
    unreported: Option<Outage>,
}

impl Interruptions {
    /// Adds an outage that has ended.
    pub(super) fn add(&mut self, mut outage: Outage) {
        let series = self.0.entry(outage.cause).or_default();
        if let Some(earlier) = series.unreported {
            outage.started_ms = outage.started_ms.min(earlier.started_ms);
            outage.count = outage.count.saturating_add(earlier.count);
        }
        series.unreported = Some(outage);
    }

    /// Returns an event for each cause that has unreported interruptions and whose summary interval
    /// has elapsed.
    pub(super) fn take_due(&mut self, now_ms: i64) -> Vec<Report> {
        let mut reports = Vec::new();
        self.0.retain(|_, series| {
            let elapsed = Duration::from_millis(now_ms.abs_diff(series.last_event_ms));
            let interval = match series.events {
                0 => Duration::ZERO,
                events => doubling(SUMMARY_INTERVAL, SUMMARY_INTERVAL_MAX, events - 1),
            };
            let Some(outage) = series.unreported.take_if(|_| elapsed >= interval) else {
                return elapsed < SUMMARY_INTERVAL_MAX;
            };

            reports.push(report(outage));
            series.events = series.events.saturating_add(1);
            series.last_event_ms = now_ms;
            true
        });
        reports
    }

    /// Returns events for all interruptions that are still unreported, and resets the rate limits.
    pub(super) fn take_all(&mut self) -> Vec<Report> {
        let all = std::mem::take(&mut self.0).into_values();
        all.filter_map(|series| series.unreported.map(report))
            .collect()
    }
}

fn report(outage: Outage) -> Report {
    let times = match outage.count {
        1 => String::new(),
        count => format!(" at least {count} times"),
    };
    let text = format!(
        "the service was interrupted{times} between {} and {}: {}",
        stamp(outage.started_ms.cast_unsigned()),
        stamp(outage.ended_ms.unwrap_or(outage.started_ms).cast_unsigned()),
        describe(outage.cause)
    );
    Report::new(text, Details::of(INTERRUPTION).with_outage(outage))
}
