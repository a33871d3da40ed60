//! Tests of threshold alerts, with simulated samples and time.

use std::time::Duration;

use pontoon_console_service_state::testing::open_with_one;

use super::*;

struct Fixture {
    thresholds: Thresholds,
    now: Instant,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates a service with one rule, whose threshold is 50.
    fn new(metric: AlertMetric, duration_s: u64) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let (services, events) = open_with_one(dir.path());
        let thresholds = Thresholds::new(services.store.clone(), events);
        let set = vec![AlertRule {
            metric,
            threshold: 50.0,
            duration_s,
        }];
        let change = AlertChange {
            set,
            ..AlertChange::default()
        };
        thresholds.change_alerts("s-1", &change).unwrap();
        Fixture {
            thresholds,
            now: Instant::now(),
            _dir: dir,
        }
    }

    /// Adds samples five seconds apart, each of ten lookups. Returns the number of events so far.
    fn sample(&mut self, count: usize, value: Option<f64>) -> usize {
        let reading = Reading::new(|_| Some((value?, 10.0)));
        for _ in 0..count {
            self.now += Duration::from_secs(5);
            self.thresholds
                .evaluate_alerts("s-1", self.now, Some(reading))
                .unwrap();
        }
        self.events().len()
    }

    fn events(&self) -> Vec<String> {
        let events = self.thresholds.store.events("o-1", None, 99).unwrap();
        let alerts = events.into_iter().rev().filter(|event| event.kind == ALERT);
        alerts.map(|event| event.text).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_fires_and_resolves_once_despite_gaps_hovering_and_restarts() {
    let mut service = Fixture::new(AlertMetric::Connections, 10);
    assert_eq!(service.sample(2, Some(51.0)), 0);
    service.now += Duration::from_secs(600);
    assert_eq!(service.sample(2, Some(51.0)), 0, "a gap does not count");
    assert_eq!(service.sample(1, Some(51.0)), 1);

    service.thresholds.remove("s-1");
    for _ in 0..3 {
        assert_eq!(service.sample(5, Some(51.0)), 1);
        assert_eq!(service.sample(12, Some(50.0)), 1);
    }
    assert_eq!(service.sample(1, Some(50.0)), 2);

    service.thresholds.remove("s-1");
    assert_eq!(service.sample(20, Some(50.0)), 2);
    assert_eq!(service.events()[0], "connections above 50 for 10s (now 51)");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hit_ratio_needs_traffic() {
    let mut service = Fixture::new(AlertMetric::HitRatio, 0);
    assert_eq!(service.sample(20, None), 0);
    assert_eq!(service.sample(1, Some(0.0)), 0, "too few lookups");
    assert_eq!(service.sample(1, Some(0.0)), 1);
    assert_eq!(service.sample(60, None), 1);
    assert_eq!(service.sample(20, None), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_alerts_are_offered_to_tiered_services_and_use_milliseconds() {
    let listed = |service: &Fixture| -> Vec<_> {
        let alerts = service.thresholds.service_alerts("s-1").unwrap().alerts;
        let metrics = alerts.iter().map(|alert| alert.metric);
        metrics.filter(|metric| metric.needs_tiering()).collect()
    };
    let mut service = Fixture::new(AlertMetric::DiskLatency, 0);
    service.sample(1, None);
    assert_eq!(listed(&service), [AlertMetric::DiskLatency]);

    assert_eq!(service.sample(12, Some(49_000.0)), 0);
    assert_eq!(service.sample(12, Some(51_000.0)), 1);
    assert_eq!(listed(&service).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn powering_off_or_deleting_a_service_resolves_its_alerts() {
    for (wanted, reason) in [
        (DesiredState::Off, "powered off"),
        (DesiredState::Gone, "deleted"),
    ] {
        let mut service = Fixture::new(AlertMetric::Lag, 0);
        assert_eq!(service.sample(1, Some(51.0)), 1);

        service.thresholds.store.want("s-1", wanted).unwrap();
        service.thresholds.check("s-1", None);
        assert!(service.events()[1].contains(reason));
        assert_eq!(service.sample(1, Some(51.0)), 2);
    }
}
