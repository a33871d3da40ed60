//! The API routes that list and export events.
//!
//! Invariant: a request holds at most [`PAGE_LEN_MAX`] events in memory, however many it returns.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use serde::Deserialize;
use serde_json::json;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_common::input::{self, Zone};
use pontoon_common::time::stamp;
use pontoon_console_controller::Console;
use pontoon_console_db::{DetailedEvent, EventFilter};
use pontoon_console_provisioning::{Error, now_ms};

use crate::problem::{CommonErrors, ErrorBody, Problem, Query};
use crate::user::TokenUser;

const PAGE_LEN_MAX: u16 = 1000;
const KINDS_MAX: usize = 50;
const CSV_HEADER: &str = "id,time,service,kind,event,severity,by,text\r\n";

pub(super) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(events))
        .routes(routes!(export_events))
}

/// Filters for the event list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct EventQuery {
    /// Return only the events of this service.
    service: Option<String>,
    /// Return only the events with one of these values of `kind` or `event`, separated by commas.
    kind: Option<String>,
    /// Return only the events from this time on, such as `2026-11-25T14:03:07Z` or `2h ago`.
    since: Option<String>,
    /// Return only the events before this time.
    until: Option<String>,
    /// Return only the events with lower IDs. Pass a page's last ID to get the next page.
    before: Option<i64>,
    /// The maximum number of events, 1 to 1000. Defaults to 100.
    #[param(minimum = 1, maximum = 1000)]
    count: Option<u16>,
}

/// `jsonl` has one JSON object per line, and `csv` has a header line.
#[derive(Debug, Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum EventFormat {
    #[default]
    Jsonl,
    Csv,
}

/// Filters for an export. They mean the same as in the event list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ExportQuery {
    /// Export only the events of this service.
    service: Option<String>,
    /// Export only the events of these kinds, separated by commas.
    kind: Option<String>,
    /// Export only the events from this time on.
    since: Option<String>,
    /// Export only the events before this time.
    until: Option<String>,
    /// `jsonl` (the default) or `csv`.
    #[param(inline)]
    format: Option<EventFormat>,
}

fn parse_filter(
    service: Option<String>,
    kinds: Option<&str>,
    [since, until]: [Option<&str>; 2],
) -> Result<EventFilter, Error> {
    let kinds = input::list(kinds.unwrap_or_default());
    if kinds.len() > KINDS_MAX {
        return Err(Error::Invalid(format!("give at most {KINDS_MAX} kinds")));
    }

    let parse_time = |text: &str| {
        let moment = input::time(text, now_ms().unsigned_abs(), &Zone::utc());
        let ms = moment.map_err(Error::Invalid)?.ms;
        Ok::<_, Error>(i64::try_from(ms).unwrap_or(i64::MAX))
    };
    Ok(EventFilter {
        service,
        kinds: kinds
            .iter()
            .map(|kind| kind.to_lowercase().replace('_', "-"))
            .collect(),
        since_ms: since.map(parse_time).transpose()?,
        until_ms: until.map(parse_time).transpose()?,
        before: None,
    })
}

/// Lists events, newest first.
///
/// If there are older ones, the header `Link` has the address of the next page.
#[utoipa::path(get, path = "/api/v1/events", security(("token" = [])), params(EventQuery),
    responses((status = 200, body = Vec<DetailedEvent>), (status = 422, body = ErrorBody), CommonErrors))]
async fn events(
    TokenUser(operations): TokenUser,
    uri: Uri,
    Query(query): Query<EventQuery>,
) -> Result<(HeaderMap, Json<Vec<DetailedEvent>>), Problem> {
    let count = query.count.unwrap_or(100);
    if !(1..=PAGE_LEN_MAX).contains(&count) {
        let message = format!("invalid count {count}: must be between 1 and {PAGE_LEN_MAX}");
        return Err(Error::Invalid(message).into());
    }
    let times = [query.since.as_deref(), query.until.as_deref()];
    let filter = EventFilter {
        before: query.before,
        ..parse_filter(query.service, query.kind.as_deref(), times)?
    };

    let count = usize::from(count);
    let mut events = operations.matching_events(&filter, count + 1)?;
    let mut headers = HeaderMap::new();
    if events.len() > count {
        events.truncate(count);
        let link = next_page(&uri, events[count - 1].entry.id).parse();
        headers.insert(header::LINK, link.map_err(anyhow::Error::from)?);
    }
    Ok((headers, Json(events)))
}

/// Returns the `Link` header for the events before `last_id`, with the same filters.
fn next_page(uri: &Uri, last_id: i64) -> String {
    let given = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let query = url::form_urlencoded::Serializer::new(String::new())
        .extend_pairs(given.filter(|(name, _)| name != "before"))
        .append_pair("before", &last_id.to_string())
        .finish();
    format!("<{}?{query}>; rel=\"next\"", uri.path())
}

/// Exports all matching events, newest first.
#[utoipa::path(get, path = "/api/v1/events/export", security(("token" = [])), params(ExportQuery),
    responses((status = 200, content((String = "text/csv"), (String = "application/x-ndjson"))),
        (status = 422, body = ErrorBody), CommonErrors))]
async fn export_events(
    TokenUser(operations): TokenUser,
    Query(query): Query<ExportQuery>,
) -> Result<Response, Problem> {
    let times = [query.since.as_deref(), query.until.as_deref()];
    let mut filter = parse_filter(query.service, query.kind.as_deref(), times)?;
    // Report an unknown service before the response starts.
    operations.matching_events(&filter, 1)?;

    let (kind, first_line, line_of): (_, _, fn(&DetailedEvent) -> String) =
        match query.format.unwrap_or_default() {
            EventFormat::Jsonl => ("application/x-ndjson", "", |e| format!("{}\n", json!(e))),
            EventFormat::Csv => ("text/csv; charset=utf-8", CSV_HEADER, csv_line),
        };
    let mut next_lines = move || -> Result<Option<String>, Error> {
        let page = operations.matching_events(&filter, PAGE_LEN_MAX.into())?;
        filter.before = page.last().map(|event| event.entry.id);
        Ok(filter.before.map(|_| page.iter().map(line_of).collect()))
    };

    let pages = stream::iter(std::iter::from_fn(move || next_lines().transpose()));
    let body = Body::from_stream(stream::iter([Ok(first_line.to_string())]).chain(pages));
    Ok(([(header::CONTENT_TYPE, kind)], body).into_response())
}

fn csv_line(DetailedEvent { entry, details }: &DetailedEvent) -> String {
    let fields = [
        &entry.id.to_string(),
        &stamp(entry.at_ms.unsigned_abs()),
        entry.service.as_deref().unwrap_or_default(),
        &entry.kind,
        &details.event,
        details.severity.into(),
        &entry.by,
        &entry.text,
    ];
    fields.map(csv_field).join(",") + "\r\n"
}

fn csv_field(text: &str) -> String {
    // A spreadsheet would run such a field as a formula.
    let is_formula = text.starts_with(['=', '+', '-', '@', '\t', '\r']);
    let prefix = if is_formula { "'" } else { "" };
    format!("\"{prefix}{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_csv_field_stays_text() {
        assert_eq!(csv_field("a,\"b\"\n"), "\"a,\"\"b\"\"\n\"");
        assert_eq!(csv_field("=1+1"), "\"'=1+1\"");
    }
}
