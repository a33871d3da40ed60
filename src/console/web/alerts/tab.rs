//! A service's Alerts tab: the current values and states, and the form with the thresholds.
//!
//! Invariant: the form carries the version of the rules that it was loaded with, until the user
//! has been told that they changed.

use axum::extract::{Form, Path};
use axum::response::Response;
use maud::{Html, html};
use strum::VariantArray;

use pontoon_common::input;
use pontoon_console_monitoring::alerts::rule::{
    AlertMetric, AlertRule, DEFAULT_DURATION_S, format_duration,
};
use pontoon_console_monitoring::alerts::thresholds::{AlertChange, AlertState, AlertStatus};
use pontoon_console_provisioning::Error;
use pontoon_control::model::Role;

use crate::forms::FormState;
use crate::layout::{
    Fields, PageResult, capitalized, csrf_field, error_response, field, table, time,
};
use crate::notice::redirect_with_notice;
use crate::tabs::{Tab, framed};
use crate::user::SessionUser;

/// The ID of the element with the table of states, which receives live updates.
pub(crate) const STATES: &str = "alerts";

pub(super) async fn show(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    render(&caller, &id, &FormState::default()).map_err(|e| error_response(Some(&caller), &e))
}

pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    save(&caller, &id, &fields).map_err(|e| error_response(Some(&caller), &e))
}

fn save(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, Error> {
    // Authorize before parsing, so that a refusal does not depend on the input.
    caller.operations.alerts(id)?;
    caller.operations.may(Role::Operator)?;
    let refuse =
        |at: &str, error: Error| render(caller, id, &FormState::refused(fields, at, &error));

    let mut change = AlertChange {
        version: Some(field(fields, "version").parse().unwrap_or(0)),
        ..AlertChange::default()
    };
    for &metric in AlertMetric::VARIANTS {
        let threshold = input::trim(field(fields, metric.name()));
        if threshold.is_empty() {
            change.remove.push(metric);
            continue;
        }

        let threshold = match metric.parse_threshold(threshold) {
            Ok(threshold) => threshold,
            Err(error) => return refuse(metric.name(), error),
        };
        let name = duration_field(metric);
        match parse_rule(metric, threshold, field(fields, &name)) {
            Ok(rule) => change.set.push(rule),
            Err(error) => return refuse(&name, error),
        }
    }

    match caller.operations.change_alerts(id, &change) {
        Ok(()) => Ok(redirect_with_notice(
            &Tab::Alerts.path(id),
            "The alerts were saved.",
        )),
        Err(error) => refuse("", error),
    }
}

fn parse_rule(metric: AlertMetric, threshold: f64, duration: &str) -> Result<AlertRule, Error> {
    let duration_s = match input::trim(duration) {
        "" => DEFAULT_DURATION_S,
        text => input::seconds(text).map_err(Error::Invalid)?,
    };
    let rule = AlertRule {
        metric,
        threshold,
        duration_s,
    };
    rule.check()?;
    Ok(rule)
}

fn duration_field(metric: AlertMetric) -> String {
    format!("{}_duration", metric.name())
}

fn render(caller: &SessionUser, id: &str, form: &FormState) -> Result<Response, Error> {
    let operations = &caller.operations;
    let current = operations.alerts(id)?;
    let latest = current.version.to_string();
    let version = if form.is_conflict() {
        latest.as_str()
    } else {
        form.value("version", &latest)
    };

    let body = html! {
        (form.alert())
        section.card {
            h2 { "Current state" }
            div id=(STATES) data-part { (states(&current.alerts)) }
            p.hint {
                "Alerts are recorded as events and sent to the organization's "
                @if operations.may(Role::Admin).is_ok() { a href="/alerts" { "destinations" } }
                @else { "destinations" }
                ". Outages, unreachable nodes and full disks are always reported."
            }
        }
        @if operations.may(Role::Operator).is_ok() {
            form.card method="post" action=(Tab::Alerts.path(id)) {
                h2 { "Thresholds" }
                p.hint.intro {
                    "An alert fires once its threshold has been crossed for the duration, such as "
                    "0, 30s or 5m. It resolves after a minute within the threshold. Leave a "
                    "threshold empty to turn its alert off."
                }
                (csrf_field(caller))
                input type="hidden" name="version" value=(version);
                @for alert in &current.alerts { (rule_fields(alert, form)) }
                button { "Save alerts" }
            }
        }
    };
    let overview = operations.overview(id)?;
    Ok(form.respond(framed(caller, &overview, Tab::Alerts, &body, STATES)))
}

fn rule_fields(alert: &AlertStatus, form: &FormState) -> Html {
    let metric = alert.metric;
    let title = capitalized(metric.label());
    let label = format!("{title} {}", metric.direction());
    let hint = match metric {
        AlertMetric::Memory => "Percent of the memory limit",
        AlertMetric::Evictions => "Keys per second",
        AlertMetric::HitRatio => "Percent of the last minute's lookups",
        AlertMetric::Lag => "Log entries that the slowest standby is behind",
        AlertMetric::Connections => "Clients connected to the primary",
        AlertMetric::DiskReads => "Percent of the values that the last minute's requests needed",
        AlertMetric::DiskLatency => "Mean of the last minute's reads, in milliseconds",
    };

    let threshold = alert
        .threshold
        .map(|value| value.to_string())
        .unwrap_or_default();
    let duration = format_duration(alert.duration_s.unwrap_or(DEFAULT_DURATION_S));
    let name = metric.name();
    let duration_name = duration_field(metric);
    html! {
        div.fields role="group" aria-label=(title) {
            (form.input(name, name, &label).value(threshold).placeholder("Off").hint(hint))
            (form.input(&duration_name, &duration_name, "For at least").value(duration))
        }
    }
}

/// Renders the table of each metric's rule, value and state.
pub(crate) fn states(alerts: &[AlertStatus]) -> Html {
    let rows = html! {
        thead { tr { th { "Metric" } th { "Now" } th { "Rule" } th { "State" } } }
        tbody {
            @for alert in alerts {
                tr {
                    td { (capitalized(alert.metric.label())) }
                    td {
                        @if let Some(value) = alert.value { (alert.metric.format(value)) }
                        @else { "no data" }
                    }
                    td { (alert.condition.as_deref().unwrap_or("none")) }
                    td {
                        (badge(alert.state))
                        @if let Some(since_ms) = alert.firing_since_ms {
                            span.hint.wide { " since " (time(since_ms)) }
                        }
                    }
                }
            }
        }
    };
    table("Alerts", &rows)
}

fn badge(state: AlertState) -> Html {
    let name: &str = state.into();
    let tone = match state {
        AlertState::Off | AlertState::NoData => "off",
        AlertState::Ok => "good",
        AlertState::Pending => "warn",
        AlertState::Firing => "bad",
    };
    html! { span.badge.(tone) { (name.replace('_', " ")) } }
}
