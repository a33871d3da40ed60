//! The web console's first page: the list of services.

use axum::extract::Query;
use axum::response::IntoResponse;
use maud::{Html, html};

use pontoon_console_controller::Console;
use pontoon_console_provisioning::Error;
use pontoon_control::model::{Overview, Role};

use super::layout::{Fields, PageResult, badge, error_response, field, link, page, table};
use super::parts::{Part, region};
use super::tabs::Tab;
use super::user::SessionUser;
use super::{deleted, plans, shards, standby};

/// Maximum number of services per page of the list.
const PAGE_LEN: usize = 50;

pub(crate) async fn list(caller: SessionUser, Query(query): Query<Fields>) -> PageResult {
    let parts = live_parts(&caller, &query).map_err(|e| error_response(Some(&caller), &e))?;
    let search = field(&query, "q");
    let number = field(&query, "page");

    let body = html! {
        div.head {
            h1 { "Services" }
            div.actions {
                form.actions role="search" method="get" action="/" {
                    input type="search" name="q" value=(search) placeholder="Name, ID or status"
                        aria-label="Search services";
                    button.plain { "Search" }
                }
                @if caller.operations.may(Role::Operator).is_ok() {
                    a.button href="/new" { "Create a service" }
                }
            }
        }
        div data-live=(link("/live", &[("q", search), ("page", number)])) {
            @for part in parts { (region(part)) }
        }
    };
    Ok(page("Services", Some(&caller), &body).into_response())
}

/// Renders the parts of the services page that receive live updates.
pub(crate) fn live_parts(caller: &SessionUser, query: &Fields) -> Result<[Part; 2], Error> {
    let services = services(caller.console(), caller.operations.overviews()?, query);
    Ok([("now", services), ("deleted", deleted::section(caller))])
}

/// Renders one page of the services that match the search, sorted by name.
fn services(console: &Console, mut all: Vec<Overview>, query: &Fields) -> Html {
    if all.is_empty() {
        return html! {
            div.card.empty {
                h2 { "No services yet" }
                p.hint { "A service is a Redis 7.2-compatible database on one to three nodes." }
            }
        };
    }

    let search = field(query, "q").trim();
    let wanted = search.to_lowercase();
    all.retain(|overview| {
        let service = &overview.service;
        let status = overview.health.name();
        service.name.to_lowercase().contains(&wanted) || service.id == wanted || status == wanted
    });
    all.sort_by_cached_key(|overview| overview.service.name.to_lowercase());

    let last = all.len().div_ceil(PAGE_LEN).max(1);
    let number = field(query, "page")
        .parse::<usize>()
        .unwrap_or(1)
        .clamp(1, last);
    let start = (number - 1) * PAGE_LEN;
    let shown = &all[start..all.len().min(start + PAGE_LEN)];
    let to = |number: usize| link("/", &[("q", search), ("page", &number.to_string())]);

    let rows = html! {
        thead {
            tr {
                th { "Name" } th { "Status" } th { "Plan" } th.wide { "Location" }
                th.wide.number { "Data size" }
            }
        }
        tbody { @for overview in shown { (row(console, overview)) } }
    };

    html! {
        div.card {
            @if shown.is_empty() {
                p.empty { "No service matches “" (search) "”. " a href="/" { "Show all" } }
            } @else {
                (table("Services", &rows))
            }
            @if last > 1 {
                nav.pager aria-label="Pages" {
                    span.hint { (start + 1) " to " (start + shown.len()) " of " (all.len()) }
                    @if number > 1 { a.button.plain.small href=(to(number - 1)) { "Previous" } }
                    @if number < last { a.button.plain.small href=(to(number + 1)) { "Next" } }
                }
            }
        }
    }
}

fn row(console: &Console, overview: &Overview) -> Html {
    let service = &overview.service;
    let shards = console.shards(&service.id);
    let primaries = shards::primaries(console, overview, &shards);
    let firing = console.firing_alerts(&service.id);
    let pair = console.services.pairs.get(&service.id).unwrap_or_default();

    html! {
        tr id=(service.id) {
            td.name {
                a href=(Tab::Overview.path(&service.id)) { (service.name) }
                p.hint.wide { (service.id) }
            }
            td {
                (badge(overview.health, firing.len()))
                @if let Some(pair) = pair {
                    " " span.badge.accent { (standby::status::role_name(pair.role)) }
                }
            }
            td {
                (plans::name(console, service))
                @if !shards.is_empty() { " × " (shards.len()) }
            }
            td.wide { (plans::location(console, overview)) }
            td.wide.number {
                @if !primaries.is_empty() { (shards::data_size(service, &primaries)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_console_controller::testing::console_with_one;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_list_is_searched_and_paged() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let one = console.overview("s-1").unwrap();
        let named = |n: usize| {
            let mut overview = one.clone();
            overview.service.name = format!("<Cache {n:03}>");
            overview
        };
        let shown = |name: &str, value: &str| {
            let query = Fields::from([(name.to_string(), value.to_string())]);
            services(&console, (0..120).map(named).collect(), &query).into_string()
        };

        let first = shown("page", "junk");
        assert_eq!(first.matches("&lt;Cache").count(), PAGE_LEN);
        assert!(
            first.contains("1 to 50 of 120") && first.contains("/?page=2"),
            "{first}"
        );

        let last = shown("page", "99");
        assert!(
            last.contains("101 to 120 of 120") && !last.contains("Next"),
            "{last}"
        );
        assert_eq!(shown("q", " cACHE 11").matches("&lt;Cache").count(), 10);
        assert!(shown("q", "<b>").contains("No service matches “&lt;b&gt;”"));
    }
}
