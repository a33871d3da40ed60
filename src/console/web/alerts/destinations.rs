//! The list of an organization's destinations, and each destination's page with its history.
//!
//! Invariant: a stored URL or secret never reaches these pages.

use axum::extract::{Form, Path};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use pontoon_console_db::{DeliveryRecord, DeliveryStatus};
use pontoon_console_provisioning::Error;

use crate::forms::FormState;
use crate::layout::{
    Fields, PageResult, csrf_field, error_response_from, field, page, table, time,
};
use crate::notice::redirect_with_notice;
use crate::user::SessionUser;

fn path(id: &str) -> String {
    format!("/alerts/destinations/{id}")
}

/// Renders the list of destinations and the form that adds one.
pub(super) fn card(caller: &SessionUser, form: &FormState) -> Result<Html, Error> {
    let destinations = caller.operations.destinations()?;
    let rows = html! {
        thead { tr { th { "Name" } th { "Host" } th.wide { "Format" } th { "Last delivery" } } }
        tbody {
            @for destination in &destinations {
                @let history = caller.operations.deliveries(&destination.id)?;
                tr {
                    td.name { a href=(path(&destination.id)) { (destination.name) } }
                    td.name { (destination.host) }
                    td.wide { (destination.format.name()) }
                    td {
                        @if let Some(last) = history.first() { (badge(last.status)) }
                        @else { "none" }
                    }
                }
            }
        }
    };

    let severities = [
        ("info", "All events"),
        ("warning", "Warnings and outages"),
        ("critical", "Outages only"),
    ];
    let formats = [("json", "JSON webhook"), ("slack", "Slack")];
    Ok(html! {
        section.card {
            h2 { "Destinations" }
            p.hint.intro {
                "Destinations receive this organization's alerts and events such as failovers. "
                "Open one to test it or to see its deliveries."
            }
            @if destinations.is_empty() { p.empty { "No destinations yet." } }
            @else { (table("Destinations", &rows)) }
            @if caller.console().events.webhooks.allows_destinations() {
                form.fields.adding method="post" action="/alerts/destinations" {
                    (csrf_field(caller))
                    (form.input("name", "name", "Name").required())
                    (form.select("format", "format", "Format", formats))
                    (form.select("min-severity", "min_severity", "Receives", severities))
                    (form.input("url", "url", "URL").hint("It is not shown again.").required())
                    button { "Add destination" }
                }
            } @else {
                p.notice {
                    "No addresses are allowed as destinations. Ask the console's operator to start "
                    "it with " code { "--allow-destination HOST" } ", such as "
                    code { "--allow-destination hooks.slack.com" } "."
                }
            }
        }
    })
}

pub(super) async fn show(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    render(&caller, &id, None).map_err(|e| error_response_from(Some(&caller), &e, "/alerts"))
}

pub(super) async fn act(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let response = perform(&caller, &id, field(&fields, "action")).await;
    response.map_err(|e| error_response_from(Some(&caller), &e, "/alerts"))
}

async fn perform(caller: &SessionUser, id: &str, action: &str) -> Result<Response, Error> {
    let name = caller.operations.destination(id)?.name;
    match action {
        "test" => {
            let result = caller.operations.test_destination(id).await?;
            if result.status != DeliveryStatus::Delivered {
                return render(caller, id, Some(&result.message));
            }
            Ok(redirect_with_notice(
                &path(id),
                "The test event was delivered.",
            ))
        }
        "remove" => {
            caller.operations.remove_destination(id)?;
            let message = format!("The destination {name} was removed.");
            Ok(redirect_with_notice("/alerts", &message))
        }
        _ => Err(Error::Invalid(format!(
            "unknown action {action:?}: use test or remove"
        ))),
    }
}

fn render(caller: &SessionUser, id: &str, test_failure: Option<&str>) -> Result<Response, Error> {
    let destination = caller.operations.destination(id)?;
    let deliveries = caller.operations.deliveries(id)?;

    let body = html! {
        a.back href="/alerts" { "← Alerts" }
        h1 { (destination.name) }
        p.hint {
            (destination.host) " · " (destination.format.name()) " · severity "
            (<&str>::from(destination.min_severity)) " and above · added by " (destination.by)
            " on " (time(destination.created_ms))
        }
        @if let Some(why) = test_failure {
            p.notice.error role="alert" { "The test failed: " (why) }
        }
        section.card {
            div.card-head {
                h2 { "Recent deliveries" }
                form method="post" action=(path(id)) {
                    (csrf_field(caller))
                    button name="action" value="test" { "Send test" }
                }
            }
            @if deliveries.is_empty() { p.empty { "Nothing has been sent yet." } }
            @else { (table("Deliveries", &history_rows(&deliveries))) }
        }
        details.card {
            summary { "Remove this destination" }
            form method="post" action=(path(id)) {
                (csrf_field(caller))
                p { "This deletes its URL, secret and history. Pending events are not sent." }
                button.danger name="action" value="remove" { "Remove destination" }
            }
        }
    };
    Ok(page(&destination.name, Some(caller), &body).into_response())
}

fn history_rows(deliveries: &[DeliveryRecord]) -> Html {
    html! {
        thead { tr { th { "Event" } th { "Attempts" } th { "Status" } } }
        tbody {
            @for delivery in deliveries {
                tr {
                    td.name {
                        (delivery.event)
                        @if let Some(service) = &delivery.service { " · " (service) }
                        div.hint { (delivery.text) }
                        div.hint { (time(delivery.at_ms)) }
                    }
                    td { (delivery.attempts) }
                    td { (badge(delivery.status)) div.hint { (delivery.message) } }
                }
            }
        }
    }
}

fn badge(status: DeliveryStatus) -> Html {
    let label: &str = status.into();
    let tone = match status {
        DeliveryStatus::Pending => "warn",
        DeliveryStatus::Delivered => "good",
        DeliveryStatus::Failed => "bad",
    };
    html! { span.badge.(tone) { (label) } }
}
