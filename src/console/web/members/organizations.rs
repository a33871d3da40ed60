//! API routes for organizations.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_control::model::Organization;

use super::CreatedToken;
use crate::problem::{Body, BodyErrors, CommonErrors, Path, Problem};
use crate::user::TokenUser;

pub(super) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(organizations, add_organization))
        .routes(routes!(rename_organization, remove_organization))
        .routes(routes!(reset_admin_password))
}

/// Lists organizations.
///
/// Callers in the `main` organization see all organizations. Other callers see only their own.
#[utoipa::path(get, path = "/api/v1/organizations", security(("token" = [])),
    responses((status = 200, body = Vec<Organization>), CommonErrors))]
async fn organizations(
    TokenUser(operations): TokenUser,
) -> Result<Json<Vec<Organization>>, Problem> {
    Ok(Json(operations.organizations()?))
}

/// A new organization.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewOrganization {
    /// The organization's name, 1 to 60 characters.
    name: String,
    /// The name of its first administrator.
    admin: String,
    /// If given, an admin's API token with this name is created in the organization.
    token_name: Option<String>,
}

/// The created resource and its secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MadeOrganization)]
struct CreatedOrganization {
    /// The organization.
    organization: Organization,
    /// The administrator's password. It is returned only once.
    password: String,
    /// The organization's first API token; null without `token_name`.
    first_token: Option<CreatedToken>,
}

/// Creates an organization and its first administrator.
#[utoipa::path(post, path = "/api/v1/organizations", security(("token" = [])), request_body = NewOrganization,
    responses((status = 201, body = CreatedOrganization), CommonErrors, BodyErrors))]
async fn add_organization(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewOrganization>,
) -> Result<(StatusCode, Json<CreatedOrganization>), Problem> {
    let ((organization, password), token) = match &new.token_name {
        Some(token_name) => {
            let created = operations.add_organization_with_token(&new.name, &new.admin, token_name);
            created.map(|(organization, token)| (organization, Some(token)))?
        }
        None => (operations.add_organization(&new.name, &new.admin)?, None),
    };

    let created = CreatedOrganization {
        organization,
        password,
        first_token: token.map(|(token, secret)| CreatedToken { token, secret }),
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// A change to an organization.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OrganizationChange {
    /// The new name, 1 to 60 characters.
    name: String,
}

/// Renames an organization. Requires one of its admins, or an admin of the main organization.
#[utoipa::path(patch, path = "/api/v1/organizations/{id}", security(("token" = [])),
    params(("id" = String, Path)), request_body = OrganizationChange,
    responses((status = 200, body = Organization), CommonErrors, BodyErrors))]
async fn rename_organization(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(change): Body<OrganizationChange>,
) -> Result<Json<Organization>, Problem> {
    Ok(Json(operations.rename_organization(&id, &change.name)?))
}

/// Deletes an organization that has no services. Requires an admin of the main organization.
///
/// Its members, tokens, destinations and events are deleted, and its deleted services can no longer
/// be restored in the console.
#[utoipa::path(delete, path = "/api/v1/organizations/{id}", security(("token" = [])),
    params(("id" = String, Path)), responses((status = 204), CommonErrors))]
async fn remove_organization(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.remove_organization(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// An admin's new password.
#[derive(Debug, Serialize, ToSchema)]
struct AdminPassword {
    /// The admin's sign-in name.
    name: String,
    /// The password. It is returned only once.
    password: String,
}

/// Resets the password of an organization's only admin. Requires the console's token file.
#[utoipa::path(post, path = "/api/v1/organizations/{id}/admin-password", security(("token" = [])),
    params(("id" = String, Path)), responses((status = 200, body = AdminPassword), CommonErrors))]
async fn reset_admin_password(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<AdminPassword>, Problem> {
    let (name, password) = operations.reset_admin_password(&id)?;
    Ok(Json(AdminPassword { name, password }))
}
