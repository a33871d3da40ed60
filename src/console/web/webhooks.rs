//! The API routes that list and test the console's webhooks.

use std::sync::Arc;

use axum::Json;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_service_state::webhooks::{TestResult, Webhook};

use super::problem::{CommonErrors, Problem};
use super::user::TokenUser;

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(list_webhooks))
        .routes(routes!(test_webhooks))
}

/// Lists the console's webhooks. Requires an administrator of the main organization.
#[utoipa::path(get, path = "/api/v1/webhooks", security(("token" = [])),
    responses((status = 200, body = Vec<Webhook>), CommonErrors))]
async fn list_webhooks(TokenUser(operations): TokenUser) -> Result<Json<Vec<Webhook>>, Problem> {
    Ok(Json(operations.webhooks()?))
}

/// Sends a test event to each webhook and returns the results. Requires an administrator of the
/// main organization.
#[utoipa::path(post, path = "/api/v1/webhooks/test", security(("token" = [])),
    responses((status = 200, body = Vec<TestResult>), CommonErrors))]
async fn test_webhooks(TokenUser(operations): TokenUser) -> Result<Json<Vec<TestResult>>, Problem> {
    Ok(Json(operations.test_webhooks().await?))
}
