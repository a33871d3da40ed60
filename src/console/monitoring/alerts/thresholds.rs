//! Keeps each service's alert rules, applies them to its samples, and records the events.
//!
//! Invariants:
//! - An alert's events alternate: every `alert` is followed by exactly one `resolved`, even if the
//!   rule is removed or the service is powered off or deleted.
//! - An alert's state is stored in the transaction of its event, so a restart of the console
//!   neither repeats nor loses an event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use strum::{IntoStaticStr, VariantArray};
use utoipa::ToSchema;

use pontoon_console_db::{ALERT, ALERT_RULES, Store, automatic};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::EventLog;
use pontoon_console_service_state::events::Attachments;
use pontoon_control::events::{Details, RESOLVED, Severity};
use pontoon_control::model::DesiredState;

use super::rule::{AlertMetric, AlertRule};
use super::tracker::{Tracker, Window};
use crate::metrics_history::metric::Reading;

/// The state of an alert. It is `off` without a rule, and `pending` while its threshold has been
/// crossed for less than its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum AlertState {
    Off,
    NoData,
    Ok,
    Pending,
    Firing,
}

/// One metric's rule, current value and state.
#[derive(Debug, Serialize, ToSchema)]
pub struct AlertStatus {
    /// The metric.
    pub metric: AlertMetric,
    /// The rule's threshold; null without a rule.
    pub threshold: Option<f64>,
    /// The rule's duration in seconds; null without a rule.
    pub duration_s: Option<u64>,
    /// The rule in words; null without a rule.
    pub condition: Option<String>,
    /// The current value, in the threshold's unit; null if it is unknown.
    pub value: Option<f64>,
    /// The state of the alert.
    pub state: AlertState,
    /// When the alert fired, in Unix milliseconds; null unless it is firing.
    pub firing_since_ms: Option<i64>,
}

/// A service's threshold alerts.
#[derive(Debug, Serialize, ToSchema)]
pub struct ServiceAlerts {
    /// Increases with every change of the rules.
    pub version: u64,
    /// One entry for each metric. `disk_reads` and `disk_latency` are listed only for a tiered
    /// service, or if they have a rule.
    pub alerts: Vec<AlertStatus>,
}

/// A change of a service's alert rules. The rules of other metrics stay as they are.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertChange {
    /// The rules to add or replace.
    #[serde(default)]
    pub set: Vec<AlertRule>,
    /// The metrics whose rules to remove.
    #[serde(default)]
    pub remove: Vec<AlertMetric>,
    /// If given, the change is refused unless the rules still have this version.
    pub version: Option<u64>,
}

impl AlertChange {
    fn check(&self) -> Result<(), Error> {
        let mut seen = BTreeSet::new();
        let mut named = self.set.iter().map(|rule| &rule.metric).chain(&self.remove);
        if let Some(metric) = named.find(|metric| !seen.insert(**metric)) {
            let name = metric.name();
            return Err(Error::Invalid(format!(
                "{name} is given twice; give each metric once"
            )));
        }
        self.set.iter().try_for_each(AlertRule::check)
    }
}

/// The stored part of a service's state.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Rules {
    version: u64,
    trackers: BTreeMap<AlertMetric, Tracker>,
}

impl Rules {
    /// Applies `change`, and describes each rule that differs as a result.
    fn apply(&mut self, change: &AlertChange) -> Vec<String> {
        let mut changes = Vec::new();
        for &rule in &change.set {
            let old = self.trackers.get(&rule.metric);
            if old.is_none_or(|old| old.rule != rule) {
                let mut tracker = Tracker::new(rule);
                tracker.firing_since_ms = old.and_then(|old| old.firing_since_ms);
                self.trackers.insert(rule.metric, tracker);
                changes.push(rule.to_string());
            }
        }

        for metric in &change.remove {
            if self.trackers.remove(metric).is_some() {
                changes.push(format!("{} off", metric.label()));
            }
        }
        self.version += 1;
        changes
    }
}

#[derive(Default)]
struct State {
    rules: Rules,
    window: Window,
    /// Whether `rules` is newer than the database, because an event could not be stored.
    is_unsaved: bool,
}

impl State {
    fn forget_samples(&mut self) {
        self.window = Window::default();
        for tracker in self.rules.trackers.values_mut() {
            tracker.streak = None;
        }
    }

    fn status(&self, metric: AlertMetric) -> AlertStatus {
        let tracker = self.rules.trackers.get(&metric);
        let rule = tracker.map(|tracker| tracker.rule);
        let firing_since_ms = tracker.and_then(|tracker| tracker.firing_since_ms);
        let value = self.window.value(metric);

        AlertStatus {
            metric,
            threshold: rule.map(|rule| rule.threshold),
            duration_s: rule.map(|rule| rule.duration_s),
            condition: rule.map(|rule| rule.condition()),
            value,
            state: match (rule, value) {
                (None, _) => AlertState::Off,
                _ if firing_since_ms.is_some() => AlertState::Firing,
                (_, None) => AlertState::NoData,
                (Some(rule), Some(value)) if rule.is_crossed_by(value) => AlertState::Pending,
                _ => AlertState::Ok,
            },
            firing_since_ms,
        }
    }
}

/// The setting that stores a service's [`Rules`]. It is deleted with the service.
fn setting_name(id: &str) -> String {
    format!("{ALERT_RULES}/{id}")
}

/// The alert rules of all services, and the state of their alerts.
pub struct Thresholds {
    store: Arc<Store>,
    events: Arc<EventLog>,
    /// Each service's state, by service ID. It is loaded when it is first used.
    states: Mutex<BTreeMap<String, Arc<Mutex<State>>>>,
}

impl Thresholds {
    pub(crate) fn new(store: Arc<Store>, events: Arc<EventLog>) -> Thresholds {
        Thresholds {
            store,
            events,
            states: Mutex::default(),
        }
    }

    /// Returns a service's state, without samples that are out of date at `now`.
    fn alert_state(&self, id: &str, now: Instant) -> anyhow::Result<Arc<Mutex<State>>> {
        let cached = self.states.lock().get(id).cloned();
        if let Some(shared) = cached {
            let mut state = shared.lock();
            if !state.window.is_current(now) {
                state.forget_samples();
            }
            return Ok(shared.clone());
        }

        let mut state = State::default();
        if let Some(stored) = self.store.setting(&setting_name(id))? {
            state.rules = serde_json::from_str(&stored)?;
        }
        let state = Arc::new(Mutex::new(state));
        Ok(self.states.lock().entry(id.into()).or_insert(state).clone())
    }

    pub fn service_alerts(&self, id: &str) -> anyhow::Result<ServiceAlerts> {
        let shared = self.alert_state(id, Instant::now())?;
        let state = shared.lock();
        let metrics = AlertMetric::VARIANTS.iter().filter(|metric| {
            let has_rule = state.rules.trackers.contains_key(metric);
            !metric.needs_tiering() || state.window.is_tiered() || has_rule
        });
        Ok(ServiceAlerts {
            version: state.rules.version,
            alerts: metrics.map(|&metric| state.status(metric)).collect(),
        })
    }

    /// The alerts of a service that are firing; none if its rules cannot be read.
    pub fn firing(&self, id: &str) -> Vec<AlertStatus> {
        let mut alerts = self.service_alerts(id).map_or(Vec::new(), |all| all.alerts);
        alerts.retain(|alert| alert.state == AlertState::Firing);
        alerts
    }

    /// Changes a service's rules, and returns a description of each rule that changed.
    pub fn change_alerts(&self, id: &str, change: &AlertChange) -> Result<Vec<String>, Error> {
        change.check()?;
        let shared = self.alert_state(id, Instant::now())?;
        let mut state = shared.lock();
        if change
            .version
            .is_some_and(|version| version != state.rules.version)
        {
            return Err(Error::Conflict(
                "the alert rules have changed since you loaded them, so nothing was saved; review \
                 the current rules and save again"
                    .into(),
            ));
        }

        for &metric in &change.remove {
            self.resolve_alert(id, &mut state, metric, "the rule was removed");
        }
        for rule in &change.set {
            let old = state.status(rule.metric);
            let is_within = old.value.is_some_and(|value| !rule.is_crossed_by(value));
            if is_within && old.threshold != Some(rule.threshold) {
                self.resolve_alert(id, &mut state, rule.metric, "the threshold was changed");
            }
        }

        let mut rules = state.rules.clone();
        let changes = rules.apply(change);
        if !changes.is_empty() {
            self.store.set_json(&setting_name(id), &rules)?;
            state.rules = rules;
        }
        Ok(changes)
    }

    /// Gives a `shard` the rules of its `service`.
    pub fn copy_rules(&self, service: &str, shard: &str) -> Result<(), Error> {
        let shared = self.alert_state(service, Instant::now())?;
        let rules = shared.lock().rules.clone();
        self.add_rules(shard, &rules)
    }

    /// Gives a service the rules that a deleted service has `stored`.
    pub fn restore_rules(&self, id: &str, stored: &str) -> anyhow::Result<()> {
        Ok(self.add_rules(id, &serde_json::from_str(stored)?)?)
    }

    /// Adds the rules without the state of their alerts.
    fn add_rules(&self, id: &str, rules: &Rules) -> Result<(), Error> {
        let change = AlertChange {
            set: rules
                .trackers
                .values()
                .map(|tracker| tracker.rule)
                .collect(),
            ..AlertChange::default()
        };
        self.change_alerts(id, &change).map(drop)
    }

    /// Applies a service's rules to a new sample. With or without a sample, resolves the alerts of
    /// a service that is powered off or being deleted.
    pub fn check(&self, id: &str, reading: Option<Reading>) {
        // Only calls with a sample log the error, because the others are ten times as frequent.
        if let Err(error) = self.evaluate_alerts(id, Instant::now(), reading)
            && reading.is_some()
        {
            tracing::warn!(service = id, %error, "cannot update the alerts");
        }
    }

    fn evaluate_alerts(
        &self,
        id: &str,
        now: Instant,
        reading: Option<Reading>,
    ) -> anyhow::Result<()> {
        let shared = self.alert_state(id, now)?;
        let mut state = shared.lock();
        if reading.is_none() && state.rules.trackers.is_empty() {
            return Ok(());
        }

        let stopped = match self.store.service(id)?.map(|service| service.wanted) {
            Some(DesiredState::On) => None,
            Some(DesiredState::Off) => Some("the service was powered off"),
            Some(DesiredState::Gone) => Some("the service was deleted"),
            None => return Ok(()),
        };
        if let Some(reason) = stopped {
            state.forget_samples();
            for &metric in AlertMetric::VARIANTS {
                self.resolve_alert(id, &mut state, metric, reason);
            }
        } else if let Some(reading) = reading {
            state.window.push(now, reading);
            for &metric in AlertMetric::VARIANTS {
                self.evaluate_rule(id, &mut state, metric, now);
            }
        }

        if state.is_unsaved {
            self.store.set_json(&setting_name(id), &state.rules)?;
            state.is_unsaved = false;
        }
        Ok(())
    }

    fn evaluate_rule(&self, id: &str, state: &mut State, metric: AlertMetric, now: Instant) {
        let value = state.window.value(metric);
        let Some(tracker) = state.rules.trackers.get_mut(&metric) else {
            return;
        };
        if !tracker.observe(now, value) {
            return;
        }

        let reason = match value {
            Some(value) => format!("now {}", metric.format(value)),
            None if metric == AlertMetric::HitRatio => "too few lookups to measure".into(),
            None => "no longer measured".into(),
        };
        if tracker.firing_since_ms.is_some() {
            return self.resolve_alert(id, state, metric, &reason);
        }

        tracker.firing_since_ms = Some(now_ms());
        let text = format!("{} ({reason})", tracker.rule);
        let details = Details {
            severity: Severity::Warning,
            ..Details::of(ALERT)
        };
        self.record_alert(id, state, metric, &text, details);
    }

    /// Resolves an alert if it is firing.
    fn resolve_alert(&self, id: &str, state: &mut State, metric: AlertMetric, reason: &str) {
        if let Some(tracker) = state.rules.trackers.get_mut(&metric)
            && tracker.firing_since_ms.take().is_some()
        {
            let text = format!("resolved: {} ({reason})", tracker.rule);
            self.record_alert(id, state, metric, &text, Details::of(RESOLVED));
        }
    }

    fn record_alert(
        &self,
        id: &str,
        state: &mut State,
        metric: AlertMetric,
        text: &str,
        details: Details,
    ) {
        let status = state.status(metric);
        let attachments = Attachments {
            setting: Some((setting_name(id), json!(state.rules).to_string())),
            alert: Some(json!({
                "metric": metric,
                "threshold": status.threshold,
                "duration_s": status.duration_s,
                "value": status.value,
            })),
        };
        let event = automatic(Some(id), ALERT, text);
        state.is_unsaved = !self
            .events
            .record_event_with(now_ms(), event, details, attachments);
    }

    /// Frees the state of a deleted service.
    pub(crate) fn remove(&self, id: &str) {
        self.states.lock().remove(id);
    }
}

#[cfg(test)]
mod tests;
