//! The web console's router.
//!
//! Pages are rendered on the server and work without JavaScript. With JavaScript, the parts that
//! change are pushed to the browser whenever they do.

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn;
use axum::routing::{get, post};

use pontoon_console_controller::Console;

use super::layout::{ICON, STYLE, file};
use super::{
    acl_users, alerts, backups, browser, create, deleted, events, imports, live, members,
    metrics_tab, notice, service, service_list, settings, sign_in, sso, standby,
};

/// Builds the router for all pages and static files of the web console.
pub(crate) fn router() -> Router<Arc<Console>> {
    Router::new()
        .route("/", get(service_list::list))
        .route("/sign-in", get(sign_in::show).post(sign_in::submit))
        .route("/sign-in/sso", get(sso::start))
        .route("/sign-in/sso/callback", get(sso::callback))
        .route("/sign-out", post(sign_in::sign_out))
        .route("/new", get(create::show).post(create::submit))
        .route("/events", get(events::show))
        .route("/members", get(members::show).post(members::act))
        .route("/organization", post(members::switch_organization))
        .merge(alerts::routes())
        .route("/style.css", file("text/css", STYLE))
        .route("/live.js", file("text/javascript", include_str!("live.js")))
        .route("/icon.svg", file("image/svg+xml", ICON))
        .merge(live::routes())
        .merge(service::routes())
        .route(
            "/services/{id}/settings",
            get(settings::show).post(settings::submit),
        )
        .route(
            "/services/{id}/users",
            get(acl_users::show).post(acl_users::submit),
        )
        .route("/services/{id}/data", post(imports::submit))
        .merge(browser::routes())
        .merge(metrics_tab::routes())
        .merge(backups::routes())
        .merge(standby::routes())
        .merge(deleted::routes())
        .layer(from_fn(notice::remove_shown))
}
