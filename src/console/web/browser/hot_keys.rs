//! The page and the API route for a database's most accessed keys.
//!
//! Invariants: a sample slows the primary, so the page takes none until the user asks. The page
//! says what the sample covers.

use std::sync::Arc;

use axum::Json;
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::hot_keys::{HotKeys, SAMPLE_MS};

use super::address::{Address, number};
use super::frame::{field_named_by, tab, views};
use super::text::preview;
use crate::forms::FormState;
use crate::layout::{Fields, count, plural, table};
use crate::problem::{CommonErrors, ErrorBody, Path, Problem, Query};
use crate::user::{SessionUser, TokenUser};

const PAGE: &str = "/hot-keys";
/// The durations that the form offers, in seconds.
const DURATIONS: [u64; 4] = [1, 2, 5, 10];

pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(sample_hot_keys))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct HotKeysQuery {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// When to stop sampling, in milliseconds. Defaults to 2,000.
    #[param(minimum = 1, maximum = 10000)]
    time_limit_ms: Option<u64>,
}

/// Watches the primary's commands for a short time, and returns the most accessed keys.
///
/// Reads that standbys serve are not counted. The sample slows a busy primary, and stops early
/// after 100,000 commands, 100,000 keys or 16 MiB.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/hot-keys", security(("token" = [])),
    params(("id" = String, Path), HotKeysQuery),
    responses((status = 200, body = HotKeys), (status = 422, body = ErrorBody), CommonErrors))]
async fn sample_hot_keys(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(query): Query<HotKeysQuery>,
) -> Result<Json<HotKeys>, Problem> {
    let db = query.db.unwrap_or(0);
    let time_limit_ms = query.time_limit_ms.unwrap_or(SAMPLE_MS);
    Ok(Json(
        operations.sample_hot_keys(&id, db, time_limit_ms).await?,
    ))
}

/// Renders the form, and the report if the form was submitted.
pub(super) async fn page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    if let Err(error) = caller.operations.may_browse(&id) {
        return tab(&caller, &id, Err(error));
    }

    let (form, report) = match sample(&caller, &id, &query).await {
        Ok(report) => (FormState::default(), report),
        Err(error) => {
            let at_fault = field_named_by(&error, &[("database", "db"), ("duration", "seconds")]);
            (FormState::refused(&query, at_fault, &error), html! {})
        }
    };

    let at = Address::of_database(&id, number(&query, "db").unwrap_or(0));
    let durations = DURATIONS.map(|seconds| (seconds, plural(seconds, "second")));
    let default = (SAMPLE_MS / 1000).to_string();
    let chosen = query.get("seconds").unwrap_or(&default);

    let body = html! {
        section.card {
            div.card-head { (views(&at, PAGE)) }
            h2.hidden { "Hottest keys" }
            form.fields method="get" action=(at.path(PAGE)) {
                (form.select("seconds", "seconds", "Duration", durations).value(chosen))
                (form.input("db", "db", "Database").value(at.db).kind("number"))
                button.plain { "Sample" }
                (form.error_at(""))
            }
            p.hint {
                "A sample counts the keys named by the commands that the primary runs during it, "
                "including misses and commands in scripts. It does not cover earlier traffic or "
                "reads that standbys serve. A busy primary is slower while it is sampled."
            }
        }
        (report)
    };
    form.respond(tab(&caller, &id, Ok(body)))
}

async fn sample(caller: &SessionUser, id: &str, query: &Fields) -> Result<Html, Error> {
    let at = Address::parse(id, query)?;
    if !query.contains_key("seconds") {
        return Ok(html! {});
    }

    let time_limit_ms = number::<u64>(query, "seconds")?.saturating_mul(1000);
    let report = caller
        .operations
        .sample_hot_keys(id, at.db, time_limit_ms)
        .await?;
    Ok(html! {
        p.notice #coverage {
            "Sampled " (plural(report.commands, "command")) " on " (plural(report.keys_seen, "key"))
            " in database " (at.db) (format!(" for {:.1} s.", report.elapsed_ms as f64 / 1000.0))
            @if report.stopped_early {
                " The sample stopped early: it reached its size limit or lost its connection."
            }
        }
        @if report.keys.is_empty() {
            p.card.empty { "The sample contains no access to a key." }
        } @else {
            section.card { h2 { "Most accessed keys" } (key_table(&at, &report)) }
        }
    })
}

fn key_table(at: &Address, report: &HotKeys) -> Html {
    let share = |accesses: u64| format!("{:.1}%", 100.0 * accesses as f64 / report.accesses as f64);
    let content = html! {
        thead {
            tr {
                th { "Key" } th.number { "Reads" } th.number { "Writes" } th.number.wide { "Share" }
            }
        }
        tbody {
            @for key in &report.keys {
                @let name = preview(&key.name.0);
                @let accesses = key.reads + key.writes;
                tr {
                    td.bytes {
                        @if key.name_truncated { (name) }
                        @else { a href=(at.with_key(Some(&key.name)).url("", &[])) { (name) } }
                    }
                    td.number { (count(key.reads)) }
                    td.number { (count(key.writes)) }
                    td.number.wide {
                        progress value=(accesses) max=(report.accesses) aria-hidden="true" {}
                        span.share { (share(accesses)) }
                    }
                }
            }
        }
    };
    table("Most accessed keys", &content)
}
