//! Samples the metrics of each service, keeps their history and raises alerts.
//!
//! Invariant: only a service's own control loop samples it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use parking_lot::RwLock;

use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_provisioning::{limits, now_ms};
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::events::PROBLEM;
use pontoon_control::model::Service;
use pontoon_control::planner::ServiceStatus;

use crate::alerts::thresholds::Thresholds;
use crate::alerts::{Kind, Record, Subject};
use crate::metrics_history::store::History;
use crate::metrics_history::{Metrics, Range, Sample, Sampler, total};

/// The number of changes of primary that the history of all shards lists.
const MARKERS_MAX: usize = 100;

/// The metrics and alerts of all services.
pub struct Monitoring {
    services: Arc<Services>,
    events: Arc<EventLog>,
    pub thresholds: Thresholds,
    history: History,
    /// Recent metric samples by service, oldest first.
    samples: RwLock<HashMap<String, VecDeque<Sample>>>,
}

impl Monitoring {
    /// `history_dir` is the directory of the metric history.
    pub fn new(services: Arc<Services>, events: Arc<EventLog>, history_dir: PathBuf) -> Monitoring {
        Monitoring {
            thresholds: Thresholds::new(services.store.clone(), events.clone()),
            services,
            events,
            history: History::new(history_dir),
            samples: RwLock::default(),
        }
    }

    /// Samples the primary's metrics, if that is due, and applies the service's alert rules.
    pub async fn sample(
        &self,
        id: &str,
        sampler: &mut Sampler,
        deployment: Option<&Deployment>,
        observed: &ServiceStatus,
    ) {
        let primary = deployment.and_then(|p| {
            let node = p.nodes.iter().find(|n| Some(n.id) == observed.primary)?;
            Some((p, node))
        });
        let Some((deployment, node)) = primary else {
            sampler.reset();
            self.thresholds.check(id, None);
            self.services.tierings.set(id, None);
            return self.services.durabilities.set(id, None);
        };

        let lags = observed.nodes.iter().filter(|n| !n.witness && n.voter);
        let lag = lags.map(|n| n.lag).max().unwrap_or(0);
        let measured = sampler.measure(deployment, node, lag).await;
        self.thresholds
            .check(id, measured.as_ref().map(|(_, reading)| *reading));
        if let Some(status) = sampler.durability.take() {
            self.services.durabilities.set(id, Some(status));
            self.services.tierings.set(id, sampler.tiering.take());
            self.services.http.set(id, sampler.serves_http);
        }

        if let Some((sample, reading)) = measured {
            let saved = self.history.record(id, sample.at_ms, reading).await;
            if let Err(error) = &saved
                && !sampler.has_failed_to_save
            {
                tracing::warn!(service = id, %error, "cannot save the metric history");
            }
            sampler.has_failed_to_save = saved.is_err();
            self.push_sample(id, sample);
        }

        for text in sampler.unapplied.take_events() {
            self.events.note(Some(id), "problem", &text);
        }
    }

    /// A service's recent metric samples, oldest first.
    pub fn samples(&self, id: &str) -> Vec<Sample> {
        let all = self.samples.read();
        all.get(id)
            .map_or_else(Vec::new, |s| s.iter().cloned().collect())
    }

    fn push_sample(&self, id: &str, sample: Sample) {
        let mut all = self.samples.write();
        let samples = all.entry(id.to_string()).or_default();
        samples.push_back(sample);
        while samples.len() > limits::SAMPLES_MAX {
            samples.pop_front();
        }
    }

    /// A service's metric history over `range`, with its changes of primary.
    pub fn metrics(&self, id: &str, range: Range) -> anyhow::Result<Metrics> {
        let start_ms = range.start_ms(now_ms());
        let points = self.history.read(id, range, start_ms);
        let points = points.with_context(|| format!("cannot read the metric history of {id}"))?;
        let markers = self.services.store.primary_changes(id, start_ms)?;
        Ok(Metrics::new(range, start_ms, &points, markers))
    }

    /// Like [`Monitoring::metrics`], for all shards of the service to which `id` belongs.
    pub fn total_metrics(&self, id: &str, range: Range) -> anyhow::Result<Metrics> {
        let store = &self.services.store;
        let start_ms = range.start_ms(now_ms());
        let mut histories = Vec::new();
        let mut markers = Vec::new();
        for id in store.shard_ids(id)? {
            let points = self.history.read(&id, range, start_ms);
            histories
                .push(points.with_context(|| format!("cannot read the metric history of {id}"))?);
            markers.extend(store.primary_changes(&id, start_ms)?);
        }

        markers.sort_by_key(|marker| marker.at_ms);
        markers.drain(..markers.len().saturating_sub(MARKERS_MAX));
        Ok(Metrics::new(
            range,
            start_ms,
            &total::of(&histories),
            markers,
        ))
    }

    /// Updates `record` with the current `conditions` of a service and its nodes, and records an
    /// event for each alert that this raises or resolves.
    pub fn report_conditions(
        &self,
        id: &str,
        record: &mut Record,
        conditions: &BTreeMap<Subject, BTreeMap<Kind, String>>,
    ) {
        for report in record.take_reports(Instant::now(), conditions) {
            self.events.note_report(id, PROBLEM, report);
        }
    }

    /// Forgets the samples, metric history and alert state of a deleted service.
    pub fn remove(&self, id: &str) {
        self.samples.write().remove(id);
        self.history.remove(id);
        self.thresholds.remove(id);
    }

    /// Deletes the metric history of every service that is not in `services`.
    pub fn retain_history(&self, services: &[Service]) {
        self.history.retain(services);
    }
}
