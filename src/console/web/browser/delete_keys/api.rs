//! The API routes for deleting keys by pattern.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_service_admin::key_deletion::job::KeyDeletion;

use crate::problem::{Body, BodyErrors, CommonErrors, ErrorBody, Path, Problem};
use crate::user::TokenUser;

/// The API routes of this module.
pub(crate) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(key_deletions, count_for_deletion))
        .routes(routes!(key_deletion))
        .routes(routes!(confirm_key_deletion))
        .routes(routes!(cancel_key_deletion))
}

/// The keys to count.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewKeyDeletion {
    /// The database number. Defaults to 0.
    #[serde(default)]
    db: u32,
    /// A glob pattern, in which `\xHH` is a byte. A pattern that is empty, or starts or ends with a
    /// space, is refused.
    pattern: String,
}

/// Starts counting the keys that match a pattern, as the first step of deleting them.
///
/// Poll the deletion until its state is `counted`, and confirm it within ten minutes.
#[utoipa::path(post, path = "/api/v1/services/{id}/data/deletions", security(("token" = [])),
    params(("id" = String, Path)), request_body = NewKeyDeletion,
    responses((status = 202, body = KeyDeletion), CommonErrors, BodyErrors))]
async fn count_for_deletion(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    body: Result<Body<NewKeyDeletion>, Problem>,
) -> Result<(StatusCode, Json<KeyDeletion>), Problem> {
    operations.may_browse(&id)?;
    let Body(keys) = body?;
    let deletion = operations
        .count_for_deletion(&id, keys.db, &keys.pattern)
        .await?;
    Ok((StatusCode::ACCEPTED, Json(deletion)))
}

/// Lists a service's running and recent deletions by pattern, newest first.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/deletions", security(("token" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = Vec<KeyDeletion>), CommonErrors))]
async fn key_deletions(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<KeyDeletion>>, Problem> {
    Ok(Json(operations.key_deletions(&id)?))
}

/// Returns the progress or outcome of a deletion by pattern.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/deletions/{deletion}",
    security(("token" = [])), params(("id" = String, Path), ("deletion" = String, Path)),
    responses((status = 200, body = KeyDeletion), CommonErrors))]
async fn key_deletion(
    TokenUser(operations): TokenUser,
    Path((id, deletion)): Path<(String, String)>,
) -> Result<Json<KeyDeletion>, Problem> {
    Ok(Json(operations.key_deletion(&id, &deletion)?))
}

/// Confirms a count, and starts deleting the keys that match its pattern.
#[utoipa::path(post, path = "/api/v1/services/{id}/data/deletions/{deletion}/confirm",
    security(("token" = [])), params(("id" = String, Path), ("deletion" = String, Path)),
    responses((status = 202, body = KeyDeletion), (status = 422, body = ErrorBody), CommonErrors))]
async fn confirm_key_deletion(
    TokenUser(operations): TokenUser,
    Path((id, deletion)): Path<(String, String)>,
) -> Result<(StatusCode, Json<KeyDeletion>), Problem> {
    let deletion = operations.confirm_key_deletion(&id, &deletion).await?;
    Ok((StatusCode::ACCEPTED, Json(deletion)))
}

/// Stops a count or a deletion after its current batch. Deleted keys stay deleted.
#[utoipa::path(post, path = "/api/v1/services/{id}/data/deletions/{deletion}/cancel",
    security(("token" = [])), params(("id" = String, Path), ("deletion" = String, Path)),
    responses((status = 200, body = KeyDeletion), CommonErrors))]
async fn cancel_key_deletion(
    TokenUser(operations): TokenUser,
    Path((id, deletion)): Path<(String, String)>,
) -> Result<Json<KeyDeletion>, Problem> {
    Ok(Json(operations.cancel_key_deletion(&id, &deletion).await?))
}
