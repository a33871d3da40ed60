//! The pages and API routes that download an RDB export.
//!
//! Invariant: a download declares its length, so clients and proxies detect one that is cut off.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::Form;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_admin::exports::{Download, ExportStatus};

use super::frame::{address, tab, views};
use crate::forms::FormState;
use crate::layout::{Fields, PageResult, bytes, csrf_field, field, stamp};
use crate::problem::{CommonErrors, ErrorBody, Path, Problem, Query};
use crate::tabs::Tab;
use crate::user::{SessionUser, TokenUser};

const PAGE: &str = "/export";

/// The API routes of this module.
pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(start_export))
        .routes(routes!(poll_export))
        .routes(routes!(download_export))
}

/// The part of a service to export.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ExportSource {
    /// The shard to export. Without it, the file holds all shards.
    #[param(maximum = 15)]
    shard: Option<u16>,
}

/// Starts preparing an RDB file with a consistent snapshot of all data.
///
/// Poll the export until it has a size, and then download it. An export that gets no request for
/// 30 seconds is discarded.
#[utoipa::path(post, path = "/api/v1/services/{id}/data/exports", security(("token" = [])),
    params(("id" = String, Path), ExportSource),
    responses((status = 202, body = ExportStatus), (status = 422, body = ErrorBody), CommonErrors))]
async fn start_export(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(source): Query<ExportSource>,
) -> Result<(StatusCode, Json<ExportStatus>), Problem> {
    let export = operations.start_export(&id, source.shard).await?;
    Ok((StatusCode::ACCEPTED, Json(export)))
}

/// Returns an export's status, after waiting up to a second for it to be ready.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/exports/{export}",
    security(("token" = [])), params(("id" = String, Path), ("export" = String, Path)),
    responses((status = 200, body = ExportStatus), CommonErrors))]
async fn poll_export(
    TokenUser(operations): TokenUser,
    Path((id, export)): Path<(String, String)>,
) -> Result<Json<ExportStatus>, Problem> {
    Ok(Json(operations.poll_export(&id, &export).await?))
}

/// Downloads an export. Each export can be downloaded once.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/exports/{export}/file",
    security(("token" = [])), params(("id" = String, Path), ("export" = String, Path)),
    responses(
        (status = 200, description = "The RDB file.", content_type = "application/octet-stream"),
        CommonErrors))]
async fn download_export(
    TokenUser(operations): TokenUser,
    Path((id, export)): Path<(String, String)>,
) -> Result<Response, Problem> {
    let download = operations.download_export(&id, &export).await?;
    Ok(attachment(&id, download))
}

fn attachment(id: &str, download: Download) -> Response {
    let time = stamp(now_ms()).replace(['-', ':'], "").replace(' ', "T");
    let headers = [
        ("content-type", "application/octet-stream".to_string()),
        ("content-length", download.len.to_string()),
        (
            "content-disposition",
            format!("attachment; filename=\"{id}-{time}.rdb\""),
        ),
        // Otherwise nginx would spool the unencrypted file to its disk.
        ("x-accel-buffering", "no".to_string()),
    ];
    (headers, Body::from_stream(download.chunks)).into_response()
}

fn path_of(id: &str, export: &ExportStatus) -> String {
    format!("{}{PAGE}/{}", Tab::Data.path(id), export.id)
}

/// Renders the form that starts an export.
pub(super) async fn form_page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    tab(
        &caller,
        &id,
        form_card(&caller, &id, &query, &FormState::default()),
    )
}

fn form_card(
    caller: &SessionUser,
    id: &str,
    query: &Fields,
    form: &FormState,
) -> Result<Html, Error> {
    let at = address(caller, id, query)?;
    let shards = caller.console().services.shard_count(id)?;
    let parts = (0..shards).map(|number| (number.to_string(), number.to_string()));
    let choices = std::iter::once((String::new(), "All".to_string())).chain(parts);

    Ok(html! {
        form.card method="post" action=(at.path(PAGE)) {
            (csrf_field(caller))
            div.card-head { (views(&at, PAGE)) }
            h2 { "Export an RDB file" }
            p {
                "The file is a snapshot of all databases and functions at one moment. The service "
                "stays available. The file is not encrypted, and the download is recorded in the "
                "events."
            }
            p.hint {
                "Redis 7.2, Valkey and " code { "pontoon import" } " load the file. Expiring hash "
                "fields need Redis 7.4, and JSON documents and Bloom filters need their modules."
            }
            @if shards > 1 {
                (form.select("shard", "shard", "Shard", choices))
            }
            (form.alert())
            button { "Export" }
        }
    })
}

/// Shows `error` with the form, so that the user can start again.
fn refused(caller: &SessionUser, id: &str, error: &Error) -> Response {
    let none = Fields::new();
    let form = FormState::refused(&none, "", error);
    form.respond(tab(caller, id, form_card(caller, id, &none, &form)))
}

/// Starts an export.
pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let shard = field(&fields, "shard").parse().ok();
    Ok(match caller.operations.start_export(&id, shard).await {
        Ok(export) => Redirect::to(&path_of(&id, &export)).into_response(),
        Err(error) => refused(&caller, &id, &error),
    })
}

/// Renders a page that reloads itself until the file is ready, and then starts the download.
pub(super) async fn status_page(
    caller: SessionUser,
    Path((id, export)): Path<(String, String)>,
) -> Response {
    let export = match caller.operations.poll_export(&id, &export).await {
        Ok(export) => export,
        Err(error) => return refused(&caller, &id, &error),
    };
    let file = format!("{}/file", path_of(&id, &export));

    let body = html! {
        section.card {
            h2 { "Export an RDB file" }
            @if let Some(len) = export.bytes {
                p role="status" { "The file is ready (" (bytes(len)) ")." }
                p.hint { "If your browser does not start by itself: " a href=(file) { "Download" } }
            } @else {
                p role="status" { "Preparing the file. Keep this page open until it downloads." }
            }
        }
    };
    let refresh = match export.bytes {
        Some(_) => format!("0; url={file}"),
        None => "1".to_string(),
    };
    ([(header::REFRESH, refresh)], tab(&caller, &id, Ok(body))).into_response()
}

/// Sends the file to a browser.
pub(super) async fn download(
    caller: SessionUser,
    Path((id, export)): Path<(String, String)>,
) -> Response {
    match caller.operations.download_export(&id, &export).await {
        Ok(download) => attachment(&id, download),
        Err(error) => refused(&caller, &id, &error),
    }
}
