//! API routes and the form for importing from a running Redis server.

use std::sync::Arc;

use axum::Json;
use axum::extract::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect};
use maud::{Markup, html};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::imports::Import;
use crate::web::api::{Bodies, Reads};
use crate::web::layout::{Answer, Fields, field, refused, token};
use crate::web::problem::{Body, Path, Problem};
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
    /// TLS.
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

/// The form for an import, or what the one that runs says.
pub(super) fn import_form(person: &SessionUser, id: &str) -> Markup {
    let running = person.desk.importing(id).ok();
    html! {
        section.card {
            h2 { "Import from a running Redis server" }
            form.actions method="post" action={ "/services/" (id) "/data" } {
                (token(person))
                @if let Some(import) = running {
                    p { "From " code { (import.source) } ": " (import.said) }
                    button name="action" value="cut-over" { "Cut over" }
                    button.plain name="action" value="stop" { "Stop" }
                } @else {
                    label for="source" { "Source" }
                    input #source name="source" required placeholder="redis://:password@old:6379" autocomplete="off";
                    label {
                        input type="checkbox" name="replace" value="yes";
                        " Delete existing data first"
                    }
                    button name="action" value="import" { "Import" }
                }
            }
            p.hint {
                "The import replicates from the source, which keeps accepting writes. The cut-over "
                "pauses those writes, copies the remaining changes and compares the data."
            }
        }
    }
}

/// Carries out that form.
pub async fn act_on_data(
    person: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let desk = &person.desk;
    let done = match field(&fields, "action") {
        "import" => {
            let replace = field(&fields, "replace") == "yes";
            let begun = desk.import(&id, field(&fields, "source").trim(), replace);
            begun.map(drop)
        }
        "cut-over" => desk.cut_over(&id),
        "stop" => desk.stop_import(&id),
        other => Err(Error::Invalid(format!("unknown action {other:?}"))),
    };
    let path = format!("/services/{id}/data");
    done.map_err(|e| refused(Some(&person), &e, &path))?;
    Ok(Redirect::to(&path).into_response())
}
