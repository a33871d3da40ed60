//! The Alerts page: the organization's destinations and, for the main organization, the operator's
//! webhooks. `tab` is a service's Alerts tab, and `api` has the API routes of both.
//!
//! Invariant: only the host of a URL is shown, because its path is often a secret.

pub(crate) mod api;
mod destinations;
pub(crate) mod tab;

use std::sync::Arc;

use axum::Router;
use axum::extract::Form;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use maud::{Html, html};

use pontoon_console_controller::Console;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::webhooks::{NewDestination, TestResult, Webhook};

use super::forms::FormState;
use super::layout::{
    Fields, OneTimeSecret, PageResult, csrf_field, error_response, field, page, plural, success,
    table,
};
use super::notice::redirect_with_notice;
use super::user::SessionUser;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/alerts", get(show).post(send_test))
        .route("/alerts/destinations", get(show).post(add_destination))
        .route(
            "/alerts/destinations/{id}",
            get(destinations::show).post(destinations::act),
        )
        .route("/services/{id}/alerts", get(tab::show).post(tab::submit))
}

/// The result of a submitted form, for the page to show.
#[derive(Default)]
struct Outcome {
    form: FormState,
    secret: Option<OneTimeSecret>,
    tests: Vec<TestResult>,
}

async fn show(caller: SessionUser) -> PageResult {
    render(&caller, &Outcome::default()).map_err(|e| error_response(Some(&caller), &e))
}

async fn send_test(caller: SessionUser, Form(fields): Form<Fields>) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let fail = |e: Error| error_response(Some(&caller), &e);
    let outcome = Outcome {
        tests: caller.operations.test_webhooks().await.map_err(fail)?,
        ..Outcome::default()
    };
    render(&caller, &outcome).map_err(fail)
}

async fn add_destination(caller: SessionUser, Form(fields): Form<Fields>) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let request = NewDestination {
        name: field(&fields, "name").into(),
        url: field(&fields, "url").into(),
        format: fields.get("format").cloned(),
        min_severity: fields.get("min_severity").cloned(),
    };

    let mut outcome = Outcome::default();
    match caller.operations.add_destination(&request).await {
        Ok(created) => {
            let added = format!("The destination {} was added.", created.destination.name);
            let Some(secret) = created.secret else {
                return Ok(redirect_with_notice("/alerts", &added));
            };
            let description = format!("{added} This secret signs its requests.");
            outcome.secret = Some(OneTimeSecret(description, secret));
        }
        Err(error) => outcome.form = FormState::refused(&fields, "", &error),
    }
    render(&caller, &outcome).map_err(|e| error_response(Some(&caller), &e))
}

fn render(caller: &SessionUser, outcome: &Outcome) -> Result<Response, Error> {
    let destinations = destinations::card(caller, &outcome.form)?;
    let body = html! {
        h1 { "Alerts" }
        p.hint { "Set a service's thresholds on its Alerts tab, and choose here where alerts go." }
        (outcome.form.alert())
        @if let Some(secret) = &outcome.secret { (secret.card()) }
        (destinations)
        @if let Ok(webhooks) = caller.operations.webhooks() {
            (webhooks_card(caller, &webhooks, &outcome.tests))
        }
    };
    let response = page("Alerts", Some(caller), &body).into_response();
    Ok(outcome.form.respond(response))
}

fn webhooks_card(caller: &SessionUser, webhooks: &[Webhook], results: &[TestResult]) -> Html {
    let failures = results.iter().filter(|result| !result.delivered).count();
    let tested = plural(results.len() as u64, "webhook");

    let rows = html! {
        thead {
            tr { th { "Host" } th { "Format" } @if !results.is_empty() { th { "Test result" } } }
        }
        tbody {
            @for webhook in webhooks {
                tr {
                    td.name { (webhook.host) }
                    td { (webhook.format.name()) }
                    @if let Some(result) = results.iter().find(|r| r.number == webhook.number) {
                        td {
                            @if result.delivered { span.badge.good { "delivered" } }
                            @else { span.badge.bad { "failed" } }
                            " " (result.message)
                        }
                    }
                }
            }
        }
    };

    html! {
        @if failures > 0 {
            p.notice.error role="alert" { "The test failed for " (failures) " of " (tested) "." }
        } @else if !results.is_empty() {
            (success(&format!("The test event was delivered to {tested}.")))
        }
        section.card {
            div.card-head {
                h2 { "Webhooks" }
                @if !webhooks.is_empty() {
                    form method="post" action="/alerts" {
                        (csrf_field(caller))
                        button { "Send test" }
                    }
                }
            }
            @if webhooks.is_empty() { p.empty { "No webhooks are configured." } }
            @else { (table("Webhooks", &rows)) }
            p.hint {
                "These webhooks receive the events of every organization. "
                "To add one, start the console with " code { "--webhook URL" } " or "
                code { "--slack-webhook URL" } ". Requests are signed with the secret in the file "
                code { "webhook-secret" } " in the console's directory, or in the one given by "
                code { "--webhook-secret-file" } "."
            }
        }
    }
}
