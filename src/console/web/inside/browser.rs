//! Read-only API routes and pages: a service's slow log, clients, keys, node logs and metrics.

use std::sync::Arc;

use axum::Json;
use maud::html;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::framed;
use super::imports::import_form;
use crate::inside::{Keys, Slow};
use crate::metrics_history::Sample;
use crate::web::api::Reads;
use crate::web::layout::{Answer, failed, stamp};
use crate::web::problem::{Path, Problem, Query, Wrong};
use crate::web::user::{SessionUser, TokenUser};
use crate::{Console, Error};

/// The API routes of this module.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(slow))
        .routes(routes!(clients))
        .routes(routes!(keys))
        .routes(routes!(log))
        .routes(routes!(samples))
}

/// Returns the primary's slow log, newest first.
#[utoipa::path(get, path = "/api/v1/services/{id}/slow", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<Slow>), (status = 422, body = Wrong), Reads))]
async fn slow(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Slow>>, Problem> {
    Ok(Json(desk.slow(&id).await?))
}

/// Lists the clients connected to the primary, in the format of CLIENT LIST.
#[utoipa::path(get, path = "/api/v1/services/{id}/clients", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<String>), (status = 422, body = Wrong), Reads))]
async fn clients(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<String>>, Problem> {
    Ok(Json(desk.clients(&id).await?))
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
    responses((status = 200, body = Keys), (status = 422, body = Wrong), Reads))]
async fn keys(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
    Query(browse): Query<Browse>,
) -> Result<Json<Keys>, Problem> {
    let pattern = browse.pattern.unwrap_or_default();
    let cursor = browse.cursor.unwrap_or_else(|| "0".into());
    Ok(Json(
        desk.keys(&id, browse.db.unwrap_or(0), &pattern, &cursor)
            .await?,
    ))
}

/// Returns the most recent lines of a node's log file.
#[utoipa::path(get, path = "/api/v1/services/{id}/nodes/{node}/log", security(("token" = [])),
    params(("id" = String, Path), ("node" = u64, Path)), responses((status = 200, body = String, content_type = "application/json"), Reads))]
async fn log(
    TokenUser(desk): TokenUser,
    Path((id, node)): Path<(String, u64)>,
) -> Result<Json<String>, Problem> {
    Ok(Json(desk.node_log(&id, node).await?))
}

/// Returns a service's metrics for the last 30 minutes, oldest first.
#[utoipa::path(get, path = "/api/v1/services/{id}/samples", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<Sample>), Reads))]
async fn samples(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Sample>>, Problem> {
    Ok(Json(desk.samples(&id)?))
}

/// The page of slow commands.
pub async fn slow_page(person: SessionUser, Path(id): Path<String>) -> Answer {
    let fail = |e: Error| failed(Some(&person), &e);
    let slow = person.desk.slow(&id).await.map_err(fail)?;
    let body = html! {
        section.card {
            @if slow.is_empty() { p.hint { "No command has exceeded slowlog-log-slower-than." } }
            @else {
                table {
                    thead {
                        tr { th { "Time" } th { "Duration" } th { "Command" } th { "Client" } }
                    }
                    tbody {
                        @for s in &slow {
                            tr {
                                td { (stamp(s.at_s * 1000)) }
                                td { (format!("{:.1}", s.micros as f64 / 1000.0)) " ms" }
                                td { code { (s.command) } }
                                td { (s.client) }
                            }
                        }
                    }
                }
            }
        }
    };
    framed(&person, &id, "Slow log", &body).map_err(fail)
}

/// The page of connected clients.
pub async fn clients_page(person: SessionUser, Path(id): Path<String>) -> Answer {
    let fail = |e: Error| failed(Some(&person), &e);
    let clients = person.desk.clients(&id).await.map_err(fail)?;
    let shown = [
        "addr", "name", "user", "age", "idle", "db", "cmd", "lib-name",
    ];
    let of = |line: &str, what: &str| {
        let found = line
            .split(' ')
            .find_map(|w| w.strip_prefix(what)?.strip_prefix('='));
        found.unwrap_or_default().to_string()
    };
    let body = html! {
        section.card {
            p.hint { "Clients connected to the primary: " (clients.len()) }
            table {
                thead { tr { @for what in shown { th { (what) } } } }
                tbody { @for line in clients.iter().take(500) { tr { @for what in shown { td { (of(line, what)) } } } } }
            }
        }
    };
    framed(&person, &id, "Clients", &body).map_err(fail)
}

/// What is shown of the data.
#[derive(Debug, Default, Deserialize)]
pub struct Shown {
    db: Option<u32>,
    pattern: Option<String>,
    cursor: Option<String>,
    key: Option<String>,
}

/// The page of data.
pub async fn data_page(
    person: SessionUser,
    Path(id): Path<String>,
    Query(shown): Query<Shown>,
) -> Answer {
    let fail = |e: Error| failed(Some(&person), &e);
    let (db, desk) = (shown.db.unwrap_or(0), &person.desk);
    let pattern = shown.pattern.clone().unwrap_or_default();
    let path = format!("/services/{id}/data");
    let link = |more: &[(&str, &str)]| {
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        query
            .append_pair("db", &db.to_string())
            .append_pair("pattern", &pattern);
        query.extend_pairs(more);
        format!("{path}?{}", query.finish())
    };
    let body = match &shown.key {
        Some(key) => {
            let value = desk.value(&id, db, key).await.map_err(fail)?;
            html! {
                p { a href=(link(&[])) { "← Keys" } }
                section.card {
                    h2 { code { (key) } }
                    table { tbody { @for (name, value) in &value {
                        tr { @if !name.is_empty() { td { code { (name) } } } td { pre { (value) } } }
                    } } }
                    p.hint { "Long values and large collections are truncated." }
                }
            }
        }
        None => {
            let cursor = shown.cursor.as_deref().unwrap_or("0");
            let found = desk.keys(&id, db, &pattern, cursor).await.map_err(fail)?;
            html! {
                section.card {
                    form.actions method="get" action=(path) {
                        label for="pattern" { "Pattern" }
                        input #pattern name="pattern" value=(pattern) placeholder="*" autocomplete="off";
                        label for="db" { "Database" }
                        input #db name="db" type="number" min="0" max="16383" value=(db) required;
                        button { "Search" }
                    }
                    @if found.keys.is_empty() {
                        p.hint {
                            @if found.cursor == "0" { "No matching keys." }
                            @else { "No matches among the keys scanned so far." }
                        }
                    }
                    @else {
                        table {
                            thead { tr { th { "Key" } th { "Type" } th { "Expires" } } }
                            tbody { @for key in &found.keys {
                                tr {
                                    td { a href=(link(&[("key", &key.name)])) { (key.name) } }
                                    td { (key.kind) }
                                    td { @if key.ttl_ms < 0 { "never" } @else { "in " (key.ttl_ms / 1000) " s" } }
                                }
                            } }
                        }
                    }
                    @if found.cursor != "0" { p { a href=(link(&[("cursor", &found.cursor)])) { "More" } } }
                }
                (import_form(&person, &id))
            }
        }
    };
    framed(&person, &id, "Data", &body).map_err(fail)
}

/// The page of logs.
pub async fn logs_page(person: SessionUser, Path(id): Path<String>) -> Answer {
    let fail = |e: Error| failed(Some(&person), &e);
    let nodes = person.desk.overview(&id).map_err(fail)?.nodes;
    let (desk, service) = (&person.desk, &id);
    let log = |node: u64| async move { (node, desk.node_log(service, node).await) };
    let logs = futures_util::future::join_all(nodes.iter().map(|n| n.id).map(log)).await;
    let body = html! {
        @for (node, log) in &logs {
            section.card {
                h2 { "Node " (node) }
                @match log {
                    Ok(text) => pre.log tabindex="0" { (text) },
                    Err(why) => p.problem { (why.to_string()) },
                }
            }
        }
    };
    framed(&person, &id, "Logs", &body).map_err(fail)
}
