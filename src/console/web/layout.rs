//! What all pages share: the page frame, CSRF fields, timestamps, event lists and error pages.

use std::collections::HashMap;

use axum::http::header;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};

use pontoon_control::model::{Event, Health};

use super::problem::kind;
use super::user::SessionUser;
use crate::Error;

/// A page, or another one in its place.
pub type Answer = Result<Response, Response>;
/// What a form sent.
pub type Fields = HashMap<String, String>;

/// A field of a form; empty where it was not sent.
pub fn field<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).map_or("", String::as_str)
}

/// A file that a page loads.
pub async fn file(kind: &'static str, text: &'static str) -> impl IntoResponse {
    (
        [
            (header::CONTENT_TYPE, kind),
            (header::CACHE_CONTROL, "max-age=300"),
        ],
        text,
    )
}

/// A page around its content.
pub fn page(title: &str, person: Option<&SessionUser>, body: &Markup) -> Html<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Pontoon" }
                link rel="icon" href="data:,";
                link rel="stylesheet" href="/style.css";
                script src="/live.js" defer {}
            }
            body {
                header {
                    a.brand href="/" { "Pontoon" }
                    @if let Some(person) = person {
                        nav aria-label="Main" {
                            a href="/" { "Services" }
                            a href="/events" { "Events" }
                            a href="/members" { "Members" }
                            form method="post" action="/sign-out" {
                                (token(person))
                                button.plain title={ "Signed in as " (person.desk.who.name) } {
                                    "Sign out"
                                }
                            }
                        }
                    }
                }
                main { (body) }
            }
        }
    };
    Html(page.into_string())
}

/// What a form of a session carries.
pub fn token(person: &SessionUser) -> Markup {
    html! { input type="hidden" name="csrf" value=(person.csrf); }
}

/// What was made and is told once: for whom, and the secret.
pub struct Once(pub String, pub String);

impl Once {
    /// It, on the page that answers the form.
    pub fn card(&self) -> Markup {
        let Once(whose, secret) = self;
        html! {
            section.card role="status" {
                p { (whose) " Copy it now; it will not be shown again:" }
                p { code { (secret) } " " button.plain.copy type="button" data-copy=(secret) { "Copy" } }
            }
        }
    }
}

/// An error as a page.
pub fn failed(person: Option<&SessionUser>, error: &Error) -> Response {
    refused(person, error, "/")
}

/// What came of a form that was refused, with the way back to the page that has it.
pub fn refused(person: Option<&SessionUser>, error: &Error, from: &str) -> Response {
    if let Error::Failed(why) = error {
        tracing::error!("page request failed: {why:#}");
    }
    let back = match error {
        // It has no page any more.
        Error::NoService(_) => "/",
        _ => from,
    };
    let body = html! {
        h1 { "Request failed" }
        p.problem role="alert" { (error.to_string()) }
        p { a href=(back) { "Back" } }
    };
    (kind(error).0, page("Error", person, &body)).into_response()
}

/// How a service is, in a word.
pub fn badge(health: Health) -> Markup {
    html! { span.badge.(health.name()) { (health.name()) } }
}

/// Unix milliseconds for people.
pub fn stamp(ms: i64) -> String {
    let format =
        time::macros::format_description!("[year]-[month]-[day] [hour]:[minute]:[second]Z");
    time::OffsetDateTime::from_unix_timestamp(ms / 1000)
        .ok()
        .and_then(|at| at.format(format).ok())
        .unwrap_or_default()
}

/// What happened to one service.
pub fn event_list(events: &[Event]) -> Markup {
    event_list_of(events, |_| html! {})
}

/// What happened, each with what `whose` makes of the id of its service.
pub fn event_list_of(events: &[Event], whose: impl Fn(&str) -> Markup) -> Markup {
    html! {
        ol.events {
            @for event in events {
                li {
                    time datetime=(stamp(event.at_ms)) { (stamp(event.at_ms)) }
                    span.kind { (event.kind) }
                    span {
                        @if let Some(id) = &event.service { (whose(id)) }
                        (event.text)
                        @if !event.by.is_empty() { " " span.hint { "(" (event.by) ")" } }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refused_form_leads_back_to_its_page() {
        for (error, back) in [
            (Error::Conflict("taken".into()), "/members"),
            (Error::NoService("s-1".into()), "/"),
        ] {
            let shown = refused(None, &error, "/members").into_body();
            let shown = axum::body::to_bytes(shown, usize::MAX).await.unwrap();
            let shown = String::from_utf8_lossy(&shown);
            let link = format!("<a href=\"{back}\">Back</a>");
            assert!(shown.contains(&link), "{shown}");
        }
    }
}
