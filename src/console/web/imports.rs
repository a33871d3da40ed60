//! API routes and the form for importing from a running Redis server.

use std::sync::Arc;

use axum::Json;
use axum::extract::Form;
use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_common::input;
use pontoon_console_controller::Console;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::imports::Import;
use pontoon_psync::Uri;

use super::forms::{AtField, FieldError, FormState, unknown_action};
use super::layout::{Fields, PageResult, csrf_field, error_response_from, field};
use super::notice::redirect_with_notice;
use super::problem::{Body, BodyErrors, CommonErrors, Path, Problem};
use super::tabs::{Tab, tab_page};
use super::user::{SessionUser, TokenUser};

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(importing, import, stop_import))
        .routes(routes!(cut_over))
}

/// The source of an import.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Source {
    /// The URI of a running Redis server: `redis://[user:password@]host:port`, or `rediss://` for
    /// TLS; also `valkey://` and `valkeys://`. With `?insecure=true`, the server's certificate is
    /// not verified.
    source: String,
    /// Delete the service's data first. Without this, a service that has data is left unchanged.
    #[serde(default)]
    replace: bool,
}

/// Starts importing from a running Redis server, and replicates its writes until the cut-over.
#[utoipa::path(post, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    request_body = Source, responses((status = 202, body = Import), CommonErrors, BodyErrors))]
async fn import(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(from): Body<Source>,
) -> Result<(StatusCode, Json<Import>), Problem> {
    let import = operations.import(&id, &from.source, from.replace)?;
    Ok((StatusCode::ACCEPTED, Json(import)))
}

/// Returns the status of the running import.
///
/// The outcome of a finished import is recorded in the events.
#[utoipa::path(get, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Import), CommonErrors))]
async fn importing(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Import>, Problem> {
    Ok(Json(operations.importing(&id)?))
}

/// Completes an import: pauses writes at the source, copies the remaining changes and compares.
#[utoipa::path(post, path = "/api/v1/services/{id}/import/cut-over", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn cut_over(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.cut_over(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Cancels the running import. Data imported so far is kept.
#[utoipa::path(delete, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn stop_import(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.stop_import(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Renders the form that starts an import, or the progress of the one that is running.
pub(crate) fn import_form(caller: &SessionUser, id: &str) -> Markup {
    card(caller, id, &FormState::default())
}

fn card(caller: &SessionUser, id: &str, form: &FormState) -> Markup {
    html! {
        form.card method="post" action=(Tab::Data.path(id)) {
            (csrf_field(caller))
            h2 { "Import from a running Redis server" }
            p.hint.intro {
                "The import replicates from the source, which keeps accepting writes. The cut-over "
                "pauses those writes, copies the remaining changes and compares the data."
            }
            @if let Ok(import) = caller.operations.importing(id) {
                p { "From " code { (import.source) } ": " (import.said) }
                (form.error_at("source"))
                div.actions {
                    button name="action" value="cut-over" { "Cut over" }
                    button.plain name="action" value="stop" { "Stop" }
                }
            } @else {
                (form.input("source", "source", "Source").required()
                    .placeholder("redis://:password@old:6379"))
                (form.checkbox("replace", "replace", "Delete existing data first"))
                (form.checkbox("insecure", "insecure", "Do not verify the source's TLS certificate"))
                button.plain name="action" value="import" { "Import" }
            }
            (form.error_at(""))
        }
    }
}

/// Handles the import form.
pub(crate) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let path = Tab::Data.path(&id);
    let fail = |e: Error| error_response_from(Some(&caller), &e, &path);
    match perform(&caller, &id, &fields) {
        Ok(result) => Ok(redirect_with_notice(&path, result)),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            let page = tab_page(&caller, &id, Tab::Data, &card(&caller, &id, &form));
            Ok(form.respond(page.map_err(fail)?))
        }
    }
}

fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<&'static str, FieldError> {
    let operations = &caller.operations;
    match field(fields, "action") {
        "import" => {
            let mut source = input::trim(field(fields, "source")).to_string();
            if field(fields, "insecure") == "yes" {
                source = Uri::made_insecure(&source);
            }
            let replace = field(fields, "replace") == "yes";
            operations.import(id, &source, replace).at("source")?;
            Ok("The import has started. Its outcome will be listed in the service's events.")
        }
        "cut-over" => {
            operations.cut_over(id)?;
            Ok("The cut-over has started. Its outcome will be listed in the service's events.")
        }
        "stop" => {
            operations.stop_import(id)?;
            Ok("The import was stopped. The data imported so far is kept.")
        }
        other => Err(unknown_action(other)),
    }
}
