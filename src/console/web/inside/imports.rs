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
use pontoon_psync::Uri;

use crate::imports::Import;
use crate::web::api::{Bodies, Reads};
use crate::web::forms::{AtField, FieldError, FormState, unknown_action};
use crate::web::layout::{Answer, Fields, done, field, refused, token};
use crate::web::problem::{Body, Path, Problem};
use crate::web::service::{Tab, tab_page};
use crate::web::user::{SessionUser, TokenUser};
use crate::{Console, Error};

/// The API routes of this module.
pub fn api() -> OpenApiRouter<Arc<Console>> {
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
    request_body = Source, responses((status = 202, body = Import), Reads, Bodies))]
async fn import(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
    Body(from): Body<Source>,
) -> Result<(StatusCode, Json<Import>), Problem> {
    let import = desk.import(&id, &from.source, from.replace)?;
    Ok((StatusCode::ACCEPTED, Json(import)))
}

/// Returns the status of the running import.
///
/// The outcome of a finished import is recorded in the events.
#[utoipa::path(get, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Import), Reads))]
async fn importing(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Import>, Problem> {
    Ok(Json(desk.importing(&id)?))
}

/// Completes an import: pauses writes at the source, copies the remaining changes and compares.
#[utoipa::path(post, path = "/api/v1/services/{id}/import/cut-over", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), Reads))]
async fn cut_over(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    desk.cut_over(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Cancels the running import. Data imported so far is kept.
#[utoipa::path(delete, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), Reads))]
async fn stop_import(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    desk.stop_import(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// The form that starts an import, or the progress of the one that is running.
pub(super) fn import_form(person: &SessionUser, id: &str) -> Markup {
    card(person, id, &FormState::default())
}

fn card(person: &SessionUser, id: &str, form: &FormState) -> Markup {
    html! {
        form.card method="post" action=(Tab::Data.path(id)) {
            (token(person))
            h2 { "Import from a running Redis server" }
            p.hint.intro {
                "The import replicates from the source, which keeps accepting writes. The cut-over "
                "pauses those writes, copies the remaining changes and compares the data."
            }
            @if let Ok(import) = person.desk.importing(id) {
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

/// Performs that form.
pub async fn submit(
    person: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let path = Tab::Data.path(&id);
    let fail = |e: Error| refused(Some(&person), &e, &path);
    match perform(&person, &id, &fields) {
        Ok(result) => Ok(done(&path, result)),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            let page = tab_page(&person, &id, Tab::Data, &card(&person, &id, &form));
            Ok(form.respond(page.map_err(fail)?))
        }
    }
}

fn perform(person: &SessionUser, id: &str, fields: &Fields) -> Result<&'static str, FieldError> {
    let desk = &person.desk;
    match field(fields, "action") {
        "import" => {
            let mut source = input::trim(field(fields, "source")).to_string();
            if field(fields, "insecure") == "yes" {
                source = Uri::made_insecure(&source);
            }
            let replace = field(fields, "replace") == "yes";
            desk.import(id, &source, replace).at("source")?;
            Ok("The import has started. Its outcome will be listed in the service's events.")
        }
        "cut-over" => {
            desk.cut_over(id)?;
            Ok("The cut-over has started. Its outcome will be listed in the service's events.")
        }
        "stop" => {
            desk.stop_import(id)?;
            Ok("The import was stopped. The data imported so far is kept.")
        }
        other => Err(unknown_action(other)),
    }
}
