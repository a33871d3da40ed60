//! The header and tab bar that all pages of a service share.

use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use pontoon_console_controller::shards::STALLED;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::jobs::JobKind;
use pontoon_console_service_state::wording::reworded;
use pontoon_control::model::{Health, Overview};
use pontoon_control::shards::{id_of, service_of, split};

use super::layout::{badge, capitalized, error_response, link, log_failure, page_with_heading};
use super::problem::status_and_code;
use super::user::SessionUser;
use super::{jobs, plans, shards, standby};

/// A tab of a service's page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Metrics,
    Alerts,
    Backups,
    Standby,
    Data,
    Users,
    Logs,
    Settings,
}

impl Tab {
    const ALL: [Tab; 9] = [
        Tab::Overview,
        Tab::Metrics,
        Tab::Alerts,
        Tab::Backups,
        Tab::Standby,
        Tab::Data,
        Tab::Users,
        Tab::Logs,
        Tab::Settings,
    ];

    fn label_and_suffix(self) -> (&'static str, &'static str) {
        match self {
            Tab::Overview => ("Overview", ""),
            Tab::Metrics => ("Metrics", "/metrics"),
            Tab::Alerts => ("Alerts", "/alerts"),
            Tab::Backups => ("Backups", "/backups"),
            Tab::Standby => ("Standby region", "/standby"),
            Tab::Data => ("Data", "/data"),
            Tab::Users => ("Users", "/users"),
            Tab::Logs => ("Logs", "/logs"),
            Tab::Settings => ("Advanced settings", "/settings"),
        }
    }

    pub(crate) fn label(self) -> &'static str {
        self.label_and_suffix().0
    }

    /// The tab with this label, or else the Overview.
    pub(crate) fn labeled(label: &str) -> Tab {
        let found = Tab::ALL.into_iter().find(|tab| tab.label() == label);
        found.unwrap_or(Tab::Overview)
    }

    /// Whether this tab shows one shard at a time, and not the whole service.
    fn is_per_shard(self) -> bool {
        matches!(self, Tab::Metrics | Tab::Alerts | Tab::Backups | Tab::Logs)
    }

    /// The path of this tab for the service `id`.
    pub(crate) fn path(self, id: &str) -> String {
        // Percent-encode the ID: it can come from a request, and the path is used in HTTP headers.
        let id: String = url::form_urlencoded::byte_serialize(id.as_bytes()).collect();
        format!("/services/{id}{}", self.label_and_suffix().1)
    }
}

/// Renders a page with the service's header and tab bar above `body`.
pub(crate) fn tab_page(
    caller: &SessionUser,
    id: &str,
    tab: Tab,
    body: &Html,
) -> Result<Response, Error> {
    Ok(framed(
        caller,
        &caller.operations.overview(id)?,
        tab,
        body,
        "",
    ))
}

/// Renders a service's tab with `error` in place of its content.
pub(crate) fn tab_error(caller: &SessionUser, id: &str, tab: Tab, error: &Error) -> Response {
    let body = html! { div.card { (unavailable(error)) } };
    match tab_page(caller, id, tab, &body) {
        Ok(page) => (status_and_code(error).0, page).into_response(),
        Err(error) => error_response(Some(caller), &error),
    }
}

/// Renders an error in place of a card's content.
pub(crate) fn unavailable(error: &Error) -> Html {
    log_failure(error);
    html! { p.empty role="alert" { (capitalized(&error.to_string())) } }
}

/// Renders `body` below the service's header and tab bar. `parts` selects what receives live
/// updates besides the header; see [`super::live`].
pub(crate) fn framed(
    caller: &SessionUser,
    overview: &Overview,
    tab: Tab,
    body: &Html,
    parts: &str,
) -> Response {
    let id = &overview.service.id;
    let name = &overview.service.name;
    let query = [("parts", parts), ("tab", tab.label())];
    let live = link(&format!("/services/{id}/live"), &query);
    let shard_ids = caller.console().store.shard_ids(id).unwrap_or_default();
    let path = |tab: Tab| {
        tab.path(if tab.is_per_shard() {
            id
        } else {
            service_of(id)
        })
    };

    let heading = html! {
        a.back href="/" { "← Services" }
        div #now data-part data-live=(live) { (header(caller, overview, tab)) }
        nav.tabs aria-label="Service" {
            @for other in Tab::ALL {
                a href=(path(other)) aria-current=[(other == tab).then_some("page")] {
                    (other.label())
                }
            }
        }
        // The Metrics tab has its own links, which include the total.
        @if tab.is_per_shard() && tab != Tab::Metrics { (shards::picker(id, &shard_ids, tab)) }
    };
    let title = format!("{name}: {}", tab.label());
    page_with_heading(&title, Some(caller), &heading, body).into_response()
}

/// Renders the service's header: its name, its status, and its jobs as `tab` shows them.
pub(crate) fn header(caller: &SessionUser, overview: &Overview, tab: Tab) -> Html {
    let console = caller.console();
    let service = &overview.service;
    let progress = console.reshard_progress(&service.id);
    let is_stalled = progress.is_some() && overview.doing.contains(STALLED);
    let is_troubled = matches!(overview.health, Health::Down | Health::Degraded) || is_stalled;
    let firing = console.firing_alerts(&service.id);
    let (whole, number) = split(&service.id);

    let all_jobs = caller.operations.jobs(&service.id).unwrap_or_default();
    let shows_activity = |job| jobs::shows_activity(job, overview, is_troubled);
    let is_in_job = all_jobs.iter().any(shows_activity);
    // The command line can change the shards of the cluster that has started this console.
    let mut running = all_jobs.iter().filter(|job| job.is_running());
    let progress = progress.filter(|_| !running.any(|job| job.kind == JobKind::Resharding));
    let doing = match overview.health {
        Health::Deleting => reworded(&overview.doing),
        _ => overview.doing.clone(),
    };

    html! {
        h1 {
            (service.name)
            @if number > 0 { ", shard " (number) }
            " " (badge(overview.health, firing.len()))
        }
        p.hint {
            (plans::name(console, service)) " · " (plans::location(console, overview)) " · "
            (service.id)
        }
        @if !doing.is_empty() && !is_in_job {
            p.notice.warning[is_troubled] role="status" { (doing) }
        }
        (standby::status::notice(caller, &service.id))
        @if let Some(progress) = progress { (shards::progress_bar(progress)) }
        @for (shard, alert) in &firing {
            p.notice.warning role="status" {
                a href=(Tab::Alerts.path(&id_of(whole, shard.unwrap_or(0)))) {
                    "Alert"
                    @if let Some(number) = shard { " on shard " (number) }
                }
                ": " (alert.metric.label()) " "
                (alert.condition.as_deref().unwrap_or_default())
            }
        }
        (jobs::list(caller, overview, &all_jobs, tab))
    }
}
