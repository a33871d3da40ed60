//! The Alerts page: the configured webhooks, and the button that sends them a test event.
//!
//! Invariant: only a webhook's host is shown, because its path is often a secret.

use axum::extract::Form;
use axum::response::{IntoResponse, Response};
use maud::html;

use super::layout::{
    Fields, PageResult, csrf_field, error_response, field, page, plural, success, table,
};
use super::user::SessionUser;
use crate::Error;
use crate::webhooks::TestResult;

pub(super) async fn show(caller: SessionUser) -> PageResult {
    render(&caller, &[]).map_err(|e| error_response(Some(&caller), &e))
}

pub(super) async fn send_test(caller: SessionUser, Form(fields): Form<Fields>) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let results = caller.operations.test_webhooks().await;
    let page = results.and_then(|results| render(&caller, &results));
    page.map_err(|e| error_response(Some(&caller), &e))
}

fn render(caller: &SessionUser, results: &[TestResult]) -> Result<Response, Error> {
    let webhooks = caller.operations.webhooks()?;
    let failures = results.iter().filter(|result| !result.delivered).count();
    let tested = plural(results.len() as u64, "webhook");

    let rows = html! {
        thead {
            tr { th { "Host" } th { "Format" } @if !results.is_empty() { th { "Test result" } } }
        }
        tbody {
            @for webhook in &webhooks {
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

    let body = html! {
        h1 { "Alerts" }
        p.hint { "The console sends events such as failovers and alerts to these webhooks." }
        @if failures > 0 {
            p.notice.error role="alert" { "The test failed for " (failures) " of " (tested) "." }
        } @else if !results.is_empty() {
            (success(&format!("The test event was delivered to {tested}.")))
        }
        section.card {
            div.card-head {
                h2 { "Webhooks" }
                @if !webhooks.is_empty() {
                    form method="post" action="/alerts" { (csrf_field(caller)) button { "Send test" } }
                }
            }
            @if webhooks.is_empty() { p.empty { "No webhooks are configured." } }
            @else { (table("Webhooks", &rows)) }
            p.hint {
                "To add one, start the console with " code { "--webhook URL" } " or "
                code { "--slack-webhook URL" } ". Requests are signed with the secret in the file "
                code { "webhook-secret" } " in the console's directory, or in the one given by "
                code { "--webhook-secret-file" } "."
            }
        }
    };
    Ok(page("Alerts", Some(caller), &body).into_response())
}
