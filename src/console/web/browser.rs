//! The routes of the Data tab, and the API routes for a service's slow log, clients, key list, node
//! logs and recent samples.
//!
//! Invariant: every page reads data through `Operations`, which denies access to members with the
//! viewer role.

mod address;
mod api;
mod bloom;
mod delete_keys;
mod editor;
mod export;
mod frame;
mod hot_keys;
mod indexes;
mod json;
mod key;
mod list;
mod memory;
mod prompt;
mod submit;
mod text;

use std::sync::Arc;

use axum::routing::get;
use axum::{Json, Router};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_monitoring::metrics_history::Sample;
use pontoon_console_service_admin::browser::{Keys, Slow};

use super::layout::file;
use super::problem::{CommonErrors, ErrorBody, Path, Problem, Query};
use super::user::TokenUser;

/// Returns the routes for the Data tab's pages, style sheet and script.
pub(crate) fn routes() -> Router<Arc<Console>> {
    let style = file("text/css", include_str!("browser/data.css"));
    let script = file("text/javascript", include_str!("browser/data.js"));
    let edit = get(key::element_page).post(submit::submit);
    let drop_index = get(indexes::drop_page).post(indexes::submit_drop);
    let count_keys = get(delete_keys::form_page).post(delete_keys::submit_count);
    let deletion = get(delete_keys::status_page).post(delete_keys::submit_action);
    let start_export = get(export::form_page).post(export::submit);
    let poll_export = get(export::status_page);
    let download = get(export::download);
    let prompt = get(prompt::page).post(prompt::submit);
    Router::new()
        .route("/services/{id}/data", get(list::page))
        .route("/services/{id}/data/new", get(editor::new_key_page))
        .route("/services/{id}/data/edit", edit)
        .route("/services/{id}/data/delete", get(key::delete_page))
        .route("/services/{id}/data/memory", get(memory::page))
        .route("/services/{id}/data/hot-keys", get(hot_keys::page))
        .route("/services/{id}/data/prompt", prompt)
        .route("/services/{id}/data/indexes", get(indexes::list_page))
        .route("/services/{id}/data/index", get(indexes::index_page))
        .route("/services/{id}/data/index/drop", drop_index)
        .route("/services/{id}/data/delete-keys", count_keys)
        .route("/services/{id}/data/delete-keys/{deletion}", deletion)
        .route("/services/{id}/data/export", start_export)
        .route("/services/{id}/data/export/{export}", poll_export)
        .route("/services/{id}/data/export/{export}/file", download)
        .route("/data.css", style)
        .route("/data.js", script)
}

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(slow))
        .routes(routes!(clients))
        .routes(routes!(keys))
        .routes(routes!(log))
        .routes(routes!(samples))
        .merge(api::router())
        .merge(delete_keys::api::router())
        .merge(export::api())
        .merge(hot_keys::api())
        .merge(prompt::api())
        .merge(indexes::api::router())
}

/// Returns the primary's slow log, newest first.
#[utoipa::path(get, path = "/api/v1/services/{id}/slow", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<Slow>), (status = 422, body = ErrorBody), CommonErrors))]
async fn slow(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Slow>>, Problem> {
    Ok(Json(operations.slow(&id).await?))
}

/// Lists the clients connected to the primary, in the format of CLIENT LIST.
#[utoipa::path(get, path = "/api/v1/services/{id}/clients", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<String>), (status = 422, body = ErrorBody), CommonErrors))]
async fn clients(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<String>>, Problem> {
    Ok(Json(operations.clients(&id).await?))
}

/// Filters for the key list.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Browse {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// A glob pattern, as in the KEYS command. Defaults to `*`.
    pattern: Option<String>,
    /// The cursor returned with the previous page.
    cursor: Option<String>,
}

/// Returns a page of the keys that match a pattern.
#[utoipa::path(get, path = "/api/v1/services/{id}/keys", security(("token" = [])), params(("id" = String, Path), Browse),
    responses((status = 200, body = Keys), (status = 422, body = ErrorBody), CommonErrors))]
async fn keys(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(browse): Query<Browse>,
) -> Result<Json<Keys>, Problem> {
    let pattern = browse.pattern.unwrap_or_default();
    let cursor = browse.cursor.unwrap_or_else(|| "0".into());
    Ok(Json(
        operations
            .keys(&id, browse.db.unwrap_or(0), &pattern, &cursor)
            .await?,
    ))
}

/// Returns the most recent lines of a node's log file.
#[utoipa::path(get, path = "/api/v1/services/{id}/nodes/{node}/log", security(("token" = [])),
    params(("id" = String, Path), ("node" = u64, Path)), responses((status = 200, body = String, content_type = "application/json"), CommonErrors))]
async fn log(
    TokenUser(operations): TokenUser,
    Path((id, node)): Path<(String, u64)>,
) -> Result<Json<String>, Problem> {
    Ok(Json(operations.node_log(&id, node).await?))
}

/// Returns a service's metrics for the last 30 minutes, oldest first.
#[utoipa::path(get, path = "/api/v1/services/{id}/samples", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<Sample>), CommonErrors))]
async fn samples(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Sample>>, Problem> {
    Ok(Json(operations.samples(&id)?))
}
