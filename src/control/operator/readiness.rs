//! Tracks the health of the operator's Kubernetes watches, for its readiness probe.
//!
//! A replica that is waiting for the leader election Lease has no watches, and reports ready.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A watch counts as recovered once it has not failed for this long, because a resumed watch emits
/// no event. This must be longer than the delay between the watch's retries.
const RECOVERED_AFTER: Duration = Duration::from_secs(75);

#[derive(Default)]
struct Health {
    has_listed: bool,
    /// Number of failures since the watch's last event. A single failure is routine.
    failures: u32,
    failed_at: Option<Instant>,
}

impl Health {
    fn recent_failures(&self) -> u32 {
        let is_recent = self
            .failed_at
            .is_some_and(|at| at.elapsed() < RECOVERED_AFTER);
        if is_recent { self.failures } else { 0 }
    }
}

/// The health of each watch, by the kind of its objects.
#[derive(Default)]
pub(crate) struct Readiness(Mutex<BTreeMap<String, Health>>);

impl Readiness {
    /// Records that the watch of `kind` has started to list its objects.
    pub(crate) fn note_listing(&self, kind: &str) {
        self.0.lock().insert(kind.into(), Health::default());
    }

    /// Records that the watch of `kind` has listed its objects or has seen a change.
    pub(crate) fn note_current(&self, kind: &str) {
        let health = Health {
            has_listed: true,
            ..Health::default()
        };
        self.0.lock().insert(kind.into(), health);
    }

    pub(crate) fn note_failure(&self, kind: &str) {
        let mut watches = self.0.lock();
        let health = watches.entry(kind.into()).or_default();
        health.failures = health.recent_failures().saturating_add(1);
        health.failed_at = Some(Instant::now());
    }

    /// Returns the resource kinds whose watch has not finished listing, or has recently failed more
    /// than once in a row.
    pub(crate) fn failing(&self) -> Vec<String> {
        let watches = self.0.lock();
        let failing = watches
            .iter()
            .filter(|(_, health)| !health.has_listed || health.recent_failures() > 1);
        failing.map(|(kind, _)| kind.clone()).collect()
    }
}
