//! The event log's page, and lists of events.
//!
//! Invariant: however long the log is, a page reads at most [`PAGE_LEN`] events, plus one to find
//! out whether older events exist.

use std::collections::HashMap;

use axum::extract::Query;
use axum::response::IntoResponse;
use maud::{Html, html};

use pontoon_console_db::DetailedEvent;
use pontoon_console_provisioning::Error;
use pontoon_control::events::{Details, Severity};

use super::layout::{Fields, PageResult, error_response, field, link, page, time};
use super::tabs::Tab;
use super::user::SessionUser;

/// Maximum number of events per page.
const PAGE_LEN: usize = 100;

pub(crate) async fn show(caller: SessionUser, Query(query): Query<Fields>) -> PageResult {
    let service = field(&query, "service");
    let before = field(&query, "before").parse().ok();
    let events =
        one_page(&caller, service, before).map_err(|e| error_response(Some(&caller), &e))?;
    // Only the first page gets live updates, because pages of older events do not change.
    let live = link("/events/live", &[("service", service)]);
    let live = before.is_none().then_some(live);
    let overview = (!service.is_empty()).then(|| caller.operations.overview(service).ok());
    let overview = overview.flatten();

    let body = html! {
        @if let Some(overview) = &overview {
            a.back href=(Tab::Overview.path(service)) { "← " (overview.service.name) }
        }
        h1 {
            "Events"
            @if !service.is_empty() {
                " of " (overview.as_ref().map_or(service, |overview| overview.service.name.as_str()))
            }
        }
        section.card { div #events data-part data-live=[live] { (events) } }
    };
    Ok(page("Events", Some(&caller), &body).into_response())
}

/// Renders one page of the newest events with IDs below `before`. An empty `service` means all of
/// the organization's events.
pub(crate) fn one_page(
    caller: &SessionUser,
    service: &str,
    before: Option<i64>,
) -> Result<Html, Error> {
    let service_filter = Some(service).filter(|id| !id.is_empty());
    let mut events = caller
        .operations
        .detailed_events(service_filter, before, PAGE_LEN + 1)?;
    let has_older = events.len() > PAGE_LEN;
    events.truncate(PAGE_LEN);

    let services = caller
        .operations
        .shard_overviews()?
        .into_iter()
        .map(|overview| overview.service);
    let names: HashMap<String, String> = services.map(|s| (s.id, s.name)).collect();
    let prefix = |id: &str| match names.get(id) {
        _ if service_filter.is_some() => html! {},
        Some(name) => html! { a href=(Tab::Overview.path(id)) { (name) } ": " },
        // The service has been deleted.
        None => html! { (id) ": " },
    };
    let to = |before: &str| link("/events", &[("service", service), ("before", before)]);

    Ok(html! {
        (list(&events, prefix))
        @if has_older || before.is_some() {
            nav.pager aria-label="Pages" {
                @if before.is_some() { a.button.plain.small href=(to("")) { "Newest events" } }
                @if let Some(last) = events.last().filter(|_| has_older) {
                    a.button.plain.small href=(to(&last.entry.id.to_string())) { "Older events" }
                }
            }
        }
    })
}

/// Renders a list of events. `prefix` receives the ID of an event's service, and returns the markup
/// to put before the event's text.
pub(crate) fn list(events: &[DetailedEvent], prefix: impl Fn(&str) -> Html) -> Html {
    html! {
        @if events.is_empty() { p.empty.hint { "No events." } }
        ol.events {
            @for DetailedEvent { entry: event, details } in events {
                li id={ "event-" (event.id) } {
                    (time(event.at_ms))
                    (badge(details))
                    span {
                        @if let Some(id) = &event.service { (prefix(id)) }
                        (event.text)
                        @if !event.by.is_empty() { " " span.hint { "(" (event.by) ")" } }
                    }
                }
            }
        }
    }
}

fn badge(details: &Details) -> Html {
    // Two stored event kinds keep their old names for compatibility. Display the current terms.
    let label = match details.event.as_str() {
        "hand-over" => "switchover",
        "proof" => "verification",
        other => other,
    };
    let is_warning = details.severity == Severity::Warning;
    let is_critical = details.severity == Severity::Critical;
    let severity: &str = details.severity.into();
    html! { span.badge.warn[is_warning].bad[is_critical] title=(severity) { (label) } }
}
