//! The tabs of a service's page beyond its overview, and the API routes that go with them.

mod browser;
mod imports;
mod settings;
mod users;

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use utoipa_axum::router::OpenApiRouter;

use super::layout::page;
use super::user::SessionUser;
use crate::{Console, Error};
pub use browser::{clients_page, data_page, logs_page, slow_page};
pub use imports::act_on_data;
pub use settings::{set_one, settings_page};
pub use users::{change_users, users_page};

/// The API routes of all tabs.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    settings::api()
        .merge(users::api())
        .merge(browser::api())
        .merge(imports::api())
}

/// The links to these pages.
pub fn links(path: &str) -> Markup {
    html! {
        nav.inside aria-label="Service" {
            a href=(path) { "Overview" }
            a href={ (path) "/settings" } { "Settings" }
            a href={ (path) "/users" } { "Users" }
            a href={ (path) "/data" } { "Data" }
            a href={ (path) "/clients" } { "Clients" }
            a href={ (path) "/slow" } { "Slow log" }
            a href={ (path) "/logs" } { "Logs" }
        }
    }
}

fn framed(person: &SessionUser, id: &str, title: &str, body: &Markup) -> Result<Response, Error> {
    let seen = person.desk.overview(id)?;
    let path = format!("/services/{id}");
    let body = html! {
        p { a href="/" { "← Services" } }
        (links(&path))
        h1 { (seen.service.name) ": " (title) }
        (body)
    };
    let title = format!("{}: {title}", seen.service.name);
    Ok(page(&title, Some(person), &body).into_response())
}
