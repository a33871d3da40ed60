//! The API routes for a service that is paired with another region.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_common::input;
use pontoon_console_controller::Console;
use pontoon_console_controller::operations::DetailedOverview;

use crate::problem::{Body, BodyErrors, CommonErrors, Path, Problem};
use crate::user::TokenUser;

pub(super) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(invite_standby))
        .routes(routes!(promote_standby))
        .routes(routes!(resync_standby))
        .routes(routes!(detach_standby))
        .routes(routes!(set_standby_password))
}

/// An invitation for one standby.
#[derive(Serialize, ToSchema)]
struct StandbyInvitation {
    /// The text to pass as `standby_invitation`. It holds the service's password, and a key that
    /// can follow the service and take its place.
    invitation: String,
}

/// Creates an invitation, from which a standby of this service can be created elsewhere.
///
/// It revokes an earlier invitation that no standby has used, and is not returned again.
#[utoipa::path(post, path = "/api/v1/services/{id}/standby/invitation", security(("token" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = StandbyInvitation), CommonErrors))]
async fn invite_standby(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<StandbyInvitation>, Problem> {
    let invitation = operations.invite_standby(&id).await?;
    Ok(Json(StandbyInvitation { invitation }))
}

/// Options for the promotion of a standby region.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Promotion {
    /// Promotes without the source, and leaves behind the writes that have not arrived.
    #[serde(default)]
    force: bool,
}

/// Makes a standby region the source.
///
/// Without `force`, the two services swap their roles and no write is lost. The request is safe to
/// repeat.
#[utoipa::path(post, path = "/api/v1/services/{id}/standby/promote", security(("token" = [])),
    params(("id" = String, Path)), request_body = Promotion,
    responses((status = 200, body = DetailedOverview), CommonErrors, BodyErrors))]
async fn promote_standby(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(request): Body<Promotion>,
) -> Result<Json<DetailedOverview>, Problem> {
    operations.promote_standby(&id, request.force).await?;
    Ok(Json(operations.detailed_overview(&id)?))
}

/// Replaces a standby's data with a new copy from its source.
///
/// The standby serves its old data during the copy, and then restarts. Poll it until
/// `standby.link_up` is true. This also works for a standby that has no primary, as after the loss
/// of its disks or their key.
#[utoipa::path(post, path = "/api/v1/services/{id}/standby/resync", security(("token" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = DetailedOverview), CommonErrors))]
async fn resync_standby(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<(StatusCode, Json<DetailedOverview>), Problem> {
    operations.resync_standby(&id).await?;
    let overview = operations.detailed_overview(&id)?;
    Ok((StatusCode::ACCEPTED, Json(overview)))
}

/// Ends a pair at its source, or revokes an invitation.
///
/// The standby keeps its data, and stays read-only until it is promoted by force. The request is
/// safe to repeat.
#[utoipa::path(post, path = "/api/v1/services/{id}/standby/detach", security(("token" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = DetailedOverview), CommonErrors))]
async fn detach_standby(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<DetailedOverview>, Problem> {
    operations.detach_standby(&id).await?;
    Ok(Json(operations.detailed_overview(&id)?))
}

/// The password of a standby's source.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SourcePassword {
    /// The password in the source's URI.
    password: String,
}

/// Puts the source's password into a standby's URI, after a rotation on another console.
#[utoipa::path(put, path = "/api/v1/services/{id}/standby/password", security(("token" = [])),
    params(("id" = String, Path)), request_body = SourcePassword,
    responses((status = 204), CommonErrors, BodyErrors))]
async fn set_standby_password(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(request): Body<SourcePassword>,
) -> Result<StatusCode, Problem> {
    let password = input::trim(&request.password);
    operations.set_standby_password(&id, password).await?;
    Ok(StatusCode::NO_CONTENT)
}
