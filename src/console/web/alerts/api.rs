//! The API routes for a service's alert rules and an organization's destinations.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_db::DeliveryRecord;
use pontoon_console_monitoring::alerts::thresholds::{AlertChange, ServiceAlerts};
use pontoon_console_service_state::webhooks::{CreatedDestination, Destination, NewDestination};

use crate::problem::{Body, BodyErrors, CommonErrors, Path, Problem};
use crate::user::TokenUser;

pub(crate) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(list_alerts, change_alerts))
        .routes(routes!(list_destinations, add_destination))
        .routes(routes!(remove_destination))
        .routes(routes!(test_destination))
        .routes(routes!(list_deliveries))
}

/// Lists a service's alert rules with their current values and states.
#[utoipa::path(get, path = "/api/v1/services/{id}/alerts", security(("token" = [])),
    params(("id" = String, Path)), responses((status = 200, body = ServiceAlerts), CommonErrors))]
async fn list_alerts(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<ServiceAlerts>, Problem> {
    Ok(Json(operations.alerts(&id)?))
}

/// Sets or removes alert rules of a service. Either all changes are applied or none.
#[utoipa::path(patch, path = "/api/v1/services/{id}/alerts", security(("token" = [])),
    params(("id" = String, Path)), request_body = AlertChange,
    responses((status = 200, body = ServiceAlerts), CommonErrors, BodyErrors))]
async fn change_alerts(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(change): Body<AlertChange>,
) -> Result<Json<ServiceAlerts>, Problem> {
    operations.change_alerts(&id, &change)?;
    Ok(Json(operations.alerts(&id)?))
}

/// Lists the organization's alert destinations. Requires an administrator.
#[utoipa::path(get, path = "/api/v1/destinations", security(("token" = [])),
    responses((status = 200, body = Vec<Destination>), CommonErrors))]
async fn list_destinations(
    TokenUser(operations): TokenUser,
) -> Result<Json<Vec<Destination>>, Problem> {
    Ok(Json(operations.destinations()?))
}

/// Adds a destination at an address that the console's operator allows. Requires an administrator.
#[utoipa::path(post, path = "/api/v1/destinations", security(("token" = [])),
    request_body = NewDestination,
    responses((status = 201, body = CreatedDestination), CommonErrors, BodyErrors))]
async fn add_destination(
    TokenUser(operations): TokenUser,
    Body(request): Body<NewDestination>,
) -> Result<(StatusCode, Json<CreatedDestination>), Problem> {
    let created = operations.add_destination(&request).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Removes a destination and discards its pending deliveries. Requires an administrator.
#[utoipa::path(delete, path = "/api/v1/destinations/{id}", security(("token" = [])),
    params(("id" = String, Path)), responses((status = 204), CommonErrors))]
async fn remove_destination(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.remove_destination(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sends a test event to a destination once, and returns the result. Requires an administrator.
#[utoipa::path(post, path = "/api/v1/destinations/{id}/test", security(("token" = [])),
    params(("id" = String, Path)), responses((status = 200, body = DeliveryRecord), CommonErrors))]
async fn test_destination(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<DeliveryRecord>, Problem> {
    Ok(Json(operations.test_destination(&id).await?))
}

/// Lists a destination's recent deliveries, newest first. Requires an administrator.
#[utoipa::path(get, path = "/api/v1/destinations/{id}/deliveries", security(("token" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = Vec<DeliveryRecord>), CommonErrors))]
async fn list_deliveries(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<DeliveryRecord>>, Problem> {
    Ok(Json(operations.deliveries(&id)?))
}
