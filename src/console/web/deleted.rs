//! The list of recently deleted services, and the page that restores one.
//!
//! Invariant: the "Restore" link only opens a confirmation page. The restore itself requires a POST
//! with the CSRF token.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Form, Path};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use maud::{Html, html};

use pontoon_console_controller::Console;
use pontoon_console_controller::deleted::DeletedService;
use pontoon_console_controller::forks::Undelete;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::checked_name;
use pontoon_console_service_state::jobs::JobState;
use pontoon_console_service_state::wording::reworded;
use pontoon_control::model::Role;

use super::backups::plan_options;
use super::forms::{FieldError, FormState};
use super::layout::{Fields, PageResult, csrf_field, error_response, field, page, table, time};
use super::notice::redirect_with_notice;
use super::tabs::{Tab, unavailable};
use super::user::SessionUser;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/deleted/{id}", get(ask).post(restore))
}

/// Renders the "Recently deleted" card of the services page, or nothing if no deleted service can
/// be restored.
pub(crate) fn section(caller: &SessionUser) -> Html {
    let all = match caller.operations.deleted_services() {
        Ok(all) if all.is_empty() => return html! {},
        Ok(all) => all,
        Err(error) => return html! { div.card { (unavailable(&error)) } },
    };
    let may_restore = caller.operations.may(Role::Operator).is_ok();

    let rows = html! {
        thead {
            tr {
                th scope="col" { "Name" }
                th.wide scope="col" { "Deleted" }
                th scope="col" { "Restorable until" }
                th scope="col" { span.hidden { "Actions" } }
            }
        }
        tbody { @for service in &all { (row(caller, service, may_restore)) } }
    };

    html! {
        section.card {
            h2 { "Recently deleted" }
            (table("Deleted services", &rows))
        }
    }
}

fn row(caller: &SessionUser, service: &DeletedService, may_restore: bool) -> Html {
    let last_attempt = caller.console().services.jobs.of(&service.id).pop();
    let failure = last_attempt.filter(|job| job.state == JobState::Failed);

    html! {
        tr id={ "deleted-" (service.id) } {
            td.name {
                (service.name)
                p.hint { (service.plan) " · " (service.id) }
                @if let Some(job) = failure {
                    p.problem role="alert" { "The restore failed: " (reworded(&job.text)) "." }
                }
            }
            td.wide { (time(service.deleted_ms)) }
            td { (time(service.until_ms)) }
            td {
                div.actions {
                    @if let Some(progress) = &service.restoring {
                        span.hint role="status" { "Restoring: " (progress) }
                    } @else if may_restore {
                        a.button.plain.small href={ "/deleted/" (service.id) }
                            aria-label={ "Restore " (service.name) } { "Restore" }
                    }
                }
            }
        }
    }
}

async fn ask(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    render(&caller, &id, &FormState::default())
        .map_err(|error| error_response(Some(&caller), &error))
}

async fn restore(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let request = Undelete {
        name: fields.get("name").cloned(),
        plan: fields.get("plan").cloned(),
    };

    let error = match caller.operations.begin_undelete(&id, &request).await {
        Ok(Some(restored)) => {
            let service = restored.service;
            let result = format!(
                "{} was restored, with a new URI and password.",
                service.name
            );
            return Ok(redirect_with_notice(
                &Tab::Overview.path(&service.id),
                &result,
            ));
        }
        // The list of services shows the progress and the outcome.
        Ok(None) => return Ok(Redirect::to("/").into_response()),
        Err(error) => error,
    };

    let at = match (&error, &request.name) {
        (Error::Invalid(_), Some(name)) if checked_name(name).is_err() => "name",
        (Error::Invalid(_), _) => "plan",
        _ => "",
    };
    let form = FieldError(at, error).into_form(&fields);
    let page = form.and_then(|form| render(&caller, &id, &form));
    page.map_err(|error| error_response(Some(&caller), &error))
}

fn render(caller: &SessionUser, id: &str, form: &FormState) -> Result<Response, Error> {
    let service = caller.operations.deleted_service(id)?;
    let plan = form.select("plan", "plan", "Plan", plan_options(caller));

    let body = html! {
        a.back href="/" { "← Services" }
        h1 { "Restore " (service.name) }
        form.card.confirm method="post" action={ "/deleted/" (service.id) } {
            (csrf_field(caller))
            p {
                "This service was deleted at " (time(service.deleted_ms)) ". It can be restored "
                "until " (time(service.until_ms)) "."
            }
            ul {
                li {
                    "Its data, users and settings come from its last backup"
                    @if let Some(ms) = service.archived_ms { ", taken at " (time(ms)) }
                    "."
                }
                li { "It gets a new ID, URI, password and CA certificate, so update its clients." }
                li { "Its backup history starts again." }
            }
            (form.input("name", "name", "Name").value(&service.name).required().maxlength(60))
            (plan.value(&service.plan))
            (form.error_at(""))
            div.actions {
                button { "Restore service" }
                a.button.plain href="/" { "Cancel" }
            }
        }
    };
    let page = page("Restore a deleted service", Some(caller), &body);
    Ok(form.respond(page.into_response()))
}
