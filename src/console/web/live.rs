//! The server-sent events that keep open pages up to date.
//!
//! Each event carries the new HTML of one part of a page, and is named after that element's ID.
//! Three events have no content: `ping` shows that the console is reachable, `reload` tells the
//! page to reload, and `gone` reports that the page's service was deleted.
//!
//! Invariants:
//! - A stream starts with all parts of its page, and then sends only those that change.
//! - A stream is never silent for much longer than [`REFRESH_INTERVAL`].
//! - A stream is closed when the member's browser session ends or their role changes.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::stream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use pontoon_console_controller::Console;
use pontoon_console_provisioning::{Error, limits, now_ms};

use super::alerts::tab as alerts_tab;
use super::layout::{Fields, field};
use super::parts::{OVERVIEW, Part};
use super::service::overview;
use super::tabs::Tab;
use super::user::SessionUser;
use super::{events, service_list, standby, tabs};

/// How often a stream checks its session and sends `ping`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long to batch changes before rendering an update. This limits the load, because a change to
/// any service renders all open pages again.
const UPDATE_DEBOUNCE: Duration = Duration::from_millis(200);

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/live", get(follow_services))
        .route("/events/live", get(follow_events))
        .route("/services/{id}/live", get(follow_service))
}

async fn follow_services(caller: Option<SessionUser>, Query(query): Query<Fields>) -> Response {
    follow(caller, Page::Services(query))
}

async fn follow_events(caller: Option<SessionUser>, Query(query): Query<Fields>) -> Response {
    follow(caller, Page::Events(field(&query, "service").into()))
}

async fn follow_service(
    caller: Option<SessionUser>,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    let content = field(&query, "parts").to_string();
    let tab = Tab::labeled(field(&query, "tab"));
    follow(caller, Page::Service { id, tab, content })
}

fn follow(caller: Option<SessionUser>, page: Page) -> Response {
    // Without a session, tell the page to reload, which takes the user to the sign-in page.
    // Redirecting this event stream would not navigate the page.
    let Some(caller) = caller else {
        let reload = Ok::<_, Infallible>(signal("reload"));
        return Sse::new(stream::iter([reload])).into_response();
    };
    if caller.console().services.changes.followers() > limits::FOLLOWERS_MAX {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }

    let follower = Follower {
        changes: caller.console().services.changes.subscribe(),
        caller,
        page,
        sent: HashMap::new(),
        queue: VecDeque::new(),
        next_ping: None,
        has_ended: false,
    };

    let events = stream::unfold(follower, |mut follower| async move {
        let event = follower.next().await?;
        Some((Ok::<_, Infallible>(event), follower))
    });
    Sse::new(events).into_response()
}

/// Builds an event that carries only its name. It has placeholder data, because browsers drop
/// events whose data is empty.
fn signal(name: &str) -> Event {
    Event::default().event(name).data("-")
}

enum Page {
    /// The list of services, with the query parameters for the search text and page number.
    Services(Fields),
    /// The newest events of the service with this ID, or of the whole organization if the ID is
    /// empty.
    Events(String),
    Service {
        id: String,
        tab: Tab,
        /// Names the parts that the page has besides the header.
        content: String,
    },
}

impl Page {
    fn parts(&self, caller: &SessionUser) -> Result<Vec<Part>, Error> {
        Ok(match self {
            Page::Services(query) => service_list::live_parts(caller, query)?.into(),
            Page::Events(service) => vec![("events", events::one_page(caller, service, None)?)],
            Page::Service { id, tab, content } => {
                let overview = caller.operations.overview(id)?;
                let mut parts = vec![("now", tabs::header(caller, &overview, *tab))];
                if content == alerts_tab::STATES {
                    let alerts = caller.operations.alerts(id)?.alerts;
                    parts.push((alerts_tab::STATES, alerts_tab::states(&alerts)));
                } else if content == OVERVIEW {
                    parts.extend(overview::live_parts(caller, &overview)?);
                } else {
                    parts.extend(standby::status::live_part(
                        caller,
                        &overview.service,
                        content,
                    )?);
                }
                parts
            }
        })
    }
}

/// The state of the server-sent event stream to one open page.
struct Follower {
    caller: SessionUser,
    page: Page,
    changes: watch::Receiver<u64>,
    /// The content last sent for each part, by element ID.
    sent: HashMap<&'static str, String>,
    /// The events waiting to be sent: at most one per part, plus a `ping`, `reload` or `gone`.
    queue: VecDeque<Event>,
    /// When the next `ping` is due; `None` until the first update.
    next_ping: Option<Instant>,
    has_ended: bool,
}

impl Follower {
    async fn next(&mut self) -> Option<Event> {
        while self.queue.is_empty() && !self.has_ended {
            if let Some(deadline) = self.next_ping {
                if let Ok(changed) = timeout_at(deadline, self.changes.changed()).await {
                    changed.ok()?;
                }
                sleep(UPDATE_DEBOUNCE).await;
            }
            self.update();
        }
        self.queue.pop_front()
    }

    /// Renders the page's live parts, and queues an event for each one that has changed. Ends the
    /// stream if the session is no longer valid or rendering fails.
    fn update(&mut self) {
        self.changes.mark_unchanged();
        let store = &self.caller.console().store;
        let session = store.session(&self.caller.session, now_ms());
        if !matches!(session, Ok(Some((who, _))) if who == self.caller.operations.who) {
            return self.end(Some("reload"));
        }

        let parts = match self.page.parts(&self.caller) {
            Ok(parts) => parts,
            Err(Error::NoService(_)) => return self.end(Some("gone")),
            // End the stream. The browser reconnects, and shows a warning if the failure lasts.
            Err(_) => return self.end(None),
        };

        for (id, content) in parts {
            let content = content.into_string();
            if self.sent.get(id) != Some(&content) {
                // Send an HTML comment for an empty part, because browsers drop events without
                // data.
                let data = if content.is_empty() {
                    "<!---->"
                } else {
                    &content
                };
                self.queue.push_back(Event::default().event(id).data(data));
                self.sent.insert(id, content);
            }
        }

        if self.next_ping.is_none_or(|due| due <= Instant::now()) {
            self.queue.push_back(signal("ping"));
            self.next_ping = Some(Instant::now() + REFRESH_INTERVAL);
        }
    }

    fn end(&mut self, last: Option<&str>) {
        self.queue.extend(last.map(signal));
        self.has_ended = true;
    }
}
