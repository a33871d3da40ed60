//! API routes for organizations, members and API tokens.

mod page;

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_control::model::{Member, Organization, Role, Token};

use super::api::{BodyErrors, CommonErrors};
use super::problem::{Body, Path, Problem};
use super::user::TokenUser;
use crate::Console;
pub(super) use page::{act, show};

/// The API routes of this module.
pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(organizations, add_organization))
        .routes(routes!(members, add_member))
        .routes(routes!(change_member, remove_member))
        .routes(routes!(tokens, add_token))
        .routes(routes!(remove_token))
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
}

/// The created resource and its secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MadeOrganization)]
struct CreatedOrganization {
    /// The organization.
    organization: Organization,
    /// The administrator's password. It is returned only once.
    password: String,
}

/// Creates an organization and its first administrator.
#[utoipa::path(post, path = "/api/v1/organizations", security(("token" = [])), request_body = NewOrganization,
    responses((status = 201, body = CreatedOrganization), CommonErrors, BodyErrors))]
async fn add_organization(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewOrganization>,
) -> Result<(StatusCode, Json<CreatedOrganization>), Problem> {
    let (organization, password) = operations.add_organization(&new.name, &new.admin)?;
    let created = CreatedOrganization {
        organization,
        password,
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Lists the members of the token's organization.
#[utoipa::path(get, path = "/api/v1/members", security(("token" = [])),
    responses((status = 200, body = Vec<Member>), CommonErrors))]
async fn members(TokenUser(operations): TokenUser) -> Result<Json<Vec<Member>>, Problem> {
    Ok(Json(operations.members()?))
}

/// A new member.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewMember {
    /// The sign-in name: 1 to 64 letters, digits and @ . _ + -
    name: String,
    /// The member's role.
    role: Role,
}

/// A generated password. It is returned only once.
#[derive(Debug, Serialize, ToSchema)]
struct Password {
    /// The password.
    password: String,
}

/// Adds a member and returns their initial password.
#[utoipa::path(post, path = "/api/v1/members", security(("token" = [])), request_body = NewMember,
    responses((status = 201, body = Password), CommonErrors, BodyErrors))]
async fn add_member(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewMember>,
) -> Result<(StatusCode, Json<Password>), Problem> {
    let password = operations.add_member(&new.name, new.role)?;
    Ok((StatusCode::CREATED, Json(Password { password })))
}

/// Changes to a member. Omitted fields are left unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ChangeMember {
    /// The new role.
    role: Option<Role>,
    /// Generate a new password and return it.
    #[serde(default)]
    reset_password: bool,
}

/// The result of updating a member.
#[derive(Debug, Serialize, ToSchema)]
struct Changed {
    /// The new password, if a reset was requested.
    password: Option<String>,
}

/// Changes a member's role or resets their password.
#[utoipa::path(patch, path = "/api/v1/members/{name}", security(("token" = [])), params(("name" = String, Path)),
    request_body = ChangeMember, responses((status = 200, body = Changed), CommonErrors, BodyErrors))]
async fn change_member(
    TokenUser(operations): TokenUser,
    Path(name): Path<String>,
    Body(change): Body<ChangeMember>,
) -> Result<Json<Changed>, Problem> {
    if let Some(role) = change.role {
        operations.set_role(&name, role)?;
    }
    let password = if change.reset_password {
        Some(operations.reset_password(&name)?)
    } else {
        None
    };
    Ok(Json(Changed { password }))
}

/// Removes a member and signs them out.
#[utoipa::path(delete, path = "/api/v1/members/{name}", security(("token" = [])), params(("name" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn remove_member(
    TokenUser(operations): TokenUser,
    Path(name): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.remove_member(&name)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the organization's API tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens", security(("token" = [])),
    responses((status = 200, body = Vec<Token>), CommonErrors))]
async fn tokens(TokenUser(operations): TokenUser) -> Result<Json<Vec<Token>>, Problem> {
    Ok(Json(operations.tokens()?))
}

/// A new API token.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewToken {
    /// A descriptive name, 1 to 60 characters.
    name: String,
    /// The role that the token grants.
    role: Role,
    /// The token's lifetime in days. If omitted, the token never expires.
    #[schema(minimum = 1, maximum = 3650)]
    days: Option<u32>,
}

/// The created resource and its secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MadeToken)]
struct CreatedToken {
    /// The token.
    token: Token,
    /// The bearer token that clients send. It is returned only once.
    secret: String,
}

/// Creates an API token.
#[utoipa::path(post, path = "/api/v1/tokens", security(("token" = [])), request_body = NewToken,
    responses((status = 201, body = CreatedToken), CommonErrors, BodyErrors))]
async fn add_token(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewToken>,
) -> Result<(StatusCode, Json<CreatedToken>), Problem> {
    let (token, secret) = operations.add_token(&new.name, new.role, new.days)?;
    Ok((StatusCode::CREATED, Json(CreatedToken { token, secret })))
}

/// Revokes an API token.
#[utoipa::path(delete, path = "/api/v1/tokens/{id}", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn remove_token(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.remove_token(&id)?;
    Ok(StatusCode::NO_CONTENT)
}
