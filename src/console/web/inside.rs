//! The Data, Users and Advanced settings tabs, and the API routes that go with them.

mod browser;
mod imports;
mod settings;
mod users;

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use utoipa_axum::router::OpenApiRouter;

use crate::Console;
pub use settings::settings_tab;

/// The API routes of these tabs.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    settings::api()
        .merge(users::api())
        .merge(browser::api())
        .merge(imports::api())
}

/// Their pages.
pub fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route(
            "/services/{id}/settings",
            get(settings::show).post(settings::submit),
        )
        .route("/services/{id}/users", get(users::show).post(users::submit))
        .route("/services/{id}/data", post(imports::submit))
        .merge(browser::routes())
}
