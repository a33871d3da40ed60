//! The routes for a service's overview, logs, resizing, power-off and deletion.

mod actions;
mod confirm;
mod connect;
mod diagram;
mod logs;
pub(crate) mod overview;
mod reshard;
mod resize;

use std::sync::Arc;

use axum::Router;
use axum::routing::get;

use pontoon_console_controller::Console;

/// Returns the routes for a service's overview and logs, and for the pages that resize, power off
/// or delete it.
pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/services/{id}", get(overview::show).post(actions::act))
        .route("/services/{id}/ca.pem", get(connect::download_ca))
        .route(
            "/services/{id}/resize",
            get(resize::show).post(resize::submit),
        )
        .route(
            "/services/{id}/shards",
            get(reshard::show).post(reshard::submit),
        )
        .route("/services/{id}/power-off", get(confirm::power_off))
        .route("/services/{id}/encryption", get(confirm::encryption))
        .route("/services/{id}/delete", get(confirm::delete))
        .route("/services/{id}/logs", get(logs::node_logs))
        .route("/services/{id}/slow", get(logs::slow_log))
        .route("/services/{id}/clients", get(logs::clients))
}
