//! The resource `pontoon_alert`. A service has at most one rule for each metric, so creating the
//! resource replaces a rule that exists.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use tokio::sync::Mutex;

use pontoon_common::input;
use pontoon_console_monitoring::alerts::rule::{AlertMetric, AlertRule};

use super::protection::Plan;
use super::run::Run;
use super::{Resource, Warning, id_of_part, identify_part, is_same_word, service_id};
use crate::api::{Api, if_exists};
use crate::schema::{Attribute, Type};
use crate::value::{is_known, items, number, text};

/// The relative error that a threshold such as 100 / 3 may get on its way through JSON.
const ROUNDING_MAX: f64 = 1e-12;

/// The rules that this run has created. If such a resource succeeds another one for the same rule,
/// Terraform may delete the old one afterwards.
static CREATED: Mutex<BTreeSet<String>> = Mutex::const_new(BTreeSet::new());

pub(super) struct Alert;

#[async_trait::async_trait]
impl Resource for Alert {
    fn name(&self) -> &'static str {
        "pontoon_alert"
    }

    fn about(&self) -> &'static str {
        "A service's alert rule for one metric."
    }

    fn attributes(&self) -> Vec<Attribute> {
        let string = |name, about| Attribute::new(name, Type::Text, about);
        vec![
            string("id", "SERVICE_ID/METRIC.").output(),
            service_id(),
            string("metric", "The metric to watch, such as memory.")
                .required()
                .permanent()
                .compared_by(is_same_word)
                .checked_by(|metric| {
                    let parsed = serde_json::from_value::<AlertMetric>(metric.clone());
                    parsed.map(drop).map_err(|error| error.to_string())
                }),
            Attribute::new("threshold", Type::Number, "In the metric's unit.")
                .required()
                .compared_by(is_same_threshold),
            string("duration", "How long the threshold must be crossed.")
                .or(json!("1m"))
                .compared_by(|a, b| input::seconds(text(a)) == input::seconds(text(b)))
                .checked_by(|duration| input::seconds(text(duration)).map(drop)),
        ]
    }

    fn identify(&self, id: &str) -> anyhow::Result<Json> {
        identify_part(id, "metric")
    }

    async fn check_new(&self, _: &Api, planned: &Json) -> anyhow::Result<Option<Warning>> {
        check(planned).map(|()| None)
    }

    async fn check_change(&self, _: &Api, plan: &Plan<'_>) -> anyhow::Result<Option<Warning>> {
        check(plan.next).map(|()| None)
    }

    async fn read(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Json>> {
        let all = if_exists(api.get(&path(state)).await)?.unwrap_or_default();
        let rule = items(&all["alerts"]).find(|rule| {
            is_same_word(&rule["metric"], &state["metric"]) && !rule["threshold"].is_null()
        });
        Ok(rule.map(|rule| {
            let duration = format!("{}s", rule["duration_s"]);
            json!({ "threshold": rule["threshold"], "duration": duration })
        }))
    }

    async fn create(&self, api: &Api, state: &mut Json) -> anyhow::Result<Option<Warning>> {
        let mut created = CREATED.lock().await;
        self.update(api, &Json::Null, state).await?;
        created.insert(rule_name(state));
        state["id"] = id_of_part(state, "metric");
        Ok(None)
    }

    async fn update(&self, api: &Api, _: &Json, state: &mut Json) -> anyhow::Result<()> {
        let change = json!({ "set": [rule(state)?] });
        api.patch(&path(state), &change).await.map(drop)
    }

    async fn delete(&self, api: &Api, state: &Json, _: &Run) -> anyhow::Result<()> {
        let created = CREATED.lock().await;
        if created.contains(&rule_name(state)) {
            return Ok(());
        }

        let change = json!({ "remove": [state["metric"]] });
        if_exists(api.patch(&path(state), &change).await).map(drop)
    }
}

fn rule(state: &Json) -> anyhow::Result<AlertRule> {
    Ok(AlertRule {
        metric: serde_json::from_value(state["metric"].clone())?,
        threshold: number(&state["threshold"]).unwrap_or(f64::NAN),
        duration_s: input::seconds(text(&state["duration"])).map_err(anyhow::Error::msg)?,
    })
}

fn check(planned: &Json) -> anyhow::Result<()> {
    let names = ["metric", "threshold", "duration"];
    if names.into_iter().all(|name| is_known(&planned[name])) {
        rule(planned)?.check()?;
    }
    Ok(())
}

fn is_same_threshold(a: &Json, b: &Json) -> bool {
    let numbers = number(a).zip(number(b));
    numbers.is_some_and(|(a, b)| (a - b).abs() <= a.abs() * ROUNDING_MAX)
}

fn path(state: &Json) -> [&str; 3] {
    ["services", text(&state["service_id"]), "alerts"]
}

/// Identifies a rule, however its metric is spelled.
fn rule_name(state: &Json) -> String {
    let id = text(&id_of_part(state, "metric")).to_lowercase();
    id.replace(['_', '-', ' '], "")
}
